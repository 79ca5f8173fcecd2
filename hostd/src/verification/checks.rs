//! Runs the checks for the user who started the verification, and stores their results.

use std::time::Duration;

use api::ErrorCode;
use api::access::Action;
use api::ids::TaskId;
use api::units::Percent;
use api::verification::VerificationRequest;
use hostd_state::jobs::verification::VerificationChange;
use hostd_state::records::cluster::VerificationRecord;
use hostd_state::rules::access::Resource;
use hostd_state::{Fault, State};
use hostd_verify::Event;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::time::sleep;
use uuid::Uuid;

use super::{TICK, Verifier};
use crate::auth::Caller;
use crate::auth::policy::rights;

/// These two bound the size of a command, because a text can quote a guest's output.
const BATCH_EVENTS_MAX: usize = 32;
const TEXT_BYTES_MAX: usize = 1024;
/// After this time, a cancelled run leaves the rest of its cleanup to the coordinator.
const CANCEL_WITHIN: Duration = Duration::from_secs(60);

impl Verifier {
    pub(super) async fn check(&self, task: TaskId) {
        let worker = Uuid::new_v4();
        if !self
            .report(VerificationChange::Claim { task, worker })
            .await
        {
            return;
        }
        let claimed = self.cluster.read(|state| {
            let record = state.verification()?;
            let is_running = record.view.task == task && record.view.ended_at.is_none();
            let caller = caller_of(state, record).unwrap_or(Caller::Nobody);
            is_running.then(|| (caller, record.request.clone()))
        });
        let Some((caller, request)) = claimed else {
            return;
        };
        // The number of checks bounds the channel.
        let (sender, events) = unbounded_channel();
        let checking = self.run_checks(task, &caller, &request, sender);
        let (end, ()) = tokio::join!(checking, self.store(task, events));
        self.report(end).await;
    }

    /// Returns the report that ends the run.
    async fn run_checks(
        &self,
        task: TaskId,
        caller: &Caller,
        request: &VerificationRequest,
        events: UnboundedSender<Event>,
    ) -> VerificationChange {
        let client = self.client(caller.clone());
        let mut is_cleaning = false;
        let interrupted = async || {
            let waits = std::mem::replace(&mut is_cleaning, true);
            while self.is_allowed(caller) && !self.is_cancelling(task) {
                sleep(TICK).await;
            }
            if waits {
                sleep(CANCEL_WITHIN).await;
            }
        };
        let (completed, is_clean, mut fault) = match hostd_verify::select(&client, request).await {
            Ok(selection) => {
                let observer = Box::new(move |event: Event| drop(events.send(event)));
                let summary =
                    hostd_verify::run(&client, request, Some(selection), observer, interrupted)
                        .await;
                let fault = summary
                    .failure
                    .map(|cause| failure(ErrorCode::WrongPhase, &cause, "read the report"));
                (summary.report.completed, summary.is_clean, fault)
            }
            Err(error) => {
                let code = error.code().unwrap_or(ErrorCode::Unavailable);
                let next = "check the selected hosts, pools and networks";
                // Objects of the previous run may remain.
                (false, false, Some(failure(code, &error.to_string(), next)))
            }
        };
        if fault.is_some() && !self.is_allowed(caller) {
            fault = Some(failure(
                ErrorCode::Forbidden,
                "the session or token that started the verification has lost its access",
                "run the verification again, and do not sign out before it ends",
            ));
        }
        VerificationChange::End {
            task,
            completed,
            is_clean,
            fault,
        }
    }

    /// Commits events until their sender is dropped.
    async fn store(&self, task: TaskId, mut events: UnboundedReceiver<Event>) {
        let (mut batch, mut sequence, mut percent) = (Vec::new(), 0, Percent(0));
        while events.recv_many(&mut batch, BATCH_EVENTS_MAX).await > 0 {
            let (mut checks, mut log) = (Vec::new(), Vec::new());
            for event in batch.drain(..) {
                match event {
                    Event::Line(line) => log.push(shortened(line)),
                    Event::Checked(mut check) => {
                        check.detail = shortened(check.detail);
                        checks.push(check);
                    }
                    Event::Advanced(to) => percent = to,
                    Event::Interrupted => log.push("removing the test objects".to_owned()),
                }
            }
            sequence += 1;
            let change = VerificationChange::Progress {
                task,
                sequence,
                percent,
                checks,
                log,
            };
            // A refusal means that the run has ended, so the loop is about to stop this worker.
            self.report(change).await;
        }
    }

    fn is_allowed(&self, caller: &Caller) -> bool {
        self.cluster.read(|state| {
            let rights = rights(state, caller, self.cluster.now());
            rights.allows(state, Action::ClusterOperate, Resource::Cluster)
        })
    }

    fn is_cancelling(&self, task: TaskId) -> bool {
        self.cluster
            .read(|state| state.task(task).is_some_and(|it| it.cancelling))
    }
}

/// `None` if the user or the token no longer exists.
fn caller_of(state: &State, record: &VerificationRecord) -> Option<Caller> {
    let Some(id) = record.by else {
        return Some(Caller::Console);
    };
    let (user, token) = (state.user(id)?, state.token(record.token?)?);
    Some(Caller::User {
        id,
        name: user.name.clone(),
        role: token.role.min(user.role),
        token: token.id,
    })
}

fn failure(code: ErrorCode, cause: &str, next: &str) -> Fault {
    Fault::new(code.into(), cause, next)
}

fn shortened(mut text: String) -> String {
    if text.len() > TEXT_BYTES_MAX {
        text.truncate(text.floor_char_boundary(TEXT_BYTES_MAX));
        text.push('…');
    }
    text
}
