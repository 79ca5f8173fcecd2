//! Hosts that are lost again and again: VMs that come to them by themselves would only be lost with them once more.
//!
//! What is there stays there, and a user may still name such a host. It is as good as any other when it has been up for a while, or an
//! administrator says that its maintenance is over.

use api::condition::Condition;
use api::units::Millis;

use crate::apply::Step;
use crate::command::Fault;
use crate::hosts::HostRecord;
use crate::images;
use crate::refused::Refused;
use crate::state::State;

/// Lost so often within [`WINDOW`] a host is unsteady.
pub const LOSSES_MAX: usize = 3;
const WINDOW: Millis = Millis(60 * 60 * 1000);
/// Until it has been up for so long in a row.
pub const PROVEN: Millis = Millis(30 * 60 * 1000);

impl HostRecord {
    /// It was lost too often, and has not been up for long since.
    pub fn is_unsteady(&self) -> bool {
        self.lost_at.len() >= LOSSES_MAX
    }

    fn has_proven_itself(&self, state: &State, now: Millis) -> bool {
        let long = |since: Millis| state.waited_ms(since, now) >= PROVEN.0;
        self.is_up() && !self.restarted && self.up_since.is_some_and(long)
    }
}

/// Whether the leader is to say something, so that time counts for a host, or because it has passed.
pub(crate) fn is_due(state: &State, now: Millis) -> bool {
    let mut hosts = state.hosts();
    hosts.any(|host| host.restarted || host.has_proven_itself(state, now))
}

/// The host is lost now. If somebody works on it that is no wonder.
pub(crate) fn lost(host: &mut HostRecord, at: Millis) {
    if host.maintenance.is_some() {
        return;
    }
    if !host.is_unsteady() {
        let recent = |lost: &Millis| at.0.saturating_sub(lost.0) <= WINDOW.0;
        host.lost_at.retain(recent);
    }
    host.lost_at.push(at);
    if host.lost_at.len() > LOSSES_MAX {
        host.lost_at.remove(0);
    }
}

/// Hosts that have been up for long enough are steady again. Called after every command of the leader.
pub(crate) fn proceed(step: &mut Step<'_>, now: Millis) {
    let due = |host: &&HostRecord| host.restarted || host.has_proven_itself(step.state, now);
    let hosts: Vec<_> = step.state.hosts().filter(due).cloned().collect();
    for mut host in hosts {
        if host.restarted {
            host.restarted = false;
            host.up_since = Some(now);
            step.put_host(host);
            continue;
        }
        let was_unsteady = host.is_unsteady();
        host.up_since = None;
        if was_unsteady {
            host.lost_at.clear();
        }
        step.put_host(host);
        if was_unsteady {
            images::copy_all_ahead(step);
        }
    }
}

/// The host may get something that nobody has asked to be there.
pub(crate) fn is_steady(host: &HostRecord) -> Result<(), Refused> {
    if !host.is_unsteady() {
        return Ok(());
    }
    Err(Refused::not_ready(
        format!("host `{}` is flapping", host.name),
        "specify the host explicitly to use it anyway",
    ))
}

/// What is wrong with a host that is up.
pub(crate) fn condition(host: &HostRecord) -> Option<Condition> {
    let last = host.lost_at.last().filter(|_| host.is_unsteady())?;
    let fault = Fault {
        code: "host_unsteady".to_owned(),
        cause: format!("host `{}` became unreachable {LOSSES_MAX} times within an hour", host.name),
        next: "automatic placement skips the host until it has been online for 30 minutes; to clear this after a repair, turn maintenance mode off, even if it is not on".to_owned(),
    };
    Some(fault.condition(*last))
}
