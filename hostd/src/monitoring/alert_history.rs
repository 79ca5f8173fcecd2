//! The leader records each raised and resolved alert in the timeline.

use std::sync::Arc;

use api::units::Millis;
use hostd_state::{Command, Meta};
use hostd_sys::background;
use tracing::warn;

use super::Monitor;
use crate::loops::Pacer;

pub(super) async fn run(monitor: Arc<Monitor>, mut pacer: Pacer) {
    let cluster = &monitor.cluster;
    loop {
        pacer.next().await;
        if cluster.leader() != Some(monitor.host) || cluster.read(|it| it.is_below_floor()) {
            monitor.advance_timers().await;
            continue;
        }
        let alerts = monitor.alerts().await;
        let Some(changes) = cluster.read(|state| state.alert_changes(&alerts)) else {
            continue;
        };
        let command = Command::AlertsObserved { changes };
        if let Err(error) = cluster.propose(Meta::host(Millis::now()), command).await {
            background::failed(&error);
            warn!(%error, "could not record alerts in the timeline; retrying");
        }
    }
}
