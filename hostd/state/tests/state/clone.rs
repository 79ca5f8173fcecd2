//! VMs made of other VMs: all of it or nothing, and what is copied stays until that is done.

use crate::common::three::{BETA, GAMMA, NAS};
use crate::common::*;
use api::FaultCode;
use api::ids::*;
use api::tasks::{TaskKind, TaskPhase};
use api::units::Mib;
use api::vms::*;
use api::volumes::{VolumePhase, VolumeUpdate};
use expect_test::{Expect, expect};
use hostd_state::records::vms::changes::VmChange;
use hostd_state::records::vms::snapshots::SnapshotAct::{Delete, Revert, Take};
use hostd_state::{Command, Report, VmReport};
use uuid::Uuid;

const COPY: VolumeId = VolumeId(Uuid::from_u128(90));
const SHARED: VolumeId = VolumeId(Uuid::from_u128(91));

fn asked(text: &str, snapshot: Option<&str>) -> VmClone {
    VmClone {
        new_disk_identities: false,
        name: name(text),
        snapshot: snapshot.map(name),
        host: None,
        pool: None,
        local: false,
    }
}

impl World {
    /// `web` as `DB`, whose disk is [`COPY`].
    fn clone_web(&mut self, spec: VmClone) -> Command {
        Command::VmClone {
            vm: DB,
            of: WEB,
            spec,
            volumes: vec![(COPY, self.task())],
            macs: vec!["52:4c:51:00:00:09".into()],
        }
    }

    fn copied(&mut self, report: Report) {
        self.ok(Command::VolumeObserved {
            volume: COPY,
            report,
        });
    }
}

/// `web`, stopped, with a disk that it writes to, one that it reads, and a NIC.
fn web() -> World {
    let mut world = World::furnished();
    world.volume(SHARED, "library");
    world.volume(ROOT, "root");
    let mut library = disk("library");
    library.read_only = true;
    let spec = VmCreate {
        disks: vec![disk("root"), library],
        nics: vec![nic("lan")],
        uuid: Some(Uuid::from_u128(4711)),
        autostart: true,
        tpm: Some(true),
        ..vm_spec("web", 256)
    };
    world.ok(create(WEB, spec));
    world
}

fn check(said: String, expected: Expect) {
    expected.assert_eq(&said);
}

#[test]
fn a_clone_is_like_its_original_but_for_who_it_is() {
    let mut world = web();
    let clone = world.clone_web(asked("db", None));
    let Command::VmClone { volumes, .. } = &clone else {
        unreachable!()
    };
    let task = volumes[0].1;
    world.ok(clone);
    let (web, db) = (world.vm(WEB).clone(), world.vm(DB).clone());
    assert_eq!((db.phase, db.generation), (VmPhase::Stopped, 0));
    assert_eq!((db.memory, db.autostart, db.tpm), (Mib(256), true, true));
    assert_eq!(db.boot, web.boot);
    assert_eq!((web.uuid(), db.uuid()), (Uuid::from_u128(4711), DB.0));
    assert_eq!(db.nics[0].mac, "52:4c:51:00:00:09");
    assert_eq!(db.nics[0].network, LAN);
    let volumes: Vec<_> = db
        .disks
        .iter()
        .map(|it| (it.volume, it.read_only))
        .collect();
    assert_eq!(volumes, [(COPY, false), (SHARED, true)]);

    let copy = world.state.volume(COPY).unwrap();
    assert_eq!((copy.name.as_str(), copy.size), ("db-disk0", Mib(64)));
    assert_eq!(copy.phase, VolumePhase::Creating);
    let early = world.start(DB);
    check(
        world.refused(early),
        expect![
            "not_ready: volume `db-disk0` is still being created | wait for the task to finish"
        ],
    );
    world.copied(Report::Ready);
    assert_eq!(world.state.task(task).unwrap().phase, TaskPhase::Succeeded);
    for vm in [WEB, DB] {
        let start = world.start(vm);
        world.ok(start);
    }
}

