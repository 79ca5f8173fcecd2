//! The backups of `main`: what its repository must hold, and the events that replace it.

use std::fs;

use anyhow::{Context as _, Result, ensure};
use futures_util::future::try_join_all;
use hostd_testing::retry;
use serde_json::{Value, json};

use crate::guest::export;
use crate::lab::{Api, nfs};
use crate::model::{State, text};
use crate::run::Run;
use crate::steps::Step;

pub const REPOSITORY: &str = "exports/backups/vault";

#[derive(Clone)]
pub struct Stored {
    /// The backup's ID in the repository, which is the same for every cluster.
    snapshot: Value,
    state: State,
    pub is_protected: bool,
}

impl Stored {
    /// The backup's entry in a cluster's catalog.
    pub async fn find(&self, api: &Api) -> Result<Value> {
        let mut api = api.clone();
        api.client = api.client.with_project(None);
        let mut all = api.list("vm_backup_list").await?.into_iter();
        (all.find(|it| it["snapshot"] == self.snapshot)).context("a backup is gone")
    }
}

impl Run<'_> {
    /// Returns whether the step is one of this module that applies.
    pub async fn change_repository(&mut self, step: Step) -> Result<bool> {
        match (step, &self.saved) {
            _ if self.active != 0 => return Ok(false),
            (Step::Schedule, _) if !self.api().ids.contains_key("@schedule") => {
                let spec = json!({
                    "name": "nightly", "target": "@vault", "vms": ["@vm"], "paused": true,
                    "timing": {"interval": {"minutes": 1440}}, "retention": {"keep_last": 1},
                });
                (self.site().api.create("backup_schedule", "@schedule", spec)).await?;
                self.run_schedule().await?;
            }
            (Step::Protect, _) => {
                let api = &self.sites[0].api;
                for backup in self.repository.iter_mut().flatten() {
                    let line = format!("vm_backup_update {}", text(&backup.find(api).await?["id"]));
                    api.send(&line, json!({"protected": true})).await?;
                    backup.is_protected = true;
                }
            }
            (Step::RollBackRepository | Step::MoveRepository, Some(saved)) => {
                let (files, backups) = saved.repository.clone();
                self.await_idle_target().await?;
                let path = self.lab.path(REPOSITORY);
                if step == Step::MoveRepository {
                    // Both locations lead to the copy, because a restore may return to the old one.
                    let name = self.name("vault", self.step());
                    let lost = path.with_file_name(format!("{name}-lost"));
                    fs::rename(&path, &lost)?;
                    files.write(&path)?;
                    fs::create_dir_all(path.join("index"))?;
                    for file in fs::read_dir(lost.join("index"))
                        .into_iter()
                        .flatten()
                        .flatten()
                    {
                        fs::rename(file.path(), path.join("index").join(file.file_name()))?;
                    }
                    std::os::unix::fs::symlink(&path, path.with_file_name(&name))?;
                    let update = json!({"location": nfs(&name)});
                    (self.api().send("backup_target_update @vault", update)).await?;
                } else {
                    files.write(&path)?;
                }
                self.repository = backups;
                self.back_up().await?;
                self.rescan().await?;
            }
            _ => return Ok(false),
        }
        Ok(true)
    }

    pub async fn await_idle_target(&self) -> Result<()> {
        retry(async || {
            let target = self.sites[0].api.call("backup_target_get @vault").await?;
            ensure!(target["tasks"] == json!([]), "the backup target stays busy");
            Ok(())
        })
        .await
    }

    pub async fn run_schedule(&mut self) -> Result<()> {
        let run = self.api().call("backup_schedule_run @schedule").await?;
        self.record_backup(&text(&run["backups"][0]["id"])).await
    }

    /// Waits for a backup of the VM's current state.
    pub async fn record_backup(&mut self, id: &str) -> Result<()> {
        let (site, Some(repository), 0) = (&self.sites[0], &mut self.repository, self.active)
        else {
            return Ok(());
        };
        let snapshot = retry(async || {
            let mut backup = site.api.call(&format!("vm_backup_get {id}")).await?;
            ensure!(
                backup["phase"] == "ready",
                "no backup: {}",
                backup["condition"]
            );
            Ok(backup["snapshot"].take())
        });
        repository.push(Stored {
            snapshot: snapshot.await?,
            state: site.state.clone(),
            is_protected: false,
        });
        Ok(())
    }

    /// Finds the backups that the catalog lacks, and gives `@backup` its new ID.
    pub async fn rescan(&mut self) -> Result<()> {
        self.await_idle_target().await?;
        let site = &mut self.sites[0];
        site.api.call("backup_target_rescan @vault").await?;
        let mut all = self.repository.iter().flatten();
        match all.rfind(|it| site.backup.as_ref().is_some_and(|own| own.0 == it.state)) {
            Some(backup) => {
                site.api.ids.remove("@backup");
                let id = backup.find(&site.api).await?["id"].take();
                site.api.bind("@backup", &id);
            }
            None => site.backup = None,
        }
        Ok(())
    }

    /// The first and third invariant: each backup is still there, and restores to its disks.
    pub async fn check_backups(&mut self) -> Result<()> {
        let Some(backups) = self.repository.clone().filter(|it| !it.is_empty()) else {
            return Ok(());
        };
        self.rescan().await?;
        for backup in backups {
            let entry = backup.find(&self.sites[0].api).await?;
            if backup.is_protected && entry["protected"] != true {
                (self.outcome).add("backup.protected", "the protection is gone".to_owned());
            }
            let api = &self.sites[0].api;
            let line = format!("vm_backup_restore_disk {}", text(&entry["id"]));
            let (line, exports) = (&line, &self.lab.exports);
            let read = |disk: usize| async move {
                let name = format!("restored-{}", uuid::Uuid::new_v4());
                let request = json!({"disk": disk, "name": name, "local": true});
                let volume = text(&api.send(line, request).await?["object"]["id"]);
                let _permit = exports.acquire().await?;
                export(api, &volume).await
            };
            let labels = backup.state.attached();
            for (label, found) in labels
                .iter()
                .zip(try_join_all((0..labels.len()).map(read)).await?)
            {
                let (path, expected) = (format!("backup.{label}"), &backup.state.volumes[label]);
                (self.outcome).compare_whole(&path, &expected["content"], &found);
            }
        }
        Ok(())
    }
}
