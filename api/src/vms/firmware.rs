//! The firmware that boots a VM.

use serde::{Deserialize, Serialize};

use crate::schema::ToSchema;

/// Firmware type. A guest boots only with the type that it was installed for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum Firmware {
    /// UEFI (OVMF).
    #[default]
    Uefi,
    /// Legacy BIOS (SeaBIOS). Does not support Secure Boot, network boot or virtio graphics.
    Bios,
}
