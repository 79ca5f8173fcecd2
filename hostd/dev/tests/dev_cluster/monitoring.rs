//! History and alerts across migration, restarts and host failures.

use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use api::monitoring::{Alert, Notification, Severity};
use aws_lc_rs::hmac;
use axum::http::{HeaderMap, StatusCode};
use hostd_dev::DevCluster;
use hostd_testing::retry;
use serde_json::{from_value, json};
use tokio::sync::{Semaphore, mpsc};

use super::TIMEOUT;
use super::support::start_vm;

const SECRET: &str = "sixteen or more bytes";

#[tokio::test]
async fn history_follows_a_vm_and_survives_a_restart() -> Result<()> {
    let mut cluster = DevCluster::temporary(2).await?;
    let api = cluster.client(0)?;
    start_vm(&api, "web", "dev-2").await?;
    let first_point = async || {
        let history = api.vm_history("web", 3600).await?;
        history
            .times
            .into_iter()
            .zip(history.memory_bytes)
            .find_map(|(time, bytes)| Some((time, bytes?)))
            .context("no sample")
    };
    let before = retry(&first_point).await?;
    assert_eq!(before.1, (256 << 20) as f32);
    assert!(api.vm_screenshot("web").await?.starts_with(b"\x89PNG"));
    assert!(api.vm_history("web", 0).await.is_err());

    let migration = api
        .vm_migrate("web", &from_value(json!({"to": "dev-1"}))?)
        .await?;
    api.task_wait(migration.task, TIMEOUT).await?;
    api.task_wait(api.vm_kill("web").await?.task, TIMEOUT)
        .await?;
    cluster.hosts[1].stop();
    assert_eq!(
        api.vm_history("web", 3600).await?.unreachable_hosts,
        ["dev-2".parse()?]
    );
    cluster.hosts[1].restart().await?;
    retry(async || {
        ensure!(first_point().await? == before);
        Ok(())
    })
    .await
}

#[tokio::test]
async fn failures_raise_alerts_and_reach_the_webhook_even_without_quorum() -> Result<()> {
    let (sender, mut requests) = mpsc::unbounded_channel();
    // The first delivery fails and must be retried.
    let failures = Arc::new(Semaphore::new(1));
    let receiver =
        axum::Router::new().fallback(move |headers: HeaderMap, body: String| async move {
            match failures.forget_permits(1) == 0 && sender.send((headers, body)).is_ok() {
                true => StatusCode::NO_CONTENT,
                false => StatusCode::BAD_GATEWAY,
            }
        });
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
    let url = format!("http://{}?channel=ops", listener.local_addr()?);
    tokio::spawn(axum::serve(listener, receiver).into_future());
    let mut notified = async |wanted: fn(&Notification) -> bool| loop {
        let (headers, body) = tokio::time::timeout(TIMEOUT, requests.recv())
            .await?
            .context("the receiver stopped")?;
        let signed = format!("{}.{body}", headers["lqx-timestamp"].to_str()?);
        let tag = hmac::sign(
            &hmac::Key::new(hmac::HMAC_SHA256, SECRET.as_bytes()),
            signed.as_bytes(),
        );
        assert_eq!(
            headers["lqx-signature"],
            format!("sha256={}", hex::encode(tag))
        );
        if wanted(&serde_json::from_str(&body)?) {
            return anyhow::Ok(());
        }
    };

    let mut cluster = DevCluster::temporary(3).await?;
    let api = cluster.client(2)?;
    start_vm(&api, "web", "dev-2").await?;
    let mut console = api.vm_serial("web").await?;
    console.send(b"crash\r").await?;
    let webhook = from_value(json!({"url": url, "secret": SECRET}))?;
    retry(async || Ok(api.webhook_set(&webhook).await?)).await?;
    notified(|sent| severity(&sent.firing, "vm_crashed").is_some()).await?;
    api.webhook_test().await?;
    notified(|sent| sent.test).await?;
    api.vm_start("web").await?;
    notified(|sent| severity(&sent.resolved, "vm_crashed").is_some()).await?;

    cluster.hosts[1].stop();
    notified(|sent| severity(&sent.firing, "host_down").is_some()).await?;
    assert_eq!(
        severity(&api.alert_list().await?.items, "quorum_at_risk"),
        Some(Severity::Warning)
    );
    cluster.hosts[0].stop();
    notified(|sent| severity(&sent.firing, "quorum_at_risk") == Some(Severity::Critical)).await
}

