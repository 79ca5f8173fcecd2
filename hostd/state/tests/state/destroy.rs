//! The requests besides deletions that need the action `destroy`. Those for backups, sites and
//! imports are tested with their subjects.

use api::ErrorCode;
use api::ids::{PoolDiskId, PoolId, VmId};
use api::projects::ObjectKind;
use hostd_state::apply::command::storage::StorageChange;
use hostd_state::jobs::survey::SurveyChange;
use hostd_state::jobs::trash::TrashChange;
use hostd_state::records::access::ObjectId;
use hostd_state::transitions::memory_tier::TierChange;
use hostd_state::{Command, Meta, Refused};
use serde_json::{from_value, json};
use uuid::Uuid;

use crate::common::*;

/// Applies the request of a caller who lacks `destroy`.
pub fn without_destroy(world: &mut World, command: Command) -> Result<(), Refused> {
    let mut meta = Meta::host(world.at);
    meta.restrictions.no_destroy = true;
    world.apply_with(meta, command).map(drop)
}

#[track_caller]
pub fn assert_needs_destroy(world: &mut World, command: Command) {
    let refused = without_destroy(world, command).unwrap_err();
    assert_eq!(refused.code, ErrorCode::Forbidden, "{refused}");
    assert!(refused.message.contains("`destroy`"), "{refused}");
}

/// Moves a VM to the trash with its volumes.
pub fn trash_vm(world: &mut World, vm: VmId) {
    let (kind, id) = (ObjectKind::Vm, vm.0);
    let change = Box::new(TrashChange::Delete {
        object: ObjectId { kind, id },
        volumes: true,
        task: world.task(),
    });
    without_destroy(world, Command::Trash { change }).unwrap();
}

pub fn untrash_vm(world: &mut World, vm: VmId) {
    let change = Box::new(TrashChange::Restore {
        id: vm.0,
        spec: Default::default(),
        macs: vec!["52:4c:51:70:00:00".into()],
    });
    world.ok(Command::Trash { change });
}

#[test]
fn only_a_disk_that_is_erased_needs_the_right() {
    let mut world = World::furnished();
    world.ok(raise());
    let pool = |world: &mut World, erase: &[&str]| Command::PoolCreate {
        pool: PoolId(Uuid::from_u128(70)),
        task: world.task(),
        spec: from_value(json!({
            "name": "fast",
            "kind": {"lvm_thin": {"host": "alpha", "disks": ["wwn-1"], "erase": erase}},
        }))
        .unwrap(),
    };
    let erasing = pool(&mut world, &["wwn-1"]);
    assert_needs_destroy(&mut world, erasing);
    let blank = pool(&mut world, &[]);
    without_destroy(&mut world, blank).unwrap();

    let change = TierChange::Set {
        id: PoolDiskId(Uuid::from_u128(71)),
        spec: from_value(json!({"disk": "wwn-2", "erase": true})).unwrap(),
    };
    assert_needs_destroy(&mut world, Command::HostMemoryTier { host: HOST, change });
}

#[test]
fn unknown_data_and_firmware_state_are_given_up_only_with_the_right() {
    let mut world = World::with_web();
    world.ok(raise());
    let finding = from_value(json!({"id": "any"})).unwrap();
    let change = StorageChange::Survey(Box::new(SurveyChange::Delete(finding)));
    assert_needs_destroy(&mut world, Command::Storage { change });

    let select = |abandon: bool| Command::Storage {
        change: StorageChange::SelectState {
            vm: WEB,
            spec: from_value(json!({"abandon_others": abandon})).unwrap(),
        },
    };
    assert_needs_destroy(&mut world, select(true));
    without_destroy(&mut world, select(false)).unwrap();
}
