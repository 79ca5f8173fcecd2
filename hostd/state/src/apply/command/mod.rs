//! Every command of the log. A command carries all its IDs, times and random values.
//!
//! A command carries all that deciding needs: fresh ids, the time, random MAC addresses. It is written to the Raft
//! log as JSON, so it may only grow: new variants, and new fields with `#[serde(default, skip_serializing_if = …)]`. `level` keeps what is new
//! from hosts that do not know it.
//!
//! The variants are grouped by subject. A new subject gets one variant that holds an enum from its
//! own module, like [`Command::Backup`]. `dispatch` passes each command to that module.

mod kinds;
mod nested;
pub mod storage;
mod subjects;

use std::net::Ipv4Addr;

use api::balancing::BalancingMode;
use api::hosts::{CpuWeakness, Inventory, NumaNode};
use api::ids::{
    HostId, ImageId, JoinTokenId, NetworkId, PoolId, TaskId, TokenId, UserId, VmId, VolumeId,
};
use api::json::DeserializeTagged;
use api::limits::RateLimits;
use api::migration::VmMigrate;
use api::names::Name;
use api::pci::PciDevice;
use api::placement::Placement;
use api::units::Millis;
use api::users::{Role, Secret, TokenKind};
use serde::Serialize;

use self::storage::StorageChange;
pub use self::subjects::Subject;
use crate::jobs::shutdown::ShutdownChange;
use crate::jobs::shutdown::ups::UpsChange;
use crate::jobs::{backups, cluster_update, imports, sites, verification};
use crate::records::cpu::HostCpu;
use crate::records::hosts::Peer;
use crate::records::intents::Obsolete;
use crate::records::networks::HostNetworkReport;
use crate::records::settings::Renewed;
use crate::records::vms::changes::VmChange;
use crate::records::vms::snapshots::SnapshotAct;
use crate::records::{Fault, Report, VmReport};
use crate::transitions::settings::WebSetting;
use crate::transitions::vms::migration::MigrationReport;
use crate::transitions::{
    access, edits, encryption, history, hosts, identity, memory_tier, moves, networks, pools,
    projects, resource_pools, sdn, templates, tokens, totp,
};

/// Everything that can be asked. The IDs of the objects and tasks that a command creates are fresh.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, DeserializeTagged)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(tag = "command", rename_all = "snake_case")]
#[allow(missing_docs)] // A field is described only if its name and type leave a question.
pub enum Command {
    /// Nothing but `Meta::audit`: for what was refused before it became a command (a failed login, a forbidden call).
    AuditNote,
    /// Starts a cluster verification, or reports on it.
    Verification {
        change: Box<verification::VerificationChange>,
    },
    /// Changes or runs a snapshot or power schedule, or sets a snapshot's lifetime.
    Schedule {
        change: Box<crate::jobs::schedules::ScheduleChange>,
    },
    /// Cancels a running task.
    TaskCancel { task: TaskId },
    /// The host that performs a task reports what it waits for, or that it continues.
    TaskWaits { task: TaskId, why: Option<Fault> },
    /// Renames or reconfigures an object.
    Edit { change: Box<edits::Edit> },

