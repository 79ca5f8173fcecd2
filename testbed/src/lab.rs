//! An appliance to test with: installed, enrolled, with images to boot guests from.
//!
//! ```text
//!   Lab::prepared()   resumes one that was saved in that state: a second, and each test has its own
//!   Lab::direct(disk) boots an installed disk with kernel and initramfs handed over: quick, no firmware
//!   Lab::firmware()   the whole chain: UEFI, boot loader, UKI
//!   Lab::machines(3)  several that were never switched on before, in one network, each an install of its own
//!   Lab::start_hosts  the same, with a `HostBuilder` for the hardware and boot method of each
//! ```
//! A test's machines belong to its `Lab`, so that a failure can show what they said before they are switched off.

mod appliance;
mod direct_boot;
mod harness;
mod hosts;
mod prepared;

use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result};

pub use self::appliance::{Access, Appliance, set_up};
pub(crate) use self::appliance::{healthy, send_image};
pub(crate) use self::direct_boot::direct_arguments;
pub use self::direct_boot::{direct, direct_boot};
pub use self::harness::{lab_test, lab_test_within};
pub use self::hosts::HostBuilder;
use self::prepared::Prepared;
use crate::artifacts::repository;
use crate::expect::secs;
use crate::machine::{Machine, SavedState};
use crate::media;
use crate::network::Network;
use crate::nfs::NfsServer;
use crate::web::Web;

/// Raft's timings where the CPU is emulated and shared: the defaults would call a busy host a dead one.
pub const RAFT_ARGUMENTS: &str = "lqx.heartbeat_ms=500 lqx.election_ms=5000";
/// The names of what a prepared appliance has.
pub const KERNEL: &str = "guest-kernel";
/// The guest's initramfs.
pub const INITRD: &str = "guest-initrd";
/// An isolated network with DHCP.
pub const NETWORK: &str = "lab";
/// Its subnet.
pub const SUBNET: &str = "10.77.0.0/24";
/// The first administrator of every test appliance.
pub const ADMIN: &str = "admin";
/// Long enough for anything that boots on a busy machine.
pub const BOOT: Duration = secs(420);

/// One test's machines and files.
pub struct Lab {
    folder: PathBuf,
    appliances: Vec<Appliance>,
    network: Option<Network>,
    nfs: Option<NfsServer>,
    /// QEMU's `guestfwd` options for the Ceph and iSCSI servers.
    pub(crate) block_forwards: String,
    /// The port of a web server that the next network has.
    web: Option<u16>,
    /// See [`Self::shorten_leases`].
    has_short_leases: bool,
}

impl Lab {
    /// An empty lab with a fresh folder.
    pub fn new(name: &str) -> Result<Self> {
        Self::in_folder(repository().join("target/lab").join(name))
    }

    /// An empty lab in `folder`, whose contents are deleted.
    pub(crate) fn in_folder(folder: PathBuf) -> Result<Self> {
        let _ = fs::remove_dir_all(&folder);
        fs::create_dir_all(&folder).with_context(|| format!("creating {}", folder.display()))?;
        Ok(Self {
            folder,
            appliances: Vec::new(),
            network: None,
            nfs: None,
            block_forwards: String::new(),
            web: None,
            has_short_leases: false,
        })
    }

    /// A path in this test's folder.
    pub fn file(&self, name: &str) -> PathBuf {
        self.folder.join(name)
    }

    /// The test's folder.
    pub fn folder(&self) -> &Path {
        &self.folder
    }

    /// The appliance.
    pub fn appliance(&mut self) -> Result<&mut Appliance> {
        self.appliances.last_mut().context("no appliance yet")
    }

    /// All appliances, in the order they were put into the lab.
    pub fn appliances(&mut self) -> &mut [Appliance] {
        &mut self.appliances
    }

    /// Pauses the console processes of the appliances that run the lab agent, until their next
    /// boot. The consoles poll the daemon, which is much of an emulated host's idle load.
    pub fn pause_consoles(&mut self) -> Result<()> {
        for appliance in &mut self.appliances {
            if appliance.machine.has_agent() && appliance.machine.is_on() {
                let agent = appliance.agent()?;
                for console in agent.processes_with("console --tty")? {
                    agent.freeze(console.pid, true)?;
                }
            }
        }
        Ok(())
    }

