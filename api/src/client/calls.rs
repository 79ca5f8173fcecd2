//! One method per endpoint, of the same name.

use std::fmt::Display;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::stream;
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Frame;
use hyper::header;
use tokio::io::{AsyncRead, AsyncReadExt};

use serde::de::DeserializeOwned;

use super::connection::whole;
use super::{Client, ClientError, finish, uri};
use crate::access::{
    ActionInfo, EffectiveAccess, Grant, GrantCreate, Group, GroupSpec, RoleDefinition, RoleSpec,
};
use crate::affinity::ZoneSet;
use crate::appliances::{VmImport, VmImportPreview};
use crate::backup_exports::{BackupExport, BackupExportCreate, BackupExportCreated};
use crate::backup_schedules::{BackupSchedule, BackupScheduleRun, BackupScheduleSpec};
use crate::backup_targets::{BackupTarget, BackupTargetCreate, BackupTargetUpdate};
use crate::backups::{VmBackup, VmBackupCreate, VmBackupUpdate, VmRestore, VmRestoreStarted};
use crate::balancing::{Balancing, BalancingSet};
use crate::boot::{HostBoot, HostRecoveryKey};
use crate::certificates::{Certificate, CertificateNamesSet, SiteCertificateSet};
use crate::cloud_init::CloudInit;
use crate::endpoints::{self as table, Accepted, Info, List, Removal, WAIT_SECONDS_MAX};
use crate::error::ApiError;
use crate::exports::{Export, VolumeExport};
use crate::failover::{HostLoss, Reserve, ReserveSet};
use crate::guests::{
    GuestAgent, GuestExecStatus, GuestFreeze, GuestFreezeCount, GuestPasswordSet, GuestSshKeys,
    GuestSshKeysUpdate,
};
use crate::host_network::{HostNetwork, HostNetworkSet};
use crate::host_options::{HostClock, HostOptions};
use crate::hosts::{Host, HostRename, HostUpdate, MaintenanceSet};
use crate::identity::{IdentityProvider, IdentityProviderSpec, ProviderTest};
use crate::ids::{TaskId, TokenId};
use crate::image_transfers::{ImagePull, UploadStatus};
use crate::images::{Image, ImageCreate};
use crate::install::{InstallRequest, InstallStatus};
use crate::joining::{
    AuthorityRenewed, HostRemoved, JoinAnswer, JoinRequest, JoinStart, JoinStatus, JoinToken,
    JoinTokenCreate, JoinTokenCreated,
};
use crate::migration::{EvacuationPlan, MigrationPlan, VmMigrate};
use crate::monitoring::{Alert, History, StorageCapacity, Webhook, WebhookSet};
use crate::network_services::{
    PortForward, Reservation, Vpn, VpnClientCreate, VpnClientCreated, VpnSet,
};
use crate::networks::{Network, NetworkCreate, NicNetworkSet};
use crate::pci::{PciAddress, PciSpec};
use crate::placement::{ClusterAddress, ClusterAddressSet, PlacementSet};
use crate::pools::{HostDisk, LunImport, Pool, PoolCreate, PoolUpdate};
use crate::projects::{Project, ProjectMove, ProjectSpec, SharingSet};
use crate::recovery::{Founded, Recovery, RestoreHead};
use crate::resource_pools::{ResourcePool, ResourcePoolSpec, VmResourcePoolSet};
use crate::routers::{
    FloatingIp, FloatingIpCreate, FloatingIpUpdate, OverlayStatus, Router, RouterSpec,
};
use crate::security_groups::{NicSecurity, NicSecuritySpec, SecurityGroup, SecurityGroupSpec};
use crate::sign_in::{
    DevicePoll, DeviceSignIn, DeviceStatus, RecoveryCodes, SignInProvider, TotpConfirm,
    TotpDisable, TotpEnroll, TotpKey,
};
use crate::snapshots::SnapshotCreate;
use crate::syslog::{Syslog, SyslogSettings};
use crate::system::{Health, LogLine, NetworkSettings, PowerRequest, System};
use crate::tasks::{Task, TaskPhase};
use crate::templates::{
    Template, TemplateCreate, TemplateDeploy, TemplateDeployed, TemplateUpdate,
};
use crate::users::{
    AuditRecord, PasswordChange, PasswordReset, SetupRequest, SetupStatus, Token, TokenCreate,
    TokenCreated, TokenUpdate, User, UserCreate, UserUpdate,
};
use crate::vms::{
    Can, CdromSpec, DiskSpec, DiskUpdate, MemorySet, MemoryTarget, NicSpec, NicUpdate, VcpusSet,
    Vm, VmClone, VmCreate, VmMade, VmMove, VmRenewed, VmUpdate,
};
use crate::volumes::{Volume, VolumeCreate, VolumeMove, VolumeUpdate};

