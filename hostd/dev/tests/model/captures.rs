//! Snapshots, clones, backups and restores.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};
use hostd_testing::retry;
use serde_json::{Value, json};

use crate::fields::Class;
use crate::model::{ANY, State, items, text};
use crate::recovery::await_survey;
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
        let count = self.site().snapshots.len();
        match (step, backup, snapshot) {
            (Step::Snapshot, ..) => self.snapshot(Class::Platform).await?,
            (Step::MemorySnapshot, ..) => {
                self.start().await?;
                self.snapshot(Class::Machine).await?;
            }
            (Step::Revert, ..) if count > 0 => self.revert(count - 1, false).await?,
            (Step::RevertTo(index), ..) if index < count => {
                // A revert can merge a deleted snapshot, which a simulated VM cannot.
                if (self.outcome.steps.iter()).any(|it| matches!(it, Step::DeleteSnapshot(_))) {
                    self.stop().await?;
                }
                self.revert(index, false).await?
            }
            (Step::RevertHardware, ..) if count > 0 => self.revert(count - 1, true).await?,
            (Step::DeleteSnapshot(index), ..) if index < count => {
                self.delete_snapshot(index).await?
            }
            (Step::CloneSnapshot, _, Some((snapshot, _)))
                if !snapshot.attached().is_empty() && !self.site().lacks_network_of(&snapshot) =>
            {
                self.stop().await?;
                let mut source = self.state().clone();
                source.revert(&snapshot, Class::Hardware);
                source.firmware["tpm"] = Value::Null;
                let request = json!({"snapshot": format!("s{}", self.site().snapshots.len() - 1)});
                self.check_copy("vm_clone @vm", request, source).await?;
            }
            (Step::DeleteFork, ..) => self.delete_fork().await?,
            (Step::DeleteSnapshots, _, Some(_)) => {
                // A simulated VM merges no data.
                self.stop().await?;
                self.site().delete_snapshots().await?;
                self.delete_unknown_branches().await?;
            }
            (Step::CloneVm, ..) => {
                self.stop().await?;
                let mut source = self.state().clone();
                if source.attached().is_empty() {
                    source.firmware = Value::Null;
                }
                source.firmware["tpm"] = Value::Null;
                self.check_copy("vm_clone @vm", json!({}), source).await?;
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
                self.check_copy("vm_backup_restore @backup", json!({"copy": true}), backup)
                    .await?;
            }
            (Step::Replace | Step::ReplaceKeeping, Some((mut backup, _)), _)
                if self.link == Link::Unprotected =>
            {
                // The other VM was lost with the hosts, so only its former name is left to match.
                let did = |step| self.outcome.steps.contains(&step);
                if did(Step::RenameReferences)
                    && (did(Step::RestoreConfiguration) || did(Step::RestoreAndRegister))
                {
                    backup.vm["start_after"] = json!(ANY);
                }
                let project = self.state().vm["project"].clone();
                match step {
                    Step::Replace => self.delete_vm().await?,
                    _ => self.delete_vm_alone().await?,
                }
                let request = json!({"name": backup.vm["name"], "keep_identity": true});
                let reply = self
                    .api()
                    .send("vm_backup_restore @backup", request)
                    .await?;
                // After an event, the backup can be another cluster's.
                let is_own = self.repository.is_none();
                ensure!(!is_own || reply["vm"]["id"] == "@vm", "the VM has a new ID");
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

    /// The later snapshots are renamed, so that each has the name of its position.
    async fn delete_snapshot(&mut self, index: usize) -> Result<()> {
        self.stop().await?;
        let site = self.site();
        site.api
            .call(&format!("vm_snapshot_delete @vm s{index}"))
            .await?;
        site.snapshots.remove(index);
        for position in index..site.snapshots.len() {
            let line = format!("vm_snapshot_update @vm s{}", position + 1);
            site.api
                .send(&line, json!({"name": format!("s{position}")}))
                .await?;
        }
        site.state.vm["snapshots"] = json!(site.snapshots.len());
        Ok(())
    }

    /// Deletes a snapshot that has two branches, and returns to the data of the other branch.
    async fn delete_fork(&mut self) -> Result<()> {
        self.stop().await?;
        for name in ["fork", "side"] {
            self.api()
                .send("vm_snapshot_take @vm", json!({"name": name}))
                .await?;
        }
        for name in ["fork", "side"] {
            let line = |verb| format!("vm_snapshot_{verb} @vm {name}");
            let request = json!({"hardware": true, "undo": false});
            self.send_revert(&line("restore"), request).await?;
            self.send_revert(&line("delete"), Value::Null).await?;
        }
        Ok(())
    }

    /// A deleted snapshot stays listed while a branch that the cluster does not know rests on it.
    async fn delete_unknown_branches(&self) -> Result<()> {
        let api = self.api();
        while let Some(left) = api.list("vm_snapshot_list @vm").await?.pop() {
            let line = format!("vm_snapshot_delete @vm {}", text(&left["name"]));
            let refusal = api.call(&line).await.err();
            ensure!(refusal.is_some(), "a deleted snapshot is not merged");
            self.delete_unknown_layers().await?;
            api.call(&line).await?;
        }
        Ok(())
    }

    async fn delete_unknown_layers(&self) -> Result<()> {
        let (api, is_layer) = (self.api(), |it: &Value| it["kind"] == "unknown_layer");
        while let Some(layer) = await_survey(api).await?.into_iter().find(is_layer) {
            (api.send("survey_delete", json!({"id": layer["id"]}))).await?;
        }
        Ok(())
    }

    /// The deletion must either end, or be refused with the name of the layer that is in its way.
    async fn delete_vm_alone(&mut self) -> Result<()> {
        self.stop().await?;
        if let Err(error) = self.delete_with("vm_delete @vm purge=1", Value::Null).await {
            let findings = await_survey(self.api()).await?;
            let is_named = |it: &Value| format!("{error:#}").contains(&text(&it["id"]));
            ensure!(findings.iter().any(is_named), error);
            self.delete_unknown_layers().await?;
            self.api().call("vm_delete @vm purge=1").await?;
        }
        self.state().vm = Value::Null;
        self.site().snapshots.clear();
        Ok(())
    }

    /// Abandons an older firmware state if that blocks the request.
    async fn send_revert(&self, line: &str, body: Value) -> Result<Value> {
        let api = self.api();
        match api.send(line, body.clone()).await {
            Err(error) if self.is_old_firmware_state(&error) => {
                // A VM with snapshots accepts only the location that it uses.
                for pool in [json!("@p1"), json!("@p2"), Value::Null] {
                    let keep = json!({"pool": pool, "abandon_others": true});
                    api.attempt("vm_firmware_state_set @vm", keep).await?;
                }
                api.send(line, body).await
            }
            reply => reply,
        }
    }

    async fn revert(&mut self, index: usize, hardware: bool) -> Result<()> {
        let (snapshot, kind) = &self.site().snapshots[index].clone();
        let kind = *kind;
        let (site, has_memory) = (self.site(), kind == Class::Machine);
        let up_to = if hardware || has_memory {
            Class::Hardware
        } else {
            kind
        };
        let has_ovf = |it: &State| it.vm["has_ovf_environment"] == true;
        let refusal = (has_memory && has_ovf(snapshot) != has_ovf(&site.state))
            .then_some(Refusal::RevertMemoryWithOtherSeeds);
        let is_lost = up_to == Class::Hardware && site.lacks_network_of(snapshot);
        let refusal = is_lost.then_some(Refusal::RevertToLostNetwork).or(refusal);
        let line = format!("vm_snapshot_restore @vm s{index}");
        let body = json!({"hardware": hardware, "undo": false});
        let reply = self.send_revert(&line, body).await;
        if !accepted(reply, refusal)? {
            return Ok(());
        }
        let site = self.site();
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
        let deletes = how == Step::RestoreDeleting;
        let request = json!({
            "in_place": true, "delete_replaced": deletes, "instant": how == Step::RestoreInstantly,
            "undo": false,
        });
        match deletes {
            true => {
                self.delete_with("vm_backup_restore @backup", request)
                    .await?
            }
            false => drop(
                self.api()
                    .send("vm_backup_restore @backup", request)
                    .await?,
            ),
        }
        let (step, site) = (self.step(), self.site());
        let held = site.held();
        (site.state).restore_in_place(backup, &|it| deletes && !held.contains(it), step);
        // A LUN calls the copy unfinished until its next listing, which otherwise takes seconds.
        if how == Step::RestoreInstantly && self.lab.storage == "lun" {
            self.check_objects(self.active).await?;
            // The restore's task ends before the copy does.
            retry(async || {
                let volumes = self.api().list("volume_list").await?;
                let is_copying = volumes.iter().any(|it| !it["copy"].is_null());
                ensure!(!is_copying, "the copy from the backup does not end");
                Ok(())
            })
            .await?;
            for pool in ["@p1", "@p2"] {
                (self.api().send("survey_start", json!({"pool": pool}))).await?;
                await_survey(self.api()).await?;
            }
        }
        Ok(())
    }

    /// Creates a copy with a new identity, checks it in place of the VM, and deletes it.
    async fn check_copy(
        &mut self,
        line: &str,
        mut request: Value,
        mut source: State,
    ) -> Result<()> {
        let (original, ids) = (self.state().clone(), self.api().ids.clone());
        let name = format!("copy{}", self.step());
        request["name"] = json!(name);
        let reply = self.api().send(line, request).await?;
        ensure!(reply["vm"]["id"] != "@vm", "the copy has the original's ID");
        let vm = &mut source.vm;
        (vm["name"], vm["uuid"]) = (json!(name), json!("@vm"));
        vm["serial"] = Value::Null;
        if line.starts_with("vm_clone") {
            vm["deletion_protection"] = json!(false);
        }
        let is_restored = line.starts_with("vm_backup_restore");
        if is_restored || line.starts_with("vm_clone") {
            vm["autostart"] = json!(false);
        }
        let seed = &mut vm["cloud_init"];
        (seed["hostname"], seed["instance_id"]) = (json!(name), json!(ANY));
        seed["interfaces"] = Value::Null;
        for nic in vm["nics"].as_array_mut().into_iter().flatten() {
            (nic["mac"], nic["security"]["addresses"]) = (json!(ANY), Value::Null);
            if is_restored {
                nic["disconnected"] = json!(true);
            }
        }
        for volume in source.volumes.values_mut() {
            volume["name"] = json!(ANY);
        }
        self.adopt_new_vm(&reply, &source, &original.vm["project"]);
        self.check_objects(self.active).await?;
        self.check_guest().await?;
        self.stop().await?;
        self.delete_with("vm_delete @vm volumes=1", Value::Null)
            .await?;
        let site = self.site();
        (site.state, site.api.ids) = (original, ids);
        Ok(())
    }

    fn adopt_new_vm(&mut self, reply: &Value, capture: &State, project: &Value) {
        let (step, site) = (self.step(), self.site());
        if reply["vm"]["id"] != "@vm" {
            site.api.bind("@vm", &reply["vm"]["id"]);
        }
        let vm = json!({"id": "@vm", "project": project, "phase": "stopped"});
        site.state.create_from(capture, vm, step);
    }

    /// Sends a request that deletes the VM or its volumes. A protected VM must refuse it first.
    async fn delete_with(&mut self, line: &str, request: Value) -> Result<()> {
        if self.state().vm["deletion_protection"] == true {
            let refusal = self.api().send(line, request.clone()).await.err();
            let is_protected = |it: &anyhow::Error| format!("{it:#}").contains("protected from");
            ensure!(
                refusal.as_ref().is_some_and(is_protected),
                "{line}: {refusal:?}"
            );
            self.update(json!({"deletion_protection": false})).await?;
            self.state().vm["deletion_protection"] = json!(false);
        }
        self.api().send(line, request).await.map(drop)
    }

    pub async fn delete_vm(&mut self) -> Result<()> {
        self.stop().await?;
        self.delete_with("vm_delete @vm volumes=1 purge=1", Value::Null)
            .await?;
        self.state().delete_with_volumes();
        self.site().snapshots.clear();
        Ok(())
    }
}

impl Site {
    /// Whether shared pools have the VM's disks, and those of its snapshots.
    pub fn is_shared(&self) -> bool {
        self.state.is_shared()
            && (self.held().iter()).all(|it| !self.state.volumes[it]["pool"].is_null())
    }

    /// Whether a NIC that was removed after the snapshot had a network of a former cluster.
    fn lacks_network_of(&self, snapshot: &State) -> bool {
        let present = items(&self.state.vm["nics"]);
        items(&snapshot.vm["nics"])
            .iter()
            .any(|nic| nic["network"] == ANY && present.iter().all(|it| it["mac"] != nic["mac"]))
    }

    /// The volumes that snapshots include.
    pub fn held(&self) -> BTreeSet<String> {
        self.snapshots
            .iter()
            .flat_map(|it| it.0.attached())
            .collect()
    }

    pub async fn delete_snapshots(&mut self) -> Result<()> {
        while self.snapshots.pop().is_some() {
            let line = format!("vm_snapshot_delete @vm s{}", self.snapshots.len());
            self.api.call(&line).await?;
        }
        self.state.vm["snapshots"] = json!(0);
        Ok(())
    }
}
