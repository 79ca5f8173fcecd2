//! Measures how fast layers fill their devices, so that extensions stay ahead of fast writers.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use api::ids::{PoolId, VolumeId};

/// A layer is extended when its free space would last less than this, and then for twice as long.
const LEAD_SECONDS: u64 = 10;
/// Bytes per second. The usual steps suffice for slower writers.
const RATE_MIN: u64 = 32 << 20;
/// Bounds the space that a burst can leave unused.
const LEAD_BYTES_MAX: u64 = 16 << 30;
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
const SAMPLE_LIFETIME: Duration = Duration::from_secs(60);

/// A moving volume has layers in two pools.
type Layer = (PoolId, VolumeId, u32);

struct Sample {
    time: Instant,
    used_bytes: u64,
    bytes_per_second: u64,
}

/// The last sample of each layer that is being written.
#[derive(Default)]
pub(super) struct WriteRates(BTreeMap<Layer, Sample>);

impl WriteRates {
    /// Records a layer's usage, and returns how much free space its writer needs.
    pub(super) fn lead(&mut self, layer: Layer, used_bytes: u64, time: Instant) -> u64 {
        self.0
            .retain(|_, it| time.duration_since(it.time) < SAMPLE_LIFETIME);
        // After a snapshot, the same writer continues in a new layer.
        let others = self.0.range((layer.0, layer.1, 0)..layer);
        let inherited = others.map(|it| it.1.bytes_per_second).max();
        let sample = |bytes_per_second| Sample {
            time,
            used_bytes,
            bytes_per_second,
        };
        let last = self
            .0
            .entry(layer)
            .or_insert(sample(inherited.unwrap_or(0)));
        let elapsed = time.duration_since(last.time);
        if elapsed >= SAMPLE_INTERVAL {
            let written = used_bytes.saturating_sub(last.used_bytes);
            let rate = (written as f64 / elapsed.as_secs_f64()) as u64;
            // A writer that has been paused for an extension is not slow.
            *last = sample(rate.max(last.bytes_per_second / 2));
        }
        match last.bytes_per_second {
            ..RATE_MIN => 0,
            rate => rate.saturating_mul(LEAD_SECONDS).min(LEAD_BYTES_MAX),
        }
    }
}

/// The length that keeps `lead` bytes free, or `None` if `length` does. `step` is the driver's rule
/// for one extension, given a usage and a length.
pub(super) fn length_ahead(
    step: &dyn Fn(u64, u64) -> Option<u64>,
    size_bytes: u64,
    (used, length): (u64, u64),
    lead: u64,
) -> Option<u64> {
    let after = |bytes: u64| used.saturating_add(bytes).min(size_bytes).max(used);
    let first = step(after(lead), length);
    std::iter::successors(first, |length| step(after(2 * lead), *length)).last()
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 30;
    const SIZE: u64 = 100 * GIB;

    fn step(used: u64, length: u64) -> Option<u64> {
        (length < SIZE && length < used + GIB / 2).then_some(length + GIB)
    }

    #[test]
    fn a_fast_writer_does_not_outrun_extensions_that_take_eight_seconds() {
        let (mut rates, layer, start) = (
            WriteRates::default(),
            (PoolId::mint(), VolumeId::mint(), 0),
            Instant::now(),
        );
        let (mut second, mut length, mut extensions) = (0, 6 * GIB, 0);
        while length < SIZE {
            let used = second * GIB / 2;
            let lead = rates.lead(layer, used, start + Duration::from_secs(second));
            let wanted = length_ahead(&step, SIZE, (used, length), lead);
            second += wanted.map_or(1, |_| 8);
            assert!(second * GIB / 2 <= length, "paused after {second} s");
            extensions += usize::from(wanted.is_some());
            length = wanted.unwrap_or(length);
        }
        assert!(extensions < 20, "{extensions} extensions");
    }

    #[test]
    fn a_new_layer_inherits_the_rate_and_a_slow_writer_gets_no_lead() {
        let (mut rates, start) = (WriteRates::default(), Instant::now());
        let pool = PoolId::mint();
        for (written, expected) in [(GIB, 10 * GIB), (1 << 20, 0)] {
            let (volume, later) = (VolumeId::mint(), start + SAMPLE_INTERVAL);
            assert_eq!(rates.lead((pool, volume, 0), 0, start), 0);
            assert_eq!(rates.lead((pool, volume, 0), written, later), expected);
            assert_eq!(rates.lead((pool, volume, 1), 0, later), expected);
        }
    }
}
