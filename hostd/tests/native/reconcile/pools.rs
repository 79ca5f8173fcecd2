//! Shared pools whose server comes and goes.

use super::*;

use api::FaultCode;
use api::ids::PoolId;
use api::pools::{PoolCreate, PoolKind, PoolPhase};
use hostd::reconcile::{HostBackends, Reconcilers};
use hostd::storage::{Overlay, Overlays};

impl World {
    fn pool_phase(&self, pool: PoolId) -> PoolPhase {
        self.agreed.read(|state| state.pool(pool).unwrap().phase)
    }

    /// `web` has its only disk in a new pool.
    pub(super) async fn in_pool() -> (Self, PoolId, VolumeId) {
        let world = Self::new();
        let (pool, volume) = (PoolId::mint(), VolumeId::mint());
        let kind = PoolKind::Nfs {
            server: "nas".into(),
            export: "/vms".into(),
        };
        let spec = PoolCreate {
            name: name("nas"),
            kind,
        };
        let task = TaskId::mint();
        world.agreed.apply(Command::PoolCreate { pool, task, spec });
        world.settle().await;
        assert_eq!(world.pool_phase(pool), PoolPhase::Ready);
        let spec = VolumeCreate {
            pool: Some(Ref::Id(pool.0)),
            ..VolumeCreate::empty(name("shared"), Mib(64))
        };
        world.agreed.apply(Command::VolumeCreate {
            volume,
            task: TaskId::mint(),
            host: world.host,
            spec,
        });
        let disk = DiskSpec::new(Ref::Id(volume.0));
        let update = VmUpdate {
            disks: Some(vec![disk]),
            ..VmUpdate::default()
        };
        world.agreed.apply(Command::VmUpdate {
            vm: world.vm,
            update,
            macs: vec![],
        });
        world.settle().await;
        (world, pool, volume)
    }
}

#[tokio::test]
async fn a_server_that_is_away_is_waited_for_and_nothing_is_taken_for_lost() {
    let (world, pool, volume) = World::in_pool().await;
    let away = Fault::new(FaultCode::PoolAway, "no answer", "n");
    world.hands.volumes.away(Some(away));
    let task = world.start();
    world.settle().await;
    assert_eq!(world.pool_phase(pool), PoolPhase::Failed);
    assert_eq!(world.phase(), VmPhase::Starting);
    assert_eq!(world.process(), None);
    let (why, phase) = world.agreed.read(|state| {
        let vm = state.vm(world.vm).unwrap();
        (vm.condition.clone(), state.volume(volume).unwrap().phase)
    });
    assert_eq!(why.unwrap().code, FaultCode::PoolAway);
    assert_eq!(phase, VolumePhase::Ready);
    assert_eq!(world.hands.volumes.claims().await.unwrap(), []);

    world.hands.volumes.away(None);
    world.settle().await;
    assert_eq!(world.pool_phase(pool), PoolPhase::Ready);
    assert_eq!(world.phase(), VmPhase::Running);
    assert_eq!(world.task(task), TaskPhase::Succeeded);
}

#[tokio::test]
async fn a_vm_whose_volume_is_locked_is_claimed_and_the_claim_goes_with_it() {
    let (world, ..) = World::in_pool().await;
    let (vm, volumes) = (world.vm, &world.hands.volumes);
    let locked = Fault::new(FaultCode::VolumeLocked, "another host has it", "n");
    volumes.away(Some(locked));
    world.start();
    world.settle().await;
    assert_eq!(world.phase(), VmPhase::Starting);
    assert_eq!(volumes.claims().await.unwrap(), [(vm, 1)]);

    volumes.away(None);
    world.settle().await;
    assert_eq!(world.phase(), VmPhase::Running);
    let exit = Phase::Ended(VmExit::GuestPowerOff);
    world.hands.launcher.becomes(vm, exit);
    world.settle().await;
    let task = TaskId::mint();
    world.agreed.apply(Command::VmDelete { vm, task });
    world.settle().await;
    assert_eq!(volumes.claims().await.unwrap(), []);
}

#[tokio::test]
async fn a_pool_is_given_up_when_nothing_is_in_it() {
    let (world, pool, volume) = World::in_pool().await;
    let disks = Some(vec![]);
    world.agreed.apply(Command::VmUpdate {
        vm: world.vm,
        update: VmUpdate {
            disks,
            ..VmUpdate::default()
        },
        macs: vec![],
    });
    let task = TaskId::mint();
    world.agreed.apply(Command::VolumeDelete { volume, task });
    world.settle().await;
    let task = TaskId::mint();
    world.agreed.apply(Command::PoolDelete { pool, task });
    world.settle().await;
    assert_eq!(world.task(task), TaskPhase::Succeeded);
    assert!(world.agreed.read(|state| state.pool(pool).is_none()));
}

