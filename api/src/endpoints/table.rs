//! The endpoint table: one row per endpoint.

use std::marker::PhantomData;

use super::{
    Access, Body, Endpoint, EventStream, Info, Json, JsonAccepted, JsonList, Method, Modes, NoBody,
    Octets, Png, Query, Removal, Text, WebSocket,
};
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
use crate::exports::{Export, VolumeExport};
use crate::failover::{HostLoss, Reserve, ReserveSet};
use crate::guests::{
    GuestAgent, GuestExec, GuestExecStatus, GuestFileWritten, GuestFreeze, GuestFreezeCount,
    GuestPasswordSet, GuestProcess, GuestSshKeys, GuestSshKeysUpdate,
};
use crate::host_network::{HostNetwork, HostNetworkSet};
use crate::host_options::{HostClock, HostOptions};
use crate::hosts::{Host, HostRename, HostUpdate, MaintenanceSet};
use crate::identity::{IdentityProvider, IdentityProviderSpec, ProviderTest};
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
use crate::pci::PciSpec;
use crate::placement::{ClusterAddress, ClusterAddressSet, PlacementSet};
use crate::pools::{HostDisk, LunImport, Pool, PoolCreate, PoolUpdate};
use crate::projects::{Project, ProjectMove, ProjectSpec, SharingSet};
use crate::recovery::{BackupCreate, Founded, Recovery};
use crate::resource_pools::{ResourcePool, ResourcePoolSpec, VmResourcePoolSet};
use crate::routers::{
    FloatingIp, FloatingIpCreate, FloatingIpUpdate, OverlayStatus, Router, RouterSpec,
};
use crate::security_groups::{NicSecurity, NicSecuritySpec, SecurityGroup, SecurityGroupSpec};
use crate::sign_in::{
    DevicePoll, DeviceSignIn, DeviceStatus, OidcCallback, OidcRedirect, RecoveryCodes, SignIn,
    SignInProvider, TotpConfirm, TotpDisable, TotpEnroll, TotpKey,
};
use crate::snapshots::SnapshotCreate;
use crate::syslog::{Syslog, SyslogSettings};
use crate::system::{Health, LogLine, NetworkSettings, PowerRequest, System};
use crate::tasks::Task;
use crate::templates::{
    Template, TemplateCreate, TemplateDeploy, TemplateDeployed, TemplateUpdate,
};
use crate::users::{
    AuditRecord, PasswordChange, PasswordReset, Role, SetupRequest, SetupStatus, Token,
    TokenCreate, TokenCreated, TokenUpdate, User, UserCreate, UserUpdate,
};
use crate::vms::{
    Can, CdromSpec, DiskSpec, DiskUpdate, MemorySet, MemoryTarget, NicSpec, NicUpdate, VcpusSet,
    Vm, VmClone, VmCreate, VmMade, VmMove, VmRenewed, VmUpdate,
};
use crate::volumes::{Volume, VolumeCreate, VolumeMove, VolumeUpdate};

const WAIT: Query = Query {
    name: "wait",
    doc: "Seconds to wait for the task to finish, at most 60.",
};
const SINCE_REVISION: Query = Query {
    name: "since",
    doc: "Return only changes after this revision. `Last-Event-ID` takes precedence. Default: the current revision.",
};
const SINCE_LINE: Query = Query {
    name: "since",
    doc: "Return only entries after this `seq`.",
};
const LIMIT: Query = Query {
    name: "limit",
    doc: "Maximum number of entries, newest first: 1 to 1000. Default: 100.",
};
const OFFSET: Query = Query {
    name: "offset",
    doc: "Number of newest entries to skip. Default: 0. Pages overlap if entries are added between requests.",
};
const UPLOAD_OFFSET: Query = Query {
    name: "offset",
    doc: "Position in the file at which the body begins, at most `received_bytes`. The body is the rest of the file. Default: 0.",
};
const SECONDS: Query = Query {
    name: "seconds",
    doc: "Length of the period that ends now, at most 2592000 (30 days). Default: 3600.",
};
const FORCE: Query = Query {
    name: "force",
    doc: "Set to 1 to detach the device without the guest's cooperation. Unwritten data is lost.",
};
const GIVE_UP: Query = Query {
    name: "force",
    doc: "Set to 1 to remove an unreachable host and abandon the data stored only there.",
};
const FROM_RESERVE: Query = Query {
    name: "from_reserve",
    doc: "Set to 1 to allow the VM to use the failover reserve.",
};

