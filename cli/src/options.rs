//! What can be said on the command line. The doc comments are the manual.

mod affinity;
mod backing;
mod cluster;
mod crash;
mod failover;
mod folders;
mod host;
mod made;
pub(crate) mod pci;
mod reach;
mod snapshot;
mod storage;

use std::path::PathBuf;
use std::time::Duration;

use api::ids::{TaskId, TokenId};
use api::images::{ImageFormat, ImageKind};
use api::names::{Name, Ref};
use api::units::Mib;
use api::users::Role;
use api::vms::{BootDevice, CpuModel, OnCrash, OnPanic, Os, Watchdog};
use clap::{Args, Parser, Subcommand, ValueEnum};
use clap_complete::Shell;

use crate::size;

pub(crate) use affinity::Wishes;
pub(crate) use backing::Seat;
pub(crate) use cluster::{Cluster, Phrase, Policy, Recover, Simulate, UpdateAll};
pub(crate) use crash::VmCrash;
pub(crate) use failover::{Loss, Restarts};
pub(crate) use host::{Host, JoinToken, Machine, Place, Switch};
pub(crate) use made::{VmClone, VmImport};
pub(crate) use reach::{Connect, Display, Reach, Screenshot};
pub(crate) use snapshot::{OneSnapshot, VmSnapshot};
pub(crate) use storage::{Pool, Volume};

/// Works with a limiquantix appliance.
///
/// Exit status: 0 done, 1 refused or failed, 2 wrong usage, 3 not reachable or not the pinned appliance, 4 not in time.
#[derive(Debug, Parser)]
#[command(name = "lqx", version, propagate_version = true)]
pub(crate) struct Options {
    /// How to print.
    #[arg(
        long,
        short,
        global = true,
        value_enum,
        default_value = "table",
        env = "LQX_OUTPUT"
    )]
    pub(crate) output: Format,
    /// Which of the appliances signed in to; the last one if not said.
    #[arg(
        long,
        global = true,
        env = "LQX_APPLIANCE",
        hide_env_values = true,
        value_name = "NAME"
    )]
    pub(crate) appliance: Option<String>,
    #[command(subcommand)]
    pub(crate) command: Command,
}

/// How to print.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Format {
    /// For people.
    Table,
    /// For programs: what the API said.
    Json,
}

/// What to do.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Enrol the first administrator of a fresh appliance, and sign in
    Setup(Setup),
    /// Sign in; its certificate is pinned
    Login(Login),
    /// Forget an appliance and end the session there
    Logout,
    /// Virtual machines
    #[command(subcommand)]
    Vm(Vm),
    /// Images: kernels, initramfs, disks
    #[command(subcommand)]
    Image(Image),
    /// Volumes: what guests see as disks
    #[command(subcommand)]
    Volume(Volume),
    /// Shared pools: volumes that every host reaches
    #[command(subcommand)]
    Pool(Pool),
    /// Networks
    #[command(subcommand)]
    Network(Network),
    /// Hosts
    #[command(subcommand)]
    Host(Host),
    /// The cluster as a whole
    #[command(subcommand)]
    Cluster(Cluster),
    /// Play through what would happen; nothing does
    #[command(subcommand)]
    Simulate(Simulate),
    /// Operations that take longer than a request
    #[command(subcommand)]
    Task(Task),
    /// API tokens for programs
    #[command(subcommand)]
    Token(Token),
    /// Print changes as they happen
    Events(Events),
    /// Our version and the appliance's
    Version,
    /// Print a completion script
    Completions {
        /// For this shell
        shell: Shell,
    },
}

/// Which appliance, and how it proves that it is the one.
#[derive(Debug, Args)]
pub(crate) struct Where {
    /// Host name or address, with a port if it is not 443
    pub(crate) address: String,
    /// SHA-256 of its certificate, as shown on its console; without it, the one it presents is shown and confirmed
    #[arg(long, env = "LQX_FINGERPRINT")]
    pub(crate) fingerprint: Option<String>,
    /// Keep it under this name
    #[arg(long = "as", value_name = "NAME", default_value = "default")]
    pub(crate) name: String,
}

