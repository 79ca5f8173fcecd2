//! A real rsyslogd receives audit records and host logs over each transport.

use std::collections::BTreeSet;
use std::net::{TcpStream, UdpSocket};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use api::ErrorCode;
use api::client::Client;
use api::users::AuditRecord;
use hostd_dev::DevCluster;
use hostd_testing::retry;
use serde::Deserialize;
use serde_json::{Value, from_value, json};
use tokio::process::{Child, Command};

/// A message as rsyslogd has parsed it.
#[derive(Debug, Deserialize)]
struct Received {
    input: String,
    version: String,
    facility: String,
    host: String,
    app: String,
    id: String,
    text: String,
}

struct Rsyslog {
    /// The unpacked Debian packages.
    root: PathBuf,
    dir: PathBuf,
    port: u16,
    tls_port: u16,
    udp_port: u16,
    /// Reserves the UDP port. It is connected to itself, so it takes none of the server's messages.
    _udp: UdpSocket,
    certificate: String,
}

impl Rsyslog {
    fn prepare(dir: &Path) -> Result<Option<Self>> {
        let Some(root) = std::env::var_os("LQX_RSYSLOG") else {
            println!("SKIP: LQX_RSYSLOG is not set; `make test` sets it");
            return Ok(None);
        };
        let identity = rcgen::generate_simple_self_signed(["127.0.0.1".into()])?;
        std::fs::write(dir.join("cert.pem"), identity.cert.pem())?;
        std::fs::write(dir.join("key.pem"), identity.signing_key.serialize_pem())?;
        let (port, tls_port) = (
            hostd_testing::ports::reserve(0)?,
            hostd_testing::ports::reserve(0)?,
        );
        let udp = UdpSocket::bind("127.0.0.1:0")?;
        udp.connect(udp.local_addr()?)?;
        rustix::net::sockopt::set_socket_reuseaddr(&udp, true)?;
        let udp_port = udp.local_addr()?.port();
        let at = dir.display();
        let config = format!(
            r#"global(workDirectory="{at}" defaultNetstreamDriverCAFile="{at}/cert.pem"
                defaultNetstreamDriverCertFile="{at}/cert.pem"
                defaultNetstreamDriverKeyFile="{at}/key.pem")
            module(load="imudp") module(load="imptcp")
            module(load="imtcp" streamDriver.name="ossl" streamDriver.mode="1"
                streamDriver.authMode="anon")
            input(type="imudp" name="udp" address="127.0.0.1" port="{udp_port}" ruleset="file")
            input(type="imptcp" name="tcp" address="127.0.0.1" port="{port}" ruleset="file")
            input(type="imtcp" name="tls" address="127.0.0.1" port="{tls_port}" ruleset="file")
            template(name="json" type="list" option.jsonf="on") {{
                property(outname="input" name="inputname" format="jsonf")
                property(outname="version" name="protocol-version" format="jsonf")
                property(outname="facility" name="syslogfacility" format="jsonf")
                property(outname="host" name="hostname" format="jsonf")
                property(outname="app" name="app-name" format="jsonf")
                property(outname="id" name="msgid" format="jsonf")
                property(outname="text" name="msg" format="jsonf")
            }}
            ruleset(name="file") {{ action(type="omfile" file="{at}/received" template="json") }}
            action(type="omfile" file="{at}/rsyslog.log")
            "#
        );
        std::fs::write(dir.join("rsyslog.conf"), config)?;
        Ok(Some(Self {
            root: root.into(),
            dir: dir.to_owned(),
            port,
            tls_port,
            udp_port,
            _udp: udp,
            certificate: identity.cert.pem(),
        }))
    }

    async fn start(&self) -> Result<Child> {
        let libraries = self.root.join("usr/lib/x86_64-linux-gnu");
        let child = Command::new(self.root.join("usr/sbin/rsyslogd"))
            .args(["-n", "-iNONE", "-f"])
            .arg(self.dir.join("rsyslog.conf"))
            .arg("-M")
            .arg(libraries.join("rsyslog"))
            .env("LD_LIBRARY_PATH", libraries)
            .kill_on_drop(true)
            .spawn()?;
        for port in [self.port, self.tls_port] {
            retry(async || Ok(TcpStream::connect(("127.0.0.1", port))?)).await?;
        }
        Ok(child)
    }

    fn settings(&self, transport: &str) -> Value {
        let is_tls = transport == "tls";
        let port = match transport {
            "tls" => self.tls_port,
            "udp" => self.udp_port,
            _ => self.port,
        };
        json!({
            "server": "127.0.0.1", "transport": transport, "port": port,
            "ca_certificate": is_tls.then_some(&self.certificate),
        })
    }

    fn received(&self) -> Result<Vec<Received>> {
        let text = std::fs::read_to_string(self.dir.join("received"))?;
        let lines = text.lines().map(serde_json::from_str);
        Ok(lines.collect::<Result<_, _>>()?)
    }

    /// The received audit records about `object`, each with its transport.
    fn audit(&self, object: &str) -> Result<Vec<(String, AuditRecord)>> {
        let mut found = Vec::new();
        for message in self.received()?.into_iter().filter(|it| it.id == "audit") {
            let record: AuditRecord = serde_json::from_str(&message.text)?;
            if record.object == object {
                found.push((message.input, record));
            }
        }
        Ok(found)
    }

    async fn first(&self, object: &str) -> Result<(String, AuditRecord)> {
        retry(async || self.audit(object)?.pop().context("no such record")).await
    }
}