    // Hosts.
    /// Copies the images that only this host stores to another, before the host is removed.
    HostImagesHandOver { host: HostId },
    /// A host says who it is and what it has; at every start of its daemon.
    HostRegister {
        host: HostId,
        /// Its name, unique among hosts.
        name: Name,
        /// The version it runs.
        version: String,
        /// What it has.
        inventory: Inventory,
        /// SHA-256 of its TLS certificate.
        fingerprint: String,
    },
    /// A host says which boot of its kernel this is. A new one means: whatever ran there, ended.
    HostBooted {
        host: HostId,
        /// `/proc/sys/kernel/random/boot_id`.
        boot_id: String,
    },
    /// A host says where other hosts reach it, and by which key they know it; at every start of its daemon, and when its
    /// address changes.
    HostReachable {
        host: HostId,
        /// Where and by what.
        peer: Peer,
    },
    /// A host says which NUMA nodes it has, when others than before.
    HostNuma {
        host: HostId,
        /// None if there is only one.
        nodes: Vec<NumaNode>,
    },
    /// A host says which weaknesses its processor has, when others than before.
    HostWeaknesses {
        host: HostId,
        /// None that its kernel knows if empty.
        weaknesses: Vec<CpuWeakness>,
    },
    /// A host reports what its CPU offers guests.
    HostCpu {
        /// The reporting host.
        host: HostId,
        cpu: HostCpu,
    },
    /// A host says which PCI devices it has, when others than before.
    HostPci {
        host: HostId,
        /// None without an IOMMU.
        devices: Vec<PciDevice>,
    },
    /// A host asks to join: with a valid token it is a member at once, else when it is approved.
    HostJoin {
        host: HostId,
        /// The name it wants.
        name: Name,
        /// The version it runs.
        version: String,
        /// What it has.
        inventory: Inventory,
        /// SHA-256 of the TLS certificate that it has now.
        fingerprint: String,
        /// How other hosts will reach it.
        peer: Peer,
        /// SHA-256 of the random number by which it is known while it joins, hexadecimal.
        claim: Secret,
        /// SHA-256 of a join token, hexadecimal.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        token: Option<Secret>,
    },
    /// Lets a host in that waits for it.
    HostApprove { host: HostId },
    /// Takes a host out of the cluster, or sends one away that waits.
    HostRemove {
        host: HostId,
        /// What is on it is given up if it is silent.
        force: bool,
    },
    /// A token that lets hosts in.
    JoinTokenCreate {
        token: JoinTokenId,
        /// SHA-256 of its secret, hexadecimal.
        hash: Secret,
        /// How many hosts it lets in.
        uses: u32,
        /// When it ends.
        expires_at: Millis,
    },
    /// Ends a join token.
    JoinTokenRevoke { token: JoinTokenId },
    /// The leader has not heard of a host for too long.
    HostSilent { host: HostId },
    /// The leader hears of a silent host again.
    HostHeard { host: HostId },

    /// Gives a host another name.
    HostRename {
        host: HostId,
        /// Unique among hosts.
        name: Name,
    },
    /// Adds, removes or reports on a host's memory tier.
    HostMemoryTier {
        host: HostId,
        change: memory_tier::TierChange,
    },
    /// Says where a host is.
    HostZoneSet {
        host: HostId,
        /// What it shares with others and may fail with them.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        zone: Option<Name>,
    },
    /// An administrator is about to work on a host, or is done with it.
    HostMaintenance {
        host: HostId,
        /// Whether it is in maintenance from now on.
        on: bool,
    },
    /// The leader of a term has found that all leases of a host's VMs are over. Only itself writes this, to its own log.
    HostLost {
        host: HostId,
        /// That term; void in any other.
        term: u64,
    },
    /// Begins or ends a suspension of a host's failover.
    FailoverSuspension {
        change: hosts::suspensions::SuspensionChange,
    },
    /// Begins, advances or cancels a cluster shutdown.
    Shutdown { change: ShutdownChange },
    /// Changes the UPS settings, or reports the power supply.
    Ups { change: UpsChange },
    /// Prepares, starts or advances a rolling update.
    ClusterUpdate {
        change: cluster_update::UpdateChange,
    },

