//! One QEMU: what is plugged into it, how it boots, its power switch.
//!
//! ```text
//!   MachineConfig ── start ──► Machine ─┬─ serial()   what it says on ttyS0
//!                                       ├─ agent()    our helper inside, when this boot brings one
//!                                       ├─ port(443)  where its API answers on this machine
//!                                       └─ cut_power() / Drop
//! ```
//! A machine has no way to anything but this program: its network is QEMU's own, with single ports let in; or it is plugged into a
//! [`Network`](crate::network::Network) that it shares with others.

use std::fs;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::process::{Child, ExitStatus};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};

use crate::accel::Accelerator;
use crate::agent::client::Agent;
use crate::media;
use crate::netboot;
use crate::network::Cable;
use crate::nfs;
use crate::process;
use crate::qemu;
use crate::qmp::Qmp;
use crate::secure_boot::{self, Swtpm};
use crate::serial::Serial;

/// UEFI firmware of the `ovmf` package.
pub const FIRMWARE_CODE: &str = "/usr/share/OVMF/OVMF_CODE_4M.fd";
/// The variables it begins with.
pub const FIRMWARE_VARIABLES: &str = "/usr/share/OVMF/OVMF_VARS_4M.fd";

/// How a machine comes up.
#[derive(Debug, Clone)]
pub enum Boot {
    /// The kernel is handed over by QEMU: several times quicker than firmware, for everything that is not about the boot chain.
    Direct {
        /// An ELF kernel.
        kernel: PathBuf,
        /// One archive, already put together.
        initrd: PathBuf,
        /// The command line.
        arguments: String,
    },
    /// UEFI, from the first medium that boots: disks before the CD.
    Firmware,
}

/// A disk of a machine.
#[derive(Debug, Clone)]
pub struct Disk {
    /// The raw file.
    pub path: PathBuf,
    /// Its serial number.
    pub serial: String,
    /// Its logical and physical sector size in bytes.
    pub sector: u32,
}

/// What its disks, its medium and its network card are.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Hardware {
    /// virtio disks and network, a SATA CD: a virtual machine, and the quickest.
    Virtual,
    /// NVMe disks, the medium as a USB stick, an Intel 82574 network card: a server.
    Server,
    /// SATA disks and CD, the seed as a USB stick, an Intel 82540 network card: an older one.
    Older,
}

impl Hardware {
    /// QEMU's device for a disk.
    fn disk(self, number: usize) -> String {
        match self {
            Self::Virtual => "virtio-blk-pci".to_owned(),
            Self::Server => "nvme".to_owned(),
            Self::Older => format!("ide-hd,bus=ide.{number}"),
        }
    }

    /// QEMU's devices for the installer medium, and for one with a seed.
    fn media(self) -> (&'static str, &'static str) {
        match self {
            Self::Virtual => ("ide-cd,bus=ide.5", "virtio-blk-pci"),
            Self::Server => ("usb-storage,bus=usb.0", "usb-storage,bus=usb.0"),
            Self::Older => ("ide-cd,bus=ide.5", "usb-storage,bus=usb.0"),
        }
    }

    /// QEMU's network card.
    fn network(self) -> &'static str {
        match self {
            Self::Virtual => "virtio-net-pci",
            Self::Server => "e1000e",
            Self::Older => "e1000",
        }
    }
}

/// A saved machine to continue from.
#[derive(Debug, Clone)]
pub struct SavedState {
    /// Its memory.
    pub ram: PathBuf,
    /// Its devices.
    pub devices: PathBuf,
}

