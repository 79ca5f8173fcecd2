//! Schedules that run by themselves.

use anyhow::{Result, ensure};
use api::units::Millis;
use api::vms::VmPhase;
use hostd_dev::DevCluster;
use hostd_testing::retry;
use serde_json::{from_value, json};

use super::support::start_vm;

#[tokio::test]
async fn schedules_run_once_at_their_time_after_the_coordinator_is_lost() -> Result<()> {
    let mut cluster = DevCluster::temporary(3).await?;
    let api = cluster.client(1)?;
    for vm in ["web", "db"] {
        start_vm(&api, vm, "dev-2").await?;
    }
    // The run is between two and three minutes away, and the next one a day later.
    let minutes = Millis::now().0 / 60_000 + 3;
    let timing = json!({"daily": {"hour": minutes / 60 % 24, "minute": minutes % 60}});
    for (action, vm, keep) in [("stop", "web", 0), ("snapshot", "db", 3)] {
        let spec = from_value(json!({
            "name": action, "action": action, "selection": {"vms": [vm]}, "timing": timing,
            "retention": {"keep_last": keep},
        }))?;
        // A new cluster needs a moment to raise its level.
        retry(async || Ok(api.schedule_create(&spec).await?)).await?;
    }
    cluster.hosts[0].stop();
    for host in &cluster.hosts {
        host.shift_clock((minutes * 60).cast_signed() - (Millis::now().0 / 1000).cast_signed())?;
    }
    retry(async || {
        ensure!(api.vm_get("web").await?.phase == VmPhase::Stopped);
        ensure!(!api.vm_get("db").await?.snapshots.is_empty());
        Ok(())
    })
    .await?;
    let db = api.vm_get("db").await?;
    assert_eq!((db.phase, db.snapshots.len()), (VmPhase::Running, 1));
    for schedule in api.schedule_list().await?.items {
        let tomorrow = Millis((minutes + 24 * 60) * 60_000);
        assert_eq!(
            (schedule.next_run_at, schedule.condition),
            (Some(tomorrow), None)
        );
    }
    let tasks = api.task_list(None).await?.items;
    let by_schedule = |it: &&api::tasks::Task| it.user.as_deref() == Some("schedule stop");
    assert_eq!(tasks.iter().filter(by_schedule).count(), 1);
    Ok(())
}

#[tokio::test]
async fn a_jump_to_the_time_of_a_shutdown_raises_an_alert_and_stops_nothing() -> Result<()> {
    let cluster = DevCluster::temporary(1).await?;
    let api = cluster.client(0)?;
    start_vm(&api, "web", "dev-1").await?;
    let hours = Millis::now().0 / 3_600_000 + 3;
    let spec = from_value(json!({
        "name": "evening", "action": "stop", "selection": {"all": true},
        "timing": {"daily": {"hour": hours % 24, "minute": 0}},
    }))?;
    retry(async || Ok(api.schedule_create(&spec).await?)).await?;
    cluster.hosts[0].shift_clock((hours * 3600 - Millis::now().0 / 1000).cast_signed())?;
    retry(async || {
        let alerts = api.alert_list().await?.items;
        let missed = alerts.iter().find(|it| it.kind == "schedule_missed");
        ensure!(missed.is_some_and(|it| it.message.contains("the clock has jumped")));
        ensure!(missed.and_then(|it| it.object_kind) == Some(api::events::Noun::Schedule));
        Ok(())
    })
    .await?;
    assert_eq!(api.vm_get("web").await?.phase, VmPhase::Running);
    Ok(())
}