/// Causes an audit record about `name`.
async fn act(api: &Client, name: &str) -> Result<()> {
    let spec = from_value(json!({"name": name}))?;
    retry(async || Ok(api.resource_pool_create(&spec).await?)).await?;
    Ok(())
}

async fn caught_up(api: &Client) -> Result<()> {
    retry(async || {
        let status = api.syslog_get().await?;
        ensure!(status.audit_pending == 0, "{status:?}");
        Ok(())
    })
    .await
}

async fn failure(api: &Client) -> Result<String> {
    retry(async || {
        let mut hosts = api.syslog_get().await?.hosts.into_iter();
        hosts.find_map(|host| host.error).context("no error")
    })
    .await
}

#[tokio::test]
async fn rsyslog_parses_every_transport_and_an_untrusted_server_gets_nothing() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let Some(rsyslog) = Rsyslog::prepare(dir.path())? else {
        return Ok(());
    };
    let _server = rsyslog.start().await?;
    let cluster = DevCluster::start(&dir.path().join("cluster"), 1).await?;
    let api = cluster.client(0)?;
    for invalid in [
        json!({"server": "tcp://logs.example"}),
        json!({"server": "127.0.0.1", "port": 0}),
        json!({"server": "127.0.0.1", "ca_certificate": "not PEM"}),
        json!({"server": "127.0.0.1", "transport": "udp", "ca_certificate": rsyslog.certificate}),
    ] {
        let refusal = api.syslog_set(&from_value(invalid)?).await.err();
        assert_eq!(refusal.and_then(|it| it.code()), Some(ErrorCode::Invalid));
    }

    let mut untrusted = rsyslog.settings("tls");
    untrusted["ca_certificate"] = Value::Null;
    let untrusted = from_value(untrusted)?;
    retry(async || Ok(api.syslog_set(&untrusted).await?)).await?;
    assert!(failure(&api).await?.contains("certificate"));
    assert!(rsyslog.received().is_err());

    let vm = json!({"name": "web", "memory": 64, "vcpus": 1, "boot": {"firmware": {}}});
    api.vm_create(&from_value(vm)?).await?;
    let grant = from_value(json!({"grant": ["guest_exec"]}))?;
    api.user_update(hostd_dev::ADMIN, &grant).await?;

    for transport in ["tls", "tcp", "udp"] {
        let settings = from_value(rsyslog.settings(transport))?;
        api.syslog_set(&settings).await?;
        caught_up(&api).await?;
        act(&api, transport).await?;
        assert_eq!(rsyslog.first(transport).await?.0, transport);
        // The audit record of a guest command contains the caller's text.
        let program = format!("{transport}\"}}\u{2028}40 <109>1 - forged limiquantix - audit - {{");
        let exec = from_value(json!({"program": program}))?;
        assert!(api.vm_exec("web", &exec).await.is_err());
        let (_, record) = rsyslog.first(&format!("web: {program}")).await?;
        assert!(api.audit_list(None).await?.items.contains(&record));
    }
    api.syslog_delete().await?;
    assert_eq!(rsyslog.first("syslog").await?.1.action, "syslog_delete");

    let received = rsyslog.received()?;
    for message in &received {
        let header = [&message.version, &message.host, &message.app];
        assert_eq!(header, ["1", "dev-1", "limiquantix"], "{message:?}");
        let kind = (message.id.as_str(), message.facility.as_str());
        assert!(matches!(kind, ("audit", "13") | ("log", "3")), "{kind:?}");
    }
    assert!(
        received
            .iter()
            .any(|it| it.text.contains("host registered"))
    );
    let metrics = api.metrics_get().await?;
    assert!(metrics.contains("lqx_syslog_dropped_total 0"), "{metrics}");
    assert!(!metrics.contains("lqx_syslog_sent_total 0"));
    Ok(())
}

#[tokio::test]
#[ignore = "waits for a retry and an election"]
async fn each_audit_record_arrives_once_across_an_outage_and_a_new_leader() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let Some(rsyslog) = Rsyslog::prepare(dir.path())? else {
        return Ok(());
    };
    let mut server = rsyslog.start().await?;
    let mut cluster = DevCluster::start(&dir.path().join("cluster"), 3).await?;
    let api = cluster.client(1)?;
    let settings = from_value(rsyslog.settings("tls"))?;
    retry(async || Ok(api.syslog_set(&settings).await?)).await?;
    act(&api, "before").await?;
    rsyslog.first("before").await?;
    retry(async || {
        let logs = rsyslog.received()?.into_iter().filter(|it| it.id == "log");
        ensure!(logs.map(|it| it.host).collect::<BTreeSet<_>>().len() == 3);
        Ok(())
    })
    .await?;
    caught_up(&api).await?;

    server.kill().await?;
    act(&api, "during").await?;
    failure(&api).await?;
    assert_eq!(api.syslog_get().await?.audit_pending, 1);
    let sender = rsyslog.received()?.into_iter().find(|it| it.id == "audit");
    let sender = sender.context("no audit record")?.host;
    let leader = cluster.hosts.iter().position(|host| host.name == sender);
    let leader = leader.context("an unknown host has sent the record")?;
    cluster.hosts[leader].stop();
    let api = cluster.client((leader + 1) % 3)?;
    let _server = rsyslog.start().await?;
    act(&api, "after").await?;
    rsyslog.first("after").await?;
    caught_up(&api).await?;
    for object in ["before", "during", "after"] {
        let records = rsyslog.audit(object)?;
        let created = records.iter().filter(|(_, it)| it.outcome == "ok");
        assert_eq!(created.count(), 1, "{object}: {records:?}");
    }
    Ok(())
}
