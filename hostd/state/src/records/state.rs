//! [`State`]: all tables, their derived indexes, and lookups.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use api::balancing::BalancingMode;
use api::ids::{
    HostId, ImageId, JoinTokenId, NetworkId, PoolId, TaskId, TokenId, UserId, VmId, VolumeId,
};
use api::names::{Name, Ref};
use api::placement::Placement;
use api::tasks::Task;
use api::units::Millis;
use api::users::AuditRecord;
use serde::{Deserialize, Serialize};

use crate::records::access::{self, ProjectRecord};
use crate::records::alerts::AlertPolicy;
use crate::records::clock::Clock;
use crate::records::cluster::{self, Shutdown, Unconfirmed, VerificationRecord};
use crate::records::history::History;
use crate::records::hosts::{Applicant, JoinTokenRecord, Suspensions};
use crate::records::intents::Intents;
use crate::records::networks::{self, HostNetworkReport};
use crate::records::parts::{Counted, Counters};
use crate::records::resource_pools::ResourcePoolRecord;
use crate::records::retries::RequestRecord;
use crate::records::schedules::ActionSchedule;
use crate::records::settings::{self, Renewed};
use crate::records::usage::Usage;
use crate::records::users::{ProviderRecord, TokenRecord, UserRecord};
use crate::records::{
    HostRecord, ImageRecord, NetworkRecord, PoolRecord, Table, VmRecord, VolumeRecord, audit,
    backups, encryption, imports, sites, space, survey, tasks, templates, trash,
};

/// More than any cluster counts: commands, or runs of one VM.
pub(crate) const LEAP: u64 = 1 << 32;

/// Everything the cluster agreed on, up to a revision.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct State {
    pub(crate) revision: u64,
    /// See `level`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) raised_to: u32,
    /// See `clock`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) clock: Option<Clock>,
    /// See `reserve`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) reserved_hosts: Option<u32>,
    /// See `networks::uplinks`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) host_networks: Counted<BTreeMap<HostId, HostNetworkReport>>,
    /// See `hosts::suspensions`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) failover_suspensions: Suspensions,
    /// See `shutdown`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) shutdown: Option<Shutdown>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) ups: super::ups::UpsSettings,
    /// See `confirmation`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) unconfirmed_restore: Option<Unconfirmed>,
    /// See `cluster_update`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) cluster_update: Option<Box<cluster::Update>>,
    /// See `placement`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) placement: Placement,
    /// See `balancing`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) balancing: BalancingMode,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) web: settings::WebSettings,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) syslog: settings::Forwarding,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) alert_policy: AlertPolicy,
    /// See `address`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) address: Option<Ipv4Addr>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) cluster_name: Option<Name>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) authority: Option<Renewed>,
    pub(crate) hosts: Table<HostRecord>,
    /// Hosts that asked to join and wait.
    #[serde(default, skip_serializing_if = "Table::is_empty")]
    pub(crate) applicants: Table<Applicant>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) join_tokens: BTreeMap<JoinTokenId, JoinTokenRecord>,
    /// Who admitted the hosts that have not finished joining. See `joining::creators`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) admitted_by: BTreeMap<HostId, UserId>,
    pub(crate) users: Table<UserRecord>,
    pub(crate) tokens: BTreeMap<TokenId, TokenRecord>,
    #[serde(default, skip_serializing_if = "Table::is_empty")]
    pub(crate) identity_providers: Table<ProviderRecord>,
    #[serde(default, skip_serializing_if = "Table::is_empty")]
    pub(crate) projects: Table<ProjectRecord>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) access: access::Tables,
    pub(crate) images: Table<ImageRecord>,
    #[serde(default, skip_serializing_if = "Table::is_empty")]
    pub(crate) pools: Table<PoolRecord>,
    #[serde(default, skip_serializing_if = "Table::is_empty")]
    pub(crate) resource_pools: Table<ResourcePoolRecord>,
    pub(crate) volumes: Table<VolumeRecord>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) intents: Counted<Intents>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) trash: Counted<trash::Tables>,
    pub(crate) networks: Table<NetworkRecord>,
    pub(crate) vms: Table<VmRecord>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) sdn: networks::Tables,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) templates: Counted<templates::Tables>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) backups: Counted<backups::Tables>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) schedules: BTreeMap<api::ids::ScheduleId, ActionSchedule>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) imports: Counted<imports::Tables>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) sites: Counted<sites::Tables>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) space: Counted<space::Tables>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) survey: Counted<survey::Tables>,
    /// The volumes that outlive a deleted VM, and may still hold its stored definition, each
    /// with that VM and its last generation.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) left_by: BTreeMap<VolumeId, (VmId, u64)>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) encryption: Counted<encryption::Tables>,
    pub(crate) tasks: BTreeMap<TaskId, Task>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) jobs: BTreeMap<TaskId, tasks::Job>,
    /// By the revision that wrote them, oldest first.
    pub(crate) audit: BTreeMap<u64, AuditRecord>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) verification: Option<Box<VerificationRecord>>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub(crate) history: History,
    /// Answered requests with an idempotency key, by revision.
    pub(crate) requests: BTreeMap<u64, RequestRecord>,

    /// Who uses what: derived from `vms` and `volumes`.
    #[serde(skip)]
    pub(crate) usage: Usage,
    #[serde(skip)]
    pub(crate) counters: Counters,
    /// Tokens by the hash of their secret: derived.
    #[serde(skip)]
    pub(crate) token_hashes: BTreeMap<String, TokenId>,
    /// Audit records by class and actor: derived.
    #[serde(skip)]
    pub(crate) audit_index: audit::Index,
    /// Requests by user and key: derived.
    #[serde(skip)]
    pub(crate) request_keys: BTreeMap<(Option<UserId>, String), u64>,
}

