//! VMs that could also be started on another host.

use api::hosts::Inventory;
use api::users::Secret;
use hostd_state::records::hosts::Peer;
use vmm::lease::{FOR_GOOD, now_ms};

use super::*;

impl World {
    /// Another host, on which everything could run.
    pub(super) fn joined(&self, text: &str) -> HostId {
        let host = HostId::mint();
        let inventory = Inventory {
            memory: Mib(4096),
            kvm: true,
            ..Inventory::default()
        };
        self.agreed.apply(Command::HostJoin {
            host,
            name: name(text),
            version: "1".into(),
            inventory: inventory.clone(),
            fingerprint: String::new(),
            peer: Peer {
                address: ([192, 0, 2, 7], 7443).into(),
                key: text.to_owned(),
            },
            claim: Secret(text.to_owned()),
            token: None,
        });
        self.agreed.apply(Command::HostApprove { host });
        self.agreed.apply(Command::HostRegister {
            host,
            name: name(text),
            version: "1".into(),
            inventory,
            fingerprint: String::new(),
        });
        host
    }

    /// With a VM that needs nothing of its host, running under a lease until then.
    async fn leased(until_ms: u64) -> Self {
        let world = Self::new();
        for text in ["beta", "gamma"] {
            world.joined(text);
        }
        let update = VmUpdate {
            disks: Some(vec![]),
            nics: Some(vec![]),
            ..VmUpdate::default()
        };
        world.agreed.apply(Command::VmUpdate {
            vm: world.vm,
            update,
            macs: vec![],
        });
        world.agreed.lease.send_replace(until_ms);
        world.settle().await;
        world.start();
        world.settle().await;
        assert_eq!(world.process(), Some((1, Phase::Running)));
        world
    }

    fn lease(&self) -> Option<u64> {
        self.hands.launcher.lease(self.vm)
    }
}

#[tokio::test]
async fn a_vm_runs_as_long_as_its_host_may_and_not_at_all_where_it_is_no_more() {
    let world = World::leased(1000).await;
    assert_eq!(world.lease(), Some(1000));
    world.agreed.lease.send_replace(2000);
    world.settle().await;
    assert_eq!(world.lease(), Some(2000));

    // It was started elsewhere, which this host learns with its next lease.
    let host = world.host;
    world.agreed.apply(Command::HostLost { host, term: 0 });
    world.agreed.lease.send_replace(3000);
    once(&world.agreed, host, &world.hands).await.unwrap();
    assert_ne!(world.lease(), Some(3000), "it runs on");
    world.settle().await;
    assert_eq!(world.process(), None);
    assert_ne!(world.agreed.read(|s| s.vm(world.vm).unwrap().host), host);
}

#[tokio::test]
async fn a_vm_that_stands_is_ended_once_it_is_claimed_for_a_later_generation() {
    let world = World::leased(0).await;
    let (vm, pool) = (world.vm, Some(world.add_nfs_pool().await));
    let claim = |vm: VmId, generation: u64| {
        fs::write(world.path(pool, &format!("claims/{vm}.{generation}")), "").unwrap();
    };
    let running = Some((1, Phase::Running));
    for (vm, generation) in [(vm, 0), (vm, 1), (VmId::mint(), 2)] {
        claim(vm, generation);
    }
    world.settle().await;
    assert_eq!(world.process(), running);

    claim(vm, 2);
    world.agreed.lease.send_replace(now_ms() + 3_600_000);
    world.settle().await;
    assert_eq!(world.process(), running, "its host has a lease");
    world.agreed.lease.send_replace(0);
    once(&world.agreed, world.host, &world.hands).await.unwrap();
    assert_eq!(world.process(), Some((1, Phase::Ended(VmExit::Stopped))));
}

#[tokio::test]
async fn where_nobody_could_take_over_a_lease_has_no_end_any_more() {
    let world = World::leased(1000).await;
    let other = world.agreed.read(|state| {
        let mut others = state.hosts().filter(|host| host.id != world.host);
        others.next().unwrap().id
    });
    world.agreed.apply(Command::HostRemove {
        host: other,
        force: false,
    });
    world.settle().await;
    assert_eq!(world.lease(), Some(FOR_GOOD));
}

#[tokio::test]
async fn a_vm_that_stays_with_its_host_has_no_lease() {
    let world = World::new();
    world.settle().await;
    world.start();
    world.settle().await;
    assert_eq!(
        (world.process(), world.lease()),
        (Some((1, Phase::Running)), None)
    );
}
