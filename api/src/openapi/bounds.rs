//! The bounds of request fields. `#[schema]` takes only literals, and these are mostly constants.

use serde_json::{Map, Value, json};

use crate::backup_targets::{BANDWIDTH_MAX, OBJECT_LOCK_DAYS_MAX};
use crate::vms::{self, CDROMS_MAX, DEVICES_MAX};
use crate::{
    backup_exports, backup_schedules, cloud_init, failover, folders, guests, host_options,
    import_plans, joining, limits, pci, resource_pools, shutdown, snapshots, space, templates,
    volumes,
};

const DEVICES: u64 = DEVICES_MAX as u64;
/// Placement admits no larger guest, although the state can hold one.
const MEMORY_MAX: u64 = 1 << 20;
const PORT_MAX: u64 = u16::MAX as u64;
const RTC_OFFSET: i64 = vms::RTC_OFFSET_MAX_SECONDS;

/// Schemas, their integer fields, and the least and greatest value. A field that is a map bounds
/// its values.
#[rustfmt::skip]
const RANGES: &[(&str, &str, i64, u64)] = &[
    ("BackupDiskAttach BackupDiskRestore", "disk", 0, DEVICES - 1),
    ("BackupExportCreate", "lifetime_seconds", 1, backup_exports::LIFETIME_SECONDS_MAX as u64),
    ("BackupScheduleSpec", "boot_test_seconds", 1, backup_schedules::BOOT_TEST_SECONDS_MAX as u64),
    ("BackupScheduleSpec", "utc_offset_minutes", -14 * 60, 14 * 60),
    ("BackupTargetCreate BackupTargetUpdate", "download_mib_per_second upload_mib_per_second", 0, BANDWIDTH_MAX as u64),
    ("BackupTargetCreate BackupTargetUpdate", "undelete_days", 1, OBJECT_LOCK_DAYS_MAX as u64),
    ("BackupTimingDaily", "daily.hour", 0, 23),
    ("BackupTimingDaily", "daily.minute", 0, 59),
    ("BackupTimingInterval", "interval.minutes", 1, 7 * 24 * 60),
    ("BootDeviceCdrom", "cdrom", 0, CDROMS_MAX as u64 - 1),
    ("BootDeviceDisk", "disk", 0, DEVICES - 1),
    ("BootDeviceNic", "nic", 0, DEVICES - 1),
    ("CpuAllocation", "limit_millicores", 100, 1 << 40),
    ("CpuAllocation", "reservation_millicores", 0, 1 << 40),
    ("CpuAllocation MemoryAllocation", "shares", 1, resource_pools::SHARES_MAX as u64),
    ("DiskBusSet DiskSpec NicModelSet NicSpec", "queues", 1, vms::QUEUES_MAX as u64),
    ("EmailSettings SyslogSettings VpnSet", "port", 1, PORT_MAX),
    ("GuestFreeze", "seconds", 1, guests::FREEZE_SECONDS_MAX as u64),
    ("HostInterface NetworkOptions NetworkSettings", "vlan", 2, 4094),
    ("HostInterface NetworkSettings Uplink", "mtu", 1280, 9216),
    ("HostNetworkSet", "confirm_within_seconds", 10, 3600),
    ("IdentityProviderSpec", "max_token_days", 1, 3650),
    ("ImportPlanCreate", "bandwidth_mib_per_second", 1, import_plans::BANDWIDTH_MAX as u64),
    ("ImportPlanCreate", "shutdown_timeout_seconds", 1, import_plans::SHUTDOWN_TIMEOUT_MAX as u64),
    ("ImportPlanCreate ImportPlanUpdate", "concurrency", 1, import_plans::CONCURRENCY_MAX as u64),
    ("ImportPlanUpdate", "bandwidth_mib_per_second", 0, import_plans::BANDWIDTH_MAX as u64),
    ("JoinTokenCreate", "hours", 1, joining::HOURS_MAX as u64),
    ("JoinTokenCreate", "uses", 1, joining::USES_MAX as u64),
    ("MemoryAllocation", "limit reservation", 0, 1 << 40),
    ("MemorySet MemoryTarget VmCreate VmImport VmUpdate", "memory", vms::MEMORY_MIN.0 as i64, MEMORY_MAX),
    ("NetworkOptions", "mtu", 1280, 9000),
    ("OvercommitSet", "percent", space::OVERCOMMIT_PERCENT_MIN as i64, space::OVERCOMMIT_PERCENT_MAX as u64),
    ("PortForward PortForwardUpdate", "host_port port", 1, PORT_MAX),
    ("RateLimits", "bytes_burst bytes_per_second operations_burst operations_per_second", 1, limits::LIMIT_MAX),
    ("Replicated", "rebuild_delay_seconds", 10, 86_400),
    ("Replicated ReplicationPlanRequest", "disk_memory_mib", 1024, 16384),
    ("Replicated ReplicationPlanRequest", "reserve_percent", 5, 99),
    ("ReserveSet", "hosts", 0, 4),
    ("S3Location", "object_lock_days", 0, OBJECT_LOCK_DAYS_MAX as u64),
    ("ScsiAddress", "controller", 0, 3),
    ("ScsiAddress", "target", 0, 63),
    ("ShutdownRequest", "guest_timeout_seconds", 1, shutdown::GUEST_TIMEOUT_SECONDS_MAX as u64),
    ("TemplateCreate TemplateDeploy", "disk_size", 1, volumes::SIZE_MAX.0),
    ("TemplateDeploy", "count", 1, templates::DEPLOY_COUNT_MAX as u64),
    ("TokenCreate", "days", 1, 3650),
    ("VmCreate VmImport VmUpdate", "rtc_offset_seconds", -RTC_OFFSET, RTC_OFFSET as u64),
    ("VmCreate VmUpdate", "memory_max", vms::MEMORY_MIN.0 as i64, MEMORY_MAX),
    ("VmCreate VmUpdate", "migration_downtime_ms", 1, vms::MIGRATION_DOWNTIME_MS_MAX as u64),
    ("VmCreate VmUpdate", "numa_nodes", 1, vms::NUMA_NODES_MAX as u64),
    ("VmCreate VmUpdate", "pci_slots", 0, 31),
    ("VmCreate VmUpdate", "slot_numbers", 1, *vms::SLOT_NUMBERS.end() as u64),
    ("VmCreate VmUpdate", "vcpus_max", 1, vms::VCPUS_MAX as u64),
    ("VmImport", "vcpus", 1, vms::VCPUS_MAX as u64),
    ("VolumeCreate VolumeUpdate", "size", 1, volumes::SIZE_MAX.0),
];

