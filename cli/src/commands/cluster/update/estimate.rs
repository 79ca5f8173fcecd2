//! Plans an update without its image, from what a viewer can read. Every host reboots in this plan.

use api::client::Client;
use api::hosts::HostPhase;
use api::pools::replicated::{Replication, ReplicationHealth};
use api::vms::VmPhase;
use serde_json::json;

use super::Update;
use crate::commands::host::plan::Plan;
use crate::commands::pool::replication::summary;
use crate::failure::Failure;
use crate::output::{Output, joined};

/// Prints the plan, and fails if VMs block the update.
pub(super) async fn show(client: &Client, options: &Update, output: Output) -> Result<(), Failure> {
    let all = client.host_list().await?.items;
    let mut hosts = Vec::from_iter(all.iter().filter(|it| it.phase == HostPhase::Up));
    // The connected host is last, except that OVN's central services must be updated after all of
    // its controllers.
    let connected = client.system_get().await?.host;
    let central = client.overlay_get().await?.central;
    hosts.sort_by_key(|it| (Some(it.id) == central, Some(it.id) == connected));
    let order = Vec::from_iter(hosts.iter().map(|it| &it.name));
    let mut lines = vec![format!("Update order: {}", joined(&order))];
    for host in all.iter().filter(|it| it.phase == HostPhase::Silent) {
        let name = &host.name;
        lines.push(format!(
            "host {name} is unreachable; update it when it is back"
        ));
    }
    let mut plans = Vec::new();
    if hosts.iter().filter(|it| !it.witness).count() > 1 {
        for host in &hosts {
            plans.push(Plan::of(client, host).await?);
        }
        lines.extend(plans.iter().map(Plan::text));
        lines.push("Each plan assumes the current placement; a VM may move more than once.".into());
    } else {
        let vms = client.vm_list().await?.items;
        let running = vms.iter().filter(|vm| vm.phase == VmPhase::Running).count();
        lines.push(format!(
            "No other host is available: {running} running VM(s) restart with the host."
        ));
    }
    let warnings = missing_copies(client).await?;
    lines.extend(warnings.iter().map(|it| format!("warning: {it}")));
    let object = json!({ "order": order, "plans": plans, "warnings": warnings });
    output.object(&object, lines.join("\n"))?;
    match options.restart_vms {
        true => Ok(()),
        false => plans.iter().try_for_each(Plan::check),
    }
}

/// A warning for each replicated pool that the update would wait for.
async fn missing_copies(client: &Client) -> Result<Vec<String>, Failure> {
    let pools = client.pool_list().await?.items;
    let warnings = pools.into_iter().filter_map(|pool| {
        let status = pool.replication.filter(|it| !has_all_copies(it))?;
        Some(format!(
            "pool {} is already missing copies, and no host is rebooted until it has \
             recovered; see `lqx pool show`: {}",
            pool.name,
            summary(&status)
        ))
    });
    Ok(warnings.collect())
}

fn has_all_copies(status: &Replication) -> bool {
    match status.health {
        ReplicationHealth::Healthy | ReplicationHealth::Rebalancing => true,
        // A full pool can be degraded as well.
        ReplicationHealth::Full => status.failures_tolerated > 0,
        ReplicationHealth::Starting
        | ReplicationHealth::Rebuilding
        | ReplicationHealth::Degraded
        | ReplicationHealth::Unavailable => false,
    }
}
