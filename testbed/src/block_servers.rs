//! Ceph and iSCSI servers for the machines of a lab network. Start them before the machines.
//!
//! Ceph's daemons announce their own addresses. Each server therefore runs in a private network
//! namespace, at the address that the appliances connect to.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result, ensure};
use rustix::process::{Pid, Signal, kill_process};

use crate::expect::{eventually, secs};
use crate::lab::Lab;
use crate::nfs::ADDRESS;
use crate::{needs, process, relay, verifier};

/// The name of the iSCSI target.
pub const TARGET: &str = "iqn.2025-01.test:vms";
/// The text of the [stamp](verifier::stamp) in the first 4 KiB of LUN 3. No other LUN holds data.
pub const LUN_CONTENT: &str = "existing";

/// The ports of a target with two portals.
pub const PORTAL_PORTS: [u16; 2] = [3260, 3261];

/// A running server. Dropping it kills its processes.
pub struct BlockServer {
    directory: PathBuf,
    /// The first process only keeps the namespace alive.
    children: Vec<Child>,
    location: String,
    /// The command lines of the daemons.
    daemons: Vec<String>,
    /// A script that configures the daemons after each start.
    setup: String,
}

impl BlockServer {
    async fn new(lab: &mut Lab, program: &str, location: String, ports: &[u16]) -> Result<Self> {
        needs::program(program).with_context(|| format!("`{program}` is not installed"))?;
        let directory = lab.file(program);
        fs::create_dir_all(&directory)?;
        let mut command = process::mortal("unshare");
        let script = format!(
            "ip link set lo up && ip address add {ADDRESS}/32 dev lo && : >ready && exec sleep infinity"
        );
        command
            .args(["--net", "sh", "-c", &script])
            .current_dir(&directory);
        let child = process::spawn(command)?;
        for port in ports {
            lab.block_forwards += &relay::to_namespace(ADDRESS, *port, child.id());
        }
        let server = Self {
            directory,
            children: vec![child],
            location,
            daemons: Vec::new(),
            setup: String::new(),
        };
        eventually(
            "a network namespace exists (needs root)",
            secs(10),
            async || Ok(server.file("ready").exists().then_some(())),
        )
        .await?;
        Ok(server)
    }

    /// A file in the server's directory: `secret`, or `lun1` to `lun3`.
    pub fn file(&self, name: &str) -> PathBuf {
        self.directory.join(name)
    }

    /// The options of `lqx pool create` for this server.
    pub fn options(&self) -> String {
        format!(
            "{} --user lqx --secret-file {}",
            self.location,
            self.file("secret").display()
        )
    }

    fn command(&self, script: &str) -> Command {
        let mut command = process::mortal("nsenter");
        command
            .args([
                "-t",
                &self.children[0].id().to_string(),
                "-n",
                "sh",
                "-ec",
                script,
            ])
            .current_dir(&self.directory)
            .env("CEPH_CONF", self.file("ceph.conf"))
            .env("TGT_IPC_SOCKET", "control")
            .stdin(Stdio::null());
        command
    }

    /// Runs a shell script beside the server, as its administrator.
    pub fn run(&self, script: &str) -> Result<Vec<u8>> {
        let output = self.command(script).output()?;
        ensure!(
            output.status.success(),
            "{script}: {}",
            String::from_utf8_lossy(&output.stderr)
        );
        Ok(output.stdout)
    }

    fn spawn(&mut self, line: &str) -> Result<()> {
        let child = process::spawn(self.command(&format!("exec {line} >>output.log 2>&1")))?;
        self.children.push(child);
        self.daemons.push(line.to_owned());
        Ok(())
    }

    /// Kills the daemons, even frozen ones, and starts them again with the data that they stored.
    pub fn restart(&mut self) -> Result<()> {
        for mut child in self.children.drain(1..) {
            child.kill()?;
            child.wait()?;
        }
        // The process that keeps the namespace alive must not stay stopped.
        self.freeze(false)?;
        for line in std::mem::take(&mut self.daemons) {
            self.spawn(&line)?;
        }
        self.run(&self.setup).map(drop)
    }

    /// Makes the server hang with its connections open, or continue.
    pub fn freeze(&self, frozen: bool) -> Result<()> {
        let signal = if frozen { Signal::STOP } else { Signal::CONT };
        Ok(self
            .children
            .iter()
            .try_for_each(|child| kill_process(Pid::from_child(child), signal))?)
    }