/// What a machine is made of.
#[derive(Debug, Clone)]
pub struct MachineConfig {
    /// For messages and file names.
    pub name: String,
    /// Memory.
    pub memory_mib: u64,
    /// CPUs.
    pub cpus: u32,
    /// Its memory is divided among so many NUMA nodes; the first has the processors.
    pub numa_nodes: u64,
    /// How it boots.
    pub boot: Boot,
    /// Uses firmware that enforces Secure Boot once keys are enrolled.
    pub secure_boot: bool,
    /// The state directory of its TPM. Only [`Boot::Firmware`] measures the image. A direct boot
    /// needs `vmlinuz`: the TPM's log moves the ACPI tables to where QEMU loads a PVH initramfs.
    pub tpm: Option<PathBuf>,
    /// Which kinds of devices it has.
    pub hardware: Hardware,
    /// Disks in order.
    pub disks: Vec<Disk>,
    /// It has an IOMMU, and behind that a disk that one of its VMs can have for itself.
    pub spare: Option<PathBuf>,
    /// The ISO, as a CD or a stick.
    pub medium: Option<PathBuf>,
    /// Firmware tries it before the disks.
    pub medium_first: bool,
    /// A raw medium with a seed.
    pub seed: Option<PathBuf>,
    /// TCP ports of the machine to be reached from here.
    pub ports: Vec<u16>,
    /// The first of them is reached by this port of ours when it is free; else by any.
    pub preferred_port: Option<u16>,
    /// May open connections to the outside.
    pub outside: bool,
    /// Plugged in here, instead of into a network of its own; then `ports`, `preferred_port` and `outside` say nothing.
    pub cable: Option<Cable>,
    /// Its firmware tries the network when no disk boots.
    pub boots_from_network: bool,
    /// What its own network has machines boot that have nothing: a URL.
    pub published: Option<String>,
    /// Plugged into this port of a [`netboot::BootNetwork`] instead. Its firmware boots from there when no disk does.
    pub namespace: Option<(String, u8)>,
    /// What its firmware is told, by the names that it has for it.
    pub firmware_options: Vec<(String, String)>,
    /// The port of an NFS server of ours that it reaches at [`nfs::ADDRESS`]; a machine with a cable by its network.
    pub nfs: Option<u16>,
    /// Further QEMU arguments, for additional devices.
    pub qemu_arguments: Vec<String>,
    /// A reset ends it instead of booting it again.
    pub no_reboot: bool,
    /// This boot brings our helper.
    pub agent: bool,
    /// Memory in this file, shared, so that the machine can be saved.
    pub ram_file: Option<PathBuf>,
    /// Continue from here instead of booting.
    pub resume: Option<SavedState>,
}

impl MachineConfig {
    /// A machine of 2 GiB and one CPU with nothing plugged in but a network card that lets port 443 in.
    pub fn new(name: &str, boot: Boot) -> Self {
        Self {
            name: name.to_owned(),
            memory_mib: 2048,
            cpus: 1,
            numa_nodes: 1,
            boot,
            secure_boot: false,
            tpm: None,
            hardware: Hardware::Virtual,
            disks: Vec::new(),
            spare: None,
            medium: None,
            medium_first: false,
            seed: None,
            ports: vec![443],
            preferred_port: None,
            outside: false,
            cable: None,
            boots_from_network: false,
            published: None,
            namespace: None,
            firmware_options: Vec::new(),
            nfs: None,
            qemu_arguments: Vec::new(),
            no_reboot: false,
            agent: false,
            ram_file: None,
            resume: None,
        }
    }

    /// With one more disk.
    #[must_use]
    pub fn disk(self, path: &Path) -> Self {
        self.disk_with_sectors(path, 512)
    }

    /// With one more disk, whose sectors have this many bytes.
    #[must_use]
    pub fn disk_with_sectors(mut self, path: &Path, sector: u32) -> Self {
        let serial = format!("lab-disk-{}", self.disks.len());
        self.disks.push(Disk {
            path: path.to_owned(),
            serial,
            sector,
        });
        self
    }

    /// Starts it. Its files (sockets, the serial log) are in `folder`.
    pub fn start(self, folder: &Path) -> Result<Machine> {
        Machine::start(self, folder)
    }
}

