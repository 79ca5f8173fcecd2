//! Names are stored as typed, compared ignoring case, and withheld from older hosts.

use api::vms::{VmCreate, VmUpdate};
use hostd_state::apply::level::needs;
use hostd_state::apply::snapshot;
use hostd_state::{Command, Meta};

use crate::common::*;

fn rename(text: &str) -> Command {
    update(
        WEB,
        VmUpdate {
            name: Some(name(text)),
            ..VmUpdate::default()
        },
    )
}

#[test]
fn a_name_is_found_and_unique_in_any_spelling() {
    let mut world = World::with_web();
    world.ok(raise());
    world.ok(vm_create(DB, "Büro-PC", 64));
    world.state = snapshot::decode(&snapshot::encode(&world.state).unwrap()).unwrap();
    let found = world.state.vm_ref(&by_name("BU\u{308}RO-pc")).unwrap();
    assert_eq!(found.name.as_str(), "Büro-PC");
    assert!(world.refused(rename("büro-pc")).starts_with("exists"));
}

#[test]
fn a_rename_can_change_only_the_case() {
    let mut world = World::with_web();
    world.ok(raise());
    world.ok(rename("WEB"));
    assert_eq!(world.vm(WEB).name.as_str(), "WEB");
    world.ok(Command::HostRename {
        host: HOST,
        name: name("Alpha"),
    });
    assert_eq!(world.state.host(HOST).unwrap().name.as_str(), "Alpha");
}

#[test]
fn a_running_vm_can_be_renamed_from_level_3() {
    let mut world = World::with_web_running();
    world.ok(Command::LevelRaise { level: 2 });
    assert!(world.refused(rename("www")).starts_with("wrong_phase"));
    world.ok(raise());
    let wanted = world.vm(WEB).want();
    world.ok(rename("www"));
    assert_eq!(world.state.vm_ref(&by_name("www")).unwrap().want(), wanted);
    assert!(world.state.vm_ref(&by_name("web")).is_none());
}

#[test]
fn names_and_references_that_older_hosts_cannot_parse_need_level_3() {
    let meta = Meta::default();
    let mut world = World::furnished();
    world.ok(Command::LevelRaise { level: 2 });
    for (text, level) in [("db-1.a_b", 1), ("DC01", 3), ("a b", 3), ("büro", 3)] {
        let referring = VmCreate {
            disks: vec![disk(text)],
            ..vm_spec("web", 64)
        };
        for command in [
            vm_create(WEB, text, 64),
            create(WEB, referring),
            rename(text),
            viewer(ANNA, text),
            join(HOST, text, "Not A Name", None),
        ] {
            assert_eq!(needs(&meta, &command), Some(level), "{command:?}");
            assert_eq!(world.state.understood(&meta, &command).is_ok(), level == 1);
        }
    }
}
