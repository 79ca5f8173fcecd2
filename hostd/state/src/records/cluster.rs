//! The progress of operations on the whole cluster: update, shutdown, restore and verification.

use std::collections::{BTreeMap, BTreeSet};

use api::ApiError;
use api::cluster_update::{
    ClusterUpdateHost, ClusterUpdateImage, ClusterUpdateStart, HostUpdatePhase,
    HostUpdatePhase as Phase,
};
use api::ids::{HostId, TaskId, TokenId, UserId, VmId};
use api::shutdown::{ShutdownPhase, ShutdownRequest};
use api::units::Millis;
use api::verification::{Verification, VerificationRequest};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::records::{Fault, HostRecord, State};

/// How long the cluster waits for hosts to power off, and again for all of them to return.
pub const PATIENCE: Millis = Millis(5 * 60 * 1000);

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Update {
    pub(crate) image: ClusterUpdateImage,
    pub(crate) uploaded_to: HostId,
    pub(crate) verdicts: BTreeMap<HostId, Verdict>,
    pub(crate) run: Option<Run>,
}

/// The result of a host's verification of the image.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Verdict {
    /// The host's version. Another version may have other keys and another platform.
    pub(crate) version: String,
    pub(crate) reboot_reason: Option<String>,
    pub(crate) fault: Option<Fault>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Run {
    pub(crate) task: TaskId,
    pub(crate) request: ClusterUpdateStart,
    pub(crate) hosts: Vec<ClusterUpdateHost>,
    /// Whether the VMs of a host that reboots have another host to go to.
    pub(crate) evacuates: bool,
    pub(crate) paused: bool,
    /// The boot in which the current host completed its last phase.
    pub(crate) boot_id: Option<String>,
    /// The number of voters at that time.
    pub(crate) voters: u32,
    /// The start of the current host's maintenance mode, if the update entered it.
    pub(crate) maintenance_since: Option<Millis>,
    pub(crate) ended: bool,
    pub(crate) error: Option<ApiError>,
}

impl Run {
    /// The host whose turn it is.
    pub(crate) fn current(&self) -> Option<&ClusterUpdateHost> {
        self.hosts
            .iter()
            .find(|it| !matches!(it.phase, Phase::Pending | Phase::Updated))
    }

    /// A host that takes part and is unreachable.
    pub(crate) fn absent(&self, state: &State) -> Option<&ClusterUpdateHost> {
        self.hosts
            .iter()
            .find(|it| !state.host(it.id).is_some_and(HostRecord::is_up))
    }

    /// Whether a host in this phase must not act.
    pub(crate) fn holds(&self, state: &State, phase: Phase) -> bool {
        state.is_shutting_down() || (self.paused && phase == Phase::Preparing)
    }
}

/// A shutdown in progress.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Shutdown {
    /// `Idle` only between a cancellation and the [`proceed`](crate::jobs::shutdown::proceed) of
    /// the same command.
    pub(crate) phase: ShutdownPhase,
    pub(crate) since: Millis,
    pub(crate) request: ShutdownRequest,
    /// The VMs to start again.
    pub(crate) vms: BTreeSet<VmId>,
    /// The boot ID of each host that takes part.
    pub(crate) boots: BTreeMap<HostId, Option<String>>,
    pub(crate) released: BTreeMap<HostId, Release>,
    /// Hosts whose autostart waits for the end of the shutdown.
    pub(crate) autostart: BTreeSet<HostId>,
    /// When the current wait began, by the leader's clock.
    pub(crate) waiting_since: Option<Millis>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) power_failure: Option<super::ups::PowerFailure>,
}

/// A host's report that it is ready to power off.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Release {
    pub(crate) boot_id: String,
    pub(crate) warning: Option<String>,
}

/// A restore or recovery that no administrator has confirmed yet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Unconfirmed {
    /// The last revision of the former cluster that this state includes.
    #[serde(default)]
    pub(crate) revision: u64,
    pub(crate) configuration_at: Option<Millis>,
    /// The IDs of the users, tokens and join tokens in the recovered state.
    pub(crate) credentials: BTreeSet<Uuid>,
    /// The names of its snapshots on import sources.
    pub(crate) import_snapshots: BTreeSet<String>,
    /// The images, pools and pool disks that it was deleting.
    pub(crate) deletions: BTreeSet<Uuid>,
    /// Whether the state is from a backup, so that its tokens may have been revoked since.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) suspends_tokens: bool,
}

/// A verification with what its worker needs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VerificationRecord {
    /// What the API shows.
    pub view: Verification,
    /// What to verify.
    pub request: VerificationRequest,
    /// The user for whom the run acts; `None` for the local console.
    pub by: Option<UserId>,
    /// The session or API token whose rights the run has.
    pub token: Option<TokenId>,
    pub(crate) worker: Option<Uuid>,
    pub(crate) sequence: u32,
    pub(crate) report_bytes: usize,
}

impl State {
    pub(crate) fn running_update(&self) -> Option<(&Update, &Run)> {
        let update = self.cluster_update.as_deref()?;
        Some((update, update.run.as_ref().filter(|it| !it.ended)?))
    }

    /// The user whose update is rebooting this host.
    pub(crate) fn update_rebooter(&self, host: HostId) -> Option<String> {
        let (_, run) = self.running_update()?;
        run.current().filter(|it| {
            (it.id, it.phase, it.live) == (host, HostUpdatePhase::Restarting, false)
        })?;
        self.task(run.task)?.user.clone()
    }

    /// Whether the cluster is on its way down, so that no VM and no task may start.
    pub fn is_shutting_down(&self) -> bool {
        (self.shutdown.as_ref()).is_some_and(|it| it.phase != ShutdownPhase::Starting)
    }

    /// Whether expiry and clean-up wait for an administrator to confirm a restore or recovery.
    pub fn awaits_confirmation(&self) -> bool {
        self.unconfirmed_restore.is_some()
    }

    /// Whether this API token or join token waits for the confirmation.
    pub fn is_suspended_token(&self, id: Uuid) -> bool {
        let restore = self.unconfirmed_restore.as_ref();
        restore.is_some_and(|it| it.suspends_tokens && it.credentials.contains(&id))
    }

    /// Whether a snapshot on an import source stays until the confirmation. A VM that the former
    /// cluster has cut over may still need its blocks.
    pub fn keeps_import_snapshot(&self, name: &str) -> bool {
        (self.unconfirmed_restore.as_ref()).is_some_and(|it| it.import_snapshots.contains(name))
    }

    /// Whether the deletion of an image, pool or pool disk waits for the confirmation.
    pub fn delays_deletion(&self, id: Uuid) -> bool {
        (self.unconfirmed_restore.as_ref()).is_some_and(|it| it.deletions.contains(&id))
    }

    /// The running or last verification.
    pub fn verification(&self) -> Option<&VerificationRecord> {
        self.verification.as_deref()
    }
}