/// A running machine. Dropping it cuts its power.
pub struct Machine {
    config: MachineConfig,
    accelerator: Accelerator,
    child: Child,
    tpm: Option<Swtpm>,
    qmp: Qmp,
    serial: Serial,
    agent: Option<UnixStream>,
    forwards: Vec<(u16, u16)>,
    log: PathBuf,
    started: Instant,
    _sockets: tempfile::TempDir,
}

impl Machine {
    fn start(config: MachineConfig, folder: &Path) -> Result<Self> {
        fs::create_dir_all(folder)?;
        let accelerator = Accelerator::detect()?;
        // Socket paths have a limit of 107 bytes, which a path below a repository may exceed.
        let sockets = tempfile::Builder::new().prefix("lab-").tempdir()?;
        let mut command = match &config.namespace {
            None => process::mortal(qemu::program()),
            Some((namespace, _)) => {
                let mut command = process::mortal("ip");
                command.args(["netns", "exec", namespace]);
                command.arg(qemu::program());
                command
            }
        };
        command.envs(qemu::ENVIRONMENT);
        command.args(["-nodefaults", "-no-user-config", "-display", "none"]);
        command.args(["-M", "q35,vmport=off,smm=off", "-name", &config.name]);
        command.args(accelerator.arguments());
        if accelerator == Accelerator::Tcg {
            // Without AES instructions, TLS dominates uploads and migrations.
            for feature in ["aes", "pclmulqdq"] {
                command.args(["-global", &format!("x86_64-cpu.{feature}=on")]);
            }
        }
        command.args(["-smp", &config.cpus.to_string()]);
        command.args(["-rtc", "base=utc", "-device", "virtio-rng-pci"]);
        // Its watchdog resets it, as a server's does.
        command.args(["-global", "ICH9-LPC.noreboot=false"]);
        command.args(spare_arguments(&config, accelerator));
        command.args(memory_arguments(&config));
        command.args(boot_arguments(&config, accelerator, folder)?);
        command.args(disk_arguments(&config));
        let forwards = match &config.cable {
            Some(cable) => cable.forwards.clone(),
            None => free_ports(&config.ports, config.preferred_port)?,
        };
        command.args(network_arguments(&config, &forwards));
        for (name, value) in &config.firmware_options {
            command.args(["-fw_cfg", &format!("name={name},string={value}")]);
        }
        command.args(&config.qemu_arguments);
        if config.secure_boot {
            command.args(["-machine", "smm=on"]);
            command.args(["-global", "driver=cfi.pflash01,property=secure,value=on"]);
        }
        let attach = |state| Swtpm::attach(&mut command, state, &sockets.path().join("tpm"));
        let tpm = config.tpm.as_deref().map(attach).transpose()?;
        if config.no_reboot {
            command.arg("-no-reboot");
        }
        if config.resume.is_some() {
            command.args(["-incoming", "defer", "-S"]);
        }

        let mut names = vec!["qmp", "serial"];
        command.args([
            "-mon",
            "chardev=qmp,mode=control",
            "-serial",
            "chardev:serial",
        ]);
        if config.agent {
            names.push("agent");
            command.args(["-device", "virtio-serial-pci,id=ports"]);
            command.args(["-device", "virtserialport,bus=ports.0,nr=1,chardev=agent"]);
        }
        let mut listeners = Vec::new();
        for name in &names {
            let path = sockets.path().join(name);
            listeners.push(UnixListener::bind(&path)?);
            command.args([
                "-chardev",
                &format!("socket,id={name},path={}", path.display()),
            ]);
        }
        let errors = folder.join(format!("{}.qemu.log", config.name));
        let started = Instant::now();
        let (child, qmp, streams) = Qmp::launch(command, &listeners, &errors)
            .with_context(|| format!("starting machine `{}`", config.name))?;
        let mut streams = streams.into_iter();
        let mut next = || streams.next().context("one socket too few");
        let log = folder.join(format!("{}.serial.log", config.name));
        let mut machine = Self {
            qmp,
            serial: Serial::new(next()?, &log)?,
            agent: if config.agent { Some(next()?) } else { None },
            accelerator,
            child,
            tpm,
            forwards,
            log,
            started,
            config,
            _sockets: sockets,
        };
        if let Some(state) = machine.config.resume.clone() {
            machine
                .qmp
                .load_devices(&state.devices.display().to_string())
                .with_context(|| {
                    let message = fs::read_to_string(&errors).unwrap_or_default();
                    format!("resuming the saved machine\n{message}")
                })?;
        }
        Ok(machine)
    }