impl State {
    /// The revision of the last command applied, refused ones included.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// A VM.
    pub fn vm(&self, id: VmId) -> Option<&VmRecord> {
        self.vms.get(id.0)
    }

    /// A VM by id or name.
    pub fn vm_ref(&self, reference: &Ref) -> Option<&VmRecord> {
        self.vms.find(reference)
    }

    /// All VMs, including those in the trash. See [`Self::live_vms`].
    pub fn vms(&self) -> impl DoubleEndedIterator<Item = &VmRecord> {
        self.vms.iter()
    }

    /// The VM whose snapshots keep a detached volume.
    pub fn retainer(&self, volume: VolumeId) -> Option<&VmRecord> {
        (self.vm(self.sole_user(volume)?)).filter(|it| it.retained().contains(&volume))
    }

    /// The VMs that have the volume.
    pub fn vms_with_volume(&self, volume: VolumeId) -> impl Iterator<Item = &VmRecord> {
        let users = self.usage.volumes.get(&volume).into_iter().flatten();
        users.filter_map(|vm| self.vm(*vm))
    }

    /// The only VM that has the volume. Replication never writes to a shared volume.
    pub(crate) fn sole_user(&self, volume: VolumeId) -> Option<VmId> {
        let users = self.usage.volumes.get(&volume)?;
        users.first().copied().filter(|_| users.len() == 1)
    }

    /// A volume.
    pub fn volume(&self, id: VolumeId) -> Option<&VolumeRecord> {
        self.volumes.get(id.0)
    }

    /// A volume by id or name.
    pub fn volume_ref(&self, reference: &Ref) -> Option<&VolumeRecord> {
        self.volumes.find(reference)
    }

    /// All volumes, including those in the trash.
    pub fn volumes(&self) -> impl DoubleEndedIterator<Item = &VolumeRecord> {
        self.volumes.iter()
    }

    /// A shared pool.
    pub fn pool(&self, id: PoolId) -> Option<&PoolRecord> {
        self.pools.get(id.0)
    }

    /// A shared pool by id or name.
    pub fn pool_ref(&self, reference: &Ref) -> Option<&PoolRecord> {
        self.pools.find(reference)
    }

    /// All shared pools.
    pub fn pools(&self) -> impl DoubleEndedIterator<Item = &PoolRecord> {
        self.pools.iter()
    }

