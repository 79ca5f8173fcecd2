//! The configuration or a pool returns to an earlier copy, and an administrator follows the manual.
//!
//! Afterwards, settings and names are those of the configuration. Contents, sizes, locations and
//! firmware state are those of the storage.

use std::collections::BTreeMap;
use std::fs;

use anyhow::{Context as _, Result, ensure};
use api::client::Client;
use api::recovery::{BackupCreate, RestoreHead};
use api::users::Secret;
use hostd_dev::DevHost;
use hostd_testing::retry;
use serde_json::{Value, json};

use crate::fields;
use crate::lab::{Api, PASSPHRASE};
use crate::model::{ANY, STORES, State, items, text};
use crate::repository::{REPOSITORY, Stored};
use crate::run::{Run, Site};
use crate::sites::Link;
use crate::steps::Step;
use crate::storage::Tree;

#[derive(Clone)]
pub struct Saved {
    configuration: Vec<u8>,
    pools: BTreeMap<String, Tree>,
    pub repository: (Tree, Option<Vec<Stored>>),
    site: Site,
    link: Link,
    renamed_at: usize,
}

/// What an event has left on storage.
struct Survivors {
    volumes: BTreeMap<String, Value>,
    firmware: Value,
    /// How many of the configuration's snapshots, from the oldest, are whole.
    snapshots: usize,
}

