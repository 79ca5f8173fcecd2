//! Mail, syslog, webhooks and image downloads work with servers as Debian configures them.

use std::fs;
use std::net::TcpStream;

use anyhow::{Context as _, Result, ensure};
use api::client::Client;
use hostd_dev::DevCluster;
use hostd_testing::retry;
use serde_json::{Value, from_value, json};
use sha2::{Digest as _, Sha256};
use tokio::process::{Child, Command};

use super::TIMEOUT;
use super::server_certificates::openssl_certificate;

/// A server, and a cluster of one host.
struct Site {
    api: Client,
    port: u16,
    certificate: String,
    fingerprint: String,
    _server: Child,
    _cluster: DevCluster,
    dir: tempfile::TempDir,
}

async fn start(server: &str) -> Result<Site> {
    let variable = format!("LQX_{}", server.to_uppercase());
    let packages = std::env::var(&variable).context(format!("`make test-full` sets {variable}"))?;
    let dir = tempfile::tempdir()?;
    let (certificate, fingerprint) = openssl_certificate(dir.path())?;
    let cluster = DevCluster::start(&dir.path().join("cluster"), 1).await?;
    let port = hostd_testing::ports::reserve(0)?;
    let child = Command::new("sh")
        .args([
            "-c",
            include_str!("default_servers.sh"),
            "sh",
            server,
            &packages,
        ])
        .arg(dir.path())
        .arg(port.to_string())
        .kill_on_drop(true)
        .spawn()?;
    retry(async || Ok(TcpStream::connect(("127.0.0.1", port))?)).await?;
    Ok(Site {
        api: cluster.client(0)?,
        port,
        certificate,
        fingerprint,
        _server: child,
        _cluster: cluster,
        dir,
    })
}

fn assert_fails(outcome: Result<()>, expected: &str) {
    let error = outcome.err().map(|error| format!("{error:#}"));
    assert!(
        error.as_ref().is_some_and(|it| it.contains(expected)),
        "{error:?}"
    );
}

#[tokio::test]
#[ignore = "needs nginx"]
async fn nginx_serves_images_and_receives_webhooks() -> Result<()> {
    let site = start("nginx").await?;
    let (api, ca) = (&site.api, &site.certificate);
    let url = |path: &str| format!("https://127.0.0.1:{}/{path}", site.port);
    let content = "kernel".repeat(100_000);
    fs::write(site.dir.path().join("html/kernel"), &content)?;
    let pull = async |path: &str| {
        let request = json!({
            "name": path, "kind": "kernel", "url": url(path), "ca_certificate": ca,
            "checksum": hex::encode(Sha256::digest(&content)),
        });
        let task = api.image_pull(&from_value(request)?).await?.task;
        api.task_wait(task, TIMEOUT).await?;
        anyhow::Ok(())
    };
    pull("old").await?;
    assert_eq!(api.image_get("old").await?.size_bytes, 600_000);
    assert_fails(pull("missing").await, "404 Not Found nginx");

    let test = async |path: &str| {
        let spec = json!({"url": url(path), "format": "slack", "ca_certificate": ca});
        api.alert_webhook_set("ops", &from_value(spec)?).await?;
        anyhow::Ok(api.alert_webhook_test("ops").await?)
    };
    test("hook").await?;
    assert_fails(test("kernel").await, "405 Not Allowed nginx");
    Ok(())
}

#[tokio::test]
#[ignore = "needs root and Postfix"]
async fn postfix_queues_mail_and_explains_a_refused_recipient() -> Result<()> {
    let site = start("postfix").await?;
    let (api, ca) = (&site.api, json!(site.certificate));
    let test = async |ca: &Value, to: &[&str]| {
        let settings = json!({
            "server": "127.0.0.1", "port": site.port, "ca_certificate": ca,
            "from": "lqx@example.com", "to": to,
        });
        api.email_set(&from_value(settings)?).await?;
        anyhow::Ok(api.email_test().await?)
    };
    let queued = || -> Result<usize> {
        let files = fs::read_dir(site.dir.path().join("queue/incoming"))?;
        let messages = files.filter_map(|file| fs::read(file.ok()?.path()).ok());
        let is_test = |it: &Vec<u8>| String::from_utf8_lossy(it).contains("] Test message");
        Ok(messages.filter(is_test).count())
    };
    let (known, unknown) = ("root@example.com", "no-such-user@example.com");
    assert_fails(test(&Value::Null, &[known]).await, &site.fingerprint);
    assert_fails(test(&ca, &[unknown]).await, "User unknown");
    assert_eq!(queued()?, 0);
    test(&ca, &[known]).await?;
    assert_eq!(queued()?, 1);
    let partial = test(&ca, &[unknown, known]).await;
    assert_fails(
        partial,
        "some recipients, but refused no-such-user@example.com",
    );
    assert_eq!(queued()?, 2);
    Ok(())
}

#[tokio::test]
#[ignore = "needs rsyslog"]
async fn rsyslog_reads_both_framings() -> Result<()> {
    let site = start("rsyslog").await?;
    for framing in ["line_feed", "octet_counting"] {
        let settings = json!({
            "server": "127.0.0.1", "port": site.port, "transport": "tcp", "framing": framing,
        });
        site.api.syslog_set(&from_value(settings)?).await?;
        // The previous connection still gets the record of the change.
        retry(async || {
            ensure!(site.api.syslog_get().await?.audit_pending == 0);
            Ok(())
        })
        .await?;
        let pool = from_value(json!({"name": framing}))?;
        site.api.resource_pool_create(&pool).await?;
        retry(async || {
            let log = fs::read_to_string(site.dir.path().join("syslog"))?;
            let texts = log.lines().filter_map(|line| line.get(line.find('{')?..));
            let mut records = texts.filter_map(|it| serde_json::from_str::<Value>(it).ok());
            ensure!(records.any(|record| record["object"] == framing), "{log}");
            Ok(())
        })
        .await?;
    }
    Ok(())
}
