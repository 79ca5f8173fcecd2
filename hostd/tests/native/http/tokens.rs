//! What API tokens and join tokens can create and revoke, how they end, and how they are rotated.

use std::time::Duration;

use api::ErrorCode::{self, Forbidden, NotFound, Unauthenticated};
use api::client::{Client, ClientError};
use api::joining::{JoinAnswer, JoinTokenCreate};
use api::users::{Role, Secret, Token, TokenCreate, TokenCreated, TokenUpdate};
use hostd_state::transitions::tokens::RESTRICTED_DESCENDANTS_MAX;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::time::timeout;

use super::joining::asks;
use super::lab::{Lab, PASSWORD};

const RENEWABLE: &TokenUpdate = &TokenUpdate {
    renewable: true,
    revision: None,
};
const MONTH: &JoinTokenCreate = &JoinTokenCreate {
    uses: 5,
    hours: 720,
    witness: false,
};
/// Far below the intervals of pings and expiry checks.
const WITHIN: Duration = Duration::from_secs(5);

#[track_caller]
fn code<T>(result: Result<T, ClientError>) -> ErrorCode {
    result.map(drop).unwrap_err().code().unwrap()
}

fn body<T: DeserializeOwned>(value: Value) -> T {
    serde_json::from_value(value).unwrap()
}

fn spec(name: &str, role: Role, days: u32) -> TokenCreate {
    body(json!({"name": name, "role": role, "days": days}))
}

fn client(lab: &Lab, token: &TokenCreated) -> Client {
    lab.stranger().with_token(token.secret.clone())
}

async fn token(lab: &Lab, by: &Client, role: Role, days: u32) -> (TokenCreated, Client) {
    let created = by.token_create(&spec("script", role, days)).await.unwrap();
    let client = client(lab, &created);
    (created, client)
}

async fn current(client: &Client) -> Token {
    let tokens = client.token_list().await.unwrap().items;
    tokens.into_iter().find(|token| token.current).unwrap()
}

/// Opens an event stream, and returns a future that completes when the host has ended it.
async fn stream(lab: &Lab, admin: &Client, client: &Client) -> impl Future<Output = ()> + use<> {
    let mut events = client.events(Some(lab.context.cluster().unwrap().revision()));
    token(lab, admin, Role::None, 1).await;
    events.next().await.unwrap();
    async move {
        let ended = async { while events.next().await.is_ok() {} };
        timeout(WITHIN, ended).await.unwrap();
    }
}

#[tokio::test]
async fn a_deleted_administrators_join_token_admits_no_host() {
    let lab = Lab::new().await;
    let admin = lab.admin().await;
    let leaver = lab.user(&admin, "leaver", Role::Admin).await;
    let secret = leaver.join_token_create(MONTH).await.unwrap().secret;
    let listed = admin.join_token_list().await.unwrap().items;
    assert_eq!(listed[0].created_by.as_deref(), Some("leaver"));
    let (stranger, unfinished) = (lab.stranger(), asks("early", Some(&secret)));
    let answer = stranger.host_join(&unfinished).await.unwrap();
    assert!(matches!(answer, JoinAnswer::Welcome { .. }));

    admin.user_delete("leaver").await.unwrap();
    for request in [unfinished, asks("late", Some(&secret))] {
        assert_eq!(code(stranger.host_join(&request).await), Unauthenticated);
    }
    assert!(admin.join_token_list().await.unwrap().items.is_empty());
    assert_eq!(admin.host_list().await.unwrap().items.len(), 1);
}

