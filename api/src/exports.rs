//! Exports: a VM as an OVA, or a volume as a disk image.
//!
//! An export lives in the memory of one host. It is prepared, which determines its exact size,
//! and then downloaded once. It fails if its source may have changed.

use serde::{Deserialize, Serialize};

use crate::error::ApiError;
use crate::ids::{ExportId, HostId};
use crate::schema::ToSchema;
use crate::units::Percent;

/// File format of an exported volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ExportFormat {
    /// A standalone qcow2 image that omits unused space.
    #[default]
    Qcow2,
    /// Every byte of the disk.
    Raw,
}

/// Request to export a volume.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct VolumeExport {
    /// File format. Default: `qcow2`.
    #[serde(default)]
    pub format: ExportFormat,
}

/// Lifecycle phase of an export.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ExportPhase {
    /// The host is reading the source to determine the file's size.
    Preparing,
    /// The file can be downloaded.
    Ready,
    /// The file is being downloaded.
    Downloading,
    /// The host has sent the whole file.
    Done,
    /// The export has failed; see `error`.
    Failed,
}

/// An export of a VM or volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Export {
    /// Unique ID.
    pub id: ExportId,
    /// Host that serves the export.
    pub host: HostId,
    /// Suggested file name.
    pub file_name: String,
    /// Lifecycle phase.
    pub phase: ExportPhase,
    /// Progress of the preparation.
    pub progress: Percent,
    /// Exact file size in bytes. Present once the export is ready.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub size_bytes: Option<u64>,
    /// Parts of the VM that the file omits.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
    /// Cause of the failure.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<ApiError>,
}
