//! VMs that start after others.

use super::*;

impl World {
    /// A VM that starts after this one.
    fn vm_after(&self) -> VmId {
        let vm = VmId::mint();
        let boot = BootSpec::Kernel {
            kernel: Ref::Id(self.kernel.0),
            initrd: None,
            cmdline: String::new(),
        };
        let spec = VmCreate {
            autostart: true,
            start_after: vec![Ref::Id(self.vm.0)],
            ..VmCreate::new(name("app"), Mib(128), boot)
        };
        self.agreed.apply(Command::VmCreate {
            vm,
            host: self.host,
            spec,
            macs: vec![],
        });
        vm
    }

    fn agent(&self) -> Option<u64> {
        self.agreed.read(|state| state.vm(self.vm).unwrap().agent)
    }
}

#[tokio::test]
async fn a_guest_agent_is_told_of_where_somebody_waits_for_it() {
    let world = World::new();
    world.settle().await;
    world.start();
    world.hands.launcher.gets_agent(world.vm);
    world.settle().await;
    assert_eq!(world.agent(), None, "nobody asks");
    let app = world.vm_after();
    // It settles: that is told once.
    world.settle().await;
    assert_eq!(world.agent(), Some(1));

    // The host starts anew. Its guest takes a while until it answers.
    for vm in [world.vm, app] {
        world
            .hands
            .launcher
            .becomes(vm, Phase::Ended(VmExit::HostDown));
        world.hands.launcher.forget(vm).await.unwrap();
    }
    world.hands.launcher.loses_agent(world.vm);
    world.agreed.apply(Command::HostBooted {
        host: world.host,
        boot_id: "another".into(),
    });
    world.settle().await;
    assert_eq!(world.process(), Some((2, Phase::Running)));
    let is_there = |vm| world.hands.launcher.list().iter().any(|have| have.vm == vm);
    assert!(!is_there(app));
    world.hands.launcher.gets_agent(world.vm);
    world.settle().await;
    assert_eq!(world.agent(), Some(2));
    assert!(is_there(app));
}
