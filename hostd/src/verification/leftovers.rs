//! Removes the test objects that a verification has left, on the coordinator.

use std::time::Duration;

use api::ids::TaskId;
use api::names::Name;
use hostd_state::State;
use hostd_state::jobs::verification::VerificationChange;
use hostd_sys::timers;

use super::{Job, TICK, Verifier};
use crate::auth::Caller;

/// Refused deletions are audited, so attempts that change nothing become this rare.
const PAUSE_MAX: Duration = Duration::from_secs(600);

impl Verifier {
    /// Acts with the host's own rights, because the user may have lost theirs.
    pub(super) async fn clean(&self, job: Job, task: TaskId) {
        let client = self.client(Caller::Console);
        // This is checked after each listing, so it never selects an object of the next run.
        let selected = |_: &Name| self.wanted() == Some(job);
        let (mut pause, mut previous) = (hostd_verify::SETTLE_TIME, Vec::new());
        loop {
            timers::pause(pause).await;
            pause = (pause * 2).min(PAUSE_MAX);
            let left = hostd_verify::clean_once(&client, &selected).await;
            let left = left.unwrap_or_else(|error| vec![error.to_string()]);
            if self.wanted() != Some(job) {
                return;
            }
            if left.is_empty() && !self.cluster.read(may_still_run) {
                self.report(VerificationChange::Cleaned { task }).await;
                return;
            }
            if left != previous {
                tracing::info!(?left, "removing the objects of a verification");
                (pause, previous) = (TICK, left);
            }
        }
    }
}

/// An unreachable host may not know that its run has failed, and create an object on its return.
fn may_still_run(state: &State) -> bool {
    let host = state.verification().and_then(|it| state.host(it.view.host));
    host.is_some_and(|it| !it.is_up())
}