/// Who signs in.
#[derive(Debug, Args)]
pub(crate) struct Who {
    /// User name
    #[arg(long, default_value = "admin")]
    pub(crate) user: Name,
    /// Read the password from the first line of standard input; else `LQX_PASSWORD`, else it is asked for
    #[arg(long)]
    pub(crate) password_stdin: bool,
}

/// `lqx setup`.
#[derive(Debug, Args)]
pub(crate) struct Setup {
    #[command(flatten)]
    pub(crate) to: Where,
    /// The one-time token shown on the appliance's console
    #[arg(long, env = "LQX_SETUP_TOKEN", hide_env_values = true)]
    pub(crate) token: String,
    #[command(flatten)]
    pub(crate) who: Who,
}

/// `lqx login`.
#[derive(Debug, Args)]
pub(crate) struct Login {
    #[command(flatten)]
    pub(crate) to: Where,
    #[command(flatten)]
    pub(crate) who: Who,
}

/// How long to wait for what was asked to be done.
#[derive(Debug, Args)]
pub(crate) struct Wait {
    /// Return as soon as it is agreed, not when it is done
    #[arg(long)]
    pub(crate) no_wait: bool,
    /// Wait at most so many seconds
    #[arg(long, default_value = "300", value_name = "SECONDS", value_parser = seconds)]
    pub(crate) timeout: Duration,
}

fn seconds(text: &str) -> Result<Duration, String> {
    let seconds: u64 = text
        .parse()
        .map_err(|_| format!("`{text}` is not a number of seconds"))?;
    Ok(Duration::from_secs(seconds))
}

/// `lqx vm`.
#[derive(Debug, Subcommand)]
pub(crate) enum Vm {
    /// List
    Ls,
    /// Everything about one
    Show {
        /// Its name or id
        vm: Ref,
    },
    /// Make one; it stays down until started
    Create(Box<VmCreate>),
    /// Make one of an uploaded OVA, and volumes of its disks; it stays down until started
    Import(VmImport),
    /// Make one like another, with copies of its disks as a snapshot has them, or as they are if it is stopped
    Clone(VmClone),
    /// Change one that is stopped; what is not said stays
    Set(Box<VmSet>),
    /// Start
    Start(VmStart),
    /// Ask the guest to shut down
    Stop(OneVm),
    /// Write its state to its host's disk and free its memory; `start` lets it go on where it was
    Suspend(OneVm),
    /// Stop at once, as by pulling the plug; of a suspended one, drop the state
    Kill(OneVm),
    /// Stop and start again
    Reboot(OneVm),
    /// Give one that is down to another host; its volumes have to be in shared pools
    Move {
        /// Its name or id
        vm: Ref,
        /// The host that shall have it; without it, the best of the others
        #[arg(long)]
        to: Option<Ref>,
    },
    /// Put a disc into a CD-ROM drive, or take out what is in it; also while it runs
    Cdrom {
        /// Its name or id
        vm: Ref,
        /// Which drive, from 0 on
        drive: u8,
        /// The disc, an image of kind iso
        #[arg(required_unless_present = "eject")]
        image: Option<Ref>,
        /// Take out what is in it
        #[arg(long, conflicts_with = "image")]
        eject: bool,
    },
    /// Remove; its volumes stay
    Delete(OneVm),
    /// Its disks, also while it runs
    #[command(subcommand)]
    Disk(VmDisk),
    /// Its NICs, also while it runs
    #[command(subcommand)]
    Nic(VmNic),
    /// The PCI devices of its host that it has for itself, also while it runs
    #[command(subcommand)]
    Pci(pci::VmPci),
    /// What it was, to go back to
    #[command(subcommand)]
    Snapshot(VmSnapshot),
    /// Its serial console, beginning with what it printed since power-on; Ctrl-] leaves
    Console(Console),
    /// Its display, for VNC viewers on this machine
    Display(Display),
    /// What its display shows, as a PNG file
    Screenshot(Screenshot),
    /// Standard input and output become a connection to a program in its guest, which needs no network for it
    Connect(Connect),
    #[command(flatten)]
    Crash(VmCrash),
    /// Ask its guest to give back all but so much memory
    Memory {
        /// Its name or id
        vm: Ref,
        /// What it keeps: 256M, 2G; all of its memory to take the rest back
        #[arg(value_parser = size::parse)]
        keep: Mib,
    },
    /// Give VMs that run new processes, of their host's present version; a guest stands for a moment
    Renew {
        /// Their names or ids
        #[arg(required_unless_present = "host")]
        vms: Vec<Ref>,
        /// All that run on this host
        #[arg(long, conflicts_with = "vms")]
        host: Option<Ref>,
    },
    /// What its guest says of itself, by the guest agent in it
    Agent {
        /// Its name or id
        vm: Ref,
    },
}

