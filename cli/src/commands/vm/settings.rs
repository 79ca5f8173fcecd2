//! The settings that `lqx vm create` and `lqx vm set` share.

use std::collections::BTreeMap;
use std::str::FromStr;

use api::affinity::Affinity;
use api::backing::{Backing, CpuList, HugePages};
use api::failover::{OnHang, OnHostLoss, RestartPriority};
use api::folders::FolderSpec;
use api::graphics::Graphics;
use api::names::{Name, NameError, Ref};
use api::pci::PciAddress;
use api::units::Mib;
use api::vms::{CpuModel, Firmware, OnCrash, OnPanic, Os, VmUpdate, Watchdog};
use clap::builder::BoolishValueParser;
use clap::{Args, ValueEnum};

use crate::args::{Clearable, CommaList, choices, yes_or_no};
use crate::failure::Failure;
use crate::size;

pub(super) const COMPUTE: &str = "CPU and memory";
pub(super) const DEVICES: &str = "Devices";
pub(super) const PLACEMENT: &str = "Placement";
pub(super) const AVAILABILITY: &str = "Availability";

#[derive(Debug, Args)]
pub(super) struct Settings {
    /// Guest OS, which selects default devices: generic, linux, bsd, windows10, windows11 or
    /// windows_server; linux_legacy or bsd_legacy for systems as old as RHEL 6 or FreeBSD 12
    #[arg(long)]
    os: Option<Os>,
    /// Firmware that the guest was installed for; new VMs use uefi
    #[arg(long, value_name = "TYPE", ignore_case = true)]
    firmware: Option<FirmwareType>,
    /// Add Microsoft's 2023 Secure Boot certificates at boot; suspend BitLocker first
    #[arg(long, value_name = "yes|no", value_parser = yes_or_no)]
    enroll_2023_certificates: Option<bool>,
    /// Set the VM's clock to this time zone, such as Europe/Berlin or +01:00; Windows needs it
    #[arg(long, value_name = "ZONE", allow_hyphen_values = true)]
    time_zone: Option<String>,
    /// Free-form notes
    #[arg(long, value_name = "TEXT")]
    notes: Option<String>,
    /// Add a tag, such as web or env:prod (repeatable)
    #[arg(long = "tag", value_name = "TAG", value_delimiter = ',', value_parser = Name::tag)]
    tags: Vec<Name>,

    /// Memory size, such as 512M or 1.5G
    #[arg(long, value_name = "SIZE", value_parser = size::parse, help_heading = COMPUTE)]
    memory: Option<Mib>,
    /// Number of vCPUs
    #[arg(long, alias = "cpus", value_name = "N", help_heading = COMPUTE)]
    vcpus: Option<u8>,
    /// Upper limit for memory hot-add
    #[arg(long, value_name = "SIZE", value_parser = size::parse, help_heading = COMPUTE)]
    memory_max: Option<Mib>,
    /// Share of the memory that never moves to the host's memory tier
    #[arg(long, value_name = "PERCENT", value_parser = crate::args::percent, help_heading = COMPUTE)]
    memory_guarantee: Option<u8>,
    /// Upper limit for vCPU hot-add
    #[arg(long, value_name = "N", help_heading = COMPUTE)]
    vcpus_max: Option<u8>,
    /// CPU model: x86-64-v2, x86-64-v3, x86-64-v4, cluster (the features common to all hosts) or
    /// host. New VMs get x86-64-v3 if the host supports it
    #[arg(long, value_name = "MODEL", help_heading = COMPUTE)]
    cpu: Option<CpuModel>,
    /// Let the guest run its own hypervisor, as Hyper-V, WSL 2 and Credential Guard do
    #[arg(long, value_name = "yes|no", value_parser = yes_or_no, help_heading = COMPUTE)]
    nested_virtualization: Option<bool>,
    /// Let accesses to unknown model-specific registers succeed, for drivers that crash otherwise
    #[arg(long, value_name = "yes|no", value_parser = yes_or_no, help_heading = COMPUTE)]
    ignore_unknown_msrs: Option<bool>,
    /// Let VMware Tools in the guest serve as the guest agent and read guestinfo
    #[arg(long, value_name = "yes|no", value_parser = yes_or_no, help_heading = COMPUTE)]
    vmware_tools: Option<bool>,
    /// Number of virtual NUMA nodes
    #[arg(long, value_name = "N", help_heading = COMPUTE)]
    numa_nodes: Option<u8>,
    /// Pin the VM to these host CPUs and their memory, such as 0-3,8
    #[arg(long, value_name = "LIST", help_heading = COMPUTE)]
    host_cpus: Option<Clearable<CpuList>>,
    /// Back memory with huge pages, allocated at power-on; a long-running host may have no 1G pages
    #[arg(long, value_name = "SIZE", ignore_case = true, help_heading = COMPUTE)]
    huge_pages: Option<Pages>,
    /// Resource pool that contains the VM (see `lqx resource-pool`)
    #[arg(long, value_name = "POOL", help_heading = COMPUTE)]
    resource_pool: Option<Ref>,

