//! Runs a cluster verification on the host that was asked for it.
//!
//! The checks are those of `hostd_verify`, and reach the API through a client in this process.
//! `checks` runs them for the user, and `leftovers` cleans up after a run that could not.

mod checks;
mod leftovers;

use std::sync::Arc;
use std::time::Duration;

use api::client::Client;
use api::ids::{HostId, TaskId};
use api::units::Millis;
use hostd_state::jobs::verification::VerificationChange;
use hostd_state::{Command, Meta};
use hostd_sys::background;
use hostd_sys::tasks::spawn_blocking;
use tokio::runtime::Handle;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::auth::{Caller, Origin};
use crate::cluster::{Cluster, ProposeError};
use crate::loops::Pacer;
use crate::workers::Workers;

const TICK: Duration = Duration::from_millis(500);

/// This host's part in verifications.
#[derive(Clone)]
pub(crate) struct Verifier {
    pub(crate) cluster: Cluster,
    pub(crate) host: HostId,
    /// Makes a client of this host's API that acts for a caller.
    pub(crate) connect: Arc<dyn Fn(Caller, Origin) -> Client + Send + Sync>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Job {
    Check(TaskId),
    /// Has the number of reachable hosts, so that the return of one restarts the worker.
    Clean(TaskId, usize),
}

impl Verifier {
    /// Runs until dropped. Workers stop at `shutdown`, before the API's end can fail their checks.
    pub(crate) async fn run(self, shutdown: CancellationToken, mut pacer: Pacer) {
        let mut workers = Workers::<Job>::new();
        loop {
            pacer.next().await;
            let wanted = self.wanted();
            workers.abort_unless(|job| Some(*job) == wanted);
            workers.reap();
            if let Some(job) = wanted {
                workers.spawn(job, self.clone().work(job, shutdown.child_token()));
            }
        }
    }

    fn wanted(&self) -> Option<Job> {
        let coordinates = self.cluster.coordinator() == Some(self.host);
        self.cluster.read(|state| {
            let run = &state.verification()?.view;
            if run.ended_at.is_none() {
                return (run.host == self.host).then_some(Job::Check(run.task));
            }
            let reachable = state.hosts().filter(|host| host.is_up()).count();
            let cleans = run.cleanup_pending && coordinates && !state.is_shutting_down();
            cleans.then_some(Job::Clean(run.task, reachable))
        })
    }

    /// The checks' futures are not `Send`, so they get a thread, which ends when this is dropped.
    async fn work(self, job: Job, stop: CancellationToken) {
        let _guard = stop.clone().drop_guard();
        let thread = spawn_blocking(move || {
            let work = Box::pin(async {
                match job {
                    Job::Check(task) => self.check(task).await,
                    Job::Clean(task, _) => self.clean(job, task).await,
                }
            });
            Handle::current().block_on(async {
                tokio::select! {
                    biased;
                    () = stop.cancelled() => {}
                    () = work => {}
                }
            });
        });
        if let Err(error) = thread.await {
            background::failed(&error);
        }
    }

    fn client(&self, caller: Caller) -> Client {
        (self.connect)(caller, Origin::Peer(self.host))
    }

    /// Repeats a report until the cluster decides on it, and returns whether it was accepted.
    async fn report(&self, change: VerificationChange) -> bool {
        let command: Command = change.into();
        loop {
            let meta = Meta::host(Millis::now());
            match Box::pin(self.cluster.propose(meta, command.clone())).await {
                Ok(_) => return true,
                Err(ProposeError::Refused(_)) => return false,
                Err(error) => tracing::debug!(%error, "could not report on the verification"),
            }
            sleep(TICK).await;
        }
    }
}
