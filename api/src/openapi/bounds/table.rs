//! The declaration of all bounds. `#[schema]` takes only literals, and these are mostly constants.
//!
//! A row names schemas, and fields that each of them has. `list.*` stands for each item of an array
//! or each value of a map, and `map.{key}` for each key. The settings of a VM have their bounds in
//! their own rows, in `vms/definition/table.rs`.

use std::sync::LazyLock;

use super::check::{distinct, user_data_bytes, utf16_units, without_empty_tail};
use super::{Bound, bytes, entries, range, token};
use crate::ErrorCode::{BadRequest, Exhausted};
use crate::backup_targets::{BANDWIDTH_MAX, OBJECT_LOCK_DAYS_MAX};
use crate::import_plans::PLAN_VMS_MAX;
use crate::import_sources::SOURCE_TEXT_MAX;
use crate::pools::shared_lun::LUNS_MAX;
use crate::vms::{self, CDROMS_MAX, DEVICES_MAX, DISKS_MAX};
use crate::{
    backup_exports, backup_schedules, backups, cloud_init, folders, guestinfo, guests,
    host_options, import_checks, import_plans, joining, limits, recovery_plans, resource_pools,
    shutdown, sites, snapshots, space, templates, users, verification, volumes,
};

const DEVICES: u64 = DEVICES_MAX as u64;
const MEMORY_MIN: i64 = vms::MEMORY_MIN.0 as i64;
const MEMORY_MAX: u64 = vms::MEMORY_MAX.0;
const PORT_MAX: u64 = u16::MAX as u64;
const RTC_OFFSET: i64 = vms::RTC_OFFSET_MAX_SECONDS;

pub(super) fn all() -> impl Iterator<Item = &'static Bound> {
    static SETTINGS: LazyLock<Vec<Bound>> = LazyLock::new(|| {
        let tables = [
            ("VmCreate VmUpdate", vms::VM_SETTINGS),
            ("DesiredDisk DiskSpec", vms::DISK_SETTINGS),
            ("DesiredNic NicSpec", vms::NIC_SETTINGS),
        ];
        let mut all = Vec::new();
        for (owners, table) in tables {
            for setting in table {
                all.extend(setting.bounds.iter().map(|bound| Bound {
                    owners,
                    fields: format!("{}{}", setting.name, bound.fields).leak(),
                    ..*bound
                }));
            }
        }
        all
    });
    [RANGES, ENTRIES, LENGTHS, TOKENS, &SETTINGS]
        .into_iter()
        .flatten()
}

