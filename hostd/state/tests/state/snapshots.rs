//! Snapshots of VMs: a tree, of which each volume has its own files.

use crate::common::*;
use api::ids::*;
use api::snapshots::SnapshotState;
use api::tasks::TaskPhase;
use api::units::Mib;
use api::vms::*;
use api::volumes::VolumeUpdate;
use api::{ErrorCode, FaultCode};
use expect_test::expect;
use hostd_state::records::access::Restrictions;
use hostd_state::records::vms::changes::VmChange;
use hostd_state::records::vms::snapshots::SnapshotAct::{self, Delete, Revert, Take};
use hostd_state::{Command, Meta, Report, VmReport};

impl World {
    pub fn snapshot(&mut self, act: SnapshotAct, text: &str) -> Command {
        Command::VmSnapshot {
            vm: WEB,
            task: self.task(),
            act,
            name: name(text),
            memory: false,
            skip_freeze: false,
        }
    }

    /// Asked for, and reported by its host.
    fn with(&mut self, act: SnapshotAct, text: &str, report: Report) -> TaskPhase {
        let asked = self.snapshot(act, text);
        let task = self.ok(asked).outcome.task.unwrap();
        let told = Command::VmSnapshotObserved {
            vm: WEB,
            task,
            report,
            held: true,
        };
        self.ok(told.clone());
        // Told twice is told once.
        self.ok(told);
        self.state.task(task).unwrap().phase.clone()
    }

    pub fn done(&mut self, act: SnapshotAct, text: &str) {
        assert_eq!(self.with(act, text, Report::Ready), TaskPhase::Succeeded);
    }

    /// Takes a snapshot with the memory of the running VM, and lets the VM resume.
    pub fn take_with_memory(&mut self, text: &str) {
        let mut take = self.snapshot(Take, text);
        if let Command::VmSnapshot { memory, .. } = &mut take {
            *memory = true;
        }
        let task = self.ok(take).outcome.task.unwrap();
        let suspended = VmReport::Ended(VmExit::Suspended);
        self.ok(observed(WEB, self.vm(WEB).generation, suspended));
        self.ok(Command::VmSnapshotObserved {
            vm: WEB,
            task,
            report: Report::Ready,
            held: false,
        });
        self.ok(observed(WEB, self.vm(WEB).generation, VmReport::Running));
    }

    /// The files that the disk consists of.
    fn chain(&self) -> Vec<u32> {
        let files = &self.state.volume(ROOT).unwrap().files;
        files.chain(files.head())
    }

    /// Each snapshot, the one that it came of, and the file that it has.
    fn tree(&self) -> String {
        let taken = &self.vm(WEB).snapshots.taken;
        let leaf = taken.iter().map(|it| {
            let parent = it.parent.as_ref().map_or("-", |name| name.as_str());
            format!("{}<{parent}:{}", it.name, it.disks[0].file)
        });
        leaf.collect::<Vec<_>>().join(" ")
    }
}

/// `web`, stopped, with a disk.
fn web() -> World {
    let mut world = World::furnished();
    world.volume(ROOT, "root");
    let spec = VmCreate {
        disks: vec![disk("root")],
        ..vm_spec("web", 256)
    };
    world.ok(create(WEB, spec));
    world
}

#[test]
fn snapshots_are_a_tree_and_their_files_too() {
    let mut world = web();
    world.done(Take, "a");
    world.done(Take, "b");
    assert_eq!(
        (world.tree(), world.chain()),
        ("a<-:0 b<a:1".into(), vec![2, 1, 0])
    );
    // Back: what came after `b` is gone, `b` itself stays.
    world.done(Revert, "a");
    assert_eq!(world.chain(), [3, 0]);
    world.done(Take, "c");
    assert_eq!(
        (world.tree(), world.chain()),
        ("a<-:0 b<a:1 c<a:3".into(), vec![4, 3, 0])
    );
    let shown = world.state.vm_view(world.vm(WEB)).snapshots;
    let current: Vec<_> = shown.iter().filter(|it| it.current).collect();
    assert_eq!(current.len(), 1);
    assert_eq!(current[0].name, name("c"));

    let both = world.snapshot(Delete, "a");
    let refused = world.refused(both);
    expect!["in_use: several branches of the snapshot tree depend on snapshot `a` | delete its descendants until only one branch remains"]
        .assert_eq(&refused);
    world.done(Delete, "b");
    // Now only `c` rests on it, whose file is merged into `a`'s.
    world.done(Delete, "a");
    assert_eq!((world.tree(), world.chain()), ("c<-:0".into(), vec![4, 0]));
    world.done(Revert, "c");
    world.done(Delete, "c");
    assert_eq!((world.tree(), world.chain()), (String::new(), vec![0]));
    assert_eq!(world.vm(WEB).snapshots.reverts, 2);
    let delete = world.vm_delete(WEB);
    world.ok(delete);
}

