//! Rotates the recovery key, and unlocks the disks of another installation.

use std::path::Path;

use api::{ApiError, ErrorCode};

use super::failed;
use crate::storage::driver::dm_crypt::{self, DiskKeys};
use crate::storage::replicated::encryption::AdoptError;

/// Replaces the key of the partition `state`, and then that of every open device.
pub(super) fn rotate(state: &Path) -> Result<(), ApiError> {
    let keys = DiskKeys::of_host();
    let rotated = keys.rotate_recovery_key(&dm_crypt::volume(state));
    let mut result = rotated.map_err(|error| failed("rotate the recovery key", &error));
    for mapping in dm_crypt::mappings().iter().filter(|it| it.device.exists()) {
        let action = format!("replace the recovery key on {}", mapping.device.display());
        let updated = keys.update_recovery_slot(&dm_crypt::volume(&mapping.device));
        result = result.and(updated.map_err(|error| failed(&action, &error)));
    }
    let hint = "the key may have changed: keep the old one, and read the current one with \
        `lqx host recovery-key`";
    result.map_err(|error| ApiError::new(error.code, error.message, hint))
}

pub(super) fn refusal(error: AdoptError) -> ApiError {
    let (code, hint) = match &error {
        AdoptError::NoneLocked => (ErrorCode::NotFound, "list the disks with `lqx pool disks`"),
        AdoptError::WrongKey(_) => (
            ErrorCode::Invalid,
            "use the recovery key of the installation that last used the disks; they are unchanged",
        ),
        AdoptError::Disk(..) => (ErrorCode::Internal, "check the disk, and try again"),
    };
    ApiError::new(code, crate::report::chain(&error), hint)
}
