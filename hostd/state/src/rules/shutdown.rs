//! What a cluster shutdown refuses or defers.

use api::ids::HostId;
use api::shutdown::ShutdownPhase;
use api::units::Millis;
use api::vms::VmPhase;

use crate::records::cluster::{PATIENCE, Shutdown};
use crate::records::{Refused, State, VmRecord};

impl State {
    /// Why rebooting or powering off a host would lose writes that wait for a pool.
    pub fn pending_writes(&self, host: HostId) -> Option<String> {
        let mut vms = self.vms().filter(|vm| vm.host == host);
        // A VM that waits for the pool in order to start has written nothing.
        let trouble = |vm: &VmRecord| {
            self.storage_trouble(vm)
                .filter(|_| vm.phase != VmPhase::Starting)
        };
        let (vm, why) = vms.find_map(|vm| Some((vm, trouble(vm)?)))?;
        let more = match vms.filter_map(trouble).count() {
            0 => String::new(),
            count => format!(" and {count} more"),
        };
        Some(format!(
            "the pending writes of VM `{}`{more} would be lost ({})",
            vm.name, why.cause
        ))
    }

    pub(crate) fn not_shutting_down(&self) -> Result<(), Refused> {
        if !self.is_shutting_down() {
            return Ok(());
        }
        self.not_power_failing()?;
        Err(Refused::wrong_phase(
            "the cluster is shutting down",
            "retry after the next power-on, or run `lqx cluster shutdown --cancel`",
        ))
    }

    pub(crate) fn not_power_failing(&self) -> Result<(), Refused> {
        if !self.is_power_failing() {
            return Ok(());
        }
        Err(Refused::wrong_phase(
            "the cluster is shutting down because of a power failure",
            "restore power; if the readings are wrong, remove each UPS with `lqx ups remove`",
        ))
    }
}

impl Shutdown {
    /// The distance counts in either direction, because clocks may be corrected after power-on.
    pub(crate) fn has_waited(&self, now: Option<Millis>) -> bool {
        let times = now.zip(self.waiting_since);
        times.is_some_and(|(now, since)| now.0.abs_diff(since.0) >= PATIENCE.0)
    }

    pub(crate) fn is_waiting(&self) -> bool {
        matches!(
            self.phase,
            ShutdownPhase::PoweringOff | ShutdownPhase::Starting
        )
    }
}

/// Whether a wait needs the leader's time, in order to begin or to end.
pub(crate) fn is_due(state: &State, now: Millis) -> bool {
    let waiting = state.shutdown.as_ref().filter(|it| it.is_waiting());
    waiting.is_some_and(|it| it.waiting_since.is_none() || it.has_waited(Some(now)))
        || state.power_failure().is_some_and(|it| it.ends_order(now))
}

/// Postpones a host's autostart if a shutdown is in progress, and returns whether it did.
pub(crate) fn defers_autostart(state: &mut State, host: HostId) -> bool {
    let Some(shutdown) = &mut state.shutdown else {
        return false;
    };
    shutdown.autostart.insert(host);
    true
}