impl Run<'_> {
    /// Returns whether the step is one of this module that applies.
    pub async fn recover(&mut self, step: Step) -> Result<bool> {
        match (step, &self.saved) {
            _ if self.active != 0 => return Ok(false),
            (Step::Save, _) => self.save().await?,
            (Step::RestoreConfiguration | Step::RestoreAndEvacuate, Some(saved))
                if self.can_restore(saved) =>
            {
                if self.has_branches() {
                    self.await_quiet_pools().await?;
                }
                self.restore_configuration(saved.clone()).await?;
            }
            (Step::RestoreAndRegister, Some(saved)) if self.can_register(saved) => {
                self.await_quiet_pools().await?;
                self.restore_configuration(saved.clone()).await?;
            }
            (Step::RollBack(pool), Some(saved)) => {
                self.roll_back(&format!("@{pool}"), saved.clone()).await?;
            }
            (Step::RollBackUnnoticed, Some(saved)) => self.roll_back("@p1", saved.clone()).await?,
            _ => return Ok(false),
        }
        Ok(true)
    }

    async fn save(&mut self) -> Result<()> {
        self.await_idle_target().await?;
        let copy = |pool: &str| anyhow::Ok((pool.to_owned(), Tree::read(&self.pool_path(pool))?));
        let repository = Tree::read(&self.lab.path(REPOSITORY))?;
        self.saved = Some(Saved {
            configuration: back_up_configuration(self.api()).await?,
            pools: [copy("@p1")?, copy("@p2")?].into(),
            repository: (repository, self.repository.clone()),
            site: self.sites[0].clone(),
            link: self.link,
            renamed_at: self.renamed_at,
        });
        Ok(())
    }

    /// A run needs its VM, and an other site that still agrees with the configuration.
    fn can_restore(&self, saved: &Saved) -> bool {
        let (then, now) = (&saved.site.state, &self.sites[0].state);
        let is_shared = |label: &String| {
            let mut volumes = [then, now]
                .into_iter()
                .filter_map(|it| it.volumes.get(label));
            volumes.any(|it| !it["pool"].is_null())
        };
        let sites_agree = !self.sites[1].has_owned_vm
            && (saved.link, saved.renamed_at) == (self.link, self.renamed_at)
            && then.vm["project"] == now.vm["project"];
        then.attached().iter().any(is_shared) && (self.link == Link::Unprotected || sites_agree)
    }

    /// The configuration must have the VM, and all objects to which its definition refers.
    fn can_register(&self, saved: &Saved) -> bool {
        let is_same = |label: &&str| saved.site.api.id(label) == self.api().id(label);
        self.can_restore(saved)
            && self.sites[0].is_shared()
            && saved.renamed_at == self.renamed_at
            && ["@vm", "@hr"].iter().all(is_same)
    }

    async fn restore_configuration(&mut self, saved: Saved) -> Result<()> {
        let host = self.replace_hosts().await?;
        let lost = std::mem::replace(self.site(), saved.site);
        let mut survivors = Survivors {
            volumes: lost.state.volumes.clone(),
            firmware: lost.state.firmware.clone(),
            snapshots: common_snapshots(&lost, self.site()),
        };
        survivors.volumes.retain(|_, it| !it["pool"].is_null());
        let is_same_vm = lost.api.id("@vm") == self.api().id("@vm");
        for store in STORES {
            if !is_same_vm || !self.kept.contains(&text(&survivors.firmware[store])) {
                survivors.firmware[store] = json!(ANY);
            }
        }
        let volumes = lost.api.ids.into_iter().filter(|it| it.0.contains('.'));
        self.site().api.ids.extend(volumes);
        self.renamed_at = saved.renamed_at;

        restore_on(&host, &saved.configuration).await?;
        self.lab.clusters[0].lock().await.hosts.push(host);
        // The restored API tokens are suspended until the confirmation.
        let token = self.name("model", self.step());
        self.lab.replace_token(&token).await?;
        self.connect(0).await?;
        await_survey(self.api()).await?;
        self.state().vm["phase"] = json!("stopped");
        self.replace_local_objects().await?;
        if self.last_step() == Some(Step::RestoreAndRegister) {
            self.await_quiet_pools().await?;
            self.register().await?;
            self.state().register(&lost.state);
            for label in lost.snapshots.iter().flat_map(|it| it.0.attached()) {
                let volume = lost.state.volumes[&label].clone();
                self.state().volumes.entry(label).or_insert(volume)["name"] = json!(ANY);
            }
            survivors.snapshots = lost.snapshots.len();
            self.site().snapshots = lost.snapshots;
        }
        survivors.snapshots = self.snapshots_with_firmware().min(survivors.snapshots);
        let unknown = self.settle(survivors).await?;
        // Scripts that know nothing of the confirmation start VMs and take backups.
        self.check_guest().await?;
        if self.api().ids.contains_key("@schedule") {
            let schedule = self.api().call("backup_schedule_get @schedule").await?;
            if schedule["selected_vms"] == json!(["@vm"]) {
                self.run_schedule().await?;
            }
            self.api().call("backup_schedule_delete @schedule").await?;
            self.site().api.ids.remove("@schedule");
        }
        self.rescan().await?;
        Box::pin(self.confirm_restore()).await?;
        if self.last_step() == Some(Step::RestoreAndEvacuate) && self.can_move_volumes() {
            self.evacuate().await?;
        }
        self.adopt(unknown).await
    }

    /// Loses all hosts, and returns a blank one with the address that the other site knows.
    async fn replace_hosts(&mut self) -> Result<DevHost> {
        let port = self.lab.clusters[0].lock().await.hosts[0].address.port();
        self.lab.lose_hosts().await?;
        self.kept = self.stored_marks()?;
        let name = self.name("host", self.step());
        if self.lab.clusters.len() > 1 {
            fs::create_dir(self.lab.path(&name))?;
            fs::write(self.lab.path(&name).join("api-port"), port.to_string())?;
        }
        retry(async || DevHost::start(&self.lab.path(""), &name, None).await).await
    }

    /// The ISO image and the VM without disks were stored only on the lost hosts.
    async fn replace_local_objects(&mut self) -> Result<()> {
        let (vm, mut database) = (self.state().vm.clone(), fields::small_vm());
        database["name"] = json!(self.name("database", self.renamed_at));
        self.update(json!({"cdroms": [{"image": null}]})).await?;
        let api = &mut self.site().api;
        api.attempt("image_delete @iso", Value::Null).await?;
        api.upload("iso").await?;
        api.create("vm", "@database", database).await?;
        (self.update(json!({"cdroms": vm["cdroms"], "start_after": vm["start_after"]}))).await
    }

    async fn roll_back(&mut self, pool: &str, saved: Saved) -> Result<()> {
        let (path, copy) = (self.pool_path(pool), &saved.pools[pool]);
        let (before, after) = (Tree::read(&path)?.marks(), copy.marks());
        let (then, now) = (&saved.site.state, self.state().clone());
        let mut survivors = Survivors {
            volumes: now.volumes.clone(),
            firmware: now.firmware.clone(),
            snapshots: common_snapshots(&saved.site, self.site()),
        };
        survivors.volumes.retain(|_, it| it["pool"] != pool);
        // A volume that has left the pool keeps its newer copy.
        for (label, old) in then.volumes.iter().filter(|it| it.1["pool"] == pool) {
            (survivors.volumes.entry(label.clone())).or_insert(old.clone());
        }
        let has_firmware = now
            .stores()
            .any(|it| before.contains(&text(&now.firmware[it])));
        let is_same_vm = saved.site.api.id("@vm") == self.api().id("@vm");
        for store in STORES.into_iter().filter(|_| has_firmware) {
            let old = text(&then.firmware[store]);
            let is_back = is_same_vm && after.contains(&old);
            survivors.firmware[store] = json!(if is_back { &old } else { ANY });
        }
        let is_affected = |it: &State| {
            it.attached()
                .iter()
                .any(|it| now.volumes[it]["pool"] == pool)
        };
        let later = self.sites[0].snapshots[survivors.snapshots..].iter();
        survivors.snapshots += later
            .take_while(|it| !has_firmware && !is_affected(&it.0))
            .count();

        copy.write(&path)?;
        self.kept = self.stored_marks()?;
        self.enter("stopped", "vm_kill @vm").await?;
        if self.last_step() == Some(Step::RollBackUnnoticed) {
            self.start_unsurveyed(&mut survivors).await?;
        }
        (self.api().send("survey_start", json!({"pool": pool}))).await?;
        await_survey(self.api()).await?;
        let unknown = self.settle(survivors).await?;
        self.adopt(unknown).await
    }

    /// The start may fail. If it does not, the guest must find what is on storage.
    async fn start_unsurveyed(&mut self, survivors: &mut Survivors) -> Result<()> {
        if self.api().attempt("vm_start @vm", Value::Null).await? {
            let state = self.state();
            let is_whole = (state.attached().iter()).all(|it| survivors.volumes.contains_key(it));
            ensure!(is_whole, "the VM starts without the data of a disk");
            state.vm["phase"] = json!("running");
            let known = std::mem::replace(&mut self.state().volumes, survivors.volumes.clone());
            self.state().firmware = survivors.firmware.clone();
            self.check_guest().await?;
            survivors.volumes = std::mem::replace(&mut self.state().volumes, known);
            survivors.firmware = self.state().firmware.clone();
        }
        self.state().vm["phase"] = json!("stopped");
        // A VM whose start has failed refuses this.
        (self.api().attempt("vm_kill @vm", Value::Null).await).map(drop)
    }

    fn has_branches(&self) -> bool {
        use Step::{DeleteFork, Revert, RevertHardware, RevertTo};
        let mut steps = self.outcome.steps.iter();
        steps.any(|it| matches!(it, Revert | RevertTo(_) | RevertHardware | DeleteFork))
    }

    /// After a revert, storage without a current definition cannot tell which branch was active.
    async fn accept_newest_branches(&self) -> Result<()> {
        for label in self.sites[0]
            .state
            .volumes
            .keys()
            .filter(|_| self.has_branches())
        {
            let found = self.api().call(&format!("volume_get {label}")).await;
            if found.is_ok_and(|it| it["condition"]["code"] == "volume_unconfirmed") {
                let (line, update) = (
                    format!("volume_update {label}"),
                    json!({"accept_incomplete": true}),
                );
                self.api().send(&line, update).await?;
            }
        }
        Ok(())
    }

    /// Takes the survivors into the model, and removes from the VM what is lost. Returns the
    /// volumes that the configuration lacks.
    async fn settle(&mut self, mut survivors: Survivors) -> Result<BTreeMap<String, Value>> {
        self.check_kept()?;
        self.check_hints(survivors.volumes.keys()).await?;
        self.accept_newest_branches().await?;
        let (site, mut lost) = (self.site(), Vec::new());
        site.state.firmware = survivors.firmware;
        for (label, volume) in &mut site.state.volumes {
            let Some(mut stored) = survivors.volumes.remove(label) else {
                lost.push(label.clone());
                continue;
            };
            let found = site.api.call(&format!("volume_get {label}")).await?;
            ensure!(
                found["phase"] == "ready",
                "{label} is intact, but {}",
                found["condition"]
            );
            // A volume may grow again to the size that the configuration has.
            if found["size"] == volume["size"] && found["size"].as_u64() > stored["size"].as_u64() {
                stored["size"] = found["size"].clone();
            }
            for field in ["content", "size", "pool"] {
                volume[field] = stored[field].take();
            }
        }
        let is_whole = |it: &State| !it.attached().iter().any(|it| lost.contains(it));
        let whole = site
            .snapshots
            .iter()
            .take_while(|it| is_whole(&it.0))
            .count();
        self.drop_snapshots(whole.min(survivors.snapshots)).await?;
        for label in lost {
            if let Ok(found) = self.api().call(&format!("volume_get {label}")).await {
                ensure!(
                    found["phase"] == "failed",
                    "{label} is lost, but {}",
                    found["phase"]
                );
                if let Some(index) = self.state().attached().iter().position(|it| *it == label) {
                    self.detach(index).await?;
                }
                self.api().call(&format!("volume_delete {label}")).await?;
            }
            self.state().volumes.remove(&label);
        }
        Ok(survivors.volumes)
    }

    /// How many snapshots, from the oldest, have their firmware state in a shared pool. That state
    /// stays on the host when the VM's local first disk is removed.
    pub fn snapshots_with_firmware(&self) -> usize {
        let is_kept = |mark: &Value| *mark == ANY || self.kept.contains(&text(mark));
        let is_whole = |state: &State| state.stores().all(|it| is_kept(&state.firmware[it]));
        let snapshots = self.sites[0].snapshots.iter();
        snapshots.take_while(|it| is_whole(&it.0)).count()
    }

    /// A snapshot that has lost data may still be listed. A revert to it must fail without harm.
    pub async fn drop_snapshots(&mut self, whole: usize) -> Result<()> {
        let listed = self.api().list("vm_snapshot_list @vm").await?;
        for number in (whole..self.site().snapshots.len()).rev() {
            if listed.iter().any(|it| it["name"] == format!("s{number}")) {
                let line = format!("vm_snapshot_restore @vm s{number}");
                let has_reverted = self.api().attempt(&line, json!({"undo": false})).await;
                self.check_kept()?;
                ensure!(!has_reverted?, "the VM reverts to a snapshot that is lost");
                (self
                    .api()
                    .call(&format!("vm_snapshot_delete @vm s{number}")))
                .await?;
                self.kept.clear();
            }
        }
        self.site().snapshots.truncate(whole);
        self.state().vm["snapshots"] = json!(whole);
        Ok(())
    }

    /// Adopts these volumes, and deletes all other unknown data. The VM must need none of that.
    pub async fn adopt(&mut self, volumes: BTreeMap<String, Value>) -> Result<()> {
        let findings = await_survey(self.api()).await?;
        for (label, mut volume) in volumes {
            let id = self.api().id(&label).to_owned();
            let mut api = self.api().clone();
            api.client = api.client.with_project(None);
            // Attaching a shared LUN adopts its volumes.
            if api.client.volume_get(&id).await.is_err() {
                let mut unknown = findings.iter().filter(|it| it["kind"] == "unknown_volume");
                let found = unknown.find(|it| text(&it["id"]).contains(&id));
                let found = found.with_context(|| format!("no finding shows {label}"))?;
                let mut bytes = json!(volume["size"].as_u64().map(|it| it << 20));
                (self.outcome).compare("finding.size", &mut bytes, &found["size_bytes"]);
                api.send("survey_adopt", json!({"id": found["id"]})).await?;
            }
            volume["name"] = json!(self.name(&label[1..].replace('.', "-"), self.step()));
            volume["project"] = self.state().vm["project"].clone();
            let line = format!("volume_update {id}");
            api.send(&line, json!({"name": volume["name"]})).await?;
            let request = json!({"objects": [{"kind": "volume", "object": id}]});
            (api.send(
                &format!("project_move {}", text(&volume["project"])),
                request,
            ))
            .await?;
            self.state().volumes.insert(label, volume);
        }
        let findings = await_survey(self.api()).await?;
        self.check_guest().await?;
        self.check_kept()?;
        for finding in findings.iter().filter(|it| it["can_delete"] == true) {
            self.stop().await?;
            (self
                .api()
                .send("survey_delete", json!({"id": finding["id"]})))
            .await?;
            self.kept.clear();
        }
        retry(async || {
            let mut left = await_survey(self.api()).await?;
            left.retain(|it| it["deleting"] == true);
            ensure!(left.is_empty(), "a deletion does not end: {}", json!(left));
            Ok(())
        })
        .await
    }
}

