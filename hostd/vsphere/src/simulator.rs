//! Runs the vSphere simulator of `hostd/vsphere/simulator` on a loopback port, for tests.
//!
//! The calls block, each for a moment. The process ends when its standard input closes.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Write};
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use std::sync::{Arc, Mutex, PoisonError};

use api::users::Secret;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::{Config, Endpoint, Fingerprint, Timeouts};

/// The only user.
pub const USER: &str = "importer@vsphere.local";
/// The user's password. It needs escaping in XML.
pub const PASSWORD: &str = "s3cret<&>pass";
/// A standard network that always exists.
pub const NETWORK: &str = "VM Network";
/// A distributed port group that always exists on vCenter.
pub const PORT_GROUP: &str = "DC0_DVPG0";
/// The datastores, which have the type `VMFS`.
pub const DATASTORES: [&str; 2] = ["LocalDS_0", "LocalDS_1"];
/// A datastore of the type `vsan`.
pub const VSAN_DATASTORE: &str = "LocalDS_2";

/// What to simulate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Product {
    /// vCenter, with the datacenter `DC0`.
    Vcenter,
    /// A standalone host, with the datacenter `ha-datacenter`.
    Esxi,
}

/// A VM to create. Start from [`VmSpec::new`].
#[derive(Debug, Clone, Default, Serialize)]
pub struct VmSpec {
    /// Also the name of its directory on each datastore.
    pub name: String,
    /// Such as `Production/Web`. Missing folders are created. Empty on ESXi.
    pub folder: String,
    /// Such as `debian10_64Guest`.
    pub guest_id: String,
    /// The number of vCPUs.
    pub cpus: u32,
    /// Memory in MiB.
    pub memory_mib: u64,
    /// UEFI instead of BIOS.
    pub efi: bool,
    /// UEFI Secure Boot.
    pub secure_boot: bool,
    /// A virtual TPM.
    pub tpm: bool,
    /// A PCI passthrough device.
    pub passthrough: bool,
    /// Running. Its extents are then locked.
    pub powered_on: bool,
    /// Without VMware Tools, a guest shutdown fails.
    pub no_tools: bool,
    /// `pvscsi`, `lsilogic`, `lsilogic-sas`, `sata`, `nvme` or `ide`, for all disks.
    pub controller: String,
    /// The disks.
    pub disks: Vec<DiskSpec>,
    /// The network adapters.
    pub nics: Vec<NicSpec>,
    /// Entries such as `disk0`, `nic0` and `cdrom`.
    pub boot_order: Vec<String>,
    /// Names of snapshots, oldest first. They create no files: see [`DiskSpec::chain`].
    pub snapshots: Vec<String>,
}

impl VmSpec {
    /// A powered-off BIOS VM with one vCPU, 256 MiB, a PVSCSI controller and no disk or adapter.
    pub fn new(name: &str) -> Self {
        Self {
            name: name.to_owned(),
            guest_id: "debian10_64Guest".to_owned(),
            cpus: 1,
            memory_mib: 256,
            controller: "pvscsi".to_owned(),
            ..Self::default()
        }
    }
}

/// A disk of a [`VmSpec`].
#[derive(Debug, Clone, Default, Serialize)]
pub struct DiskSpec {
    /// Empty for the first of [`DATASTORES`].
    pub datastore: String,
    /// The size in bytes. With `raw`, 0 means that file's size.
    pub capacity: u64,
    /// A raw image, which is linked into the datastore as the flat extent. Without it and without
    /// `chain`, the extent is a sparse file of zeroes. The first disk gets `NAME.vmdk` and
    /// `NAME-flat.vmdk`, the second `NAME_1.vmdk` and `NAME_1-flat.vmdk`.
    pub raw: Option<PathBuf>,
    /// Instead of `raw`: the names of descriptors that the test has written, with their extents,
    /// into [`Simulator::directory`]. The newest is first, the base last. It needs `capacity`.
    pub chain: Vec<String>,
    /// A raw device mapping.
    pub rdm: bool,
    /// Reported as encrypted.
    pub encrypted: bool,
    /// Multi-writer.
    pub shared: bool,
}