/// Bytes read from an upload's source at once.
const CHUNK_LEN: usize = 256 * 1024;

/// Called after each chunk of an upload with the bytes sent so far.
pub type UploadProgress = Box<dyn FnMut(u64) + Send>;

macro_rules! calls {
    ($(
        $name:ident($($param:ident),*) $(body $body:ty)? => $reply:ty;
    )+) => {
        impl Client {
            $(
                #[doc = concat!("The endpoint `", stringify!($name), "` of [`crate::endpoints`].")]
                pub async fn $name(&self $(, $param: impl Display + Sync)* $(, body: &$body)?) -> Result<$reply, ClientError> {
                    calls!(@call self, $name, [$(&$param),*], $(body as &$body)?)
                }
            )+
        }
    };
    (@call $self:ident, $name:ident, $path:expr, ) => {
        $self.call(&table::$name, &$path, &[], &()).await
    };
    (@call $self:ident, $name:ident, $path:expr, $body:expr) => {
        $self.call(&table::$name, &$path, &[], $body).await
    };
}

calls! {
    health_get() => Health;
    openapi_get() => String;
    metrics_get() => String;
    setup_get() => SetupStatus;
    setup_create() body SetupRequest => User;
    sign_in_provider_list() => List<SignInProvider>;
    oidc_device_start(provider) => DeviceSignIn;
    oidc_device_poll(provider) body DevicePoll => DeviceStatus;
    session_delete() => ();
    session_actions() => List<Can>;
    vm_actions(vm) => List<Can>;
    host_actions(host) => List<Can>;
    volume_actions(volume) => List<Can>;
    image_actions(image) => List<Can>;
    pool_actions(pool) => List<Can>;
    network_actions(network) => List<Can>;
    user_actions(user) => List<Can>;
    host_logs(host) => List<LogLine>;
    capacity_list() => List<StorageCapacity>;
    alert_list() => List<Alert>;
    webhook_get() => Webhook;
    webhook_set() body WebhookSet => Webhook;
    webhook_delete() => ();
    webhook_test() => ();
    syslog_get() => Syslog;
    syslog_set() body SyslogSettings => SyslogSettings;
    syslog_delete() => ();
    certificate_get() => Certificate;
    certificate_ca_get() => String;
    certificate_names_set() body CertificateNamesSet => Certificate;
    certificate_site_set() body SiteCertificateSet => Certificate;
    certificate_site_delete() => Certificate;
    token_list() => List<Token>;
    token_create() body TokenCreate => TokenCreated;
    token_update(token) body TokenUpdate => Token;
    token_rotate(token) => TokenCreated;
    user_list() => List<User>;
    user_create() body UserCreate => User;
    user_get(user) => User;
    user_current() => User;
    user_update(user) body UserUpdate => User;
    password_change() body PasswordChange => ();
    user_password_reset(user) body PasswordReset => ();
    totp_enroll() body TotpEnroll => TotpKey;
    totp_confirm() body TotpConfirm => RecoveryCodes;
    totp_disable() body TotpDisable => ();
    user_totp_reset(user) => ();
    identity_provider_list() => List<IdentityProvider>;
    identity_provider_create() body IdentityProviderSpec => IdentityProvider;
    identity_provider_get(provider) => IdentityProvider;
    identity_provider_update(provider) body IdentityProviderSpec => IdentityProvider;
    identity_provider_test(provider) => ProviderTest;
    identity_provider_delete(provider) => ();
    user_delete(user) => ();
    project_list() => List<Project>;
    project_get(project) => Project;
    project_create() body ProjectSpec => Project;
    project_update(project) body ProjectSpec => Project;
    project_delete(project) => ();
    project_move(project) body ProjectMove => Project;
    image_sharing_set(image) body SharingSet => ();
    network_sharing_set(network) body SharingSet => ();
    template_sharing_set(template) body SharingSet => ();
    session_access() => EffectiveAccess;
    action_list() => List<ActionInfo>;
    role_list() => List<RoleDefinition>;
    role_get(role) => RoleDefinition;
    role_create() body RoleSpec => RoleDefinition;
    role_update(role) body RoleSpec => RoleDefinition;
    role_delete(role) => ();
    group_list() => List<Group>;
    group_get(group) => Group;
    group_create() body GroupSpec => Group;
    group_update(group) body GroupSpec => Group;
    group_delete(group) => ();
    grant_list() => List<Grant>;
    grant_create() body GrantCreate => Grant;
    grant_delete(grant) => ();
    host_list() => List<Host>;
    host_get(host) => Host;
    host_approve(host) => Host;
    host_maintenance_set(host) body MaintenanceSet => Host;
    host_rename(host) body HostRename => Host;
    host_options_get(host) => HostOptions;
    host_options_set(host) body HostOptions => HostOptions;
    host_clock_get(host) => HostClock;
    host_zone_set(host) body ZoneSet => Host;
    host_loss_get(host) => HostLoss;
    host_evacuation_plan(host) => EvacuationPlan;
    reserve_get() => Reserve;
    reserve_set() body ReserveSet => Reserve;
    placement_get() => PlacementSet;
    placement_set() body PlacementSet => PlacementSet;
    balancing_get() => Balancing;
    balancing_set() body BalancingSet => BalancingSet;
    authority_renew() => AuthorityRenewed;
    address_get() => ClusterAddress;
    address_set() body ClusterAddressSet => ClusterAddress;
    host_boot_get(host) => HostBoot;
    host_rollback(host) => HostUpdate;
    host_recovery_key(host) => HostRecoveryKey;
    host_tpm_suspend(host) => HostBoot;
    host_power(host) body PowerRequest => ();
    host_join() body JoinRequest => JoinAnswer;
    join_token_list() => List<JoinToken>;
    join_token_create() body JoinTokenCreate => JoinTokenCreated;
    join_token_delete(token) => ();
    image_list() => List<Image>;
    image_get(image) => Image;
    image_pull() body ImagePull => Accepted<Image>;
    image_upload_get(image) => UploadStatus;
    image_create() body ImageCreate => Accepted<Image>;
    vm_import(image) body VmImport => VmMade;
    vm_import_preview(image) body VmImport => VmImportPreview;
    image_delete(image) => Removal;
    template_list() => List<Template>;
    template_get(template) => Template;
    template_create() body TemplateCreate => Accepted<Template>;
    template_update(template) body TemplateUpdate => Template;
    template_deploy(template) body TemplateDeploy => TemplateDeployed;
    template_delete(template) => ();
    backup_target_list() => List<BackupTarget>;
    backup_target_get(target) => BackupTarget;
    backup_target_create() body BackupTargetCreate => Accepted<BackupTarget>;
    backup_target_update(target) body BackupTargetUpdate => Accepted<BackupTarget>;
    backup_target_rescan(target) => Accepted<BackupTarget>;
    backup_target_prune(target) => Accepted<BackupTarget>;
    backup_target_delete(target) => ();
    vm_backup_list() => List<VmBackup>;
    vm_backup_get(backup) => VmBackup;
    vm_backup_create() body VmBackupCreate => Accepted<VmBackup>;
    vm_backup_update(backup) body VmBackupUpdate => VmBackup;
    vm_backup_verify(backup) => Accepted<VmBackup>;
    vm_backup_restore(backup) body VmRestore => VmRestoreStarted;
    vm_backup_delete(backup) => Removal;
    backup_schedule_list() => List<BackupSchedule>;
    backup_schedule_get(schedule) => BackupSchedule;
    backup_schedule_create() body BackupScheduleSpec => BackupSchedule;
    backup_schedule_update(schedule) body BackupScheduleSpec => BackupSchedule;
    backup_schedule_run(schedule) => BackupScheduleRun;
    backup_schedule_delete(schedule) => ();
    task_cancel(task) => Task;
    volume_list() => List<Volume>;
    volume_get(volume) => Volume;
    volume_create() body VolumeCreate => Accepted<Volume>;
    volume_update(volume) body VolumeUpdate => Accepted<Volume>;
    volume_move(volume) body VolumeMove => Accepted<Volume>;
    volume_move_cancel(volume) => Volume;
    volume_delete(volume) => Removal;
    vm_export(vm) => Export;
    volume_export(volume) body VolumeExport => Export;
    export_get(host, export) => Export;
    export_delete(host, export) => ();
    backup_export_list(vm) => List<BackupExport>;
    backup_export_create(vm) body BackupExportCreate => BackupExportCreated;
    backup_export_delete(vm, export) => ();
    pool_list() => List<Pool>;
    pool_get(pool) => Pool;
    pool_create() body PoolCreate => Accepted<Pool>;
    pool_lun_import(pool) body LunImport => Accepted<Volume>;
    host_disk_list(host) => List<HostDisk>;
    pool_delete(pool) => Removal;
    pool_update(pool) body PoolUpdate => Pool;
    resource_pool_list() => List<ResourcePool>;
    resource_pool_get(resource_pool) => ResourcePool;
    resource_pool_create() body ResourcePoolSpec => ResourcePool;
    resource_pool_update(resource_pool) body ResourcePoolSpec => ResourcePool;
    resource_pool_delete(resource_pool) => ();
    vm_resource_pool_set(vm) body VmResourcePoolSet => Vm;
    security_group_list() => List<SecurityGroup>;
    security_group_get(group) => SecurityGroup;
    security_group_create() body SecurityGroupSpec => SecurityGroup;
    security_group_update(group) body SecurityGroupSpec => SecurityGroup;
    security_group_delete(group) => ();
    vm_nic_security_set(vm, mac) body NicSecuritySpec => NicSecurity;
    overlay_get() => OverlayStatus;
    router_list() => List<Router>;
    router_get(router) => Router;
    router_create() body RouterSpec => Router;
    router_update(router) body RouterSpec => Router;
    router_delete(router) => ();
    floating_ip_list() => List<FloatingIp>;
    floating_ip_get(address) => FloatingIp;
    floating_ip_create() body FloatingIpCreate => FloatingIp;
    floating_ip_update(address) body FloatingIpUpdate => FloatingIp;
    floating_ip_delete(address) => ();
    network_list() => List<Network>;
    network_get(network) => Network;
    network_create() body NetworkCreate => Accepted<Network>;
    network_reservation_list(network) => List<Reservation>;
    network_reservation_create(network) body Reservation => Reservation;
    network_reservation_delete(network, mac) => ();
    network_forward_list(network) => List<PortForward>;
    network_forward_create(network) body PortForward => PortForward;
    network_forward_delete(network, forward) => ();
    network_vpn_get(network) => Vpn;
    network_vpn_set(network) body VpnSet => Vpn;
    network_vpn_delete(network) => ();
    network_vpn_client_create(network) body VpnClientCreate => VpnClientCreated;
    network_vpn_client_delete(network, client) => ();
    host_network_get(host) => HostNetwork;
    host_network_set(host) body HostNetworkSet => HostNetwork;
    host_network_confirm(host) => HostNetwork;
    vm_nic_network_set(vm, mac) body NicNetworkSet => Accepted<Vm>;
    network_delete(network) => Removal;
    vm_list() => List<Vm>;
    vm_get(vm) => Vm;
    vm_create() body VmCreate => Vm;
    vm_update(vm) body VmUpdate => Vm;
    vm_medium_set(vm, drive) body CdromSpec => Vm;
    vm_cloud_init_set(vm) body CloudInit => Vm;
    vm_cloud_init_delete(vm) => Vm;
    vm_clone(vm) body VmClone => VmMade;
    vm_move(vm) body VmMove => Vm;
    vm_migrate(vm) body VmMigrate => Accepted<Vm>;
    vm_migrate_cancel(vm) => Accepted<Vm>;
    vm_migration_plan(vm) => MigrationPlan;
    vm_delete(vm) => Removal;
    vm_start(vm) => Accepted<Vm>;
    vm_stop(vm) => Accepted<Vm>;
    vm_suspend(vm) => Accepted<Vm>;
    vm_kill(vm) => Accepted<Vm>;
    vm_reboot(vm) => Accepted<Vm>;
    vm_disk_add(vm) body DiskSpec => Accepted<Vm>;
    vm_disk_update(vm, volume) body DiskUpdate => Accepted<Vm>;
    vm_nic_add(vm) body NicSpec => Accepted<Vm>;
    vm_nic_update(vm, mac) body NicUpdate => Accepted<Vm>;
    vm_pci_add(vm) body PciSpec => Accepted<Vm>;
    vm_screenshot(vm) => Vec<u8>;
    vm_agent(vm) => GuestAgent;
    vm_exec_status(vm, pid) => GuestExecStatus;
    vm_password_set(vm) body GuestPasswordSet => ();
    vm_ssh_keys_get(vm, account) => GuestSshKeys;
    vm_ssh_keys_update(vm, account) body GuestSshKeysUpdate => GuestSshKeys;
    vm_time_sync(vm) => ();
    vm_freeze(vm) body GuestFreeze => GuestFreezeCount;
    vm_thaw(vm) => GuestFreezeCount;
    guest_tools_create(host) => Image;
    vm_log(vm) => String;
    vm_nmi(vm) => ();
    vm_crash_dump_delete(vm) => ();
    vm_renew(vm) => VmRenewed;
    vm_memory_target_set(vm) body MemoryTarget => ();
    vm_memory_set(vm) body MemorySet => Accepted<Vm>;
    vm_vcpus_set(vm) body VcpusSet => Accepted<Vm>;
    vm_snapshot_take(vm) body SnapshotCreate => Accepted<Vm>;
    vm_snapshot_revert(vm, snapshot) => Accepted<Vm>;
    vm_snapshot_delete(vm, snapshot) => Accepted<Vm>;
    system_get() => System;
    system_power() body PowerRequest => ();
    system_network_get() => NetworkSettings;
    system_network_set() body NetworkSettings => NetworkSettings;
    system_join_get() => JoinStatus;
    system_join() body JoinStart => JoinStatus;
    system_join_cancel() => JoinStatus;
    system_recover() body Recovery => Founded;
    install_get() => InstallStatus;
    install_start() body InstallRequest => InstallStatus;
}