    /// What it says.
    pub fn serial(&self) -> &Serial {
        &self.serial
    }

    /// The file of its first disk.
    pub fn disk(&self) -> Result<PathBuf> {
        let disk = self.config.disks.first();
        Ok(disk.context("it has no disk")?.path.clone())
    }

    /// Its name.
    pub fn name(&self) -> &str {
        &self.config.name
    }

    /// Emulated or not.
    pub fn accelerator(&self) -> Accelerator {
        self.accelerator
    }

    /// QEMU's process.
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Where what it says is kept.
    pub fn log(&self) -> &Path {
        &self.log
    }

    /// How long ago it was switched on.
    pub fn age(&self) -> Duration {
        self.started.elapsed()
    }

    /// The port of this machine that leads to `port` of that one.
    pub fn port(&self, port: u16) -> Result<u16> {
        let forward = self.forwards.iter().find(|(theirs, _)| *theirs == port);
        Ok(forward
            .with_context(|| format!("port {port} is not let in"))?
            .1)
    }

    /// Whether the current boot runs the lab agent.
    pub fn has_agent(&self) -> bool {
        matches!(&self.config.boot, Boot::Direct { arguments, .. } if arguments.contains("lqx.agent="))
    }

    /// Our helper inside. Only once: it has one line to us.
    pub fn agent(&mut self) -> Result<Agent> {
        let stream = self
            .agent
            .take()
            .context("this machine was started without a helper, or it is in use")?;
        Agent::connect(stream)
    }

    /// QEMU's own control.
    pub fn qmp(&mut self) -> &mut Qmp {
        &mut self.qmp
    }

    /// Stops it for good and saves its devices to `file`; its memory is in the configured file.
    pub fn save(mut self, file: &Path) -> Result<()> {
        self.qmp.call("stop", serde_json::json!({}))?;
        self.qmp.save_devices(&file.display().to_string())?;
        self.cut_power()
    }

    /// Waits until the machine is off by itself.
    pub fn wait_off(&mut self, within: Duration) -> Result<ExitStatus> {
        let until = Instant::now() + within;
        loop {
            if let Some(status) = self.child.try_wait()? {
                return Ok(status);
            }
            if Instant::now() > until {
                bail!(
                    "machine `{}` did not switch off\n{}",
                    self.config.name,
                    self.serial.tail()
                );
            }
            std::thread::sleep(Duration::from_millis(50));
        }
    }

    /// It is still on.
    pub fn is_on(&mut self) -> bool {
        matches!(self.child.try_wait(), Ok(None))
    }

    /// Pulls the plug.
    pub fn cut_power(&mut self) -> Result<()> {
        let _ = self.child.kill();
        self.child.wait().context("waiting for QEMU to end")?;
        self.tpm.take();
        Ok(())
    }

    /// Switches it on again after its power was cut. What it is made of has stayed the same.
    pub fn switch_on(&mut self) -> Result<()> {
        self.switch_on_with(self.config.boot.clone())
    }

