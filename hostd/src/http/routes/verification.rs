//! Starts a cluster verification, and returns its report.

use api::ApiError;
use api::endpoints::Accepted;
use api::ids::ProjectId;
use api::verification::{Verification, VerificationRequest, VerificationStatus};
use hostd_state::State;
use hostd_state::jobs::verification::VerificationChange;

use crate::http::call::{Call, Reply, task_of};
use crate::http::error::not_found;

pub(super) async fn verification_get(call: Call) -> Result<Reply, ApiError> {
    let (status, revision) = call.look(|state| VerificationStatus {
        available: !state.is_below_floor(),
        last: last(state),
    })?;
    Reply::json(&status, revision)
}

pub(super) async fn verification_start(mut call: Call) -> Result<Reply, ApiError> {
    let request: VerificationRequest = call.body()?;
    call.look(|state| check_selection(state, &request))?.0?;
    // The task belongs with its children, whichever project is selected.
    call.admission.project = ProjectId::DEFAULT;
    let host = call.context.host()?;
    let change = VerificationChange::Start { host, request };
    let (revision, outcome) = call.propose("cluster", change.into()).await?;
    let task = task_of(&outcome)?;
    let object = call.now("verification", |state| {
        last(state).filter(|it| it.task == task)
    })?;
    Reply::json(
        &Accepted {
            object,
            task,
            revision,
        },
        revision,
    )
}

/// A mistyped name must not replace the last report.
fn check_selection(state: &State, request: &VerificationRequest) -> Result<(), ApiError> {
    for host in &request.hosts {
        if state.host_ref(host).is_none() && state.applicant_ref(host).is_none() {
            return Err(not_found("host", host));
        }
    }
    for pool in &request.pools {
        if state.pool_ref(pool).is_none() {
            return Err(not_found("pool", pool));
        }
    }
    for network in &request.networks {
        if state.network_ref(network).is_none() {
            return Err(not_found("network", network));
        }
    }
    Ok(())
}

fn last(state: &State) -> Option<Verification> {
    state.verification().map(|it| it.view.clone())
}