macro_rules! endpoints {
    ($(
        $(#[doc = $doc:literal])+
        $name:ident: $tag:ident $method:ident $path:literal, $access:expr, $modes:ident,
            $request:ty => $status:literal $reply:ty $(, $query:ident)*;
    )+) => {
        $(
            $(#[doc = $doc])+
            #[allow(non_upper_case_globals)] // one word from the URL's table to the handler: grep finds the whole path
            pub static $name: Endpoint<$request, $reply> = Endpoint {
                info: Info {
                    name: stringify!($name),
                    tag: stringify!($tag),
                    method: Method::$method,
                    path: $path,
                    access: $access,
                    modes: Modes::$modes,
                    doc: concat!($($doc),+),
                    query: &[$($query),*],
                    request: <$request as Body>::KIND,
                    reply: <$reply as Body>::KIND,
                    status: $status,
                    request_schema: <$request as Body>::schema,
                    reply_schema: <$reply as Body>::schema,
                },
                types: PhantomData,
            };
        )+

        /// All rows, in reading order.
        pub fn all() -> Vec<&'static Info> {
            vec![$(&$name.info),+]
        }
    };
}

const PUBLIC: Access = Access::Public;
const VIEWER: Access = Access::Role(Role::Viewer);
const OPERATOR: Access = Access::Role(Role::Operator);
const ADMIN: Access = Access::Role(Role::Admin);

endpoints! {
    /// Returns the API's health and operating mode.
    health_get: system Get "/health", PUBLIC, Any, NoBody => 200 Json<Health>;
    /// Returns this OpenAPI document.
    openapi_get: system Get "/openapi.json", PUBLIC, Any, NoBody => 200 Text;
    /// Returns metrics in OpenMetrics text format.
    metrics_get: system Get "/metrics", VIEWER, Run, NoBody => 200 Text;

    /// Reports whether initial setup is complete.
    setup_get: setup Get "/setup", PUBLIC, Any, NoBody => 200 Json<SetupStatus>;
    /// Creates the first administrator, using the one-time token on the host's console.
    setup_create: setup Post "/setup", PUBLIC, Run, Json<SetupRequest> => 201 Json<User>;

    /// Signs in and returns a bearer token valid for twelve hours.
    session_create: sessions Post "/sessions", PUBLIC, Run, Json<SignIn> => 201 Json<TokenCreated>;
    /// Signs a browser in with an HttpOnly cookie valid for twelve hours. Writes and WebSockets that
    /// use the cookie must send this host's `Origin`.
    session_cookie_create: sessions Post "/sessions/cookie", PUBLIC, Run, Json<SignIn> => 201 Json<User>;
    /// Lists the identity providers that users can sign in with.
    sign_in_provider_list: sessions Get "/sessions/providers", PUBLIC, Run, NoBody => 200 JsonList<SignInProvider>;
    /// Starts an OIDC sign-in in a browser, and sets a cookie that binds the sign-in to that browser.
    oidc_start: sessions Post "/sessions/providers/{provider}/start", PUBLIC, Run, NoBody => 200 Json<OidcRedirect>;
    /// Completes a browser's OIDC sign-in within ten minutes, and sets the session cookie.
    oidc_finish: sessions Post "/sessions/providers/{provider}/finish", PUBLIC, Run, Json<OidcCallback> => 201 Json<User>;
    /// Starts an OIDC device flow, for clients without a browser.
    oidc_device_start: sessions Post "/sessions/providers/{provider}/device", PUBLIC, Run, NoBody => 200 Json<DeviceSignIn>;
    /// Polls an OIDC device flow, and returns a bearer token once the user has signed in.
    oidc_device_poll: sessions Post "/sessions/providers/{provider}/device/poll", PUBLIC, Run, Json<DevicePoll> => 200 Json<DeviceStatus>;
    /// Lists every operation ID, with a reason if the caller's role does not permit the operation.
    session_actions: sessions Get "/sessions/current/actions", VIEWER, Run, NoBody => 200 JsonList<Can>;
    /// Signs out by revoking the request's token.
    session_delete: sessions Delete "/sessions/current", VIEWER, Run, NoBody => 204 NoBody;

    /// Lists the caller's tokens, or all tokens for an administrator.
    token_list: tokens Get "/tokens", VIEWER, Run, NoBody => 200 JsonList<Token>;
    /// Creates an API token. The secret is returned only once.
    token_create: tokens Post "/tokens", VIEWER, Run, Json<TokenCreate> => 201 Json<TokenCreated>;
    /// Allows or forbids an API token to renew itself. Only its owner's session or a token that
    /// created it can allow that.
    token_update: tokens Patch "/tokens/{token}", VIEWER, Run, Json<TokenUpdate> => 200 Json<Token>;
    /// Replaces an API token's secret and restarts its lifetime. The ID `current` stands for the
    /// request's token, which must be renewable; its old secret works until the new one is used.
    token_rotate: tokens Post "/tokens/{token}/rotate", VIEWER, Run, NoBody => 200 Json<TokenCreated>;
    /// Revokes a token and the tokens that were created with it. Only administrators can revoke other
    /// users' tokens. An API token below the operator role can revoke only itself and its descendants.
    token_delete: tokens Delete "/tokens/{token}", VIEWER, Run, NoBody => 204 NoBody;

    /// Lists users.
    user_list: users Get "/users", ADMIN, Run, NoBody => 200 JsonList<User>;
    /// Creates a user.
    user_create: users Post "/users", ADMIN, Run, Json<UserCreate> => 201 Json<User>;
    /// Returns a user.
    user_get: users Get "/users/{user}", ADMIN, Run, NoBody => 200 Json<User>;
    /// Returns the signed-in user. `role` is the effective role of the request's token.
    user_current: users Get "/sessions/current/user", VIEWER, Run, NoBody => 200 Json<User>;
    /// Changes a user's role or permissions. The last administrator cannot be demoted.
    user_update: users Patch "/users/{user}", ADMIN, Run, Json<UserUpdate> => 200 Json<User>;
    /// Changes the caller's password and ends their other sessions. API tokens remain valid.
    password_change: users Put "/sessions/current/password", VIEWER, Run, Json<PasswordChange> => 204 NoBody;
    /// Resets a user's password and revokes all of their sessions and API tokens.
    user_password_reset: users Put "/users/{user}/password", ADMIN, Run, Json<PasswordReset> => 204 NoBody;
    /// Generates a TOTP key for the caller. Sign-ins require codes only after `totp_confirm`.
    totp_enroll: users Post "/sessions/current/totp", VIEWER, Run, Json<TotpEnroll> => 201 Json<TotpKey>;
    /// Turns on TOTP, ends the caller's other sessions and returns recovery codes.
    totp_confirm: users Post "/sessions/current/totp/confirm", VIEWER, Run, Json<TotpConfirm> => 200 Json<RecoveryCodes>;
    /// Turns off the caller's TOTP.
    totp_disable: users Post "/sessions/current/totp/disable", VIEWER, Run, Json<TotpDisable> => 204 NoBody;
    /// Turns off a user's TOTP, for example after the loss of their device.
    user_totp_reset: users Delete "/users/{user}/totp", ADMIN, Run, NoBody => 204 NoBody;
    /// Verifies an administrator's password for the host's console. Needs no quorum. Local socket only.
    console_unlock: sessions Post "/sessions/console", ADMIN, Run, Json<SignIn> => 204 NoBody;
    /// Deletes a user and their tokens. The last administrator cannot be deleted.
    user_delete: users Delete "/users/{user}", ADMIN, Run, NoBody => 204 NoBody;

    /// Lists identity providers.
    identity_provider_list: identity_providers Get "/identity-providers", ADMIN, Run, NoBody => 200 JsonList<IdentityProvider>;
    /// Creates an OIDC or LDAP identity provider. Its users have no role until one is granted.
    identity_provider_create: identity_providers Post "/identity-providers", ADMIN, Run, Json<IdentityProviderSpec> => 201 Json<IdentityProvider>;
    /// Returns an identity provider, without its secret.
    identity_provider_get: identity_providers Get "/identity-providers/{provider}", ADMIN, Run, NoBody => 200 Json<IdentityProvider>;
    /// Replaces an identity provider's settings.
    identity_provider_update: identity_providers Put "/identity-providers/{provider}", ADMIN, Run, Json<IdentityProviderSpec> => 200 Json<IdentityProvider>;
    /// Tests the connection from this host to an identity provider.
    identity_provider_test: identity_providers Post "/identity-providers/{provider}/test", ADMIN, Run, NoBody => 200 Json<ProviderTest>;
    /// Deletes an identity provider with its users' accounts, sessions and API tokens.
    identity_provider_delete: identity_providers Delete "/identity-providers/{provider}", ADMIN, Run, NoBody => 204 NoBody;

    /// Lists the projects that the caller can view, with their quotas and usage.
    project_list: projects Get "/projects", VIEWER, Run, NoBody => 200 JsonList<Project>;
    /// Returns a project with its quota and usage.
    project_get: projects Get "/projects/{project}", VIEWER, Run, NoBody => 200 Json<Project>;
    /// Creates a project.
    project_create: projects Post "/projects", ADMIN, Run, Json<ProjectSpec> => 201 Json<Project>;
    /// Replaces a project's name, description and quota.
    project_update: projects Put "/projects/{project}", ADMIN, Run, Json<ProjectSpec> => 200 Json<Project>;
    /// Deletes an empty project and its grants.
    project_delete: projects Delete "/projects/{project}", ADMIN, Run, NoBody => 204 NoBody;
    /// Moves objects into a project. Grants on moved VMs are revoked.
    project_move: projects Post "/projects/{project}/objects", ADMIN, Run, Json<ProjectMove> => 200 Json<Project>;
    /// Shares an image with all projects, or stops sharing it.
    image_sharing_set: projects Put "/images/{image}/sharing", ADMIN, Run, Json<SharingSet> => 204 NoBody;
    /// Shares a network with all projects, or stops sharing it.
    network_sharing_set: projects Put "/networks/{network}/sharing", ADMIN, Run, Json<SharingSet> => 204 NoBody;
    /// Shares a template and its images with all projects, or stops sharing the template.
    template_sharing_set: projects Put "/templates/{template}/sharing", ADMIN, Run, Json<SharingSet> => 204 NoBody;

    /// Returns the caller's effective actions on the cluster, on projects and on VMs.
    session_access: access Get "/sessions/current/access", VIEWER, Run, NoBody => 200 Json<EffectiveAccess>;
    /// Lists the actions that roles consist of.
    action_list: access Get "/actions", VIEWER, Run, NoBody => 200 JsonList<ActionInfo>;
    /// Lists built-in and custom roles.
    role_list: access Get "/roles", VIEWER, Run, NoBody => 200 JsonList<RoleDefinition>;
    /// Returns a role.
    role_get: access Get "/roles/{role}", VIEWER, Run, NoBody => 200 Json<RoleDefinition>;
    /// Creates a custom role.
    role_create: access Post "/roles", ADMIN, Run, Json<RoleSpec> => 201 Json<RoleDefinition>;
    /// Replaces a custom role. The change applies to existing grants at once.
    role_update: access Put "/roles/{role}", ADMIN, Run, Json<RoleSpec> => 200 Json<RoleDefinition>;
    /// Deletes a custom role that no grant uses.
    role_delete: access Delete "/roles/{role}", ADMIN, Run, NoBody => 204 NoBody;
    /// Lists groups of users.
    group_list: access Get "/groups", ADMIN, Run, NoBody => 200 JsonList<Group>;
    /// Returns a group.
    group_get: access Get "/groups/{group}", ADMIN, Run, NoBody => 200 Json<Group>;
    /// Creates a group.
    group_create: access Post "/groups", ADMIN, Run, Json<GroupSpec> => 201 Json<Group>;
    /// Replaces a group's name and members.
    group_update: access Put "/groups/{group}", ADMIN, Run, Json<GroupSpec> => 200 Json<Group>;
    /// Deletes a group and its grants.
    group_delete: access Delete "/groups/{group}", ADMIN, Run, NoBody => 204 NoBody;
    /// Lists the grants that the caller can revoke.
    grant_list: access Get "/grants", VIEWER, Run, NoBody => 200 JsonList<Grant>;
    /// Grants a role. The caller needs all of the role's actions in the scope, and `access_manage`
    /// unless the holder is one of the caller's API tokens.
    grant_create: access Post "/grants", VIEWER, Run, Json<GrantCreate> => 201 Json<Grant>;
    /// Revokes a grant, and closes the consoles and streams that depended on it. The caller needs
    /// `access_manage` in the scope, unless the holder is one of the caller's API tokens.
    grant_delete: access Delete "/grants/{grant}", VIEWER, Run, NoBody => 204 NoBody;

    /// Lists hosts.
    host_list: hosts Get "/hosts", VIEWER, Run, NoBody => 200 JsonList<Host>;
    /// Returns a host.
    host_get: hosts Get "/hosts/{host}", VIEWER, Run, NoBody => 200 Json<Host>;
    /// Approves a join request. First compare the verification code with the host's console.
    host_approve: hosts Post "/hosts/{host}/approve", ADMIN, Run, NoBody => 200 Json<Host>;
    /// Enters or exits maintenance mode. VMs are evacuated where possible, and nothing is placed or
    /// started on the host. Entering again retries failed evacuations.
    host_maintenance_set: hosts Put "/hosts/{host}/maintenance", ADMIN, Run, Json<MaintenanceSet> => 200 Json<Host>;
    /// Renames a host without interrupting its VMs.
    host_rename: hosts Put "/hosts/{host}/name", ADMIN, Run, Json<HostRename> => 200 Json<Host>;
    /// Returns a host's options, such as its NTP servers.
    host_options_get: hosts Get "/hosts/{host}/options", VIEWER, Run, NoBody => 200 Json<HostOptions>;
    /// Replaces a host's options. No reboot is needed.
    host_options_set: hosts Put "/hosts/{host}/options", ADMIN, Run, Json<HostOptions> => 200 Json<HostOptions>;
    /// Returns a host's time synchronization status.
    host_clock_get: hosts Get "/hosts/{host}/clock", VIEWER, Run, NoBody => 200 Json<HostClock>;
    /// Sets a host's zone, used for VM placement and for choosing Raft voters.
    host_zone_set: hosts Put "/hosts/{host}/zone", ADMIN, Run, Json<ZoneSet> => 200 Json<Host>;
    /// Stages an operating system update beside the running version. The body is a
    /// `limiquantix.efi` file.
    host_update: hosts Put "/hosts/{host}/version", ADMIN, Run, Octets => 200 Json<HostUpdate>;
    /// Returns a host's installed versions, Secure Boot state and disk encryption.
    host_boot_get: hosts Get "/hosts/{host}/boot", VIEWER, Run, NoBody => 200 Json<HostBoot>;
    /// Reboots a host into its previous version after asking its guests to shut down.
    host_rollback: hosts Post "/hosts/{host}/rollback", ADMIN, Run, NoBody => 202 Json<HostUpdate>;
    /// Returns the recovery key of a host's state partition and records the access in the audit log.
    host_recovery_key: hosts Post "/hosts/{host}/recovery-key", ADMIN, Run, NoBody => 200 Json<HostRecoveryKey>;
    /// Lets a host's TPM unlock the next boot regardless of firmware and Secure Boot changes.
    host_tpm_suspend: hosts Post "/hosts/{host}/tpm/suspend", ADMIN, Run, NoBody => 200 Json<HostBoot>;
    /// Reboots or powers off a host after asking its guests to shut down.
    host_power: hosts Post "/hosts/{host}/power", ADMIN, Run, Json<PowerRequest> => 202 NoBody;
    /// Predicts what would happen to a host's VMs if the host failed now.
    host_loss_get: hosts Get "/hosts/{host}/loss", VIEWER, Run, NoBody => 200 Json<HostLoss>;
    /// Shows how maintenance mode would evacuate a host: order, destinations and blockers.
    host_evacuation_plan: hosts Get "/hosts/{host}/evacuation-plan", VIEWER, Run, NoBody => 200 Json<EvacuationPlan>;
    /// Removes a host from the cluster, or rejects its join request.
    host_remove: hosts Delete "/hosts/{host}", ADMIN, Run, NoBody => 200 Json<HostRemoved>, GIVE_UP;

    /// Returns the failover reserve and whether it is met.
    reserve_get: hosts Get "/reserve", VIEWER, Run, NoBody => 200 Json<Reserve>;
    /// Sets the number of simultaneous host failures to reserve memory for.
    reserve_set: hosts Put "/reserve", ADMIN, Run, Json<ReserveSet> => 200 Json<Reserve>;
    /// Returns the placement policy.
    placement_get: hosts Get "/placement", VIEWER, Run, NoBody => 200 Json<PlacementSet>;
    /// Sets the placement policy.
    placement_set: hosts Put "/placement", ADMIN, Run, Json<PlacementSet> => 200 Json<PlacementSet>;
    /// Returns the load balancing mode, each host's load and the recommended migrations.
    balancing_get: hosts Get "/balancing", VIEWER, Run, NoBody => 200 Json<Balancing>;
    /// Sets the load balancing mode.
    balancing_set: hosts Put "/balancing", ADMIN, Run, Json<BalancingSet> => 200 Json<BalancingSet>;
    /// Returns the cluster's virtual IP address and the host that holds it.
    address_get: hosts Get "/address", VIEWER, Run, NoBody => 200 Json<ClusterAddress>;
    /// Sets or removes the cluster's virtual IP address, which follows the leader.
    address_set: hosts Put "/address", ADMIN, Run, Json<ClusterAddressSet> => 200 Json<ClusterAddress>;

    /// Rotates the cluster's API certificate authority. The old key is no longer trusted, and
    /// clients must pin the new fingerprint.
    authority_renew: hosts Post "/authority", ADMIN, Run, NoBody => 200 Json<AuthorityRenewed>;

    /// Lists join tokens.
    join_token_list: joining Get "/join-tokens", ADMIN, Run, NoBody => 200 JsonList<JoinToken>;
    /// Creates a token that lets hosts join without approval. The secret is returned only once.
    join_token_create: joining Post "/join-tokens", ADMIN, Run, Json<JoinTokenCreate> => 201 Json<JoinTokenCreated>;
    /// Revokes a join token. Hosts that already joined are unaffected.
    join_token_delete: joining Delete "/join-tokens/{token}", ADMIN, Run, NoBody => 204 NoBody;
    /// Requests cluster membership. A joining host repeats this call until it is admitted.
    host_join: joining Post "/join", PUBLIC, Run, Json<JoinRequest> => 200 Json<JoinAnswer>;

    /// Lists images.
    image_list: images Get "/images", VIEWER, Run, NoBody => 200 JsonList<Image>;
    /// Returns an image.
    image_get: images Get "/images/{image}", VIEWER, Run, NoBody => 200 Json<Image>;
    /// Creates an image record; upload the content with `PUT`. The task completes when the content
    /// is verified. Replaces an unused image of the same name whose upload has failed.
    image_create: images Post "/images", OPERATOR, Run, Json<ImageCreate> => 201 JsonAccepted<Image>;
    /// Creates an image that its host downloads from a URL. The task completes when the content is
    /// verified.
    image_pull: images Post "/image-pulls", ADMIN, Run, Json<ImagePull> => 202 JsonAccepted<Image>;
    /// Uploads an image's content, which must match the declared size and SHA-256.
    image_upload: images Put "/images/{image}/content", OPERATOR, Run, Octets => 200 Json<Image>, UPLOAD_OFFSET;
    /// Returns the offset at which an interrupted upload can resume.
    image_upload_get: images Get "/images/{image}/upload", OPERATOR, Run, NoBody => 200 Json<UploadStatus>;
    /// Downloads an image's original content.
    image_download: images Get "/images/{image}/content", OPERATOR, Run, NoBody => 200 Octets;
    /// Imports an OVA as a stopped VM with new volumes. The VM can be started when the tasks
    /// complete.
    vm_import: images Post "/images/{image}/import", OPERATOR, Run, Json<VmImport> => 202 Json<VmMade>;
    /// Returns the VM and the warnings that an import would produce. Changes nothing.
    vm_import_preview: images Post "/images/{image}/import/preview", OPERATOR, Run, Json<VmImport> => 200 Json<VmImportPreview>;
    /// Deletes an image.
    image_delete: images Delete "/images/{image}", OPERATOR, Run, NoBody => 202 Json<Removal>;

    /// Lists templates.
    template_list: templates Get "/templates", VIEWER, Run, NoBody => 200 JsonList<Template>;
    /// Returns a template.
    template_get: templates Get "/templates/{template}", VIEWER, Run, NoBody => 200 Json<Template>;
    /// Creates a template from a disk image, or from a copy of a stopped VM.
    template_create: templates Post "/templates", OPERATOR, Run, Json<TemplateCreate> => 202 JsonAccepted<Template>;
    /// Renames a template.
    template_update: templates Patch "/templates/{template}", OPERATOR, Run, Json<TemplateUpdate> => 200 Json<Template>;
    /// Creates stopped VMs from a template. Each can be started when its tasks complete.
    template_deploy: templates Post "/templates/{template}/deploy", OPERATOR, Run, Json<TemplateDeploy> => 202 Json<TemplateDeployed>;
    /// Deletes a template. Images that were copied from a VM are deleted with their last linked clone.
    template_delete: templates Delete "/templates/{template}", OPERATOR, Run, NoBody => 204 NoBody;

    /// Lists backup targets.
    backup_target_list: backups Get "/backup-targets", VIEWER, Run, NoBody => 200 JsonList<BackupTarget>;
    /// Returns a backup target.
    backup_target_get: backups Get "/backup-targets/{target}", VIEWER, Run, NoBody => 200 Json<BackupTarget>;
    /// Adds a backup target. The task creates a repository in an empty location, or opens an
    /// existing repository and imports its backups.
    backup_target_create: backups Post "/backup-targets", ADMIN, Run, Json<BackupTargetCreate> => 202 JsonAccepted<BackupTarget>;
    /// Updates a backup target. The task tests the new settings before they take effect.
    backup_target_update: backups Patch "/backup-targets/{target}", ADMIN, Run, Json<BackupTargetUpdate> => 202 JsonAccepted<BackupTarget>;
    /// Updates the catalog to match the backups in a target's repository.
    backup_target_rescan: backups Post "/backup-targets/{target}/rescan", ADMIN, Run, NoBody => 202 JsonAccepted<BackupTarget>;
    /// Frees the space of deleted backups. The task waits until the target is idle.
    backup_target_prune: backups Post "/backup-targets/{target}/prune", ADMIN, Run, NoBody => 202 JsonAccepted<BackupTarget>;
    /// Removes a backup target and its catalog entries. The repository is not changed.
    backup_target_delete: backups Delete "/backup-targets/{target}", ADMIN, Run, NoBody => 204 NoBody;
    /// Lists VM backups, newest first.
    vm_backup_list: backups Get "/backups", VIEWER, Run, NoBody => 200 JsonList<VmBackup>;
    /// Returns a VM backup.
    vm_backup_get: backups Get "/backups/{backup}", VIEWER, Run, NoBody => 200 Json<VmBackup>;
    /// Backs up a VM's disks, configuration, UEFI variables and TPM state.
    vm_backup_create: backups Post "/backups", OPERATOR, Run, Json<VmBackupCreate> => 202 JsonAccepted<VmBackup>;
    /// Changes a backup's notes or protection.
    vm_backup_update: backups Patch "/backups/{backup}", OPERATOR, Run, Json<VmBackupUpdate> => 200 Json<VmBackup>;
    /// Reads all data of a backup and checks its integrity.
    vm_backup_verify: backups Post "/backups/{backup}/verify", OPERATOR, Run, NoBody => 202 JsonAccepted<VmBackup>;
    /// Restores a backup in place or as a new VM.
    vm_backup_restore: backups Post "/backups/{backup}/restore", OPERATOR, Run, Json<VmRestore> => 202 Json<VmRestoreStarted>;
    /// Deletes a backup. Other backups are not affected.
    vm_backup_delete: backups Delete "/backups/{backup}", OPERATOR, Run, NoBody => 202 Json<Removal>;
    /// Lists backup schedules.
    backup_schedule_list: backups Get "/backup-schedules", VIEWER, Run, NoBody => 200 JsonList<BackupSchedule>;
    /// Returns a backup schedule.
    backup_schedule_get: backups Get "/backup-schedules/{schedule}", VIEWER, Run, NoBody => 200 Json<BackupSchedule>;
    /// Creates a backup schedule.
    backup_schedule_create: backups Post "/backup-schedules", ADMIN, Run, Json<BackupScheduleSpec> => 201 Json<BackupSchedule>;
    /// Replaces the settings of a backup schedule.
    backup_schedule_update: backups Put "/backup-schedules/{schedule}", ADMIN, Run, Json<BackupScheduleSpec> => 200 Json<BackupSchedule>;
    /// Runs a backup schedule now.
    backup_schedule_run: backups Post "/backup-schedules/{schedule}/run", ADMIN, Run, NoBody => 202 Json<BackupScheduleRun>;
    /// Deletes a backup schedule. Its backups are kept and no longer expire.
    backup_schedule_delete: backups Delete "/backup-schedules/{schedule}", ADMIN, Run, NoBody => 204 NoBody;

    /// Lists volumes.
    volume_list: volumes Get "/volumes", VIEWER, Run, NoBody => 200 JsonList<Volume>;
    /// Returns a volume.
    volume_get: volumes Get "/volumes/{volume}", VIEWER, Run, NoBody => 200 Json<Volume>;
    /// Creates a volume, either blank or from an image.
    volume_create: volumes Post "/volumes", OPERATOR, Run, Json<VolumeCreate> => 202 JsonAccepted<Volume>;
    /// Grows a volume, which may be in use.
    volume_update: volumes Patch "/volumes/{volume}", OPERATOR, Run, Json<VolumeUpdate> => 202 JsonAccepted<Volume>;
    /// Moves a volume and its snapshots to another pool. The volume's VM may be running.
    volume_move: volumes Post "/volumes/{volume}/move", OPERATOR, Run, Json<VolumeMove> => 202 JsonAccepted<Volume>;
    /// Cancels a volume move that has not switched to the new pool yet.
    volume_move_cancel: volumes Delete "/volumes/{volume}/move", OPERATOR, Run, NoBody => 200 Json<Volume>;
    /// Deletes a volume and its data.
    volume_delete: volumes Delete "/volumes/{volume}", OPERATOR, Run, NoBody => 202 Json<Removal>;

    /// Starts preparing an OVA of a stopped VM. Starting the VM or changing its disks fails the
    /// export.
    vm_export: exports Post "/vms/{vm}/export", OPERATOR, Run, NoBody => 202 Json<Export>;
    /// Starts preparing a disk image of a volume that no running VM can write to.
    volume_export: exports Post "/volumes/{volume}/export", OPERATOR, Run, Json<VolumeExport> => 202 Json<Export>;
    /// Returns an export. An export that is not polled or downloaded for five minutes expires.
    export_get: exports Get "/hosts/{host}/exports/{export}", OPERATOR, Run, NoBody => 200 Json<Export>;
    /// Downloads a ready export, once. The response is shorter than its `Content-Length` if the
    /// export fails.
    export_download: exports Get "/hosts/{host}/exports/{export}/content", OPERATOR, Run, NoBody => 200 Octets;
    /// Cancels an export.
    export_delete: exports Delete "/hosts/{host}/exports/{export}", OPERATOR, Run, NoBody => 204 NoBody;

    /// Lists a VM's backup exports, without their secret URIs.
    backup_export_list: exports Get "/vms/{vm}/backup-exports", OPERATOR, Run, NoBody => 200 JsonList<BackupExport>;
    /// Takes a point in time of a VM and serves its disks and changed blocks over NBD with TLS.
    backup_export_create: exports Post "/vms/{vm}/backup-exports", OPERATOR, Run, Json<BackupExportCreate> => 201 Json<BackupExportCreated>;
    /// Closes a backup export. Its checkpoint remains.
    backup_export_delete: exports Delete "/vms/{vm}/backup-exports/{export}", OPERATOR, Run, NoBody => 204 NoBody;

    /// Lists storage pools.
    pool_list: pools Get "/pools", VIEWER, Run, NoBody => 200 JsonList<Pool>;
    /// Returns a storage pool.
    pool_get: pools Get "/pools/{pool}", VIEWER, Run, NoBody => 200 Json<Pool>;
    /// Creates a storage pool. The task completes when all hosts have mounted it.
    pool_create: pools Post "/pools", ADMIN, Run, Json<PoolCreate> => 202 JsonAccepted<Pool>;
    /// Creates a volume from an existing LUN of an iSCSI pool, keeping its data.
    pool_lun_import: pools Post "/pools/{pool}/luns", ADMIN, Run, Json<LunImport> => 202 JsonAccepted<Volume>;
    /// Lists a host's disks with their stable IDs and current contents.
    host_disk_list: pools Get "/hosts/{host}/disks", VIEWER, Run, NoBody => 200 JsonList<HostDisk>;
    /// Removes a pool that has no volumes. Data on a storage server is kept; LVM disks are released.
    pool_delete: pools Delete "/pools/{pool}", ADMIN, Run, NoBody => 202 Json<Removal>;
    /// Sets a pool's aggregate I/O limits, which also apply to running VMs.
    pool_update: pools Patch "/pools/{pool}", ADMIN, Run, Json<PoolUpdate> => 200 Json<Pool>;

    /// Lists resource pools.
    resource_pool_list: resource_pools Get "/resource-pools", VIEWER, Run, NoBody => 200 JsonList<ResourcePool>;
    /// Returns a resource pool.
    resource_pool_get: resource_pools Get "/resource-pools/{resource_pool}", VIEWER, Run, NoBody => 200 Json<ResourcePool>;
    /// Creates a resource pool. Its reservations must fit its parent's, or the cluster's capacity.
    resource_pool_create: resource_pools Post "/resource-pools", ADMIN, Run, Json<ResourcePoolSpec> => 201 Json<ResourcePool>;
    /// Replaces a resource pool's name, parent and settings, which also apply to running VMs.
    resource_pool_update: resource_pools Put "/resource-pools/{resource_pool}", ADMIN, Run, Json<ResourcePoolSpec> => 200 Json<ResourcePool>;
    /// Deletes a resource pool that contains no VMs or pools.
    resource_pool_delete: resource_pools Delete "/resource-pools/{resource_pool}", ADMIN, Run, NoBody => 204 NoBody;
    /// Moves a VM into or out of a resource pool. The VM may be running.
    vm_resource_pool_set: vms Put "/vms/{vm}/resource-pool", OPERATOR, Run, Json<VmResourcePoolSet> => 200 Json<Vm>;

    /// Lists security groups.
    security_group_list: networks Get "/security-groups", VIEWER, Run, NoBody => 200 JsonList<SecurityGroup>;
    /// Returns a security group.
    security_group_get: networks Get "/security-groups/{group}", VIEWER, Run, NoBody => 200 Json<SecurityGroup>;
    /// Creates a security group.
    security_group_create: networks Post "/security-groups", ADMIN, Run, Json<SecurityGroupSpec> => 201 Json<SecurityGroup>;
    /// Replaces a security group's name and rules. Each host applies the new rules atomically.
    security_group_update: networks Put "/security-groups/{group}", ADMIN, Run, Json<SecurityGroupSpec> => 200 Json<SecurityGroup>;
    /// Deletes a security group that no NIC or other group uses.
    security_group_delete: networks Delete "/security-groups/{group}", ADMIN, Run, NoBody => 204 NoBody;
    /// Replaces a NIC's security groups and anti-spoofing settings. The VM may be running.
    vm_nic_security_set: vms Put "/vms/{vm}/nics/{mac}/security", OPERATOR, Run, Json<NicSecuritySpec> => 200 Json<NicSecurity>;
    /// Returns the hosts that run OVN.
    overlay_get: networks Get "/overlay", VIEWER, Run, NoBody => 200 Json<OverlayStatus>;
    /// Lists routers.
    router_list: networks Get "/routers", VIEWER, Run, NoBody => 200 JsonList<Router>;
    /// Returns a router.
    router_get: networks Get "/routers/{router}", VIEWER, Run, NoBody => 200 Json<Router>;
    /// Creates a router between overlay networks.
    router_create: networks Post "/routers", ADMIN, Run, Json<RouterSpec> => 201 Json<Router>;
    /// Replaces a router's settings.
    router_update: networks Put "/routers/{router}", ADMIN, Run, Json<RouterSpec> => 200 Json<Router>;
    /// Deletes a router that has no floating IPs.
    router_delete: networks Delete "/routers/{router}", ADMIN, Run, NoBody => 204 NoBody;
    /// Lists floating IPs.
    floating_ip_list: networks Get "/floating-ips", VIEWER, Run, NoBody => 200 JsonList<FloatingIp>;
    /// Returns a floating IP.
    floating_ip_get: networks Get "/floating-ips/{address}", VIEWER, Run, NoBody => 200 Json<FloatingIp>;
    /// Creates a floating IP.
    floating_ip_create: networks Post "/floating-ips", ADMIN, Run, Json<FloatingIpCreate> => 201 Json<FloatingIp>;
    /// Assigns a floating IP to a NIC, or unassigns the address.
    floating_ip_update: networks Put "/floating-ips/{address}", OPERATOR, Run, Json<FloatingIpUpdate> => 200 Json<FloatingIp>;
    /// Deletes a floating IP.
    floating_ip_delete: networks Delete "/floating-ips/{address}", ADMIN, Run, NoBody => 204 NoBody;

    /// Lists networks.
    network_list: networks Get "/networks", VIEWER, Run, NoBody => 200 JsonList<Network>;
    /// Returns a network.
    network_get: networks Get "/networks/{network}", VIEWER, Run, NoBody => 200 Json<Network>;
    /// Creates a network.
    network_create: networks Post "/networks", ADMIN, Run, Json<NetworkCreate> => 202 JsonAccepted<Network>;
    /// Lists a network's DHCP reservations.
    network_reservation_list: networks Get "/networks/{network}/reservations", VIEWER, Run, NoBody => 200 JsonList<Reservation>;
    /// Reserves a DHCP address for a MAC address.
    network_reservation_create: networks Post "/networks/{network}/reservations", ADMIN, Run, Json<Reservation> => 201 Json<Reservation>;
    /// Deletes a DHCP reservation.
    network_reservation_delete: networks Delete "/networks/{network}/reservations/{mac}", ADMIN, Run, NoBody => 204 NoBody;
    /// Lists a NAT network's port forwards.
    network_forward_list: networks Get "/networks/{network}/forwards", VIEWER, Run, NoBody => 200 JsonList<PortForward>;
    /// Forwards a host port to a guest on a NAT network.
    network_forward_create: networks Post "/networks/{network}/forwards", ADMIN, Run, Json<PortForward> => 201 Json<PortForward>;
    /// Deletes a port forward. Established connections continue.
    network_forward_delete: networks Delete "/networks/{network}/forwards/{forward}", ADMIN, Run, NoBody => 204 NoBody;
    /// Returns a network's WireGuard VPN and its clients.
    network_vpn_get: networks Get "/networks/{network}/vpn", VIEWER, Run, NoBody => 200 Json<Vpn>;
    /// Enables or reconfigures the WireGuard VPN of an isolated or NAT network.
    network_vpn_set: networks Put "/networks/{network}/vpn", ADMIN, Run, Json<VpnSet> => 200 Json<Vpn>;
    /// Disables a VPN and deletes its key and clients.
    network_vpn_delete: networks Delete "/networks/{network}/vpn", ADMIN, Run, NoBody => 204 NoBody;
    /// Adds a VPN client and returns its configuration file.
    network_vpn_client_create: networks Post "/networks/{network}/vpn/clients", ADMIN, Run, Json<VpnClientCreate> => 201 Json<VpnClientCreated>;
    /// Revokes a VPN client.
    network_vpn_client_delete: networks Delete "/networks/{network}/vpn/clients/{client}", ADMIN, Run, NoBody => 204 NoBody;
    /// Returns a host's network settings and NICs.
    host_network_get: hosts Get "/hosts/{host}/network", VIEWER, Run, NoBody => 200 Json<HostNetwork>;
    /// Applies network settings to a host, which reverts them unless they are confirmed in time.
    host_network_set: hosts Put "/hosts/{host}/network", ADMIN, Run, Json<HostNetworkSet> => 200 Json<HostNetwork>;
    /// Saves a pending network change. Fails with `not_ready` until the change is in effect.
    host_network_confirm: hosts Post "/hosts/{host}/network/confirm", ADMIN, Run, NoBody => 200 Json<HostNetwork>;
    /// Connects a NIC to another network. The VM may be running.
    vm_nic_network_set: vms Put "/vms/{vm}/nics/{mac}/network", OPERATOR, Run, Json<NicNetworkSet> => 202 JsonAccepted<Vm>;
    /// Deletes a network that has no attached NICs.
    network_delete: networks Delete "/networks/{network}", ADMIN, Run, NoBody => 202 Json<Removal>;

    /// Lists VMs.
    vm_list: vms Get "/vms", VIEWER, Run, NoBody => 200 JsonList<Vm>;
    /// Returns a VM.
    vm_get: vms Get "/vms/{vm}", VIEWER, Run, NoBody => 200 Json<Vm>;
    /// Creates a stopped VM.
    vm_create: vms Post "/vms", OPERATOR, Run, Json<VmCreate> => 201 Json<Vm>;
    /// Updates or renames a VM. Hardware changes require the VM to be stopped.
    vm_update: vms Patch "/vms/{vm}", OPERATOR, Run, Json<VmUpdate> => 200 Json<Vm>;
    /// Inserts or ejects a CD-ROM image. The VM may be running.
    vm_medium_set: vms Put "/vms/{vm}/cdroms/{drive}", OPERATOR, Run, Json<CdromSpec> => 200 Json<Vm>;
    /// Replaces a VM's cloud-init settings, which the guest applies at its next start. The VM must be
    /// stopped if it has no settings yet.
    vm_cloud_init_set: vms Put "/vms/{vm}/cloud-init", OPERATOR, Run, Json<CloudInit> => 200 Json<Vm>;
    /// Removes the cloud-init settings and the seed of a stopped VM.
    vm_cloud_init_delete: vms Delete "/vms/{vm}/cloud-init", OPERATOR, Run, NoBody => 200 Json<Vm>;
    /// Creates a full clone from a snapshot or a stopped VM. The clone can be started when the
    /// tasks complete.
    vm_clone: vms Post "/vms/{vm}/clone", OPERATOR, Run, Json<VmClone> => 202 Json<VmMade>;
    /// Moves a VM that is not running to another host (cold migration). All volumes must be in
    /// shared pools.
    vm_move: vms Post "/vms/{vm}/move", OPERATOR, Run, Json<VmMove> => 200 Json<Vm>;
    /// Live-migrates a running VM, including its local disks. The task shows the progress and records the downtime.
    vm_migrate: vms Post "/vms/{vm}/migrate", OPERATOR, Run, Json<VmMigrate> => 202 JsonAccepted<Vm>;
    /// Cancels a VM's live migration, which is possible until the switch-over. Returns the migration's task.
    vm_migrate_cancel: vms Post "/vms/{vm}/migrate/cancel", OPERATOR, Run, NoBody => 202 JsonAccepted<Vm>;
    /// Checks which hosts a VM could be live-migrated to, without changing anything.
    vm_migration_plan: vms Get "/vms/{vm}/migration-plan", VIEWER, Run, NoBody => 200 Json<MigrationPlan>;
    /// Deletes a stopped VM and keeps its volumes.
    vm_delete: vms Delete "/vms/{vm}", OPERATOR, Run, NoBody => 202 Json<Removal>;
    /// Starts or resumes a VM. The task completes when the vCPUs are running.
    vm_start: vms Post "/vms/{vm}/start", OPERATOR, Run, NoBody => 202 JsonAccepted<Vm>, FROM_RESERVE;
    /// Shuts down a VM with the ACPI power button, and powers it off after a timeout.
    vm_stop: vms Post "/vms/{vm}/stop", OPERATOR, Run, NoBody => 202 JsonAccepted<Vm>;
    /// Suspends a running VM to disk and frees its memory. `start` resumes the VM; `kill` discards
    /// the saved state.
    vm_suspend: vms Post "/vms/{vm}/suspend", OPERATOR, Run, NoBody => 202 JsonAccepted<Vm>;
    /// Powers off a VM immediately, or discards the saved state of a suspended VM.
    vm_kill: vms Post "/vms/{vm}/kill", OPERATOR, Run, NoBody => 202 JsonAccepted<Vm>;
    /// Shuts down and restarts a VM.
    vm_reboot: vms Post "/vms/{vm}/reboot", OPERATOR, Run, NoBody => 202 JsonAccepted<Vm>;
    /// Attaches a disk. For a running VM, the task completes when the disk is hot-added.
    vm_disk_add: vms Post "/vms/{vm}/disks", OPERATOR, Run, Json<DiskSpec> => 202 JsonAccepted<Vm>;
    /// Sets a disk's I/O limits. The VM may be running; the task completes when the limits apply.
    vm_disk_update: vms Patch "/vms/{vm}/disks/{volume}", OPERATOR, Run, Json<DiskUpdate> => 202 JsonAccepted<Vm>;
    /// Detaches a disk. For a running VM, the task fails if the guest does not release the disk.
    vm_disk_remove: vms Delete "/vms/{vm}/disks/{volume}", OPERATOR, Run, NoBody => 202 JsonAccepted<Vm>, FORCE;
    /// Attaches a NIC. For a running VM, the task completes when the NIC is hot-added.
    vm_nic_add: vms Post "/vms/{vm}/nics", OPERATOR, Run, Json<NicSpec> => 202 JsonAccepted<Vm>;
    /// Sets a NIC's rate limits. The VM may be running; the task completes when the limits apply.
    vm_nic_update: vms Patch "/vms/{vm}/nics/{mac}", OPERATOR, Run, Json<NicUpdate> => 202 JsonAccepted<Vm>;
    /// Detaches a NIC. A running guest is asked to release the NIC first.
    vm_nic_remove: vms Delete "/vms/{vm}/nics/{mac}", OPERATOR, Run, NoBody => 202 JsonAccepted<Vm>, FORCE;
    /// Attaches a PCI passthrough device. For a running VM, the task completes when the device is
    /// hot-added.
    vm_pci_add: vms Post "/vms/{vm}/pci", OPERATOR, Run, Json<PciSpec> => 202 JsonAccepted<Vm>;
    /// Detaches a PCI passthrough device. A running guest is asked to release the device first.
    /// Devices present at VM start cannot be hot-removed.
    vm_pci_remove: vms Delete "/vms/{vm}/pci/{address}", OPERATOR, Run, NoBody => 202 JsonAccepted<Vm>, FORCE;
    /// Creates a snapshot of a VM's disks, UEFI variables and, optionally, memory. The VM may be
    /// running. The snapshot exists when the task completes.
    vm_snapshot_take: vms Post "/vms/{vm}/snapshots", OPERATOR, Run, Json<SnapshotCreate> => 202 JsonAccepted<Vm>;
    /// Reverts a stopped VM to a snapshot. Disk changes not captured in a snapshot are lost.
    vm_snapshot_revert: vms Post "/vms/{vm}/snapshots/{snapshot}/revert", OPERATOR, Run, NoBody => 202 JsonAccepted<Vm>;
    /// Deletes a snapshot of a running or stopped VM without changing the VM's current state.
    vm_snapshot_delete: vms Delete "/vms/{vm}/snapshots/{snapshot}", OPERATOR, Run, NoBody => 202 JsonAccepted<Vm>;
    /// Opens the serial console: output since power-on, then live output. Uses binary messages in
    /// both directions.
    vm_serial: vms Get "/vms/{vm}/serial", OPERATOR, Run, NoBody => 101 WebSocket;
    /// Opens the graphical console: RFB 3.8 without VNC authentication, in binary messages with the
    /// noVNC subprotocol `binary`.
    vm_display: vms Get "/vms/{vm}/display", OPERATOR, Run, NoBody => 101 WebSocket;
    /// Connects to a virtio-vsock port in the guest, using binary messages. An empty message closes
    /// the client's sending side.
    vm_port: vms Get "/vms/{vm}/ports/{port}", OPERATOR, Run, NoBody => 101 WebSocket;
    /// Returns a screenshot of the VM's display.
    vm_screenshot: vms Get "/vms/{vm}/screenshot", OPERATOR, Run, NoBody => 200 Png;
    /// Sets the balloon target of a running VM. The target applies until the VM stops.
    vm_memory_target_set: vms Put "/vms/{vm}/memory-target", OPERATOR, Run, Json<MemoryTarget> => 204 NoBody;
    /// Resizes a VM's memory. For a running VM, the task completes when the exact size is reached;
    /// on failure the size is unchanged.
    vm_memory_set: vms Put "/vms/{vm}/memory", OPERATOR, Run, Json<MemorySet> => 202 JsonAccepted<Vm>;
    /// Changes a VM's vCPU count. For a running VM, the task completes when the guest has been
    /// notified of added vCPUs or has released removed ones.
    vm_vcpus_set: vms Put "/vms/{vm}/vcpus", OPERATOR, Run, Json<VcpusSet> => 202 JsonAccepted<Vm>;
    /// Returns the operating system, hostname, addresses, memory and file system usage reported by
    /// the guest agent.
    vm_agent: vms Get "/vms/{vm}/agent", VIEWER, Run, NoBody => 200 Json<GuestAgent>;
    /// Starts a program in the guest. Poll `vm_exec_status` for the result.
    vm_exec: vms Post "/vms/{vm}/agent/exec", OPERATOR, Run, Json<GuestExec> => 201 Json<GuestProcess>;
    /// Returns the state of a program in the guest. The result of a finished program is returned
    /// only once.
    vm_exec_status: vms Get "/vms/{vm}/agent/exec/{pid}", OPERATOR, Run, NoBody => 200 Json<GuestExecStatus>;
    /// Downloads a file of at most 4 GiB from the guest.
    vm_file_read: vms Get "/vms/{vm}/agent/files/{path}", OPERATOR, Run, NoBody => 200 Octets;
    /// Creates or replaces a file of at most 4 GiB in the guest.
    vm_file_write: vms Put "/vms/{vm}/agent/files/{path}", OPERATOR, Run, Octets => 200 Json<GuestFileWritten>;
    /// Sets the password of an account in the guest.
    vm_password_set: vms Put "/vms/{vm}/agent/password", OPERATOR, Run, Json<GuestPasswordSet> => 204 NoBody;
    /// Returns the authorized SSH keys of an account in the guest.
    vm_ssh_keys_get: vms Get "/vms/{vm}/agent/ssh-keys/{account}", OPERATOR, Run, NoBody => 200 Json<GuestSshKeys>;
    /// Adds and removes authorized SSH keys of an account in the guest.
    vm_ssh_keys_update: vms Patch "/vms/{vm}/agent/ssh-keys/{account}", OPERATOR, Run, Json<GuestSshKeysUpdate> => 200 Json<GuestSshKeys>;
    /// Sets the guest's clock to the host's time.
    vm_time_sync: vms Post "/vms/{vm}/agent/time", OPERATOR, Run, NoBody => 204 NoBody;
    /// Runs the guest's freeze hooks, then flushes and freezes its file systems for a limited time.
    vm_freeze: vms Post "/vms/{vm}/agent/freeze", OPERATOR, Run, Json<GuestFreeze> => 200 Json<GuestFreezeCount>;
    /// Thaws the guest's file systems and runs its thaw hooks.
    vm_thaw: vms Post "/vms/{vm}/agent/thaw", OPERATOR, Run, NoBody => 200 Json<GuestFreezeCount>;
    /// Returns the host's guest tools CD as an ISO image on that host, creating the image if needed.
    guest_tools_create: hosts Post "/hosts/{host}/guest-tools", OPERATOR, Run, NoBody => 200 Json<Image>;
    /// Returns up to 1 MiB of recent serial console output as plain text, even if the VM has
    /// stopped.
    vm_log: vms Get "/vms/{vm}/log", OPERATOR, Run, NoBody => 200 Text;
    /// Sends a non-maskable interrupt (NMI) to all vCPUs. Depending on its configuration, the guest
    /// prints a backtrace, panics or writes a crash dump.
    vm_nmi: vms Post "/vms/{vm}/nmi", OPERATOR, Run, NoBody => 204 NoBody;
    /// Live-upgrades a running VM to the host's current VMM version, pausing the guest briefly. On
    /// failure, the VM continues in its existing process.
    vm_renew: vms Post "/vms/{vm}/renew", OPERATOR, Run, NoBody => 200 Json<VmRenewed>;
    /// Downloads guest memory and registers as an ELF core for `crash` or `gdb`. The dump contains
    /// the guest's secrets. The VM is paused until the download ends.
    vm_dump: vms Post "/vms/{vm}/dump", OPERATOR, Run, NoBody => 200 Octets;
    /// Downloads the ELF core saved by `dump_on_crash` at the last crash. The dump contains the
    /// guest's secrets.
    vm_crash_dump: vms Get "/vms/{vm}/crash-dump", OPERATOR, Run, NoBody => 200 Octets;
    /// Deletes a VM's saved crash dump.
    vm_crash_dump_delete: vms Delete "/vms/{vm}/crash-dump", OPERATOR, Run, NoBody => 204 NoBody;
    /// Downloads a support bundle: a tar archive with the VM's configuration, VMM counters, recent
    /// console output and related host log entries.
    vm_report: vms Get "/vms/{vm}/report", ADMIN, Run, NoBody => 200 Octets;

    /// Lists operations on the VM, with a reason for each that is currently unavailable.
    vm_actions: vms Get "/vms/{vm}/actions", VIEWER, Run, NoBody => 200 JsonList<Can>;
    /// Lists operations on the host, with a reason for each that is currently unavailable.
    host_actions: hosts Get "/hosts/{host}/actions", VIEWER, Run, NoBody => 200 JsonList<Can>;
    /// Lists operations on the volume, with a reason for each that is currently unavailable.
    volume_actions: volumes Get "/volumes/{volume}/actions", VIEWER, Run, NoBody => 200 JsonList<Can>;
    /// Lists operations on the image, with a reason for each that is currently unavailable.
    image_actions: images Get "/images/{image}/actions", VIEWER, Run, NoBody => 200 JsonList<Can>;
    /// Lists operations on the pool, with a reason for each that is currently unavailable.
    pool_actions: pools Get "/pools/{pool}/actions", VIEWER, Run, NoBody => 200 JsonList<Can>;
    /// Lists operations on the network, with a reason for each that is currently unavailable.
    network_actions: networks Get "/networks/{network}/actions", VIEWER, Run, NoBody => 200 JsonList<Can>;
    /// Lists operations on the user, with a reason for each that is currently unavailable.
    user_actions: users Get "/users/{user}/actions", ADMIN, Run, NoBody => 200 JsonList<Can>;

    /// Returns a host's CPU, memory, disk and network history.
    host_history: monitoring Get "/hosts/{host}/history", VIEWER, Run, NoBody => 200 Json<History>, SECONDS;
    /// Returns a VM's CPU, memory, disk and network history from all hosts that it has run on.
    vm_history: monitoring Get "/vms/{vm}/history", VIEWER, Run, NoBody => 200 Json<History>, SECONDS;
    /// Returns recent entries from a host's in-memory log.
    host_logs: monitoring Get "/hosts/{host}/logs", ADMIN, Run, NoBody => 200 JsonList<LogLine>, SINCE_LINE;
    /// Lists the size and free space of each pool and of each host's local storage.
    capacity_list: monitoring Get "/capacity", VIEWER, Run, NoBody => 200 JsonList<StorageCapacity>;
    /// Lists current alerts, most severe first.
    alert_list: monitoring Get "/alerts", VIEWER, Run, NoBody => 200 JsonList<Alert>;
    /// Returns the alert webhook.
    webhook_get: monitoring Get "/alerts/webhook", ADMIN, Run, NoBody => 200 Json<Webhook>;
    /// Sets the webhook that receives a signed notification when alerts change.
    webhook_set: monitoring Put "/alerts/webhook", ADMIN, Run, Json<WebhookSet> => 200 Json<Webhook>;
    /// Removes the alert webhook.
    webhook_delete: monitoring Delete "/alerts/webhook", ADMIN, Run, NoBody => 204 NoBody;
    /// Sends a test notification from this host and reports any delivery error.
    webhook_test: monitoring Post "/alerts/webhook/test", ADMIN, Run, NoBody => 204 NoBody;
    /// Returns the syslog server and each host's delivery status.
    syslog_get: monitoring Get "/syslog", ADMIN, Run, NoBody => 200 Json<Syslog>;
    /// Forwards audit records and host logs to a syslog server.
    syslog_set: monitoring Put "/syslog", ADMIN, Run, Json<SyslogSettings> => 200 Json<SyslogSettings>;
    /// Stops forwarding to the syslog server.
    syslog_delete: monitoring Delete "/syslog", ADMIN, Run, NoBody => 204 NoBody;

    /// Returns the certificate settings.
    certificate_get: certificates Get "/certificate", VIEWER, Run, NoBody => 200 Json<Certificate>;
    /// Downloads the cluster CA's certificate in PEM format.
    certificate_ca_get: certificates Get "/certificate/ca", VIEWER, Run, NoBody => 200 Text;
    /// Sets the additional DNS names in every host's certificate.
    certificate_names_set: certificates Put "/certificate/names", ADMIN, Run, Json<CertificateNamesSet> => 200 Json<Certificate>;
    /// Installs a site certificate, which all hosts present to clients that request one of its names.
    certificate_site_set: certificates Put "/certificate/site", ADMIN, Run, Json<SiteCertificateSet> => 200 Json<Certificate>;
    /// Removes the site certificate.
    certificate_site_delete: certificates Delete "/certificate/site", ADMIN, Run, NoBody => 200 Json<Certificate>;

    /// Lists tasks, newest first.
    task_list: tasks Get "/tasks", VIEWER, Run, NoBody => 200 JsonList<Task>, LIMIT;
    /// Returns a task. With `wait`, blocks until the task finishes.
    task_get: tasks Get "/tasks/{task}", VIEWER, Run, NoBody => 200 Json<Task>, WAIT;
    /// Cancels a backup, restore, verification, rescan or prune.
    task_cancel: tasks Post "/tasks/{task}/cancel", OPERATOR, Run, NoBody => 200 Json<Task>;

    /// Downloads an encrypted backup of the cluster state and the API's CA key. Volume and image
    /// contents are not included.
    backup_create: backup Post "/backup", ADMIN, Run, Json<BackupCreate> => 200 Octets;

    /// Streams changes as resumable server-sent events.
    events: events Get "/events", VIEWER, Run, NoBody => 200 EventStream, SINCE_REVISION;
    /// Lists audit log entries, newest first. Retains 10,000 changes, 5,000 refusals and 5,000
    /// entries about sign-ins and users' own credentials.
    audit_list: audit Get "/audit", ADMIN, Run, NoBody => 200 JsonList<AuditRecord>, LIMIT, OFFSET;

    /// Returns this host's status.
    system_get: system Get "/system", VIEWER, Any, NoBody => 200 Json<System>;
    /// Reboots or powers off this host.
    system_power: system Post "/system/power", ADMIN, Any, Json<PowerRequest> => 202 NoBody;
    /// Returns this host's management network settings.
    system_network_get: system Get "/system/network", VIEWER, Any, NoBody => 200 Json<NetworkSettings>;
    /// Applies and saves this host's management network settings.
    system_network_set: system Put "/system/network", ADMIN, Any, Json<NetworkSettings> => 200 Json<NetworkSettings>;
    /// Returns this host's progress in joining a cluster.
    system_join_get: system Get "/system/join", VIEWER, Run, NoBody => 200 Json<JoinStatus>;
    /// Joins this host to a cluster. Requires an administrator, or the setup token before initial
    /// setup.
    system_join: system Post "/system/join", PUBLIC, Run, Json<JoinStart> => 202 Json<JoinStatus>;
    /// Cancels a join request that has not been approved yet.
    system_join_cancel: system Delete "/system/join", ADMIN, Run, NoBody => 200 Json<JoinStatus>;
    /// Recovers the cluster on this host after all other hosts are permanently lost, then restarts
    /// the daemon. Requires an administrator's token or password. Data stored only on the lost
    /// hosts is lost, and their VMs remain stopped until started manually.
    system_recover: system Post "/system/recovery", PUBLIC, Run, Json<Recovery> => 202 Json<Founded>;
    /// Restores a cluster backup onto this empty host. Requires an administrator, or the setup
    /// token before initial setup. The body is one line of JSON, `{"passphrase": …, "setup_token":
    /// …}`, followed by the backup. No VMs are started.
    system_restore: system Post "/system/restore", PUBLIC, Run, Octets => 202 Json<Founded>;
    /// Returns recent entries from this host's in-memory log.
    system_logs: system Get "/system/logs", ADMIN, Any, NoBody => 200 JsonList<LogLine>, SINCE_LINE;

    /// Returns the installer's status and the available disks.
    install_get: install Get "/install", VIEWER, Install, NoBody => 200 Json<InstallStatus>;
    /// Installs limiquantix on a disk and reboots from that disk.
    install_start: install Post "/install", ADMIN, Install, Json<InstallRequest> => 202 Json<InstallStatus>;
}
