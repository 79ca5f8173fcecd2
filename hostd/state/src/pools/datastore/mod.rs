//! Shared-LUN pools.

use api::ids::{ImageId, VolumeId};
use serde::{Deserialize, Serialize};

/// A volume that was found in an attached datastore.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct RecoveredVolume {
    /// The ID in the names of its logical volumes.
    pub volume: VolumeId,
    /// The name in its tags. Another is chosen if it is empty, invalid or taken.
    pub name: String,
    /// The size that the guest sees.
    pub size_bytes: u64,
    /// The head layer and the layers below it, ending with 0.
    pub chain: Vec<u32>,
    /// The highest number of any of its layers, complete or not. Those outside `chain` are deleted.
    pub last_layer: u32,
    /// The image whose base lies below layer 0 of a linked clone.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub base: Option<ImageId>,
}