#[test]
fn until_it_is_done_nothing_has_changed_and_a_failure_changes_nothing() {
    let mut world = web();
    let before = world.state.volume(ROOT).unwrap().files.clone();
    let take = world.snapshot(Take, "a");
    world.ok(take);
    assert_eq!(world.state.volume(ROOT).unwrap().files, before);
    assert_eq!(world.tree(), "");
    let again = world.snapshot(Take, "b");
    let refused = world.refused(again);
    expect!["wrong_phase: VM `web` has an operation in progress on snapshot `a` | wait for the task to finish"]
        .assert_eq(&refused);
    // It is to come up all the same, and waits.
    let start = world.start(WEB);
    world.ok(start);

    let mut world = web();
    let failed = world.with(Take, "a", Report::Failed(fault(FaultCode::NoSpace)));
    assert!(matches!(failed, TaskPhase::Failed { .. }));
    assert_eq!((world.tree(), world.chain()), (String::new(), vec![0]));
    // What may be there of the first attempt is nobody's.
    assert!(world.state.volume(ROOT).unwrap().files.is_over(1));
    world.done(Take, "a");
    assert_eq!(world.chain(), [2, 0]);
}

/// The count invalidates changed-block tracking, which cannot see a block volume being reverted.
#[test]
fn a_failed_revert_is_counted_from_level_3() {
    let mut world = web();
    world.done(Take, "a");
    world.with(Revert, "a", Report::Failed(fault(FaultCode::NoSpace)));
    assert_eq!(world.vm(WEB).snapshots.reverts, 0);
    world.ok(raise());
    world.with(Revert, "a", Report::Failed(fault(FaultCode::NoSpace)));
    assert_eq!(world.vm(WEB).snapshots.reverts, 1);
}

#[test]
fn a_snapshot_that_is_half_deleted_can_only_be_deleted() {
    let mut world = web();
    world.done(Take, "a");
    world.with(Delete, "a", Report::Failed(fault(FaultCode::NoSpace)));
    assert_eq!(world.chain(), [1, 0]);
    let revert = world.snapshot(Revert, "a");
    let refused = world.refused(revert);
    expect!["wrong_phase: snapshot `a` is partially deleted | finish deleting the snapshot, and choose another snapshot"]
        .assert_eq(&refused);
    world.done(Take, "b");
    world.done(Delete, "a");
    assert_eq!((world.tree(), world.chain()), ("b<-:0".into(), vec![2, 0]));
}

