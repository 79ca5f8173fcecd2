//! An operator deletes or overwrites everything, tries to make that final, and then undoes it.
//!
//! The model stays as it was, so the next check finds whatever was lost.

use anyhow::{Context as _, Result, bail, ensure};
use api::ErrorCode;
use api::client::ClientError;
use api::users::Secret;
use serde_json::{Value, json};

use crate::lab::Api;
use crate::model::{ANY, items, text};
use crate::run::Run;
use crate::sites::Link;
use crate::steps::Step;

impl Run<'_> {
    /// Returns whether the step is one of this module that applies.
    pub async fn lose_and_undo(&mut self, step: Step) -> Result<bool> {
        let own = self.api().id("@vm").to_owned();
        let site = self.site();
        let applies = match step {
            Step::Trash | Step::TrashApart => true,
            Step::UndoRevert => !site.snapshots.is_empty(),
            Step::UndoRestore => site.backup.as_ref().is_some_and(|it| it.1 == own),
            _ => false,
        };
        if !applies {
            return Ok(false);
        }
        self.stop().await?;
        if self.state().vm["deletion_protection"] == true {
            self.update(json!({"deletion_protection": false})).await?;
            self.state().vm["deletion_protection"] = json!(false);
        }
        let name = self.name("operator", self.step());
        let request = json!({"name": name, "role": "operator", "days": 90});
        let token = self.api().send("token_create", request).await?;
        let mut operator = self.api().clone();
        operator.client = operator.client.with_token(Secret(text(&token["secret"])));
        match step {
            Step::Trash => self.trash(&operator, true).await?,
            Step::TrashApart => self.trash(&operator, false).await?,
            Step::UndoRevert => self.undo_revert(&operator).await?,
            _ => self.undo_restore(&operator).await?,
        }
        Ok(true)
    }

    /// Terraform deletes a VM first, and then its volumes.
    async fn trash(&mut self, operator: &Api, with_volumes: bool) -> Result<()> {
        let volumes = self.state().attached();
        let delete = format!("vm_delete @vm volumes={}", u8::from(with_volumes));
        is_forbidden(operator, &format!("{delete} purge=1"), Value::Null).await?;
        operator.call(&delete).await?;
        for volume in volumes.iter().filter(|_| !with_volumes) {
            let delete = format!("volume_delete {volume}");
            is_forbidden(operator, &format!("{delete} purge=1"), Value::Null).await?;
            operator.call(&delete).await?;
        }
        let mut entries = vec!["@vm"];
        if self.site().backup.is_some() && self.link == Link::Unprotected {
            // It may be lost, or protected by another cluster.
            let delete = "vm_backup_delete @backup";
            if operator.attempt(delete, Value::Null).await? {
                entries.push("@backup");
            }
        }
        for list in ["vm_list", "volume_list", "vm_backup_list"] {
            for object in operator.list(list).await? {
                let id = text(&object["id"]);
                let is_deleted = entries.contains(&&*id) || volumes.contains(&id);
                ensure!(!is_deleted, "{list} shows the deleted {id}");
            }
        }
        is_forbidden(operator, "trash_empty", json!({"entries": entries})).await?;
        self.check_kept()?;
        for entry in entries {
            let line = format!("trash_restore {entry}");
            let restored = operator.send(&line, json!({})).await?;
            ensure!(items(&restored["notes"]).is_empty(), "{restored}");
        }
        Ok(())
    }

    async fn undo_revert(&mut self, operator: &Api) -> Result<()> {
        // A revert that restores hardware has refusals of its own.
        let request = json!({"hardware": false, "discard_memory": true});
        let mut fatal = request.clone();
        fatal["undo"] = json!(false);
        is_forbidden(operator, "vm_snapshot_restore @vm s0", fatal).await?;
        operator.send("vm_snapshot_restore @vm s0", request).await?;
        self.undo(operator).await
    }

    async fn undo_restore(&mut self, operator: &Api) -> Result<()> {
        let request = json!({"in_place": true, "delete_replaced": true});
        operator.send("vm_backup_restore @backup", request).await?;
        let restored = items(&operator.call("vm_get @vm").await?["disks"]);
        self.undo(operator).await?;
        for disk in restored {
            let line = format!("volume_delete {} purge=1", text(&disk["volume"]));
            // The volume may have gone with the point that held it.
            self.api().attempt(&line, Value::Null).await?;
        }
        Ok(())
    }

    /// Returns to the only undo point. An administrator then deletes it, and the one for redoing.
    async fn undo(&mut self, operator: &Api) -> Result<()> {
        let name = self.undo_points().await?.pop().context("no undo point")?;
        is_forbidden(
            operator,
            &format!("vm_snapshot_delete @vm {name}"),
            Value::Null,
        )
        .await?;
        operator
            .call(&format!("vm_snapshot_revert @vm {name}"))
            .await?;
        let points = self.undo_points().await?;
        ensure!(points.len() == 2, "undoing leaves the points {points:?}");
        for name in points {
            self.api()
                .call(&format!("vm_snapshot_delete @vm {name}"))
                .await?;
        }
        self.state().vm["pci_devices"] = json!(ANY);
        Ok(())
    }

    async fn undo_points(&self) -> Result<Vec<String>> {
        let snapshots = self.api().list("vm_snapshot_list @vm").await?;
        let points = snapshots.iter().filter(|it| it["undo"] == true);
        Ok(points.map(|it| text(&it["name"])).collect())
    }
}

async fn is_forbidden(api: &Api, line: &str, body: Value) -> Result<()> {
    let Err(failure) = api.begin(line, body).await else {
        bail!("an operator may send `{line}`");
    };
    match failure.downcast_ref() {
        Some(ClientError::Refused { error, .. }) if error.code == ErrorCode::Forbidden => Ok(()),
        _ => Err(failure),
    }
}
