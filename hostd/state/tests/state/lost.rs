//! A host is lost: its VMs that run under a lease are started elsewhere, all others stay.

use api::failover::OnHostLoss;
use api::ids::HostId;
use api::units::Mib;
use api::vms::{VmCreate, VmExit, VmIntent, VmPhase, VmUpdate};
use expect_test::expect;
use hostd_state::apply::snapshot;
use hostd_state::{Command, Meta, Report, VmReport};
use uuid::Uuid;

use crate::common::{self, DB, HOST, ROOT, WEB, World, create, disk, observed, update, vm_spec};

const BETA: HostId = HostId(Uuid::from_u128(21));
const GAMMA: HostId = HostId(Uuid::from_u128(22));

fn lost(host: HostId) -> Command {
    Command::HostLost { host, term: 0 }
}

/// `web` runs on the first of three hosts, and could on the others.
fn world() -> World {
    let mut world = World::furnished();
    world.joined(BETA, "beta");
    world.joined(GAMMA, "gamma");
    for host in [BETA, GAMMA] {
        world.ok(Command::NetworkObserved {
            network: common::LAN,
            host: Some(host),
            report: Report::Ready,
        });
    }
    runs(&mut world, WEB, on(HOST, vm_spec("web", 256)));
    world
}

fn on(host: HostId, spec: VmCreate) -> VmCreate {
    VmCreate {
        host: Some(api::names::Ref::Id(host.0)),
        ..spec
    }
}

fn runs(world: &mut World, vm: api::ids::VmId, spec: VmCreate) {
    world.ok(create(vm, spec));
    let host = world.vm(vm).host;
    for image in [common::KERNEL, common::INITRD] {
        world.ok(Command::ImageCopied {
            image,
            host,
            report: Report::Ready,
        });
    }
    let start = world.start(vm);
    world.ok(start);
    world.ok(observed(vm, 1, VmReport::Running));
}

#[test]
fn a_vm_whose_host_is_lost_is_started_on_another_and_says_so() {
    let mut world = world();
    assert!(world.vm(WEB).leased);
    // Its images are not only there.
    runs(&mut world, DB, on(BETA, vm_spec("db", 64)));
    world.ok(Command::HostSilent { host: HOST });
    world.ok(lost(HOST));
    let vm = world.vm(WEB).clone();
    assert_ne!(vm.host, HOST);
    assert_eq!((vm.phase, vm.generation), (VmPhase::Starting, 2));
    assert_eq!(vm.last_exit, Some(VmExit::HostDown));
    let failover = vm.failover.unwrap();
    assert_eq!((failover.from, failover.up_at), (HOST, None));

    // What the old host still has to say is void.
    world.ok(observed(WEB, 1, VmReport::Ended(VmExit::GuestPowerOff)));
    assert_eq!(world.vm(WEB).phase, VmPhase::Starting);
    world.ok(observed(WEB, 2, VmReport::Running));
    let failover = world.vm(WEB).failover.clone().unwrap();
    assert!(failover.up_at.unwrap() > failover.at);
    assert!(world.vm(WEB).leased);
    // Nothing of it is left there.
    world.ok(lost(HOST));
    assert_eq!(world.vm(WEB).generation, 2);
}

#[test]
fn a_loss_is_in_the_audit_trail_once() {
    let mut world = world();
    world.ok(common::raise());
    world.ok(Command::HostSilent { host: HOST });
    for _ in 0..3 {
        world.ok(lost(HOST));
    }
    let audit = world.state.audit();
    let told = audit.map(|it| (it.who.as_str(), it.action.as_str(), it.object.as_str()));
    assert_eq!(told.collect::<Vec<_>>(), [("host", "host_lost", "alpha")]);
}

#[test]
fn who_led_in_another_term_has_no_say() {
    let mut world = world();
    let meta = Meta {
        term: 8,
        ..Meta::host(world.at)
    };
    let stale = Command::HostLost {
        host: HOST,
        term: 7,
    };
    assert!(world.apply_with(meta.clone(), stale).is_err());
    assert_eq!(world.vm(WEB).host, HOST);
    let now = Command::HostLost {
        host: HOST,
        term: 8,
    };
    world.apply_with(meta, now).unwrap();
    assert_ne!(world.vm(WEB).host, HOST);
}

