//! A cluster that begins with an old one's state starts nothing that may still run, and writes to nothing that may have changed.

use api::ids::{AuditId, HostId, VmId};
use api::units::{Mib, Millis};
use api::users::AuditRecord;
use api::vms::{VmCreate, VmPhase};
use api::volumes::VolumePhase;
use expect_test::expect;
use hostd_state::apply::invariants;
use hostd_state::records::vms::snapshots::SnapshotAct;
use hostd_state::{Command, Meta, Report, State, Want};
use proptest::prelude::*;
use uuid::Uuid;

use crate::common::three::*;
use crate::common::*;

/// A host that no cluster has had.
const NEW: HostId = HostId(Uuid::from_u128(99));

fn found(state: &mut State, founder: HostId) -> Vec<String> {
    let lost = state.found(founder, &Meta::host(Millis(5_000_000)));
    let lost = lost.unwrap();
    let wrong = invariants::violations(state);
    assert!(wrong.is_empty(), "{wrong:?}");
    lost
}

/// The host has looked at the files of `root`.
fn seen(overlays: &[u32]) -> Command {
    Command::VolumeSeen {
        hold: None,
        volume: ROOT,
        overlays: overlays.to_vec(),
        size: Mib(70),
    }
}

#[test]
fn a_survivor_keeps_what_is_its_own_and_starts_nothing_of_the_others() {
    let mut world = world();
    // One on its own disk, one of another host in the pool.
    runs(&mut world, DB, on_disks("db", &["data"]));
    let elsewhere = VmCreate {
        host: Some(by_name("beta")),
        autostart: true,
        ..on_disks("web", &["root"])
    };
    runs(&mut world, WEB, elsewhere);
    assert!(world.vm(WEB).leased);
    let before = world.vm(DB).clone();
    assert!(found(&mut world.state, HOST).is_empty());

    assert_eq!(world.state.hosts().count(), 1);
    assert_eq!(world.vm(DB).want(), before.want());
    let web = world.vm(WEB).clone();
    assert_eq!((web.host, web.phase), (HOST, VmPhase::Failed));
    expect!["the cluster was recovered, and a former host may still be running the VM"]
        .assert_eq(&web.condition.unwrap().cause);
    // Nor does the next start of its host, nor anybody who waited for a lease.
    world.ok(Command::HostBooted {
        host: HOST,
        boot_id: "next".into(),
    });
    assert_eq!(world.vm(WEB).want(), Want::Nothing);
    assert!(world.state.hosts_with_leases().is_empty());

    let start = world.start(WEB);
    expect!["not_ready: volume `root` has not been checked since a recovery | try again shortly; if this persists, check the pool's condition"]
        .assert_eq(&world.refused(start.clone()));
    world.ok(seen(&[]));
    assert_eq!(world.state.volume(ROOT).unwrap().size, Mib(70));
    world.ok(start);
    let generation = world.vm(WEB).generation;
    assert_eq!(world.vm(WEB).want(), Want::Up { generation });
    assert!(
        generation > 1 << 32,
        "the old cluster may have given the next ones"
    );
}

#[test]
fn on_a_new_host_all_vms_wait_for_a_user_and_what_was_on_lost_disks_is_named() {
    let mut world = world();
    runs(&mut world, DB, on_disks("db", &["data"]));
    let stopped = VmCreate {
        autostart: true,
        ..on_disks("web", &["root"])
    };
    world.ok(create(WEB, stopped));
    let lost = found(&mut world.state, NEW);
    assert!(lost.contains(&"vm `db`".to_owned()), "{lost:?}");
    assert!(world.state.vm(DB).is_some(), "its disk may have moved");
    crate::survey::list_all(&mut world, &[]);
    assert!(world.state.vm(DB).is_none() && world.state.volume(DATA).is_none());

    // It may have the name of one that is gone.
    world.ok(register(NEW, "alpha", 2048));
    assert_eq!(world.state.host(NEW).unwrap().name, name("alpha"));
    world.ok(Command::HostBooted {
        host: NEW,
        boot_id: "first".into(),
    });
    assert_eq!(world.vm(WEB).want(), Want::Nothing);
    assert!(world.vm(WEB).may_run_elsewhere());
    assert_eq!(world.state.user(ANNA).unwrap().name, name("anna"));
}

