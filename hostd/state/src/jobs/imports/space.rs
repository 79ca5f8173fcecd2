//! The free space that a source's datastore must keep while a VM runs on an import's snapshots.

use api::FaultCode;
use api::units::Bytes;

use super::limits::quoted;
use crate::records::Fault;

const RESERVE_PERCENT: u64 = 2;
const RESERVE_MIN: u64 = 1 << 30;
const RESERVE_MAX: u64 = 64 << 30;

/// A datastore on which a source VM's snapshots grow.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SourceDatastore {
    /// Its name.
    pub name: String,
    /// Its capacity.
    pub capacity_bytes: u64,
    /// Its free space.
    pub free_bytes: u64,
    /// The size of the delta files on it that are newer than each import's oldest snapshot.
    pub delta_bytes: u64,
}

impl SourceDatastore {
    /// Checks that a warm copy may begin.
    ///
    /// # Errors
    /// The datastore has less than twice the space at which a copy gives up.
    pub fn admits_copy(&self) -> Result<(), Fault> {
        self.has_free(self.needed_bytes().saturating_mul(2))
    }

    /// Checks that a warm copy may continue.
    ///
    /// # Errors
    /// The copy must fail now, so that its snapshots can still be removed.
    pub fn sustains_copy(&self) -> Result<(), Fault> {
        self.has_free(self.needed_bytes())
    }

    /// Removing a snapshot can grow a thin parent by the size of the delta.
    fn needed_bytes(&self) -> u64 {
        let reserve = (self.capacity_bytes / 100 * RESERVE_PERCENT).clamp(RESERVE_MIN, RESERVE_MAX);
        reserve.saturating_add(self.delta_bytes)
    }

    fn has_free(&self, needed: u64) -> Result<(), Fault> {
        if self.free_bytes >= needed {
            return Ok(());
        }
        let (name, free, needed) = (quoted(&self.name), Bytes(self.free_bytes), Bytes(needed));
        Err(Fault::new(
            FaultCode::SourceSpace,
            format!("datastore {name} has {free} free, but the import's snapshots need {needed}"),
            "free space on the datastore, or use the mode `copy`",
        ))
    }
}
