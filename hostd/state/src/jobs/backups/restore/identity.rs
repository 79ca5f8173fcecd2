//! Decides whether a new VM from a backup is a copy, or the lost VM under its former ID.
//!
//! Schedules, protection rules and older backups name a VM by its ID, so they apply again. Grants
//! and keys do not return. The volumes are new, so no changed-block checkpoint matches them.

use api::backups::VmRestore;
use api::ids::{BackupId, VmId};
use api::vms::VmPhase;

use crate::jobs::sites::parking;
use crate::records::backups::{BackupRecord, Contents, Restore};
use crate::records::{Feature, Refused, State, VmRecord};
use crate::rules::conflicts::Operation;
use crate::transitions::Step;
use crate::transitions::vms::{life, order};

impl State {
    /// Makes a restore keep the identity of a lost VM, and returns the VM's former ID if the new VM
    /// is to have it. The daemon applies this before it logs the command.
    pub fn restore_defaults(&self, backup: BackupId, spec: &mut VmRestore) -> Option<VmId> {
        let is_open = !spec.in_place && !spec.keep_identity;
        if !self.has(Feature::FormerIds) {
            // Older hosts lack the field, and make a copy by default.
            spec.copy &= !is_open;
            return None;
        }
        let backup = self.backup(backup)?;
        let runs_elsewhere = (self.sites.parked.get(&backup.vm)).is_some_and(|it| !it.is_owner());
        spec.keep_identity |= is_open && !spec.copy && !runs_elsewhere && is_lost(self, backup);
        former_id(self, backup, spec)
    }
}

/// The VMs with the ID or the SMBIOS UUID of a backup's VM, including those in the trash.
pub(super) fn holders<'a>(
    state: &'a State,
    contents: &'a Contents,
) -> impl Iterator<Item = &'a VmRecord> {
    (state.vms()).filter(|vm| vm.id == contents.vm || Some(vm.uuid()) == contents.config.uuid)
}

fn is_going(state: &State, vm: &VmRecord) -> bool {
    vm.phase == VmPhase::Deleting || state.is_purging(vm.id.0)
}

/// Whether the backup is of a VM that this cluster has had, and that no VM has replaced.
fn is_lost(state: &State, backup: &BackupRecord) -> bool {
    let project = |it: &BackupRecord| state.backups.catalog.project(it.id.0);
    let mut siblings = state.backups().filter(|it| it.vm == backup.vm);
    let is_known = state.vm(backup.vm).is_some() || state.may_return(backup.vm.0);
    backup.stored.as_ref().is_some_and(|stored| {
        // A scan imports backups without statistics.
        (is_known || stored.stats.is_some())
            && holders(state, &stored.contents).all(|it| is_going(state, it))
            // A standby that is being rebuilt keeps its ID.
            && state.permits(Operation::Change, &backup.vm).is_ok()
            && siblings.all(|it| project(it) == project(backup))
    })
}

/// Whether a pool may hold the TPM state of a VM that a recovery of the cluster has forgotten.
fn may_be_stored(state: &State, vm: VmId) -> bool {
    !state.states_of(vm).is_empty() || (state.awaits_confirmation() && state.is_surveying())
}

fn former_id(state: &State, backup: &BackupRecord, spec: &VmRestore) -> Option<VmId> {
    let replaces = spec.keep_identity && !spec.in_place && is_lost(state, backup);
    (replaces && !may_be_stored(state, backup.vm)).then_some(backup.vm)
}

/// Refuses a new VM, with the ID `id`, that needs the identity of a VM which is in the trash or is
/// being deleted.
pub(super) fn check(
    state: &State,
    (backup, contents): (&BackupRecord, &Contents),
    id: VmId,
    spec: &VmRestore,
) -> Result<(), Refused> {
    if spec.copy && (spec.in_place || spec.keep_identity) {
        let message = "`copy` cannot be combined with `in_place` or `keep_identity`";
        return Err(Refused::invalid(message, "change the request"));
    }
    if spec.copy || spec.in_place || !state.has(Feature::FormerIds) {
        return Ok(());
    }
    let project = state.backups.catalog.project(backup.id.0);
    let (trashed, others): (Vec<&VmRecord>, Vec<_>) =
        holders(state, contents).partition(|it| state.trash_entry(it.id.0).is_some());
    let trashed = trashed
        .iter()
        .find(|it| state.vms.project(it.id.0) == project);
    if let Some(vm) = trashed.filter(|_| others.is_empty()) {
        return Err(Refused::in_use(
            format!("the backup's VM `{}` is in the trash", vm.name),
            format!(
                "bring it back with `lqx trash restore {}`, and then restore in place if \
                 necessary; or restore a separate VM with `--name NAME --copy`",
                vm.id
            ),
        ));
    }
    if id != contents.vm {
        return Ok(());
    }
    if others.iter().any(|it| is_going(state, it)) {
        return Err(Refused::wrong_phase(
            format!("VM `{}` is still being deleted", backup.vm_name),
            "wait for the deletion to finish, or restore a separate VM with `--copy`",
        ));
    }
    match former_id(state, backup, spec) {
        Some(_) => Ok(()),
        None => Err(Refused::wrong_phase(
            format!("the former ID of VM `{}` is not free", backup.vm_name),
            "retry the request",
        )),
    }
}

/// Connects a VM that has received its disks to what it had under the same ID.
pub(super) fn commit(step: &mut Step<'_>, plan: &Restore) -> Result<(), Refused> {
    let (state, id) = (&*step.state, plan.vm);
    let is_former = state.backup(plan.backup).is_some_and(|it| it.vm == id);
    if !(is_former && plan.is_new && !plan.is_standby && state.has(Feature::FormerIds)) {
        return Ok(());
    }
    let mut vm = life::get(step, id)?;
    let former = (step.state.backups.former_vms.remove(&id)).unwrap_or_default();
    // A lost host or a pool can still have processes, claims, saved memory and snapshot files with
    // the former numbers. Each start takes a revision, so that covers a VM without an entry.
    vm.generation = former.generation.max(step.revision) + 1;
    vm.snapshots.skip_numbers(step.at);
    step.put_vm(vm);
    for dependent in former.dependents {
        let state = &*step.state;
        let dependent = state.live_vm(dependent).filter(|it| {
            state.vms.project(it.id.0) == state.vms.project(id.0)
                && !it.start_after.contains(&id)
                && order::check(state, it.id, &[&it.start_after[..], &[id]].concat()).is_ok()
        });
        if let Some(mut dependent) = dependent.cloned() {
            dependent.start_after.push(id);
            step.put_vm(dependent);
        }
    }
    parking::rewind(step.state, id);
    Ok(())
}

/// What a restore that keeps the identity cannot continue or protect. `id` is the new VM.
pub(super) fn warning(state: &State, contents: &Contents, id: VmId) -> Option<String> {
    if id != contents.vm {
        let is_own = state.backups.former_vms.contains_key(&contents.vm);
        let text =
            "the VM gets a new ID, because a pool may hold the former VM; see `lqx pool vms`";
        return (is_own && may_be_stored(state, contents.vm)).then(|| text.to_owned());
    }
    let site = state.site(state.sites.parked.get(&id)?.site)?;
    (!site.saves_standbys()).then(|| {
        format!(
            "site `{}` runs an older version, and replaces its standby without saving it; the \
             retention lock keeps the last recovery point for a time",
            site.name
        )
    })
}
