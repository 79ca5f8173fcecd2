//! How much space metadata areas and layers get. Sizes scale with the LUN and with the volume.

use crate::driver::MIB;

const GIB: u64 = 1 << 30;
pub(super) const EXTENT_MIB: u64 = 4;
pub(super) const LUN_BYTES_MIN: u64 = 128 * MIB;
pub(super) const STEP_MIN: u64 = 8 * MIB;

/// The space before the first extent of a new physical volume, in a group whose metadata has
/// `text_bytes`. LVM can use half of it, and needs about 600 bytes for a logical volume.
pub(super) fn metadata_mib(lun_bytes: u64, text_bytes: u64) -> u64 {
    let scaled = (lun_bytes / 512).max(text_bytes * 8) / MIB;
    scaled.clamp(4, 128).next_multiple_of(EXTENT_MIB)
}

/// The length of a fully allocated image, with its tables.
pub(super) fn full_length(size_bytes: u64) -> u64 {
    size_bytes.saturating_add(size_bytes / 2048 + MIB)
}

/// One extension. Large images take larger steps, so that they need few segments.
pub(super) fn step(size_bytes: u64, used_bytes: u64) -> u64 {
    let by_size = (size_bytes / 8).clamp(STEP_MIN, GIB);
    by_size.max((used_bytes / 8).min(8 * GIB))
}

pub(super) fn first_length(size_bytes: u64) -> u64 {
    step(size_bytes, 0).min(full_length(size_bytes))
}

/// See [`crate::driver::DeviceLayers::wanted_length`].
pub(super) fn wanted_length(size_bytes: u64, used_bytes: u64, device_bytes: u64) -> Option<u64> {
    let (step, full) = (step(size_bytes, used_bytes), full_length(size_bytes));
    let room = device_bytes.saturating_sub(used_bytes);
    if device_bytes < full {
        return (room < step / 2).then(|| device_bytes.saturating_add(step).min(full));
    }
    // Crashes leak clusters. The limit keeps a faulty VM process from taking the whole pool.
    let limit = full.saturating_mul(2).saturating_add(64 * MIB);
    (room < MIB / 2 && device_bytes < limit).then(|| device_bytes.saturating_add(STEP_MIN))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_metadata_area_scales_with_the_lun() {
        let sizes = [LUN_BYTES_MIN, 8 * GIB, 64 << 40].map(|it| metadata_mib(it, 0));
        assert_eq!(sizes, [4, 16, 128]);
        assert_eq!(metadata_mib(LUN_BYTES_MIN, 2 * MIB), 16);
    }

    #[test]
    fn a_layer_is_extended_when_half_a_step_is_left() {
        assert_eq!(first_length(64 * MIB), 8 * MIB);
        assert_eq!(wanted_length(64 * MIB, 4 * MIB, 8 * MIB), None);
        assert_eq!(wanted_length(64 * MIB, 5 * MIB, 8 * MIB), Some(16 * MIB));
        assert_eq!(wanted_length(100 * GIB, GIB, GIB), Some(2 * GIB));
    }

    #[test]
    fn a_full_image_gets_room_for_leaks_up_to_a_limit() {
        assert_eq!(wanted_length(64 * MIB, 65 * MIB, 68 * MIB), None);
        assert_eq!(wanted_length(64 * MIB, 68 * MIB, 68 * MIB), Some(76 * MIB));
        assert_eq!(wanted_length(64 * MIB, GIB, GIB), None);
    }
}
