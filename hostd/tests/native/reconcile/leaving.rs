//! VMs that leave a host in maintenance, with the hands of both hosts.

use super::*;

impl World {
    /// Both hosts do what there is to do, until that is nothing.
    async fn settle_with(&self, other: HostId, hands: &Arc<FakeBackends>) {
        let all = || (self.everything(), hands.launcher.list());
        for _ in 0..20 {
            let before = all();
            // A simulated process keeps its locks until its host has cleaned it up.
            self.settle().await;
            once(&self.agreed, other, hands).await.unwrap();
            if all() == before {
                return;
            }
        }
        panic!("they do not settle");
    }
}

#[tokio::test]
async fn a_vm_leaves_its_host_and_goes_on_from_its_state_on_another() {
    let (world, ..) = World::in_pool().await;
    let beta = world.joined("beta");
    let there = world.storage.backends(&world.agreed, beta);
    world.settle_with(beta, &there).await;
    world.start();
    world.settle_with(beta, &there).await;
    assert_eq!(world.process(), Some((1, Phase::Running)));

    let host = world.host;
    let maintenance = |on| Command::HostMaintenance { host, on };
    world.agreed.apply(maintenance(true));
    world.settle_with(beta, &there).await;
    assert_eq!(world.process(), None);
    let (at, phase) = world.agreed.read(|state| {
        let vm = state.vm(world.vm).unwrap();
        (vm.host, vm.phase)
    });
    assert_eq!((at, phase), (beta, VmPhase::Running));
    assert!(there.launcher.goes_on(world.vm), "it booted");
    let launches = [&world.hands, &there].map(|hands| hands.launcher.launches());
    assert_eq!(launches, [1, 1]);
    assert_eq!(there.volumes.states().await.unwrap(), []);

    world.agreed.apply(maintenance(false));
    world.settle_with(beta, &there).await;
    assert_eq!(world.process(), None, "it stays where it is");
}