#[test]
fn a_volume_whose_snapshots_the_state_does_not_know_is_not_touched() {
    let mut world = world();
    world.ok(create(WEB, on_disks("web", &["root"])));
    let task = world.task();
    world.ok(Command::VmSnapshot {
        vm: WEB,
        task,
        act: SnapshotAct::Take,
        name: name("before"),
        memory: false,
        skip_freeze: false,
    });
    let asked = world.state.clone();
    world.ok(Command::VmSnapshotObserved {
        vm: WEB,
        task,
        report: Report::Ready,
        held: false,
    });
    let taken = world.state.clone();
    let phase = |state: &State, overlays: &[u32]| {
        let mut world = World {
            state: state.clone(),
            ..World::default()
        };
        found(&mut world.state, HOST);
        world.ok(seen(overlays));
        world.state.volume(ROOT).unwrap().phase
    };
    assert_eq!(phase(&taken, &[1]), VolumePhase::Ready);
    assert_eq!(phase(&taken, &[]), VolumePhase::Failed, "it was deleted");
    assert_eq!(phase(&taken, &[1, 2]), VolumePhase::Failed, "another came");
    // Half of what was asked for may have been done.
    assert_eq!(phase(&asked, &[1]), VolumePhase::Ready);
    assert_eq!(phase(&asked, &[1, 2]), VolumePhase::Failed);
}

#[test]
fn two_restores_of_one_backup_give_different_snapshot_numbers() {
    let numbers = [5_000_000, 5_600_000].map(|now| {
        let mut world = world();
        world.ok(create(WEB, on_disks("web", &["root"])));
        world.state.found(HOST, &Meta::host(Millis(now))).unwrap();
        world.ok(seen(&[]));
        let task = world.task();
        world.ok(Command::VmSnapshot {
            vm: WEB,
            task,
            act: SnapshotAct::Take,
            name: name("first"),
            memory: false,
            skip_freeze: false,
        });
        world.vm(WEB).snapshots.work.as_ref().unwrap().number
    });
    assert!(numbers[0].abs_diff(numbers[1]) > 1000, "{numbers:?}");
}

#[test]
fn who_had_a_cluster_go_on_is_in_its_audit_trail() {
    let mut world = world();
    let record = AuditRecord {
        id: AuditId(Uuid::from_u128(1)),
        at: Millis(5),
        who: "anna".into(),
        from: String::new(),
        action: "system_recover".into(),
        object: "beta gamma".into(),
        outcome: "ok".into(),
        request_id: String::new(),
        token: None,
        token_name: None,
        repeats: 0,
        subject: None,
        title: None,
    };
    let meta = Meta {
        audit: Some(record.clone()),
        ..Meta::host(Millis(5))
    };
    world.state.found(HOST, &meta).unwrap();
    assert_eq!(world.state.audit().last(), Some(&record));
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 100, ..ProptestConfig::default() })]

    #[test]
    fn whatever_was_agreed_on_only_a_founders_own_vms_run(
        sequence in any::sequence(),
        cut in 20usize..140,
        // With the memory that each of them has.
        (founder, memory) in prop::sample::select(vec![(HOST, 2048), (any::OTHER, 1024), (any::THIRD, 700), (NEW, 2048)]),
    ) {
        let mut world = World::default();
        let mut sequence = sequence.into_iter();
        for (meta, command) in sequence.by_ref().take(cut) {
            let command = any::at(&world.state, command);
            let _ = world.apply_with(meta, command);
        }
        let before = world.state.clone();
        found(&mut world.state, founder);
        world.ok(register(founder, "first", memory));
        world.ok(Command::HostBooted { host: founder, boot_id: "next".into() });
        prop_assert_eq!(world.state.hosts().count(), 1);
        for vm in world.state.vms().filter(|vm| matches!(vm.want(), Want::Up { .. })) {
            let id: VmId = vm.id;
            let was = before.vm(id).unwrap();
            let its_own = was.host == founder && was.left_on.is_none();
            prop_assert!(its_own && (was.is_up() || before.roams(was).is_err()), "{vm:?}");
        }
        crate::survey::list_changed(&mut World { state: world.state.clone(), ..World::default() }, cut);
        // It is as good as any other state.
        for (meta, command) in sequence {
            let command = any::at(&world.state, command);
            let _ = world.apply_with(meta, command);
        }
    }
}