    /// Provide a display, keyboard and pointer. New VMs have them unless --kernel is used
    #[arg(long, value_name = "yes|no", value_parser = yes_or_no, help_heading = DEVICES)]
    display: Option<bool>,
    /// Provide a USB tablet, an absolute pointer that needs no driver. New VMs with a display have one
    #[arg(long, value_name = "yes|no", value_parser = yes_or_no, help_heading = DEVICES)]
    usb_tablet: Option<bool>,
    /// Graphics adapter: framebuffer needs no driver; virtio follows the viewer's window size
    #[arg(long, value_name = "TYPE", hide_possible_values = true, help_heading = DEVICES)]
    graphics: Option<Adapter>,
    /// Number of hot-plug slots, up to 8. A VM has at least 4, or 2 with --kernel
    #[arg(long, value_name = "N", help_heading = DEVICES)]
    hotplug_slots: Option<u8>,
    /// I/O threads for each virtio or SCSI disk, at most one per queue. New VMs have 1
    #[arg(long, value_name = "N", help_heading = DEVICES)]
    io_threads: Option<u8>,
    /// Provide a vsock device, for `lqx vm connect`
    #[arg(long, value_name = "yes|no", value_parser = yes_or_no, help_heading = DEVICES)]
    vsock: Option<bool>,
    /// Shared folders, each as `[TAG=]VOLUME[:ro]`; mount with `mount -t virtiofs TAG /mnt`
    #[arg(long, value_name = "FOLDER,...", help_heading = DEVICES)]
    folders: Option<CommaList<Folder>>,
    /// Host PCI devices to pass through, as listed by `lqx host show`; a new VM also needs --host
    #[arg(long, value_name = "ADDRESS,...", help_heading = DEVICES)]
    pci: Option<CommaList<PciAddress>>,

    /// Keep the VMs of this group on different hosts, and in different zones if possible
    #[arg(long, visible_alias = "apart", value_name = "GROUP", help_heading = PLACEMENT)]
    anti_affinity: Option<Clearable<Name>>,
    /// Keep the VMs of this group on the same host
    #[arg(long, visible_alias = "together", value_name = "GROUP", help_heading = PLACEMENT)]
    affinity: Option<Clearable<Name>>,
    /// Run on a host in this zone (see `lqx host zone`)
    #[arg(long, help_heading = PLACEMENT)]
    zone: Option<Clearable<Name>>,
    /// Leave the VM powered off rather than violate these rules
    #[arg(long, value_name = "yes|no", value_parser = BoolishValueParser::new())]
    #[arg(hide_possible_values = true, help_heading = PLACEMENT)]
    strict: Option<bool>,
    /// Downtime target for live migration, in milliseconds (initially 100)
    #[arg(long, value_name = "MS", value_parser = milliseconds, help_heading = PLACEMENT)]
    max_downtime: Option<u32>,

    /// Action when the host fails; restarting elsewhere requires shared storage
    #[arg(long, value_name = "ACTION", help_heading = AVAILABILITY)]
    on_host_loss: Option<HostLossAction>,
    /// Action when the VM crashes; stay (or none) means no action
    #[arg(long, value_name = "ACTION", help_heading = AVAILABILITY)]
    on_crash: Option<CrashAction>,
    /// Action when the guest kernel panics
    #[arg(long, value_name = "ACTION", help_heading = AVAILABILITY)]
    on_panic: Option<PanicAction>,
    /// Action after a minute without guest agent replies or I/O
    #[arg(long, value_name = "ACTION", help_heading = AVAILABILITY)]
    on_hang: Option<HangAction>,
    /// Provide a watchdog device with this action on expiry
    #[arg(long, value_name = "ACTION", help_heading = AVAILABILITY)]
    watchdog: Option<WatchdogAction>,
    /// Save a memory dump when a panic, watchdog or triple fault stops the VM
    #[arg(long, value_name = "yes|no", value_parser = yes_or_no, help_heading = AVAILABILITY)]
    dump_on_crash: Option<bool>,
    /// Refuse to delete the VM and its attached volumes
    #[arg(long, value_name = "yes|no", value_parser = yes_or_no, help_heading = AVAILABILITY)]
    protect_deletion: Option<bool>,
    /// Start order after a failover or host boot
    #[arg(long, value_name = "LEVEL", help_heading = AVAILABILITY)]
    restart_priority: Option<Priority>,
    /// On automatic starts, wait until these VMs run and their guest agents respond
    #[arg(long, value_name = "VM,...", help_heading = AVAILABILITY)]
    #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "")]
    start_after: Option<CommaList<Ref>>,

