//! An NFS server for appliances: NFS-Ganesha, which needs no kernel's help, on a free port of this machine.
//!
//! ```text
//!   appliance ── 10.0.2.100:2049 ── QEMU's user network ── a pipe for each connection ── the server ── a folder of the test
//! ```
//! It locks the files themselves for those that lock them there, so that a test can see who has one, or be the one who has it.

use std::fs::{self, File};
use std::net::{Ipv4Addr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use api::client::Client;
use api::pools::{PoolCreate, PoolKind};
use rustix::process::{Pid, Signal, kill_process};

use crate::machine::free_ports;
use crate::{needs, process};

/// Where appliances reach it.
pub const ADDRESS: &str = "10.0.2.100";
/// What it exports.
pub const EXPORT: &str = "/vms";
/// A second export, because a backup target cannot be inside a pool's export.
pub const BACKUPS: &str = "/backups";
/// An empty export, to which a test can move a pool.
pub const SPARE: &str = "/spare";
/// How long the server keeps what a client has locked that it does not hear of any more, and how long it waits for its clients after a start.
pub const LEASE: Duration = Duration::from_secs(10);
const PROGRAM: &str = "ganesha.nfsd";
const NOBODY: u32 = 65_534;

/// A server, up or down. Dropped, it is gone; the files stay.
pub struct NfsServer {
    folder: PathBuf,
    port: u16,
    lease: Duration,
    squash: &'static str,
    child: Option<Child>,
}

/// For QEMU's `-netdev user`: whoever connects to the server's address gets a connection of its own.
pub fn forward(port: u16) -> String {
    crate::relay::to_loopback(ADDRESS, 2049, port)
}

/// Whether the host mounted NFS 4.1 because this server's `READ_PLUS` is broken, as it does with
/// the Debian base. Blocks cannot be discarded then.
pub fn is_version_4_1(appliance: &mut crate::lab::Appliance) -> Result<bool> {
    Ok(appliance
        .agent()?
        .read("/proc/mounts")?
        .contains("vers=4.1"))
}

/// Makes what the server exports a pool of an appliance's cluster.
pub async fn make_pool(api: &Client, name: &str) -> Result<()> {
    let kind = PoolKind::Nfs {
        server: ADDRESS.to_owned(),
        export: EXPORT.to_owned(),
    };
    let name = name.parse()?;
    let made = api.pool_create(&PoolCreate { name, kind }).await?;
    // Each host first loads the NFS modules, which takes minutes if the machine is overloaded.
    let made = api.task_wait(made.task, crate::lab::BOOT).await;
    made.context("mounting the pool").map(drop)
}

impl NfsServer {
    /// Starts one whose files are in `folder`.
    pub fn start(folder: &Path) -> Result<Self> {
        needs::program(PROGRAM)
            .with_context(|| format!("`{PROGRAM}` is not installed: `make deps`"))?;
        let ports = free_ports(&[2049], None)?;
        let (_, port) = *ports.first().context("no free port")?;
        for name in ["export", "backups", "spare", "recovery"] {
            fs::create_dir_all(folder.join(name))?;
        }
        let mut server = Self {
            folder: folder.to_owned(),
            port,
            lease: LEASE,
            squash: "No_Root_Squash",
            child: None,
        };
        fs::write(folder.join("ganesha.conf"), server.configuration("1, 2"))?;
        server.switch_on()?;
        Ok(server)
    }

    /// Ganesha 6 needs `Allow_Set_Io_Flusher_Fail` in a container. Version 4 only warns about it.
    fn configuration(&self, minor_versions: &str) -> String {
        let (folder, port, lease) = (self.folder.display(), self.port, self.lease.as_secs());
        let squash = self.squash;
        let access = format!(
            "Protocols = 4; Transports = TCP; Access_Type = RW; Squash = {squash}; Anonymous_Uid = {NOBODY}; Anonymous_Gid = {NOBODY}; SecType = sys; FSAL {{ Name = VFS; }}"
        );
        format!(
            "NFS_CORE_PARAM {{ Protocols = 4; NFS_Port = {port}; Bind_addr = 127.0.0.1; Enable_NLM = false; Enable_RQUOTA = false; Enable_UDP = false; Allow_Set_Io_Flusher_Fail = true; }}
NFSv4 {{ Minor_Versions = {minor_versions}; Lease_Lifetime = {lease}; Grace_Period = {lease}; RecoveryBackend = fs; RecoveryRoot = {folder}/recovery; Only_Numeric_Owners = true; }}
EXPORT {{ Export_Id = 1; Path = {folder}/export; Pseudo = {EXPORT}; {access} }}
EXPORT {{ Export_Id = 2; Path = {folder}/backups; Pseudo = {BACKUPS}; {access} }}
EXPORT {{ Export_Id = 3; Path = {folder}/spare; Pseudo = {SPARE}; {access} }}
"
        )
    }

    /// Restarts the server so that it offers only this minor version of NFS 4.
    pub fn offer_only(&mut self, minor_version: u8) -> Result<()> {
        self.reconfigure(&minor_version.to_string())
    }

    /// Restarts the server with another lease time and grace period than [`LEASE`].
    pub fn set_lease(&mut self, lease: Duration) -> Result<()> {
        self.lease = lease;
        self.reconfigure("1, 2")
    }

    /// Restarts the server so that it maps root to an anonymous user, who owns the export.
    pub fn squash_root(&mut self) -> Result<()> {
        std::os::unix::fs::chown(self.export(), Some(NOBODY), Some(NOBODY))?;
        self.squash = "Root_Squash";
        self.reconfigure("1, 2")
    }

    fn reconfigure(&mut self, minor_versions: &str) -> Result<()> {
        self.cut_power()?;
        let configuration = self.configuration(minor_versions);
        fs::write(self.folder.join("ganesha.conf"), configuration)?;
        self.switch_on()
    }

    /// Its port on this machine.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// What it exports, here.
    pub fn export(&self) -> PathBuf {
        self.folder.join("export")
    }

    /// The directory of [`BACKUPS`].
    pub fn backups(&self) -> PathBuf {
        self.folder.join("backups")
    }

    /// The directory of [`SPARE`].
    pub fn spare(&self) -> PathBuf {
        self.folder.join("spare")
    }

    /// Starts it again after [`Self::cut_power`].
    pub fn switch_on(&mut self) -> Result<()> {
        ensure!(self.child.is_none(), "the server is on");
        let mut command = process::mortal(PROGRAM);
        command
            .arg("-F")
            .arg("-f")
            .arg(self.folder.join("ganesha.conf"));
        command.arg("-L").arg(self.folder.join("ganesha.log"));
        command.arg("-p").arg(self.folder.join("ganesha.pid"));
        let said = File::create(self.folder.join("ganesha.out"))?;
        command
            .stdin(Stdio::null())
            .stdout(said.try_clone()?)
            .stderr(said);
        let mut child = process::spawn(command)?;
        let until = Instant::now() + Duration::from_secs(60);
        while TcpStream::connect((Ipv4Addr::LOCALHOST, self.port)).is_err() {
            if let Some(status) = child.try_wait()? {
                let log = fs::read_to_string(self.folder.join("ganesha.log")).unwrap_or_default();
                bail!("the NFS server ended: {status}\n{log}");
            }
            ensure!(Instant::now() < until, "the NFS server does not listen");
            thread::sleep(Duration::from_millis(20));
        }
        self.child = Some(child);
        Ok(())
    }

    /// It is gone at once, with all that it knew of its clients but what it had written down.
    pub fn cut_power(&mut self) -> Result<()> {
        let mut child = self.child.take().context("the server is off")?;
        child.kill()?;
        child.wait()?;
        Ok(())
    }

    /// It stands still, with its connections open; or goes on.
    pub fn freeze(&self, still: bool) -> Result<()> {
        let child = self.child.as_ref().context("the server is off")?;
        let pid = Pid::from_child(child);
        kill_process(pid, if still { Signal::STOP } else { Signal::CONT })?;
        Ok(())
    }
}

impl Drop for NfsServer {
    fn drop(&mut self) {
        // It may be off.
        let _ = self.cut_power();
    }
}