/// One VM that something is done to.
#[derive(Debug, Args)]
pub(crate) struct OneVm {
    /// Its name or id
    pub(crate) vm: Ref,
    #[command(flatten)]
    pub(crate) wait: Wait,
}

/// `lqx vm start`.
#[derive(Debug, Args)]
pub(crate) struct VmStart {
    #[command(flatten)]
    pub(crate) one: OneVm,
    /// Also from the memory that is kept free for the loss of a host
    #[arg(long)]
    pub(crate) from_reserve: bool,
}

/// `lqx vm disk`.
#[derive(Debug, Subcommand)]
pub(crate) enum VmDisk {
    /// Give it one more
    Add {
        /// The VM's name or id
        vm: Ref,
        /// A volume, with `:ro` and limits as in `lqx vm create --disk`
        disk: String,
        #[command(flatten)]
        wait: Wait,
    },
    /// Give one other limits
    Limit {
        /// The VM's name or id
        vm: Ref,
        /// Its volume
        volume: Ref,
        /// All its limits from now on, as in `lqx vm create --disk`; none for no limits
        limits: Vec<String>,
        #[command(flatten)]
        wait: Wait,
    },
    /// Take one away
    Remove {
        /// The VM's name or id
        vm: Ref,
        /// Its volume
        volume: Ref,
        /// Do not ask the guest; what it has not written is lost
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        wait: Wait,
    },
}

/// `lqx vm nic`.
#[derive(Debug, Subcommand)]
pub(crate) enum VmNic {
    /// Give it one more
    Add {
        /// The VM's name or id
        vm: Ref,
        /// A network, with address and limits as in `lqx vm create --network`
        nic: String,
        #[command(flatten)]
        wait: Wait,
    },
    /// Give one other limits
    Limit {
        /// The VM's name or id
        vm: Ref,
        /// Its MAC address
        mac: String,
        /// All its limits from now on, as in `lqx vm create --network`; none for no limits
        limits: Vec<String>,
        #[command(flatten)]
        wait: Wait,
    },
    /// Take one away
    Remove {
        /// The VM's name or id
        vm: Ref,
        /// Its MAC address
        mac: String,
        /// Do not ask the guest
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        wait: Wait,
    },
}

