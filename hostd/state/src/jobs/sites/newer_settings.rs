//! Handles the settings that the other site lacks, because it runs an earlier version.
//!
//! Such a site fails over without them, so its points lack them too. The site that had them lists
//! them beforehand, and keeps its own values when the VM returns.

use api::ids::VmId;
use api::sites::ReplicaRole;
use api::vms::VmCreate;

use crate::jobs::backups::contents::settings;
use crate::jobs::backups::restore::standby::counterparts;
use crate::records::backups::Contents;
use crate::records::sites::ReplicaRecord;
use crate::records::{Feature, State, VmRecord};
use crate::rules::vms::newer::{self, Device, Newer};

/// The highest level whose settings a VM has kept through its failovers.
pub(crate) fn known_level(state: &State, vm: VmId) -> u32 {
    match state.replica(vm).filter(|it| !it.is_home()) {
        Some(replica) => (replica.receiving.adopted_level).unwrap_or(Feature::Adoption.level()),
        None => state.level(),
    }
}

/// Describes the settings that a failover would omit, and says whether the guest needs one to boot.
pub(super) fn unsupported(state: &State, replica: &ReplicaRecord) -> (Vec<String>, bool) {
    let level = state.site(replica.site).and_then(|it| it.peer_level);
    let level = level.filter(|it| *it < state.level() && replica.role != ReplicaRole::Standby);
    let Some((vm, level)) = state.vm(replica.vm).zip(level) else {
        return (Vec::new(), false);
    };
    let all = newer::than(&settings(vm), level);
    let describe = |it: &Newer| match it.device {
        None => it.to_string(),
        Some(Device::Disk(index)) => format!("disk{index}: {it}"),
        Some(Device::Nic(index)) => format!("nic{index}: {it}"),
    };
    (
        all.iter().map(describe).collect(),
        all.iter().any(Newer::is_essential),
    )
}

/// Warns of a point that was sent while either site was older than both are now.
pub(super) fn outdated(state: &State, replica: &ReplicaRecord, point: &Contents) -> Option<String> {
    let level = state.site(replica.site)?.peer_level?.min(state.level());
    let has_gap = level >= Feature::NewerSettings.level() && point.level() < level;
    (has_gap && !replica.is_home()).then(|| {
        "its point is from before a site's update, and lacks the settings that the update added"
            .to_owned()
    })
}

/// Gives `config`, the settings of `point` for `vm` at its home site, what the other site could not
/// store. A value that a user has changed there stays. A recovery site keeps nothing, because the
/// VM has since run without those values at home.
pub(crate) fn keep_own(state: &State, vm: &VmRecord, point: &Contents, config: &mut VmCreate) {
    let replica = state.replica(vm.id);
    let is_former_owner = replica.is_some_and(|it| it.is_home() && !it.receiving.is_placeholder);
    if !state.has(Feature::NewerSettings) || !is_former_owner {
        return;
    }
    for mut own in newer::than(&settings(vm), point.level()) {
        if let Some(device) = &mut own.device {
            let found = match *device {
                Device::Disk(index) => {
                    let (paired, own) = (counterparts(state, vm, point), vm.disks[index].volume);
                    paired
                        .iter()
                        .position(|it| *it == Some(own))
                        .map(Device::Disk)
                }
                Device::Nic(index) => {
                    let mut macs = config.nics.iter().map(|it| it.mac.as_ref());
                    macs.position(|it| it == Some(&vm.nics[index].mac))
                        .map(Device::Nic)
                }
            };
            let Some(found) = found else { continue };
            *device = found;
        }
        own.restore_if_substituted(config);
    }
}
