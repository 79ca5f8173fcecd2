//! The portals of iSCSI pools, and the paths that hosts report.

use api::ids::PoolId;
use api::pools::{HostPaths, PoolKind, PoolStatus};
use hostd_state::Command;
use hostd_state::apply::command::storage::StorageChange;
use hostd_state::transitions::edits::Edit;
use serde_json::{Value, from_value, json};
use uuid::Uuid;

use crate::common::*;

const SAN: PoolId = PoolId(Uuid::from_u128(71));

fn kind(portals: Value) -> Value {
    json!({"iscsi": {"portal": "a", "target": "iqn.2025-01.test:vms", "portals": portals}})
}

fn with_pool() -> World {
    let mut world = World::furnished();
    world.ok(raise());
    let spec = from_value(json!({"name": "san", "kind": kind(json!(["b"]))})).unwrap();
    let (pool, task) = (SAN, world.task());
    world.ok(Command::PoolCreate { pool, task, spec });
    world
}

fn set(portals: Value) -> Command {
    let update = from_value(json!({"kind": kind(portals)})).unwrap();
    let change = Box::new(Edit::Pool { id: SAN, update });
    Command::Edit { change }
}

#[test]
fn further_portals_are_kept_until_an_update_names_them() {
    let stored = |world: &World| match &world.state.pool(SAN).unwrap().kind {
        PoolKind::Iscsi(iscsi) => iscsi.portals.as_ref().map(|it| it.join(" ")),
        other => panic!("{other:?}"),
    };
    let mut world = with_pool();
    world.ok(set(Value::Null));
    assert_eq!(stored(&world).as_deref(), Some("b"));
    world.ok(set(json!(["c:3261", "[2001:db8::7]"])));
    assert_eq!(stored(&world).as_deref(), Some("c:3261 [2001:db8::7]"));
    let many = Vec::from_iter((0..16).map(|it| format!("p{it}")));
    for (portals, cause) in [
        (json!(["b", "a"]), "named twice"),
        (json!(["b c"]), "invalid portal address"),
        (json!(["b/iqn.b", "b/iqn.c"]), "named twice"),
        (json!(["b/"]), "invalid target name"),
        (json!(["b/../x"]), "invalid target name"),
        (json!(many), "at most 16"),
    ] {
        let refusal = world.refused(set(portals));
        assert!(refusal.contains(cause), "{refusal}");
    }
    world.ok(set(json!([])));
    assert_eq!(stored(&world), None);
}

#[test]
fn a_portal_can_have_its_own_target_name_once_all_hosts_support_that() {
    let create = |world: &mut World, number: u128, kind: Value| {
        let spec = from_value(json!({"name": format!("san{number}"), "kind": kind})).unwrap();
        let (pool, task) = (PoolId(Uuid::from_u128(number)), world.task());
        Command::PoolCreate { pool, task, spec }
    };
    let mut world = World::furnished();
    world.ok(Command::LevelRaise { level: 4 });
    let first = create(&mut world, 71, kind(json!(["b/iqn.b"])));
    assert!(world.refused(first.clone()).contains("do not support"));
    world.ok(raise());
    world.ok(first);

    let other = |target: &str| json!({"iscsi": {"portal": "c", "target": target}});
    let second = create(&mut world, 72, other("iqn.b"));
    assert!(world.refused(second).contains("already uses"));
    let second = create(&mut world, 72, other("iqn.c"));
    world.ok(second);
    assert!(
        world
            .refused(set(json!(["b/iqn.c"])))
            .contains("already uses")
    );
}

#[test]
fn only_changed_paths_need_a_report() {
    let mut world = with_pool();
    let (pool, status) = (SAN, PoolStatus::default());
    world.ok(Command::PoolMeasured { pool, status });
    let host = world.state.hosts().next().unwrap().id;
    let none: HostPaths = from_value(json!({"host": host, "paths": []})).unwrap();
    let one = json!([{"portal": "a", "state": "active"}]);
    let some = from_value(json!({"host": host, "paths": one, "unprotected_luns": [2]})).unwrap();
    assert!(!world.state.lacks_paths(SAN, &none));
    for (report, count) in [(some, 1), (none, 0)] {
        assert!(world.state.lacks_paths(SAN, &report));
        let paths = report.clone();
        let change = StorageChange::Paths { pool, paths };
        world.ok(Command::Storage { change });
        assert!(!world.state.lacks_paths(SAN, &report));
        let view = world.state.pool_view(world.state.pool(SAN).unwrap());
        assert_eq!(view.paths.len(), count);
        let warning = view.status.unwrap().warning.unwrap_or_default();
        assert_eq!(
            warning.matches("LUN 2 through a single path").count(),
            count
        );
    }
}
