//! PCI devices of hosts that VMs have for themselves.

use crate::common::*;
use api::FaultCode;
use api::ids::*;
use api::names::Ref;
use api::pci::{PciAddress, PciDevice};
use api::units::Mib;
use api::vms::*;
use expect_test::expect;
use hostd_state::records::vms::changes::VmChange;
use hostd_state::{Command, VmReport};

fn at(slot: u8) -> PciAddress {
    format!("00:{slot:02x}.0").parse().expect("an address")
}

fn device(slot: u8, group: u32, kept: Option<&str>) -> PciDevice {
    PciDevice {
        address: at(slot),
        id: "8086:10d3".to_owned(),
        kind: "network controller".to_owned(),
        group,
        kept: kept.map(str::to_owned),
    }
}

/// A host with a device that it keeps, one that is free, and two that go together.
fn world() -> World {
    let mut world = World::furnished();
    let devices = vec![
        device(2, 2, Some("eth0 is one of its NICs")),
        device(3, 3, None),
        device(4, 4, None),
        device(5, 4, None),
    ];
    let host = HOST;
    world.ok(Command::HostPci { host, devices });
    world
}

fn with(text: &str, slots: &[u8]) -> VmCreate {
    VmCreate {
        passthrough: slots.iter().map(|slot| at(*slot)).collect(),
        host: Some(Ref::Id(HOST.0)),
        ..vm_spec(text, 128)
    }
}

fn give(vm: VmId, slots: &[u8]) -> Command {
    let update = VmUpdate {
        passthrough: Some(slots.iter().map(|slot| at(*slot)).collect()),
        ..VmUpdate::default()
    };
    let macs = Vec::new();
    Command::VmUpdate { vm, update, macs }
}

#[test]
fn a_device_has_one_vm_and_comes_with_those_that_can_not_be_told_from_it() {
    let mut world = world();
    let mut no = |slots: &[u8]| world.refused(create(WEB, with("web", slots)));
    expect!["in_use: host `alpha` reserves PCI device 0000:00:02.0: eth0 is one of its NICs | choose another device"].assert_eq(&no(&[2]));
    expect!["invalid: PCI device 0000:00:03.0 is listed twice | list each device once"]
        .assert_eq(&no(&[3, 3]));
    expect!["invalid: on host `alpha`, PCI devices 0000:00:04.0 and 0000:00:05.0 are in the same IOMMU group | assign both devices to the VM, or move one card to another slot"].assert_eq(&no(&[4]));
    expect!["invalid: host `alpha` has no PCI device 0000:00:09.0 available for passthrough | check the host's list of PCI devices"].assert_eq(&no(&[9]));
    let anywhere = VmCreate {
        host: None,
        ..with("web", &[3])
    };
    expect!["invalid: PCI passthrough requires a specific host | specify `host`"]
        .assert_eq(&world.refused(create(WEB, anywhere)));
    world.ok(create(WEB, with("web", &[3])));
    expect!["in_use: PCI device 0000:00:03.0 is assigned to VM `web` | detach the device from that VM first"]
        .assert_eq(&world.refused(create(DB, with("db", &[3]))));
    world.ok(create(DB, with("db", &[4, 5])));
    world.ok(give(WEB, &[]));
    world.ok(give(DB, &[3]));
}