#[test]
fn what_snapshots_need_stays() {
    let mut world = web();
    world.done(Take, "a");
    let delete = world.vm_delete(WEB);
    let refused = world.refused(delete);
    expect!["in_use: VM `web` has snapshots | delete the VM's snapshots first"].assert_eq(&refused);
    let task = world.task();
    let refused = world.refused(Command::VmPlug {
        vm: WEB,
        task,
        change: VmChange::RemoveDisk {
            volume: by_name("root"),
            force: false,
        },
    });
    expect![
        "in_use: snapshot `a` of VM `web` includes that disk | delete the VM's snapshots first"
    ]
    .assert_eq(&refused);
    let read_only = DiskSpec {
        read_only: true,
        ..disk("root")
    };
    for disks in [vec![], vec![read_only]] {
        let update_disks = VmUpdate {
            disks: Some(disks),
            ..VmUpdate::default()
        };
        assert!(
            world
                .refused(update(WEB, update_disks))
                .starts_with("in_use")
        );
    }
    let task = world.task();
    let refused = world.refused(Command::VolumeGrow {
        volume: ROOT,
        task,
        update: VolumeUpdate {
            revision: None,
            size: Mib(128),
            name: None,
            accept_incomplete: false,
        },
    });
    expect!["in_use: volume `root` has snapshots and cannot be resized | delete the VM's snapshots first"]
        .assert_eq(&refused);

    // A disk that came later has no state to go back to.
    world.volume(VolumeId(uuid::Uuid::from_u128(80)), "data");
    let more = VmUpdate {
        disks: Some(vec![disk("root"), disk("data")]),
        ..VmUpdate::default()
    };
    world.ok(update(WEB, more));
    let revert = world.snapshot(Revert, "a");
    assert!(world.refused(revert).contains("has different disks"));
    let missing = world.snapshot(Revert, "z");
    assert!(world.refused(missing).starts_with("not_found"));
    let twice = world.snapshot(Take, "a");
    assert!(world.refused(twice).starts_with("exists"));
}

#[test]
fn a_chain_is_no_longer_than_a_vm_process_can_open() {
    let mut world = web();
    for number in 0..14 {
        world.done(Take, &format!("s{number}"));
    }
    assert_eq!(world.chain().len(), 15);
    let take = world.snapshot(Take, "more");
    assert!(world.refused(take).starts_with("exhausted"));
    world.done(Revert, "s13");
    world.done(Delete, "s3");
    world.done(Take, "more");
    assert_eq!(world.chain().len(), 15);
}

#[test]
fn a_running_vm_goes_on_and_only_a_stopped_one_goes_back() {
    let mut world = web();
    world.done(Take, "a");
    let start = world.start(WEB);
    world.ok(start);
    let early = world.snapshot(Take, "b");
    assert!(world.refused(early).starts_with("wrong_phase"));
    world.ok(observed(WEB, 1, VmReport::Running));
    for act in [Revert, Delete] {
        let asked = world.snapshot(act, "a");
        let refused = world.refused(asked);
        expect!["wrong_phase: VM `web` is running | stop the VM first"].assert_eq(&refused);
    }
    world.done(Take, "b");
    assert_eq!(world.chain(), [2, 1, 0]);
    let states: Vec<_> = world
        .vm(WEB)
        .snapshots
        .taken
        .iter()
        .map(|it| it.state)
        .collect();
    assert_eq!(
        states,
        [SnapshotState::Off, SnapshotState::FilesystemConsistent]
    );

    // Its process ends before its host has told that it went on in a new file: what is in that file is the disk all the same.
    let take = world.snapshot(Take, "c");
    let task = world.ok(take).outcome.task.unwrap();
    world.ok(observed(WEB, 1, died()));
    let told = |report| Command::VmSnapshotObserved {
        vm: WEB,
        task,
        report,
        held: false,
    };
    world.ok(told(Report::Ready));
    assert_eq!(world.chain(), [3, 2, 1, 0]);
}