/// `lqx vm set`.
#[derive(Debug, Args)]
pub(crate) struct VmSet {
    /// Its name or id
    pub(crate) vm: Ref,
    /// A new name
    #[arg(long)]
    pub(crate) name: Option<Name>,
    /// Guest memory: 256M, 2G; also while it runs, if nothing but this and the number of vCPUs changes
    #[arg(long, value_parser = size::parse)]
    pub(crate) memory: Option<Mib>,
    /// Number of vCPUs; also while it runs
    #[arg(long)]
    pub(crate) vcpus: Option<u8>,
    /// How much memory it can have while it runs
    #[arg(long, value_parser = size::parse)]
    pub(crate) memory_max: Option<Mib>,
    /// How many vCPUs it can have while it runs
    #[arg(long)]
    pub(crate) vcpus_max: Option<u8>,
    #[command(flatten)]
    pub(crate) seat: Seat,
    #[command(flatten)]
    pub(crate) wait: Wait,
    /// What its processors can, as in `lqx vm create`
    #[arg(long, value_name = "MODEL")]
    pub(crate) cpu: Option<CpuModel>,
    /// Its operating system, as in `lqx vm create`
    #[arg(long, value_name = "OS")]
    pub(crate) os: Option<Os>,
    /// What happens when it crashes
    #[arg(long, value_enum)]
    pub(crate) on_crash: Option<Crash>,
    /// What happens when its kernel panics
    #[arg(long, value_enum)]
    pub(crate) on_panic: Option<Panic>,
    /// Whether it has a watchdog, and what happens when its time is over
    #[arg(long, value_enum)]
    pub(crate) watchdog: Option<Watched>,
    /// Whether it has a TPM 2.0; what one keeps stays until the VM is deleted
    #[arg(long, value_name = "yes|no", value_parser = yes_or_no)]
    pub(crate) tpm: Option<bool>,
    /// What happens when its host is lost
    #[arg(long, value_enum)]
    pub(crate) on_host_loss: Option<Loss>,
    #[command(flatten)]
    pub(crate) restarts: Restarts,
    #[command(flatten)]
    pub(crate) wishes: Wishes,
    /// PCI devices of its host that it has for itself (`lqx host show`); `--pci=` gives them back
    #[arg(long, value_name = "ADDRESS,...")]
    pub(crate) pci: Option<pci::Devices>,
    /// Start it with its host
    #[arg(long, value_name = "yes|no", value_parser = yes_or_no)]
    pub(crate) autostart: Option<bool>,
    #[command(flatten)]
    pub(crate) reach: Reach,
}

fn yes_or_no(text: &str) -> Result<bool, String> {
    match text {
        "yes" => Ok(true),
        "no" => Ok(false),
        other => Err(format!("`{other}` is neither `yes` nor `no`")),
    }
}

