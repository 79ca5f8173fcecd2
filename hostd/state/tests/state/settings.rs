//! The settings generated from the table in `api::vm_table!`.

use api::vms::{VmClone, VmCreate, VmUpdate};
use hostd_state::apply::level::needs;
use hostd_state::apply::snapshot;
use hostd_state::{Command, Meta};
use serde_json::{Value, json};

use crate::common::*;

fn set(fields: Value) -> Command {
    update(WEB, serde_json::from_value::<VmUpdate>(fields).unwrap())
}

#[test]
fn live_settings_change_while_the_vm_runs() {
    let mut world = World::with_web_running();
    world.ok(raise());
    assert_eq!(world.vm(WEB).migration_downtime().as_millis(), 100);
    for (field, value) in [
        ("migration_downtime_ms", json!(60_000)),
        ("notes", json!("Owner:\tIT\r\nDo not stop")),
        ("tags", json!(["prod", "Tier 1"])),
    ] {
        let shown = |world: &World| {
            json!(world.state.vm_view(world.vm(WEB)))
                .get(field)
                .cloned()
        };
        assert_eq!(shown(&world), None);
        let command = set(json!({ field: value }));
        assert_eq!(needs(&Meta::default(), &command), Some(3));
        world.ok(command);
        world.state = snapshot::decode(&snapshot::encode(&world.state).unwrap()).unwrap();
        assert_eq!(shown(&world), Some(value));
    }
    let mixed = set(json!({"notes": "", "vsock": true}));
    assert!(world.refused(mixed).starts_with("wrong_phase"));
    world.ok(set(json!({"notes": "", "tags": []})));
    let vm = world.vm(WEB);
    assert!(vm.notes.is_empty() && vm.tags.is_empty());
    assert_eq!(vm.migration_downtime().as_secs(), 60);
}

#[test]
fn create_and_update_reject_the_same_values() {
    let mut world = World::with_web();
    world.ok(raise());
    let many: Vec<String> = (0..33).map(|n| n.to_string()).collect();
    for (field, value) in [
        ("migration_downtime_ms", json!(0)),
        ("migration_downtime_ms", json!(60_001)),
        ("notes", json!("x".repeat(4097))),
        ("notes", json!("\u{1b}[2J")),
        ("notes", json!("a\rb")),
        ("tags", json!(["prod", "PROD"])),
        ("tags", json!(many)),
    ] {
        let error = world.refused(set(json!({ field: value })));
        assert!(
            error.starts_with("invalid") && error.contains(field),
            "{error}"
        );
        let mut spec = json!(vm_spec("db", 64));
        spec[field] = value;
        let spec = serde_json::from_value(spec).unwrap();
        assert_eq!(world.refused(create(DB, spec)), error);
    }
}

#[test]
fn a_clone_inherits_the_settings() {
    let mut world = World::furnished();
    world.ok(raise());
    let spec = VmCreate {
        migration_downtime_ms: Some(1),
        tags: vec![name("prod")],
        ..vm_spec("web", 64)
    };
    world.ok(create(WEB, spec));
    world.ok(Command::VmClone {
        vm: DB,
        of: WEB,
        spec: VmClone {
            new_disk_identities: false,
            name: name("db"),
            snapshot: None,
            host: None,
            pool: None,
            local: false,
        },
        volumes: vec![],
        macs: vec![],
    });
    assert_eq!(world.vm(DB).migration_downtime_ms, Some(1));
    assert_eq!(world.vm(DB).tags, [name("prod")]);
}
