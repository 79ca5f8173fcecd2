//! Memory and vCPUs of a VM that runs: within what it was started for, and what its host has.

use crate::common::*;
use api::FaultCode;
use api::ids::TaskId;
use api::tasks::TaskPhase;
use api::units::Mib;
use api::vms::{VmCreate, VmExit, VmUpdate};
use expect_test::expect;
use hostd_state::records::vms::changes::VmChange;
use hostd_state::{Command, VmReport};

fn spec() -> VmCreate {
    VmCreate {
        memory_max: Some(Mib(1024)),
        vcpus_max: Some(4),
        ..vm_spec("web", 256)
    }
}

struct Growing(World);

impl Growing {
    fn running() -> Self {
        let mut world = World::furnished();
        world.ok(create(WEB, spec()));
        let start = world.start(WEB);
        world.ok(start);
        world.ok(observed(WEB, 1, VmReport::Running));
        Self(world)
    }

    fn change(&mut self, change: VmChange) -> Command {
        let (vm, task) = (WEB, self.0.task());
        Command::VmPlug { vm, task, change }
    }

    /// Asks, and is not refused.
    fn ask(&mut self, change: VmChange) -> TaskId {
        let command = self.change(change);
        let Command::VmPlug { task, .. } = command else {
            unreachable!("it is that");
        };
        self.0.ok(command);
        task
    }

    fn refused(&mut self, change: VmChange) -> String {
        let command = self.change(change);
        self.0.refused(command)
    }

    fn told(&mut self, task: TaskId, silent: bool) {
        let vm = WEB;
        let generation = self.0.vm(vm).generation;
        let fault = silent.then(|| fault(FaultCode::GuestSilent));
        self.0.ok(Command::VmPlugged {
            vm,
            generation,
            task,
            fault,
        });
        let phase = &self.0.state.task(task).unwrap().phase;
        assert_eq!(matches!(phase, TaskPhase::Failed { .. }), silent);
        assert!(*phase != TaskPhase::Running);
    }

    /// What it has, and what its host keeps for it.
    fn memory(&self) -> (u64, u64) {
        let vm = self.0.vm(WEB);
        (vm.memory.0, vm.memory_promised().0)
    }
}

#[test]
fn memory_is_promised_before_it_comes_and_until_it_is_gone() {
    let mut web = Growing::running();
    expect!["invalid: VM `web` can have 256 MiB to 1024 MiB of memory while it runs, not 1025 MiB | stop the VM first; `memory_max` sets the hot-add limit"]
        .assert_eq(&web.refused(VmChange::Memory(Mib(1025))));
    assert!(
        web.refused(VmChange::Memory(Mib(255)))
            .starts_with("invalid")
    );
    let grow = web.ask(VmChange::Memory(Mib(768)));
    assert_eq!(web.memory(), (768, 768));
    expect![
        "wrong_phase: another change to the memory of VM `web` is in progress | wait for the task to finish"
    ]
    .assert_eq(&web.refused(VmChange::Memory(Mib(512))));
    web.told(grow, false);
    let shrink = web.ask(VmChange::Memory(Mib(512)));
    assert_eq!(web.memory(), (512, 768));
    // 2048 less 512 of the host's own, 768 and 16: not enough for 800 and 16.
    web.0.ok(vm_create(DB, "db", 800));
    let start = web.0.start(DB);
    assert!(web.0.refused(start).starts_with("exhausted"));
    web.told(shrink, false);
    assert_eq!(web.memory(), (512, 512));
    let start = web.0.start(DB);
    web.0.ok(start);
    expect!["exhausted: host `alpha` has 192 MiB left for guests, but 512 MiB more is required | stop another VM, or reduce this VM's memory"]
        .assert_eq(&web.refused(VmChange::Memory(Mib(1024))));
    // What it has already needs no task to wait for.
    let same = web.ask(VmChange::Memory(Mib(512)));
    let phase = &web.0.state.task(same).unwrap().phase;
    assert_eq!(*phase, TaskPhase::Succeeded);
}

