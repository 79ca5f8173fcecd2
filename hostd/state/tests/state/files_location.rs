//! What becomes of a VM's UEFI variables, TPM state and boot order when its disks change.

use api::FaultCode;
use api::ids::{PoolId, VolumeId};
use api::vms::VmExit;
use hostd_state::apply::command::storage::StorageChange;
use hostd_state::records::space::Storage;
use hostd_state::records::vms::snapshots::SnapshotAct::{Revert, Take};
use hostd_state::{Command, VmReport};
use serde_json::{Value, from_value, json};
use uuid::Uuid;

use crate::common::three::{self, BETA, NAS};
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

fn report_state(world: &mut World, storage: Storage, since: u64) {
    let found = vec![(WEB, 0)];
    let change = StorageChange::StrayStates {
        storage,
        found,
        since,
    };
    world.ok(Command::Storage { change });
}

fn select(spec: Value) -> Command {
    let spec = from_value(spec).unwrap();
    let change = StorageChange::SelectState { vm: WEB, spec };
    Command::Storage { change }
}

#[test]
fn a_stray_state_is_protected_until_it_is_abandoned() {
    let world = &mut world(6);
    let outdated = world.state.revision();
    set_disks(world, &["data"]);
    world.done(Take, "before");
    report_state(world, Storage::Pool(NAS), outdated);
    assert_eq!(world.state.stray_states(world.vm(WEB)), []);

    let all = [
        Storage::Pool(NAS),
        Storage::Local(BETA),
        Storage::Local(HOST),
    ];
    for storage in all {
        report_state(world, storage, world.state.revision());
    }
    assert_eq!(world.state.stray_states(world.vm(WEB)), all[..2]);
    let task = world.task();
    let commands = [
        world.snapshot(Revert, "before"),
        Command::VolumeMove {
            volume: three::DATA,
            task,
            spec: from_value(json!({"pool": "nas"})).unwrap(),
        },
        Command::VmMove {
            vm: WEB,
            host: HOST,
            spec: from_value(json!({"host": "beta"})).unwrap(),
        },
    ];
    for command in commands {
        let refusal = world.refused(command);
        assert!(refusal.contains("other UEFI variables"), "{refusal}");
    }
    assert!(
        world
            .refused(select(json!({"pool": "nas"})))
            .contains("has snapshots")
    );
    world.ok(select(json!({"abandon_others": true})));
    report_state(world, Storage::Pool(NAS), world.state.revision());
    assert_eq!(world.state.stray_states(world.vm(WEB)), []);
}

#[test]
fn only_a_failed_pool_can_be_left_without_the_state() {
    let world = &mut world(6);
    boot_once(world);
    set_disks(world, &["data"]);
    let leave = select(json!({"abandon_others": true}));
    assert!(world.refused(leave.clone()).contains("were found"));
    let report = hostd_state::Report::Failed(fault(FaultCode::PoolUnreachable));
    world.ok(Command::PoolObserved {
        pool: NAS,
        host: HOST,
        report,
    });
    assert!(world.refused(select(json!({}))).contains("were found"));
    world.ok(leave);
    assert_eq!(world.state.home_pool(world.vm(WEB)), None);
}

#[test]
fn a_boot_entry_follows_its_disk() {
    let boot = |disk: u8| json!({"firmware": {"order": [{"disk": disk}]}});
    for (level, expected) in [(5, 1), (6, 0)] {
        let world = &mut world(level);
        set(world, json!({"boot": boot(1)}));
        set_disks(world, &["data", "root"]);
        assert_eq!(world.vm(WEB).boot, from_value(boot(expected)).unwrap());
    }
}
