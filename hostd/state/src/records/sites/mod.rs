//! The stored sites, replicated VMs and recovery plans.

mod status;

use std::collections::{BTreeMap, BTreeSet};

use api::FaultCode;
use api::condition::Condition;
use api::ids::{
    BackupId, BackupTargetId, HostId, NetworkId, ProjectId, RecoveryPlanId, SiteId, TaskId, VmId,
    VolumeId,
};
use api::names::{Name, Ref};
use api::projects::ObjectKind;
use api::recovery_plans::{RecoveryPlanSpec, RecoveryRun, RecoveryStart};
use api::sites::{KEEP_POINTS_DEFAULT, ProtectionRule, RPO_MINUTES_DEFAULT, ReplicaRole};
use api::units::{Mib, Millis};
use api::users::Secret;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

pub use self::status::{PointRequest, PointStatus, ReplicaStatus, SiteAccess, SiteStatus};
use crate::records::Fault;
use crate::records::backups::Reference;
use crate::records::feature::FLOOR;
use crate::records::table::Record;
use crate::records::{State, Table};

/// Another cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SiteRecord {
    /// Unique ID, which the other site does not share.
    pub id: SiteId,
    /// Name.
    pub name: Name,
    /// This cluster's addresses, as given to the other site.
    pub local_addresses: Vec<String>,
    /// The hash of the other site's token or, until pairing, of the code's secret.
    pub token_hash: String,
    /// The token with which this cluster's hosts reach a repository on another host.
    pub local_token: Secret,
    /// Set by pairing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub peer: Option<SiteAccess>,
    /// An administrator has stopped all communication with the site.
    pub is_paused: bool,
    /// Where the inbound repository is.
    pub storage: SiteStorage,
    /// The points that were lost with a former host, but that standbys still hold.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub lost_points: Vec<BackupId>,
    /// The hidden backup target for this cluster's repository.
    pub inbound: BackupTargetId,
    /// The hidden backup target for the other site's repository. It exists once the site is paired.
    pub outbound: BackupTargetId,
    /// The limit for the inbound repository, and for the standby volumes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub quota: Option<Mib>,
    /// How long a point is kept after the next one arrives.
    pub lock_hours: u32,
    /// The limit for sending, for all hosts together.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bandwidth_mib_per_second: Option<u32>,
    /// The protection rules. References are IDs.
    pub rules: Vec<ProtectionRule>,
    /// This cluster's revision just before it requested the last applied status.
    pub asked_revision: u64,
    /// When that status was applied.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub contact_at: Option<Millis>,
    /// Whether that status reported a prune.
    pub peer_is_pruning: bool,
    /// The cluster level in that status. Absent until this cluster has applied one at level 7.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub peer_level: Option<u32>,
    /// Since when the inbound repository has needed a prune because of its growth.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub outgrown_at: Option<Millis>,
    /// When this cluster was last recovered. Its catalog may lack the points from before then.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) recovered_at: Option<Millis>,
    /// The hosts that have booted since then.
    pub booted: BTreeSet<HostId>,
    /// Why the site does not answer.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub condition: Option<Condition>,
    /// Creation time.
    pub created_at: Millis,
    /// The revision of the last change to the settings.
    pub revision: u64,
}

impl Record for SiteRecord {
    fn id(&self) -> Uuid {
        self.id.0
    }
    fn name(&self) -> &Name {
        &self.name
    }
}

/// Where an inbound repository is, in the subdirectory `sites/ID`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SiteStorage {
    /// On a host's data partition.
    Host(HostId),
    /// At the location of a backup target.
    Target(BackupTargetId),
}