impl Client {
    /// Returns the VM's resource use over the last `seconds`.
    pub async fn vm_history(
        &self,
        vm: impl Display + Sync,
        seconds: u64,
    ) -> Result<History, ClientError> {
        self.call(&table::vm_history, &[&vm], &[("seconds", seconds)], &())
            .await
    }

    /// Returns the host's resource use over the last `seconds`.
    pub async fn host_history(
        &self,
        host: impl Display + Sync,
        seconds: u64,
    ) -> Result<History, ClientError> {
        self.call(&table::host_history, &[&host], &[("seconds", seconds)], &())
            .await
    }

    /// Takes a host out of the cluster; `force` gives up what is on a silent one.
    pub async fn host_remove(
        &self,
        host: impl Display + Sync,
        force: bool,
    ) -> Result<HostRemoved, ClientError> {
        let query = optional("force", force.then_some(1));
        self.call(&table::host_remove, &[&host], &query, &()).await
    }

    /// Starts a VM also from the memory that is kept free for the loss of a host.
    pub async fn vm_start_from_reserve(
        &self,
        vm: impl Display + Sync,
    ) -> Result<Accepted<Vm>, ClientError> {
        let query = optional("from_reserve", Some(1));
        self.call(&table::vm_start, &[&vm], &query, &()).await
    }

