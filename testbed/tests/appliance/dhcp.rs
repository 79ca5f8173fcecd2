//! A cluster starts without its DHCP server, as it must if that server is one of its VMs.

use anyhow::{Context, Result, ensure};
use api::hosts::HostRename;
use testbed::cluster::{all_up, form};
use testbed::expect::{eventually, secs};
use testbed::lab::{BOOT, lab_test_within};

#[test]
#[ignore = "boots three appliances twice"]
fn a_cluster_regains_quorum_without_its_dhcp_server() -> Result<()> {
    lab_test_within("without_dhcp_server", secs(1800), async |lab| {
        let machines = lab.machines(3)?;
        let hosts = form(lab, machines).await?;
        let api = lab.appliance()?.api.clone();
        eventually("the cluster warns about DHCP", secs(120), async || {
            let alerts = api.alert_list().await?.items;
            let warned = alerts.iter().any(|it| it.kind == "hosts_use_dhcp");
            Ok(warned.then_some(()))
        })
        .await?;

        lab.network()?.stop_dhcp();
        for appliance in lab.appliances() {
            appliance.machine.cut_power()?;
        }
        for appliance in lab.appliances() {
            appliance.switch_on()?;
        }
        for (appliance, host) in lab.appliances().iter().zip(&hosts) {
            appliance.ready(BOOT).await?;
            let problem = eventually("the host reports its network", BOOT, async || {
                Ok(appliance.api.host_network_get(host.id).await?.problem)
            });
            let problem = problem.await?;
            ensure!(problem.contains("last lease"), "{problem}");
        }
        // Only a quorum commits a change.
        let (host, api) = (hosts.first().context("no host")?, &lab.appliance()?.api);
        let rename = HostRename {
            name: "renamed".parse()?,
        };
        eventually("a change is committed", BOOT, async || {
            api.host_rename(host.id, &rename).await?;
            Ok(Some(()))
        })
        .await?;
        all_up(lab.appliance()?).await
    })
}
