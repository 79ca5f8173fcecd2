//! Several webhooks, in the formats of Slack and Teams.

use std::sync::{Arc, Mutex};

use anyhow::{Context as _, Result};
use api::ErrorCode;
use api::webhooks::WEBHOOKS_MAX;
use axum::http::{StatusCode, Uri};
use hostd_dev::DevCluster;
use hostd_sys::lock;
use hostd_testing::retry;
use serde_json::{Value, from_value, json};

use super::support::start_vm;

const SECRET: &str = "sixteen or more bytes";

type Posts = Arc<Mutex<Vec<(String, Value)>>>;

/// Accepts posts like the services do. Other paths are refused with a page that repeats the URL.
async fn receiver() -> Result<(String, Posts)> {
    let posts = Posts::default();
    let received = posts.clone();
    let router = axum::Router::new().fallback(async move |uri: Uri, body: String| {
        let body: Value = serde_json::from_str(&body).unwrap_or_default();
        let reply = match uri.path() {
            "/slack" if body["text"].is_null() => (StatusCode::BAD_REQUEST, "no_text".to_owned()),
            "/slack" | "/json" => (StatusCode::OK, "ok".to_owned()),
            "/teams" => (StatusCode::ACCEPTED, String::new()),
            _ => (
                StatusCode::GONE,
                format!("<p>channel_is_archived:\n{uri}</p>"),
            ),
        };
        lock(&received).push((uri.path().to_owned(), body));
        reply
    });
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
    let origin = format!("http://{}", listener.local_addr()?);
    tokio::spawn(axum::serve(listener, router).into_future());
    Ok((origin, posts))
}

#[tokio::test]
async fn each_webhook_gets_its_format_while_another_fails() -> Result<()> {
    let (origin, posts) = receiver().await?;
    let cluster = DevCluster::temporary(1).await?;
    let api = cluster.client(0)?;
    let released = json!({"url": format!("{origin}/json"), "secret": SECRET});
    api.webhook_set(&from_value(released)?).await?;
    for (name, path, format) in [
        ("archived", "hush-token", "slack"),
        ("slack", "slack", "slack"),
        ("teams", "teams", "teams"),
    ] {
        let spec = json!({"url": format!("{origin}/{path}"), "format": format});
        api.alert_webhook_set(name, &from_value(spec)?).await?;
    }
    let error = api.alert_webhook_test("archived").await.err();
    let error = error.context("delivered")?.to_string();
    assert!(
        error.contains("410 Gone: channel_is_archived: /***"),
        "{error}"
    );

    let name = "web @channel _a_ b.example";
    start_vm(&api, name, "dev-1").await?;
    // Closing the console at once could reset the connection before the host has read the input.
    let mut console = api.vm_serial(name).await?;
    console.send(b"crash\r").await?;
    let post = async |path: &str| {
        retry(async || {
            let mut all = lock(&posts).clone().into_iter();
            let found = all.find(|(to, body)| to == path && body.to_string().contains(name));
            Ok(found.context("no post")?.1)
        })
        .await
    };
    assert!(post("/json").await?["firing"].is_array());

    let slack = post("/slack").await?;
    assert!(!slack["text"].to_string().contains(name), "{slack}");
    for block in slack["blocks"].as_array().context("no blocks")? {
        assert_eq!(block["text"]["type"], "plain_text");
    }
    let teams = post("/teams").await?;
    let card = &teams["attachments"][0];
    assert_eq!(
        card["contentType"],
        "application/vnd.microsoft.card.adaptive"
    );
    for block in card["content"]["body"].as_array().context("no card")? {
        assert_eq!(block["inlines"][0]["type"], "TextRun");
    }

    let everything = json!([
        api.alert_webhook_list().await?.items,
        api.audit_list(None).await?.items,
        api.system_logs(None).await?.items,
    ]);
    assert!(!everything.to_string().contains("hush"));
    Ok(())
}

#[tokio::test]
async fn the_routes_without_a_name_manage_only_the_default_webhook() -> Result<()> {
    let (origin, _posts) = receiver().await?;
    let cluster = DevCluster::temporary(1).await?;
    let api = cluster.client(0)?;
    let url = format!("{origin}/slack");
    let slack = from_value(json!({"url": url, "format": "slack"}))?;
    let released = from_value(json!({"url": url, "secret": SECRET}))?;
    let list = async || {
        let all = api.alert_webhook_list().await?.items;
        anyhow::Ok(json!(Vec::from_iter(
            all.iter().map(|it| (&it.name, it.format))
        )))
    };
    let code = |error: Option<api::client::ClientError>| error.and_then(|it| it.code());

    api.alert_webhook_set("ops", &slack).await?;
    assert_eq!(api.webhook_get().await?.url, None);
    api.webhook_set(&released).await?;
    assert_eq!(
        list().await?,
        json!([["default", "json"], ["ops", "slack"]])
    );
    let error = api.webhook_test().await.err().context("delivered")?;
    assert!(error.to_string().contains("no_text"), "{error}");

    api.alert_webhook_set("default", &slack).await?;
    assert_eq!(
        list().await?,
        json!([["default", "slack"], ["ops", "slack"]])
    );
    api.webhook_test().await?;
    assert_eq!(api.webhook_get().await?.url.map(|it| it.0), Some(origin));
    api.webhook_set(&released).await?;
    assert_eq!(
        list().await?,
        json!([["default", "json"], ["ops", "slack"]])
    );
    api.alert_webhook_set("default", &slack).await?;
    api.webhook_delete().await?;
    assert_eq!(list().await?, json!([["ops", "slack"]]));

    let unsigned = from_value(json!({"url": url}))?;
    let refusal = api.alert_webhook_set("ops", &unsigned).await.err();
    assert_eq!(code(refusal), Some(ErrorCode::Invalid));
    for number in 1..WEBHOOKS_MAX {
        api.alert_webhook_set(format!("w{number}"), &slack).await?;
    }
    let refusal = api.alert_webhook_set("more", &slack).await.err();
    assert_eq!(code(refusal), Some(ErrorCode::Exhausted));
    api.alert_webhook_set("OPS", &slack).await?;
    assert_eq!(api.alert_webhook_get("OPS").await?.name.as_str(), "ops");
    api.alert_webhook_delete("ops").await?;
    let refusal = api.alert_webhook_delete("ops").await.err();
    assert_eq!(code(refusal), Some(ErrorCode::NotFound));
    Ok(())
}