    /// Revokes a token.
    pub async fn token_delete(&self, token: TokenId) -> Result<(), ClientError> {
        self.call(&table::token_delete, &[&token], &[], &()).await
    }

    /// Takes a disk from a VM; `force` does not ask its guest.
    pub async fn vm_disk_remove(
        &self,
        vm: impl Display + Sync,
        volume: impl Display + Sync,
        force: bool,
    ) -> Result<Accepted<Vm>, ClientError> {
        let query = optional("force", force.then_some(1));
        self.call(&table::vm_disk_remove, &[&vm, &volume], &query, &())
            .await
    }

    /// Takes the NIC with this MAC address from a VM; `force` does not ask its guest.
    pub async fn vm_nic_remove(
        &self,
        vm: impl Display + Sync,
        mac: &str,
        force: bool,
    ) -> Result<Accepted<Vm>, ClientError> {
        let query = optional("force", force.then_some(1));
        self.call(&table::vm_nic_remove, &[&vm, &mac], &query, &())
            .await
    }

    /// Takes a PCI device of its host from a VM; `force` does not ask its guest.
    pub async fn vm_pci_remove(
        &self,
        vm: impl Display + Sync,
        address: &PciAddress,
        force: bool,
    ) -> Result<Accepted<Vm>, ClientError> {
        let query = optional("force", force.then_some(1));
        self.call(&table::vm_pci_remove, &[&vm, address], &query, &())
            .await
    }

