//! Sends requests in each power state, without pauses. The table of conflicts predicts each answer.

use anyhow::{Context as _, Result, bail};
use api::ApiError;
use api::client::ClientError;
use hostd_state::apply::level::LEVEL;
use hostd_state::rules::conflicts::{Activity, Operation, Verdict};
use serde_json::{Value, json};

use crate::guest::export;
use crate::model::{items, text};
use crate::run::Run;

impl Run<'_> {
    /// Ends with a stopped VM, because a simulated process does not follow a merge.
    pub async fn check_conflicts(&mut self) -> Result<()> {
        self.start().await?;
        self.enter("suspended", "vm_suspend @vm").await?;
        self.probe(Activity::Suspended).await.context("suspended")?;
        self.start().await?;
        self.probe(Activity::Running).await.context("running")?;
        self.stop().await?;
        self.probe(Activity::Stopped).await.context("stopped")
    }

    /// Every copy has the same name, so each deletion must be complete when its task ends.
    async fn probe(&mut self, phase: Activity) -> Result<()> {
        let (named, none) = (json!({"name": "probe"}), Value::Null);
        let template = json!({"name": "probe", "vm": "@vm"});
        for (operation, line, body) in [
            (Operation::CloneCurrent, "vm_clone @vm", &named),
            (Operation::Template, "template_create", &template),
            (Operation::Snapshot, "vm_snapshot_take @vm", &named),
            (
                Operation::DeleteSnapshot,
                "vm_snapshot_delete @vm probe",
                &none,
            ),
        ] {
            if !self.is_accepted(operation, phase, line, body).await? {
                continue;
            }
            match operation {
                Operation::CloneCurrent => self.check_probe().await?,
                Operation::Template => {
                    let api = self.api();
                    api.send("template_deploy probe", named.clone()).await?;
                    api.call("template_delete probe").await?;
                    self.check_probe().await?;
                }
                _ => {}
            }
        }
        // Other steps send these where they are accepted.
        for (operation, line) in [
            (Operation::Start, "vm_start @vm"),
            (Operation::Stop, "vm_stop @vm"),
            (Operation::Suspend, "vm_suspend @vm"),
            (Operation::Delete, "vm_delete @vm"),
        ] {
            if refuses(operation, phase) {
                self.is_accepted(operation, phase, line, &none).await?;
            }
        }
        Ok(())
    }

    /// Fails unless the answer is the table's.
    async fn is_accepted(
        &self,
        operation: Operation,
        phase: Activity,
        line: &str,
        body: &Value,
    ) -> Result<bool> {
        let failure = match self.api().send(line, body.clone()).await {
            Ok(_) if refuses(operation, phase) => bail!("the table refuses `{line}`"),
            Ok(_) => return Ok(true),
            Err(failure) => failure,
        };
        match failure.downcast_ref() {
            Some(ClientError::Refused { error, .. })
                if refused_during(operation, error) == Some(phase) =>
            {
                Ok(false)
            }
            _ => bail!("the table lacks this answer: {failure:#}"),
        }
    }

    /// Compares the disks of the copy with those of the VM, and deletes the copy.
    pub async fn check_probe(&mut self) -> Result<()> {
        let disks = items(&self.api().call("vm_get probe").await?["disks"]);
        for (index, label) in self.state().attached().iter().enumerate() {
            let expected = self.state().volume(label)["content"].clone();
            let _permit = self.lab.exports.acquire().await?;
            let found = export(self.api(), &text(&disks[index]["volume"])).await?;
            self.outcome
                .compare_whole("probe.content", &expected, &found);
        }
        self.api().call("vm_delete probe volumes=1").await.map(drop)
    }
}

fn refuses(operation: Operation, phase: Activity) -> bool {
    (operation.cells(LEVEL)).any(|(it, rule)| it == phase && rule.verdict == Verdict::Refused)
}

/// The activity during which the table refuses the operation with this error, if any.
pub fn refused_during(operation: Operation, error: &ApiError) -> Option<Activity> {
    let names: Vec<&str> = error.message.split('`').skip(1).step_by(2).collect();
    operation.cells(LEVEL).find_map(|(activity, rule)| {
        let refused = activity.refusal(Some(rule), &names);
        let is_same = refused.code == error.code && refused.message == error.message;
        (is_same && rule.verdict == Verdict::Refused).then_some(activity)
    })
}