    // Cluster settings.
    /// For the loss of how many hosts at once memory is kept free.
    ReserveSet { hosts: u32 },
    /// By what a host is chosen for something new.
    PlacementSet {
        /// From now on.
        placement: Placement,
    },
    /// Changes a certificate or webhook setting.
    WebSet {
        /// The new value.
        setting: WebSetting,
    },
    /// The leader has seen alerts appear or disappear.
    AlertsObserved {
        changes: history::alerts::AlertChanges,
    },
    /// Changes a threshold, rule, silence or acknowledgement.
    AlertPolicy {
        /// The change.
        change: Box<crate::transitions::alerts::AlertPolicyChange>,
    },
    /// Sets or removes the syslog server.
    SyslogSet {
        /// The new settings.
        settings: Option<api::syslog::SyslogSettings>,
    },
    /// The leader has forwarded audit records to the syslog server.
    SyslogAuditSent {
        /// The revision of the last record.
        through: u64,
    },
    /// Changes a resource pool or its VMs.
    ResourcePool {
        change: resource_pools::ResourcePoolChange,
    },
    /// Sets the load balancing mode.
    BalancingSet {
        /// The new mode.
        mode: BalancingMode,
    },
    /// Sets or removes the cluster's name.
    ClusterNameSet {
        /// The new name.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        name: Option<Name>,
    },
    /// At which address whichever host leads answers, too.
    AddressSet {
        /// None if absent.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        #[cfg_attr(test, schema(value_type = Option<String>))]
        address: Option<Ipv4Addr>,
    },
    /// Clients know the cluster's API by another authority from now on.
    AuthorityRenew { renewed: Renewed },
    /// Resumes expiry and clean-up after a restore or recovery.
    RestoreConfirm,
    /// All hosts understand this much more, and it may be used from now on.
    LevelRaise {
        /// The level, as `level` counts them.
        level: u32,
    },

    // Accounts and projects.
    /// The first administrator.
    Setup {
        user: UserId,
        name: Name,
        /// PHC string.
        password_hash: Secret,
    },
    /// Another user.
    UserCreate {
        user: UserId,
        /// Its name, unique among users.
        name: Name,
        /// What it may do.
        role: Role,
        /// PHC string.
        password_hash: Secret,
    },
    /// Changes a user's role or permissions.
    UserUpdate {
        user: UserId,
        /// The requested changes.
        update: api::users::UserUpdate,
    },
    /// Changes or resets a user's password.
    UserPasswordSet {
        user: UserId,
        /// PHC string.
        password_hash: Secret,
        /// The token with which users change their own password; absent for a reset.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        own_token: Option<TokenId>,
    },
    /// Changes a user's second factor, or uses up a one-time code.
    UserTotp {
        user: UserId,
        change: totp::TotpChange,
    },
    /// Changes an identity provider, or records a sign-in through it.
    IdentityProvider {
        provider: api::ids::IdentityProviderId,
        change: identity::ProviderChange,
    },
    /// Removes a user and its tokens; not the last administrator.
    UserDelete { user: UserId },
    /// A session or API token.
    TokenCreate {
        token: TokenId,
        /// Session or API.
        kind: TokenKind,
        /// What it is for.
        name: Name,
        /// Whose.
        user: UserId,
        /// At most the user's.
        role: Role,
        /// SHA-256 of its secret, hexadecimal: what it is found by.
        hash: Secret,
        /// When it ends.
        expires_at: Millis,
    },
    /// Rotates an API token or changes its settings.
    Token {
        token: TokenId,
        change: tokens::TokenChange,
    },
    /// Ends a token.
    TokenRevoke { token: TokenId },
    /// Changes roles, groups or grants.
    Access { change: access::AccessChange },
    /// Changes projects or the ownership of objects.
    Project { change: projects::ProjectChange },

