//! What a VM's record holds for VMware Tools, besides the setting itself.

use api::guestinfo::Guestinfo;
use api::units::Millis;
use api::vms::{VmPhase, is_default};
use serde::{Deserialize, Serialize};

use super::VmRecord;

/// A VM's guestinfo, and the state of VMware Tools in its current boot.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct ToolsRecord {
    /// The values. One that the guest has erased is empty.
    #[serde(skip_serializing_if = "is_default")]
    pub guestinfo: Guestinfo,
    /// Counts the changes of `guestinfo`.
    #[serde(skip_serializing_if = "is_default")]
    pub version: u64,
    /// The guest has booted, or may boot, on a host that does not support Tools.
    #[serde(skip_serializing_if = "is_default")]
    pub waived: bool,
    /// This boot directly follows another, so the guest finds the guestinfo that it has written.
    #[serde(skip_serializing_if = "is_default")]
    pub rebooted: bool,
    /// An older machine type has booted without performance counters, because its host supports
    /// Tools. A guest that has seen counters keeps them on any host, or it could crash.
    #[serde(skip_serializing_if = "is_default")]
    pub lacks_counters: bool,
}

impl ToolsRecord {
    /// Replaces the guestinfo with the entries that are within the limits.
    pub(crate) fn replace(&mut self, entries: &Guestinfo) {
        let mut valid = Guestinfo::new();
        for (key, value) in entries {
            // Only a forged backup or appliance has entries that fail.
            let _ = api::guestinfo::insert(&mut valid, key, &value.0);
        }
        self.version += u64::from(valid != self.guestinfo);
        self.guestinfo = valid;
    }

    /// The record of a clone.
    pub(crate) fn for_clone(&self) -> Self {
        let mut clone = Self::default();
        clone.replace(&self.guestinfo);
        clone
    }
}

impl VmRecord {
    /// Whether the VM's process has, or will have, the interface for VMware Tools.
    pub fn has_tools(&self) -> bool {
        self.vmware_tools && !self.tools.waived
    }

    /// Lets the next boot do without Tools if its host does not support them.
    pub(crate) fn waive_tools(&mut self) {
        self.tools.waived |= self.vmware_tools && self.on_disk.is_none();
    }

    /// Drops what has ended with the guest's boot. A host's reboot restarts the VM as it was.
    pub(crate) fn settle_tools(&mut self, before: Option<VmPhase>) {
        let is_down = matches!(self.phase, VmPhase::Stopped | VmPhase::Failed);
        let has_ended = is_down && before != Some(self.phase) && self.on_disk.is_none();
        if has_ended && self.last_exit != Some(api::vms::VmExit::HostDown) {
            self.tools.waived = false;
        }
        self.tools.waived &= self.vmware_tools;
        self.tools.rebooted &= !is_down;
        self.frozen_since = self.frozen_since.filter(|_| self.is_up());
    }

    /// When the VM was last moved by a failover, or else created.
    pub(crate) fn placed_at(&self) -> Millis {
        self.failover.as_ref().map_or(self.created_at, |it| it.at)
    }
}
