//! Every client accepts a certificate from `openssl req -x509` once it is configured.

use std::io::{Read as _, Write as _};
use std::net::TcpListener;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use api::client::{Client, Fingerprint};
use hostd_dev::DevCluster;
use hostd_testing::retry;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ServerConfig, ServerConnection, StreamOwned};
use serde_json::{from_value, json};
use tokio::sync::mpsc;

use super::TIMEOUT;

/// Writes `cert.pem` and `key.pem`, and returns the certificate and its fingerprint. OpenSSL marks
/// it as a CA, and adds no subject alternative name.
pub fn openssl_certificate(dir: &Path) -> Result<(String, String)> {
    let arguments =
        "req -x509 -newkey rsa:2048 -nodes -subj /CN=server -keyout key.pem -out cert.pem";
    let mut openssl = std::process::Command::new("openssl");
    let output = openssl
        .args(arguments.split(' '))
        .current_dir(dir)
        .output()?;
    ensure!(output.status.success(), "{}", output.stderr.escape_ascii());
    let pem = std::fs::read_to_string(dir.join("cert.pem"))?;
    let fingerprint = Fingerprint::of(&CertificateDer::from_pem_slice(pem.as_bytes())?);
    Ok((pem, fingerprint.to_string()))
}

/// A TLS 1.2 server that reports each request, and answers with an HTTP error.
fn serve(dir: &Path) -> Result<(u16, mpsc::UnboundedReceiver<()>)> {
    let chain = vec![CertificateDer::from_pem_file(dir.join("cert.pem"))?];
    let key = PrivateKeyDer::from_pem_file(dir.join("key.pem"))?;
    let config = ServerConfig::builder_with_protocol_versions(&[&rustls::version::TLS12]);
    let config = Arc::new(config.with_no_client_auth().with_single_cert(chain, key)?);
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let port = listener.local_addr()?.port();
    let (sender, requests) = mpsc::unbounded_channel();
    let answer = move |tcp| -> Result<()> {
        let mut stream = StreamOwned::new(ServerConnection::new(config.clone())?, tcp);
        ensure!(stream.read(&mut [0; 16384])? > 0);
        sender.send(())?;
        Ok(stream.write_all(b"HTTP/1.1 403 Forbidden\r\nContent-Length: 0\r\n\r\n")?)
    };
    std::thread::spawn(move || {
        listener
            .incoming()
            .flatten()
            .for_each(|tcp| drop(answer(tcp)))
    });
    Ok((port, requests))
}

/// Makes one client connect. Mail is in `default_servers.rs`, because its server speaks first.
async fn connect(api: &Client, client: &str, port: u16, ca: Option<&str>) -> Result<()> {
    let url = format!("https://127.0.0.1:{port}");
    let name = format!("{client}-{}", ca.is_some());
    let secret = "sixteen or more bytes";
    match client {
        "webhook" => {
            let spec = json!({"url": url, "secret": secret, "ca_certificate": ca});
            api.webhook_set(&from_value(spec)?).await?;
            let tested = api.webhook_test().await;
            api.webhook_delete().await?;
            tested?;
        }
        "image" => {
            let spec = json!({
                "name": name, "kind": "kernel", "url": url, "checksum": "0".repeat(64),
                "ca_certificate": ca,
            });
            let task = api.image_pull(&from_value(spec)?).await?.task;
            api.task_wait(task, TIMEOUT).await?;
        }
        "s3" => {
            let s3 = json!({
                "endpoint": url, "bucket": name, "access_key": "key", "secret_key": secret,
                "ca_certificate": ca,
            });
            let spec = json!({"name": name, "location": {"s3": s3}, "passphrase": secret});
            let task = api.backup_target_create(&from_value(spec)?).await?.task;
            api.task_wait(task, TIMEOUT).await?;
        }
        "oidc" | "ldap" => {
            let settings = match client {
                "oidc" => json!({"oidc": {"issuer": url, "client_id": "c"}}),
                _ => json!({"ldap": {
                    "urls": [format!("ldaps://127.0.0.1:{port}")], "bind_dn": "cn=a",
                    "user_base": "o=t", "user_filter": "(uid={username})", "id_attribute": "uid",
                }}),
            };
            let spec =
                json!({"name": name, "settings": settings, "secret": secret, "ca_certificate": ca});
            api.identity_provider_create(&from_value(spec)?).await?;
            api.identity_provider_test(&name).await?;
        }
        _ => {
            let spec = json!({"server": "127.0.0.1", "port": port, "ca_certificate": ca});
            api.syslog_set(&from_value(spec)?).await?;
            if ca.is_none() {
                let error = retry(async || {
                    let mut hosts = api.syslog_get().await?.hosts.into_iter();
                    hosts.find_map(|host| host.error).context("no error")
                });
                anyhow::bail!(error.await?);
            }
        }
    }
    Ok(())
}

#[tokio::test]
async fn an_unknown_certificate_is_shown_and_a_configured_one_is_trusted() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let (pem, fingerprint) = openssl_certificate(dir.path())?;
    let cluster = DevCluster::start(&dir.path().join("cluster"), 1).await?;
    let api = cluster.client(0)?;
    for client in ["webhook", "image", "s3", "oidc", "ldap", "syslog"] {
        let (port, mut requests) = serve(dir.path())?;
        let error = connect(&api, client, port, None).await.err();
        let error = format!("{:#}", error.context(client)?);
        let advice = format!("{fingerprint}) is not trusted; if the fingerprint is right, set");
        assert!(error.contains(&advice), "{client}: {error}");
        assert!(!error.contains("other error"), "{client}: {error}");
        assert!(requests.is_empty(), "{client}");

        let outcome = connect(&api, client, port, Some(&pem)).await;
        let request = tokio::time::timeout(TIMEOUT, requests.recv()).await;
        assert!(matches!(request, Ok(Some(()))), "{client}: {outcome:?}");
    }
    Ok(())
}
