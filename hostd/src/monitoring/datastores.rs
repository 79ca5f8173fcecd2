//! Alerts about the fencing and the metadata ownership of shared-LUN pools.

use api::events::Noun;
use api::ids::HostId;
use api::monitoring::Alert;
use api::monitoring::Severity::{Critical, Warning};
use api::units::Millis;
use hostd_state::State;
use hostd_state::records::pools::datastore::Revocation;

use super::alerts::{about, alert};

/// A fence normally follows within a lease and a few seconds.
const FENCE_OVERDUE_MS: u64 = 60_000;

pub(super) fn alerts(state: &State, now: Millis) -> Vec<Alert> {
    let describe = |host: HostId| {
        let host = state.host(host);
        host.map_or("a removed host".to_owned(), |it| {
            format!("host `{}`", it.name)
        })
    };
    let is_old = |since: Millis| now.0.saturating_sub(since.0) >= FENCE_OVERDUE_MS;
    let mut alerts = Vec::new();
    for (pool, store) in state.datastores() {
        let mut add = |kind: &str, severity, problem: String, hint: &str| {
            let message = format!("pool `{}`: {problem}", pool.name);
            let alert = alert(kind, severity, message, hint);
            alerts.push(about(alert, Noun::Pool, pool.id.0, &pool.name));
        };
        let holds_back = |it: &&Revocation| !it.has_left || !it.vms.is_empty();
        if let Some(it) = store
            .unfenced()
            .filter(holds_back)
            .find(|it| is_old(it.since))
        {
            add(
                "pool_fence_overdue",
                Critical,
                format!("{} is not fenced, so its VMs wait", describe(it.host)),
                "check the other hosts' paths and logs, and the target's persistent reservations",
            );
        }
        let cannot_rejoin = state.hosts().find(|host| {
            let since = store.to_leave(host.id).map(|it| it.since);
            host.is_up() && since.is_some_and(is_old) && host.up_since.is_none_or(is_old)
        });
        if let Some(host) = cannot_rejoin {
            add(
                "pool_host_fenced",
                Warning,
                format!("host `{}` is fenced and has not rejoined", host.name),
                "check that host's log; a reboot lets it rejoin",
            );
        }
        let owner = store.owner.filter(|_| !store.reservations);
        let owner = owner.filter(|it| state.host(*it).is_some_and(|it| !it.is_up()));
        if let Some(owner) = owner {
            add(
                "pool_metadata_blocked",
                Critical,
                format!(
                    "{} owns the metadata and cannot be fenced, so no volume can be extended",
                    describe(owner)
                ),
                "restore that host, or power it off and remove it from the cluster",
            );
        }
    }
    alerts
}