/// `lqx vm create`.
#[derive(Debug, Args)]
pub(crate) struct VmCreate {
    /// Its name
    pub(crate) name: Name,
    /// Guest memory: 256M, 2G
    #[arg(long, value_parser = size::parse, default_value = "512M")]
    pub(crate) memory: Mib,
    /// Number of vCPUs
    #[arg(long, default_value = "1")]
    pub(crate) vcpus: u8,
    /// How much memory it can have while it runs
    #[arg(long, value_parser = size::parse)]
    pub(crate) memory_max: Option<Mib>,
    /// How many vCPUs it can have while it runs
    #[arg(long)]
    pub(crate) vcpus_max: Option<u8>,
    #[command(flatten)]
    pub(crate) seat: Seat,
    /// Boot this kernel image, instead of what UEFI firmware finds on the disks
    #[arg(long, value_name = "IMAGE")]
    pub(crate) kernel: Option<Ref>,
    /// What firmware tries first, behind it the other disks, the CD-ROMs and the NICs: disk1,cdrom0,nic0
    #[arg(
        long,
        value_name = "DEVICE,...",
        value_delimiter = ',',
        value_parser = boot_device,
        conflicts_with = "kernel"
    )]
    pub(crate) boot_order: Vec<BootDevice>,
    /// Firmware starts only what Microsoft's keys or the guest's own have signed
    #[arg(long, conflicts_with = "kernel")]
    pub(crate) secure_boot: bool,
    /// With this initramfs image
    #[arg(long, value_name = "IMAGE", requires = "kernel")]
    pub(crate) initrd: Option<Ref>,
    /// And this kernel command line
    #[arg(long, default_value = "console=ttyS0", requires = "kernel")]
    pub(crate) cmdline: String,
    /// A disk, in guest order: a volume, with `:ro` to keep the guest from writing, the bus if its operating system's usual one is
    /// not right, and limits: bytes_per_second, bytes_burst, operations_per_second, operations_burst
    #[arg(
        long = "disk",
        value_name = "VOLUME[:ro][,bus=virtio|nvme|scsi][,queues=N][,on_error=report|pause|ignore][,LIMIT=50M]..."
    )]
    pub(crate) disks: Vec<String>,
    /// A NIC, in guest order: a network, with a MAC address if it shall have that one, the model if its operating system's usual one is
    /// not meant, and limits of each direction: receive.bytes_per_second, transmit.operations_burst and so on
    #[arg(
        long = "network",
        value_name = "NETWORK[,MAC][,model=virtio|e1000e][,queues=N][,receive.LIMIT=50M]..."
    )]
    pub(crate) networks: Vec<String>,
    /// What its processors can: x86-64-v2, x86-64-v3, x86-64-v4, `cluster` for what all hosts have in common, or `host` for
    /// all that the host has [default: v3, or the
    /// highest level below it that the host offers]
    #[arg(long, value_name = "MODEL")]
    pub(crate) cpu: Option<CpuModel>,
    /// Its operating system: generic, linux, bsd, windows10, windows11, windows_server
    #[arg(long, value_name = "OS", default_value = "generic")]
    pub(crate) os: Os,
    /// Start it again when it crashes
    #[arg(long, value_enum, default_value = "stay")]
    pub(crate) on_crash: Crash,
    /// What happens when its kernel panics
    #[arg(long, value_enum, default_value = "stay")]
    pub(crate) on_panic: Panic,
    /// Whether it has a watchdog, and what happens when its time is over
    #[arg(long, value_enum, default_value = "none")]
    pub(crate) watchdog: Watched,
    /// Whether it has a TPM 2.0; if not said, Windows 11 and Windows Server have one
    #[arg(long, value_name = "yes|no", num_args = 0..=1, require_equals = true, default_missing_value = "yes", value_parser = yes_or_no)]
    pub(crate) tpm: Option<bool>,
    /// What happens when its host is lost
    #[arg(long, value_enum, default_value = "restart")]
    pub(crate) on_host_loss: Loss,
    #[command(flatten)]
    pub(crate) restarts: Restarts,
    #[command(flatten)]
    pub(crate) wishes: Wishes,
    /// PCI devices of the host named by `--host` that it has for itself (`lqx host show`)
    #[arg(long, value_name = "ADDRESS,...")]
    pub(crate) pci: Option<pci::Devices>,
    /// Start it with its host
    #[arg(long)]
    pub(crate) autostart: bool,
    #[command(flatten)]
    pub(crate) reach: Reach,
    /// Start it now
    #[arg(long)]
    pub(crate) start: bool,
    /// Who its guest takes itself for, for one that comes from elsewhere
    #[arg(long)]
    pub(crate) uuid: Option<uuid::Uuid>,
    /// A CD-ROM drive with this disc in it, an image of kind iso; without an image an empty one
    #[arg(long = "cdrom", value_name = "IMAGE", num_args = 0..=1, default_missing_value = "")]
    pub(crate) cdroms: Vec<String>,
    #[command(flatten)]
    pub(crate) on: Place,
    #[command(flatten)]
    pub(crate) wait: Wait,
}

fn boot_device(text: &str) -> Result<BootDevice, String> {
    let number = |kind| text.strip_prefix(kind)?.parse().ok();
    let disk = number("disk").map(BootDevice::Disk);
    let nic = || number("nic").map(BootDevice::Nic);
    let cdrom = || number("cdrom").map(BootDevice::Cdrom);
    disk.or_else(nic)
        .or_else(cdrom)
        .ok_or_else(|| format!("`{text}` is not a device such as disk0 or nic1"))
}

/// What happens after a crash.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Crash {
    /// It stays down and says why.
    Stay,
    /// It is started again.
    Restart,
}

impl From<Crash> for OnCrash {
    fn from(crash: Crash) -> Self {
        match crash {
            Crash::Stay => Self::Stay,
            Crash::Restart => Self::Restart,
        }
    }
}

/// What happens after a panic.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Panic {
    /// It is told; what the guest does then is its own affair.
    Stay,
    /// It is started again.
    Restart,
    /// It is ended and stays down.
    PowerOff,
}

