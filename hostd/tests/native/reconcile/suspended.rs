//! VMs whose state goes to disk and back.

use api::FaultCode;

use super::*;

impl World {
    fn suspend(&self) -> TaskId {
        let (vm, task) = (self.vm, TaskId::mint());
        self.agreed.apply(Command::VmSuspend { vm, task });
        task
    }

    async fn running() -> Self {
        let world = Self::new();
        world.settle().await;
        world.start();
        world.settle().await;
        world
    }

    async fn states(&self) -> Vec<(VmId, u64)> {
        self.hands.volumes.states().await.unwrap()
    }
}

#[tokio::test]
async fn a_suspended_vm_has_a_file_and_no_process_and_goes_on_from_it_once() {
    let world = World::running().await;
    let task = world.suspend();
    world.settle().await;
    assert_eq!(world.phase(), VmPhase::Suspended);
    assert_eq!(world.task(task), TaskPhase::Succeeded);
    assert_eq!(world.process(), None);
    assert_eq!(world.states().await, [(world.vm, 1)]);

    world.start();
    world.settle().await;
    assert_eq!(world.phase(), VmPhase::Running);
    assert!(world.hands.launcher.goes_on(world.vm), "it booted");
    assert_eq!(world.states().await, [], "what is used up is removed");

    let kill = TaskId::mint();
    let vm = world.vm;
    world.agreed.apply(Command::VmKill { vm, task: kill });
    world.settle().await;
    world.start();
    world.settle().await;
    assert!(!world.hands.launcher.goes_on(world.vm), "it went on twice");
}

#[tokio::test]
async fn a_state_that_cannot_be_written_leaves_the_vm_running_and_says_why() {
    let world = World::running().await;
    let full = Fault::new(FaultCode::NotSuspended, "no space left", "n");
    world.hands.launcher.fail(Some(full));
    let task = world.suspend();
    world.settle().await;
    assert_eq!(world.phase(), VmPhase::Running);
    assert_eq!(world.process(), Some((1, Phase::Running)));
    assert!(matches!(world.task(task), TaskPhase::Failed { .. }));
    assert_eq!(world.states().await, []);

    world.hands.launcher.fail(None);
    world.suspend();
    world.settle().await;
    assert_eq!(world.phase(), VmPhase::Suspended, "it can be tried again");
}

#[tokio::test]
async fn a_killed_or_deleted_vm_leaves_no_state() {
    let world = World::running().await;
    let vm = world.vm;
    world.suspend();
    world.settle().await;
    let task = TaskId::mint();
    world.agreed.apply(Command::VmKill { vm, task });
    world.settle().await;
    assert_eq!(world.phase(), VmPhase::Stopped);
    assert_eq!(world.states().await, []);

    world.start();
    world.settle().await;
    assert!(!world.hands.launcher.goes_on(vm));

    world.suspend();
    world.settle().await;
    let task = TaskId::mint();
    world.agreed.apply(Command::VmKill { vm, task });
    let task = TaskId::mint();
    world.agreed.apply(Command::VmDelete { vm, task });
    world.settle().await;
    assert_eq!(world.agreed.read(|state| state.vm(vm).cloned()), None);
    assert_eq!(world.states().await, []);
}