impl DiskSpec {
    /// A flat disk with the contents of a raw image, whose size is a multiple of 512.
    pub fn raw(image: impl Into<PathBuf>) -> Self {
        Self {
            raw: Some(image.into()),
            ..Self::default()
        }
    }

    /// A flat disk of zeroes.
    pub fn empty(capacity: u64) -> Self {
        Self {
            capacity,
            ..Self::default()
        }
    }
}

/// A network adapter of a [`VmSpec`].
#[derive(Debug, Clone, Default, Serialize)]
pub struct NicSpec {
    /// `vmxnet3`, `e1000` or `e1000e`.
    pub kind: String,
    /// The MAC address.
    pub mac: String,
    /// [`PORT_GROUP`], or any name for a standard network.
    pub network: String,
}

impl NicSpec {
    /// A VMXNET 3 adapter.
    pub fn vmxnet3(mac: &str, network: &str) -> Self {
        Self {
            kind: "vmxnet3".to_owned(),
            mac: mac.to_owned(),
            network: network.to_owned(),
        }
    }
}

/// The faults in effect. The default is none.
#[derive(Debug, Clone, Default, Serialize)]
pub struct Faults {
    /// The next so many requests get status 503.
    pub throttle: u32,
    /// Each file request waits this long before it is answered.
    pub read_delay_ms: u64,
    /// Limits all file reads together, unless it is 0.
    pub bytes_per_second: u64,
    /// Reads of extents wait until this is cleared.
    pub hold_reads: bool,
    /// Every connection is closed, as if the server were down.
    pub outage: bool,
    /// File requests get status 403.
    pub deny_files: bool,
    /// File requests get status 500, as when vCenter cannot reach the datastore's host.
    pub fail_files: bool,
    /// Power operations fail with `NoPermission`.
    pub deny_power: bool,
    /// Power operations fail with `RestrictedVersion`, as on free ESXi.
    pub free_licence: bool,
    /// Extents are locked even if their VM is off, so a power-on fails too.
    pub lock_files: bool,
    /// Extents can be read even if their VM runs, as on NFS.
    pub no_locks: bool,
    /// Guests accept a shutdown request, but keep running.
    pub ignore_shutdown: bool,
    /// Logins fail, as after a change of the password. Sessions stay valid.
    pub reject_logins: bool,
}

/// Counters since the start.
#[derive(Debug, Clone, Default, Deserialize)]
pub struct Stats {
    /// Accepted TCP connections.
    pub connections: u64,
    /// Login attempts.
    pub logins: u64,
    /// Sessions that are open now.
    pub sessions: u64,
    /// Requests to `/sdk`.
    pub calls: u64,
    /// Requests to `/folder`.
    pub file_requests: u64,
    /// Bytes of files that were sent.
    pub file_bytes: u64,
    /// The methods called so far, each once, sorted.
    pub methods: Vec<String>,
}

/// A running simulator, at first without VMs. Dropping it kills the process.
pub struct Simulator {
    child: Child,
    pipes: Mutex<(ChildStdin, BufReader<ChildStdout>)>,
    directory: PathBuf,
    port: u16,
}

impl Simulator {
    /// The program that `LQX_VCSIM` names, which `make vcsim` builds. A test is skipped without it.
    pub fn program() -> Option<PathBuf> {
        let program = std::env::var_os("LQX_VCSIM").map(PathBuf::from);
        program.filter(|program| program.exists())
    }

    /// Starts the simulator. It keeps its datastores and `vcsim.log` in `directory`.
    pub fn start(product: Product, directory: &Path) -> io::Result<Self> {
        let missing = || io::Error::other("LQX_VCSIM does not name the vSphere simulator");
        fs::create_dir_all(directory)?;
        let directory = directory.canonicalize()?;
        let mut child = Command::new(Self::program().ok_or_else(missing)?)
            .arg(format!("-esxi={}", product == Product::Esxi))
            .args(["-user", USER, "-password", PASSWORD, "-dir"])
            .arg(&directory)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(File::create(directory.join("vcsim.log"))?)
            .spawn()?;
        let input = child.stdin.take().expect("standard input is piped");
        let output = child.stdout.take().expect("standard output is piped");
        let mut simulator = Self {
            child,
            pipes: Mutex::new((input, BufReader::new(output))),
            directory,
            port: 0,
        };
        simulator.port = serde_json::from_value(simulator.ask(json!({"op": "port"}))?)?;
        Ok(simulator)
    }

