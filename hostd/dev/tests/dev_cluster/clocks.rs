//! Hosts with wrong clocks.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use api::FaultCode;
use api::client::Client;
use api::units::Millis;
use api::users::SessionCreate;
use hostd_dev::{ADMIN, DevCluster, Timers};
use hostd_testing::retry;
use serde_json::{from_value, json};

use super::TIMEOUT;
use super::support::start_vm;

const DAY: i64 = 86_400;

async fn alerts(api: &Client, kind: &str) -> Result<Vec<String>> {
    let all = api.alert_list().await?.items.into_iter();
    let matching = all.filter(|it| it.kind == kind);
    Ok(matching.map(|it| it.message).collect())
}

async fn sign_in(cluster: &DevCluster, host: usize) -> Result<Client> {
    let request = SessionCreate {
        name: ADMIN.parse()?,
        password: cluster.password.clone(),
    };
    let session = cluster.client(host)?.session_create(&request).await?;
    Ok(cluster.client(host)?.with_token(session.secret))
}

#[tokio::test]
async fn one_wrong_clock_of_three_is_outvoted_and_reported() -> Result<()> {
    let cluster = DevCluster::temporary(3).await?;
    for (host, days, side) in [(0, 3650, "ahead"), (1, -30, "behind")] {
        cluster.hosts[host].shift_clock(days * DAY)?;
        let (name, seconds) = (&cluster.hosts[host].name, days.abs() * DAY);
        let expected = [format!("host `{name}`: the clock is {seconds} s {side}")];
        retry(async || {
            for index in 0..3 {
                let found = alerts(&cluster.client(index)?, "clock_skew").await?;
                ensure!(found == expected, "{found:?}");
            }
            Ok(())
        })
        .await?;
        let api = sign_in(&cluster, host).await?;
        start_vm(&api, side, name).await?;
        let created_at = api.vm_get(side).await?.created_at;
        assert!(created_at.0.abs_diff(Millis::now().0) < 600_000);
        cluster.hosts[host].shift_clock(0)?;
    }
    Ok(())
}

#[tokio::test]
async fn a_jump_neither_shortens_nor_extends_a_shutdown() -> Result<()> {
    let cluster = DevCluster::temporary(1).await?;
    let (api, host) = (cluster.client(0)?, &cluster.hosts[0]);
    host.launcher()?.deaf(true);
    for (vm, offset) in [("ahead", 3600), ("behind", -3600)] {
        start_vm(&api, vm, "dev-1").await?;
        let began = Instant::now();
        let task = api.vm_stop_within(vm, 2).await?.task;
        host.shift_clock(offset)?;
        api.task_wait(task, TIMEOUT).await?;
        assert!(began.elapsed() > Duration::from_millis(1900));
    }
    Ok(())
}

#[tokio::test]
async fn an_expiring_token_is_reported_until_it_is_replaced() -> Result<()> {
    let cluster = DevCluster::temporary(1).await?;
    let request = from_value(json!({"name": "ci", "role": "viewer", "days": 90}))?;
    let mut api = cluster.client(0)?;
    let id = api.token_create(&request).await?.id;
    for (day, problem) in [
        (75, None),
        (77, Some("expires within 14 days")),
        (91, Some("has expired")),
    ] {
        cluster.hosts[0].shift_clock(day * DAY)?;
        api = sign_in(&cluster, 0).await?;
        let expected = Vec::from_iter(problem.map(|it| format!("API token {id} {it}")));
        assert_eq!(alerts(&api, "token_expiring").await?, expected);
        assert!(api.token_list().await?.items.iter().any(|it| it.id == id));
    }
    api.token_create(&request).await?;
    assert!(alerts(&api, "token_expiring").await?.is_empty());
    assert!(api.token_list().await?.items.iter().all(|it| it.id != id));
    Ok(())
}

#[tokio::test]
async fn an_abandoned_upload_expires_although_the_clock_went_back() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let upload_idle_max = Duration::from_secs(1);
    Timers {
        upload_idle_max,
        ..Timers::TEST
    }
    .store(dir.path())?;
    let cluster = DevCluster::start(dir.path(), 1).await?;
    let api = cluster.client(0)?;
    let spec = json!({
        "name": "a", "kind": "kernel", "format": "raw", "size_bytes": 1, "sha256": "0".repeat(64),
    });
    api.image_create(&from_value(spec)?).await?;
    cluster.hosts[0].shift_clock(-3600)?;
    retry(async || {
        // Any change makes the host look.
        let zone = from_value(json!({"zone": "rack-1"}))?;
        api.host_zone_set("dev-1", &zone).await?;
        ensure!(api.image_list().await?.items.is_empty());
        Ok(())
    })
    .await
}

#[tokio::test]
async fn a_vm_that_stops_for_ten_minutes_raises_an_alert_with_the_reason() -> Result<()> {
    let cluster = DevCluster::temporary(1).await?;
    let (api, host) = (cluster.client(0)?, &cluster.hosts[0]);
    host.launcher()?.deaf(true);
    start_vm(&api, "deaf", "dev-1").await?;
    let task = api.vm_stop_within("deaf", 3600).await?.task;
    let waiting = api.task_get(task, None).await?.waiting;
    assert_eq!(waiting.map(|it| it.code), Some(FaultCode::WaitsForGuest));
    for (minutes, count) in [(9, 0), (11, 1)] {
        host.shift_clock(minutes * 60)?;
        let found = alerts(&sign_in(&cluster, 0).await?, "vm_stuck").await?;
        assert_eq!(found.len(), count, "{found:?}");
        assert!(
            found
                .iter()
                .all(|it| it.ends_with("the guest has not shut down yet"))
        );
    }
    Ok(())
}
