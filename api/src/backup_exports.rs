//! Backup exports: a point in time of a VM's disks, served over NBD to other backup products.
//!
//! An export lives in the memory of the VM's host. Its URIs are credentials, which only the
//! response to its creation contains.

use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::ids::{ExportId, HostId, VmId, VolumeId};
use crate::schema::ToSchema;
use crate::units::Millis;
use crate::users::Secret;

/// Each export listens on the first of these TCP ports that is free.
pub const PORTS: RangeInclusive<u16> = 10809..=10816;
/// The lifetime of an export unless the request sets one.
pub const LIFETIME_SECONDS_DEFAULT: u32 = 4 * 3600;
/// The longest lifetime of an export.
pub const LIFETIME_SECONDS_MAX: u32 = 72 * 3600;

/// Request to export a point in time of a VM.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct BackupExportCreate {
    /// Checkpoint of the consumer's last successful backup. Adds a dirty bitmap to each disk.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub since: Option<Uuid>,
    /// Name of the backup product or job, whose checkpoints are kept apart from others. Up to 32
    /// letters, digits, `-`, `_` and `.`. Default: `default`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub consumer: Option<String>,
    /// Whether the guest agent, if present, freezes the file systems briefly. Default: `true`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub quiesce: Option<bool>,
    /// Seconds until the export is deleted, at most 72 hours. Default: 4 hours.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lifetime_seconds: Option<u32>,
}

/// A read-only NBD export of a VM's disks at one point in time.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct BackupExport {
    /// Unique ID.
    pub id: ExportId,
    /// Exported VM.
    pub vm: VmId,
    /// Host that serves the export.
    pub host: HostId,
    /// IP address and port of the NBD server.
    pub address: String,
    /// Identifies this point in time. Pass it as `since` after a successful backup.
    pub checkpoint: Uuid,
    /// Name of the consumer.
    pub consumer: String,
    /// Whether the guest's file systems were frozen.
    pub quiesced: bool,
    /// NBD metadata context with the blocks that changed. Present if the request had `since`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub dirty_bitmap: Option<String>,
    /// Time at which the export is deleted.
    pub expires_at: Millis,
    /// Disks, in the VM's order.
    pub disks: Vec<BackupExportDisk>,
    /// Why the export no longer serves data, if it has failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failure: Option<String>,
}

/// A disk of a backup export.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct BackupExportDisk {
    /// Volume of the disk.
    pub volume: VolumeId,
    /// Size in bytes.
    pub size_bytes: u64,
    /// Whether the changes after `since` are known. If not, the dirty bitmap marks the whole disk.
    pub incremental: bool,
    /// Bytes that a backup must consider: the dirty ones, or all without `since`.
    pub changed_bytes: u64,
    /// `nbds://` URI, whose path is the secret export name. Returned only on creation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub uri: Option<Secret>,
}

/// A new backup export, with what an NBD client needs to connect.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct BackupExportCreated {
    /// The export, including its disks' URIs.
    pub export: BackupExport,
    /// PEM certificate of the CA that issued the NBD server's certificate.
    pub ca_certificate: String,
}
