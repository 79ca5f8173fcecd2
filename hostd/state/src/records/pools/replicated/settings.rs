//! The settings of a replicated pool, and the memory and space that follow from them.

use std::ops::RangeInclusive;

use api::pools::replicated::{REBUILD_DELAY_SECONDS, RESERVE_PERCENT};
use api::pools::{PoolKind, Replicated};
use api::units::Mib;
use serde::{Deserialize, Serialize};

use crate::records::Refused;

const GIB: u64 = 1 << 30;
/// Ceph refuses an `osd_memory_target` below 896 MiB.
const DISK_MEMORY_MIB: RangeInclusive<u64> = 1024..=16384;
/// Ceph's default `osd_memory_target`.
const DISK_MEMORY: Mib = Mib(4096);
const SMALL_DISK_BYTES: u64 = 64 * GIB;
/// Ceph stops writes some seconds after a disk has reached its limit, and an OSD that runs out of
/// space in that time crashes. A percentage of a small disk is too little.
const RESERVE_BYTES_MIN: u64 = GIB;
/// An OSD drops writes at 97 %, and the pool must be marked full before that.
const FAILOVER_RESERVE_PERCENT_MIN: u8 = 4;

/// The settings, with defaults filled in.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema), schema(as = ReplicationSettings))]
pub struct Settings {
    /// Each OSD's memory target.
    pub disk_memory: Mib,
    /// How long an OSD may be down before its data is rebuilt.
    pub rebuild_delay_seconds: u32,
    /// The part of each disk that stays free.
    pub reserve_percent: u8,
}

/// The size of the partition that holds a disk's file system, with room for a monitor's store.
pub fn metadata_bytes(disk_bytes: u64) -> u64 {
    (disk_bytes / 64).clamp(GIB, 32 * GIB) >> 20 << 20
}

/// The size of the partition that holds a disk's data. The first and last MiB hold the partition
/// table.
pub fn data_bytes(disk_bytes: u64) -> u64 {
    disk_bytes.saturating_sub(metadata_bytes(disk_bytes) + (2 << 20)) >> 20 << 20
}

impl Settings {
    /// The settings of a stored pool.
    pub fn of(kind: &PoolKind) -> Self {
        match kind {
            PoolKind::Replicated(settings) => Self::with_defaults(settings, DISK_MEMORY),
            _ => Self::with_defaults(&Replicated::default(), DISK_MEMORY),
        }
    }

    /// The settings of a new pool whose largest disk has this size.
    pub fn for_new_pool(requested: &Replicated, largest_bytes: u64) -> Self {
        let memory = match largest_bytes < SMALL_DISK_BYTES {
            true => Mib(*DISK_MEMORY_MIB.start()),
            false => DISK_MEMORY,
        };
        Self::with_defaults(requested, memory)
    }

    fn with_defaults(settings: &Replicated, memory: Mib) -> Self {
        Self {
            disk_memory: settings.disk_memory_mib.unwrap_or(memory),
            rebuild_delay_seconds: (settings.rebuild_delay_seconds)
                .unwrap_or(REBUILD_DELAY_SECONDS),
            reserve_percent: settings.reserve_percent.unwrap_or(RESERVE_PERCENT),
        }
    }

    pub(crate) fn kind(self) -> PoolKind {
        PoolKind::Replicated(Replicated {
            disks: Vec::new(),
            disk_memory_mib: Some(self.disk_memory),
            rebuild_delay_seconds: Some(self.rebuild_delay_seconds),
            reserve_percent: Some(self.reserve_percent),
        })
    }

    pub(crate) fn check(self) -> Result<(), Refused> {
        let ranges = [
            ("disk_memory_mib", self.disk_memory.0, DISK_MEMORY_MIB),
            (
                "rebuild_delay_seconds",
                self.rebuild_delay_seconds.into(),
                10..=86_400,
            ),
            ("reserve_percent", self.reserve_percent.into(), 5..=99),
        ];
        let mut wrong = ranges.iter().filter(|it| !it.2.contains(&it.1));
        wrong.next().map_or(Ok(()), |(name, value, range)| {
            Err(Refused::invalid(
                format!("`{name}` cannot be {value}"),
                format!("use {} to {}", range.start(), range.end()),
            ))
        })
    }

    /// The memory of one OSD. Ceph's target is not a limit, and is exceeded during a rebuild.
    pub fn osd_memory(self) -> Mib {
        Mib(self.disk_memory.0.saturating_add(self.disk_memory.0 / 4))
    }

    /// The memory of a monitor and its manager.
    pub fn monitor_memory(self) -> Mib {
        Mib(if self.disk_memory.0 < 2048 { 512 } else { 2048 })
    }

    /// The memory of a host with this many disks. Any such host may be given a monitor.
    pub fn host_memory(self, disks: usize) -> Mib {
        let osds = self.osd_memory().0.saturating_mul(disks as u64);
        match disks {
            0 => Mib(0),
            _ => Mib(osds.saturating_add(self.monitor_memory().0)),
        }
    }

    /// How full a disk may become, in a pool with disks of these sizes.
    pub fn full_percent(self, disk_bytes: impl Iterator<Item = u64>) -> u64 {
        let smallest = disk_bytes.map(data_bytes).min().unwrap_or(u64::MAX);
        let needed = (RESERVE_BYTES_MIN * 100).div_ceil(smallest.max(1));
        100 - needed.max(self.reserve_percent.into()).min(99)
    }

    /// How full a disk may become while VMs fail over in a full pool.
    pub fn failover_percent(self, disk_bytes: impl Iterator<Item = u64>) -> u64 {
        let half = self.reserve_percent.div_ceil(2);
        let lowered = Self {
            reserve_percent: half.max(FAILOVER_RESERVE_PERCENT_MIN),
            ..self
        };
        lowered.full_percent(disk_bytes)
    }
}

/// The kind of a pool after an update. Omitted settings are kept.
pub(crate) fn updated(old: &PoolKind, new: &Replicated) -> Result<PoolKind, Refused> {
    let old = Settings::of(old);
    let is_memory_kept = new.disk_memory_mib.is_none_or(|it| it == old.disk_memory);
    if !new.disks.is_empty() || !is_memory_kept {
        return Err(Refused::invalid(
            "an update cannot change the disks of a replicated pool, or their memory",
            "change disks with `lqx pool add-disk` and `lqx pool remove-disk`",
        ));
    }
    let settings = Settings {
        disk_memory: old.disk_memory,
        rebuild_delay_seconds: (new.rebuild_delay_seconds).unwrap_or(old.rebuild_delay_seconds),
        reserve_percent: new.reserve_percent.unwrap_or(old.reserve_percent),
    };
    settings.check().map(|()| settings.kind())
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn a_failover_leaves_half_the_reserve_and_the_minimum() {
        let cases = [(10, 1024, 95), (5, 1024, 96), (10, 16, 93), (10, 4, 66)];
        for (reserve_percent, disk_gib, expected) in cases {
            let settings = Settings {
                disk_memory: DISK_MEMORY,
                rebuild_delay_seconds: REBUILD_DELAY_SECONDS,
                reserve_percent,
            };
            let disks = std::iter::once(disk_gib * GIB);
            assert_eq!(settings.failover_percent(disks), expected);
        }
    }
}
