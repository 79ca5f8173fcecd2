//! Steps that interrupt or overlap jobs, and that empty a pool or a host.

use anyhow::{Result, bail, ensure};
use api::client::ClientError;
use hostd_state::rules::conflicts::Operation;
use hostd_testing::retry;
use serde_json::{Value, json};

use crate::conflicts::refused_during;
use crate::lab::Interruption;
use crate::model::{ANY, items, text};
use crate::run::Run;
use crate::steps::Step;
use crate::storage::Tree;

impl Run<'_> {
    /// Returns whether the step is one of this module that applies.
    pub async fn disturb(&mut self, step: Step) -> Result<bool> {
        let has_backup =
            (self.site().backup.as_ref()).is_some_and(|it| !it.0.attached().is_empty());
        match step {
            _ if self.active != 0 => return Ok(false),
            Step::KillDaemon => {
                let cluster = self.lab.clusters[0].clone();
                self.api().interrupt_next_job(Interruption::Kill(cluster));
            }
            Step::Cancel => self.api().interrupt_next_job(Interruption::Cancel),
            Step::Evacuate if self.can_move_volumes() => {
                ensure!(self.evacuate().await?, "the evacuation fails");
            }
            Step::RemoveHost if !self.state().has_local_volume() => self.remove_host().await?,
            Step::LoseHost => Box::pin(self.lose_host()).await?,
            Step::AttachBackup if has_backup => self.attach_backup().await?,
            Step::TwoSchedules => self.run_two_schedules().await?,
            Step::Overlap => self.overlap().await?,
            _ => return Ok(false),
        }
        Ok(true)
    }

    /// Returns whether `p2` is called empty. It must then hold nothing that a guest has written.
    pub async fn evacuate(&mut self) -> Result<bool> {
        self.stop().await?;
        let mut api = self.api().clone();
        api.client = api.client.with_project(None);
        let is_empty = api
            .attempt("pool_evacuate @p2", json!({"to": "@p1"}))
            .await?;
        for volume in self
            .state()
            .volumes
            .values_mut()
            .filter(|it| it["pool"] == "@p2")
        {
            volume["pool"] = json!("@p1");
        }
        // A move into a block pool merges the layers of snapshots that the cluster does not know.
        self.kept.clear();
        if is_empty {
            retry(async || {
                let left = Tree::read(&self.pool_path("@p2"))?.marks();
                ensure!(
                    left.is_empty(),
                    "the pool is called empty, but holds {left:?}"
                );
                Ok(())
            })
            .await?;
        }
        Ok(is_empty)
    }

    /// A second host makes a template and is removed. The template must still work.
    async fn remove_host(&mut self) -> Result<()> {
        let first = self.lab.clusters[0]
            .lock()
            .await
            .client(0)?
            .system_get()
            .await?
            .host;
        if self.api().call("vm_get @vm").await?["host"] == json!(first) {
            self.migrate().await?;
        }
        let second = text(&self.api().call("vm_get @vm").await?["host"]);
        self.stop().await?;
        let template = json!({"name": "probe", "vm": "@vm"});
        self.api().send("template_create", template).await?;
        self.migrate().await?;
        self.api().call(&format!("host_remove {second}")).await?;
        self.lab.clusters[0].lock().await.hosts.truncate(1);
        self.api()
            .send("template_deploy probe", json!({"name": "probe"}))
            .await?;
        self.api().call("template_delete probe").await?;
        self.check_probe().await
    }

    /// A memory snapshot that includes the disk of a backup must survive that disk's removal.
    async fn attach_backup(&mut self) -> Result<()> {
        self.start().await?;
        // The reader and its record are still there during the following steps.
        self.api().call("backup_file_get @backup /").await?;
        let (api, request) = (self.api(), json!({"vm": "@vm", "disk": 0}));
        let volume = api.send("vm_backup_attach_disk @backup", request).await?;
        let volume = text(&volume["object"]["id"]);
        retry(async || {
            let copy = &api.call(&format!("volume_get {volume}")).await?["copy"];
            ensure!(copy.is_null(), "the copy from the backup does not end");
            Ok(())
        })
        .await?;
        let (detach, snapshot) = (format!("vm_disk_remove @vm {volume}"), "@vm attached");
        api.send(
            "vm_snapshot_take @vm",
            json!({"name": "attached", "memory": true}),
        )
        .await?;
        let revert = format!("vm_snapshot_restore {snapshot}");
        api.call(&detach).await?;
        api.send(&revert, json!({"undo": false})).await?;
        api.call(&detach).await?;
        self.stop().await?;
        self.api()
            .call(&format!("vm_snapshot_delete {snapshot}"))
            .await?;
        self.state().vm["pci_devices"] = json!(ANY);
        Ok(())
    }

    /// Each of two schedules that run together gets its backup.
    async fn run_two_schedules(&mut self) -> Result<()> {
        let (names, mut backups) = (["daily", "monthly"], Vec::new());
        for name in names {
            let spec = json!({
                "name": name, "target": "@vault", "vms": ["@vm"], "paused": true,
                "timing": {"interval": {"minutes": 1440}}, "retention": {"keep_last": 1},
            });
            self.api().send("backup_schedule_create", spec).await?;
        }
        for name in names {
            let line = format!("backup_schedule_run {name}");
            let run = self.api().begin(&line, Value::Null).await?;
            ensure!(
                items(&run["backups"]).len() == 1,
                "{name} makes no backup: {run}"
            );
            backups.push(text(&run["backups"][0]["id"]));
        }
        for (name, backup) in names.iter().zip(backups) {
            self.record_backup(&backup).await?;
            self.api()
                .call(&format!("backup_schedule_delete {name}"))
                .await?;
        }
        Ok(())
    }

    /// Sends a request while a backup runs. Only the table of conflicts may refuse it.
    async fn overlap(&mut self) -> Result<()> {
        let named = json!({"name": "probe"});
        let (operation, line) = match self.step() % 2 {
            0 => (Operation::Snapshot, "vm_snapshot_take @vm"),
            _ => (Operation::CloneCurrent, "vm_clone @vm"),
        };
        self.stop().await?;
        let request = json!({"vm": "@vm", "target": "@vault"});
        let (api, create) = (self.api(), "vm_backup_create");
        let is_interrupted = api.will_interrupt();
        let mut backup = api.begin(create, request.clone()).await?;
        let reply = api.send(line, named).await;
        // A daemon that is killed during the second job also ends the backup.
        if is_interrupted && api.await_tasks(create, &backup).await.is_err() {
            backup = api.send(create, request).await?;
        }
        self.record_backup(&text(&backup["object"]["id"])).await?;
        match (reply, operation) {
            (Ok(_), Operation::CloneCurrent) => self.check_probe().await,
            (Ok(_), _) => self
                .api()
                .call("vm_snapshot_delete @vm probe")
                .await
                .map(drop),
            (Err(failure), _) => match failure.downcast_ref() {
                Some(ClientError::Refused { error, .. })
                    if refused_during(operation, error).is_some() =>
                {
                    Ok(())
                }
                _ => bail!("the table lets `{line}` proceed: {failure:#}"),
            },
        }
    }

    /// Every task ends, or names what it waits for.
    pub async fn check_tasks(&self) -> Result<()> {
        retry(async || {
            let mut tasks = self.api().list("task_list").await?.into_iter();
            match tasks.find(|it| it["phase"] == "running" && it["waiting"].is_null()) {
                Some(task) => bail!("a task neither ends nor names a wait: {task}"),
                None => Ok(()),
            }
        })
        .await
    }

    /// No hint advises deleting a volume whose data has survived.
    pub async fn check_hints(&self, intact: impl Iterator<Item = &String>) -> Result<()> {
        for label in intact {
            let Ok(volume) = self.api().call(&format!("volume_get {label}")).await else {
                continue;
            };
            let mut hints = vec![text(&volume["condition"]["next"])];
            if volume["phase"] == "failed" {
                let disk = json!({"volume": label});
                let mut vm = crate::fields::small_vm();
                (vm["name"], vm["disks"]) = (json!("hint"), json!([disk]));
                if let Err(failure) = self.api().send("vm_create", vm).await
                    && let Some(ClientError::Refused { error, .. }) = failure.downcast_ref()
                {
                    hints.push(error.hint.clone());
                }
            }
            let harmful = hints.iter().find(|it| it.starts_with("delete the volume"));
            ensure!(
                harmful.is_none(),
                "{label} is intact, but a hint says {harmful:?}"
            );
        }
        Ok(())
    }
}
