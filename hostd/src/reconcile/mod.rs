//! Makes this host's VMs, storage and networks match the replicated state.
//!
//! ```text
//!        changes ─┐
//!   own events  ──┼─► round:  want = read the state    (pure)
//!        timer  ──┘           have = inspect the host
//!                             plan(want, have) → steps (pure)
//!                             perform each step, and report its result
//! ```
//! A reconciler takes no other input and may run twice, so a normal start, a restart of the daemon
//! and a repair take the same path. `set` lists the reconcilers.

use std::time::Duration;

use api::ids::TaskId;
use hostd_state::{Command, Fault};
use tracing::{debug, warn};

pub(crate) use self::set::start_all;
pub use self::set::{Reconcilers, once};
use crate::cluster::ProposeError;
pub use crate::loops::Agreed;
use crate::loops::table::REPAIR as IDLE;
pub use crate::vms::{BackendTypes, HostBackends, MigratingBackends};
use crate::workers::Workers;

pub(crate) mod checkpoints;
mod datastores;
pub(crate) mod definitions;
pub(crate) mod disks;
mod extension;
pub(crate) mod image_transfers;
pub mod images;
mod key_labels;
mod labels;
pub mod leases;
mod lost_locks;
mod media;
pub(crate) mod memory_tier;
mod migration;
mod moves;
pub mod networks;
mod nfs_locks;
mod observations;
mod obsolete;
mod pool_volumes;
pub mod pools;
pub(crate) mod resource_pools;
mod scratch;
pub(crate) mod sdn;
mod set;
mod settled;
pub mod snapshots;
mod space;
mod survey;
pub(crate) mod suspended;
mod templates;
mod vm_keys;
pub mod vms;
pub mod volumes;

/// Shows in a task why its work is deferred, or that it continues. The work does not depend on it.
pub(crate) async fn report_wait(agreed: &impl Agreed, task: Option<TaskId>, why: Option<Fault>) {
    let task = task.filter(|id| agreed.read(|state| state.is_new_wait(*id, why.as_ref())));
    if let Some(task) = task
        && let Err(error) = agreed.report(Command::TaskWaits { task, why }).await
    {
        debug!(%task, %error, "could not report what a task waits for");
    }
}

/// Why a round ended early. The next one begins from the start.
#[derive(Debug, thiserror::Error)]
pub enum RoundError {
    /// The cluster did not accept a report.
    #[error(transparent)]
    Propose(#[from] ProposeError),
    /// The host could not be inspected, or a step failed.
    #[error("{}: {}", .0.code, .0.cause)]
    World(Fault),
}

impl From<Fault> for RoundError {
    fn from(fault: Fault) -> Self {
        Self::World(fault)
    }
}

/// Makes one kind of resource on this host match the state.
pub trait Reconciler: Send + Sync + 'static {
    /// Its name in the log.
    const NAME: &'static str;

    /// Inspects and acts once. Returns the longest pause before the next round.
    fn round(&self) -> impl Future<Output = Result<Duration, RoundError>> + Send;
}

/// A round whose jobs do not wait for each other: while any runs, `add` begins those that have
/// become due, once a second. Returns the first error, or the shortest pause that a job asked for.
async fn overlapping<'a, K: PartialEq + std::fmt::Debug>(
    mut add: impl FnMut(&mut Workers<'a, K, Result<Duration, RoundError>>),
) -> Result<Duration, RoundError> {
    let (mut workers, mut outcome) = (Workers::new(), Ok(IDLE));
    loop {
        add(&mut workers);
        let next = tokio::time::Instant::now() + Duration::from_secs(1);
        while let Ok(ended) = tokio::time::timeout_at(next, workers.next_ended()).await {
            let Some(ended) = ended else { return outcome };
            let ended = ended.inspect_err(|error| warn!(%error, "a job failed; retrying"));
            outcome = outcome.and_then(|pause: Duration| Ok(pause.min(ended?)));
        }
    }
}
