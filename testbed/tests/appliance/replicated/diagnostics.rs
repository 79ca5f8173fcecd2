//! Keeps the hosts' logs, which a power cut erases, and reports the pool after a failure.

use std::fmt::Debug;
use std::fs::File;
use std::io::Write;

use anyhow::Result;
use api::client::ClientError;
use testbed::expect::secs;
use testbed::lab::Appliance;

use super::ceph;
use super::fixture::Fixture;

/// Appends the logs of each host that is on to `appliance-N.host.log`.
pub async fn save_logs(fixture: &mut Fixture<'_>) {
    let folder = fixture.lab.folder().to_owned();
    for appliance in fixture.lab.appliances() {
        if !appliance.machine.is_on() {
            continue;
        }
        let path = folder.join(format!("{}.host.log", appliance.machine.name()));
        let text = logs(appliance).await;
        let file = File::options().create(true).append(true).open(&path);
        if let Err(error) = file.and_then(|mut file| file.write_all(text.as_bytes())) {
            println!("could not write {}: {error}", path.display());
        }
    }
}

async fn logs(appliance: &mut Appliance) -> String {
    let kernel = appliance.agent().and_then(|agent| agent.kernel_log());
    let kernel = kernel.unwrap_or_else(|error| format!("unavailable: {error:#}"));
    let mut text = format!("=== kernel log\n{kernel}\n=== host log\n");
    match reply(appliance.api.system_logs(None)).await {
        Ok(log) => {
            for line in log.items {
                text += &format!("{} {} {}\n", line.at.0, line.level, line.message);
            }
        }
        Err(error) => text += &format!("unavailable: {error:#}\n"),
    }
    text
}

async fn reply<T>(request: impl Future<Output = Result<T, ClientError>>) -> Result<T> {
    Ok(tokio::time::timeout(secs(30), request).await??)
}

fn shown<T: Debug>(title: &str, value: Result<T>) -> String {
    match value {
        Ok(value) => format!("{title}: {value:?}"),
        Err(error) => format!("{title} unavailable: {error:#}"),
    }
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
