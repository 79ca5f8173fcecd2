//! A VM has no more devices than its machine has slots.

use crate::common::*;
use api::ids::{TaskId, VolumeId};
use api::vms::{BootSpec, CdromSpec, VmCreate, VmUpdate};
use expect_test::expect;
use hostd_state::Command;
use hostd_state::records::vms::changes::VmChange;
use uuid::Uuid;

#[test]
fn a_vm_has_no_more_devices_than_slots() {
    let mut world = World::with_web();
    for at in 0..4 {
        let volume = VolumeId(Uuid::from_u128(90 + at));
        world.volume(volume, &format!("v{at}"));
    }
    let spec = |disks: usize| VmCreate {
        disks: (0..disks).map(|at| disk(&format!("v{at}"))).collect(),
        nics: vec![nic("lan"); 16],
        cdroms: vec![CdromSpec::default(); 2],
        display: Some(true),
        boot: BootSpec::Firmware {
            order: vec![],
            secure_boot: false,
        },
        ..vm_spec("db", 256)
    };
    expect![
            "invalid: VM `db` has PCI slots for 18 disks and NICs in total, not 19 | remove some devices: a display uses three slots; the USB tablet, the CD-ROM controller, memory hot-add, the watchdog, vsock, each PCI device and each shared folder use one each"
        ].assert_eq(&world.refused(create(DB, spec(3))));
    world.ok(create(DB, spec(2)));
    let disks = spec(3).disks;
    let more = VmUpdate {
        disks: Some(disks.clone()),
        ..VmUpdate::default()
    };
    assert!(world.refused(update(DB, more)).starts_with("invalid"));
    let plug = Command::VmPlug {
        vm: DB,
        task: TaskId(Uuid::from_u128(91)),
        change: VmChange::AddDisk(disks[2].clone()),
    };
    assert!(world.refused(plug.clone()).starts_with("invalid"));
    // Without the display there is room.
    let without = VmUpdate {
        display: Some(false),
        ..VmUpdate::default()
    };
    world.ok(update(DB, without));
    world.ok(plug);
}
