//! Reports this host's uplinks and addresses to the cluster.

use api::ApiError;
use api::ids::HostId;
use api::units::Millis;
use hostd_state::{Command, Meta};
use hostd_sys::background;

use crate::cluster::Cluster;
use crate::loops::Pacer;
use crate::network::address::Management;

/// Commits the report if it has changed.
pub(crate) async fn report(
    management: &Management,
    cluster: &Cluster,
    host: HostId,
) -> Result<(), ApiError> {
    let status = management.status().await?;
    let report = crate::network::host::report(&status, &status.settings);
    let is_due = cluster.read(|state| {
        !state.is_below_floor()
            && state.host(host).is_some()
            && state.host_network(host) != Some(&report)
    });
    // The cluster must not rely on a change that may revert.
    if is_due && status.reverts_in_seconds.is_none() {
        cluster
            .propose(
                Meta::host(Millis::now()),
                Command::HostNetworkObserved { host, report },
            )
            .await?;
    }
    Ok(())
}

pub(crate) async fn keep_reporting(
    (management, cluster, host): (Management, Cluster, HostId),
    mut pacer: Pacer,
) {
    loop {
        pacer.next().await;
        if let Err(error) = report(&management, &cluster, host).await {
            background::failed(&error.message);
            tracing::debug!(
                error = error.message,
                "could not report the host's networking"
            );
        }
    }
}
