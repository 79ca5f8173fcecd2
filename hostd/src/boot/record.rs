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
    /// The image that the host had booted, if `previous` came from a live update.
    pub(super) booted: Option<Image>,
    /// The highest cluster level that `booted` supports.
    pub(super) booted_level: u32,
    pub(super) next: Option<Image>,
    /// The reason that `next` cannot be activated without a reboot.
    pub(super) reboot_reason: Option<String>,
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
            booted: None,
            booted_level: UNRECORDED_LEVEL,
            next: None,
            reboot_reason: None,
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

    /// The record of an update that `running` stages on a host that has booted `booted`.
    pub(super) fn followed_by(&self, booted: Image, running: &str, next: Image) -> Self {
        let booted_level = self.level_of(&booted.version);
        let (measurement, booted) = match booted.version == running {
            true => (booted.measurement, None),
            false => {
                let image = self.images().find(|image| image.version == running);
                (image.and_then(|image| image.measurement), Some(booted))
            }
        };
        Self {
            previous: Some(Image {
                version: running.to_owned(),
                measurement,
            }),
            previous_level: hostd_state::apply::level::LEVEL,
            previous_ceph: super::ceph::RELEASE,
            booted,
            booted_level,
            next: Some(next),
            ..Self::default()
        }
    }

    /// The images that may unlock the state partition.
    pub(super) fn images(&self) -> impl Iterator<Item = &Image> {
        [&self.booted, &self.previous, &self.next]
            .into_iter()
            .flatten()
    }

    /// The highest cluster level that an installed, older version supports.
    pub(super) fn level_of(&self, version: &str) -> u32 {
        match &self.booted {
            Some(booted) if booted.version == version => self.booted_level,
            _ => self.previous_level,
        }
    }

    pub(super) fn write(&self, state: &Path) -> io::Result<()> {
        hostd_sys::write_durably(&state.join(FILE), &serde_json::to_vec(self)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_installed_image_keeps_its_measurement_and_level() {
        let image = |number: u8| Image {
            version: number.to_string(),
            measurement: Some([number; 32]),
        };
        let sealed = |record: &Record| -> Vec<u8> {
            record
                .images()
                .map(|it| it.measurement.unwrap()[0])
                .collect()
        };
        let mut record = Record::default().followed_by(image(1), "1", image(2));
        assert_eq!(sealed(&record), [1, 2]);
        record.previous_level = 3;
        // Versions 2 and 4 pass their live trials, and version 3 fails.
        for (running, next) in [(2_u8, 3), (2, 4), (4, 5)] {
            record = record.followed_by(image(1), &running.to_string(), image(next));
            assert_eq!(sealed(&record), [1, running, next]);
            assert_eq!(record.level_of("1"), 3);
            assert_eq!(
                record.level_of(&running.to_string()),
                hostd_state::apply::level::LEVEL
            );
        }
        assert_eq!(sealed(&record.followed_by(image(5), "5", image(6))), [5, 6]);
    }
}
