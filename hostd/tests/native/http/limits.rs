//! Field limits are checked before a request is proposed, and each user's writes are limited.

use api::ErrorCode;
use api::users::Role;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use serde_json::{from_value, json};

use super::lab::Lab;
use super::raw::Raw;

#[tokio::test]
async fn a_request_past_a_limit_keeps_its_error_code_and_is_not_proposed() {
    let lab = Lab::new().await;
    let admin = lab.admin().await;
    let mut raw = Raw::with_token(&lab, lab.secret("admin").await);
    let records = admin.audit_list(None).await.unwrap().items.len();
    let uplink = json!({"uplink": {"uplink": "eth0"}});
    for (path, body, code, message) in [
        (
            "/api/v1/networks",
            json!({"name": "lan", "kind": uplink, "options": {"trunk": vec!["30"; 20_000]}}),
            ErrorCode::Invalid,
            "`options.trunk` can have at most 64 entries, not 20000",
        ),
        // serde also accepts a struct as a list of its fields.
        (
            "/api/v1/networks",
            json!({"name": "lan", "kind": uplink, "options": [null, vec!["30"; 65]]}),
            ErrorCode::Invalid,
            "`options.trunk` can have at most 64 entries, not 65",
        ),
        // One item of this list can hold several addresses.
        (
            "/api/v1/routers",
            json!({"name": "edge", "networks": [], "dns_servers": ["192.0.2.1,".repeat(5)]}),
            ErrorCode::Invalid,
            "`dns_servers` can have at most 4 entries, not 5",
        ),
        (
            "/api/v1/groups",
            json!({"name": "all", "members": vec!["admin"; 1001]}),
            ErrorCode::Exhausted,
            "`members` can have at most 1000 entries, not 1001",
        ),
    ] {
        let answer = raw.send("POST", path, Some(&body.to_string())).await;
        answer.is_refusal(code, message);
        assert_eq!(answer.json()["message"], message);
    }
    // Every proposal has an audit record, even if the state machine refuses it.
    assert_eq!(admin.audit_list(None).await.unwrap().items.len(), records);
}

#[tokio::test]
async fn a_user_who_writes_too_much_gets_a_429_and_others_do_not() {
    let lab = Lab::new().await;
    let admin = lab.admin().await;
    lab.user(&admin, "eve", Role::Viewer).await;
    let secret = lab.secret("eve").await;
    // Together these are more than twice the burst and the queue.
    let body = format!("{{{}}}", " ".repeat(250 << 10));
    let send = async || {
        let mut raw = Raw::with_token(&lab, secret.as_str());
        raw.send("POST", "/api/v1/tokens", Some(&body)).await
    };
    let mut requests: FuturesUnordered<_> = (0..100).map(|_| send()).collect();
    let limited = loop {
        let answer = requests.next().await.expect("no request was limited");
        if answer.status.as_u16() == 429 {
            break answer;
        }
    };
    limited.is_refusal(ErrorCode::RateLimited, "the flood");
    assert_eq!(limited.headers["retry-after"], "1");
    let project = from_value(json!({"name": "shop"})).unwrap();
    admin.project_create(&project).await.unwrap();
}
