//! Imports from vCenter and ESXi: sources, plans, and the phases of each VM in a plan.
//!
//! ```text
//! Pending ─start─► Queued ─slot─► StoppingSource ─SourceOff─► Preparing ─► Copying ─► Done
//!                    ▲                   └───────────────┬────────┴───────────┘
//!                    ├──────────────retry──────────── Failed
//!                    └─retry─ RolledBack ◄── RollingBack ◄─rollback─ any phase after Pending
//! ```
//! The state machine does everything that concerns our VM (`phases`). The leader's runner does
//! everything that concerns the source: it asks
//! [`Entry::work`](crate::records::imports::Entry::work) and answers with an [`ImportReport`]. This
//! module knows nothing of vSphere's protocol.
//!
//! A warm copy goes from `Queued` to `Preparing` and `Copying` while its source runs (`passes`).
//! Its `cutover` leads through `StoppingSource` and `Copying` again. The VM's host asks
//! [`crate::records::State::copy_work`] and answers with a [`PassReport`].

mod alerts;
mod blockers;
mod blueprint;
mod cutover;
mod defaults;
mod differences;
mod findings;
pub(crate) mod job;
mod limits;
mod passes;
mod phases;
mod plans;
mod preview;
mod protection;
mod reports;
mod requests;
mod selection;
mod snapshots;
mod sources;
mod space;
mod views;

use api::ids::{HostId, ImportPlanId, ImportSourceId, VolumeId};
use api::import_plans::{
    ImportPlanCreate, ImportPlanCutover, ImportPlanCutoverCancel, ImportPlanRetry,
    ImportPlanRollback, ImportPlanStart, ImportPlanUpdate,
};
use api::import_sources::{ImportSourceCreate, ImportSourceUpdate, ImportSourceVm};
use serde::{Deserialize, Serialize};

pub use self::blueprint::ImportIds;
pub use self::defaults::check_utc_clock;
pub use self::findings::{Inspection, Inspections};
pub use self::passes::{CopyWork, PassOrder, PassReport};
pub(crate) use self::phases::{abandon, proceed};
pub use self::reports::ImportReport;
pub use self::snapshots::SNAPSHOT_PREFIX;
pub use self::space::SourceDatastore;
use crate::records::backups::ZoneRules;
use crate::records::{Fault, Outcome, Refused};
use crate::transitions::Step;

/// A change to import sources or plans.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
#[allow(missing_docs)] // The fields are described with their variants.
pub enum ImportChange {
    /// Adds a source. `product` is what the server reported at login.
    SourceCreate {
        source: ImportSourceId,
        spec: ImportSourceCreate,
        product: String,
    },
    /// Changes a source. `product` is absent if no login was needed.
    SourceUpdate {
        source: ImportSourceId,
        update: ImportSourceUpdate,
        product: Option<String>,
    },
    /// Removes a source that no plan uses.
    SourceDelete { source: ImportSourceId },
    /// Creates a plan. `vms` is the result of [`crate::records::State::import_plan_vms`], and
    /// `zone` has the rules of its time zone.
    PlanCreate {
        plan: ImportPlanId,
        spec: Box<ImportPlanCreate>,
        vms: Vec<ImportSourceVm>,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        zone: Option<ZoneRules>,
    },
    /// Changes a plan's settings. `zone` has the rules of a new time zone.
    PlanUpdate {
        plan: ImportPlanId,
        update: Box<ImportPlanUpdate>,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        zone: Option<ZoneRules>,
    },
    /// Queues VMs for their cutover.
    Start {
        plan: ImportPlanId,
        spec: ImportPlanStart,
    },
    /// Tries VMs again.
    Retry {
        plan: ImportPlanId,
        spec: ImportPlanRetry,
    },
    /// Rolls VMs back.
    Rollback {
        plan: ImportPlanId,
        spec: ImportPlanRollback,
    },
    /// Deletes a plan that no copy needs.
    PlanDelete { plan: ImportPlanId },
    /// The runner on `host` reports on the entry with this index. The report is void unless
    /// `attempt` is the entry's. Propose it in its [bounded](ImportReport::bounded) form.
    Report {
        plan: ImportPlanId,
        entry: u32,
        attempt: u32,
        host: HostId,
        report: ImportReport,
    },
    /// Starts or schedules cutovers in a warm plan.
    Cutover {
        plan: ImportPlanId,
        spec: ImportPlanCutover,
    },
    /// Cancels cutovers in a warm plan.
    CutoverCancel {
        plan: ImportPlanId,
        spec: ImportPlanCutoverCancel,
    },
    /// The leader's clock has reached [`crate::records::State::import_tick_at`].
    Tick,
    /// The leader's clock has jumped.
    ClockJumped,
    /// The VM's host reports on a volume's part of the pass with this ID.
    Pass {
        volume: VolumeId,
        pass: u64,
        host: HostId,
        report: PassReport,
    },
    /// A released snapshot is gone, or could not be removed because of `problem`.
    SnapshotRemoval {
        name: String,
        problem: Option<Fault>,
    },
    /// Forgets released snapshots without removing them.
    SnapshotAbandon { names: Vec<String> },
}

impl ImportChange {
    /// The report on a snapshot's removal, with its texts shortened.
    pub fn snapshot_removal(name: String, problem: Option<&Fault>) -> Self {
        let problem = problem.map(limits::fault);
        Self::SnapshotRemoval { name, problem }
    }
}

pub(crate) fn apply(step: &mut Step<'_>, change: &ImportChange) -> Result<Outcome, Refused> {
    use ImportChange::*;
    match change {
        SourceCreate {
            source,
            spec,
            product,
        } => sources::create(step, *source, spec, product),
        SourceUpdate {
            source,
            update,
            product,
        } => sources::update(step, *source, update, product.as_deref()),
        SourceDelete { source } => sources::delete(step, *source),
        PlanCreate {
            plan,
            spec,
            vms,
            zone,
        } => plans::create(step, *plan, spec, vms, zone.as_ref()),
        PlanUpdate { plan, update, zone } => plans::update(step, *plan, update, zone.as_ref()),
        Start { plan, spec } => requests::start(step, *plan, spec),
        Retry { plan, spec } => requests::retry(step, *plan, spec),
        Rollback { plan, spec } => requests::rollback(step, *plan, spec),
        PlanDelete { plan } => plans::delete(step, *plan),
        Report {
            plan,
            entry,
            attempt,
            host,
            report,
        } => reports::apply(step, (*plan, *entry as usize), *attempt, *host, report),
        Cutover { plan, spec } => cutover::request(step, *plan, spec),
        CutoverCancel { plan, spec } => cutover::cancel(step, *plan, spec),
        Tick => Ok(phases::tick(step, cutover::tick)),
        ClockJumped => Ok(phases::tick(step, cutover::clock_jumped)),
        Pass {
            volume,
            pass,
            host,
            report,
        } => Ok(passes::observed(step, (*volume, *pass), *host, *report).unwrap_or_default()),
        SnapshotRemoval { name, problem } => Ok(snapshots::removal(step, name, problem.as_ref())),
        SnapshotAbandon { names } => snapshots::abandon(step, names),
    }
}