impl From<Panic> for OnPanic {
    fn from(panic: Panic) -> Self {
        match panic {
            Panic::Stay => Self::Stay,
            Panic::Restart => Self::Restart,
            Panic::PowerOff => Self::PowerOff,
        }
    }
}

/// What happens when the time of a watchdog is over.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Watched {
    /// There is none.
    None,
    /// It is started again.
    Restart,
    /// It is ended and stays down.
    PowerOff,
}

impl From<Watched> for Watchdog {
    fn from(watched: Watched) -> Self {
        match watched {
            Watched::None => Self::None,
            Watched::Restart => Self::Restart,
            Watched::PowerOff => Self::PowerOff,
        }
    }
}

/// `lqx vm console`.
#[derive(Debug, Args)]
pub(crate) struct Console {
    /// Its name or id
    pub(crate) vm: Ref,
    /// For scripts: print until this regular expression matches, then leave with 0
    #[arg(long = "for", value_name = "REGEX")]
    pub(crate) marker: Option<regex::Regex>,
    /// With --for: leave with 4 after so many seconds
    #[arg(long, default_value = "300", value_name = "SECONDS", value_parser = seconds, requires = "marker")]
    pub(crate) timeout: Duration,
    /// Type this line first
    #[arg(long, value_name = "LINE")]
    pub(crate) send: Option<String>,
}

/// `lqx image`.
#[derive(Debug, Subcommand)]
pub(crate) enum Image {
    /// List
    Ls,
    /// Upload a file; its length and SHA-256 are checked there
    Upload {
        /// The file
        file: PathBuf,
        /// What it is
        #[arg(long, value_enum)]
        kind: Kind,
        /// How a disk's bytes are understood; raw if not said
        #[arg(long, value_enum)]
        format: Option<DiskFormat>,
        /// Its name; the file's name if not said
        #[arg(long)]
        name: Option<Name>,
        #[command(flatten)]
        on: Place,
    },
    /// Remove
    Rm {
        /// Its name or id
        image: Ref,
        #[command(flatten)]
        wait: Wait,
    },
}

/// What an image is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Kind {
    /// A bzImage or ELF kernel.
    Kernel,
    /// An initramfs.
    Initrd,
    /// A disk.
    Disk,
    /// A disc for CD-ROM drives.
    Iso,
    /// A VM that was exported: `vm import` makes one of it.
    Ova,
}

impl From<Kind> for ImageKind {
    fn from(kind: Kind) -> Self {
        match kind {
            Kind::Kernel => Self::Kernel,
            Kind::Initrd => Self::Initrd,
            Kind::Disk => Self::Disk,
            Kind::Iso => Self::Iso,
            Kind::Ova => Self::Ova,
        }
    }
}

/// How a disk image's bytes are understood.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum DiskFormat {
    /// The disk's bytes as they are.
    Raw,
    /// A complete qcow2 image.
    Qcow2,
    /// A complete VMDK image in one file: monolithicSparse or streamOptimized.
    Vmdk,
    /// A complete VHDX image.
    Vhdx,
    /// A complete VHD image, fixed or dynamic.
    Vhd,
}

impl From<DiskFormat> for ImageFormat {
    fn from(format: DiskFormat) -> Self {
        match format {
            DiskFormat::Raw => Self::Raw,
            DiskFormat::Qcow2 => Self::Qcow2,
            DiskFormat::Vmdk => Self::Vmdk,
            DiskFormat::Vhdx => Self::Vhdx,
            DiskFormat::Vhd => Self::Vhd,
        }
    }
}

/// `lqx network`.
#[derive(Debug, Subcommand)]
pub(crate) enum Network {
    /// List
    Ls,
    /// Make one: a bridge on a NIC, or one of its own with the host as gateway
    Create {
        /// Its name
        name: Name,
        /// Isolated, with this subnet: 10.77.0.0/24
        #[arg(long, required_unless_present = "uplink", conflicts_with = "uplink")]
        subnet: Option<String>,
        /// Isolated: the host hands out no addresses
        #[arg(long, conflicts_with = "uplink")]
        no_dhcp: bool,
        /// On this NIC of the host
        #[arg(long, value_name = "NIC")]
        uplink: Option<String>,
        #[command(flatten)]
        wait: Wait,
    },
    /// Remove
    Rm {
        /// Its name or id
        network: Ref,
        #[command(flatten)]
        wait: Wait,
    },
}

