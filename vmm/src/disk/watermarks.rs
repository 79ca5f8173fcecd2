//! How much of its block device each writable image of this process uses, for the supervisor that
//! extends the devices.
//!
//! The list covers the top file of each disk, and the target of a move or merge. Reading it never
//! waits for a disk, whose mutex may be held by a thread that waits for an extension.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};

use serde::{Deserialize, Serialize};

use super::handle::locked;

/// A process runs one machine.
static GAUGES: Mutex<Vec<Weak<Gauge>>> = Mutex::new(Vec::new());

/// The watermark of one image.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeviceUse {
    /// The device number (`st_rdev`).
    pub device: u64,
    /// The end of the last cluster that was allocated, or the device's length if one was refused.
    pub used_bytes: u64,
}

/// The answer to [`crate::control::Operation::Watermarks`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Watermarks {
    /// One entry for each writable image on a block device.
    pub devices: Vec<DeviceUse>,
    /// The guest is paused because of a disk.
    pub is_paused: bool,
}

/// An image's entry in the list, until it is dropped.
pub(super) struct Gauge {
    device: u64,
    used_bytes: AtomicU64,
}

impl Gauge {
    pub(super) fn register(device: u64) -> Arc<Self> {
        let used_bytes = AtomicU64::new(0);
        let gauge = Arc::new(Self { device, used_bytes });
        let mut gauges = locked(&GAUGES);
        gauges.retain(|it| it.strong_count() > 0);
        gauges.push(Arc::downgrade(&gauge));
        gauge
    }

    pub(super) fn raise(&self, used_bytes: u64) {
        self.used_bytes.fetch_max(used_bytes, Ordering::Relaxed);
    }
}

/// The watermarks at this moment.
pub fn all() -> Vec<DeviceUse> {
    let read = |gauge: Arc<Gauge>| DeviceUse {
        device: gauge.device,
        used_bytes: gauge.used_bytes.load(Ordering::Relaxed),
    };
    let gauges = locked(&GAUGES);
    gauges.iter().filter_map(Weak::upgrade).map(read).collect()
}
