//! Reports the SAN, the pools and each host's warnings after a failed step.

use testbed::lab::Appliance;

use super::fixture::{Fixture, MAIN_LUN};
use crate::steps::{reply, save_logs, shown};

/// How many of a host's last warnings are printed.
const WARNINGS_MAX: usize = 40;

pub async fn report(fixture: &mut Fixture<'_>) {
    let thawed = fixture.san.freeze(false);
    let reservation = thawed.and_then(|()| fixture.san.reservation(MAIN_LUN));
    let mut lines = vec![shown("reservation", reservation)];
    let volumes = fixture.metadata().map(|it| it.volumes);
    lines.push(shown("logical volumes", volumes));
    let log = fixture.san.kernel_log();
    let log = log.unwrap_or_else(|error| format!("unavailable: {error:#}"));
    let log: Vec<&str> = log.lines().collect();
    let tail = log[log.len().saturating_sub(25)..].join("\n");
    lines.push(format!("--- kernel log of the SAN\n{tail}"));
    for appliance in fixture.lab.appliances() {
        let is_on = appliance.machine.is_on();
        lines.push(format!("--- {}, on: {is_on}", appliance.machine.name()));
        if is_on {
            lines.extend(view_of(appliance).await);
        }
    }
    for line in lines {
        fixture.say(&line);
    }
    save_logs(fixture.lab).await;
}

async fn view_of(appliance: &mut Appliance) -> Vec<String> {
    let api = appliance.api.clone();
    let mut lines = vec![shown("pools", reply(api.pool_list()).await)];
    let volumes = reply(api.volume_list()).await.map(|list| {
        let volumes = list.items.into_iter().take(20);
        Vec::from_iter(volumes.map(|it| (it.name, it.id, it.phase, it.condition)))
    });
    lines.push(shown("volumes", volumes));
    let vms = reply(api.vm_list()).await.map(|list| {
        let vms = list.items.into_iter();
        Vec::from_iter(vms.map(|vm| (vm.name, vm.host, vm.phase, vm.condition, vm.last_exit)))
    });
    lines.push(shown("VMs", vms));
    for command in ["table", "status"] {
        let agent = appliance.agent();
        let output = agent.and_then(|agent| agent.engine("/usr/sbin/dmsetup", &[command]));
        lines.push(shown(&format!("dmsetup {command}"), output));
    }
    match reply(api.system_logs(None)).await {
        Ok(mut log) => {
            log.items
                .retain(|line| line.level == "warn" || line.level == "error");
            let last = &log.items[log.items.len().saturating_sub(WARNINGS_MAX)..];
            lines.extend(last.iter().map(|it| format!("{} {}", it.level, it.message)));
        }
        Err(error) => lines.push(format!("no host log: {error:#}")),
    }
    lines
}