    /// A monitor, an OSD and a manager. The user has only Ceph's standard `rbd` profile.
    pub async fn ceph(lab: &mut Lab) -> Result<Self> {
        let location = format!("--ceph {ADDRESS}/vms");
        let mut server = Self::new(lab, "ceph-mon", location, &[3300, 6800, 6900]).await?;
        let config = include_str!("ceph.conf")
            .replace("@ADDRESS@", ADDRESS)
            .replace("@DIR@", &server.directory.to_string_lossy());
        fs::write(server.file("ceph.conf"), config)?;
        server.run("ceph-authtool -C keyring -g -n mon. --cap mon 'allow *'
            for name in client.admin osd.0 mgr.x; do
                ceph-authtool keyring -g -n $name --cap mon 'allow *' --cap osd 'allow *' --cap mgr 'allow *'
            done
            ceph-authtool keyring -g -n client.lqx --cap mon 'profile rbd' --cap osd 'profile rbd pool=vms'
            ceph-authtool keyring -p -n client.lqx >secret
            mkdir osd modules; ceph-mon -i a --mkfs")?;
        server.spawn("ceph-mon -f -i a")?;
        server.run("ceph osd create; ceph-osd -i 0 --mkfs")?;
        server.spawn("ceph-osd -f -i 0")?;
        server.spawn("ceph-mgr -f -i x")?;
        server.run("ceph osd pool create vms 8; timeout 120 rbd pool init vms")?;
        Ok(server)
    }

    /// Adds the Ceph pool `bulk` and the RBD namespace `vms/site`.
    pub fn add_ceph_namespace(&self) -> Result<()> {
        self.run("ceph osd pool create bulk 8; timeout 120 rbd pool init bulk")?;
        self.run("rbd namespace create vms/site")?;
        self.replace_ceph_key()
    }

    /// Gives the user a new key in the file `secret`, and access to that namespace only.
    pub fn replace_ceph_key(&self) -> Result<()> {
        let osd = "profile rbd pool=vms namespace=site, profile rbd pool=bulk namespace=site";
        self.run("ceph auth rm client.lqx")?;
        self.run(&format!(
            "ceph auth get-or-create-key client.lqx mon 'profile rbd' osd '{osd}' >secret"
        ))
        .map(drop)
    }

    /// `tgtd` with CHAP, and LUNs of 64, 8 and 16 MiB.
    pub async fn iscsi(lab: &mut Lab) -> Result<Self> {
        Self::tgtd(lab, format!("--iscsi {ADDRESS}/{TARGET}"), &[3260]).await
    }

    /// Like [`Self::iscsi`], on both of [`PORTAL_PORTS`]. `tgtd` advertises only the portal that is
    /// asked, so the options name the second one.
    pub async fn iscsi_with_two_portals(lab: &mut Lab) -> Result<Self> {
        let second = PORTAL_PORTS[1];
        let location = format!("--iscsi {ADDRESS}/{TARGET} --portals {ADDRESS}:{second}");
        Self::tgtd(lab, location, &PORTAL_PORTS).await
    }

    async fn tgtd(lab: &mut Lab, location: String, ports: &[u16]) -> Result<Self> {
        let mut server = Self::new(lab, "tgtd", location, ports).await?;
        server.run("truncate -s 64M lun1; truncate -s 8M lun2; truncate -s 16M lun3; echo chap-test-secret >secret")?;
        let lun = File::options().write(true).open(server.file("lun3"))?;
        lun.write_all_at(&verifier::pattern(0..8, verifier::stamp(LUN_CONTENT)), 0)?;
        // The pattern alone looks like ciphertext, which an import holds.
        lun.write_all_at(b"plain text", 15 << 20)?;
        let portals = Vec::from_iter(ports.iter().map(|it| format!("portal={ADDRESS}:{it}")));
        server.spawn(&format!("tgtd -f --iscsi {}", portals.join(",")))?;
        server.setup = format!(
            "timeout 30 sh -c 'until tgtadm -m system -o show; do sleep 0.1; done'
            tgtadm -m target -o new -t 1 -T {TARGET}
            for lun in 1 2 3; do
                tgtadm -m logicalunit -o new -t 1 -l $lun -b $PWD/lun$lun
                tgtadm -m logicalunit -o update -t 1 -l $lun --params thin_provisioning=1
            done
            tgtadm -m account -o new --user lqx --password $(cat secret)
            tgtadm -m account -o bind -t 1 --user lqx
            tgtadm -m target -o bind -t 1 -I ALL"
        );
        server.run(&server.setup)?;
        Ok(server)
    }

    /// Gives the iSCSI target an account for mutual CHAP, with its secret in the file `mutual`.
    /// Returns the options of `lqx` for that account. The account does not survive a restart.
    pub fn add_mutual_chap(&self) -> Result<String> {
        self.run(
            "echo chap-target-secret >mutual
            tgtadm -m account -o new --user san --password $(cat mutual)
            tgtadm -m account -o bind -t 1 --user san --outgoing",
        )?;
        let file = self.file("mutual");
        Ok(format!(
            "--mutual-user san --mutual-secret-file {}",
            file.display()
        ))
    }
}

impl Drop for BlockServer {
    fn drop(&mut self) {
        for child in &mut self.children {
            let _ = child.kill().and_then(|()| child.wait());
        }
    }
}