#[test]
fn a_vm_that_is_cloned_as_it_is_stays_as_it_is() {
    let mut world = web();
    let clone = world.clone_web(asked("db", None));
    world.ok(clone);
    let task = world.task();
    let grow = Command::VolumeGrow {
        volume: ROOT,
        task,
        update: VolumeUpdate {
            revision: None,
            size: Mib(128),
            name: None,
            accept_incomplete: false,
        },
    };
    let remove = Command::VmPlug {
        vm: WEB,
        task,
        change: VmChange::RemoveDisk {
            volume: by_name("root"),
            force: false,
        },
    };
    let no_disks = VmUpdate {
        disks: Some(vec![]),
        ..VmUpdate::default()
    };
    let commands = [
        world.start(WEB),
        world.vm_delete(WEB),
        Command::VmMove {
            vm: WEB,
            host: HOST,
            spec: VmMove {
                host: None,
                pool: None,
                drop_snapshots: false,
            },
        },
        world.snapshot(Take, "a"),
        grow,
        remove,
        update(WEB, no_disks),
    ];
    let why = "wrong_phase: VM `web` is being cloned: volume `root` is being copied to `db-disk0` | wait for the copy to finish";
    for command in commands {
        assert_eq!(world.refused(command), why);
    }
    let can = hostd_state::rules::can::all(&world.state, world.vm(WEB));
    let not: Vec<_> = can.iter().filter(|can| can.why_not.is_some()).collect();
    let not: Vec<_> = not.iter().map(|can| can.action.as_str()).collect();
    expect!["start stop suspend kill reboot move snapshot delete migrate"]
        .assert_eq(&not.join(" "));

    // Who starts by itself waits; its host does not launch it before that is over.
    world.ok(Command::HostBooted {
        host: HOST,
        boot_id: "boot-2".into(),
    });
    assert_eq!(world.vm(WEB).phase, VmPhase::Starting);
    assert!(world.state.unread(world.vm(WEB)).is_err());
    assert_eq!(world.vm(DB).phase, VmPhase::Stopped, "it is not whole");
    world.copied(Report::Ready);
    assert!(world.state.unread(world.vm(WEB)).is_ok());
}

#[test]
fn a_snapshot_stays_until_its_copies_are_made_and_its_vm_goes_on() {
    let mut world = web();
    for text in ["a", "b", "c"] {
        world.done(Take, text);
    }
    let start = world.start(WEB);
    world.ok(start);
    world.ok(observed(WEB, 1, VmReport::Running));
    let clone = world.clone_web(asked("db", None));
    check(
        world.refused(clone),
        expect!["wrong_phase: VM `web` is running | clone from a snapshot, or stop the VM first"],
    );
    let clone = world.clone_web(asked("db", Some("x")));
    check(
        world.refused(clone),
        expect!["not_found: there is no snapshot `x` | check the name or ID"],
    );
    let clone = world.clone_web(asked("db", Some("b")));
    world.ok(clone);
    let original = world.state.volume(COPY).unwrap().original.unwrap();
    assert_eq!((original.volume, original.file), (ROOT, 1));
    let variables = original.variables.unwrap();
    assert_eq!((variables.of, variables.to), (WEB, DB));
    assert_eq!(variables.snapshot, Some(2));

    world.done(Take, "d");
    let kill = world.kill(WEB);
    world.ok(kill);
    world.ok(observed(WEB, 1, VmReport::Ended(VmExit::Stopped)));
    for needed in ["a", "b"] {
        let delete = world.snapshot(Delete, needed);
        let refused = world.refused(delete);
        let why = format!(
            "in_use: volume `root` is being copied to `db-disk0`, which needs snapshot `{needed}` | wait for the copy to finish"
        );
        assert_eq!(refused, why);
    }
    world.done(Delete, "c");
    world.done(Revert, "d");
    let start = world.start(WEB);
    world.ok(start);
    world.ok(observed(WEB, 2, VmReport::Running));
    world.copied(Report::Ready);
    assert!(world.state.volume(COPY).unwrap().original.is_none());
    let kill = world.kill(WEB);
    world.ok(kill);
    world.ok(observed(WEB, 2, VmReport::Ended(VmExit::Stopped)));
    world.done(Delete, "b");

    // One that came with another disk than the VM has now is not cloned, as it is not gone back to.
    world.volume(VolumeId(Uuid::from_u128(92)), "more");
    let task = world.task();
    world.ok(Command::VmPlug {
        vm: WEB,
        task,
        change: VmChange::AddDisk(disk("more")),
    });
    let delete = world.vm_delete(DB);
    world.ok(delete);
    world.ok(Command::VmRemoved { vm: DB });
    let clone = world.clone_web(asked("cache", Some("a")));
    check(
        world.refused(clone),
        expect![
            "wrong_phase: VM `web` has different disks than when snapshot `a` was taken | detach the disks added since then, after deleting any snapshots that include them"
        ],
    );
}