#[rustfmt::skip]
const RANGES: &[Bound] = &[
    range("AlertLevels", "critical warning", 1, 1_000_000_000),
    range("AlertRuleSpec", "seconds", 0, crate::alert_policy::RULE_SECONDS_MAX as u64),
    range("AlertSilenceSpec", "ends_at", 0, import_plans::CUTOVER_AT_MAX.0).hint("specify a time within a year, in milliseconds since 1970"),
    range("BackupAgeLimit", "days", 0, 36_500).hint("use 0 for no limit"),
    range("BackupDiskAttach BackupDiskRestore", "disk", 0, DISKS_MAX as u64 - 1).hint("disks are numbered from 0"),
    range("BackupExportCreate", "lifetime_seconds", 1, backup_exports::LIFETIME_SECONDS_MAX as u64).code(BadRequest),
    range("BackupScheduleSpec", "boot_test_seconds", 1, backup_schedules::BOOT_TEST_SECONDS_MAX as u64),
    range("BackupScheduleSpec", "utc_offset_minutes", -14 * 60, 14 * 60),
    range("BackupTargetCreate BackupTargetUpdate", "download_mib_per_second upload_mib_per_second", 0, BANDWIDTH_MAX as u64).hint("use 0 for no limit"),
    range("BackupTargetCreate BackupTargetUpdate", "undelete_days", 1, OBJECT_LOCK_DAYS_MAX as u64).hint("choose a period that begins before the files were deleted"),
    range("BackupTimingDaily", "daily.hour", 0, 23),
    range("BackupTimingDaily", "daily.minute", 0, 59),
    range("BackupTimingInterval", "interval.minutes", 1, 7 * 24 * 60),
    range("ConfigurationBackupSet", "interval_minutes", 1, 7 * 24 * 60),
    range("ConfigurationBackupSet", "keep", 1, 1000),
    range("BootDeviceCdrom", "cdrom", 0, CDROMS_MAX as u64 - 1).hint("devices are numbered from 0"),
    range("BootDeviceDisk", "disk", 0, DISKS_MAX as u64 - 1).hint("devices are numbered from 0"),
    range("BootDeviceNic", "nic", 0, DEVICES - 1).hint("devices are numbered from 0"),
    range("CpuAllocation", "limit_millicores", 100, 1 << 40).hint("1000 millicores are one CPU; omit the limit to make the pool unlimited"),
    range("CpuAllocation", "reservation_millicores", 0, 1 << 40).hint("1000 millicores are one CPU"),
    range("CpuAllocation MemoryAllocation", "shares", 1, resource_pools::SHARES_MAX as u64).hint("use 2000 for low, 4000 for normal or 8000 for high priority"),
    range("DiskBusSet NicModelSet", "queues", 1, vms::QUEUES_MAX as u64).hint("omit `queues` for the default"),
    range("DiskBusSet", "physical_sector_size", 512, 4096).hint("choose 512 or 4096"),
    range("EmailSettings SyslogSettings VpnSet", "port", 1, PORT_MAX),
    range("GuestFreeze", "seconds", 1, guests::FREEZE_SECONDS_MAX as u64),
    range("HostInterface NetworkSettings", "vlan", 2, 4094).checked_by_handler(),
    range("HostInterface NetworkSettings Uplink", "mtu", 1280, 9216).checked_by_handler(),
    range("HostNetworkSet", "confirm_within_seconds", 10, 3600).tolerating(0, 0).hint("use 0 for a change that never reverts"),
    range("IdentityProviderSpec", "max_token_days", 1, 3650).tolerating(0, 0).hint("choose a shorter lifetime"),
    range("ImageCreate", "size_bytes", 1, volumes::SIZE_MAX.0 << 20).hint("send the file's length in bytes"),
    range("ImportPlanCreate", "bandwidth_mib_per_second", 1, import_plans::BANDWIDTH_MAX as u64).hint("choose another value, or omit it"),
    range("ImportPlanCreate", "shutdown_timeout_seconds", 1, import_plans::SHUTDOWN_TIMEOUT_MAX as u64),
    range("ImportPlanCreate ImportPlanUpdate", "concurrency", 1, import_plans::CONCURRENCY_MAX as u64),
    range("ImportPlanCreate ImportPlanUpdate", "sync_interval_seconds", 1, import_plans::SYNC_INTERVAL_MAX as u64),
    range("ImportPlanCutover", "at", 0, import_plans::CUTOVER_AT_MAX.0).hint("specify a time before the year 2200, in milliseconds since 1970"),
    range("ImportPlanCutover", "window_seconds", 1, import_plans::CUTOVER_WINDOW_MAX as u64),
    range("ImportPlanUpdate", "bandwidth_mib_per_second", 0, import_plans::BANDWIDTH_MAX as u64).hint("use 0 for no limit"),
    range("ImportSourceCheck", "read_mib", 1, import_checks::CHECK_READ_MIB_MAX as u64),
    range("ImportSourceCheck", "timeout_seconds", 1, import_checks::CHECK_TIMEOUT_MAX as u64),
    range("JoinTokenCreate", "hours", 1, joining::HOURS_MAX as u64),
    range("JoinTokenCreate", "uses", 1, joining::USES_MAX as u64),
    range("MemoryAllocation", "guarantee_percent", 0, 100),
    range("MemoryAllocation", "limit reservation", 0, 1 << 40).unit("MiB"),
    range("MemorySet VmImport", "memory", MEMORY_MIN, MEMORY_MAX).unit("MiB"),
    range("MemoryTarget", "memory", MEMORY_MIN, MEMORY_MAX).checked_by_handler(),
    range("NetworkOptions", "mtu", 1280, 9000),
    range("NetworkOptions", "vlan", 2, 4094).hint("omit the VLAN for untagged traffic"),
    range("OvercommitSet", "percent", space::OVERCOMMIT_PERCENT_MIN as i64, space::OVERCOMMIT_PERCENT_MAX as u64),
    range("PortForward PortForwardUpdate", "host_port port", 1, PORT_MAX),
    range("ProtectionRule", "keep_points", 1, sites::KEEP_POINTS_MAX as u64),
    range("ProtectionRule", "rpo_minutes", sites::RPO_MINUTES_MIN as i64, sites::RPO_MINUTES_MAX as u64),
    range("RateLimits", "bytes_burst bytes_per_second operations_burst operations_per_second", 1, limits::LIMIT_MAX).hint("omit a rate to leave it unlimited"),
    range("RecoveryStart", "at", 0, import_plans::CUTOVER_AT_MAX.0).hint("specify the time in milliseconds since 1970"),
    range("RecoveryStart", "boot_timeout_seconds", 0, recovery_plans::GUEST_SECONDS_MAX as u64),
    range("RecoveryStart", "shutdown_timeout_seconds", 1, recovery_plans::GUEST_SECONDS_MAX as u64),
    range("Replicated", "rebuild_delay_seconds", 10, 86_400),
    range("Replicated ReplicationPlanRequest", "disk_memory_mib", 1024, 16384),
    range("Replicated ReplicationPlanRequest", "reserve_percent", 5, 99),
    range("ReserveSet", "hosts", 0, 4),
    range("S3Location", "object_lock_days", 0, OBJECT_LOCK_DAYS_MAX as u64),
    range("ScsiAddress", "controller", 0, 3),
    range("ScsiAddress", "target", 0, 63).hint("choose a target within this range, other than 7"),
    range("ShutdownRequest", "guest_timeout_seconds", 1, shutdown::GUEST_TIMEOUT_SECONDS_MAX as u64),
    range("TrashSettingsUpdate", "retention_hours undo_hours", 0, crate::trash::HOURS_MAX as u64),
    range("UpsPolicy", "guest_timeout_seconds", 1, shutdown::GUEST_TIMEOUT_SECONDS_MAX as u64),
    range("UpsPolicy", "runtime_seconds", 0, crate::ups::RUNTIME_SECONDS_MAX as u64),
    bytes("ClusterUpdateStart", "sha256", 64),
    range("SiteCreate SiteUpdate", "lock_hours", 0, sites::LOCK_HOURS_MAX as u64),
    range("SiteCreate SiteUpdate", "quota", 0, 1 << 40).unit("MiB"),
    range("SiteUpdate", "bandwidth_mib_per_second", 0, BANDWIDTH_MAX as u64).hint("use 0 for no limit"),
    range("TemplateCreate TemplateDeploy", "disk_size", 1, volumes::SIZE_MAX.0).unit("MiB"),
    range("ScheduleSpec", "timeout_seconds", 0, 86_400).hint("use 0 for no limit"),
    range("ScheduleSpec SnapshotCreate", "expire_seconds", 0, snapshots::EXPIRY_SECONDS_MAX as u64).hint("use 0 for no expiry"),
    range("SnapshotExpiry", "seconds", 0, snapshots::EXPIRY_SECONDS_MAX as u64).hint("use 0 for no expiry"),
    range("TemplateDeploy", "count", 1, templates::DEPLOY_COUNT_MAX as u64).hint("deploy more VMs with several requests"),
    range("TokenCreate", "days", 1, 3650),
    range("VcpusSet VmImport", "vcpus", 1, vms::VCPUS_MAX as u64),
    range("VerificationRequest", "size", verification::SIZE_UNIT_MIB as i64, verification::SIZE_MAX_MIB).unit("MiB"),
    range("VerificationRequest", "timeout_seconds", 0, u32::MAX as u64),
    range("VmImport", "rtc_offset_seconds", -RTC_OFFSET, RTC_OFFSET as u64).hint("choose an offset of less than 100 years"),
    range("VolumeCreate VolumeUpdate", "size", 1, volumes::SIZE_MAX.0).unit("MiB"),
];

