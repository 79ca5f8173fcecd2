//! An intent to delete is used once, and does not act on its own after a recovery.

use api::FaultCode;
use api::ids::{HostId, TaskId};
use api::tasks::TaskPhase;
use api::units::{Mib, Millis};
use api::vms::{VmExit, VmPhase};
use hostd_state::apply::invariants;
use hostd_state::records::intents::Obsolete;
use hostd_state::records::vms::snapshots::SnapshotAct::{Delete, Revert, Take};
use hostd_state::{Command, Meta, Report, VmReport};

use crate::common::three::{self, BETA};
use crate::common::*;

const LAYER: Obsolete = Obsolete::Layer {
    volume: ROOT,
    number: 1,
};
const MEMORY: Obsolete = Obsolete::Memory {
    vm: WEB,
    generation: 1,
};

/// `web` is stopped, and has the snapshot `a` on NFS.
fn with_snapshot(level: u32) -> World {
    let mut world = three::world();
    world.ok(Command::LevelRaise { level });
    world.ok(create(WEB, three::on_disks("web", &["root"])));
    world.done(Take, "a");
    world
}

fn recover(world: &mut World, founder: HostId) {
    world.state.found(founder, &Meta::host(Millis(5))).unwrap();
    assert_eq!(invariants::violations(&world.state), [""; 0]);
}

fn has_failed(world: &World, task: TaskId) -> bool {
    matches!(
        world.state.task(task).unwrap().phase,
        TaskPhase::Failed { .. }
    )
}

#[test]
fn a_merged_layer_is_removed_once_even_if_it_predates_the_level() {
    for level in [5, 6] {
        let mut world = with_snapshot(level);
        assert!(!world.state.may_remove(HOST, LAYER));
        world.done(Delete, "a");
        assert_eq!(world.state.obsolete().count(), usize::from(level == 6));
        assert!(world.state.may_remove(HOST, LAYER));
        world.ok(raise());
        assert!(world.state.may_remove(HOST, LAYER) && !world.state.may_remove(BETA, LAYER));
        world.ok(Command::ObsoleteRemoved {
            removed: vec![LAYER],
        });
        assert!(!world.state.may_remove(HOST, LAYER));
    }
}

#[test]
fn a_recovered_intent_waits_for_the_check_and_the_confirmation() {
    let mut world = with_snapshot(6);
    world.done(Delete, "a");
    recover(&mut world, HOST);
    let seen = Command::VolumeSeen {
        volume: ROOT,
        overlays: vec![1],
        size: Mib(64),
        hold: None,
    };
    let recovered = world.state.clone();
    for steps in [
        [seen.clone(), Command::RestoreConfirm],
        [Command::RestoreConfirm, seen],
    ] {
        world.state = recovered.clone();
        for command in steps {
            assert!(!world.state.may_remove(HOST, LAYER));
            world.ok(command);
        }
        assert!(world.state.may_remove(HOST, LAYER));
    }
}

#[test]
fn a_layer_that_may_hold_data_gets_no_intent() {
    let mut world = with_snapshot(6);
    let report = Report::Failed(fault(FaultCode::VolumeChanged));
    let take = world.snapshot(Take, "b");
    let task = world.ok(take).outcome.task.unwrap();
    world.ok(Command::VmSnapshotObserved {
        vm: WEB,
        task,
        report: report.clone(),
        held: false,
    });
    world.ok(Command::VolumeObserved {
        volume: ROOT,
        report,
    });
    world.done(Delete, "a");
    assert_eq!(world.state.obsolete().next(), None);
}

#[test]
fn only_memory_that_this_cluster_gave_up_is_removed() {
    let mut world = three::world();
    world.ok(raise());
    three::runs(&mut world, WEB, three::on_disks("web", &["root"]));
    let running = world.state.clone();
    let suspend = world.suspend(WEB);
    world.ok(suspend);
    let suspending = world.state.clone();
    world.ok(observed(WEB, 1, VmReport::Ended(VmExit::Suspended)));
    assert!(!world.state.may_remove(HOST, MEMORY));
    let kill = world.kill(WEB);
    world.ok(kill);
    assert!(world.state.may_remove(HOST, MEMORY));
    let killed = std::mem::replace(&mut world.state, suspending.clone());
    world.ok(observed(WEB, 1, died()));
    assert!(
        world.state.awaits_removal(MEMORY),
        "a suspension was interrupted"
    );
    for backup in [running, suspending, killed] {
        world.state = backup;
        recover(&mut world, BETA);
        world.ok(Command::RestoreConfirm);
        assert_eq!(world.vm(WEB).host, BETA);
        assert!(!world.state.may_remove(BETA, MEMORY));
    }
}

#[test]
fn a_recovery_cancels_reverts_and_deletions() {
    for act in [Some(Revert), Some(Delete), None] {
        let mut world = with_snapshot(5);
        let request = match act {
            Some(act) => world.snapshot(act, "a"),
            None => world.vm_delete(WEB),
        };
        let task = world.ok(request).outcome.task.unwrap();
        recover(&mut world, BETA);
        let vm = world.vm(WEB);
        assert_eq!((vm.phase, &vm.snapshots.work), (VmPhase::Stopped, &None));
        assert!(has_failed(&world, task));
    }
    let mut world = three::world();
    let task = world.task();
    world.ok(Command::VolumeDelete { volume: ROOT, task });
    recover(&mut world, BETA);
    assert!(world.state.volume(ROOT).is_none() && has_failed(&world, task));
}
