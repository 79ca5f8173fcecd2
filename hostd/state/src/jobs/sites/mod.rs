//! Replication between paired clusters, and recovery from the loss of one.
//!
//! ```text
//!   Source ─► HandingOver ─► FailedOver ──reprotect──► Saving ─► Standby ──failover──► Recovered
//!    ▲  └──unplanned failover───┘                                                          │
//!    └──────────────────────────────────────reprotect──────────────────────────────────────┘
//! ```
//! A source backs up to the other site's repository, and a standby restores each point onto the
//! volumes of a stopped VM. Neither site sends commands: each reads the other's [`SiteStatus`] and
//! decides for itself. This module knows nothing of the transport. Start reading at `records`.

mod exchange;
pub(crate) mod findings;
pub(crate) mod following;
mod mapping;
pub(crate) mod newer_settings;
pub(crate) mod ownership;
mod pairing;
pub(crate) mod parking;
mod plans;
mod points;
pub(crate) mod protection;
pub(crate) mod rebuild;
mod relocation;
pub(crate) mod runs;
pub(crate) mod sending;
pub(crate) mod standby;
pub(crate) mod substitutions;
mod unconfirmed;
mod views;

use api::ids::{HostId, RecoveryPlanId, SiteId, TaskId, VmId};
use api::recovery_plans::{RecoveryKind, RecoveryPlanSpec, RecoveryStart};
use api::sites::{ReplicaSelection, SiteCreate, SiteUpdate};
use api::users::Secret;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::records::backups::Contents;
use crate::records::sites::{ReplicaRecord, SiteAccess, SiteStatus};
use crate::records::{Fault, Outcome, Refused};
use crate::transitions::Step;

/// A site to add.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct NewSite {
    /// A fresh ID.
    pub site: SiteId,
    /// A fresh ID for the task that creates the inbound repository.
    pub task: TaskId,
    /// The host that received the request.
    pub host: HostId,
    /// The request, without its code and with `local_addresses` filled in.
    pub spec: SiteCreate,
    /// The hash of the pairing code's secret.
    pub token_hash: String,
    /// See [`SiteRecord::local_token`](crate::records::sites::SiteRecord::local_token).
    pub local_token: Secret,
    /// The passphrase of the inbound repository.
    pub passphrase: Secret,
}

/// A change to sites, replicated VMs or recovery plans.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
#[allow(missing_docs)] // The variants describe their fields.
pub enum SiteChange {
    /// Adds a site that is not paired yet.
    Create(Box<NewSite>),
    /// Completes the pairing, and replaces the code's secret with the other site's token.
    Pair {
        site: SiteId,
        peer: SiteAccess,
        token_hash: String,
    },
    /// Changes a site's settings.
    Update { site: SiteId, update: SiteUpdate },
    /// Unpairs a site.
    Delete { site: SiteId },
    /// Requests new points.
    Sync {
        site: SiteId,
        selection: ReplicaSelection,
    },
    /// Reverses replication after a failover.
    Reprotect {
        site: SiteId,
        selection: ReplicaSelection,
    },
    /// Replicates recovered VMs to their original site, and agrees to their failback.
    HandBack {
        site: SiteId,
        selection: ReplicaSelection,
    },
    /// Lets VMs start without the other site's confirmation.
    AllowStart {
        site: SiteId,
        selection: ReplicaSelection,
    },
    /// Ends the replication of VMs.
    Release {
        site: SiteId,
        selection: ReplicaSelection,
    },
    /// The leader has read a site's status, which it requested after `asked_revision`.
    Status {
        site: SiteId,
        asked_revision: u64,
        status: SiteStatus,
    },
    /// The leader could not read a site's status.
    Unreachable { site: SiteId, fault: Fault },
    /// The leader has found an offered snapshot complete.
    Accept {
        vm: VmId,
        snapshot: String,
        contents: Box<Contents>,
    },
    /// The leader has found an offered snapshot unusable.
    Reject {
        vm: VmId,
        snapshot: String,
        fault: Fault,
    },
    /// An offered snapshot could not be checked, and stays offered.
    CheckFailed {
        vm: VmId,
        snapshot: String,
        fault: Fault,
    },
    /// The inbound repository has grown too much to wait for its daily prune.
    Outgrown { site: SiteId },
    /// The leader supplies the time.
    Tick,
    /// Creates a plan.
    PlanCreate {
        plan: RecoveryPlanId,
        spec: Box<RecoveryPlanSpec>,
    },
    /// Replaces a plan's settings.
    PlanUpdate {
        plan: RecoveryPlanId,
        spec: Box<RecoveryPlanSpec>,
    },
    /// Deletes a plan.
    PlanDelete { plan: RecoveryPlanId },
    /// Begins a test, failover or failback.
    Run {
        plan: RecoveryPlanId,
        kind: RecoveryKind,
        request: RecoveryStart,
    },
    /// Begins a failback that ends by reversing replication.
    TakeBack {
        plan: RecoveryPlanId,
        request: RecoveryStart,
    },
    /// Ends a test and deletes its objects.
    Cleanup { plan: RecoveryPlanId },
}

