//! What a browser needs from the API: cookies, certificates, paged lists and reasons.

use anyhow::{Context as _, Result, ensure};
use api::ErrorCode;
use api::client::Client;
use hostd_dev::DevCluster;
use hostd_testing::retry;
use serde_json::{from_value, json};

use super::support::{curl, start_vm};

#[track_caller]
fn has(response: &str, expected: &str) {
    assert!(response.contains(expected), "no `{expected}` in {response}");
}

#[tokio::test]
async fn a_cookie_session_lists_objects_and_writes_only_from_its_origin() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let cluster = DevCluster::start(dir.path(), 1).await?;
    let api = cluster.client(0)?;
    for name in ["web-1", "db", "web-2"] {
        start_vm(&api, name, "dev-1").await?;
    }
    let base = format!("https://{}", cluster.hosts[0].address);
    let (own, other_port) = (&format!("-HOrigin: {base}"), "-HOrigin: https://127.0.0.1");
    let jar = &dir.path().join("jar").display().to_string();
    let send = |path: &str, more: &[&str]| {
        curl(
            &[
                &["-ki", "-b", jar, "-c", jar, &format!("{base}/api/v1{path}")],
                more,
            ]
            .concat(),
        )
    };
    let login = &json!({"name": "admin", "password": cluster.password}).to_string();
    has(
        &send("/sessions/cookie", &["--json", login, other_port])?,
        "forbidden",
    );
    let signed_in = send("/sessions/cookie", &["--json", login, own])?;
    has(&signed_in, "Secure; HttpOnly; SameSite=Strict");
    assert_eq!(signed_in.matches("lqx_").count(), 1, "token in the body");

    for version in ["--http1.1", "--http2"] {
        for origin in [other_port, "-HOrigin: null", "-HOrigin:"] {
            has(
                &send("/vms/db/kill", &["-XPOST", version, origin])?,
                "forbidden",
            );
            has(&send("/vms/db/serial", &[version, origin])?, "forbidden");
        }
        has(
            &send("/vms/db", &["-XDELETE", version, own])?,
            "wrong_phase",
        );
    }
    let bearer = &format!("-HAuthorization: Bearer {}", cluster.token.0);
    has(
        &send("/vms/db", &["-XDELETE", bearer, other_port])?,
        "wrong_phase",
    );

    let page = send("/vms?search=WEB&filter=phase:running&offset=1&limit=1", &[])?;
    has(&page, "lqx-total: 2\r");
    assert!(page.contains("web-2") && !page.contains("web-1"), "{page}");
    has(
        &send("/audit?filter=object:web-1&limit=1", &[])?,
        "vm_start",
    );
    for list in api::endpoints::all()
        .into_iter()
        .filter(|row| row.method == api::endpoints::Method::Get)
        .filter(|row| row.is_list() && !row.path.contains('{'))
    {
        has(
            &send(&format!("{}?search=no-such-text&offset=9", list.path), &[])?,
            "lqx-total: 0\r",
        );
    }

    let refusal = api.user_delete("admin").await.err().context("deleted")?;
    let actions = api.user_actions("admin").await?.items;
    has(
        &refusal.to_string(),
        actions[1].why_not.as_ref().context("no reason")?,
    );
    let volume = api
        .volume_create(&from_value(json!({"name": "spare", "size": 1}))?)
        .await?;
    api.task_wait(volume.task, super::TIMEOUT).await?;
    let before = api.volume_get("spare").await?;
    assert!(
        api.volume_actions("spare")
            .await?
            .items
            .iter()
            .all(|can| can.why_not.is_none())
    );
    assert_eq!(api.volume_get("spare").await?.size, before.size);

    let saved = std::fs::read(jar)?;
    has(&send("/sessions/current", &["-XDELETE", own])?, "Max-Age=0");
    std::fs::write(jar, saved)?;
    has(&send("/vms", &[])?, "unauthenticated");
    Ok(())
}

#[tokio::test]
async fn names_and_a_site_certificate_reach_every_host_and_pins_keep_working() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let mut cluster = DevCluster::start(dir.path(), 2).await?;
    let api = cluster.client(0)?;
    let port = cluster.hosts[1].address.port();
    let verify = |name: &str, trusted: &str| {
        let file = dir.path().join("trusted.pem").display().to_string();
        std::fs::write(&file, trusted)?;
        curl(&[
            "--cacert",
            &file,
            &format!("https://{name}:{port}/api/v1/health"),
        ])
    };
    let ca = api.certificate_ca_get().await?;
    verify("127.0.0.1", &ca)?;
    assert!(verify("lqx.test", &ca).is_err());
    let names = |names: &[&str]| from_value(json!({"dns_names": names}));
    assert!(api.certificate_names_set(&names(&["a b"])?).await.is_err());
    retry(async || Ok(api.certificate_names_set(&names(&["LQX.test"])?).await?)).await?;

    let site = rcgen::generate_simple_self_signed(["localhost".into(), "*.site.test".into()])?;
    let pem = site.cert.pem();
    let upload = |key: &rcgen::KeyPair| {
        from_value(json!({"certificate_chain": pem, "private_key": key.serialize_pem()}))
    };
    let mismatch = api
        .certificate_site_set(&upload(&rcgen::KeyPair::generate()?)?)
        .await;
    assert_eq!(
        mismatch.err().and_then(|error| error.code()),
        Some(ErrorCode::Invalid)
    );
    api.certificate_site_set(&upload(&site.signing_key)?)
        .await?;
    cluster.hosts[1].restart().await?;
    retry(async || verify("lqx.test", &ca).and(verify("a.site.test", &pem))).await?;
    verify("localhost", &pem)?;
    Client::https(&format!("localhost:{port}"), cluster.fingerprint)?
        .health_get()
        .await?;

    retry(async || Ok(api.certificate_site_delete().await?)).await?;
    api.certificate_names_set(&names(&[])?).await?;
    retry(async || {
        verify("localhost", &ca)?;
        ensure!(verify("lqx.test", &ca).is_err(), "the name is still valid");
        Ok(())
    })
    .await
}
