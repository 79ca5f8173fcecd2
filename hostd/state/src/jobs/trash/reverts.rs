//! Restores the deleted volumes of an undo point when a VM is reverted to it.

use api::trash::TrashRestore;

use super::restore::restore;
use crate::records::{Outcome, Refused};
use crate::transitions::Step;
use crate::transitions::edits::{self, Edit};

/// Applies an edit. A refused revert leaves the volumes in the trash.
pub(crate) fn edit(step: &mut Step<'_>, edit: &Edit) -> Result<Outcome, Refused> {
    let snapshot = match edit {
        Edit::SnapshotRevert { vm, name, .. } => {
            (step.state.live_vm(*vm)).and_then(|it| it.snapshots.named(name))
        }
        _ => None,
    };
    let volumes = snapshot
        .iter()
        .flat_map(|it| &it.disks)
        .map(|it| it.volume.0);
    let deleted = Vec::from_iter(volumes.filter(|it| step.state.is_trashed(*it)));
    if deleted.is_empty() {
        return edits::apply(step, edit);
    }
    let mut outcome = Outcome::default();
    step.atomically(|step| {
        for id in deleted {
            restore(step, id, &TrashRestore::default(), &[])?;
        }
        outcome = edits::apply(step, edit)?;
        Ok(())
    })?;
    Ok(outcome)
}
