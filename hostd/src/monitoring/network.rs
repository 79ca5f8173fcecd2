//! Alerts and metrics for the hosts' networking.

use api::monitoring::{Alert, Severity};
use hostd_state::State;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;

use super::alerts::alert;
use crate::network::connections;

/// Warns if the members of a cluster find each other at addresses that a DHCP server can change.
pub(super) fn dhcp_alert(state: &State) -> Option<Alert> {
    let names: Vec<_> = state
        .hosts()
        .filter(|host| state.host_network(host.id).is_some_and(|it| it.dhcp))
        .map(|host| format!("`{}`", host.name))
        .collect();
    (state.hosts().count() > 1 && !names.is_empty()).then(|| {
        alert(
            "hosts_use_dhcp",
            Severity::Warning,
            format!("the cluster depends on DHCP for the address of {}", names.join(", ")),
            "set static addresses with `lqx host network set`, one host at a time; if most addresses change at once, the cluster loses quorum",
        )
    })
}

pub(super) fn register_metrics(registry: &mut Registry) {
    let usage = connections::usage();
    for (name, help, value) in [
        (
            "host_connections",
            "Tracked network connections",
            usage.count,
        ),
        (
            "host_connections_max",
            "Size of the connection tracking table",
            usage.max,
        ),
    ] {
        registry.register(name, help, ConstGauge::new(value.cast_signed()));
    }
}