/// `lqx task`.
#[derive(Debug, Subcommand)]
pub(crate) enum Task {
    /// List, newest first
    Ls,
    /// Wait until one has ended; 1 when it failed
    Wait {
        /// Its id
        task: TaskId,
        /// At most so many seconds
        #[arg(long, default_value = "300", value_name = "SECONDS", value_parser = seconds)]
        timeout: Duration,
    },
}

/// `lqx token`.
#[derive(Debug, Subcommand)]
pub(crate) enum Token {
    /// List
    Ls,
    /// Make one; its secret is printed once
    Create {
        /// What it is for
        name: Name,
        /// What it may do, at most what you may
        #[arg(long, value_enum, default_value = "viewer")]
        role: TokenRole,
        /// Days until it ends
        #[arg(long, default_value = "90")]
        days: u32,
    },
    /// End one
    Revoke {
        /// Its id
        token: TokenId,
    },
}

/// What a token may do.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum TokenRole {
    /// Look.
    Viewer,
    /// Work with VMs, volumes, images.
    Operator,
    /// Everything.
    Admin,
}

impl From<TokenRole> for Role {
    fn from(role: TokenRole) -> Self {
        match role {
            TokenRole::Viewer => Self::Viewer,
            TokenRole::Operator => Self::Operator,
            TokenRole::Admin => Self::Admin,
        }
    }
}

/// `lqx events`.
#[derive(Debug, Args)]
pub(crate) struct Events {
    /// Begin after this revision, not now
    #[arg(long, value_name = "REVISION")]
    pub(crate) since: Option<u64>,
    /// Leave after so many
    #[arg(long, value_name = "N")]
    pub(crate) count: Option<u64>,
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;
    use expect_test::expect;

    use super::*;

    #[test]
    fn the_command_line_is_consistent() {
        Options::command().debug_assert();
    }

    #[test]
    fn the_list_of_commands() {
        let help = Options::command().render_help().to_string();
        expect![[r#"
            Works with a limiquantix appliance

            Usage: lqx [OPTIONS] <COMMAND>

            Commands:
              setup        Enrol the first administrator of a fresh appliance, and sign in
              login        Sign in; its certificate is pinned
              logout       Forget an appliance and end the session there
              vm           Virtual machines
              image        Images: kernels, initramfs, disks
              volume       Volumes: what guests see as disks
              pool         Shared pools: volumes that every host reaches
              network      Networks
              host         Hosts
              cluster      The cluster as a whole
              simulate     Play through what would happen; nothing does
              task         Operations that take longer than a request
              token        API tokens for programs
              events       Print changes as they happen
              version      Our version and the appliance's
              completions  Print a completion script
              help         Print this message or the help of the given subcommand(s)

            Options:
              -o, --output <OUTPUT>   How to print [env: LQX_OUTPUT=] [default: table] [possible values: table, json]
                  --appliance <NAME>  Which of the appliances signed in to; the last one if not said [env: LQX_APPLIANCE]
              -h, --help              Print help (see more with '--help')
              -V, --version           Print version
        "#]].assert_eq(&help);
    }

    #[test]
    fn a_network_is_isolated_or_on_an_uplink() {
        let parse = |line: &str| Options::try_parse_from(line.split(' ')).is_ok();
        assert!(parse("lqx network create lab --subnet 10.77.0.0/24"));
        assert!(parse("lqx network create lan --uplink eth0"));
        assert!(!parse("lqx network create lab"));
        assert!(!parse(
            "lqx network create lab --subnet 10.77.0.0/24 --uplink eth0"
        ));
        assert!(!parse("lqx network create lan --uplink eth0 --no-dhcp"));
    }
}
