//! Rules and silences on a cluster that loses its quorum, as the webhook sees them.

use anyhow::{Context as _, Result, ensure};
use api::monitoring::{Alert, Notification, Severity};
use api::units::Millis;
use hostd_dev::DevCluster;
use hostd_testing::retry;
use serde_json::{from_value, json};
use tokio::sync::mpsc;

use super::TIMEOUT;
use super::support::start_vm;

fn of_rule<'a>(alerts: &'a [Alert], name: &str) -> Option<&'a Alert> {
    let is_named = |it: &&Alert| it.rule.as_ref().is_some_and(|it| it.as_str() == name);
    alerts.iter().find(is_named)
}

/// The file system of a simulated guest is 20% full.
#[tokio::test]
async fn rules_and_silences_apply_to_the_webhook_with_and_without_quorum() -> Result<()> {
    let (sender, mut requests) = mpsc::unbounded_channel();
    let receiver = axum::Router::new().fallback(async move |body: String| drop(sender.send(body)));
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
    let url = format!("http://{}", listener.local_addr()?);
    tokio::spawn(axum::serve(listener, receiver).into_future());
    let mut notified = async |wanted: fn(&Notification) -> bool| loop {
        let body = tokio::time::timeout(TIMEOUT, requests.recv()).await?;
        let sent: Notification = serde_json::from_str(&body.context("the receiver stopped")?)?;
        let quiet = of_rule(&sent.firing, "quiet");
        ensure!(quiet.is_none(), "a silenced alert was sent: {sent:?}");
        if wanted(&sent) {
            return anyhow::Ok(());
        }
    };

    let mut cluster = DevCluster::temporary(3).await?;
    let api = cluster.client(2)?;
    start_vm(&api, "web", "dev-3").await?;
    let set_rule = async |name: &str, levels, seconds: u32| {
        let spec = from_value(json!({
            "metric": "file_system_percent", "levels": levels, "selection": {"all": true},
            "seconds": seconds,
        }))?;
        retry(async || Ok(api.alert_rule_set(name, &spec).await?)).await
    };
    set_rule("quiet", json!({"warning": 10}), 0).await?;
    set_rule("rising", json!({"warning": 10}), 0).await?;
    let ends_at = Millis::now().0 + 86_400_000;
    for rule in ["quiet", "rising"] {
        let silence = from_value(json!({"rule": rule, "reason": "known", "ends_at": ends_at}))?;
        api.alert_silence_create(&silence).await?;
    }
    let webhook = from_value(json!({"url": url, "secret": "sixteen or more bytes"}))?;
    api.webhook_set(&webhook).await?;
    set_rule("rising", json!({"warning": 10, "critical": 20}), 0).await?;
    notified(|sent| {
        of_rule(&sent.firing, "rising").is_some_and(|it| it.severity == Severity::Critical)
            && of_rule(&sent.alerts, "quiet").is_some_and(|it| it.silence.is_some())
    })
    .await?;

    // Only the remaining host can run this rule's timer to its end.
    set_rule("late", json!({"warning": 10}), 15).await?;
    cluster.hosts[0].stop();
    cluster.hosts[1].stop();
    notified(|sent| {
        let is_loss = |it: &Alert| it.kind == "quorum_at_risk" && it.severity == Severity::Critical;
        sent.alerts.iter().any(is_loss)
            && of_rule(&sent.alerts, "late").is_some()
            && of_rule(&sent.alerts, "quiet").is_some_and(|it| it.silence.is_some())
    })
    .await
}