#[test]
fn a_guest_that_does_not_go_all_the_way_keeps_what_it_may_have() {
    let mut web = Growing::running();
    let grow = web.ask(VmChange::Memory(Mib(1000)));
    web.told(grow, true);
    assert_eq!(web.memory(), (256, 1000));
    let again = web.ask(VmChange::Memory(Mib(256)));
    assert_eq!(web.memory(), (256, 1000));
    web.told(again, false);
    assert_eq!(web.memory(), (256, 256));
    let grow = web.ask(VmChange::Memory(Mib(600)));
    web.told(grow, true);
    let shrink = web.ask(VmChange::Memory(Mib(400)));
    web.told(shrink, true);
    assert_eq!(web.memory(), (256, 600));
    // Its process takes all of it along.
    web.0
        .ok(observed(WEB, 1, VmReport::Ended(VmExit::GuestReset)));
    assert_eq!(web.memory(), (256, 256));
}

#[test]
fn what_it_has_when_it_is_started_anew_is_what_it_begins_with() {
    let mut web = Growing::running();
    let grow = web.ask(VmChange::Memory(Mib(768)));
    web.told(grow, false);
    let shrink = web.ask(VmChange::Memory(Mib(512)));
    web.0
        .ok(observed(WEB, 1, VmReport::Ended(VmExit::GuestReset)));
    let phase = &web.0.state.task(shrink).unwrap().phase;
    assert_eq!(*phase, TaskPhase::Succeeded);
    assert_eq!(web.memory(), (512, 512));
    web.0.ok(observed(WEB, 2, VmReport::Running));
    assert!(
        web.refused(VmChange::Memory(Mib(511)))
            .starts_with("invalid")
    );
}

#[test]
fn vcpus_come_and_go_while_it_runs() {
    let mut web = Growing::running();
    web.0.ok(raise());
    let more = web.ask(VmChange::Vcpus(3));
    assert_eq!(web.0.vm(WEB).vcpus, 3);
    web.told(more, false);
    assert!(web.refused(VmChange::Vcpus(5)).starts_with("invalid"));
    for (count, fails, has) in [(1, true, 3), (1, false, 1), (3, false, 3)] {
        let task = web.ask(VmChange::Vcpus(count));
        web.told(task, fails);
        assert_eq!(web.0.vm(WEB).vcpus, has);
    }
    expect!["invalid: a VM must have 1 to 128 vCPUs, not 0 | choose another number"]
        .assert_eq(&web.refused(VmChange::Vcpus(0)));
    let more = web.ask(VmChange::Vcpus(4));
    // Memory is another matter.
    let memory = web.ask(VmChange::Memory(Mib(300)));
    web.told(more, true);
    assert_eq!(web.0.vm(WEB).vcpus, 3);
    web.told(memory, false);
}

#[test]
fn a_stopped_vm_has_it_at_once_and_within_its_limits() {
    let mut world = World::furnished();
    world.ok(create(WEB, spec()));
    let mut web = Growing(world);
    let task = web.ask(VmChange::Memory(Mib(64)));
    let phase = &web.0.state.task(task).unwrap().phase;
    assert_eq!(*phase, TaskPhase::Succeeded);
    web.ask(VmChange::Vcpus(2));
    expect!["invalid: VM `web` has 2000 MiB of memory, so `memory_max` cannot be 1024 MiB | choose a `memory_max` between `memory` and 1048576 MiB"]
        .assert_eq(&web.refused(VmChange::Memory(Mib(2000))));
    let with = |change: &dyn Fn(&mut VmUpdate)| {
        let mut changes = VmUpdate::default();
        change(&mut changes);
        update(WEB, changes)
    };
    expect!["invalid: VM `web` has 2 vCPUs, so `vcpus_max` cannot be 1 | choose a `vcpus_max` between `vcpus` and 64"]
        .assert_eq(&web.0.refused(with(&|update| update.vcpus_max = Some(1))));
    expect![
        "invalid: VM `web` cannot have 3 NUMA nodes | choose 1 to 8 nodes, each with at least one vCPU and 16 MiB"
    ]
    .assert_eq(&web.0.refused(with(&|update| update.numa_nodes = Some(3))));
    assert!(
        web.0
            .refused(with(&|update| update.numa_nodes = Some(0)))
            .starts_with("invalid")
    );
    web.0.ok(with(&|update| {
        update.numa_nodes = Some(2);
        update.memory_max = Some(Mib(64));
    }));
    assert_eq!(web.0.vm(WEB).numa_nodes, Some(2));
}
