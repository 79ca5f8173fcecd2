//! Lists storage for the [survey](hostd_state::jobs::survey), and deletes unknown data on request.

use std::sync::Arc;
use std::time::Duration;

use api::ids::HostId;
use api::pools::PoolPhase;
use futures_util::future::join_all;
use hostd_state::State;
use hostd_state::jobs::survey::SurveyChange;
use hostd_state::records::space::Storage;
use hostd_state::records::survey::Listing;
use tracing::{info, warn};

use super::space::find_stray_states;
use super::{Agreed, HostBackends, IDLE, Reconciler, RoundError};
use crate::storage::passes;
use crate::vms::BackendTypes;

const RETRY: Duration = Duration::from_secs(1);

pub(super) struct SurveyReconciler<A, B: BackendTypes> {
    pub(super) agreed: A,
    pub(super) host: HostId,
    pub(super) backends: Arc<HostBackends<B>>,
}

impl<A: Agreed, B: BackendTypes> SurveyReconciler<A, B> {
    async fn list(&self, storage: Storage) -> Result<Duration, RoundError> {
        let (since, known) =
            (self.agreed).read(|state| (state.revision(), state.listing_problem(storage).cloned()));
        let phase = |state: &State| Some(state.pool(storage.pool()?)?.phase_on(self.host));
        if self
            .agreed
            .read(phase)
            .is_some_and(|it| it != PoolPhase::Ready)
        {
            return Ok(IDLE);
        }
        let mut listing = Listing::default();
        match self.backends.volumes.list_contents(storage).await {
            Ok(found) => listing = found,
            Err(fault) if passes(&fault) => return Ok(RETRY),
            Err(_) if known.is_some() => return Ok(IDLE),
            Err(fault) => listing.problem = Some(fault.cause),
        }
        // The periodic search could take a minute, and skips a VM whose move is being retried.
        if listing.problem.is_none()
            && let Err(error) =
                find_stray_states(&self.agreed, &self.backends.volumes, storage).await
        {
            warn!(?storage, %error, "could not search for unused firmware state");
        }
        listing.since = since;
        let change = SurveyChange::Listed { storage, listing };
        self.agreed.report(change.command()).await?;
        Ok(IDLE)
    }
}

impl<A: Agreed, B: BackendTypes> Reconciler for SurveyReconciler<A, B> {
    const NAME: &'static str = "survey";

    async fn round(&self) -> Result<Duration, RoundError> {
        let due = self.agreed.read(|state| state.storage_to_list(self.host));
        let mut again = IDLE;
        for pause in join_all(due.into_iter().map(|it| self.list(it))).await {
            again = again.min(pause?);
        }
        for deletion in self.agreed.read(|state| state.data_to_delete(self.host)) {
            let deleted = self.backends.volumes.delete_unknown(deletion.clone()).await;
            let (request, problem) = (deletion.request, deleted.err().map(|it| it.cause));
            info!(?deletion, ?problem, "a deletion of unknown data has ended");
            let change = SurveyChange::Deleted { request, problem };
            self.agreed.report(change.command()).await?;
        }
        Ok(again)
    }
}