#[tokio::test]
async fn a_weaker_token_cannot_touch_its_owners_other_credentials() {
    let lab = Lab::new().await;
    let admin = lab.admin().await;
    let session = current(&admin).await.id;
    let (strong, _) = token(&lab, &admin, Role::Admin, 1).await;
    let (sibling, _) = token(&lab, &admin, Role::None, 1).await;
    let grant = body(json!({
        "role": "viewer", "subject_kind": "token", "subject": sibling.id, "scope_kind": "cluster",
    }));
    let granted = admin.grant_create(&grant).await.unwrap().id;
    for role in [Role::None, Role::Viewer] {
        let (own, weak) = token(&lab, &admin, role, 1).await;
        for other in [session, strong.id, sibling.id] {
            assert_eq!(code(weak.token_delete(other).await), Forbidden);
            assert_eq!(code(weak.token_rotate(other).await), Forbidden);
            let off = TokenUpdate {
                renewable: false,
                revision: None,
            };
            assert_eq!(code(weak.token_update(other, &off).await), Forbidden);
        }
        assert_eq!(code(weak.grant_create(&grant).await), Forbidden);
        let expected = if role == Role::None {
            NotFound
        } else {
            Forbidden
        };
        assert_eq!(code(weak.grant_delete(granted).await), expected);
        let change = body(json!({"current_password": PASSWORD, "new_password": PASSWORD}));
        assert_eq!(code(weak.password_change(&change).await), Forbidden);
        let enroll = body(json!({"password": PASSWORD}));
        assert_eq!(code(weak.totp_enroll(&enroll).await), Forbidden);
        let confirm = body(json!({"code": "000000"}));
        assert_eq!(code(weak.totp_confirm(&confirm).await), Forbidden);

        // The limit covers all generations.
        let (_, child) = token(&lab, &weak, role, 1).await;
        let mut last = own.id;
        for _ in 1..RESTRICTED_DESCENDANTS_MAX {
            last = token(&lab, &child, role, 1).await.0.id;
        }
        for by in [&weak, &child] {
            let refused = by.token_create(&spec("more", role, 1)).await;
            assert_eq!(code(refused), ErrorCode::Exhausted);
        }
        weak.token_delete(last).await.unwrap();
        weak.token_delete(own.id).await.unwrap();
    }
    let (_, operator) = token(&lab, &admin, Role::Operator, 1).await;
    for stronger in [session, strong.id] {
        assert_eq!(code(operator.token_delete(stronger).await), Forbidden);
    }
    operator.token_delete(sibling.id).await.unwrap();
}

#[tokio::test]
async fn a_child_expires_and_is_revoked_with_its_parent_but_not_with_a_session() {
    let lab = Lab::new().await;
    let admin = lab.admin().await;
    let session = lab.sign_in("admin").await;
    let (parent, as_parent) = token(&lab, &session, Role::Admin, 1).await;
    session.session_delete().await.unwrap();
    assert!(!parent.expiry_capped);
    assert_eq!(current(&as_parent).await.parent, None);

    let (child, as_child) = token(&lab, &as_parent, Role::Admin, 3650).await;
    let (_, as_grandchild) = token(&lab, &as_child, Role::Admin, 3650).await;
    let join = as_grandchild.join_token_create(MONTH).await.unwrap();
    assert_eq!(
        (child.expires_at, child.expiry_capped),
        (parent.expires_at, true)
    );
    assert_eq!(
        (join.expires_at, join.expiry_capped),
        (parent.expires_at, true)
    );
    let view = current(&as_child).await;
    assert_eq!(
        (view.parent, view.created_by.as_deref()),
        (Some(parent.id), Some("admin"))
    );
    let records = admin.audit_list(Some(4)).await.unwrap().items;
    let acting: Vec<_> = records[1..].iter().map(|record| record.token).collect();
    assert_eq!(acting, [Some(child.id), Some(parent.id), None]);
    assert_eq!(records[0].token_name.as_deref(), Some("script"));
    assert_eq!(code(as_child.token_delete(parent.id).await), Forbidden);

    let ended = stream(&lab, &admin, &as_grandchild).await;
    admin.token_delete(parent.id).await.unwrap();
    ended.await;
    for revoked in [as_child, as_grandchild] {
        assert_eq!(code(revoked.vm_list().await), Unauthenticated);
    }
    let request = asks("beta", Some(&join.secret));
    assert_eq!(
        code(lab.stranger().host_join(&request).await),
        Unauthenticated
    );
}

