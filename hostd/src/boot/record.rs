//! `/state/boot.json`: the last update, as recorded by the version that staged it.
//! Older and newer versions share the file, so unknown fields are ignored.

use std::io;
use std::path::Path;

use boot_trust::Digest;
use serde::{Deserialize, Serialize};

use super::trial::Health;

const FILE: &str = "boot.json";
/// The cluster level of the last release that wrote no record.
const UNRECORDED_LEVEL: u32 = 2;
/// The Ceph of 0.3.0, the only release with replicated pools that did not record it.
const UNRECORDED_CEPH: u32 = 18;

#[derive(Debug, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Record {
    pub(super) previous: Option<Image>,
    /// The highest cluster level that `previous` supports.
    pub(super) previous_level: u32,
    /// The major version of Ceph in `previous`.
    pub(super) previous_ceph: u32,
    pub(super) next: Option<Image>,
    /// The health that `next` must reach.
    pub(super) baseline: Health,
    pub(super) last_rollback: Option<String>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Image {
    pub(super) version: String,
    /// PCR 11 when this image starts.
    pub(super) measurement: Option<Digest>,
}

impl Default for Record {
    fn default() -> Self {
        Self {
            previous: None,
            previous_level: UNRECORDED_LEVEL,
            previous_ceph: UNRECORDED_CEPH,
            next: None,
            baseline: Health::default(),
            last_rollback: None,
        }
    }
}

impl Record {
    /// A damaged record counts as missing, so that it cannot block updates.
    pub(super) fn read(state: &Path) -> Self {
        let read =
            std::fs::read(state.join(FILE)).and_then(|json| Ok(serde_json::from_slice(&json)?));
        read.unwrap_or_else(|error| {
            if error.kind() != io::ErrorKind::NotFound {
                tracing::warn!(%error, "could not read {FILE}");
            }
            Self::default()
        })
    }

    pub(super) fn write(&self, state: &Path) -> io::Result<()> {
        hostd_sys::write_durably(&state.join(FILE), &serde_json::to_vec(self)?)
    }
}