/// A VM that runs on a host which then restarts, and goes on alone. What becomes of the VM and its volume, and how often it was launched.
async fn after_founding(changed: bool) -> (VmPhase, VolumePhase, u64) {
    let (world, _, volume) = World::in_pool().await;
    world.start();
    world.settle().await;
    let volumes = &world.hands.volumes;
    if changed {
        // A snapshot was taken of it elsewhere, of which this host has not heard.
        let overlay = Overlay { volume, number: 1 };
        let taken = volumes.create_overlay(overlay, 0, 64 << 20, false);
        taken.await.unwrap();
    }
    world.agreed.found(world.host);
    world.agreed.apply(Command::HostBooted {
        host: world.host,
        boot_id: "next".into(),
    });
    assert_eq!(world.phase(), VmPhase::Starting);
    world.settle().await;
    let phase = |state: &State| state.volume(volume).unwrap().phase;
    let phase = world.agreed.read(phase);
    (world.phase(), phase, world.hands.launcher.launches())
}

#[tokio::test]
async fn a_founders_vms_come_up_again_unless_their_volumes_have_other_files() {
    let whole = after_founding(false).await;
    assert_eq!(whole, (VmPhase::Running, VolumePhase::Ready, 2));
    let changed = after_founding(true).await;
    assert_eq!(changed, (VmPhase::Failed, VolumePhase::Failed, 1));
}

#[tokio::test]
async fn the_disks_in_a_pool_share_its_limits_as_they_come() {
    let (world, pool, _) = World::in_pool().await;
    world.start();
    let rates = async || {
        world.settle().await;
        let limited = world.hands.launcher.limited(world.vm).into_iter();
        limited
            .map(|(_, limits)| limits.operations_per_second)
            .collect::<Vec<_>>()
    };
    let limit = |operations_per_second| Command::PoolLimit {
        pool,
        limits: api::limits::RateLimits {
            operations_per_second,
            ..Default::default()
        },
    };
    world.agreed.apply(limit(Some(100)));
    let spec = VolumeCreate {
        pool: Some(Ref::Id(pool.0)),
        ..VolumeCreate::empty(name("second"), Mib(64))
    };
    world.agreed.apply(Command::VolumeCreate {
        volume: VolumeId::mint(),
        task: TaskId::mint(),
        host: world.host,
        spec,
    });
    assert_eq!(rates().await, [Some(100)]);
    let change = VmChange::AddDisk(serde_json::from_str(r#"{"volume": "second"}"#).unwrap());
    world.agreed.apply(Command::VmPlug {
        vm: world.vm,
        task: TaskId::mint(),
        change,
    });
    assert_eq!(rates().await, [Some(50); 2]);
    world.agreed.apply(limit(None));
    assert_eq!(rates().await, [None; 2]);
}

#[tokio::test(start_paused = true)]
async fn a_vm_leaves_a_host_whose_probes_fail_only_when_its_io_fails_too() {
    stays_until(|world| world.hands.volumes.set_vms_with_io(vec![VmId::mint()])).await;
}

#[tokio::test(start_paused = true)]
async fn a_vm_that_can_read_but_not_write_leaves_a_host_whose_probes_fail() {
    let report = hostd_state::VmReport::NoRoom;
    stays_until(|world| world.hands.launcher.wait_for_disk(world.vm, report)).await;
}

async fn stays_until(fault: impl FnOnce(&World)) {
    let (world, pool, _) = World::in_pool().await;
    let (vm, agreed, volumes) = (world.vm, &world.agreed, &world.hands.volumes);
    for host in ["beta", "gamma"].map(|it| world.joined(it)) {
        let report = hostd_state::Report::Ready;
        agreed.apply(Command::PoolObserved { pool, host, report });
    }
    let update = VmUpdate {
        nics: Some(vec![]),
        ..VmUpdate::default()
    };
    agreed.apply(Command::VmUpdate {
        vm,
        update,
        macs: vec![],
    });
    world.start();
    world.settle().await;
    volumes.set_vms_with_io(vec![vm]);
    volumes.away(Some(hostd::vms::fault(
        FaultCode::PoolAway,
        "no answer",
        "wait",
    )));
    let hands = HostBackends::new(
        world.hands.launcher.clone(),
        volumes.clone(),
        world.hands.images.clone(),
        world.hands.links.clone(),
    );
    let reconcilers = Reconcilers::spawn(agreed, world.host, hands);
    tokio::time::sleep(Duration::from_secs(120)).await;
    assert_eq!(agreed.read(|it| it.stuck_on(world.host, pool)), [vm]);
    assert_eq!(world.process(), Some((1, Phase::Running)));

    fault(&world);
    tokio::time::sleep(Duration::from_secs(10)).await;
    assert_ne!(agreed.read(|it| it.vm(vm).unwrap().host), world.host);
    reconcilers.shutdown().await;
}