    /// The port on 127.0.0.1.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// The URL of the API.
    pub fn url(&self) -> String {
        format!("https://127.0.0.1:{}/sdk", self.port)
    }

    /// The fingerprint of the current certificate.
    pub fn fingerprint(&self) -> io::Result<Fingerprint> {
        let text: String = serde_json::from_value(self.ask(json!({"op": "fingerprint"}))?)?;
        text.parse().map_err(io::Error::other)
    }

    /// The settings of a client for this simulator.
    pub fn config(&self) -> io::Result<Config> {
        Ok(Config {
            endpoint: Endpoint::parse(&self.url()).map_err(io::Error::other)?,
            fingerprint: self.fingerprint()?,
            user: USER.to_owned(),
            password: Secret(PASSWORD.to_owned()),
            check_address: Arc::new(|address| {
                let allowed = address == Ipv4Addr::LOCALHOST;
                allowed.then_some(()).ok_or("not the simulator".to_owned())
            }),
            timeouts: Timeouts::default(),
        })
    }

    /// Creates the directory of the VM `name` on a datastore, and returns it.
    pub fn directory(&self, datastore: &str, name: &str) -> io::Result<PathBuf> {
        let directory = self.directory.join(datastore).join(name);
        fs::create_dir_all(&directory)?;
        Ok(directory)
    }

    /// Creates a VM and its files, and returns its ID.
    pub fn create_vm(&self, vm: &VmSpec) -> io::Result<String> {
        let mut vm = vm.clone();
        for raw in vm.disks.iter_mut().filter_map(|disk| disk.raw.as_mut()) {
            *raw = raw.canonicalize()?;
        }
        let id = self.ask(json!({"op": "create", "vm": vm}))?;
        Ok(serde_json::from_value(id)?)
    }

    /// Powers a VM on or off, as another administrator would.
    pub fn set_power(&self, id: &str, on: bool) -> io::Result<()> {
        self.tell(json!({"op": "power", "id": id, "on": on}))
    }

    /// Whether a VM is powered on.
    pub fn is_on(&self, id: &str) -> io::Result<bool> {
        Ok(self.ask(json!({"op": "is_on", "id": id}))? == true)
    }

    /// Gives a VM a new change version, as editing its settings would.
    pub fn reconfigure(&self, id: &str) -> io::Result<()> {
        self.tell(json!({"op": "reconfigure", "id": id}))
    }

    /// Replaces the faults in effect.
    pub fn set_faults(&self, faults: &Faults) -> io::Result<()> {
        self.tell(json!({"op": "faults", "faults": faults}))
    }

    /// Ends all sessions.
    pub fn expire_sessions(&self) -> io::Result<()> {
        self.tell(json!({"op": "expire"}))
    }

    /// Closes all connections and ends all sessions. The port and the VMs stay.
    pub fn restart(&self, new_certificate: bool) -> io::Result<()> {
        self.tell(json!({"op": "restart", "on": new_certificate}))
    }

    /// The counters.
    pub fn stats(&self) -> io::Result<Stats> {
        Ok(serde_json::from_value(self.ask(json!({"op": "stats"}))?)?)
    }

    fn tell(&self, command: Value) -> io::Result<()> {
        self.ask(command).map(drop)
    }

    fn ask(&self, command: Value) -> io::Result<Value> {
        let mut pipes = self.pipes.lock().unwrap_or_else(PoisonError::into_inner);
        let mut line = String::new();
        let sent = pipes.0.write_all(format!("{command}\n").as_bytes());
        if sent.is_err() || pipes.1.read_line(&mut line)? == 0 {
            let log = fs::read_to_string(self.directory.join("vcsim.log"))?;
            return Err(io::Error::other(format!("the simulator ended:\n{log}")));
        }
        let mut reply: Value = serde_json::from_str(&line)?;
        match reply["error"].as_str() {
            Some(error) => Err(io::Error::other(format!("{command}: {error}"))),
            None => Ok(reply["result"].take()),
        }
    }
}

impl Drop for Simulator {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
