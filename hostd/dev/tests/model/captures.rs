//! Snapshots, clones, backups and restores.

use std::collections::BTreeSet;

use anyhow::Result;
use serde_json::{Value, json};

use crate::fields::Class;
use crate::model::{ANY, State, items};
use crate::run::{Refusal, Run, Site, accepted};
use crate::sites::Link;
use crate::steps::Step;

impl Run<'_> {
    /// Returns whether the step is one of this module that applies.
    pub async fn capture_or_return(&mut self, step: Step) -> Result<bool> {
        let (backup, snapshot) = (
            self.site().backup.clone(),
            self.site().snapshots.last().cloned(),
        );
        match (step, backup, snapshot) {
            (Step::Snapshot, ..) => self.snapshot(Class::Platform).await?,
            (Step::MemorySnapshot, ..) => {
                self.start().await?;
                self.snapshot(Class::Machine).await?;
            }
            (Step::Revert, _, Some((snapshot, up_to))) => self.revert(&snapshot, up_to).await?,
            (Step::DeleteSnapshots, _, Some(_)) => {
                // A simulated VM merges no data.
                self.stop().await?;
                self.site().delete_snapshots().await?;
            }
            (Step::CloneVm, ..) => {
                self.stop().await?;
                let mut source = self.state().clone();
                if source.attached().is_empty() {
                    source.firmware = Value::Null;
                }
                source.firmware["tpm"] = Value::Null;
                self.check_copy("vm_clone @vm", source).await?;
            }
            (Step::Conflicts, ..) => Box::pin(self.check_conflicts()).await?,
            (Step::Backup, ..) => self.back_up().await?,
            (
                Step::Restore | Step::RestoreDeleting | Step::RestoreInstantly,
                Some((backup, vm)),
                _,
            ) if vm == self.api().id("@vm") => {
                self.restore_in_place(&backup, step).await?;
            }
            (Step::RestoreCopy, Some((mut backup, _)), _) => {
                for field in ["resource_pool", "start_after", "backing"] {
                    backup.vm[field] = json!(ANY);
                }
                self.check_copy("vm_backup_restore @backup", backup).await?;
            }
            (Step::Replace, Some((backup, _)), _) if self.link == Link::Unprotected => {
                let project = self.state().vm["project"].clone();
                self.delete_vm().await?;
                let request = json!({"name": backup.vm["name"], "keep_identity": true});
                let reply = self
                    .api()
                    .send("vm_backup_restore @backup", request)
                    .await?;
                self.adopt_new_vm(&reply, &backup, &project);
            }
            _ => return Ok(false),
        }
        Ok(true)
    }

    pub async fn back_up(&mut self) -> Result<()> {
        let (site, request) = (self.site(), json!({"vm": "@vm", "target": "@vault"}));
        site.api.create("vm_backup", "@backup", request).await?;
        site.backup = Some((site.state.clone(), site.api.id("@vm").to_owned()));
        self.record_backup("@backup").await
    }

    async fn snapshot(&mut self, up_to: Class) -> Result<()> {
        let site = self.site();
        let name = format!("s{}", site.snapshots.len());
        let request = json!({"name": name, "memory": up_to == Class::Machine});
        site.api.send("vm_snapshot_take @vm", request).await?;
        site.snapshots.push((site.state.clone(), up_to));
        site.state.vm["snapshots"] = json!(site.snapshots.len());
        Ok(())
    }

    async fn revert(&mut self, snapshot: &State, up_to: Class) -> Result<()> {
        let (site, has_memory) = (self.site(), up_to == Class::Machine);
        let volumes = |it: &State| BTreeSet::from_iter(it.attached());
        let devices = |it: &State| {
            let macs = Value::from_iter(items(&it.vm["nics"]).iter().map(|it| it["mac"].clone()));
            json!([
                it.attached(),
                macs,
                it.vm["firmware"],
                it.vm["has_ovf_environment"]
            ])
        };
        let refusal = if volumes(snapshot) != volumes(&site.state) {
            Some(Refusal::RevertWithOtherDisks)
        } else {
            (has_memory && devices(snapshot) != devices(&site.state))
                .then_some(Refusal::RevertMemoryWithOtherDevices)
        };
        let line = format!("vm_snapshot_revert @vm s{}", site.snapshots.len() - 1);
        if !accepted(site.api.call(&line).await, refusal)? {
            return Ok(());
        }
        site.state.revert(snapshot, up_to);
        if let Some(memory) = snapshot.vm["memory"].as_u64().filter(|_| has_memory) {
            if site.state.vm["phase"] == "stopped" {
                site.state.vm["phase"] = json!("suspended");
            }
            self.check_objects(self.active).await?;
            // The API does not show the range for hot-add.
            self.resize_memory(memory + 128).await?;
            self.resize_memory(memory).await?;
        }
        Ok(())
    }

    async fn restore_in_place(&mut self, backup: &State, how: Step) -> Result<()> {
        self.stop().await?;
        let (step, site, deletes) = (self.step(), self.site(), how == Step::RestoreDeleting);
        let request = json!({
            "in_place": true, "delete_replaced": deletes, "instant": how == Step::RestoreInstantly,
        });
        let refusal = (!site.snapshots.is_empty()).then_some(Refusal::RestoreWithSnapshots);
        let reply = site.api.send("vm_backup_restore @backup", request).await;
        if accepted(reply, refusal)? {
            site.state.restore_in_place(backup, deletes, step);
        }
        Ok(())
    }

    /// Creates a copy with a new identity, checks it in place of the VM, and deletes it.
    async fn check_copy(&mut self, line: &str, mut source: State) -> Result<()> {
        let (original, ids) = (self.state().clone(), self.api().ids.clone());
        let name = format!("copy{}", self.step());
        let reply = self.api().send(line, json!({"name": name})).await?;
        let vm = &mut source.vm;
        (vm["name"], vm["uuid"]) = (json!(name), json!("@vm"));
        let seed = &mut vm["cloud_init"];
        (seed["hostname"], seed["instance_id"]) = (json!(name), json!(ANY));
        seed["interfaces"] = Value::Null;
        for nic in vm["nics"].as_array_mut().into_iter().flatten() {
            (nic["mac"], nic["security"]["addresses"]) = (json!(ANY), Value::Null);
        }
        for volume in source.volumes.values_mut() {
            volume["name"] = json!(ANY);
        }
        self.adopt_new_vm(&reply, &source, &original.vm["project"]);
        self.check_objects(self.active).await?;
        self.check_guest().await?;
        self.stop().await?;
        self.api().call("vm_delete @vm volumes=1").await?;
        let site = self.site();
        (site.state, site.api.ids) = (original, ids);
        Ok(())
    }

    fn adopt_new_vm(&mut self, reply: &Value, capture: &State, project: &Value) {
        let (step, site) = (self.step(), self.site());
        site.api.bind("@vm", &reply["vm"]["id"]);
        let vm = json!({"id": "@vm", "project": project, "phase": "stopped"});
        site.state.create_from(capture, vm, step);
    }

    pub async fn delete_vm(&mut self) -> Result<()> {
        self.stop().await?;
        self.api().call("vm_delete @vm volumes=1").await?;
        self.state().delete_with_volumes();
        self.site().snapshots.clear();
        Ok(())
    }
}

impl Site {
    pub async fn delete_snapshots(&mut self) -> Result<()> {
        while self.snapshots.pop().is_some() {
            let line = format!("vm_snapshot_delete @vm s{}", self.snapshots.len());
            self.api.call(&line).await?;
        }
        self.state.vm["snapshots"] = json!(0);
        Ok(())
    }
}
