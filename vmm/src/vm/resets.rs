//! The event loop's part in a disk reset: it stops and resumes the vCPUs, and reports a long wait
//! as a storage outage.

use std::time::{Duration, Instant};

use super::{Vm, refuse};
use crate::control::{DeviceKind, Operation, Outcome, RefusalCode};

/// A shorter wait is not reported and refuses nothing. Otherwise a guest could prevent its
/// migration by resetting a healthy disk again and again.
const OUTAGE_AFTER: Duration = Duration::from_secs(5);

pub(super) const OUTAGE: &str = "a disk's storage is not responding";

impl Vm {
    /// The first reset has begun, or the last has ended.
    pub(super) fn resets_changed(&self) {
        let resets = &self.machine.standstill.resets;
        resets.wake().clear();
        match resets.is_pending() {
            true => self.machine.vcpus.kick(),
            false => self.machine.vcpus.look_again(),
        }
    }

    /// Reports the start or the end of an outage. Returns the time until a pending reset is one.
    pub(super) fn watch_resets(&mut self, now: Instant) -> Option<Duration> {
        let since = self.machine.standstill.resets.pending_since();
        // Without a lease or free space, requests wait although the storage responds.
        let since =
            since.filter(|_| self.has_outage || !self.lease_expired && self.retry_at.is_none());
        let left = since.map(|since| (since + OUTAGE_AFTER).saturating_duration_since(now));
        let has_outage = left == Some(Duration::ZERO);
        if std::mem::replace(&mut self.has_outage, has_outage) != has_outage {
            self.report_disk_wait();
        }
        left.filter(|_| !has_outage)
    }

    /// Gives a reset that has waited for the lease or for free space its full time.
    pub(super) fn restart_reset_timer(&self) {
        if !self.has_outage {
            self.machine.standstill.resets.restart_timer();
        }
    }

    /// Refuses an operation that would block until the storage responds.
    pub(super) fn check_storage_for(&self, operation: &Operation) -> Result<(), Outcome> {
        let needs_storage = matches!(
            operation,
            Operation::Save
                | Operation::SaveEncrypted { .. }
                | Operation::Inventory
                | Operation::HandOver { .. }
                | Operation::Snapshot { .. }
                | Operation::PointInTime(_)
                | Operation::AddDisk(_)
                | Operation::ResizeDisk { .. }
                | Operation::Remove {
                    kind: DeviceKind::Disk,
                    ..
                }
        );
        match self.has_outage && needs_storage {
            true => Err(refuse(RefusalCode::WrongState, OUTAGE.to_owned())),
            false => Ok(()),
        }
    }
}