/// This cluster's copy of a replicated VM.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaRecord {
    /// The local VM. A standby's VM does not exist before its first point.
    pub vm: VmId,
    /// The VM's ID at the site that first protected it. Unique for each site.
    pub key: VmId,
    /// The other site.
    pub site: SiteId,
    /// The name to show while the VM does not exist.
    pub name: Name,
    /// The role.
    pub role: ReplicaRole,
    /// When the role began.
    pub role_since: Millis,
    /// The same in [steady time](crate::transitions::clock), from the next tick on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub role_since_steady: Option<Millis>,
    /// The number of failovers. The copy with the higher epoch owns the VM.
    pub epoch: u32,
    /// The recovery point objective.
    pub rpo_minutes: u32,
    /// The number of points to retain.
    pub keep_points: u32,
    /// The VM's entry in the other site's last status.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub peer: Option<ReplicaStatus>,
    /// The backup job that is sending, saving or applying a point.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub job: Option<TaskId>,
    /// When the last attempt failed, which delays the next.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failed_at: Option<Millis>,
    /// Why the last attempt failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub condition: Option<Condition>,
    /// The protected backup with the writes that a failover left behind.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub saved_backup: Option<BackupId>,
    /// What an administrator should check about the VM.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub review: Option<String>,
    /// The other site's ID for the project in the last point. Never look it up.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source_project: Option<ProjectId>,
    /// The objects that an original VM used when it was failed over, with their names at that time.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub former_objects: Vec<(ObjectKind, Reference)>,
    /// The state of the sending side.
    pub sending: Sending,
    /// The state of the receiving side.
    pub receiving: Receiving,
}

impl ReplicaRecord {
    /// A record without points, in the first epoch.
    pub fn new(
        vm: VmId,
        key: VmId,
        site: SiteId,
        name: Name,
        role: ReplicaRole,
        now: Millis,
    ) -> Self {
        Self {
            vm,
            key,
            site,
            name,
            role,
            role_since: now,
            role_since_steady: None,
            epoch: 0,
            rpo_minutes: RPO_MINUTES_DEFAULT,
            keep_points: KEEP_POINTS_DEFAULT,
            peer: None,
            job: None,
            failed_at: None,
            condition: None,
            saved_backup: None,
            review: None,
            source_project: None,
            former_objects: Vec::new(),
            sending: Sending::default(),
            receiving: Receiving::default(),
        }
    }

    /// Whether this is the site that first protected the VM.
    pub(crate) fn is_home(&self) -> bool {
        self.key == self.vm
    }

    /// Whether this site may run the VM.
    pub(crate) fn is_owner(&self) -> bool {
        matches!(self.role, ReplicaRole::Source | ReplicaRole::Recovered)
    }

    /// Whether the other site has deleted the VM, or no longer replicates it.
    pub(crate) fn is_orphan(&self) -> bool {
        self.peer.is_none()
    }

    /// Changes the role, and forgets the failures of the previous one.
    pub(crate) fn set_role(&mut self, role: ReplicaRole, now: Millis) {
        (self.role, self.role_since, self.role_since_steady) = (role, now, None);
        (self.failed_at, self.condition) = (None, None);
    }

    /// Whether no job is running, and none has failed recently.
    pub(crate) fn may_attempt(&self, now: Millis) -> bool {
        const RETRY_MS: u64 = 60_000;
        self.job.is_none()
            && self
                .failed_at
                .is_none_or(|at| now.0.abs_diff(at.0) >= RETRY_MS)
    }
}