    /// A network.
    pub fn network(&self, id: NetworkId) -> Option<&NetworkRecord> {
        self.networks.get(id.0)
    }

    /// A network by id or name.
    pub fn network_ref(&self, reference: &Ref) -> Option<&NetworkRecord> {
        self.networks.find(reference)
    }

    /// All networks.
    pub fn networks(&self) -> impl DoubleEndedIterator<Item = &NetworkRecord> {
        self.networks.iter()
    }

    /// An image.
    pub fn image(&self, id: ImageId) -> Option<&ImageRecord> {
        self.images.get(id.0)
    }

    /// An image by id or name.
    pub fn image_ref(&self, reference: &Ref) -> Option<&ImageRecord> {
        self.images.find(reference)
    }

    /// All images, including those in the trash.
    pub fn images(&self) -> impl DoubleEndedIterator<Item = &ImageRecord> {
        self.images.iter()
    }

    /// A host.
    pub fn host(&self, id: HostId) -> Option<&HostRecord> {
        self.hosts.get(id.0)
    }

    /// A host by id or name.
    pub fn host_ref(&self, reference: &Ref) -> Option<&HostRecord> {
        self.hosts.find(reference)
    }

    /// All hosts.
    pub fn hosts(&self) -> impl DoubleEndedIterator<Item = &HostRecord> {
        self.hosts.iter()
    }

    /// A host that waits for approval.
    pub fn applicant(&self, id: HostId) -> Option<&Applicant> {
        self.applicants.get(id.0)
    }

    /// A host that waits for approval, by id or name.
    pub fn applicant_ref(&self, reference: &Ref) -> Option<&Applicant> {
        self.applicants.find(reference)
    }

    /// All hosts that wait for approval.
    pub fn applicants(&self) -> impl DoubleEndedIterator<Item = &Applicant> {
        self.applicants.iter()
    }

    /// All join tokens, used and ended ones that are not swept yet included.
    pub fn join_tokens(&self) -> impl DoubleEndedIterator<Item = &JoinTokenRecord> {
        self.join_tokens.values()
    }

    /// A user.
    pub fn user(&self, id: UserId) -> Option<&UserRecord> {
        self.users.get(id.0)
    }

    /// A user by name: signing in.
    pub fn user_named(&self, name: &Name) -> Option<&UserRecord> {
        self.users.named(name)
    }

    /// A user by id or name.
    pub fn user_ref(&self, reference: &Ref) -> Option<&UserRecord> {
        self.users.find(reference)
    }

    /// All users.
    pub fn users(&self) -> impl DoubleEndedIterator<Item = &UserRecord> {
        self.users.iter()
    }

    /// An administrator exists.
    pub fn setup_done(&self) -> bool {
        !self.users.is_empty()
    }

    /// A token.
    pub fn token(&self, id: TokenId) -> Option<&TokenRecord> {
        self.tokens.get(&id)
    }

    /// The living token whose secret has this hash, and its user.
    pub fn token_by_hash(&self, hash: &str, now: Millis) -> Option<(&TokenRecord, &UserRecord)> {
        let token = self.tokens.get(self.token_hashes.get(hash)?)?;
        let user = self.user(token.user)?;
        (now < token.secret_expiry(hash)? && !token.is_postdated(now)).then_some((token, user))
    }

    /// All tokens, expired ones that are not swept yet included.
    pub fn tokens(&self) -> impl DoubleEndedIterator<Item = &TokenRecord> {
        self.tokens.values()
    }

    /// A task.
    pub fn task(&self, id: TaskId) -> Option<&Task> {
        self.tasks.get(&id)
    }

    /// All tasks that are remembered.
    pub fn tasks(&self) -> impl DoubleEndedIterator<Item = &Task> {
        self.tasks.values()
    }

    /// The audit trail that is remembered, oldest first.
    pub fn audit(&self) -> impl DoubleEndedIterator<Item = &AuditRecord> {
        self.audit.values()
    }
}

/// Nothing was raised yet.
fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}