    /// The same, and something else boots.
    pub fn switch_on_with(&mut self, boot: Boot) -> Result<()> {
        let mut config = self.config.clone();
        config.resume = None;
        config.boot = boot;
        let folder = self.log.parent().context("a machine has a folder")?;
        let fresh = config.start(folder)?;
        *self = fresh;
        Ok(())
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
        if std::thread::panicking() {
            eprintln!(
                "--- machine `{}` ({}, log {}) ended with\n{}\n--- its screen\n{}",
                self.config.name,
                self.accelerator,
                self.log.display(),
                self.serial.tail(),
                self.serial.screen()
            );
        }
    }
}

fn memory_arguments(config: &MachineConfig) -> Vec<String> {
    let memory = config.memory_mib;
    let mut arguments = vec!["-m".to_owned(), format!("{memory}M")];
    let file = match (&config.resume, &config.ram_file) {
        (Some(state), _) => Some((&state.ram, "off")),
        (None, Some(file)) => Some((file, "on")),
        (None, None) => None,
    };
    if let Some((file, share)) = file {
        let file = file.display();
        arguments.extend(["-machine", "memory-backend=ram", "-object"].map(str::to_owned));
        arguments.push(format!(
            "memory-backend-file,id=ram,size={memory}M,mem-path={file},share={share}"
        ));
    }
    for node in (0..config.numa_nodes).filter(|_| config.numa_nodes > 1) {
        let size = memory / config.numa_nodes;
        let cpus = match node {
            0 => format!(",cpus=0-{}", config.cpus - 1),
            _ => String::new(),
        };
        arguments.extend([
            "-object".to_owned(),
            format!("memory-backend-ram,id=node{node},size={size}M"),
            "-numa".to_owned(),
            format!("node,nodeid={node},memdev=node{node}{cpus}"),
        ]);
    }
    arguments
}

fn boot_arguments(
    config: &MachineConfig,
    accelerator: Accelerator,
    folder: &Path,
) -> Result<Vec<String>> {
    Ok(match &config.boot {
        Boot::Direct {
            kernel,
            initrd,
            arguments,
        } => vec![
            "-kernel".to_owned(),
            kernel.display().to_string(),
            "-initrd".to_owned(),
            initrd.display().to_string(),
            "-append".to_owned(),
            match accelerator {
                // KVM tells the kernel the exact rate.
                Accelerator::Kvm => arguments.clone(),
                Accelerator::Tcg => format!("tsc_early_khz={} {arguments}", *crate::tsc::KHZ),
            },
        ],
        Boot::Firmware => {
            // A variable store remembers boot entries of other machines; each machine has its own, kept over its restarts.
            let variables = folder.join(format!("{}.efivars.fd", config.name));
            if !variables.is_file() {
                media::copy(Path::new(FIRMWARE_VARIABLES), &variables)
                    .context("the UEFI firmware (package ovmf)")?;
            }
            let code = if config.secure_boot {
                secure_boot::FIRMWARE
            } else {
                FIRMWARE_CODE
            };
            vec![
                "-drive".to_owned(),
                format!("if=pflash,unit=0,format=raw,readonly=on,file={code}"),
                "-drive".to_owned(),
                format!("if=pflash,unit=1,format=raw,file={}", variables.display()),
            ]
        }
    })
}