/// What a source remembers, until it has become a standby.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sending {
    /// The VM is protected without a rule. Cleared once a rule selects it.
    pub is_reprotected: bool,
    /// Whether to freeze the guest's file systems.
    pub quiesce: bool,
    /// A point was requested or must be repeated, and its job is not queued yet.
    pub sync_requested: bool,
    /// The last job was interrupted. Only the first such job in a row is repeated at once.
    pub was_interrupted: bool,
    /// How long the last successful transfer took.
    pub duration_ms: u64,
    /// When the leader queued the last transfer. Its point has the date of the VM's host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub queued_at: Option<Millis>,
    /// The newest point that was sent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub offered: Option<PointStatus>,
    /// The newest point that the other site has accepted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub confirmed: Option<PointStatus>,
    /// The request that the current job answers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub answering: Option<PointRequest>,
    /// The last run for which the VM was shut down. No run does that twice.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub handover: Option<TaskId>,
    /// Whether to start the VM again if that run is abandoned.
    pub was_running: bool,
    /// The revision of an outage. Starts wait for a status that was requested after it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub held_since: Option<u64>,
    /// The other site took over from the final point, so no write was left behind.
    pub is_clean: bool,
    /// The backup that the role `Saving` is writing or verifying.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub saving: Option<BackupId>,
    /// An administrator has agreed that this copy becomes a standby after a clean handover.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_handed_back: bool,
}

/// What a standby remembers.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Receiving {
    /// The accepted points, in the order of their arrival.
    pub points: Vec<PointRecord>,
    /// The last snapshot that could not be used.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rejected: Option<String>,
    /// The point whose hardware and firmware state the VM has, and that its volumes hold or are
    /// copying.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub applied: Option<BackupId>,
    /// The point that a failover has chosen. Default: the newest.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wanted: Option<BackupId>,
    /// What a planned failover asks of the source.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request: Option<PointRequest>,
    /// The point at which this cluster last took over.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub recovered_from: Option<PointStatus>,
    /// The VM was created as a standby and never failed over, so it holds nothing of its own.
    pub is_placeholder: bool,
    /// The standby VM and its volumes are being deleted, and this record after them.
    pub is_released: bool,
    /// The cluster was recovered from a state that may predate a failover of this standby.
    pub is_unconfirmed: bool,
    /// The former standby VMs on unreachable hosts, each with its generation at that time.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub replaced: Vec<(VmId, u64)>,
    /// The values that the last failover gave the VM instead of the point's, by setting.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub substituted: Option<BTreeMap<String, String>>,
    /// The highest level of the points that failovers have adopted. Absent below level 7.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub adopted_level: Option<u32>,
}

impl Receiving {
    /// The points that have arrived since the VM last became a standby.
    pub fn current_points(&self) -> &[PointRecord] {
        &self.points[self.points.partition_point(|it| it.is_earlier)..]
    }
}

/// A received recovery point.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PointRecord {
    /// The catalog entry.
    pub backup: BackupId,
    /// As offered, but not dated later than its arrival.
    pub status: PointStatus,
    /// The time of arrival by this cluster's clock.
    pub received_at: Millis,
    /// The same in [steady time](crate::transitions::clock). Absent below level 6.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub received_steady: Option<Millis>,
    /// The size of the VM's description in the catalog entry.
    pub contents_bytes: usize,
    /// The objective in minutes, and the number of points to keep, when the point arrived. Absent
    /// below level 8.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) schedule: Option<(u32, u32)>,
    /// The VM has run at this site since, so the point is applied only on request.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_earlier: bool,
}

/// A recovery plan.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlanRecord {
    /// Unique ID.
    pub id: RecoveryPlanId,
    /// The site.
    pub site: SiteId,
    /// The settings. References are IDs.
    pub spec: RecoveryPlanSpec,
    /// The current or last test.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub test: Option<RunRecord>,
    /// The current or last failover or failback.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failover: Option<RunRecord>,
    /// Creation time.
    pub created_at: Millis,
    /// The revision of the last change to the settings.
    pub revision: u64,
    /// When a test before the current one last succeeded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub passed_at: Option<Millis>,
}

impl Record for PlanRecord {
    fn id(&self) -> Uuid {
        self.id.0
    }
    fn name(&self) -> &Name {
        &self.spec.name
    }
}

