//! The location of a VM's UEFI variables and TPM state, when its disks change.

use api::ids::{PoolId, VolumeId};
use api::vms::VmExit;
use hostd_state::{Command, VmReport};
use serde_json::{Value, from_value, json};
use uuid::Uuid;

use crate::common::three::{self, NAS};
use crate::common::*;

/// The UEFI VM `web`, with `root` in the pool and `data` on local storage.
fn world(level: u32) -> World {
    let mut world = three::world();
    world.ok(Command::LevelRaise { level });
    world.ok(create(WEB, three::on_disks("web", &["root", "data"])));
    world
}

fn boot_once(world: &mut World) {
    let start = world.start(WEB);
    world.ok(start);
    for report in [VmReport::Running, VmReport::Ended(VmExit::GuestPowerOff)] {
        world.ok(observed(WEB, world.vm(WEB).generation, report));
    }
}

fn set(world: &mut World, settings: Value) {
    world.ok(update(WEB, from_value(settings).unwrap()));
}

/// Returns the location of the files afterwards.
fn set_disks(world: &mut World, names: &[&str]) -> Option<PoolId> {
    let disks = Vec::from_iter(names.iter().map(|it| disk(it)));
    set(world, json!({"disks": disks}));
    world.state.home_pool(world.vm(WEB))
}

#[test]
fn no_change_of_disks_relocates_existing_state() {
    for (level, expected) in [(5, None), (6, Some(NAS))] {
        let world = &mut world(level);
        boot_once(world);
        for disks in [&["data", "root"][..], &[], &["data"]] {
            assert_eq!(set_disks(world, disks), expected);
        }
    }
}

#[test]
fn a_vm_without_state_follows_its_first_disk() {
    let world = &mut world(6);
    assert_eq!(set_disks(world, &["data"]), None);
    set(world, json!({"firmware": "bios"}));
    boot_once(world);
    assert_eq!(set_disks(world, &["root"]), Some(NAS));
}

#[test]
fn the_state_of_disabled_firmware_stays_in_place() {
    let world = &mut world(6);
    boot_once(world);
    set(world, json!({"firmware": "bios"}));
    assert_eq!(set_disks(world, &["data"]), Some(NAS));
}

#[test]
fn a_clone_has_state_before_its_first_start() {
    let world = &mut world(6);
    set_disks(world, &["root"]);
    let volumes = vec![(VolumeId(Uuid::from_u128(90)), world.task())];
    world.ok(Command::VmClone {
        vm: DB,
        of: WEB,
        spec: from_value(json!({"name": "db"})).unwrap(),
        volumes,
        macs: Vec::new(),
    });
    world.ok(update(DB, from_value(json!({"disks": []})).unwrap()));
    assert_eq!(world.state.home_pool(world.vm(DB)), Some(NAS));
}