/// Schemas, their arrays, and the most items.
#[rustfmt::skip]
const ITEMS: &[(&str, &str, usize)] = &[
    ("CloudInit", "dns_search dns_servers", cloud_init::DNS_ENTRIES_MAX),
    ("CloudInit", "ssh_keys", cloud_init::SSH_KEYS_MAX),
    ("GroupSpec", "external", 64),
    ("GroupSpec", "members", 1000),
    ("HostOptions", "ntp_servers", host_options::NTP_SERVERS_MAX),
    ("NicSecuritySpec", "addresses", 32),
    ("NicSecuritySpec", "groups", 16),
    ("RouterSpec", "dns_servers", 4),
    ("RouterSpec", "networks", 256),
    ("SecurityGroupSpec", "rules", 500),
    ("VmCreate VmUpdate", "cdroms", CDROMS_MAX),
    ("VmCreate VmUpdate", "disks nics", DEVICES_MAX),
    ("VmCreate VmUpdate", "folders", folders::FOLDERS_MAX),
    ("VmCreate VmUpdate", "passthrough", pci::PASSTHROUGH_MAX),
    ("VmCreate VmUpdate", "start_after", failover::START_AFTER_MAX),
    ("VmCreate VmUpdate", "tags", vms::TAGS_MAX),
];

/// Schemas, their strings, and the most bytes, which is also the most characters.
#[rustfmt::skip]
const LENGTHS: &[(&str, &str, usize)] = &[
    ("CloudInit", "user_data", cloud_init::USER_DATA_LEN_MAX),
    ("ProjectSpec", "description", 256),
    ("SnapshotCreate SnapshotUpdate", "description", snapshots::DESCRIPTION_LEN_MAX),
    ("VmCreate VmUpdate", "notes", vms::NOTES_LEN_MAX),
];

pub(super) fn apply(mut schemas: Map<String, Value>) -> Map<String, Value> {
    for &(owners, fields, least, greatest) in RANGES {
        each(&mut schemas, owners, fields, |field| {
            let field = match field.get("additionalProperties") {
                Some(_) => &mut field["additionalProperties"],
                None => field,
            };
            field["maximum"] = json!(greatest);
            // Released documents give unsigned integers `minimum: 0`, which must not change.
            match least {
                ..0 => field["minimum"] = json!(least),
                0 => {}
                1.. => field["exclusiveMinimum"] = json!(least - 1),
            }
        });
    }
    for (keyword, table) in [("maxItems", ITEMS), ("maxLength", LENGTHS)] {
        for &(owners, fields, most) in table {
            each(&mut schemas, owners, fields, |field| {
                field[keyword] = json!(most)
            });
        }
    }
    schemas
}

fn each(schemas: &mut Map<String, Value>, owners: &str, fields: &str, bound: impl Fn(&mut Value)) {
    for owner in owners.split(' ') {
        for field in fields.split(' ') {
            let pointer = format!("/properties/{}", field.replace('.', "/properties/"));
            let found = schemas
                .get_mut(owner)
                .and_then(|it| it.pointer_mut(&pointer));
            assert!(found.is_some(), "{owner} has no field {field}");
            found.into_iter().for_each(&bound);
        }
    }
}
