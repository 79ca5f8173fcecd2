//! Keeps the hosts' logs, which a power cut erases, and reports the pool after a failure.

use super::ceph;
use super::fixture::Fixture;
use crate::steps::{self, reply, shown};

pub async fn save_logs(fixture: &mut Fixture<'_>) {
    steps::save_logs(fixture.lab).await;
}

/// Prints each host's view of the pool. The harness then prints the end of each host's log.
pub async fn report(fixture: &mut Fixture<'_>) {
    let mut lines = Vec::new();
    for appliance in fixture.lab.appliances() {
        let is_on = appliance.machine.is_on();
        lines.push(format!("--- {}, on: {is_on}", appliance.machine.name()));
        if !is_on {
            continue;
        }
        let api = appliance.api.clone();
        lines.push(shown("pools", reply(api.pool_list()).await));
        lines.push(shown("alerts", reply(api.alert_list()).await));
        let vms = reply(api.vm_list()).await.map(|list| {
            let vms = list.items.into_iter();
            Vec::from_iter(vms.map(|vm| (vm.name, vm.host, vm.phase, vm.condition, vm.last_exit)))
        });
        lines.push(shown("VMs", vms));
        lines.push(shown("Ceph", appliance.agent().and_then(ceph::daemons)));
    }
    for line in lines {
        fixture.say(&line);
    }
    save_logs(fixture).await;
}
