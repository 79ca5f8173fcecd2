//! What may be done to a VM in which phase, and that the API shows the same.

use crate::common::*;
use api::ids::TaskId;
use api::units::{Mib, Millis};
use api::vms::{VmClone, VmExit, VmUpdate};
use expect_test::{Expect, expect};
use hostd_state::records::vms::snapshots::SnapshotAct;
use hostd_state::{Command, VmReport};
use uuid::Uuid;

#[test]
fn what_may_not_be_done_in_which_phase() {
    let mut world = World::with_web();
    let task = TaskId(Uuid::from_u128(7777));
    let deadline = Millis(u64::MAX);
    let verbs: [fn(TaskId, Millis) -> Command; 9] = [
        |task, _| Command::VmStart {
            vm: WEB,
            task,
            from_reserve: false,
        },
        |task, deadline| Command::VmStop {
            vm: WEB,
            task,
            deadline,
        },
        |task, _| Command::VmSuspend { vm: WEB, task },
        |task, _| Command::VmKill { vm: WEB, task },
        |task, deadline| Command::VmReboot {
            vm: WEB,
            task,
            deadline,
        },
        |task, _| Command::VmDelete { vm: WEB, task },
        |_, _| {
            update(
                WEB,
                VmUpdate {
                    memory: Some(Mib(64)),
                    ..VmUpdate::default()
                },
            )
        },
        |task, _| Command::VmSnapshot {
            vm: WEB,
            task,
            act: SnapshotAct::Take,
            name: "before".parse().unwrap(),
            memory: false,
            skip_freeze: false,
        },
        |_, _| Command::VmClone {
            vm: DB,
            of: WEB,
            spec: VmClone {
                new_disk_identities: false,
                name: "db".parse().unwrap(),
                snapshot: None,
                host: None,
                pool: None,
                local: false,
            },
            volumes: vec![],
            macs: vec![],
        },
    ];
    let check = |world: &World, expected: Expect| {
        let mut lines = String::new();
        for verb in verbs {
            let mut copy = world.state.clone();
            let command = verb(task, deadline);
            let answer = copy.apply(copy.revision() + 1, &Default::default(), &command);
            let line = answer.map_or_else(|r| format!("{r} | {}", r.hint), |_| "ok".into());
            lines.push_str(&line);
            lines.push('\n');
        }
        // What the API shows as possible is what is possible.
        let can = hostd_state::rules::can::all(&world.state, world.vm(WEB));
        // Whether it may move is up to its storage too: see `pools.rs` and `migration.rs`.
        let can = can
            .iter()
            .filter(|c| c.action != "move" && c.action != "migrate");
        let shown: Vec<bool> = can.map(|c| c.why_not.is_none()).collect();
        let mut done: Vec<bool> = lines.lines().map(|line| line == "ok").collect();
        done.swap(5, 6);
        done.swap(6, 7);
        done.swap(7, 8);
        assert_eq!(shown, done);
        expected.assert_eq(&lines);
    };
    check(
        &world,
        expect![[r#"
            ok
            VM `web` is stopped | start the VM first
            VM `web` is stopped | start the VM first
            VM `web` is stopped | start the VM first
            VM `web` is stopped | start the VM first
            ok
            ok
            ok
            ok
        "#]],
    );
    let start = world.start(WEB);
    world.ok(start);
    check(
        &world,
        expect![[r#"
            VM `web` is starting | wait until the VM has stopped, then start it
            ok
            VM `web` is starting | wait until the VM is running
            ok
            VM `web` is starting | wait until the VM is running
            VM `web` is starting | stop the VM first
            VM `web` is starting | stop the VM first
            VM `web` is starting | wait until the VM is running or stopped
            VM `web` is starting | clone from a snapshot, or stop the VM first
        "#]],
    );
    world.ok(observed(WEB, 1, VmReport::Running));
    check(
        &world,
        expect![[r#"
            VM `web` is running | wait until the VM has stopped, then start it
            ok
            ok
            ok
            ok
            VM `web` is running | stop the VM first
            VM `web` is running | stop the VM first
            ok
            VM `web` is running | clone from a snapshot, or stop the VM first
        "#]],
    );
    let stop = world.stop(WEB);
    world.ok(stop);
    check(
        &world,
        expect![[r#"
            VM `web` is stopping | wait until the VM has stopped, then start it
            VM `web` is already stopping | wait, or power off the VM
            VM `web` is stopping | wait until the VM is running
            ok
            VM `web` is stopping | wait until the VM is running
            VM `web` is stopping | stop the VM first
            VM `web` is stopping | stop the VM first
            VM `web` is stopping | wait until the VM is running or stopped
            VM `web` is stopping | clone from a snapshot, or stop the VM first
        "#]],
    );
    let kill = world.kill(WEB);
    world.ok(kill);
    check(
        &world,
        expect![[r#"
            VM `web` is stopping | wait until the VM has stopped, then start it
            VM `web` is already stopping | wait, or power off the VM
            VM `web` is stopping | wait until the VM is running
            VM `web` is already being powered off | wait for the task to finish
            VM `web` is stopping | wait until the VM is running
            VM `web` is stopping | stop the VM first
            VM `web` is stopping | stop the VM first
            VM `web` is stopping | wait until the VM is running or stopped
            VM `web` is stopping | clone from a snapshot, or stop the VM first
        "#]],
    );
    world.ok(observed(WEB, 1, VmReport::Ended(VmExit::Stopped)));
    let start = world.start(WEB);
    world.ok(start);
    world.ok(observed(WEB, 2, VmReport::Running));
    let suspend = world.suspend(WEB);
    world.ok(suspend);
    check(
        &world,
        expect![[r#"
            VM `web` is being suspended | wait for the task to finish
            VM `web` is being suspended | wait for the task to finish
            VM `web` is being suspended | wait for the task to finish
            ok
            VM `web` is being suspended | wait for the task to finish
            VM `web` is being suspended | wait for the task to finish
            VM `web` is being suspended | wait for the task to finish
            VM `web` is being suspended | wait for the task to finish
            VM `web` is being suspended | clone from a snapshot, or stop the VM first
        "#]],
    );
    world.ok(observed(WEB, 2, VmReport::Ended(VmExit::Suspended)));
    check(
        &world,
        expect![[r#"
            ok
            VM `web` is suspended | resume the VM first, or power it off to discard its saved state
            VM `web` is suspended | resume the VM first, or power it off to discard its saved state
            ok
            VM `web` is suspended | resume the VM first, or power it off to discard its saved state
            VM `web` is suspended | resume the VM first, or power it off to discard its saved state
            VM `web` is suspended | resume the VM first, or power it off to discard its saved state
            ok
            VM `web` is suspended | clone from a snapshot, or stop the VM first
        "#]],
    );
    let kill = world.kill(WEB);
    world.ok(kill);
    let delete = world.vm_delete(WEB);
    world.ok(delete);
    check(
        &world,
        expect![[r#"
            VM `web` is being deleted | wait until the VM has stopped, then start it
            VM `web` is being deleted | start the VM first
            VM `web` is being deleted | start the VM first
            VM `web` is being deleted | start the VM first
            VM `web` is being deleted | start the VM first
            VM `web` is being deleted | stop the VM first
            VM `web` is being deleted | stop the VM first
            VM `web` is being deleted | wait until the VM is running or stopped
            VM `web` is being deleted | clone from a snapshot, or stop the VM first
        "#]],
    );
}