#[tokio::test]
async fn a_child_holds_a_grant_only_while_its_parent_does() {
    let lab = Lab::new().await;
    let admin = lab.admin().await;
    let (parent, as_parent) = token(&lab, &admin, Role::None, 1).await;
    let (child, as_child) = token(&lab, &as_parent, Role::None, 1).await;
    let grant = |token: &TokenCreated| {
        body(json!({
            "role": "admin", "subject_kind": "token", "subject": token.id, "scope_kind": "cluster",
        }))
    };
    let held = admin.grant_create(&grant(&parent)).await.unwrap();
    as_parent.grant_create(&grant(&child)).await.unwrap();
    let join = as_child.join_token_create(MONTH).await.unwrap();
    admin.grant_delete(held.id).await.unwrap();
    assert_eq!(code(as_child.vm_list().await), Forbidden);
    let request = asks("beta", Some(&join.secret));
    assert_eq!(
        code(lab.stranger().host_join(&request).await),
        Unauthenticated
    );
}

#[tokio::test]
async fn a_renewable_token_rotates_itself_and_survives_a_lost_reply() {
    let lab = Lab::new().await;
    let admin = lab.admin().await;
    let (first, old) = token(&lab, &admin, Role::Admin, 1).await;
    let (_, child) = token(&lab, &old, Role::Viewer, 1).await;
    assert_eq!(code(old.token_rotate("current").await), Forbidden);
    assert_eq!(
        code(old.token_update("current", RENEWABLE).await),
        Forbidden
    );
    assert_eq!(code(child.token_rotate(first.id).await), Forbidden);
    let other = lab.user(&admin, "other", Role::Admin).await;
    assert_eq!(code(other.token_rotate(first.id).await), Forbidden);
    assert!(
        admin
            .token_update(first.id, RENEWABLE)
            .await
            .unwrap()
            .renewable
    );

    let lost = old.token_rotate("current").await.unwrap();
    let second = old.token_rotate("current").await.unwrap();
    assert!(second.id == first.id && second.expires_at > first.expires_at);
    assert_eq!(code(client(&lab, &lost).vm_list().await), Unauthenticated);
    let record = admin.audit_list(Some(1)).await.unwrap().items.remove(0);
    assert_eq!(
        (&*record.action, &*record.outcome, record.token),
        ("token_rotate", "ok", Some(first.id))
    );

    let ended = stream(&lab, &admin, &old).await;
    let new = client(&lab, &second);
    assert!(current(&new).await.rotated_at.is_some());
    assert_eq!(code(old.vm_list().await), Unauthenticated);
    ended.await;
    child.vm_list().await.unwrap();

    let third = admin.token_rotate(first.id).await.unwrap();
    assert_eq!(code(new.vm_list().await), Unauthenticated);
    client(&lab, &third).vm_list().await.unwrap();
}

#[tokio::test]
async fn a_user_without_rights_fills_only_a_share_of_the_audit_log() {
    let lab = Lab::new().await;
    let admin = lab.admin().await;
    let bob = lab.user(&admin, "bob", Role::Viewer).await;
    let eve = lab.user(&admin, "eve", Role::None).await;
    assert_eq!(code(bob.user_delete("admin").await), Forbidden);
    let wrong = body(json!({"name": "admin", "password": Secret("incorrect".into())}));
    assert_eq!(
        code(lab.stranger().session_create(&wrong).await),
        Unauthenticated
    );
    let before = admin.audit_list(None).await.unwrap().items;

    let share = hostd_state::records::audit::MINOR_PER_ACTOR_MAX;
    let flood = async |name: &dyn Fn(usize) -> String, count: usize| {
        for n in 0..count {
            assert_eq!(code(eve.user_delete(name(n)).await), Forbidden);
        }
    };
    flood(&|n| format!("x{n}"), share + 20).await;
    flood(&|_| "same".to_owned(), 20).await;
    let after = admin.audit_list(Some(1000)).await.unwrap().items;
    assert_eq!(after[share..], before);
    assert_eq!(after[0].repeats, 15);
}
