//! Compares what the API shows with the model.

use anyhow::{Result, ensure};
use hostd_testing::retry;
use serde_json::{Value, json};

use crate::fields::STATUS;
use crate::lab::{Api, SITES};
use crate::model::{items, text, token};
use crate::run::Run;
use crate::sites::Link;
use crate::steps::Step;

impl Run<'_> {
    /// Runs after every step. The guest then writes, so that no two captures are alike.
    pub async fn check(&mut self) -> Result<()> {
        for site in self.used_sites() {
            self.check_objects(site).await?;
            self.check_points(site).await?;
        }
        self.check_guest().await?;
        self.check_kept()?;
        if !self.last_step().is_none_or(Step::is_change) {
            retry(async || {
                let volumes = self.api().list("volume_list").await?;
                ensure!(
                    volumes.iter().all(|it| it["copy"].is_null()),
                    "a copy does not end"
                );
                Ok(())
            })
            .await?;
            self.check_idle_volumes().await?;
        }
        if self.stays_off {
            self.stop().await?;
        }
        Ok(())
    }

    /// Compares the VM, and all volumes without their contents.
    pub async fn check_objects(&mut self, index: usize) -> Result<()> {
        if !self.sites[index].state.vm.is_null() {
            self.check_vm(index).await?;
        }
        let site = &mut self.sites[index];
        let mut found = in_projects(&site.api, "volume_list").await?;
        found.retain(|it| it["phase"] != "deleting");
        for (label, expected) in &mut site.state.volumes {
            let path = format!("{} volume.{label}", SITES[index]);
            let Some(position) = found.iter().position(|it| it["id"] == *label) else {
                (self.outcome).add(&path, format!("{} does not exist", expected["name"]));
                continue;
            };
            let volume = found.remove(position);
            for field in ["name", "project", "pool", "size"] {
                let path = format!("{path}.{field}");
                (self.outcome).compare(&path, &mut expected[field], &volume[field]);
            }
        }
        for volume in found {
            let path = format!("{} surplus volume", SITES[index]);
            self.outcome.add(&path, volume["name"].to_string());
        }
        Ok(())
    }

    async fn check_vm(&mut self, index: usize) -> Result<()> {
        let site = &mut self.sites[index];
        let mut vm = site.api.call("vm_get @vm").await?;
        // A new volume gets its label from the position at which the model expects it.
        for (label, disk) in site.state.attached().iter().zip(items(&vm["disks"])) {
            if !site.api.ids.contains_key(label) && !text(&disk["volume"]).starts_with('@') {
                site.api.bind(label, &disk["volume"]);
            }
        }
        site.api.label(&mut vm);
        normalize(&mut vm);
        let (name, expected) = (SITES[index], &mut site.state.vm);
        if index == self.active || self.link != Link::Standby {
            self.outcome.compare(&format!("{name} vm"), expected, &vm);
            return Ok(());
        }
        // A standby need not have the other settings before its failover.
        for field in ["project", "phase", "disks", "snapshots"] {
            let path = format!("{name} standby.{field}");
            self.outcome
                .compare(&path, &mut expected[field], &vm[field]);
        }
        // A new name may arrive before its point.
        if self.outcome.steps.last() == Some(&Step::Replicate) {
            let path = format!("{name} standby.name");
            self.outcome
                .compare(&path, &mut expected["name"], &vm["name"]);
        }
        Ok(())
    }

    async fn check_points(&mut self, index: usize) -> Result<()> {
        let site = &mut self.sites[index];
        if self.link == Link::Unprotected || site.state.vm.is_null() {
            return Ok(());
        }
        let points = site.api.list("recovery_point_list @vm").await?;
        let listed = points.iter().map(|it| text(&it["id"])).collect();
        let (path, lost) = (
            format!("{} points", SITES[index]),
            (&site.locked - &listed).len(),
        );
        if lost > 0 {
            let message = format!("{lost} of {} locked points are gone", site.locked.len());
            self.outcome.add(&path, message);
        }
        site.locked = listed;
        if let Some(oldest) = points.last() {
            let backup = site
                .api
                .call(&format!("vm_backup_get {}", text(&oldest["id"])))
                .await?;
            let mut expected = json!({"phase": "ready", "project": site.state.vm["project"]});
            let found = json!({"phase": backup["phase"], "project": backup["project"]});
            self.outcome.compare(&path, &mut expected, &found);
        }
        Ok(())
    }
}

async fn in_projects(api: &Api, line: &str) -> Result<Vec<Value>> {
    let mut all = Vec::new();
    for project in ["@shop", "@hr"] {
        if api.ids.contains_key(project) {
            all.extend(api.within(project)?.list(line).await?);
        }
    }
    Ok(all)
}

/// Gives a reply the form of the model.
fn normalize(vm: &mut Value) {
    for field in STATUS.split_whitespace() {
        vm[field] = Value::Null;
    }
    for (field, default) in [("firmware", "uefi"), ("graphics", "framebuffer")] {
        if vm[field].is_null() {
            vm[field] = json!(default);
        }
    }
    vm["snapshots"] = json!(items(&vm["snapshots"]).len());
    let devices = items(&vm["pci_devices"]).into_iter();
    vm["pci_devices"] = devices
        .map(|it| (text(&it["device"]), it["address"].clone()))
        .collect();
    for nic in vm["nics"].as_array_mut().into_iter().flatten() {
        nic["address"] = Value::Null;
    }
    let disks = vm["disks"].clone();
    for entry in vm["boot"]["firmware"]["order"]
        .as_array_mut()
        .into_iter()
        .flatten()
    {
        if let Some(index) = entry["disk"].as_u64() {
            entry["disk"] = json!(token(&text(&disks[index as usize]["volume"])));
        }
    }
}