#[rustfmt::skip]
const ENTRIES: &[Bound] = &[
    entries("DryRun", "requests", crate::costs::REQUESTS_MAX).hint("use several dry runs"),
    entries("PlannedRequest", "parameters", 8),
    entries("TrashEmpty", "entries", crate::trash::PURGE_MAX).hint("use several requests"),
    entries("KeyServer", "addresses", 8),
    entries("BackupScheduleSpec", "tags vms", 500).hint("select VMs by tag, or use several schedules"),
    entries("BackupScope", "projects", crate::vm_selection::SELECTORS_MAX),
    entries("VmSelection", "projects tags vms", crate::vm_selection::SELECTORS_MAX),
    entries("BackupTimingDaily", "daily.weekdays", 7).hint("list each weekday once"),
    entries("BootSpecFirmware", "firmware.order", DISKS_MAX + DEVICES_MAX + CDROMS_MAX).hint("list each device once"),
    entries("CephRbd", "monitors", 9),
    entries("CertificateNamesSet", "dns_names", 64),
    entries("CloudInit WindowsCustomization", "dns_search dns_servers", cloud_init::DNS_ENTRIES_MAX),
    entries("CloudInit WindowsCustomization", "interfaces", DEVICES_MAX).measured_by(without_empty_tail).hint("specify one entry for each NIC"),
    entries("RiskUpdate", "dismiss restore", 32),
    entries("GuestinfoUpdate", "set unset", guestinfo::KEYS_MAX).unit("keys"),
    entries("CloudInit", "ssh_keys", cloud_init::SSH_KEYS_MAX).unit("keys"),
    entries("DesiredNic", "security_groups", 16),
    entries("GroupSpec", "external", 64).measured_by(distinct).code(Exhausted),
    entries("GroupSpec", "members", 1000).code(Exhausted),
    entries("HostOptions", "ntp_servers", host_options::NTP_SERVERS_MAX).checked_by_handler(),
    entries("HostRouting", "no_proxy routes", 64),
    entries("ImportMappings", "datastores folders names networks", PLAN_VMS_MAX).hint("remove some entries, or divide the VMs among several plans"),
    // A VM can be listed by its ID, its name on the source and its name here.
    entries("ImportPlanCutover ImportPlanCutoverCancel ImportPlanRetry ImportPlanRollback ImportPlanStart", "vms", 3 * PLAN_VMS_MAX).measured_by(distinct).hint("list only VMs of the plan"),
    entries("ImportSelection", "exclude folders patterns vms", PLAN_VMS_MAX).hint("use folders and patterns"),
    entries("ImportSnapshotAbandon", "names", 3 * PLAN_VMS_MAX),
    entries("ImportSourceCheck", "datastores", import_checks::CHECK_DATASTORES_MAX),
    entries("Iscsi", "portals", 15).hint("a pool can have 16 portals, including `portal`"),
    entries("LdapSettings", "urls", 4),
    entries("LvmThin", "disks erase", 64).measured_by(distinct),
    entries("NetworkOptions", "trunk", 64).hint("use ranges, such as `30-39`"),
    entries("DesiredNic NicSecuritySpec", "addresses", 32),
    entries("NicSecuritySpec", "groups", 16),
    entries("NvmeTcp", "portals", 16).hint("name one portal for each path"),
    entries("ProtectionRule", "projects tags", sites::SITE_VMS_MAX),
    entries("ProtectionRule RecoveryGroup RecoveryPlanSpec RecoveryStart ReplicaSelection", "vms", sites::SITE_VMS_MAX),
    entries("RecoveryPlanSpec", "addresses networks pools projects start_order test_networks", sites::SITE_VMS_MAX),
    entries("RouterSpec", "dns_servers", 4),
    entries("RouterSpec", "networks", 256),
    entries("SecurityGroupSpec", "rules", 500).hint("use fewer rules; each port or range of a list is one rule"),
    entries("SharedLun", "erase", LUNS_MAX).measured_by(distinct),
    entries("SharedLun", "luns", LUNS_MAX),
    entries("SiteCreate", "local_addresses", sites::SITE_ADDRESSES_MAX),
    entries("SiteUpdate", "addresses", sites::SITE_ADDRESSES_MAX),
    entries("SiteUpdate", "rules", sites::RULES_MAX).hint("select VMs by tag or project"),
    entries("VerificationRequest", "hosts networks only pools", 256).hint("omit the list to select everything"),
    entries("VmApply", "disks", DISKS_MAX).hint("specify fewer devices"),
    entries("VmApply", "nics", DEVICES_MAX).hint("specify fewer devices"),
    entries("VmImport VmRestore", "networks", DEVICES_MAX).measured_by(distinct).hint("map only the networks of the VM's NICs"),
    entries("VmNextStart", "disks", DISKS_MAX).hint("specify fewer devices"),
    entries("VmNextStart", "nics", DEVICES_MAX).hint("specify fewer devices"),
    entries("VmRegister", "networks security_groups", 256),
    entries("VmRestoreMapped", "security_groups", 256),
];