/// A run of a plan.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunRecord {
    /// The request.
    pub request: RecoveryStart,
    /// The progress and the result.
    pub report: RecoveryRun,
    /// The restore task of each test VM.
    pub restores: BTreeMap<VmId, TaskId>,
    /// The volumes that a test has created.
    pub volumes: Vec<VolumeId>,
    /// The networks that a test has created.
    pub networks: Vec<NetworkId>,
    /// The test's objects are being deleted.
    pub is_cleaning: bool,
    /// The run was ended early, before any of its VMs had failed.
    pub is_interrupted: bool,
    /// The recovered VMs become sources when the run ends.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub reprotects: bool,
}

/// Everything that a cluster stores about other sites.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(crate) struct Tables {
    pub(crate) paired: Table<SiteRecord>,
    pub(crate) replicas: BTreeMap<VmId, ReplicaRecord>,
    /// The records of deleted VMs that may return.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) parked: BTreeMap<VmId, ReplicaRecord>,
    /// The VMs that were restored under their former IDs, until another site has accepted a point.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) rewound: BTreeSet<VmId>,
    pub(crate) plans: Table<PlanRecord>,
    /// How many IDs [`fresh_id`](crate::jobs::sites::fresh_id) has returned.
    pub(crate) ids: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) waits: Option<Waits>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Waits {
    pub(crate) ticked_at: Millis,
    /// The start of each wait, and its length so far.
    pub(crate) elapsed_ms: Vec<(Millis, u64)>,
}

impl State {
    /// A site.
    pub fn site(&self, id: SiteId) -> Option<&SiteRecord> {
        self.sites.paired.get(id.0)
    }

    /// A site by ID or name.
    pub fn site_ref(&self, reference: &Ref) -> Option<&SiteRecord> {
        self.sites.paired.find(reference)
    }

    /// All sites.
    pub fn sites(&self) -> impl Iterator<Item = &SiteRecord> {
        self.sites.paired.iter()
    }

    /// The site that owns a hidden backup target.
    pub fn site_of_target(&self, target: BackupTargetId) -> Option<&SiteRecord> {
        self.sites()
            .find(|it| it.inbound == target || it.outbound == target)
    }

    /// Fails if the target is at a site that is too old to receive this version's points. Its status
    /// and its points are still accepted, so that no VM runs at both sites.
    pub fn check_site_version(&self, target: BackupTargetId) -> Result<(), Fault> {
        let mut sites = self.sites().filter(|it| it.outbound == target);
        match sites.find(|it| it.peer_level.is_some_and(|level| level < FLOOR)) {
            Some(site) => Err(Fault::new(
                FaultCode::NotReady,
                format!("site `{}` runs a version before 0.6.0", site.name),
                "update all hosts of that site",
            )),
            None => Ok(()),
        }
    }

    /// The replication record of a local VM.
    pub fn replica(&self, vm: VmId) -> Option<&ReplicaRecord> {
        self.sites.replicas.get(&vm)
    }

    /// All replicated VMs.
    pub fn replicas(&self) -> impl Iterator<Item = &ReplicaRecord> {
        self.sites.replicas.values()
    }

    /// A recovery plan.
    pub fn recovery_plan(&self, id: RecoveryPlanId) -> Option<&PlanRecord> {
        self.sites.plans.get(id.0)
    }

    /// A recovery plan by ID or name.
    pub fn recovery_plan_ref(&self, reference: &Ref) -> Option<&PlanRecord> {
        self.sites.plans.find(reference)
    }

    /// All recovery plans.
    pub fn recovery_plans(&self) -> impl Iterator<Item = &PlanRecord> {
        self.sites.plans.iter()
    }

    /// The name of a replica's VM, or its name at the other site until the VM exists.
    pub fn replica_name<'a>(&'a self, replica: &'a ReplicaRecord) -> &'a Name {
        self.vm(replica.vm).map_or(&replica.name, |vm| &vm.name)
    }
}

pub(crate) fn replicas_of(state: &State, site: SiteId) -> impl Iterator<Item = &ReplicaRecord> {
    state.replicas().filter(move |it| it.site == site)
}
