//! Shared pools whose server comes and goes.

use super::*;

use api::FaultCode;
use api::ids::PoolId;
use api::pools::PoolPhase;
use hostd::storage::Overlay;
use hostd::storage::driver::DriverError;
use hostd::storage::error::StorageError;

impl World {
    fn pool_phase(&self, pool: PoolId) -> PoolPhase {
        self.agreed.read(|state| state.pool(pool).unwrap().phase)
    }
}

#[tokio::test]
async fn a_server_that_is_away_is_waited_for_and_nothing_is_taken_for_lost() {
    let (world, pool, volume) = World::in_pool().await;
    world.set_unavailable(pool, true);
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

    world.set_unavailable(pool, false);
    world.settle().await;
    assert_eq!(world.pool_phase(pool), PoolPhase::Ready);
    assert_eq!(world.phase(), VmPhase::Running);
    assert_eq!(world.task(task), TaskPhase::Succeeded);
}

#[tokio::test]
async fn a_pool_has_the_id_of_the_other_pool_in_its_export() {
    let (world, pool, _) = World::in_pool().await;
    world.agreed.apply(Command::LevelRaise { level: 8 });
    let former_id = async |marker: String| {
        fs::write(world.path(Some(pool), "limiquantix-pool"), marker).unwrap();
        world.settle().await;
        (world.agreed).read(|state| state.pool_view(state.pool(pool).unwrap()).former_id)
    };
    let other = PoolId::mint();
    let guarded = format!("{other}\nencrypted: needs 0.5.0\n");
    assert_eq!(former_id(guarded).await, Some(other));
    assert_eq!(former_id("no ID".into()).await, None);
    assert_eq!(former_id(format!("{other}\n")).await, Some(other));
    assert_eq!(former_id(format!("{pool}\n")).await, None);
}

#[tokio::test]
async fn a_vm_whose_volume_is_locked_is_claimed_and_the_claim_goes_with_it() {
    // Only a real NFS server reports such a lock, so a second disk's driver stands in for it.
    let (world, _, shared) = World::in_pool().await;
    let block = world.add_volume("block", Some(world.add_block_pool().await));
    world.set_disks(&[shared, block]).await;
    let (vm, volumes, drivers) = (world.vm, &world.hands.volumes, world.drivers());
    drivers.fail(Some(|| DriverError::Unreachable("no answer".into())));
    world.start();
    world.settle().await;
    assert_eq!(volumes.claims().await.unwrap(), [], "an outage is no lock");

    drivers.fail(Some(|| StorageError::Locked { path: "a".into() }.into()));
    world.settle().await;
    assert_eq!(world.phase(), VmPhase::Starting);
    assert_eq!(volumes.claims().await.unwrap(), [(vm, 1)]);

    drivers.fail(None);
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

/// What a volume has gained that the state of a recovered cluster lacks.
enum NewLayer {
    None,
    Intact,
    Damaged,
}

/// Recovers the cluster on the host of a running VM, and reboots that host. Returns the phases of
/// the VM and its volume, the volume's active layer, and the number of launches.
async fn after_founding(layer: NewLayer) -> (VmPhase, VolumePhase, u32, u64) {
    let (world, pool, volume) = World::in_pool().await;
    world.start();
    world.settle().await;
    match layer {
        NewLayer::None => {}
        NewLayer::Intact => {
            let (volumes, overlay) = (&world.hands.volumes, Overlay { volume, number: 1 });
            let created = volumes.create_overlay(overlay, 0, 64 << 20, true);
            created.await.unwrap();
        }
        NewLayer::Damaged => {
            let path = world.path(Some(pool), &format!("volumes/{volume}.1.qcow2"));
            fs::write(path, "").unwrap();
        }
    }
    world.agreed.found(world.host);
    world.agreed.apply(Command::HostBooted {
        host: world.host,
        boot_id: "next".into(),
    });
    assert_eq!(world.phase(), VmPhase::Starting);
    world.settle().await;
    let record = world.agreed.read(|it| it.volume(volume).cloned()).unwrap();
    let launches = world.hands.launcher.launches();
    (world.phase(), record.phase, record.files.head(), launches)
}

#[tokio::test]
async fn a_founders_vms_restart_only_on_the_layers_that_the_pool_has() {
    let unchanged = after_founding(NewLayer::None).await;
    assert_eq!(unchanged, (VmPhase::Running, VolumePhase::Ready, 0, 2));
    let adopted = after_founding(NewLayer::Intact).await;
    assert_eq!(adopted, (VmPhase::Running, VolumePhase::Ready, 1, 2));
    let damaged = after_founding(NewLayer::Damaged).await;
    assert_eq!(damaged, (VmPhase::Failed, VolumePhase::Failed, 0, 1));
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
    world.add_volume("second", Some(pool));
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
    stays_until(|world| world.hands.launcher.expose_files(world.vm, false)).await;
}

#[tokio::test(start_paused = true)]
async fn a_vm_that_can_read_but_not_write_leaves_a_host_whose_probes_fail() {
    let report = hostd_state::VmReport::NoRoom;
    stays_until(|world| world.hands.launcher.wait_for_disk(world.vm, report)).await;
}

async fn stays_until(fault: impl FnOnce(&World)) {
    let (world, pool, _) = World::in_pool().await;
    let (vm, agreed) = (world.vm, &world.agreed);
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
    world.hands.launcher.expose_files(vm, true);
    world.set_unavailable(pool, true);
    let reconcilers = world.spawn();
    tokio::time::sleep(Duration::from_secs(120)).await;
    assert_eq!(agreed.read(|it| it.stuck_on(world.host, pool)), [vm]);
    assert_eq!(world.process(), Some((1, Phase::Running)));

    fault(&world);
    tokio::time::sleep(Duration::from_secs(10)).await;
    assert_ne!(agreed.read(|it| it.vm(vm).unwrap().host), world.host);
    reconcilers.shutdown().await;
}
