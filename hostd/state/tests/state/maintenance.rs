//! Hosts that an administrator is about to work on.

use api::hosts::Maintenance;
use api::ids::{HostId, VmId};
use api::vms::{VmCreate, VmMove, VmPhase};
use expect_test::expect;
use hostd_state::{Command, Report, VmReport};
use uuid::Uuid;

use crate::common::*;

const BETA: HostId = HostId(Uuid::from_u128(21));
const GAMMA: HostId = HostId(Uuid::from_u128(22));

fn maintenance(host: HostId, on: bool) -> Command {
    Command::HostMaintenance { host, on }
}

fn shown(world: &World, host: HostId) -> Option<Maintenance> {
    let host = world.state.host(host).unwrap();
    world.state.host_view(host).maintenance
}

/// `furnished`, and two more hosts that have all that the first one has.
fn three_hosts() -> World {
    let mut world = World::furnished();
    for (host, text) in [(BETA, "beta"), (GAMMA, "gamma")] {
        world.joined(host, text);
        world.ok(Command::NetworkObserved {
            network: LAN,
            host: Some(host),
            report: Report::Ready,
        });
    }
    world
}

fn on(host: HostId, spec: VmCreate) -> VmCreate {
    VmCreate {
        host: Some(api::names::Ref::Id(host.0)),
        ..spec
    }
}

#[test]
fn nothing_new_goes_to_a_host_in_maintenance_until_that_is_over() {
    let mut world = three_hosts();
    world.ok(maintenance(HOST, true));
    let wanted_there = create(WEB, on(HOST, vm_spec("web", 64)));
    expect![
        "not_ready: host `alpha` is in maintenance mode | choose another host, or exit maintenance mode"
    ]
    .assert_eq(&world.refused(wanted_there.clone()));
    // The first host was asked, and would have the images.
    for number in 0..6 {
        world.ok(create(
            VmId(Uuid::from_u128(60 + number)),
            vm_spec(&format!("vm-{number}"), 256),
        ));
    }
    assert!(world.state.vms().all(|vm| vm.host != HOST));
    let image = api::ids::ImageId(Uuid::from_u128(70));
    let upload = world.image_create(image, "more", api::images::ImageKind::Disk);
    world.ok(upload);
    assert_ne!(world.state.image(image).unwrap().host, HOST);
    let volume = world.volume_create(ROOT, "root", 64);
    world.ok(volume);
    assert_ne!(world.state.volume(ROOT).unwrap().host, HOST);

    // Its daemon may restart meanwhile.
    world.ok(register(HOST, "alpha", 2048));
    assert!(shown(&world, HOST).is_some());
    world.ok(maintenance(HOST, false));
    assert_eq!(shown(&world, HOST), None);
    world.ok(wanted_there);
}

#[test]
fn no_vm_is_started_on_a_host_in_maintenance() {
    let mut world = three_hosts();
    world.ok(create(WEB, on(HOST, vm_spec("web", 64))));
    world.volume(ROOT, "root");
    let host = world.state.volume(ROOT).unwrap().host;
    let with_disk = VmCreate {
        disks: vec![disk("root")],
        ..vm_spec("db", 64)
    };
    world.ok(create(DB, with_disk));
    world.ok(maintenance(host, true));
    let start = world.start(DB);
    let refused = world.refused(start);
    assert!(
        refused.ends_with("exit maintenance mode first: the VM depends on resources of that host")
    );
    world.ok(maintenance(host, false));

    world.ok(maintenance(HOST, true));
    let start = world.start(WEB);
    expect!["not_ready: host `alpha` is in maintenance mode | move the VM to another host first, or exit maintenance mode"]
        .assert_eq(&world.refused(start));
    world.ok(Command::VmMove {
        vm: WEB,
        host: HOST,
        spec: VmMove {
            host: None,
            pool: None,
            drop_snapshots: false,
        },
    });
    let host = world.vm(WEB).host;
    for image in [KERNEL, INITRD] {
        world.ok(Command::ImageCopied {
            image,
            host,
            report: Report::Ready,
        });
    }
    let start = world.start(WEB);
    world.ok(start);
}

#[test]
fn the_last_host_that_vms_can_be_started_on_stays_in_service() {
    let mut world = World::with_web_running();
    let refused = expect![
        "in_use: host `alpha` is the last host available to run VMs | take another host out of maintenance mode, or wait until another host is online"
    ];
    refused.assert_eq(&world.refused(maintenance(HOST, true)));
    world.joined(BETA, "beta");
    world.ok(Command::HostSilent { host: BETA });
    refused.assert_eq(&world.refused(maintenance(HOST, true)));
    world.ok(Command::HostHeard { host: BETA });
    world.ok(maintenance(BETA, true));
    refused.assert_eq(&world.refused(maintenance(HOST, true)));
    world.ok(maintenance(BETA, false));
    world.ok(maintenance(HOST, true));
    assert_eq!(world.vm(WEB).phase, VmPhase::Running);
}

#[test]
fn vms_of_a_lost_host_do_not_go_to_one_in_maintenance() {
    let mut world = three_hosts();
    world.ok(create(WEB, on(HOST, vm_spec("web", 64))));
    let start = world.start(WEB);
    world.ok(start);
    world.ok(observed(WEB, 1, VmReport::Running));
    world.ok(maintenance(BETA, true));
    world.ok(maintenance(GAMMA, true));
    world.ok(Command::HostLost {
        host: HOST,
        term: 0,
    });
    let condition = world.vm(WEB).condition.clone().unwrap();
    assert!(
        condition
            .cause
            .contains("host `gamma` is in maintenance mode"),
        "{condition:?}"
    );
    world.ok(maintenance(GAMMA, false));
    world.ok(Command::HostLost {
        host: HOST,
        term: 0,
    });
    assert_eq!(world.vm(WEB).host, GAMMA);
}
