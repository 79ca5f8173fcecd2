//! Cuts a host's power. Every VM that the API showed as protected must then run on another host.

use anyhow::{Context as _, Result, ensure};
use hostd_testing::retry;
use serde_json::{Value, json};

use crate::fields;
use crate::lab::Api;
use crate::model::text;
use crate::run::Run;

const HOSTS: usize = 3;
/// More than half of a development host's memory, so that no host has room for two such VMs.
const LARGE_MIB: u64 = 40 << 10;
/// Three of these fit on the lost host, but only one beside each large VM.
const MEDIUM_MIB: u64 = 16 << 10;

impl Run<'_> {
    /// The VM shares its host with three others, one of which has no room elsewhere.
    pub async fn lose_host(&mut self) -> Result<()> {
        for count in 2..=HOSTS {
            let name = self.name(&format!("spare{count}-"), self.step());
            self.lab.add_host(&name, count).await?;
        }
        // A VM gets its lease when it starts.
        self.stop().await?;
        self.start().await?;
        let expects_failover =
            self.state().is_shared() && self.state().vm["on_host_loss"] == "restart";
        let lost = self.api().call("vm_get @vm").await?["host"].take();
        let index = self.lab.position(0, text(&lost).parse()?).await?;
        self.connect((index + 1) % HOSTS).await?;
        let api = self.api().clone();
        let neighbours = fill_hosts(&api, &lost).await?;

        // The model predicts the status, so that it cannot pass by calling nothing protected.
        let protected = retry(async || {
            let mut vms = api.list("vm_list").await?;
            vms.retain(|it| it["host"] == lost && it["phase"] == "running");
            let causes = json!(Vec::from_iter(vms.iter().map(|it| &it["unprotected"])));
            vms.retain(|it| it["unprotected"].is_null());
            let has_vm = vms.iter().any(|it| it["id"] == "@vm");
            let count = HOSTS - 1 + usize::from(has_vm);
            ensure!(has_vm == expects_failover && vms.len() == count, "{causes}");
            Ok(vms)
        });
        let protected = protected.await.context("what is shown as protected")?;
        let cluster = self.lab.clusters[0].clone();
        cluster.lock().await.hosts[index].cut_power().await?;
        for vm in &protected {
            let runs = retry(async || {
                let now = api.call(&format!("vm_get {}", text(&vm["id"]))).await?;
                let has_moved = now["host"] != lost && now["phase"] == "running";
                ensure!(has_moved, "{}: {}", now["name"], now["condition"]);
                Ok(())
            });
            runs.await.context("a protected VM does not fail over")?;
        }

        let mut cluster = cluster.lock().await;
        cluster.hosts[index].restart().await?;
        retry(async || cluster.check_ready().await).await?;
        drop(cluster);
        for name in neighbours {
            retry(async || {
                if api.call(&format!("vm_get {name}")).await?["phase"] != "stopped" {
                    api.call(&format!("vm_kill {name}")).await?;
                }
                api.call(&format!("vm_delete {name}")).await
            })
            .await?;
        }
        if !expects_failover {
            // Autostart decides whether the VM has returned with its host.
            retry(async || {
                if api.call("vm_get @vm").await?["phase"] != "running" {
                    api.call("vm_start @vm").await?;
                }
                Ok(())
            })
            .await?;
        }
        Ok(())
    }
}

/// Starts VMs without disks on all hosts, and returns their names.
async fn fill_hosts(api: &Api, lost: &Value) -> Result<Vec<String>> {
    let (mut names, mut admin) = (Vec::new(), api.clone());
    admin.client = admin.client.with_project(None);
    for host in admin.list("host_list").await? {
        let sizes = match host["id"] == *lost {
            true => vec![MEDIUM_MIB; HOSTS],
            false => vec![LARGE_MIB],
        };
        for size in sizes {
            let (name, mut vm) = (format!("neighbour{}", names.len()), fields::small_vm());
            (vm["name"], vm["host"]) = (json!(name), host["id"].clone());
            (vm["memory"], vm["firmware"]) = (json!(size), json!("bios"));
            api.send("vm_create", vm).await?;
            api.call(&format!("vm_start {name} from_reserve=1")).await?;
            names.push(name);
        }
    }
    Ok(names)
}