    /// Tasks, newest first.
    pub async fn task_list(&self, limit: Option<u64>) -> Result<List<Task>, ClientError> {
        self.call(&table::task_list, &[], &optional("limit", limit), &())
            .await
    }

    /// A task; with `wait` as soon as it has ended, at the latest after that time (a minute at most).
    pub async fn task_get(
        &self,
        task: TaskId,
        wait: Option<Duration>,
    ) -> Result<Task, ClientError> {
        let seconds = wait.map(|wait| wait.as_secs().min(WAIT_SECONDS_MAX));
        self.call(&table::task_get, &[&task], &optional("wait", seconds), &())
            .await
    }

    /// Waits until a task has succeeded. A failed one is an error, and so is one that takes longer than `within`.
    pub async fn task_wait(&self, task: TaskId, within: Duration) -> Result<Task, ClientError> {
        let end = Instant::now() + within;
        loop {
            let left = end.saturating_duration_since(Instant::now());
            // Whole seconds on the wire: rounded up, so that the last wait is not a busy loop.
            let wait = Duration::from_secs(left.as_secs() + 1).min(Duration::from_secs(30));
            let seen = self.task_get(task, Some(wait)).await?;
            match seen.phase {
                TaskPhase::Succeeded => return Ok(seen),
                TaskPhase::Failed { error } => return Err(ClientError::TaskFailed(error)),
                TaskPhase::Running if left.is_zero() => return Err(ClientError::Timeout(within)),
                TaskPhase::Running => {}
            }
        }
    }

