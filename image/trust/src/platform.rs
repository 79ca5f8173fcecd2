//! The signed description that decides whether an image can be applied without a reboot.

use std::collections::BTreeMap;
use std::ops::Range;

use serde::{Deserialize, Serialize};

/// The UKI section that holds the [`LiveManifest`], as JSON.
pub const SECTION: &str = ".lqxlive";
/// The file in the root file system that holds the [`Platform`], as JSON.
pub const FILE: &str = "usr/lib/limiquantix/platform.json";

/// Divides an image into its platform and its replaceable programs.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct LiveManifest {
    /// Everything that only a reboot replaces.
    pub platform: Platform,
    /// The position of the programs in the `.initrd` section: a cpio archive, compressed with zstd.
    pub programs: Range<usize>,
}

/// The digest of each part of a platform, by the name that users see.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Platform(pub BTreeMap<String, String>);

impl Platform {
    /// One hexadecimal digest of all parts.
    pub fn id(&self) -> String {
        let parts = self
            .0
            .iter()
            .map(|(name, digest)| format!("{name}={digest}"));
        let text = Vec::from_iter(parts).join("\n");
        hex::encode(crate::sha256(&[text.as_bytes()]))
    }

    /// The names of the parts that differ, or that only one of the platforms has.
    pub fn differences(&self, other: &Self) -> Vec<String> {
        let added = other.0.keys().filter(|name| !self.0.contains_key(*name));
        let changed = (self.0.keys()).filter(|name| self.0.get(*name) != other.0.get(*name));
        changed.chain(added).cloned().collect()
    }
}
