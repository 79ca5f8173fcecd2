//! Reports this host's uplinks and addresses to the cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use api::ApiError;
use api::client::connector::Connector;
use api::ids::HostId;
use api::units::Millis;
use futures_util::future::join_all;
use hostd_state::records::networks::HostLan;
use hostd_state::{Command, Feature, Meta};
use hostd_sys::background;

use crate::cluster::Cluster;
use crate::loops::Pacer;
use crate::network::address::Management;

const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);
/// Bounds what a DNS server can add to the state.
const ADDRESSES_PER_NAME: usize = 64;

/// Commits the report if it has changed.
pub(crate) async fn report(
    management: &Management,
    cluster: &Cluster,
    host: HostId,
) -> Result<(), ApiError> {
    let has_lan = cluster.read(|state| state.has(Feature::ManagementNetwork));
    let resolved = match has_lan {
        true => Some(resolve_storage(cluster, host).await),
        false => None,
    };
    let status = management.status().await?;
    let mut report = crate::network::host::report(&status, &status.settings);
    report.lan = (report.lan.zip(resolved)).map(|(lan, resolved)| HostLan { resolved, ..lan });
    // An outage of the management NIC must not lift the protection of its network.
    if has_lan && status.address.is_none() {
        report.lan = cluster.read(|state| state.host_network(host)?.lan.clone());
    }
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

/// Looks up the storage servers that have names. A failed lookup keeps the reported addresses.
async fn resolve_storage(cluster: &Cluster, host: HostId) -> BTreeMap<String, BTreeSet<IpAddr>> {
    let mut all: BTreeMap<String, BTreeSet<IpAddr>> = cluster.read(|state| {
        let reported = state.host_network(host).and_then(|it| it.lan.as_ref());
        let known = |name: &str| reported.and_then(|it| it.resolved.get(name)).cloned();
        let names = state.storage_endpoints().into_iter().map(|(name, _)| name);
        let names = names.filter(|it| it.parse::<IpAddr>().is_err());
        (names.map(|it| (it.to_owned(), known(it).unwrap_or_default()))).collect()
    });
    let mut lookups = Vec::new();
    for (name, addresses) in &mut all {
        lookups.push(async move {
            let found = Connector::new(name, 0, LOOKUP_TIMEOUT).resolve().await;
            // A mount keeps its address when DNS changes, and a server may rotate its answers.
            for address in found.iter().flatten() {
                if addresses.len() < ADDRESSES_PER_NAME {
                    addresses.insert(address.ip());
                }
            }
        });
    }
    join_all(lookups).await;
    all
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
