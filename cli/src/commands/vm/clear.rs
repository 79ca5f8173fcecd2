//! The settings that `lqx vm set --clear` resets.

use api::vms::{Vm, VmSetting, VmUpdate, Watchdog};

/// Each has the name of the flag that sets it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum Optional {
    MemoryMax,
    VcpusMax,
    NumaNodes,
    ResourcePool,
    MaxDowntime,
    UsbTablet,
    MemoryGuarantee,
    HotplugSlots,
    IoThreads,
    Sockets,
    CoresPerSocket,
    Serial,
    Smbios,
    HugePages,
    HostCpus,
    Affinity,
    AntiAffinity,
    Zone,
    Notes,
    Tag,
    Folders,
    Pci,
    StartAfter,
    SlotNumber,
    Watchdog,
    TimeZone,
    BootOrder,
}

impl Optional {
    /// Adds the reset to `update`. `vm` has the other parts of a setting that is replaced whole.
    pub(super) fn clear(self, update: &mut VmUpdate, vm: &Vm) {
        let (backing, affinity) = (vm.backing.clone(), vm.affinity.clone());
        match self {
            Self::MemoryMax => update.clear.push(VmSetting::MemoryMax),
            Self::VcpusMax => update.clear.push(VmSetting::VcpusMax),
            Self::NumaNodes => update.clear.push(VmSetting::NumaNodes),
            Self::ResourcePool => update.clear.push(VmSetting::ResourcePool),
            Self::MaxDowntime => update.clear.push(VmSetting::MigrationDowntimeMs),
            Self::UsbTablet => update.clear.push(VmSetting::UsbTablet),
            Self::MemoryGuarantee => update.clear.push(VmSetting::MemoryGuaranteePercent),
            Self::HotplugSlots => update.clear.push(VmSetting::HotplugSlots),
            Self::IoThreads => update.clear.push(VmSetting::IoThreads),
            Self::Sockets | Self::CoresPerSocket => update.clear.push(VmSetting::CoresPerSocket),
            Self::Serial => update.serial = Some(String::new()),
            Self::Smbios => _ = update.smbios.get_or_insert_default(),
            Self::HugePages => update.backing.get_or_insert(backing).huge_pages = None,
            Self::HostCpus => update.backing.get_or_insert(backing).cpus = None,
            Self::Affinity => update.affinity.get_or_insert(affinity).together = None,
            Self::AntiAffinity => update.affinity.get_or_insert(affinity).apart = None,
            Self::Zone => update.affinity.get_or_insert(affinity).zone = None,
            Self::Notes => update.notes = Some(String::new()),
            Self::Tag => _ = update.tags.get_or_insert_default(),
            Self::Folders => update.folders = Some(Vec::new()),
            Self::Pci => update.passthrough = Some(Vec::new()),
            Self::StartAfter => update.start_after = Some(Vec::new()),
            Self::SlotNumber => update.slot_numbers = Some(Default::default()),
            Self::Watchdog => update.watchdog = Some(Watchdog::None),
            Self::TimeZone => update.rtc_offset_seconds = Some(0),
            // `Set::boot` combines it with Secure Boot.
            Self::BootOrder => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::{Args, ValueEnum};

    use super::*;

    /// The flags that are not settings, and the settings that always have a value.
    const OTHERS: &str = "clear untag next-start no-wait timeout name os firmware memory vcpus cpu \
        enroll-2023-certificates nested-virtualization display graphics vsock strict on-host-loss \
        on-crash on-panic on-hang dump-on-crash restart-priority tpm pci-slot autostart secure-boot \
        protect-deletion ignore-unknown-msrs vmware-uuid-order vmware-tools";

    #[test]
    fn every_optional_setting_can_be_cleared() {
        let command = super::super::set::Set::augment_args(clap::Command::new("set"));
        let flags = command.get_arguments().filter_map(|it| it.get_long());
        let optional =
            Vec::from_iter(flags.filter(|it| !OTHERS.split(' ').any(|other| other == *it)));
        for flag in &optional {
            assert!(
                Optional::from_str(flag, false).is_ok(),
                "--clear lacks {flag}"
            );
        }
        assert_eq!(optional.len(), Optional::value_variants().len());
    }
}