pub(crate) fn apply(step: &mut Step<'_>, change: &SiteChange) -> Result<Outcome, Refused> {
    match change {
        SiteChange::Create(new) => pairing::create(step, new),
        SiteChange::Pair {
            site,
            peer,
            token_hash,
        } => pairing::pair(step, *site, peer, token_hash),
        SiteChange::Update { site, update } => pairing::update(step, *site, update),
        SiteChange::Delete { site } => pairing::delete(step, *site),
        SiteChange::Sync { site, selection } => sending::sync(step, *site, selection),
        SiteChange::Reprotect { site, selection } => ownership::reprotect(step, *site, selection),
        SiteChange::HandBack { site, selection } => ownership::hand_back(step, *site, selection),
        SiteChange::AllowStart { site, selection } => {
            ownership::allow_start(step, *site, selection)
        }
        SiteChange::Release { site, selection } => protection::release(step, *site, selection),
        // The leader may have sent its request before the pause.
        SiteChange::Status { site, .. } | SiteChange::Unreachable { site, .. }
            if step.state.site(*site).is_some_and(|it| it.is_paused) =>
        {
            Ok(Outcome::object(site.0))
        }
        SiteChange::Status {
            site,
            asked_revision,
            status,
        } => exchange::status(step, *site, *asked_revision, status),
        SiteChange::Unreachable { site, fault } => exchange::unreachable(step, *site, fault),
        SiteChange::Accept {
            vm,
            snapshot,
            contents,
        } => points::accept(step, *vm, snapshot, contents),
        SiteChange::Reject {
            vm,
            snapshot,
            fault,
        } => points::reject(step, *vm, snapshot, fault),
        SiteChange::CheckFailed {
            vm,
            snapshot,
            fault,
        } => points::check_failed(step, *vm, snapshot, fault),
        SiteChange::Outgrown { site } => points::outgrown(step, *site),
        SiteChange::Tick => {
            relocation::proceed(step);
            points::expire(step);
            Ok(Outcome::default())
        }
        SiteChange::PlanCreate { plan, spec } => plans::create(step, *plan, spec),
        SiteChange::PlanUpdate { plan, spec } => plans::update(step, *plan, spec),
        SiteChange::PlanDelete { plan } => plans::delete(step, *plan),
        SiteChange::Run {
            plan,
            kind,
            request,
        } => runs::begin(step, *plan, *kind, request),
        SiteChange::TakeBack { plan, request } => runs::take_back(step, *plan, request),
        SiteChange::Cleanup { plan } => runs::cleanup(step, *plan),
    }
}

/// Edits a replication record, and updates the VM if its role or start hold has changed.
pub(crate) fn change_replica(step: &mut Step<'_>, vm: VmId, edit: impl FnOnce(&mut ReplicaRecord)) {
    let Some(replica) = step.state.sites.replicas.get_mut(&vm) else {
        return;
    };
    let before = (replica.role, replica.sending.held_since);
    edit(replica);
    if before != (replica.role, replica.sending.held_since) {
        step.written.roles.entry(vm).or_insert(before.0);
        update_vm(step, vm);
    }
}

/// Announces a VM whose replication record was added, changed or removed.
fn update_vm(step: &mut Step<'_>, id: VmId) {
    if let Some(mut vm) = step.state.vm(id).cloned() {
        vm.awaits_site = step.state.replica(id).is_some_and(|it| {
            !(it.is_owner() || ownership::is_resuming(&vm)) || it.sending.held_since.is_some()
        });
        step.put_vm(vm);
    }
}

/// A time-ordered ID. The state machine has no random numbers, so the site's ID supplies them.
pub(crate) fn fresh_id(step: &mut Step<'_>, site: SiteId) -> Uuid {
    // An odd factor maps distinct counts to distinct values, and changes all bytes.
    const SPREAD: u128 = 0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835;
    step.state.sites.ids += 1;
    let unique = u128::from(step.state.sites.ids).wrapping_mul(SPREAD) ^ site.0.as_u128();
    let [_, _, _, _, _, _, unique @ ..] = unique.to_be_bytes();
    uuid::Builder::from_unix_timestamp_millis(step.at.0, &unique).into_uuid()
}
