//! The messages and disk extents of the control stream.

use serde::{Deserialize, Serialize};

use super::MigrationError;
use super::wiring::Wiring;
use crate::disk::extents::Extent;
use crate::save::live::Layout;

/// The version of the stream format.
pub const VERSION: u32 = 1;

/// Feature: the vCPUs' CPUID follows the handshake, and is omitted from the state.
pub const CPUS: &str = "cpus";
/// Feature: after `Complete`, the source forwards the frames that reach its taps.
pub const TRAFFIC: &str = "traffic";
/// Feature: a page that is sent again can be a delta.
pub const DELTAS: &str = "deltas";
/// Feature: `Preparing` messages may precede the answer to `Hello`.
pub const PROGRESS: &str = "progress";
/// The features that this VMM accepts.
pub const FEATURES: &[&str] = &[CPUS, TRAFFIC, DELTAS, PROGRESS];

/// The first frame: everything that the destination needs to build the machine.
#[derive(Serialize, Deserialize)]
pub struct Hello {
    pub version: u32,
    pub streams: usize,
    pub layout: Layout,
    pub vcpus: usize,
    pub disks: Vec<DiskInfo>,
    pub has_tpm: bool,
    #[serde(default)]
    pub wiring: Wiring,
    /// The features that the source offers.
    #[serde(default)]
    pub features: Vec<String>,
}

impl Hello {
    pub fn has(&self, feature: &str) -> bool {
        self.features.iter().any(|offered| offered == feature)
    }

    /// The destination's answer. A source that offers no features knows only `Ready`.
    pub fn answer(&self) -> Message {
        if self.features.is_empty() {
            return Message::Ready;
        }
        let accepted = FEATURES.iter().filter(|feature| self.has(feature));
        Message::Accepted {
            features: accepted.map(|feature| (*feature).to_owned()).collect(),
        }
    }

    pub fn parse(payload: &[u8]) -> Result<Self, MigrationError> {
        #[derive(Deserialize)]
        struct Versioned {
            version: u32,
        }
        match serde_json::from_slice::<Versioned>(payload)?.version {
            VERSION => Ok(serde_json::from_slice(payload)?),
            other => Err(MigrationError::Mismatch(format!(
                "the source sends stream version {other}; this VMM reads version {VERSION}"
            ))),
        }
    }
}

/// A disk of the source.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct DiskInfo {
    pub id: String,
    pub bytes: u64,
    pub mirrored: bool,
}

/// A control message.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Message {
    /// From the destination: it has allocated more of the guest's huge pages.
    Preparing,
    /// From the destination, if the source offered no features: the machine is built.
    Ready,
    /// Like `Ready`, with those of the offered features that both sides now use.
    Accepted { features: Vec<String> },
    /// Ends a round, after so many frames on all page streams together.
    Sync { page_frames: u64, flush: bool },
    /// From the destination: the round is applied.
    Synced,
    /// Ends the last round and the state.
    SwitchOver(SwitchOver),
    /// The source has released its locks and will not resume by itself.
    Complete,
    /// From the destination, before it exits.
    Failed { cause: String },
}

/// What the source knows about the pause. Durations are by the source's monotonic clock.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SwitchOver {
    pub page_frames: u64,
    /// From receiving the last `Synced` until the pause.
    pub synced_to_pause_us: u64,
    /// The shortest time from a `Sync` to its answer.
    pub round_trip_us: u64,
    /// From the request to send until the pause.
    pub precopy_us: u64,
    pub rounds: u32,
    pub throttle_percent: u8,
    /// The highest throttle including the final phase. Sources before 0.4.0 omit it.
    #[serde(default)]
    pub throttle_max_percent: Option<u8>,
    /// False if the guest was paused before the migration, and is to stay paused.
    pub was_running: bool,
}

/// Encodes an extent of the mirrored disk with this index.
pub fn encode_extent(disk: usize, extent: &Extent<'_>, payload: &mut Vec<u8>) {
    let (offset, zeros, data) = match *extent {
        Extent::Data { offset, bytes } => (offset, 0, bytes),
        Extent::Zeroes { offset, len } => (offset, len, &[][..]),
    };
    payload.clear();
    payload.extend(
        [disk as u64, offset, zeros]
            .map(u64::to_le_bytes)
            .as_flattened(),
    );
    payload.extend_from_slice(data);
}

/// Decodes a disk index and an extent. The disk checks the extent's bounds.
pub fn decode_extent(payload: &[u8]) -> Result<(usize, Extent<'_>), MigrationError> {
    let invalid = || MigrationError::Damaged("invalid disk extent");
    let (header, bytes) = payload.split_first_chunk::<24>().ok_or_else(invalid)?;
    let [disk, offset, len] = [0, 1, 2].map(|at| u64::from_le_bytes(header.as_chunks().0[at]));
    let extent = match (len, bytes) {
        (0, [_, ..]) => Extent::Data { offset, bytes },
        (1.., []) => Extent::Zeroes { offset, len },
        _ => return Err(invalid()),
    };
    Ok((disk as usize, extent))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_newer_stream_is_refused_by_its_version() {
        let error = Hello::parse(br#"{"version":2,"other":[]}"#).err().unwrap();
        assert!(error.to_string().contains("stream version 2"), "{error}");
    }
}