#[test]
fn a_copy_that_fails_is_told_by_the_vm_which_can_be_deleted() {
    for original_is_lost in [false, true] {
        let mut world = web();
        let clone = world.clone_web(asked("db", None));
        world.ok(clone);
        let task = world.state.volume(COPY).unwrap().task.unwrap();
        let failed = Report::Failed(fault(FaultCode::NoSpace));
        match original_is_lost {
            false => world.copied(failed),
            true => drop(world.ok(Command::VolumeObserved {
                volume: ROOT,
                report: failed,
            })),
        }
        let ended = &world.state.task(task).unwrap().phase;
        assert!(matches!(ended, TaskPhase::Failed { .. }), "{ended:?}");
        let why = world.vm(DB).condition.clone().unwrap();
        let why = format!("{}: {} | {}", why.code, why.cause, why.next);
        let cause = match original_is_lost {
            false => "it did not work",
            true => "source volume `root` is no longer in the state that was being copied",
        };
        assert_eq!(
            why,
            format!(
                "clone_failed: volume `db-disk0` could not be copied: {cause} | delete this VM and its volumes, then clone the source VM again"
            )
        );
        let start = world.start(DB);
        check(
            world.refused(start),
            expect!["not_ready: volume `db-disk0` is failed | detach or replace the disk"],
        );
        if !original_is_lost {
            let start = world.start(WEB);
            world.ok(start);
        }
        let delete = world.vm_delete(DB);
        world.ok(delete);
        world.ok(Command::VmRemoved { vm: DB });
        let task = world.task();
        world.ok(Command::VolumeDelete { volume: COPY, task });
    }
}

#[test]
fn what_speaks_against_it_leaves_nothing() {
    let mut world = web();
    let taken = world.clone_web(asked("web", None));
    check(
        world.refused(taken),
        expect![
            "exists: VM `web` already exists | choose another name; names are compared ignoring case"
        ],
    );
    world.volume(VolumeId(Uuid::from_u128(92)), "db-disk0");
    let taken = world.clone_web(asked("db", None));
    check(
        world.refused(taken),
        expect![
            "exists: volume `db-disk0` already exists | choose another name; names are compared ignoring case"
        ],
    );
    let Command::VmClone {
        vm,
        of,
        spec: _,
        macs,
        ..
    } = world.clone_web(asked("db", None))
    else {
        unreachable!()
    };
    // It has got another disk since its disks were counted.
    let few = Command::VmClone {
        vm,
        of,
        spec: asked("cache", None),
        volumes: vec![],
        macs,
    };
    check(
        world.refused(few),
        expect![
            "wrong_phase: a disk was attached to VM `web` during the request | retry the clone"
        ],
    );
    let elsewhere = VmClone {
        host: Some(by_name("beta")),
        ..asked("cache", None)
    };
    world.joined(BETA, "beta");
    let bound = world.clone_web(elsewhere);
    check(
        world.refused(bound),
        expect![
            "in_use: VM `web` is bound to host `alpha`, which has volume `root` | only a VM whose volumes are all in shared pools can run on other hosts"
        ],
    );
}

#[test]
fn a_copy_in_a_shared_pool_is_made_by_whoever_is_there() {
    let mut world = three::world();
    let spec = three::on_disks("web", &["root"]);
    world.ok(create(WEB, spec));
    let spec = VmClone {
        host: Some(by_name("beta")),
        ..asked("db", None)
    };
    let clone = world.clone_web(spec);
    world.ok(clone);
    assert_eq!(world.vm(DB).host, BETA);
    let copy = |world: &World| {
        let copy = world.state.volume(COPY).unwrap();
        (copy.pool, copy.host, copy.phase)
    };
    assert_eq!(copy(&world), (Some(NAS), BETA, VolumePhase::Creating));
    world.ok(Command::HostSilent { host: BETA });
    let (_, host, phase) = copy(&world);
    assert!([HOST, GAMMA].contains(&host) && phase == VolumePhase::Creating);
    // Its VM is given up with its host; what is copied is free again when it is copied.
    world.ok(Command::HostRemove {
        host: BETA,
        force: true,
    });
    world.copied(Report::Ready);
    let start = world.start(WEB);
    world.ok(start);
}

