//! Frees a volume from the snapshots of a VM in the trash, for a request that takes the volume.

use std::time::Duration;

use api::ApiError;
use api::ids::TaskId;
use api::tasks::TaskPhase;
use hostd_state::jobs::trash::TrashChange;
use hostd_state::records::Reason;
use hostd_state::{Command, Meta, Refused, State};
use tokio::time::Instant;

use super::call::Call;
use super::transient;

/// Below the time for which clients wait for a reply.
pub(super) const WAIT_MAX: Duration = Duration::from_secs(60);

/// Deletes the snapshots of the VM that `refused` names, if `command` would then be accepted.
pub(super) async fn merge(
    call: &Call,
    object: &str,
    command: &Command,
    refused: Refused,
    deadline: Instant,
) -> Result<(), ApiError> {
    let Some(vm) = refused.trashed_vm else {
        return Err(refused.into());
    };
    let command = command.clone();
    let trial = move |state: State, meta: &Meta| {
        let (_, results) = state.cost(&[(meta.clone(), command.clone())]);
        results.into_iter().collect::<Result<(), Refused>>()
    };
    transient::settled(call, deadline, trial).await?.0?;
    let mut record = call.audit_record(object, "ok");
    "vm_snapshot_delete".clone_into(&mut record.action);
    record.subject = call.context.read(|state| state.subject(vm.0));
    (record.subject.iter()).for_each(|it| record.object.clone_from(&it.name));
    let meta = Meta {
        audit: Some(record),
        ..call.meta()
    };
    let task = TaskId::mint();
    let proposal =
        Box::pin((call.context.cluster()?).propose(meta, TrashChange::Merge { vm, task }.into()));
    let (_, outcome) = call.budget().in_flight(0, proposal).await??;
    loop {
        let ((phase, is_merged), revision) = call.look(|state| {
            let task = outcome.task.and_then(|it| state.task(it));
            let is_merged = state.vm(vm).is_none_or(|it| it.snapshots.taken.is_empty());
            (task.map(|it| it.phase.clone()), is_merged)
        })?;
        match phase {
            _ if is_merged => return Ok(()),
            Some(TaskPhase::Failed { error }) => return Err(error),
            // The merge has ended before a snapshot that cannot be deleted now.
            Some(TaskPhase::Succeeded) => return Err(refused.into()),
            Some(TaskPhase::Running) | None => {}
        }
        if !transient::changes(call, revision, deadline).await {
            let message = "the snapshots of a deleted VM are still being merged into the volume";
            let refused = (call.context).read(|state| Reason::Preparing.refusal(state, message));
            return Err(refused.into());
        }
    }
}