#[rustfmt::skip]
const LENGTHS: &[Bound] = &[
    range("NicUpdate", "acpi_index", 0, u32::MAX as u64),
    bytes("NicUpdate", "acpi_label", vms::ACPI_LABEL_MAX),
    bytes("AlertAcknowledge AlertSilenceSpec", "alert", 512),
    bytes("AlertAcknowledge", "comment", crate::alert_policy::REASON_LEN_MAX),
    bytes("AlertSilenceSpec", "kind", 64),
    bytes("HostApproval", "code", 64),
    bytes("PlannedRequest", "operation parameters.{key}", 64),
    bytes("PlannedRequest", "parameters.*", 1024),
    bytes("PlannedRequest", "body", crate::endpoints::JSON_LEN_MAX),
    bytes("AlertSilenceSpec", "reason", crate::alert_policy::REASON_LEN_MAX),
    bytes("FindingSelect", "id", 128),
    bytes("KeyFile", "content", 512 << 10),
    bytes("KeyServer", "ca_certificate client_certificate", 64 << 10),
    bytes("KeyServerSet", "client_key", 64 << 10),
    bytes("UpsSpec", "address", 330).hint("use the form `DEVICE@SERVER[:PORT]`"),
    bytes("BackupLocationNfs PoolKindNfs", "nfs.export", 1024),
    bytes("BackupLocationNfs PoolKindNfs", "nfs.server", 253).hint("use a hostname or IP address, such as `nas.example.org`"),
    bytes("BackupTargetCreate BackupTargetUpdate", "passphrase", 1024).hint("choose a shorter passphrase"),
    bytes("ConfigurationBackupSet ConfigurationSource", "passphrase", 1024).hint("choose a shorter passphrase"),
    bytes("BootSpecKernel", "kernel.cmdline", vms::CMDLINE_LEN_MAX).hint("shorten the command line"),
    bytes("CloudInit", "user_data", cloud_init::USER_DATA_LEN_MAX).measured_by(user_data_bytes).hint("let the user data download large files"),
    bytes("DomainJoin", "organizational_unit password user", 1024).measured_by(utf16_units).unit("characters"),
    bytes("FolderSpec", "tag", folders::TAG_LEN_MAX).hint("choose a shorter mount tag"),
    bytes("GroupSpec", "external.*", 512).hint("use `PROVIDER:GROUP`, such as `corp:vm-admins`"),
    bytes("GuestExec", "program", 4096),
    bytes("GuestPasswordSet", "account", 256),
    bytes("GuestPasswordSet", "password", users::PASSWORD_LEN_MAX),
    bytes("ImportMappings", "datastores.{key} folders.{key} names.{key} networks.{key}", SOURCE_TEXT_MAX),
    bytes("ImportPlanCutover ImportPlanCutoverCancel ImportPlanRetry ImportPlanRollback ImportPlanStart", "vms.*", SOURCE_TEXT_MAX).hint("use the VM's ID on the source, which the plan shows"),
    bytes("ImportSelection", "exclude.* folders.* patterns.* vms.*", SOURCE_TEXT_MAX),
    bytes("ImportSnapshotAbandon", "names.*", SOURCE_TEXT_MAX),
    bytes("ImportSourceCheck", "datastores.*", SOURCE_TEXT_MAX),
    bytes("ImportSourceCreate ImportSourceUpdate", "password url user", SOURCE_TEXT_MAX),
    bytes("LdapGroupSearch", "filter", 1024),
    bytes("LdapSettings", "user_filter", 1024),
    bytes("ProjectSpec", "description", 256),
    bytes("S3Location", "access_key bucket endpoint prefix region secret_key", 1024),
    bytes("S3Location", "ca_certificate", 64 << 10).hint("include only the authority that signed the server's certificate"),
    // More than twice the longest list of ranges that a group can hold.
    bytes("SecurityRule", "ports", 16 << 10).hint("use ranges, such as `8000-8099`"),
    bytes("SiteCreate", "code", 8192).hint("copy the pairing code from the other site"),
    bytes("SnapshotCreate SnapshotUpdate", "description", snapshots::DESCRIPTION_LEN_MAX),
    bytes("VmBackupCreate VmBackupUpdate", "notes", backups::BACKUP_NOTES_LEN_MAX),
    bytes("GuestinfoUpdate", "set.*", guestinfo::BYTES_MAX).hint("let the guest download large files"),
    bytes("GuestinfoUpdate", "set.{key} unset.*", guestinfo::PREFIX.len() + guestinfo::KEY_LEN_MAX),
    bytes("VmImport", "properties.*", cloud_init::OVF_ENVIRONMENT_LEN_MAX),
    bytes("WindowsCustomization", "administrator_password", 127).measured_by(utf16_units).unit("characters"),
];