    /// Gives the clusters that boot without firmware from now on leases of 20 s instead of 50.
    /// Only lightly loaded hosts can keep these.
    pub fn shorten_leases(&mut self) {
        self.has_short_leases = true;
    }

    /// An NFS server that the machines started from now on reach.
    pub fn nfs_server(&mut self) -> Result<&mut NfsServer> {
        if self.nfs.is_none() {
            self.nfs = Some(NfsServer::start(&self.folder.join("nfs"))?);
        }
        self.nfs.as_mut().context("just made")
    }

    /// Makes a loopback port reachable in the networks that are opened from now on. Returns the
    /// address at which their machines find it.
    pub fn forward(&mut self, port: u16, loopback_port: u16) -> String {
        let address = crate::nfs::ADDRESS;
        self.block_forwards += &crate::relay::to_loopback(address, port, loopback_port);
        format!("{address}:{port}")
    }

    /// The machines started from now on reach this web server at [`crate::network::WEB`], and load from there what they boot if they have nothing else.
    pub fn publish(&mut self, web: &Web) {
        self.web = Some(web.port());
    }

    /// What joins the machines of [`Self::machines`].
    pub fn network(&self) -> Result<&Network> {
        self.network.as_ref().context("no network yet")
    }

    /// So many fresh appliances that see each other, booting. Each is an install of its own, and nobody is enrolled on it yet.
    pub fn machines(&mut self, number: usize) -> Result<Vec<Machine>> {
        self.start_hosts(&vec![HostBuilder::default(); number])
    }

    /// The same with firmware and boot loader, from copies of an installed disk. Its kernel has to be told [`RAFT_ARGUMENTS`].
    pub fn machines_with_firmware(&mut self, number: usize, disk: &Path) -> Result<Vec<Machine>> {
        self.start_hosts(&vec![HostBuilder::default().firmware(disk); number])
    }

    /// Like [`Self::machines_with_firmware`]. The first machine also has `spare`, as `lab-disk-1`.
    pub fn machines_with_firmware_and_disk(
        &mut self,
        number: usize,
        disk: &Path,
        spare: &Path,
    ) -> Result<Vec<Machine>> {
        let host = HostBuilder::default().firmware(disk);
        let mut hosts = vec![host.clone().disks(&[spare])];
        hosts.resize(number, host);
        self.start_hosts(&hosts)
    }

    /// Fresh appliances that boot another build's initramfs and the `vmlinux` beside it. They lack
    /// the lab's helper, whose modules fit only this build's kernel.
    pub fn machines_with(&mut self, number: usize, product: &Path) -> Result<Vec<Machine>> {
        self.start_hosts(&vec![HostBuilder::default().initramfs(product); number])
    }

    /// A fresh appliance with a network of its own, in which a VM can have the disk in `spare` for itself; booting.
    pub fn machine_with_spare(&mut self, spare: &Path) -> Result<Machine> {
        let mut config = HostBuilder::default().install(&self.folder, &self.file("disk.raw"))?;
        config.spare = Some(spare.to_owned());
        config.start(&self.folder)
    }

    /// One fresh appliance whose further disks have the serial numbers `lab-disk-1` and up.
    pub fn machine_with_disks(&mut self, disks: &[PathBuf]) -> Result<Vec<Machine>> {
        self.start_hosts(&[HostBuilder::default().disks(disks)])
    }

    /// Like [`Self::machine_with_disks`], with the sector size of each disk in bytes.
    pub fn machine_with_sector_sizes(&mut self, disks: &[(PathBuf, u32)]) -> Result<Vec<Machine>> {
        let mut host = HostBuilder::default();
        for (path, sector) in disks {
            host = host.disk_with_sectors(path, *sector);
        }
        self.start_hosts(&[host])
    }

    /// Fresh appliances with enough memory for a replicated pool, one for each list of further
    /// disks. They use a new network, and leave its first `skipped_addresses` addresses unused.
    pub fn storage_hosts(
        &mut self,
        disks: &[Vec<PathBuf>],
        skipped_addresses: usize,
    ) -> Result<Vec<Machine>> {
        self.open_network(skipped_addresses + disks.len())?;
        let hosts = disks.iter().map(|it| HostBuilder::storage().disks(it));
        self.start_hosts_at(skipped_addresses, &hosts.collect::<Vec<_>>())
    }

