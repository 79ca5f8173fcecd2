//! Discards the pending values that a later request supersedes, or whose author is deleted.

use api::ids::{UserId, VmId};
use api::vms::{VmApply, VmDifference};

use crate::records::vms::pending::{PendingValue, fields};
use crate::records::{Outcome, Refused, VmRecord};
use crate::rules::vms::pending::{self as values, Devices};
use crate::transitions::Step;
use crate::transitions::vms::life;

/// Runs a direct change of a VM, and discards the pending values of whatever it has changed.
pub(crate) fn superseding(
    step: &mut Step<'_>,
    id: VmId,
    change: impl FnOnce(&mut Step<'_>) -> Result<Outcome, Refused>,
) -> Result<Outcome, Refused> {
    let before = step.state.vms.share(id.0);
    let outcome = change(step)?;
    if let Some(before) = before.filter(|it| !it.pending_values.is_empty()) {
        let mut vm = life::get(step, id)?;
        let mut all = std::mem::take(&mut vm.pending_values);
        all.retain(|it| values::present(&before, &it.path) == values::present(&vm, &it.path));
        vm.pending_values = all;
        step.put_vm(vm);
    }
    Ok(outcome)
}

/// A desired configuration replaces the pending values of all that it states, even if the VM already
/// has that. Reports those as `changes`, and returns the others if there are any such changes.
pub(in super::super) fn supersede(
    (before, after): (&VmRecord, &VmRecord),
    desired: &VmApply,
    changes: &mut Vec<VmDifference>,
) -> Option<Vec<PendingValue>> {
    let (named, devices) = (fields(&desired.settings), Devices::of(after));
    let disks = desired.disks.iter().flatten().zip(&after.disks);
    let nics = desired.nics.iter().flatten().zip(&after.nics);
    let disks = disks
        .filter(|it| it.0.bus.is_some())
        .map(|it| values::disk_path(it.1.volume));
    let nics = nics
        .filter(|it| it.0.model.is_some())
        .map(|it| values::nic_path(&it.1.mac));
    let secure_boot = ["boot", "firmware", "secure_boot"]
        .map(str::to_owned)
        .to_vec();
    let paths = Vec::from_iter(
        disks
            .chain(nics)
            .chain(desired.secure_boot.map(|_| secure_boot)),
    );
    let is_stated = |it: &PendingValue| devices.is_named_by(it, &named) || paths.contains(&it.path);
    let (stated, others): (Vec<_>, _) = before.pending_values.iter().cloned().partition(is_stated);
    changes.extend(stated.iter().map(|it| VmDifference {
        field: "pending".to_owned(),
        device: None,
        description: format!("discard the pending change of `{}`", it.path.join(".")),
        needs_restart: false,
        destroys_data: false,
    }));
    (!stated.is_empty()).then_some(others)
}

/// Discards a deleted user's pending values, and says so in each VM's timeline. `name` starts a
/// clause.
pub(crate) fn author_deleted(step: &mut Step<'_>, user: UserId, name: &str) {
    let is_own = |it: &PendingValue| it.author.user == Some(user);
    let vms = (step.state.vms()).filter(|vm| vm.pending_values.iter().any(is_own));
    for mut vm in Vec::from_iter(vms.cloned()) {
        let own = Vec::from_iter(vm.pending_values.extract_if(.., |it| is_own(it)));
        let changes = step.state.describe_pending(&vm, &own).into_iter();
        let labels = Vec::from_iter(changes.map(|it| it.label)).join(", ");
        let text = format!("{name} was deleted before these changes were applied: {labels}");
        step.note_discarded_changes(vm.id, &text);
        step.put_vm(vm);
    }
}
