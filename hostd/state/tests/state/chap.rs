//! Mutual CHAP in the settings of iSCSI pools.

use api::ids::PoolId;
use api::pools::{Iscsi, PoolKind};
use hostd_state::Command;
use hostd_state::transitions::edits::Edit;
use serde_json::{Value, from_value, json};
use uuid::Uuid;

use crate::common::*;

const SAN: PoolId = PoolId(Uuid::from_u128(71));

fn kind(mut credentials: Value) -> Value {
    credentials["portal"] = json!("san");
    credentials["target"] = json!("iqn.2025-01.test:vms");
    json!({"iscsi": credentials})
}

fn create_pool(world: &mut World, credentials: Value) -> Command {
    let spec = from_value(json!({"name": "san", "kind": kind(credentials)})).unwrap();
    let (pool, task) = (SAN, world.task());
    Command::PoolCreate { pool, task, spec }
}

fn set(credentials: Value) -> Command {
    let update = from_value(json!({"kind": kind(credentials)})).unwrap();
    let change = Box::new(Edit::Pool { id: SAN, update });
    Command::Edit { change }
}

fn stored(world: &World) -> Option<(&str, &str)> {
    let PoolKind::Iscsi(Iscsi {
        mutual_user,
        mutual_secret,
        ..
    }) = &world.state.pool(SAN)?.kind
    else {
        panic!("not an iSCSI pool");
    };
    assert_eq!(mutual_user.is_some(), mutual_secret.is_some());
    Some((mutual_user.as_deref()?, mutual_secret.as_ref()?.0.as_str()))
}

#[test]
fn mutual_credentials_are_hidden_and_kept_until_an_update_names_them() {
    let mut world = World::furnished();
    world.ok(raise());
    let all =
        json!({"user": "lqx", "secret": "ours", "mutual_user": "nas", "mutual_secret": "theirs"});
    let command = create_pool(&mut world, all);
    world.ok(command);
    let view = world.state.pool_view(world.state.pool(SAN).unwrap());
    let shown = serde_json::to_string(&view).unwrap();
    assert!(
        shown.contains("nas") && !shown.contains("theirs"),
        "{shown}"
    );

    world.ok(set(json!({"user": "lqx", "secret": "new"})));
    assert_eq!(stored(&world), Some(("nas", "theirs")));
    world.ok(set(json!({"user": "lqx", "mutual_secret": "next"})));
    assert_eq!(stored(&world), Some(("nas", "next")));
    let renamed = world.refused(set(json!({"user": "lqx", "mutual_user": "other"})));
    assert!(renamed.contains("both a user and a secret"), "{renamed}");
    world.ok(set(json!({"user": "lqx", "mutual_user": ""})));
    assert_eq!(stored(&world), None);
}

#[test]
fn a_new_portal_needs_every_secret_again_from_level_5() {
    let all =
        json!({"user": "lqx", "secret": "ours", "mutual_user": "nas", "mutual_secret": "theirs"});
    let mut world = World::furnished();
    world.ok(Command::LevelRaise { level: 4 });
    let command = create_pool(&mut world, all.clone());
    world.ok(command);
    // Stored logs have such updates.
    world.ok(set(json!({"user": "lqx", "portals": ["b", "c"]})));
    world.ok(raise());
    world.ok(set(json!({"user": "lqx", "portals": ["c"]})));
    for (omitted, cause) in [
        ("secret", "stored CHAP secret"),
        ("mutual_secret", "stored mutual CHAP secret"),
    ] {
        let mut update = all.clone();
        (update["portals"], update[omitted]) = (json!(["c", "d"]), Value::Null);
        let refusal = world.refused(set(update));
        assert!(refusal.contains(cause), "{refusal}");
    }
    let mut update = all;
    update["portals"] = json!(["c", "d"]);
    world.ok(set(update));
}

#[test]
fn unusable_mutual_credentials_are_refused() {
    let mut world = World::furnished();
    world.ok(raise());
    let with = |user: &str, secret: &str| {
        json!({
            "user": "lqx", "secret": "ours", "mutual_user": user, "mutual_secret": secret,
        })
    };
    for (credentials, cause) in [
        (
            json!({"mutual_user": "nas", "mutual_secret": "theirs"}),
            "also needs",
        ),
        (with("nas", "ours"), "must differ"),
        (with("nas", "two\nlines"), "mutual CHAP secret is malformed"),
        (with("n as", "theirs"), "invalid mutual CHAP user"),
    ] {
        let command = create_pool(&mut world, credentials);
        let refusal = world.refused(command);
        assert!(refusal.contains(cause), "{refusal}");
    }
}