#[test]
fn who_goes_back_to_a_state_with_memory_is_the_machine_that_it_was() {
    let mut world = web();
    world.ok(raise());
    let start = world.start(WEB);
    world.ok(start);
    world.ok(observed(WEB, 1, VmReport::Running));
    let mut take = world.snapshot(Take, "warm");
    if let Command::VmSnapshot { memory, .. } = &mut take {
        *memory = true;
    }
    let task = world.ok(take).outcome.task.unwrap();
    world.ok(observed(WEB, 1, VmReport::Ended(VmExit::Suspended)));
    let told = |task| Command::VmSnapshotObserved {
        vm: WEB,
        task,
        report: Report::Ready,
        held: false,
    };
    world.ok(told(task));
    let stop = world.kill(WEB);
    world.ok(stop);
    let generation = world.vm(WEB).generation;
    world.ok(observed(WEB, generation, VmReport::Ended(VmExit::Stopped)));

    let other = |disks| VmUpdate {
        memory: Some(Mib(128)),
        vcpus: Some(2),
        display: Some(true),
        tpm: Some(true),
        name: Some(name("www")),
        disks,
        ..VmUpdate::default()
    };
    world.volume(VolumeId(uuid::Uuid::from_u128(0x77)), "data");
    world.ok(update(
        WEB,
        other(Some(vec![disk("root"), read_only("data")])),
    ));
    let revert = world.snapshot(Revert, "warm");
    expect!["wrong_phase: VM `www` has different disks, or a different disk order, than when memory snapshot `warm` was taken | restore the earlier configuration, or clone the snapshot and boot the clone"]
        .assert_eq(&world.refused(revert));
    world.ok(update(WEB, other(Some(vec![disk("root")]))));

    let revert = world.snapshot(Revert, "warm");
    let task = world.ok(revert).outcome.task.unwrap();
    assert_eq!(world.vm(WEB).memory, Mib(128), "nothing has changed yet");
    let start = world.start(WEB);
    expect![
        "not_ready: VM `www` is being reverted to a snapshot | wait for the snapshot task to finish"
    ]
    .assert_eq(&world.refused(start));
    world.ok(told(task));
    let vm = world.vm(WEB);
    assert_eq!(vm.phase, VmPhase::Suspended);
    assert_eq!((vm.memory, vm.vcpus), (Mib(256), 1));
    assert_eq!((vm.display, vm.tpm), (false, false));
    assert_eq!(vm.name.as_str(), "www", "it is called what it is called");
    let start = world.start(WEB);
    world.ok(start);
}

#[test]
fn a_restricted_caller_cannot_regain_huge_pages_by_reverting() {
    let set_pages = |huge_pages| {
        let change = VmUpdate {
            backing: Some(api::backing::Backing {
                cpus: None,
                huge_pages,
            }),
            ..VmUpdate::default()
        };
        update(WEB, change)
    };
    let mut world = web();
    world.ok(set_pages(Some(api::backing::HugePages::Mib2)));
    world.ok(raise());
    let start = world.start(WEB);
    world.ok(start);
    world.ok(observed(WEB, 1, VmReport::Running));
    let mut take = world.snapshot(Take, "warm");
    if let Command::VmSnapshot { memory, .. } = &mut take {
        *memory = true;
    }
    let task = world.ok(take).outcome.task.unwrap();
    world.ok(observed(WEB, 1, VmReport::Ended(VmExit::Suspended)));
    world.ok(Command::VmSnapshotObserved {
        vm: WEB,
        task,
        report: Report::Ready,
        held: false,
    });
    let stop = world.kill(WEB);
    world.ok(stop);
    let generation = world.vm(WEB).generation;
    world.ok(observed(WEB, generation, VmReport::Ended(VmExit::Stopped)));
    world.ok(set_pages(None));

    let revert = world.snapshot(Revert, "warm");
    let meta = Meta {
        restrictions: Restrictions {
            no_host_resources: true,
            ..Restrictions::default()
        },
        ..Meta::host(world.at)
    };
    let refused = world.apply_with(meta, revert.clone()).unwrap_err();
    assert_eq!(refused.code, ErrorCode::Forbidden);
    world.ok(revert);
}

fn read_only(text: &str) -> DiskSpec {
    DiskSpec {
        read_only: true,
        ..disk(text)
    }
}

#[test]
fn a_memory_revert_restores_the_hot_add_minimum() {
    for (level, later, expected) in [(5, 512, 512), (6, 512, 256), (6, 128, 256)] {
        let mut world = World::with_web();
        world.ok(Command::LevelRaise { level });
        for memory in [256, later] {
            let sizes = VmUpdate {
                memory: Some(Mib(memory)),
                memory_max: Some(Mib(1024)),
                ..VmUpdate::default()
            };
            world.ok(update(WEB, sizes));
            let start = world.start(WEB);
            world.ok(start);
            world.ok(observed(WEB, world.vm(WEB).generation, VmReport::Running));
            if memory == 256 {
                world.take_with_memory("small");
            }
            let ended = VmReport::Ended(VmExit::GuestPowerOff);
            world.ok(observed(WEB, world.vm(WEB).generation, ended));
        }
        world.done(Revert, "small");
        assert_eq!(world.vm(WEB).memory_least, Some(Mib(expected)));
    }
}
