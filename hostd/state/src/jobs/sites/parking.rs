//! Sets the replication record of a deleted VM aside, and resumes it when the VM returns from the
//! trash or from a backup. Meanwhile both sites treat the VM as gone.

use api::ids::VmId;
use api::sites::ReplicaRole;

use super::{change_replica, findings, points, protection, unconfirmed, update_vm};
use crate::records::sites::{ReplicaRecord, Sending, SiteRecord, replicas_of};
use crate::records::{Feature, State};
use crate::transitions::{Step, backups};

impl SiteRecord {
    /// Whether the site understands that a source was restored from a backup.
    pub(crate) fn saves_standbys(&self) -> bool {
        self.peer_level >= Some(Feature::FormerIds.level())
    }
}

/// Runs after every command, so that a VM cannot start between its return and that of its record.
pub(crate) fn proceed(step: &mut Step<'_>) {
    let state = &*step.state;
    let is_deleted =
        |it: &&ReplicaRecord| it.role != ReplicaRole::Standby && state.may_return(it.vm.0);
    for vm in Vec::from_iter(state.replicas().filter(is_deleted).map(|it| it.vm)) {
        park(step, vm);
    }
    let state = &*step.state;
    let parked = state.sites.parked.keys().copied();
    for vm in
        Vec::from_iter(parked.filter(|it| !state.may_return(it.0) && !state.is_restoring(*it)))
    {
        resume(step, vm);
    }
    let state = &*step.state;
    let rewound = state.sites.rewound.iter().copied();
    for vm in Vec::from_iter(rewound.filter(|it| state.vm(*it).is_none())) {
        step.state.sites.rewound.remove(&vm);
    }
}

fn park(step: &mut Step<'_>, vm: VmId) {
    let Some(mut replica) = protection::remove(step, vm) else {
        return;
    };
    // An offer from before a restore must not count as the restored VM's first point.
    replica.sending = Sending {
        is_reprotected: replica.sending.is_reprotected,
        quiesce: replica.sending.quiesce,
        ..Sending::default()
    };
    replica.peer = None;
    step.state.sites.parked.insert(vm, replica);
}

fn resume(step: &mut Step<'_>, vm: VmId) {
    let Some(mut replica) = step.state.sites.parked.remove(&vm) else {
        return;
    };
    let state = &*step.state;
    if state.vm(vm).is_none() || state.site(replica.site).is_none() {
        return;
    }
    // The other site has sent its own copy meanwhile, which has a new standby.
    if replicas_of(state, replica.site).any(|it| it.key == replica.key) {
        return points::spare_all(step, &replica);
    }
    (replica.receiving.points).retain(|it| state.backup(it.backup).is_some());
    replica.set_role(replica.role, step.at);
    // The other site may have taken over.
    replica.sending.held_since = (replica.role == ReplicaRole::Source).then_some(step.revision);
    step.state.sites.replicas.insert(vm, replica);
    update_vm(step, vm);
}

/// Notes that a VM has returned from a backup, which its standby can be newer than.
pub(crate) fn rewind(state: &mut State, vm: VmId) {
    if !state.sites.paired.is_empty() {
        state.sites.rewound.insert(vm);
        // The user has asked for the identity of a VM that was failed over.
        (state.sites.parked).retain(|id, it| *id != vm || it.is_owner());
    }
}

/// Keeps a standby's data before it accepts the first point of a source that was restored.
pub(super) fn save_standby(step: &mut Step<'_>, vm: VmId) {
    let state = &*step.state;
    let is_rewound = |it: &&ReplicaRecord| it.peer.as_ref().is_some_and(|it| it.is_rewound);
    let Some(replica) = state.replica(vm).filter(is_rewound) else {
        return;
    };
    let is_lost = |id| state.sites().any(|it| it.lost_points.contains(&id));
    let newest = points::newest(state, replica).filter(|it| !is_lost(*it));
    let last = replica
        .receiving
        .current_points()
        .last()
        .map(|it| it.backup);
    // Only the disks have the data of a point that is damaged, or lost with its repository.
    let saves_disks = last != newest && state.vm(vm).is_some();
    if let Some(point) = newest {
        backups::change(step, point, |it| {
            it.protected = true;
            it.notes = "Newest data before the source was restored from a backup".to_owned();
        });
    }
    if saves_disks {
        change_replica(step, vm, |it| it.receiving.is_unconfirmed = true);
        unconfirmed::resume(step, vm, false);
    }
    if newest.is_some() || saves_disks {
        let text = "was restored from a backup at the other site; its earlier standby can have \
                    newer data, and is kept as a pinned backup";
        findings::ask_for_review(step, vm, text.to_owned());
    }
}