#[tokio::test]
async fn using_the_failover_reserve_raises_an_alert() -> Result<()> {
    let cluster = DevCluster::temporary(3).await?;
    let api = cluster.client(0)?;
    retry(async || Ok(api.reserve_set(&from_value(json!({"hosts": 0}))?).await?)).await?;
    let nfs = json!({"nfs": {"server": "127.0.0.1", "export": "/vms"}});
    let pool = api
        .pool_create(&from_value(json!({"name": "nas", "kind": nfs}))?)
        .await?;
    api.task_wait(pool.task, TIMEOUT).await?;
    for name in ["dev-1", "dev-2", "dev-3"] {
        let volume = api
            .volume_create(&from_value(
                json!({"name": name, "size": 1, "pool": "nas"}),
            )?)
            .await?;
        api.task_wait(volume.task, TIMEOUT).await?;
        let spec = json!({
            "name": name, "host": name, "memory": 50_000, "vcpus": 1,
            "boot": {"firmware": {}}, "disks": [{"volume": name}],
        });
        api.vm_create(&from_value(spec)?).await?;
        api.task_wait(api.vm_start(name).await?.task, TIMEOUT)
            .await?;
    }
    let alert = async || {
        anyhow::Ok(severity(
            &api.alert_list().await?.items,
            "failover_capacity_short",
        ))
    };
    assert_eq!(alert().await?, None);
    api.reserve_set(&from_value(json!({"hosts": 1}))?).await?;
    assert_eq!(alert().await?, Some(Severity::Warning));
    retry(async || {
        let all = api.capacity_list().await?.items;
        ensure!(
            all.iter().filter(|storage| storage.total_bytes > 0).count() == 4,
            "{all:?}"
        );
        Ok(())
    })
    .await
}

#[tokio::test]
async fn an_https_webhook_verifies_its_receiver() -> Result<()> {
    let cluster = DevCluster::temporary(1).await?;
    let api = cluster.client(0)?;
    // The host's own API serves as the TLS server.
    let url = format!("https://{}/hook", cluster.hosts[0].address);
    for (ca, expected) in [
        (None, "is not trusted"),
        (Some(api.certificate_ca_get().await?), "answered 404"),
    ] {
        let webhook = from_value(json!({"url": url, "secret": SECRET, "ca_certificate": ca}))?;
        retry(async || Ok(api.webhook_set(&webhook).await?)).await?;
        let error = api.webhook_test().await.err().context("delivered")?;
        assert!(error.to_string().contains(expected), "{error}");
    }
    Ok(())
}

fn severity(alerts: &[Alert], kind: &str) -> Option<Severity> {
    Some(alerts.iter().find(|alert| alert.kind == kind)?.severity)
}

#[tokio::test]
async fn contention_is_exported_and_its_history_survives_a_restart() -> Result<()> {
    let mut cluster = DevCluster::temporary(1).await?;
    let api = cluster.client(0)?;
    start_vm(&api, "cpu-wait", "dev-1").await?;
    retry(async || {
        let metrics = api.metrics_get().await?;
        let series = "lqx_guest_cpu_wait_percent{vm=\"cpu-wait\"} ";
        let value = metrics.lines().find_map(|it| it.strip_prefix(series));
        // The first sample is 0 if the simulated counters have not advanced yet.
        ensure!(value.context("no sample")?.parse::<f64>()? > 0.0);
        Ok(())
    })
    .await?;
    api.task_wait(api.vm_kill("cpu-wait").await?.task, TIMEOUT)
        .await?;
    cluster.hosts[0].stop();
    cluster.hosts[0].restart().await?;
    let history = retry(async || Ok(api.vm_contention("cpu-wait", 3600).await?)).await?;
    let mut waits = history.cpu_wait_percent.iter().flatten();
    assert!(waits.any(|it| *it > 0.0), "{history:?}");
    Ok(())
}