#[test]
fn a_vm_with_a_device_stays_where_it_is_and_as_it_is() {
    let mut world = world();
    world.joined(HostId(uuid::Uuid::from_u128(40)), "beta");
    world.joined(HostId(uuid::Uuid::from_u128(41)), "gamma");
    world.ok(create(WEB, with("web", &[3])));
    let larger = VmUpdate {
        memory_max: Some(Mib(256)),
        ..VmUpdate::default()
    };
    let (vm, update, macs) = (WEB, larger, Vec::new());
    expect!["invalid: VM `web` uses PCI passthrough, which does not support memory hot-add | set `memory_max` equal to `memory`, or detach the PCI devices"].assert_eq(&world.refused(Command::VmUpdate { vm, update, macs }));
    let start = world.start(WEB);
    world.ok(start);
    world.ok(observed(WEB, 1, VmReport::Running));
    assert!(!world.vm(WEB).leased);
    let suspend = world.suspend(WEB);
    expect!["invalid: the state of VM `web` cannot be saved: PCI device 0000:00:03.0 is passed through | stop the VM instead"].assert_eq(&world.refused(suspend));
    world.ok(observed(WEB, 1, VmReport::Ended(VmExit::GuestPowerOff)));
    let elsewhere = Command::VmMove {
        vm: WEB,
        host: HOST,
        spec: VmMove {
            host: Some(by_name("beta")),
            pool: None,
            drop_snapshots: false,
        },
    };
    expect!["in_use: VM `web` is bound to host `alpha`, which has its PCI device 0000:00:03.0 | detach the PCI device first"].assert_eq(&world.refused(elsewhere));

    // It was taken out.
    let (host, devices) = (HOST, Vec::new());
    world.ok(Command::HostPci { host, devices });
    let start = world.start(WEB);
    expect!["invalid: host `alpha` has no PCI device 0000:00:03.0 available for passthrough | enable the IOMMU (VT-d or AMD-Vi) in the host's firmware"].assert_eq(&world.refused(start));
}

#[test]
fn a_device_comes_to_a_vm_that_runs_and_goes_again() {
    let mut world = world();
    world.ok(create(WEB, vm_spec("web", 128)));
    let start = world.start(WEB);
    world.ok(start);
    world.ok(observed(WEB, 1, VmReport::Running));
    let plug = |world: &mut World, change| {
        let (vm, task) = (WEB, world.task());
        (Command::VmPlug { vm, task, change }, task)
    };
    let tell = |task, fault| Command::VmPlugged {
        vm: WEB,
        generation: 1,
        task,
        fault,
    };
    let add = |slot| VmChange::AddPci(at(slot));
    let remove = |slot| VmChange::RemovePci {
        address: at(slot),
        force: false,
    };
    for (change, expected) in [
        (
            add(2),
            expect![
                "in_use: host `alpha` reserves PCI device 0000:00:02.0: eth0 is one of its NICs | choose another device"
            ],
        ),
        (
            add(4),
            expect![
                "invalid: on host `alpha`, PCI devices 0000:00:04.0 and 0000:00:05.0 are in the same IOMMU group | assign both devices to the VM, or move one card to another slot"
            ],
        ),
        (
            remove(3),
            expect![
                "not_found: VM `web` has no PCI device 0000:00:03.0 | check the VM's list of PCI devices"
            ],
        ),
    ] {
        let refused = plug(&mut world, change).0;
        expected.assert_eq(&world.refused(refused));
    }

    // It was not plugged in: nobody has it.
    let (command, task) = plug(&mut world, add(3));
    world.ok(command);
    assert_eq!(world.vm(WEB).passthrough, [at(3)]);
    world.ok(tell(task, Some(fault(FaultCode::NotPlugged))));
    assert!(world.vm(WEB).passthrough.is_empty());

    let (command, task) = plug(&mut world, add(3));
    world.ok(command);
    world.ok(tell(task, None));
    let suspend = world.suspend(WEB);
    assert!(world.refused(suspend).starts_with("invalid"));
    let other = world.refused(create(DB, with("db", &[3])));
    assert!(other.starts_with("in_use"), "{other}");

    // The VM has it until the guest has let go of it, and can leave its host from then on.
    let (command, task) = plug(&mut world, remove(3));
    world.ok(command);
    assert_eq!(world.vm(WEB).passthrough, [at(3)]);
    world.ok(tell(task, None));
    assert!(world.vm(WEB).passthrough.is_empty());
    let suspend = world.suspend(WEB);
    world.ok(suspend);
}

#[test]
fn devices_that_can_not_be_told_apart_do_not_go_one_by_one() {
    let mut world = world();
    world.ok(create(WEB, with("web", &[4, 5])));
    let (vm, task) = (WEB, world.task());
    let change = VmChange::RemovePci {
        address: at(4),
        force: false,
    };
    expect!["invalid: PCI devices 0000:00:04.0 and 0000:00:05.0 are in the same IOMMU group | stop the VM, and change its `passthrough`"]
        .assert_eq(&world.refused(Command::VmPlug { vm, task, change }));
}