#[test]
fn a_copy_into_a_shared_pool_fails_when_the_host_of_its_source_is_removed() {
    for is_running in [false, true] {
        let mut world = three::world();
        world.ok(raise());
        let source = three::on_disks("web", &["data"]);
        if is_running {
            three::runs(&mut world, WEB, source);
        } else {
            world.ok(create(WEB, source));
        }
        let clone = world.clone_web(VmClone {
            pool: Some(by_name("nas")),
            ..asked("db", None)
        });
        world.ok(clone);
        let task = world.state.volume(COPY).unwrap().task.unwrap();
        world.ok(Command::HostSilent { host: HOST });
        world.ok(Command::HostRemove {
            host: HOST,
            force: true,
        });
        // A late report does not make the partial copy usable.
        world.copied(Report::Ready);
        assert_eq!(world.state.volume(COPY).unwrap().phase, VolumePhase::Failed);
        let phase = &world.state.task(task).unwrap().phase;
        assert!(matches!(phase, TaskPhase::Failed { .. }), "{phase:?}");
        let clone = world.vm(DB);
        if is_running {
            assert_eq!(clone.phase, VmPhase::Deleting);
        } else {
            assert_eq!(
                clone.condition.as_ref().unwrap().code,
                FaultCode::CloneFailed
            );
        }
    }
}

fn clone_job() -> (World, TaskId) {
    let mut world = web();
    world.ok(raise());
    let clone = world.clone_web(asked("db", None));
    world.ok(clone);
    let task = world.newest_task(TaskKind::VmClone);
    (world, task)
}

#[test]
fn a_clone_task_has_the_progress_and_the_error_of_its_children() {
    let (mut world, task) = clone_job();
    let stored = hostd_state::apply::snapshot::encode(&world.state).unwrap();
    world.state = hostd_state::apply::snapshot::decode(&stored).unwrap();
    world.copied(Report::Progress(api::units::Percent(40)));
    assert_eq!(world.state.task(task).unwrap().progress.0, 40);
    let child = world.child_tasks(task)[0];
    let refusal = world.refused(Command::TaskCancel { task: child });
    assert!(refusal.contains(&task.to_string()), "{refusal}");
    world.copied(Report::Failed(fault(FaultCode::NoSpace)));
    assert_eq!(world.task_error(task), world.task_error(child));
}

#[test]
fn a_cancelled_clone_task_deletes_the_clone_after_its_copy() {
    let (mut world, task) = clone_job();
    world.ok(Command::TaskCancel { task });
    assert!(world.state.unread(world.vm(WEB)).is_err());
    world.copied(Report::Ready);
    world.assert_cancelled(task);
    world.ok(Command::VmRemoved { vm: DB });
    let phases = [COPY, ROOT, SHARED].map(|id| world.state.volume(id).unwrap().phase);
    assert_eq!(
        phases,
        [
            VolumePhase::Deleting,
            VolumePhase::Ready,
            VolumePhase::Ready
        ]
    );
}

#[test]
fn a_clone_task_keeps_a_vm_that_has_other_disks() {
    for cancels_first in [false, true] {
        let (mut world, task) = clone_job();
        if cancels_first {
            world.ok(Command::TaskCancel { task });
        }
        world.volume(VolumeId(Uuid::from_u128(92)), "ledger");
        let disks = Some(vec![disk("ledger")]);
        world.ok(update(
            DB,
            VmUpdate {
                disks,
                ..VmUpdate::default()
            },
        ));
        if !cancels_first {
            world.assert_too_late(task);
        }
        world.copied(Report::Ready);
        assert_eq!(world.vm(DB).phase, VmPhase::Stopped);
    }
}

#[test]
fn a_clone_task_cannot_be_cancelled_after_a_recovery() {
    let (mut world, task) = clone_job();
    let meta = hostd_state::Meta::host(world.at);
    world.state.found(HOST, &meta).unwrap();
    world.assert_too_late(task);
}
