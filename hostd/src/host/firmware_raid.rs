//! Recognizes the members of a firmware RAID volume by the metadata at the end of the disk.
//!
//! Firmware RAID leaves the mirroring to the operating system. This one does not assemble such
//! volumes, so it sees each member as an ordinary disk.

/// Starts Intel's anchor, in the second to last sector (mdadm's `super-intel.c`).
const IMSM_SIGNATURE: &[u8] = b"Intel Raid ISM Cfg Sig. ";
/// Starts the anchor header, in the last sector (SNIA DDF 2.0 §5.5).
const DDF_SIGNATURE: u32 = 0xde11_de11;
/// Some controllers put the DDF anchor here instead (libblkid's `ddf_raid.c`).
const DDF_ALTERNATIVE_FROM_END: usize = 257 * 512;
/// Both sizes are tried on every disk: mdadm uses 512 for DDF whatever the disk's sector size.
const SECTOR_SIZES: [usize; 2] = [512, 4096];

/// What the operator can do about a member disk.
pub const REMEDY: &str = "delete the RAID volume in the firmware setup, or erase leftover \
                          metadata with `wipefs --all` from a Linux live system";

/// A metadata format of firmware RAID.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RaidFormat {
    /// Intel Matrix Storage Manager, used by RST and VROC.
    Imsm,
    /// The SNIA Common RAID Disk Data Format.
    Ddf,
}

impl RaidFormat {
    /// The format of the metadata in `tail`, the last MiB of a disk.
    pub(super) fn detect(tail: &[u8]) -> Option<Self> {
        let has = |from_end: usize, signature: &[u8]| {
            let start = tail.len().checked_sub(from_end);
            start.is_some_and(|start| tail[start..].starts_with(signature))
        };
        let is_imsm = |sector: usize| has(2 * sector, IMSM_SIGNATURE);
        let is_ddf = |from_end: usize| {
            has(from_end, &DDF_SIGNATURE.to_be_bytes())
                || has(from_end, &DDF_SIGNATURE.to_le_bytes())
        };
        if SECTOR_SIZES.into_iter().any(is_imsm) {
            Some(Self::Imsm)
        } else if SECTOR_SIZES.into_iter().any(is_ddf) || is_ddf(DDF_ALTERNATIVE_FROM_END) {
            Some(Self::Ddf)
        } else {
            None
        }
    }
}

impl std::fmt::Display for RaidFormat {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Imsm => "Intel RST/VROC",
            Self::Ddf => "SNIA DDF",
        })
    }
}