    #[command(flatten)]
    identity: super::identity::Identity,
}

choices!(FirmwareType => Firmware { Uefi, Bios, });
choices!(Adapter => Graphics { Framebuffer, Virtio, });
choices!(HostLossAction => OnHostLoss { Restart, #[value(alias = "none")] Stay, });
choices!(CrashAction => OnCrash { #[value(alias = "none")] Stay, Restart, });
choices!(PanicAction => OnPanic { #[value(alias = "none")] Stay, Restart, PowerOff, });
choices!(HangAction => OnHang { #[value(alias = "none")] Stay, Restart, });
choices!(WatchdogAction => Watchdog { None, Restart, PowerOff, });
choices!(Priority => RestartPriority { High, Normal, Low, });

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Pages {
    No,
    #[value(name = "2M")]
    Mib2,
    #[value(name = "1G")]
    Gib1,
}

/// `[TAG=]VOLUME[:ro]`.
#[derive(Debug, Clone)]
struct Folder(FolderSpec);

impl FromStr for Folder {
    type Err = NameError;

    fn from_str(text: &str) -> Result<Self, NameError> {
        let (tag, volume) = match text.split_once('=') {
            Some((tag, volume)) => (Some(tag.to_owned()), volume),
            None => (None, text),
        };
        let read_only = volume.strip_suffix(":ro");
        Ok(Self(FolderSpec {
            volume: read_only.unwrap_or(volume).parse()?,
            tag,
            read_only: read_only.is_some(),
        }))
    }
}

fn milliseconds(text: &str) -> Result<u32, &'static str> {
    let number = text.strip_suffix("ms").unwrap_or(text).trim();
    number
        .parse()
        .map_err(|_| "expected a whole number of milliseconds, such as 100")
}

/// The current values of the settings that the API replaces as a whole.
#[derive(Debug, Default)]
pub(super) struct Current {
    pub(super) affinity: Affinity,
    pub(super) backing: Backing,
    pub(super) tags: Vec<Name>,
    pub(super) smbios: BTreeMap<String, String>,
    /// The vCPUs that `--sockets` divides, if they are known without `--vcpus`.
    pub(super) vcpus: Option<u8>,
}

impl Settings {
    /// The requested changes. A setting that was not given is `None`.
    pub(super) fn over(&self, current: Current) -> Result<VmUpdate, Failure> {
        let mut tags = current.tags;
        for tag in &self.tags {
            if !tags.contains(tag) {
                tags.push(tag.clone());
            }
        }
        let folders = self.folders.clone().map(|list| list.0.into_iter());
        let mut patch = VmUpdate {
            os: self.os,
            firmware: self.firmware.map(Into::into),
            enroll_2023_certificates: self.enroll_2023_certificates,
            notes: self.notes.as_ref().map(|notes| notes.replace("\r\n", "\n")),
            tags: (!self.tags.is_empty()).then_some(tags),
            memory: self.memory,
            vcpus: self.vcpus,
            memory_max: self.memory_max,
            memory_guarantee_percent: self.memory_guarantee,
            vcpus_max: self.vcpus_max,
            cpu: self.cpu,
            nested_virtualization: self.nested_virtualization,
            numa_nodes: self.numa_nodes,
            backing: self.backing_over(current.backing),
            resource_pool: self.resource_pool.clone(),
            display: self.display,
            usb_tablet: self.usb_tablet,
            time_zone: self.time_zone.clone(),
            graphics: self.graphics.map(Into::into),
            hotplug_slots: self.hotplug_slots,
            io_threads: self.io_threads,
            vsock: self.vsock,
            folders: folders.map(|folders| folders.map(|folder| folder.0).collect()),
            passthrough: self.pci.clone().map(|list| list.0),
            affinity: self.affinity_over(current.affinity),
            migration_downtime_ms: self.max_downtime,
            on_host_loss: self.on_host_loss.map(Into::into),
            on_crash: self.on_crash.map(Into::into),
            on_panic: self.on_panic.map(Into::into),
            on_hang: self.on_hang.map(Into::into),
            watchdog: self.watchdog.map(Into::into),
            dump_on_crash: self.dump_on_crash,
            restart_priority: self.restart_priority.map(Into::into),
            start_after: self.start_after.clone().map(|list| list.0),
            deletion_protection: self.protect_deletion,
            ignore_unknown_msrs: self.ignore_unknown_msrs,
            vmware_tools: self.vmware_tools,
            ..VmUpdate::default()
        };
        (self.identity).apply(&mut patch, current.vcpus, current.smbios)?;
        Ok(patch)
    }

    fn affinity_over(&self, current: Affinity) -> Option<Affinity> {
        let rules = [&self.anti_affinity, &self.affinity, &self.zone];
        let given = rules.iter().any(|rule| rule.is_some()) || self.strict.is_some();
        given.then(|| Affinity {
            apart: replace(&self.anti_affinity, current.apart),
            together: replace(&self.affinity, current.together),
            zone: replace(&self.zone, current.zone),
            strict: self.strict.unwrap_or(current.strict),
        })
    }

    fn backing_over(&self, current: Backing) -> Option<Backing> {
        let given = self.host_cpus.is_some() || self.huge_pages.is_some();
        given.then(|| Backing {
            cpus: replace(&self.host_cpus, current.cpus),
            huge_pages: match self.huge_pages {
                None => current.huge_pages,
                Some(Pages::No) => None,
                Some(Pages::Mib2) => Some(HugePages::Mib2),
                Some(Pages::Gib1) => Some(HugePages::Gib1),
            },
        })
    }
}

fn replace<T: Clone>(given: &Option<Clearable<T>>, current: Option<T>) -> Option<T> {
    given.clone().map_or(current, |given| given.0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::{self, Command, vm};

    fn set(arguments: &str, current: Current) -> Option<VmUpdate> {
        let line = format!("lqx vm set {arguments}");
        match commands::parse(line.split(' ')).ok()?.command {
            Command::Vm(vm::Command::Set(set)) => set.settings.over(current).ok(),
            _ => None,
        }
    }

    #[test]
    fn an_omitted_rule_is_kept_and_an_empty_rule_is_cleared() {
        for flag in ["--apart", "--anti-affinity"] {
            let affinity = Affinity {
                apart: "db".parse().ok(),
                strict: true,
                ..Affinity::default()
            };
            let expected = Affinity {
                zone: "rack-1".parse().ok(),
                strict: true,
                ..Affinity::default()
            };
            let update = set(
                &format!("web {flag}= --zone rack-1"),
                Current {
                    affinity,
                    ..Current::default()
                },
            );
            assert_eq!(update.unwrap().affinity, Some(expected));
        }
    }

    #[test]
    fn clearing_cpu_pinning_keeps_huge_pages() {
        let backing = |cpus: &str| Backing {
            cpus: cpus.parse().ok(),
            huge_pages: Some(HugePages::Gib1),
        };
        let update = set(
            "web --host-cpus=",
            Current {
                backing: backing("0-3"),
                ..Current::default()
            },
        );
        assert_eq!(update.unwrap().backing, Some(backing("")));
    }

    #[test]
    fn start_dependencies_are_set_or_cleared() {
        let count = |line| Some(set(line, Current::default())?.start_after?.len());
        assert_eq!(count("web --start-after=db,cache"), Some(2));
        assert_eq!(count("--start-after web"), Some(0));
        assert_eq!(count("web --restart-priority high"), None);
        assert_eq!(count("web --start-after=a/b"), None);
    }

    #[test]
    fn pci_devices_are_set_or_cleared() {
        let count = |line| Some(set(line, Current::default()).unwrap().passthrough?.len());
        assert_eq!(count("web --pci=03:00.0,0000:04:00.1"), Some(2));
        assert_eq!(count("web --pci="), Some(0));
        assert_eq!(count("web --vcpus 2"), None);
    }

    #[test]
    fn folders_are_set_with_their_tags_or_cleared() {
        let folders = |line| set(line, Current::default())?.folders;
        let folder = |volume: &str, tag: Option<&str>, read_only| FolderSpec {
            volume: volume.parse().unwrap(),
            tag: tag.map(str::to_owned),
            read_only,
        };
        let expected = vec![
            folder("docs", None, false),
            folder("sites", Some("www"), true),
        ];
        assert_eq!(folders("web --folders docs,www=sites:ro"), Some(expected));
        assert_eq!(folders("web --folders="), Some(vec![]));
        assert_eq!(folders("web --folders Docs!"), None);
    }
}