#[test]
fn a_vm_stays_that_has_something_on_its_host_or_is_to_stay() {
    let mut world = world();
    world.volume(ROOT, "root");
    let with_disk = VmCreate {
        disks: vec![disk("root")],
        ..vm_spec("db", 256)
    };
    runs(&mut world, DB, with_disk);
    let faithful = api::ids::VmId(Uuid::from_u128(60));
    let stays = VmCreate {
        on_host_loss: OnHostLoss::Stay,
        ..on(HOST, vm_spec("faithful", 256))
    };
    runs(&mut world, faithful, stays);
    for vm in [DB, faithful] {
        let before = world.vm(vm).clone();
        assert!(!before.leased);
        world.ok(lost(before.host));
        assert_eq!(*world.vm(vm), before);
    }
}

#[test]
fn a_vm_without_a_lease_gets_one_with_its_next_start() {
    let mut world = World::with_web_running();
    world.joined(BETA, "beta");
    world.joined(GAMMA, "gamma");
    assert!(
        !world.vm(WEB).leased,
        "nobody could have started it elsewhere"
    );
    world.ok(lost(HOST));
    assert_eq!(world.vm(WEB).host, HOST);
    world.ok(observed(WEB, 1, VmReport::Ended(VmExit::GuestReset)));
    assert!(world.vm(WEB).leased);
    // And loses it where two hosts are left.
    world.ok(Command::HostRemove {
        host: GAMMA,
        force: false,
    });
    assert!(!world.vm(WEB).leased);
}

#[test]
fn who_finds_no_place_stays_says_so_and_is_tried_again() {
    let mut world = world();
    let stop = world.stop(WEB);
    world.ok(stop);
    world.ok(observed(WEB, 1, VmReport::Ended(VmExit::GuestPowerOff)));
    world.ok(update(
        WEB,
        VmUpdate {
            memory: Some(Mib(1200)),
            ..VmUpdate::default()
        },
    ));
    let start = world.start(WEB);
    world.ok(start);
    world.ok(observed(WEB, 2, VmReport::Running));
    let other = |n: u128| api::ids::VmId(Uuid::from_u128(70 + n));
    runs(&mut world, other(0), on(BETA, vm_spec("b", 600)));
    runs(&mut world, other(1), on(GAMMA, vm_spec("c", 600)));
    world.ok(lost(HOST));
    let vm = world.vm(WEB).clone();
    assert_eq!(
        (vm.host, vm.phase, vm.generation),
        (HOST, VmPhase::Running, 2)
    );
    let condition = vm.condition.unwrap();
    expect!["host `alpha` has failed, and no other host can run the VM: no suitable host: `alpha`: host `alpha` has failed; `beta`: host `beta` has 920 MiB left for guests, but 1216 MiB is required (1200 MiB plus 16 MiB of overhead); `gamma`: host `gamma` has 920 MiB left for guests, but 1216 MiB is required (1200 MiB plus 16 MiB of overhead)"].assert_eq(&condition.cause);
    // A condition worded by an older version is replaced without a new revision.
    let json = serde_json::to_string(&world.state).unwrap();
    let older = serde_json::from_str(&json.replace(&condition.next, "older wording")).unwrap();
    world.state = snapshot::decode(&snapshot::encode(&older).unwrap()).unwrap();
    world.ok(lost(HOST));
    assert_eq!(world.vm(WEB).revision, vm.revision);
    assert_eq!(world.vm(WEB).condition, Some(condition));
    // Its host is back in time.
    world.ok(observed(WEB, 2, VmReport::Running));
    assert_eq!(world.vm(WEB).condition, None);

    world.ok(lost(HOST));
    let kill = world.kill(other(0));
    world.ok(kill);
    world.ok(observed(other(0), 1, VmReport::Ended(VmExit::Stopped)));
    world.ok(lost(HOST));
    let vm = world.vm(WEB);
    assert_eq!((vm.host, vm.phase), (BETA, VmPhase::Starting));
}

#[test]
fn what_was_to_go_down_with_a_lost_host_is_down() {
    let mut world = world();
    let stop = world.stop(WEB);
    world.ok(stop);
    world.ok(lost(HOST));
    let vm = world.vm(WEB).clone();
    assert_eq!((vm.phase, vm.intent), (VmPhase::Stopped, VmIntent::Stopped));
    assert!(vm.tasks.is_empty());
}