/// Returns the findings.
pub async fn await_survey(api: &Api) -> Result<Vec<Value>> {
    retry(async || {
        let survey = api.call("survey_get").await?;
        let pending = items(&survey["pending"]);
        let has_ended = pending.is_empty() && survey["running"] == false;
        ensure!(has_ended, "the survey does not end: {pending:?}");
        Ok(items(&survey["findings"]))
    })
    .await
}

fn common_snapshots(first: &Site, second: &Site) -> usize {
    let pairs = first.snapshots.iter().zip(&second.snapshots);
    pairs.take_while(|it| it.0 == it.1).count()
}

pub async fn back_up_configuration(api: &Api) -> Result<Vec<u8>> {
    let passphrase = Secret(PASSPHRASE.to_owned());
    let mut download = api
        .client
        .backup_create(&BackupCreate { passphrase })
        .await?;
    let mut bytes = Vec::new();
    while let Some(chunk) = download.next().await? {
        bytes.extend_from_slice(&chunk);
    }
    Ok(bytes)
}

pub async fn restore_on(host: &DevHost, configuration: &[u8]) -> Result<()> {
    let head = RestoreHead {
        passphrase: Secret(PASSPHRASE.to_owned()),
        setup_token: retry(async || host.setup_token().await).await?,
    };
    let client = Client::https(&host.address.to_string(), host.fingerprint)?;
    client.system_restore(&head, configuration).await?;
    Ok(())
}
