//! Static addresses and boot entries follow their NICs.

use hostd_state::records::vms::snapshots::SnapshotAct;

use super::*;

#[test]
fn a_static_address_is_removed_with_its_nic() {
    for (removed, is_running) in [(0, false), (1, false), (0, true), (1, true)] {
        let mut world = world(4);
        let instance = |world: &World| world.vm(WEB).cloud_init_status().unwrap().instance_id;
        let before = instance(&world);
        if is_running {
            run(&mut world);
        }
        for change in [remove_nic(MACS[removed]), add_nic(MACS[2])] {
            let task = plug(&mut world, change);
            plugged(&mut world, task);
            assert_eq!(addresses(&world, WEB), [ADDRESSES[1 - removed]]);
        }
        assert_eq!(instance(&world), before);
    }
}

#[test]
fn a_surplus_address_from_below_level_4_does_not_pass_to_the_next_nic() {
    let mut world = world(3);
    plug(&mut world, remove_nic(MACS[0]));
    assert_eq!(addresses(&world, WEB), ADDRESSES);
    world.ok(raise());
    plug(&mut world, add_nic(MACS[2]));
    assert_eq!(addresses(&world, WEB), ADDRESSES[1..]);
}

#[test]
fn settings_follow_their_nics_into_a_new_list() {
    let [lan, back] = ADDRESSES;
    let (first, second) = (nic_with("lan", MACS[0]), nic_with("back", MACS[1]));
    for (nics, expected, boot_nic) in [
        (
            vec![second.clone(), first.clone()],
            vec![back, lan],
            Some(0),
        ),
        (vec![second], vec![back], Some(0)),
        (vec![first.clone()], vec![lan], None),
        (vec![nic_with("back", MACS[2])], vec![back], Some(0)),
        (vec![first, nic_with("lan", MACS[2])], vec![lan], Some(1)),
    ] {
        let mut world = world(4);
        let (order, secure_boot) = (vec![BootDevice::Nic(1)], false);
        let boot = VmUpdate {
            boot: Some(BootSpec::Firmware { order, secure_boot }),
            ..VmUpdate::default()
        };
        let nics = VmUpdate {
            nics: Some(nics),
            ..VmUpdate::default()
        };
        world.ok(update(WEB, boot));
        world.ok(update(WEB, nics));
        assert_eq!(addresses(&world, WEB), expected);
        let order = Vec::from_iter(boot_nic.map(BootDevice::Nic));
        assert_eq!(world.vm(WEB).boot, Boot::Firmware { order, secure_boot });
    }
}

#[test]
fn a_nic_cannot_take_its_address_to_a_network_where_another_vm_has_it() {
    let mut world = world(4);
    let nics = VmUpdate {
        nics: Some(vec![nic_with("back", MACS[0])]),
        ..VmUpdate::default()
    };
    for command in [conflicting_move(&mut world), update(WEB, nics)] {
        let refusal = world.refused(command);
        assert!(
            refusal.contains("`db` already has the address"),
            "{refusal}"
        );
    }
}

#[test]
fn a_gateway_outside_a_single_address_needs_level_4() {
    let mut config = *statics(&["203.0.113.7/32"]).unwrap();
    config.interfaces[0].gateway = Some("198.51.100.1".to_owned());
    let set = Command::VmCloudInitSet {
        vm: WEB,
        config: Some(config),
    };
    // Older hosts and old logs have refused this command.
    assert!(
        world(3)
            .refused(set.clone())
            .contains("cannot be the gateway")
    );
    world(4).ok(set);
}

/// The N of each NIC's name `ethN`.
fn names(world: &World, vm: VmId) -> Vec<u8> {
    let vm = world.vm(vm);
    let macs = Vec::from_iter(vm.nics.iter().map(|nic| nic.mac.as_str()));
    vm.nic_names().numbers(&macs)
}

#[test]
fn nics_keep_their_names_in_the_guest_from_level_7() {
    for (level, expected) in [(6, [0, 1]), (7, [1, 0])] {
        let mut removed = world(level);
        plug(&mut removed, remove_nic(MACS[0]));
        plug(&mut removed, add_nic(MACS[2]));
        assert_eq!(names(&removed, WEB), expected);

        let mut swapped = world(level);
        let nics = VmUpdate {
            nics: Some(vec![nic_with("back", MACS[1]), nic_with("lan", MACS[0])]),
            ..VmUpdate::default()
        };
        swapped.ok(update(WEB, nics));
        assert_eq!(names(&swapped, WEB), expected);
    }
}

#[test]
fn the_names_of_nics_go_with_the_instance_id() {
    let mut world = world(7);
    plug(&mut world, remove_nic(MACS[0]));
    restore::back_up(&mut world);
    world.done(SnapshotAct::Take, "a");
    let new_instance = |world: &mut World| {
        let config = Some(CloudInit::default());
        world.ok(Command::VmCloudInitSet { vm: WEB, config });
        assert_eq!(names(world, WEB), [0]);
    };
    new_instance(&mut world);
    // Only a revert of the hardware brings the old instance ID back.
    world.done(SnapshotAct::Revert, "a");
    assert_eq!(names(&world, WEB), [0]);
    crate::snapshot_hardware::reverted(&mut world, "a", serde_json::json!({"hardware": true}));
    assert_eq!(names(&world, WEB), [1]);

    world.done(SnapshotAct::Delete, "a");
    new_instance(&mut world);
    restore::restore(&mut world, restore::in_place());
    assert_eq!(names(&world, WEB), [1]);
}