    // Images.
    /// A record for bytes that will be uploaded.
    ImageCreate {
        image: ImageId,
        /// Fresh id of the upload's task.
        task: TaskId,
        /// The host that was asked: it holds it if no other one is asked for.
        host: HostId,
        spec: api::images::ImageCreate,
    },
    /// Creates an image that its host downloads.
    ImagePull {
        image: ImageId,
        /// Fresh ID of the download's task.
        task: TaskId,
        /// The host that received the request.
        host: HostId,
        spec: api::image_transfers::ImagePull,
        /// The URL without credentials and query.
        source_url: String,
    },
    /// A download matches its checksum.
    ImageDownloaded {
        image: ImageId,
        /// The file's size.
        size_bytes: u64,
        /// The file's SHA-256, in hexadecimal.
        sha256: String,
    },
    /// An upload has stopped, and can be resumed or replaced.
    ImageUploadInterrupted { image: ImageId, fault: Fault },
    /// What became of its bytes.
    ImageObserved {
        image: ImageId,
        report: Report,
        /// With `Ready`, of an image that is not raw: the size of the disk inside.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        virtual_bytes: Option<u64>,
    },
    /// What became of a copy on a host that it was not uploaded to.
    ImageCopied {
        image: ImageId,
        host: HostId,
        report: Report,
    },
    /// An OVA is there, was looked into, and holds this.
    ImageExamined {
        image: ImageId,
        /// What it holds.
        appliance: api::appliances::Appliance,
    },
    /// Wanted gone.
    ImageDelete { image: ImageId, task: TaskId },
    /// Its bytes are gone from a host.
    ImageRemoved {
        image: ImageId,
        /// Which host, if not the one that it was uploaded to.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        host: Option<HostId>,
    },

    // Volumes.
    /// A volume is wanted.
    VolumeCreate {
        volume: VolumeId,
        task: TaskId,
        /// The host that was asked: it holds it if no other one is better.
        host: HostId,
        spec: api::volumes::VolumeCreate,
    },
    /// What became of it.
    VolumeObserved { volume: VolumeId, report: Report },
    /// What there is of one whose files the state may not know, after a cluster has begun anew.
    VolumeSeen {
        volume: VolumeId,
        /// The numbers of all its files but the first.
        overlays: Vec<u32>,
        /// How large it is.
        size: api::units::Mib,
        /// Why the volume must not be used until a user accepts it.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        hold: Option<Fault>,
    },
    /// It is to grow.
    VolumeGrow {
        volume: VolumeId,
        task: TaskId,
        update: api::volumes::VolumeUpdate,
    },
    /// Moves a volume to another pool.
    VolumeMove {
        volume: VolumeId,
        /// The task that tracks the move.
        task: TaskId,
        /// The destination.
        spec: api::volumes::VolumeMove,
    },
    /// Cancels a volume move.
    VolumeMoveCancel { volume: VolumeId },
    /// A host reports on a volume move.
    VolumeMoveObserved {
        volume: VolumeId,
        /// The task of the move.
        task: TaskId,
        report: moves::MoveReport,
    },
    /// It has grown, for its VMs too, or it could not.
    VolumeGrown {
        volume: VolumeId,
        /// To which size.
        size: api::units::Mib,
        /// Why not.
        fault: Option<Fault>,
    },
    /// Wanted gone.
    VolumeDelete { volume: VolumeId, task: TaskId },
    /// Its bytes are gone.
    VolumeRemoved { volume: VolumeId },
    /// A host has removed these layers and saved memories.
    ObsoleteRemoved { removed: Vec<Obsolete> },

    // Pools.
    /// Reports space, sets an overcommit limit, changes LVM disks, or deletes a VM with its volumes.
    Storage { change: StorageChange },
    /// Moves an object to the trash, restores it or purges it.
    Trash {
        change: Box<crate::jobs::trash::TrashChange>,
    },
    /// Creates, changes or reports on a replicated pool.
    Replication {
        pool: PoolId,
        change: Box<pools::replicated::ReplicationChange>,
    },
    /// A shared pool is wanted.
    PoolCreate {
        pool: PoolId,
        task: TaskId,
        spec: api::pools::PoolCreate,
    },
    /// What became of it on a host.
    PoolObserved {
        pool: PoolId,
        host: HostId,
        report: Report,
    },
    /// A host has not reached a pool for long, and others do: VMs that need it go there.
    PoolLost { pool: PoolId, host: HostId },
    /// Like `PoolLost`, but only for these VMs: the I/O of the others still works.
    PoolLostFor {
        pool: PoolId,
        host: HostId,
        vms: Vec<VmId>,
    },
    /// A host has measured a block pool.
    PoolMeasured {
        pool: PoolId,
        /// The measurements.
        status: api::pools::PoolStatus,
    },
    /// Registers a VM from the definition in a pool.
    VmRegister {
        registration: Box<backups::Registration>,
    },
    /// Creates a volume from an existing LUN.
    PoolLunImport {
        pool: PoolId,
        volume: VolumeId,
        task: TaskId,
        /// The host that received the request.
        host: HostId,
        spec: api::pools::LunImport,
    },
    /// How much all disks in it may do together.
    PoolLimit {
        pool: PoolId,
        /// None are no limits.
        limits: RateLimits,
    },
    /// To be given up by all hosts.
    PoolDelete { pool: PoolId, task: TaskId },
    /// A host has given it up.
    PoolRemoved { pool: PoolId, host: HostId },

