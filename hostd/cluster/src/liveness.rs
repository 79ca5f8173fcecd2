//! Which hosts the leader hears: told to the cluster when it changes, so that everybody sees the same.

use std::time::Duration;

use api::ids::HostId;
use hostd_state::{Command, State};
use tokio::time::Instant;

use super::pulse::Pulse;

/// What is new since the state was told last. `since` is when this host began to lead: silence counts from then on.
pub(super) fn news(
    me: HostId,
    state: &State,
    pulse: &Pulse,
    since: Instant,
    silent_after: Duration,
) -> Vec<Command> {
    let now = Instant::now();
    let news = |host: &hostd_state::records::hosts::HostRecord| {
        host.peer.as_ref()?;
        let answered = match host.id == me {
            true => Some(now),
            false => pulse.last_answer(host.id).filter(|at| *at > since),
        };
        let silent = now.duration_since(answered.unwrap_or(since)) > silent_after;
        let host_id = host.id;
        match host.silent_since.is_some() {
            false if silent => Some(Command::HostSilent { host: host_id }),
            true if answered.is_some() && !silent => Some(Command::HostHeard { host: host_id }),
            _ => None,
        }
    };
    state.hosts().filter_map(news).collect()
}
