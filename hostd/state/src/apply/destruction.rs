//! Requires the action `destroy` for the commands that erase data which no record describes.

use api::pools::PoolKind;

use crate::apply::Command;
use crate::apply::command::storage::StorageChange;
use crate::jobs::survey::SurveyChange;
use crate::records::Refused;
use crate::transitions::Step;
use crate::transitions::edits::Edit;
use crate::transitions::memory_tier::TierChange;
use crate::transitions::pools::lvm::LvmChange;
use crate::transitions::pools::replicated::ReplicationChange;

/// Runs before every command.
pub(super) fn check(step: &Step<'_>, command: &Command) -> Result<(), Refused> {
    let what = match command {
        Command::Storage {
            change: StorageChange::Survey(change),
        } if matches!(**change, SurveyChange::Delete(_)) => "deleting the data of a finding",
        Command::Storage {
            change: StorageChange::SelectState { spec, .. },
        } if spec.abandon_others => "abandoning UEFI variables and TPM state",
        _ if erases_disk(command) => "erasing a disk or LUN",
        _ => return Ok(()),
    };
    step.may_destroy(what)
}

/// A disk that no pool uses can still hold the volumes of a detached pool or of another cluster.
fn erases_disk(command: &Command) -> bool {
    let of_kind = |kind: &PoolKind| match kind {
        PoolKind::LvmThin(it) => !it.erase.is_empty(),
        PoolKind::SharedLun(it) => !it.erase.is_empty(),
        _ => false,
    };
    match command {
        Command::PoolCreate { spec, .. } => of_kind(&spec.kind),
        Command::Edit { change } => {
            matches!(&**change, Edit::Pool { update, .. } if update.kind.iter().any(of_kind))
        }
        Command::Replication { change, .. } => matches!(
            &**change,
            ReplicationChange::Create { disks: add, .. } | ReplicationChange::Disks { add, .. }
                if add.iter().any(|it| it.erase)
        ),
        Command::Storage {
            change: StorageChange::Lvm { change, .. },
        } => matches!(&**change, LvmChange::Disks(it) if it.add.iter().any(|it| it.erase)),
        Command::HostMemoryTier {
            change: TierChange::Set { spec, .. },
            ..
        } => spec.erase,
        _ => false,
    }
}