#[rustfmt::skip]
const TOKENS: &[Bound] = &[
    token("ConfigurationSource", "setup_token snapshot"),
    token("KeyServer", "addresses.*"),
    token("LunImport", "key_label"),
    token("BackupScheduleSpec ImportPlanCreate ImportPlanUpdate ScheduleSpec VmCreate VmImport VmUpdate", "time_zone"),
    token("CephRbd", "data_pool key monitors.* namespace pool user"),
    token("CertificateNamesSet", "dns_names.*"),
    token("CloudInit", "hostname"),
    token("CloudInit WindowsCustomization", "dns_search.* dns_servers.*"),
    token("CloudInitInterface", "address gateway ipv6_address ipv6_gateway"),
    token("DomainJoin", "name"),
    token("FloatingIpCreate PortForward PortForwardUpdate Reservation ReservationUpdate RouterGateway", "address"),
    token("FloatingIpCreate FloatingIpUpdate Reservation", "mac"),
    token("HostRouting", "http_proxy no_proxy.* routes.*"),
    token("ImageCreate", "sha256"),
    token("ImportSourceCreate ImportSourceUpdate", "fingerprint"),
    token("Iscsi", "mutual_secret mutual_user portal portals.* secret target user"),
    token("LvmThin", "disks.* erase.*"),
    token("NetworkKindIsolated", "isolated.subnet"),
    token("NetworkKindUplink", "uplink.uplink"),
    token("NetworkOptions", "trunk.*"),
    token("DesiredNic NicSecuritySpec", "addresses.*"),
    token("NvmeTcp", "portals.* subsystem"),
    token("RecoveryPlanSpec", "addresses.* addresses.{key} networks.{key} pools.{key} projects.{key} test_networks.{key}"),
    token("RouterGateway", "next_hop"),
    token("RouterSpec", "dns_servers.*"),
    token("SecurityRule", "cidr"),
    token("SharedLun", "erase.* luns.*"),
    token("SiteCreate", "local_addresses.*"),
    token("SiteUpdate", "addresses.* fingerprint"),
    token("VmImport", "configuration source_vm"),
    token("VmImport VmRestore", "networks.{key}"),
    token("VmNextStart", "disks.{key} nics.{key}"),
    token("VmRegister", "networks.{key} security_groups.{key}"),
    token("VmRestoreMapped", "security_groups.{key}"),
    token("VpnClientCreate", "public_key"),
    token("VpnSet", "endpoint subnet"),
    token("WindowsCustomization", "computer_name locale product_key time_zone_id"),
];