    /// Like [`Self::storage_hosts`], with firmware and from copies of an installed disk.
    pub fn storage_hosts_with_firmware(
        &mut self,
        installed: &Path,
        disks: &[Vec<PathBuf>],
    ) -> Result<Vec<Machine>> {
        let host = HostBuilder::storage().firmware(installed);
        let hosts = disks.iter().map(|it| host.clone().disks(it));
        self.start_hosts(&hosts.collect::<Vec<_>>())
    }

    /// Fresh appliances, one for each pair of a number of CPUs and a further disk.
    pub fn machines_with_cpus(&mut self, hosts: &[(u32, PathBuf)]) -> Result<Vec<Machine>> {
        let hosts = hosts
            .iter()
            .map(|(cpus, disk)| HostBuilder::storage().cpus(*cpus).disks(&[disk]));
        self.start_hosts(&hosts.collect::<Vec<_>>())
    }

    /// Two fresh appliances. The second has this much memory, and `disk` as `lab-disk-1`.
    pub fn machines_with_small_host(&mut self, mib: u64, disk: &Path) -> Result<Vec<Machine>> {
        let small = HostBuilder::default().memory_mib(mib).disks(&[disk]);
        self.start_hosts(&[HostBuilder::default(), small])
    }

    /// Replaces the network by an empty one with places for this many machines.
    pub fn open_network(&mut self, machines: usize) -> Result<()> {
        let mut storage = self.block_forwards.clone();
        storage.extend(self.nfs.as_ref().map(|it| crate::nfs::forward(it.port())));
        self.network = Some(Network::start_with(machines, &storage, self.web)?);
        Ok(())
    }

    /// Like [`Self::machines`], on these places of the existing network and with further
    /// arguments for QEMU.
    pub fn machines_at(&self, cables: Range<usize>, arguments: &[String]) -> Result<Vec<Machine>> {
        let host = HostBuilder::default().qemu_arguments(arguments);
        self.start_hosts_at(cables.start, &vec![host; cables.len()])
    }

    /// A saved appliance, resumed: enrolled, with the guest's images uploaded and a network. Made once, when there is none yet.
    pub async fn prepared(&mut self) -> Result<&mut Appliance> {
        let saved = Prepared::get()
            .await
            .context("preparing the appliance that tests resume")?;
        let disk = self.file("disk.raw");
        media::copy(&saved.file("disk.raw"), &disk)?;
        let mut config = direct(&saved.folder, &disk)?;
        config.resume = Some(SavedState {
            ram: saved.file("ram"),
            devices: saved.file("devices"),
        });
        config.nfs = self.nfs.as_ref().map(NfsServer::port);
        let machine = config.start(&self.folder)?;
        let access: Access = serde_json::from_slice(&fs::read(saved.file("access.json"))?)?;
        let appliance = Appliance::known(machine, access)?;
        appliance.ready(secs(60)).await?;
        self.keep(appliance)
    }

    /// Boots `disk`, which an enrolled appliance was running from, and waits for its API.
    pub async fn boot_again(&mut self, disk: &Path, access: Access) -> Result<&mut Appliance> {
        let mut config = direct(&self.folder, disk)?;
        config.nfs = self.nfs.as_ref().map(NfsServer::port);
        let machine = config.start(&self.folder)?;
        let appliance = Appliance::known(machine, access)?;
        appliance.ready(BOOT).await?;
        self.keep(appliance)
    }

    /// Cuts the power of the appliance and takes it out of the lab; how to talk to it when it is back.
    pub fn cut_power(&mut self) -> Result<Access> {
        let mut appliance = self.appliances.pop().context("no appliance yet")?;
        appliance.machine.cut_power()?;
        Ok(appliance.access)
    }

    /// Presses the power button of the appliance, waits until it is off, and takes it out of the lab.
    pub fn press_power_button(&mut self, within: Duration) -> Result<Access> {
        let machine = &mut self.appliance()?.machine;
        machine
            .qmp()
            .call("system_powerdown", serde_json::json!({}))?;
        machine.wait_off(within)?;
        let appliance = self.appliances.pop().context("no appliance yet")?;
        Ok(appliance.access)
    }

    /// Puts an appliance into the lab.
    pub fn keep(&mut self, appliance: Appliance) -> Result<&mut Appliance> {
        self.appliances.push(appliance);
        self.appliance()
    }
}

/// As checksums are written.
pub fn hexadecimal(bytes: &[u8]) -> String {
    image::digest::hex(bytes)
}