/// The plug is pulled by killing QEMU, which leaves what the machine has written in this machine's memory, flushed or not. So
/// flushing for real would make tests slower and no sharper (`cache=unsafe`).
fn disk_arguments(config: &MachineConfig) -> Vec<String> {
    let mut arguments = Vec::new();
    let mut add = |drive: String, device: String| {
        arguments.extend(["-drive".to_owned(), drive, "-device".to_owned(), device]);
    };
    let (medium, seed) = config.hardware.media();
    for (number, disk) in config.disks.iter().enumerate() {
        let path = disk.path.display();
        let sectors = match disk.sector {
            512 => String::new(),
            bytes => format!(",logical_block_size={bytes},physical_block_size={bytes}"),
        };
        add(
            format!("if=none,id=disk{number},format=raw,discard=unmap,cache=unsafe,file={path}"),
            format!(
                "{},drive=disk{number},serial={},bootindex={}{sectors}",
                config.hardware.disk(number),
                disk.serial,
                number + 1
            ),
        );
    }
    if let Some(path) = &config.seed {
        let path = path.display();
        add(
            format!("if=none,id=seed,format=raw,readonly=on,file={path}"),
            format!("{seed},drive=seed,serial=lab-seed"),
        );
    }
    if let Some(path) = &config.medium {
        let path = path.display();
        let index = if config.medium_first { 0 } else { 90 };
        add(
            format!("if=none,id=medium,format=raw,readonly=on,file={path}"),
            format!("{medium},drive=medium,serial=lab-medium,bootindex={index}"),
        );
    }
    if config.hardware != Hardware::Virtual {
        // Before what is plugged into it.
        arguments.splice(0..0, ["-device", "qemu-xhci,id=usb"].map(str::to_owned));
    }
    arguments
}

/// Intel's, which Linux has with any processor. Before all devices that are behind it.
fn spare_arguments(config: &MachineConfig, accelerator: Accelerator) -> Vec<String> {
    let Some(path) = &config.spare else {
        return Vec::new();
    };
    let drive = format!(
        "if=none,id=spare,format=raw,cache=unsafe,file={}",
        path.display()
    );
    let disk = "virtio-blk-pci,drive=spare,serial=lab-spare,disable-legacy=on,iommu_platform=on";
    let mut arguments = vec!["-device", "intel-iommu,intremap=on", "-drive", &drive];
    arguments.extend(["-device", disk]);
    if accelerator == Accelerator::Kvm {
        arguments.splice(0..0, ["-machine", "kernel-irqchip=split"]);
    }
    arguments.into_iter().map(str::to_owned).collect()
}

fn network_arguments(config: &MachineConfig, forwards: &[(u16, u16)]) -> Vec<String> {
    let own_mac = "52:54:00:6c:71:78".to_owned();
    let (net, mac) = match (&config.cable, &config.namespace) {
        (Some(cable), _) => (cable.netdev("net"), cable.mac()),
        (None, Some((_, port))) => {
            let net = format!("tap,id=net,ifname=tap{port},script=no,downscript=no");
            (net, netboot::mac(*port))
        }
        (None, None) => {
            let restrict = if config.outside { "off" } else { "on" };
            let mut net = format!("user,id=net,restrict={restrict}");
            for (theirs, ours) in forwards {
                net.push_str(&format!(",hostfwd=tcp:127.0.0.1:{ours}-:{theirs}"));
            }
            net.extend(config.nfs.map(nfs::forward));
            if let Some(url) = &config.published {
                net.push_str(&format!(",bootfile={url}"));
            }
            (net, own_mac)
        }
    };
    let card = config.hardware.network();
    let boot = match (config.boots_from_network, &config.namespace) {
        // By the iPXE that QEMU's cards bring.
        (true, _) => "bootindex=50",
        // By the firmware's own driver. Any further NIC gets a lower slot.
        (false, Some(_)) => "romfile=,bootindex=50,addr=0x10",
        (false, None) => "romfile=",
    };
    let device = format!("{card},netdev=net,mac={mac},{boot}");
    ["-netdev", &net, "-device", &device]
        .map(str::to_owned)
        .to_vec()
}

/// Reserves a port of this machine for each of `theirs`.
pub(crate) fn free_ports(theirs: &[u16], mut preferred: Option<u16>) -> Result<Vec<(u16, u16)>> {
    let forward = |port: &u16| {
        let ours = hostd_testing::ports::reserve(preferred.take().unwrap_or(0))
            .or_else(|_| hostd_testing::ports::reserve(0));
        Ok((*port, ours.context("looking for a free port")?))
    };
    theirs.iter().map(forward).collect()
}