    // Networks.
    /// Changes security groups, routers, floating IPs or OVN's topology.
    Sdn { change: sdn::SdnChange },
    /// A network is wanted.
    NetworkCreate {
        network: NetworkId,
        task: TaskId,
        spec: api::networks::NetworkCreate,
    },
    /// What became of it on a host.
    NetworkObserved {
        network: NetworkId,
        /// Which host. None in what was written when there was only one.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        host: Option<HostId>,
        report: Report,
    },
    /// Changes a network's DHCP reservations, port forwards or VPN.
    NetworkServiceChange {
        network: NetworkId,
        change: networks::services::ServiceChange,
    },
    /// A host reports its uplinks and addresses.
    HostNetworkObserved {
        host: HostId,
        report: HostNetworkReport,
    },
    /// Wanted gone.
    NetworkDelete { network: NetworkId, task: TaskId },
    /// Its links are gone from a host.
    NetworkRemoved {
        network: NetworkId,
        /// Which host. None in what was written when there was only one.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        host: Option<HostId>,
    },

    // VMs and their sources.
    /// A VM, stopped.
    VmCreate {
        vm: VmId,
        /// The host that was asked: it has it if no other one is better.
        host: HostId,
        spec: api::vms::VmCreate,
        /// A random unicast MAC address per NIC, in order; used where the NIC asks for none.
        macs: Vec<String>,
    },
    /// A VM of what an OVA holds, stopped, and a volume for each of its disks.
    VmImport {
        vm: VmId,
        /// The host that was asked: it has it if no other one is better.
        host: HostId,
        /// The OVA.
        image: ImageId,
        spec: api::appliances::VmImport,
        /// A fresh volume and a fresh task for each of its disks, in order.
        volumes: Vec<(VolumeId, TaskId)>,
        /// A random unicast MAC address per NIC, in order.
        macs: Vec<String>,
        /// A fresh image and a fresh task for each CD-ROM drive, in order.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        isos: Vec<(ImageId, TaskId)>,
    },
    /// A disk image has arrived, and its host has detected the format.
    ImageDetected {
        image: ImageId,
        format: api::images::ImageFormat,
        /// The disk's size.
        virtual_bytes: u64,
    },
    /// A VM like another one, stopped, and a volume for each disk that this one writes to.
    VmClone {
        vm: VmId,
        /// The other one.
        of: VmId,
        spec: api::vms::VmClone,
        /// A fresh volume and a fresh task for each of those disks, in order.
        volumes: Vec<(VolumeId, TaskId)>,
        /// A random unicast MAC address per NIC, in order.
        macs: Vec<String>,
    },
    /// Creates, deploys, renames or deletes a template.
    Template {
        template: api::ids::TemplateId,
        change: templates::TemplateChange,
    },
    /// Changes VM backups, their targets or their schedules.
    Backup { change: Box<backups::BackupChange> },
    /// Changes sites, replicated VMs or recovery plans.
    Site { change: Box<sites::SiteChange> },
    /// Changes cluster keys, key labels or encryption policies.
    Encryption {
        change: encryption::EncryptionChange,
    },
    /// Changes import sources or plans.
    Import { change: Box<imports::ImportChange> },
    /// Replaces or removes a VM's cloud-init settings.
    VmCloudInitSet {
        vm: VmId,
        /// The new settings.
        config: Option<api::cloud_init::CloudInit>,
    },
    /// Deletes a VM's Windows answer file.
    VmAnswerFileDelete { vm: VmId },
    /// Changes a stopped VM.
    VmUpdate {
        vm: VmId,
        update: api::vms::VmUpdate,
        /// A random unicast MAC address per NIC of the update, in order.
        macs: Vec<String>,
    },
    /// Puts a disc into a drive of a VM, or takes out what is in it.
    VmMediumSet {
        vm: VmId,
        /// Which drive, from 0 on.
        drive: u8,
        /// What shall be in it.
        spec: api::vms::CdromSpec,
    },
    /// Gives a VM that is down to another host.
    VmMove {
        vm: VmId,
        /// The host that was asked.
        host: HostId,
        spec: api::vms::VmMove,
    },
    /// Starts a live migration.
    VmMigrate {
        vm: VmId,
        /// The task to create.
        task: TaskId,
        /// The destination and the bandwidth limit.
        spec: VmMigrate,
    },
    /// Cancels a live migration before its switch-over.
    VmMigrateCancel { vm: VmId },
    /// A host's report about a live migration.
    VmMigrationObserved {
        vm: VmId,
        /// The migration's task.
        task: TaskId,
        /// What happened.
        report: MigrationReport,
    },
    /// Wanted up, under a new generation.
    VmStart {
        vm: VmId,
        task: TaskId,
        /// Also from the memory that is kept free for the loss of a host.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        from_reserve: bool,
    },
    /// Wanted down: the power button, and the end of its process once `deadline` is over.
    VmStop {
        vm: VmId,
        task: TaskId,
        /// Until then the guest may take its time.
        deadline: Millis,
    },
    /// Asks the guest to shut down, and fails if it does not. Never powers the VM off.
    VmShutDown {
        vm: VmId,
        task: TaskId,
        /// Start the VM again afterwards.
        restart: bool,
    },
    /// Wanted on disk, to go on from there later.
    VmSuspend { vm: VmId, task: TaskId },
    /// Wanted down now; of a suspended one its state is dropped.
    VmKill { vm: VmId, task: TaskId },
    /// Wanted down as by `VmStop`, then up again.
    VmReboot {
        vm: VmId,
        task: TaskId,
        /// Until then the guest may take its time.
        deadline: Millis,
    },
    /// Wanted gone; only when stopped.
    VmDelete { vm: VmId, task: TaskId },
    /// What its host observed, under the generation it was given. An older generation is void.
    VmObserved {
        vm: VmId,
        /// The generation observed.
        generation: u64,
        /// What was observed.
        report: VmReport,
    },
    /// A VM has another host, and does surely not run any more on the one that it was taken from.
    VmLetGo {
        vm: VmId,
        /// Where it was.
        host: HostId,
    },
    /// Nothing of it is left on its host.
    VmRemoved { vm: VmId },
    /// One disk or NIC more or less, also while it runs.
    VmPlug {
        vm: VmId,
        task: TaskId,
        change: VmChange,
    },
    /// What became of it on the host, under the generation it was given.
    VmPlugged {
        vm: VmId,
        /// The generation it is about.
        generation: u64,
        /// The task of the change.
        task: TaskId,
        /// Why not.
        fault: Option<Fault>,
    },
    /// A snapshot is to be taken, gone back to, or deleted.
    VmSnapshot {
        vm: VmId,
        task: TaskId,
        /// What is to be done.
        act: SnapshotAct,
        /// The snapshot.
        name: Name,
        /// If one is taken of a VM that runs: with its memory.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        memory: bool,
        /// If one is taken of a running VM: without freezing the guest's file systems.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        skip_freeze: bool,
    },
    /// What became of it on the VM's host.
    VmSnapshotObserved {
        vm: VmId,
        task: TaskId,
        report: Report,
        /// Its guest's file systems stood still.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        held: bool,
    },
}
