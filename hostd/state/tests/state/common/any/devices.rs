//! Any devices of a VM, with any limits.

use api::backing::{Backing, HugePages};
use api::folders::{FolderSpec, VolumeKind};
use api::hosts::{CpuWeakness, NumaNode};
use api::limits::{NicLimits, RateLimits};
use api::pci::{PciAddress, PciDevice};
use api::units::Mib;
use api::vms::{CdromSpec, DiskBus, DiskSpec, NicModel, NicSpec};
use hostd_state::VmReport;
use hostd_state::records::vms::changes::VmChange;
use proptest::prelude::*;

use super::refs;

/// Mostly none; some that are refused.
pub(super) fn limits() -> impl Strategy<Value = RateLimits> + Clone {
    let number = || prop::option::of(0..3_u64);
    let some = (number(), number()).prop_map(|(rate, burst)| RateLimits {
        operations_per_second: rate,
        operations_burst: burst,
        ..RateLimits::default()
    });
    prop_oneof![6 => Just(RateLimits::default()), 1 => some]
}

pub(super) fn disks() -> impl Strategy<Value = Vec<DiskSpec>> + Clone {
    let disk =
        (refs(2), any::<[bool; 2]>(), limits()).prop_map(|(volume, flags, limits)| DiskSpec {
            read_only: flags[0],
            limits,
            bus: flags[1].then_some(DiskBus::Nvme),
            ..DiskSpec::new(volume)
        });
    prop::collection::vec(disk, 0..3)
}

pub(super) fn cdrom() -> impl Strategy<Value = CdromSpec> + Clone {
    prop::option::weighted(0.8, refs(3)).prop_map(|image| CdromSpec { image })
}

pub(super) fn cdroms() -> impl Strategy<Value = Vec<CdromSpec>> + Clone {
    prop::collection::vec(cdrom(), 0..3)
}

pub(super) fn nics() -> impl Strategy<Value = Vec<NicSpec>> + Clone {
    let mac = prop::option::weighted(0.1, Just("52:54:00:00:00:01".to_owned()));
    let model = prop::option::weighted(0.2, Just(NicModel::E1000e));
    let nic = (refs(4), mac, limits(), model);
    let nic = nic.prop_map(|(network, mac, receive, model)| NicSpec {
        mac,
        limits: NicLimits {
            receive,
            ..NicLimits::default()
        },
        model,
        ..NicSpec::new(network)
    });
    prop::collection::vec(nic, 0..3)
}

pub(super) fn macs() -> impl Strategy<Value = Vec<String>> + Clone {
    let mac = any::<[u8; 3]>().prop_map(|[a, b, c]| format!("52:54:01:{a:02x}:{b:02x}:{c:02x}"));
    prop::collection::vec(mac, 3)
}

fn pci(slot: u8) -> PciAddress {
    format!("00:0{slot}.0").parse().expect("an address")
}

/// PCI devices that a VM is to have.
pub(super) fn passed() -> impl Strategy<Value = Vec<PciAddress>> + Clone {
    prop::collection::vec((0u8..3).prop_map(pci), 0..2)
}

/// One more of them, one less, or other limits; more or less memory and vCPUs.
pub(super) fn vm_change() -> impl Strategy<Value = VmChange> + Clone {
    let disk = disks().prop_filter_map("no disk", |disks| disks.into_iter().next());
    let nic = nics().prop_filter_map("no NIC", |nics| nics.into_iter().next());
    prop_oneof![
        3 => disk.prop_map(VmChange::AddDisk),
        2 => (nic, macs()).prop_map(|(spec, macs)| VmChange::AddNic { spec, mac: macs[0].clone() }),
        3 => (refs(4), any::<bool>())
            .prop_map(|(volume, force)| VmChange::RemoveDisk { volume, force }),
        1 => (macs(), any::<bool>())
            .prop_map(|(macs, force)| VmChange::RemoveNic { mac: macs[0].clone(), force }),
        1 => (0u8..3).prop_map(|slot| VmChange::AddPci(pci(slot))),
        1 => (0u8..3, any::<bool>())
            .prop_map(|(slot, force)| VmChange::RemovePci { address: pci(slot), force }),
        2 => (refs(4), limits()).prop_map(|(volume, limits)| VmChange::LimitDisk { volume, limits }),
        4 => prop::sample::select(vec![20, 300, 600, 700, 900, 1100, 5000])
            .prop_map(|memory| VmChange::Memory(Mib(memory))),
        2 => (0u8..6).prop_map(VmChange::Vcpus),
        1 => (macs(), limits()).prop_map(|(macs, receive)| VmChange::LimitNic {
            mac: macs[0].clone(),
            limits: NicLimits { receive, ..NicLimits::default() },
        }),
    ]
}

/// And those of a host.
pub(super) fn pci_devices() -> impl Strategy<Value = Vec<PciDevice>> + Clone {
    let device = (0u8..3, 0u32..2, any::<bool>()).prop_map(|(slot, group, kept)| PciDevice {
        address: pci(slot),
        id: String::new(),
        kind: String::new(),
        group,
        kept: kept.then(String::new),
    });
    prop::collection::vec(device, 0..3)
}

/// Those of a host.
pub(super) fn numa_nodes() -> impl Strategy<Value = Vec<NumaNode>> + Clone {
    let node = (0u32..4, 0u64..2000).prop_map(|(cpus, memory)| NumaNode {
        cpus,
        memory: Mib(memory),
    });
    prop::collection::vec(node, 0..3)
}

/// Those of a host's processor.
pub(super) fn weaknesses() -> impl Strategy<Value = Vec<CpuWeakness>> + Clone {
    let weakness = ("[a-c]", any::<bool>()).prop_map(|(name, open)| CpuWeakness {
        name,
        answer: String::new(),
        open,
    });
    prop::collection::vec(weakness, 0..3)
}

/// What of its host a VM is to have.
pub(super) fn backing() -> impl Strategy<Value = Backing> + Clone {
    let cpus = prop::sample::select(vec!["", "0", "1-2", "0-1000"]);
    let pages = prop::sample::select(vec![None, Some(HugePages::Mib2), Some(HugePages::Gib1)]);
    (cpus, pages).prop_map(|(cpus, huge_pages)| Backing {
        cpus: cpus.parse().ok(),
        huge_pages,
    })
}

/// What a volume of this size holds.
pub(super) fn kind(size: u64) -> VolumeKind {
    [VolumeKind::Disk, VolumeKind::Folder][usize::from(size == 2)]
}

pub(super) fn folders() -> impl Strategy<Value = Vec<FolderSpec>> {
    let folder = (refs(2), any::<bool>()).prop_map(|(volume, read_only)| FolderSpec {
        volume,
        tag: None,
        read_only,
    });
    prop::collection::vec(folder, 0..3)
}

pub(super) fn failure() -> impl Strategy<Value = VmReport> {
    let cause = || "gone".to_owned();
    prop_oneof![
        Just(VmReport::TpmFailed { cause: cause() }),
        Just(VmReport::FolderFailed { cause: cause() }),
    ]
}
