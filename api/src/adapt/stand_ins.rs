//! The values that a reader gets in place of values that it does not know.
//!
//! A stand-in must not invite a harmful action. An unknown phase therefore reads as transitional,
//! never as stopped, ready or failed.

use serde_json::{Value, json};

/// The stand-in for the value `unknown` of a type, if the type has one.
pub(super) fn of(schema: &str, unknown: &str) -> Option<Value> {
    let word = match schema {
        "ErrorCode" => "internal",
        "ApplianceFirmware" => "efi",
        "BackupFileKind" => "other",
        "BackupTargetPhase" => "connecting",
        "BalancingMode" => "recommend",
        "Bottleneck" => "unknown",
        "BmcState" => "pending",
        "ClusterUpdatePhase" => "running",
        "CpuModel" => "host",
        "DatastoreAccess" => "fencing",
        "DiskBus" => "scsi",
        "DiskStatus" => "unknown",
        "EffectKind" => "endangers",
        "EvacuationMethod" => "blocked",
        "ExportPhase" | "MigrationPhase" => "preparing",
        "FailureDomain" => "host",
        "HostPhase" | "JoinPhase" => "joining",
        "HostUpdatePhase" | "MemoryTierPhase" => "preparing",
        "ImageFormat" => "auto",
        "ImageKind" => "disk",
        "ImagePhase" => "uploading",
        "ImportCheckResult" => "warning",
        "ImportMode" => "instant",
        "ImportPhase" => "preparing",
        "ImportSourceBacking" => "other",
        "ImportSourcePower" => "on",
        "NetworkPhase" | "PoolPhase" | "TemplatePhase" | "VolumePhase" => "creating",
        "NfsServerKind" => "unknown",
        "NicModel" => "e1000e",
        "OnCrash" => "stay",
        "Os" => "generic",
        "PathState" => "connecting",
        "PoolDiskPhase" => "adding",
        "RecoveryKind" => "failover",
        "RecoveryPhase" => "preparing",
        "ReplicaRole" => "handing_over",
        "ReplicationHealth" => "starting",
        "ReplicationNetwork" => "storage",
        "Role" => "viewer",
        "SensorComponent" => "other",
        "SensorStatus" => "unknown",
        "SettingChange" => "restart",
        "Severity" => "warning",
        "ShutdownPhase" => "releasing_storage",
        "SnapshotState" => "crash_consistent",
        "TaskKind" => "unknown",
        "TaskPhase" | "VmBackupPhase" | "VmIntent" => "running",
        "TokenKind" => "api",
        "UpsPower" => "unknown",
        "VerificationResult" => "skipped",
        "VmPhase" => "starting",
        _ => return variant(schema, unknown),
    };
    Some(json!(word))
}

/// The stand-in of a type whose variants have fields.
fn variant(schema: &str, unknown: &str) -> Option<Value> {
    let marker = format!("({unknown}: update this client)");
    match schema {
        "PoolKind" | "BackupLocation" => Some(json!({"nfs": {"server": marker, "export": ""}})),
        "NetworkKind" => Some(json!({"uplink": {"uplink": marker}})),
        "Boot" => Some(json!({"firmware": {}})),
        _ => None,
    }
}