    /// Who did what, newest first.
    pub async fn audit_list(&self, limit: Option<u64>) -> Result<List<AuditRecord>, ClientError> {
        self.call(&table::audit_list, &[], &optional("limit", limit), &())
            .await
    }

    /// Lists audit log entries, newest first, after skipping `offset` of them.
    pub async fn audit_page(
        &self,
        limit: Option<u64>,
        offset: Option<u64>,
    ) -> Result<List<AuditRecord>, ClientError> {
        // Older hosts reject the parameter, so the first page omits it.
        let offset = offset.filter(|offset| *offset > 0);
        let query = [optional("limit", limit), optional("offset", offset)].concat();
        self.call(&table::audit_list, &[], &query, &()).await
    }

    /// The host's log after a line.
    pub async fn system_logs(&self, since: Option<u64>) -> Result<List<LogLine>, ClientError> {
        self.call(&table::system_logs, &[], &optional("since", since), &())
            .await
    }

    /// Has a machine begin a cluster with what a backup holds.
    pub async fn system_restore(
        &self,
        head: &RestoreHead,
        backup: &[u8],
    ) -> Result<Founded, ClientError> {
        let mut body = serde_json::to_vec(head).map_err(|e| ClientError::Invalid(e.to_string()))?;
        body.push(b'\n');
        body.extend(backup);
        let info = &table::system_restore.info;
        let request = self
            .request(info, &uri(info, &[], &[]))?
            .header(header::CONTENT_TYPE, "application/octet-stream");
        let request = finish(request, whole(body.into()))?;
        let reply = self.connections.send(request, false).await?;
        let bytes = self.receive(reply).await?;
        self.decode(info, &bytes, |bytes| serde_json::from_slice(bytes))
    }

