//! A real SMTP server, aiosmtpd, receives alerts.

use std::process::Stdio;

use anyhow::{Context as _, Result, ensure};
use api::history::TimelineQuery;
use hostd_dev::DevCluster;
use hostd_testing::retry;
use serde_json::{Value, from_value, json};
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::Command;

use super::support::start_vm;

const PASSWORD: &str = "correct horse";

#[tokio::test]
#[ignore = "needs aiosmtpd and waits for the pause between two messages"]
async fn alerts_go_by_email_and_stay_in_the_timeline() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let identity = rcgen::generate_simple_self_signed(["127.0.0.1".into()])?;
    std::fs::write(dir.path().join("cert.pem"), identity.cert.pem())?;
    std::fs::write(
        dir.path().join("key.pem"),
        identity.signing_key.serialize_pem(),
    )?;
    let mut server = Command::new("/usr/bin/python3")
        .args(["-W", "ignore", "-c", include_str!("smtp_server.py")])
        .arg(dir.path())
        .arg(PASSWORD)
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()?;
    let mut lines = BufReader::new(server.stdout.take().context("no pipe")?).lines();
    let ports = lines.next_line().await?;
    let ports: Value = serde_json::from_str(&ports.context("install python3-aiosmtpd")?)?;
    let last = || -> Result<Value> {
        let text = std::fs::read_to_string(dir.path().join("received"))?;
        Ok(serde_json::from_str(
            text.lines().last().context("no message")?,
        )?)
    };

    let cluster = DevCluster::start(&dir.path().join("cluster"), 1).await?;
    let api = cluster.client(0)?;
    let test = async |security: &str, changes: Value| {
        let mut settings = json!({
            "server": "127.0.0.1", "port": ports[security], "security": security,
            "ca_certificate": identity.cert.pem(), "user": "lqx", "password": PASSWORD,
            "from": "Zürich <lqx@example.com>", "to": ["a@example.com", "b@example.com"],
        });
        for (field, value) in changes.as_object().context("not an object")? {
            settings[field] = value.clone();
        }
        let reply = api.email_set(&from_value(settings)?).await?;
        ensure!(reply.settings.is_some_and(|it| it.password.is_none()));
        anyhow::Ok(api.email_test().await?)
    };

    test("none", json!({"user": null, "password": null})).await?;
    assert_eq!(last()?["encrypted"], false);
    for (security, changes, expected) in [
        (
            "starttls",
            json!({"password": "wrong horse"}),
            "(535): not ***",
        ),
        ("starttls", json!({"ca_certificate": null}), "fingerprint"),
        ("tls", json!({"ca_certificate": null}), "fingerprint"),
        (
            "starttls",
            json!({"port": ports["none"]}),
            "STARTTLS is not supported",
        ),
        // The stored password belongs to the previous port.
        ("tls", json!({"password": null}), "needs the password again"),
    ] {
        let error = format!("{:#}", test(security, changes).await.unwrap_err());
        assert!(
            error.contains(expected) && !error.contains("horse"),
            "{error}"
        );
    }
    for (security, changes) in [
        ("tls", json!({})),
        ("starttls", json!({})),
        ("starttls", json!({"password": null})),
    ] {
        std::fs::remove_file(dir.path().join("received"))?;
        test(security, changes).await?;
        let message = last()?;
        assert_eq!(
            [&message["encrypted"], &message["authenticated"]],
            [true; 2]
        );
        assert_eq!(
            message["recipients"],
            json!(["a@example.com", "b@example.com"])
        );
        assert_eq!(message["client"], "example.com");
        assert_eq!(message["headers"]["From"], "Zürich <lqx@example.com>");
        assert_eq!(message["headers"]["Subject"], "[limiquantix] Test message");
    }

    let name = "Büro eve@example.com";
    start_vm(&api, name, "dev-1").await?;
    let mut console = api.vm_serial(name).await?;
    console.send(b"crash\r").await?;
    let reported = async |section: &str, kind: &str| {
        let message = last()?;
        let body = message["body"].as_str().context("no body")?;
        let first_section = body.split("Current alerts").next().unwrap_or_default();
        ensure!(
            first_section.contains(section) && first_section.contains(name),
            "{body}"
        );
        assert!(
            !message["headers"].to_string().contains("eve@"),
            "{message}"
        );
        let timeline = api
            .vm_timeline_list(name, &TimelineQuery::default())
            .await?;
        ensure!(timeline.items.iter().any(|entry| entry.kind == kind));
        Ok(())
    };
    retry(async || reported("New alerts", "alert_raised").await).await?;
    api.vm_start(name).await?;
    retry(async || reported("Resolved alerts", "alert_resolved").await).await?;

    let everything = json!([
        api.audit_list(None).await?.items,
        api.system_logs(None).await?.items,
        api.email_get().await?,
    ]);
    assert!(!everything.to_string().contains("horse"));
    Ok(())
}
