//! Lets a request wait for what the cluster is about to finish, such as mounting a new pool.

use std::sync::Arc;
use std::time::Duration;

use api::ApiError;
use hostd_state::records::Problem;
use hostd_state::{Command, Meta, Refused, State};
use hostd_sys::tasks::spawn_blocking;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep};

use super::call::Call;
use super::error::internal;

/// Well below the time for which clients wait for a reply.
pub(super) const WAIT_MAX: Duration = Duration::from_secs(15);
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Copying a large state takes milliseconds. One trial at a time leaves the other CPUs to Raft.
static TRIAL: Mutex<()> = Mutex::const_new(());

/// Runs `trial` on copies of the state until it gets no transient refusal, or the deadline passes.
/// Returns its last result, and the revision of that copy. Adds nothing to the log.
pub(super) async fn settled<T: Send + 'static>(
    call: &Call,
    deadline: Instant,
    trial: impl Fn(State, &Meta) -> Result<T, Refused> + Send + Sync + 'static,
) -> Result<(Result<T, Refused>, u64), ApiError> {
    let (trial, budget) = (Arc::new(trial), call.budget());
    loop {
        let (trial, context, meta) = (Arc::clone(&trial), Arc::clone(&call.context), call.meta());
        let tried = budget.in_flight(0, async move {
            let turn = TRIAL.lock().await;
            let work = move || {
                let _turn = turn;
                let state = context.read(State::clone);
                let revision = state.revision();
                (trial(state, &meta), revision)
            };
            spawn_blocking(work).await
        });
        let (result, revision) =
            (tried.await?).map_err(|error| internal("could not check the request", &error))?;
        let is_transient = result.as_ref().is_err_and(Refused::is_transient);
        if !is_transient || !changes(call, revision, deadline).await {
            return Ok((result, revision));
        }
    }
}

/// Waits until a command that got a transient refusal would no longer get one, and returns whether
/// that happened in time.
pub(super) async fn passes(
    call: &Call,
    command: &Command,
    deadline: Instant,
) -> Result<bool, ApiError> {
    // This host's state can be behind the leader's, so the pause also paces the proposals.
    sleep(CHECK_INTERVAL).await;
    let command = command.clone();
    let trial = move |mut state: State, meta: &Meta| {
        let revision = state.revision() + 1;
        state.apply(revision, meta, &command).map(drop)
    };
    let (result, _) = settled(call, deadline, trial).await?;
    Ok(Instant::now() < deadline && !result.is_err_and(|refused| refused.is_transient()))
}

/// Waits for a later state than that of `revision`, and returns whether it came in time.
pub(super) async fn changes(call: &Call, revision: u64, deadline: Instant) -> bool {
    while Instant::now() < deadline && !call.shutdown.is_cancelled() {
        sleep(CHECK_INTERVAL).await;
        if call.context.read(State::revision) != revision {
            return true;
        }
    }
    false
}
