//! Purges the trash of a host that a request is about to remove.
//!
//! The removal itself only forgets the records, and has no task that could wait for the data.

use api::ApiError;
use api::ids::TaskId;
use api::trash::PURGE_MAX;
use hostd_state::jobs::trash::TrashChange;
use hostd_state::records::Problem;
use hostd_state::rules::trash_space::Container;
use hostd_state::{Command, Meta, State};
use tokio::time::Instant;

use super::call::Call;
use super::transient;

/// Purges the trash in `container`, unless `removal` would be refused or is part of a dry run. The
/// caller then proposes the removal, which reports any refusal.
pub(super) async fn before_removal(
    call: &Call,
    container: Container,
    removal: &Command,
) -> Result<(), ApiError> {
    let (entries, _) = call.look(|state| state.trash_to_purge(container))?;
    if entries.is_empty() || call.dry_run.is_some() {
        return Ok(());
    }
    let removal = removal.clone();
    let trial = move |mut state: State, meta: &Meta| {
        let revision = state.revision() + 1;
        state.apply(revision, meta, &removal).map(drop)
    };
    let deadline = Instant::now() + transient::WAIT_MAX;
    match transient::settled(call, deadline, trial).await?.0 {
        Ok(()) => {}
        // The removal would wait too, and could then pass without the purge.
        Err(refused) if refused.is_transient() => return Err(refused.into()),
        Err(_) => return Ok(()),
    }
    for ids in entries.chunks(PURGE_MAX) {
        let (ids, task) = (ids.to_vec(), TaskId::mint());
        // The request's idempotency key and audit record belong to the removal.
        let purge = TrashChange::Purge { ids, task }.into();
        call.context.cluster()?.propose(call.meta(), purge).await?;
    }
    Ok(())
}
