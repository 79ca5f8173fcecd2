//! Volumes that VMs share as folders.

use crate::common::*;
use api::FaultCode;
use api::folders::{FolderSpec, VolumeKind};
use api::ids::*;
use api::vms::*;
use api::volumes::VolumeUpdate;
use expect_test::expect;
use hostd_state::{Command, Report, VmReport};

const DOCS: VolumeId = VolumeId(uuid::Uuid::from_u128(0x77));

/// A world with a folder, which is made.
fn world() -> World {
    let mut world = World::furnished();
    let mut create = world.volume_create(DOCS, "docs", 64);
    if let Command::VolumeCreate { spec, .. } = &mut create {
        spec.kind = VolumeKind::Folder;
    }
    world.ok(create);
    world
}

fn ready(world: &mut World) {
    let (volume, report) = (DOCS, Report::Ready);
    world.ok(Command::VolumeObserved { volume, report });
}

fn folder(volume: &str, tag: Option<&str>) -> FolderSpec {
    FolderSpec {
        volume: volume.parse().expect("a name"),
        tag: tag.map(str::to_owned),
        read_only: false,
    }
}

fn with(text: &str, folders: Vec<FolderSpec>) -> VmCreate {
    VmCreate {
        folders,
        ..vm_spec(text, 128)
    }
}

#[test]
fn several_vms_share_a_folder_which_is_no_disk_and_stays_as_long_as_one_has_it() {
    let mut world = world();
    world.ok(create(WEB, with("web", vec![folder("docs", None)])));
    let start = world.start(WEB);
    expect!["not_ready: folder `docs` is not ready | wait for the folder's task, check its condition, or detach it"]
        .assert_eq(&world.refused(start));
    ready(&mut world);
    world.ok(create(DB, with("db", vec![folder("docs", Some("shared"))])));
    assert_eq!(world.vm(WEB).folders[0].tag, "docs");
    assert_eq!(world.vm(DB).folders[0].tag, "shared");

    let (volume, task) = (DOCS, world.task());
    expect![
        "in_use: volume `docs` is attached to VM `web` | detach the volume or delete the VM first"
    ]
    .assert_eq(&world.refused(Command::VolumeDelete { volume, task }));
    let update = VolumeUpdate {
        revision: None,
        size: api::units::Mib(128),
        name: None,
        accept_incomplete: false,
    };
    // Its VMs need not be told.
    world.ok(Command::VolumeGrow {
        volume,
        task,
        update,
    });
}

#[test]
fn what_is_no_folder_or_has_no_name_of_its_own_is_refused() {
    let mut world = world();
    world.volume(VolumeId(uuid::Uuid::from_u128(0x78)), "plain");
    let mut no = |folders| world.refused(create(WEB, with("web", folders)));
    expect!["invalid: volume `plain` is a disk, not a shared folder | list the volume in `disks`, or create a volume of kind `folder`"]
        .assert_eq(&no(vec![folder("plain", None)]));
    expect!["invalid: two folders have the tag `docs` | use a unique `tag` for each folder"]
        .assert_eq(&no(vec![folder("docs", None); 2]));
    let long = "x".repeat(37);
    expect!["invalid: invalid mount tag `xxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxx` | choose a `tag` of 1 to 36 bytes"]
        .assert_eq(&no(vec![folder("docs", Some(&long))]));
    let spec = VmCreate {
        disks: vec![disk("docs")],
        ..vm_spec("web", 128)
    };
    expect!["invalid: volume `docs` is a shared folder, not a disk | list the volume in `folders`"]
        .assert_eq(&world.refused(create(WEB, spec)));
}

#[test]
fn a_vm_with_a_folder_stays_on_its_host_and_says_when_that_works_no_more() {
    let mut world = world();
    ready(&mut world);
    world.ok(create(WEB, with("web", vec![folder("docs", None)])));
    let bound = world.state.roams(world.vm(WEB)).expect_err("it is bound");
    expect!["VM `web` is bound to host `alpha`, which has its folder `docs`"]
        .assert_eq(&bound.message);
    let start = world.start(WEB);
    world.ok(start);
    world.ok(observed(WEB, 1, VmReport::Running));
    let cause = "folder `docs`: its process is gone".to_owned();
    world.ok(observed(WEB, 1, VmReport::FolderFailed { cause }));
    let condition = world.vm(WEB).condition.clone().expect("it says so");
    assert_eq!(condition.code, FaultCode::FolderFailed);
}
