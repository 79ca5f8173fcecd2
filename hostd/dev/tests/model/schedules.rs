//! Snapshot and power schedules, and snapshots that expire. Each step corrects all clocks.

use std::time::Duration;

use anyhow::{Result, ensure};
use api::units::Millis;
use hostd_testing::retry;
use serde_json::{Value, json};

use crate::fields::Class;
use crate::model::text;
use crate::run::Run;
use crate::steps::Step;

const HOUR: i64 = 3600;
/// Leaves room in the chain for the snapshots of one step.
const SNAPSHOTS_MAX: usize = 8;

/// A time of day that no run reaches without a jump of the clock.
fn in_six_hours() -> Value {
    let hour = (Millis::now().0 / 3_600_000 + 6) % 24;
    json!({"daily": {"hour": hour, "minute": 0}})
}

impl Run<'_> {
    /// Returns whether the step is one of this module that applies.
    pub async fn use_schedules(&mut self, step: Step) -> Result<bool> {
        let has_room = self.site().snapshots.len() <= SNAPSHOTS_MAX;
        match step {
            _ if self.active != 0 => return Ok(false),
            Step::ScheduleSnapshots if has_room => self.schedule_snapshots().await?,
            Step::ExpireSnapshot if has_room => self.expire_snapshot().await?,
            Step::SchedulePower => self.schedule_power().await?,
            _ => return Ok(false),
        }
        Ok(true)
    }

    async fn shift_all(&self, seconds: i64) -> Result<()> {
        let cluster = self.lab.clusters[0].lock().await;
        (cluster.hosts.iter()).try_for_each(|host| host.shift_clock(seconds))
    }

    /// The names of the snapshots that have this value in a field.
    async fn snapshots_with(&self, field: &str, value: &str) -> Result<Vec<String>> {
        let all = self.api().list("vm_snapshot_list @vm").await?.into_iter();
        Ok(Vec::from_iter(
            (all.filter(|it| it[field] == value)).map(|it| text(&it["name"])),
        ))
    }

    /// Adds a snapshot of the current state to the model, under the name of its position.
    async fn keep_snapshot(&mut self, name: &str) -> Result<()> {
        let site = self.site();
        let update = json!({"name": format!("s{}", site.snapshots.len())});
        (site
            .api
            .send(&format!("vm_snapshot_update @vm {name}"), update))
        .await?;
        site.snapshots.push((site.state.clone(), Class::Platform));
        site.state.vm["snapshots"] = json!(site.snapshots.len());
        Ok(())
    }

    /// Runs a schedule that keeps one snapshot, and waits until that is a new one.
    async fn replace_snapshot(&self, schedule: &str) -> Result<String> {
        let before = self.snapshots_with("schedule", schedule).await?;
        self.api().call(&format!("schedule_run {schedule}")).await?;
        retry(async || {
            let mut own = self.snapshots_with("schedule", schedule).await?;
            ensure!(own.len() == 1 && own != before, "the schedule has {own:?}");
            Ok(own.remove(0))
        })
        .await
    }

    /// Retention follows a renamed schedule, and a new schedule of that name does not inherit it.
    async fn schedule_snapshots(&mut self) -> Result<()> {
        self.shift_all(0).await?;
        // A simulated VM merges no data.
        self.stop().await?;
        let mut spec = json!({
            "name": "first", "action": "snapshot", "selection": {"vms": ["@vm"]},
            "timing": in_six_hours(), "retention": {"keep_last": 1},
        });
        for is_renamed in [true, false] {
            let id = text(&self.api().send("schedule_create", spec.clone()).await?["id"]);
            let mut name = self.replace_snapshot(&id).await?;
            if is_renamed {
                spec["name"] = json!("second");
                (self
                    .api()
                    .send(&format!("schedule_update {id}"), spec.clone()))
                .await?;
                name = self.replace_snapshot(&id).await?;
            }
            self.api().call(&format!("schedule_delete {id}")).await?;
            self.keep_snapshot(&name).await?;
        }
        Ok(())
    }

    async fn take_expiring(&self, name: &str, seconds: i64) -> Result<()> {
        let request = json!({"name": name, "expire_seconds": seconds});
        (self.api().send("vm_snapshot_take @vm", request).await).map(drop)
    }

    /// Moves the clocks on in small steps, which count as elapsed time, until a snapshot is gone.
    async fn await_expiry(&self, name: &str, mut shift: i64) -> Result<()> {
        retry(async || {
            shift += 10;
            self.shift_all(shift).await?;
            let left = self.snapshots_with("name", name).await?;
            ensure!(left.is_empty(), "an expired snapshot stays");
            Ok(())
        })
        .await?;
        self.shift_all(0).await
    }

    /// A jump of two days does not end a lifetime of one day, here or in any later step.
    async fn expire_snapshot(&mut self) -> Result<()> {
        self.shift_all(0).await?;
        self.stop().await?;
        self.take_expiring("lasting", 24 * HOUR).await?;
        self.take_expiring("brief", 60).await?;
        self.await_expiry("brief", 48 * HOUR).await?;
        self.keep_snapshot("lasting").await
    }

    /// Confirms a restore. Until then, no schedule runs and no snapshot expires.
    pub async fn confirm_restore(&mut self) -> Result<()> {
        for schedule in self.api().list("schedule_list").await? {
            let line = format!("schedule_run {}", text(&schedule["id"]));
            let has_run = self.api().attempt(&line, Value::Null).await?;
            ensure!(!has_run, "a schedule runs before the confirmation");
        }
        let steps = self.outcome.steps.iter().rev().skip(1);
        if !steps.take(2).eq(&[Step::Save, Step::ExpireSnapshot]) {
            return self.api().call("restore_confirm").await.map(drop);
        }
        self.stop().await?;
        self.take_expiring("overdue", 1).await?;
        for minutes in 1..=4 {
            self.shift_all(minutes * 100).await?;
            tokio::time::sleep(Duration::from_secs(2)).await;
        }
        let left = self.snapshots_with("name", "overdue").await?;
        ensure!(
            left.len() == 1,
            "a snapshot expires before the confirmation"
        );
        self.api().call("restore_confirm").await?;
        self.await_expiry("overdue", 400).await
    }

    /// A schedule stops and starts the VM on request, but not after a jump to its time or without
    /// its owner's right. The schedule that starts the VM is deleted, and the other one stays.
    async fn schedule_power(&mut self) -> Result<()> {
        self.shift_all(0).await?;
        self.start().await?;
        let spec = |action: &str| {
            json!({
                "name": self.name(action, self.step()), "action": action,
                "selection": {"vms": ["@vm"]}, "timing": in_six_hours(),
            })
        };
        let (api, mut owner) = (self.api(), self.api().clone());
        let token = json!({"name": "scheduler", "role": "operator", "days": 1});
        let token = api.send("token_create", token).await?;
        owner.client = (owner.client).with_token(api::users::Secret(text(&token["secret"])));
        let stop = api.send("schedule_create", spec("stop")).await?;
        let start = owner.send("schedule_create", spec("start")).await?;
        for (schedule, phase) in [(&stop, "stopped"), (&start, "running")] {
            (api.call(&format!("schedule_run {}", text(&schedule["id"])))).await?;
            retry(async || {
                let vm = api.call("vm_get @vm").await?;
                ensure!(vm["phase"] == phase, "the VM is {}", vm["phase"]);
                Ok(())
            })
            .await?;
        }
        api.call(&format!("token_delete {}", text(&token["id"])))
            .await?;
        let start = text(&start["id"]);
        let has_run = api
            .attempt(&format!("schedule_run {start}"), Value::Null)
            .await?;
        ensure!(!has_run, "a schedule runs without its owner's right");
        api.call(&format!("schedule_delete {start}")).await?;

        let wait_ms = stop["next_run_at"].as_i64().unwrap_or_default() - Millis::now().0 as i64;
        self.shift_all(wait_ms / 1000 + 1).await?;
        retry(async || {
            let now = api
                .call(&format!("schedule_get {}", text(&stop["id"])))
                .await?;
            ensure!(now["condition"]["code"] == "schedule_missed", "{now}");
            Ok(())
        })
        .await?;
        self.shift_all(0).await
    }
}