    /// Sends an image's bytes. As long as it takes: the caller limits the time if it wants to.
    pub async fn image_upload(
        &self,
        image: impl Display + Sync,
        source: impl AsyncRead + Send + Unpin + 'static,
        size_bytes: u64,
        progress: Option<UploadProgress>,
    ) -> Result<Image, ClientError> {
        self.image_upload_from(image, 0, source, size_bytes, progress)
            .await
    }

    /// Resumes an upload. `source` holds the `rest_bytes` of the file that follow `offset`.
    pub async fn image_upload_from(
        &self,
        image: impl Display + Sync,
        offset: u64,
        source: impl AsyncRead + Send + Unpin + 'static,
        rest_bytes: u64,
        progress: Option<UploadProgress>,
    ) -> Result<Image, ClientError> {
        let info = &table::image_upload.info;
        // Older hosts refuse the parameter.
        let query = Vec::from_iter((offset > 0).then_some(("offset", offset)));
        let uri = uri(info, &[&image], &query);
        self.upload(info, &uri, source, rest_bytes, progress).await
    }

    /// Sends another version of the operating system to a host, which starts it next.
    pub async fn host_update(
        &self,
        host: impl Display + Sync,
        source: impl AsyncRead + Send + Unpin + 'static,
        size_bytes: u64,
        progress: Option<UploadProgress>,
    ) -> Result<HostUpdate, ClientError> {
        let info = &table::host_update.info;
        let uri = uri(info, &[&host], &[]);
        self.upload(info, &uri, source, size_bytes, progress).await
    }

    pub(super) async fn upload<T: DeserializeOwned>(
        &self,
        info: &Info,
        uri: &str,
        source: impl AsyncRead + Send + Unpin + 'static,
        size_bytes: u64,
        progress: Option<UploadProgress>,
    ) -> Result<T, ClientError> {
        let request = self
            .request(info, uri)?
            .header(header::CONTENT_TYPE, "application/octet-stream")
            .header(header::CONTENT_LENGTH, size_bytes);
        let chunks = stream::try_unfold(
            (source, 0_u64, progress),
            move |(mut source, sent, mut progress)| async move {
                let want = usize::try_from(size_bytes - sent)
                    .unwrap_or(usize::MAX)
                    .min(CHUNK_LEN);
                let mut chunk = vec![0; want];
                let got = source.read(&mut chunk).await?;
                if got == 0 {
                    return Ok(None);
                }
                chunk.truncate(got);
                let sent = sent + got as u64;
                if let Some(progress) = &mut progress {
                    progress(sent);
                }
                Ok(Some((
                    Frame::data(Bytes::from(chunk)),
                    (source, sent, progress),
                )))
            },
        );
        let request = finish(request, StreamBody::new(chunks).boxed_unsync())?;
        let reply = self.connections.send(request, false).await?;
        let bytes = self.receive(reply).await?;
        self.decode(info, &bytes, |bytes| serde_json::from_slice(bytes))
    }
}

fn optional(name: &'static str, value: Option<u64>) -> Vec<(&'static str, u64)> {
    value.map(|value| (name, value)).into_iter().collect()
}

/// The refusal inside an error, for those that branch on it.
impl TryFrom<ClientError> for ApiError {
    type Error = ClientError;
    fn try_from(error: ClientError) -> Result<Self, ClientError> {
        match error {
            ClientError::Refused { error, .. } | ClientError::TaskFailed(error) => Ok(error),
            other => Err(other),
        }
    }
}
