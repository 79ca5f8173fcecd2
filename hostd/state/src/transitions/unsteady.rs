//! Counts the losses of each host, so that automatic placement avoids a flapping one.
//!
//! Its VMs stay, and a user may still choose it. The count is reset once the host has been up for a
//! while, or when an administrator ends its maintenance.

use api::units::Millis;

use crate::records::{HostRecord, State};
use crate::rules::hosts::LOSSES_MAX;
use crate::transitions::{Step, images};

const WINDOW: Millis = Millis(60 * 60 * 1000);
/// Until it has been up for so long in a row.
pub const PROVEN: Millis = Millis(30 * 60 * 1000);

impl HostRecord {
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
