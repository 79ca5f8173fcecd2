//! Many VMs that come to a host at once.

use api::FaultCode;
use api::failover::RestartPriority;
use hostd::reconcile::{HostBackends, Reconcilers};
use hostd_network::Links as _;
use tokio::time::sleep;

use super::*;

/// At a time, on a host of two CPUs.
const AT_ONCE: usize = 4;

impl World {
    /// VMs that start with their host, those last that come first, and the host starts.
    fn many_come_up(&self, count: usize) -> Vec<VmId> {
        let vms: Vec<VmId> = (0..count).map(|_| VmId::mint()).collect();
        for (number, vm) in vms.iter().enumerate() {
            let boot = BootSpec::Kernel {
                kernel: Ref::Id(self.kernel.0),
                initrd: None,
                cmdline: String::new(),
            };
            let restart_priority = match number {
                0 => RestartPriority::Low,
                _ if number == count - 1 => RestartPriority::High,
                _ => RestartPriority::Normal,
            };
            let spec = VmCreate {
                autostart: true,
                on_crash: OnCrash::Stay,
                restart_priority,
                ..VmCreate::new(name(&format!("vm-{number}")), Mib(32), boot)
            };
            self.agreed.apply(Command::VmCreate {
                vm: *vm,
                host: self.host,
                spec,
                macs: vec![],
            });
        }
        self.agreed.apply(Command::HostBooted {
            host: self.host,
            boot_id: "another".into(),
        });
        vms
    }

    pub(super) fn spawn(&self) -> Reconcilers {
        let hands = HostBackends::new(
            self.hands.launcher.clone(),
            self.hands.volumes.clone(),
            self.hands.images.clone(),
            self.hands.links.clone(),
        );
        Reconcilers::spawn(&self.agreed, self.host, hands)
    }

    fn add_autostart_vm(&self, text: &str, volume: VolumeId) -> VmId {
        let (vm, host) = (VmId::mint(), self.host);
        let boot = BootSpec::Kernel {
            kernel: Ref::Id(self.kernel.0),
            initrd: None,
            cmdline: String::new(),
        };
        let spec = VmCreate {
            autostart: true,
            disks: vec![DiskSpec::new(Ref::Id(volume.0))],
            ..VmCreate::new(name(text), Mib(32), boot)
        };
        self.agreed.apply(Command::VmCreate {
            vm,
            host,
            spec,
            macs: vec![],
        });
        vm
    }

    fn launched(&self) -> Vec<VmId> {
        let have = self.hands.launcher.list();
        have.into_iter().map(|have| have.vm).collect()
    }
}

#[tokio::test]
async fn a_few_are_launched_at_a_time_and_the_next_when_one_runs_or_has_failed() {
    let world = World::new();
    world.settle().await;
    world.hands.launcher.slow(true);
    let vms = world.many_come_up(AT_ONCE + 3);
    let (low, high) = (vms[0], vms[vms.len() - 1]);
    world.settle().await;
    let first = world.launched();
    assert_eq!(first.len(), AT_ONCE);
    assert!(first.contains(&high) && !first.contains(&low));

    // What a user starts is not held back.
    world.start();
    world.settle().await;
    assert_eq!(world.launched().len(), AT_ONCE + 1);

    world.hands.launcher.becomes(world.vm, Phase::Running);
    world.hands.launcher.becomes(first[0], Phase::Running);
    world.settle().await;
    assert_eq!(world.launched().len(), AT_ONCE + 2);
    let message = "no".to_owned();
    let failed = Phase::Ended(VmExit::VmmError { message });
    world.hands.launcher.becomes(first[1], failed);
    world.settle().await;
    let now = world.launched();
    let left = vms.iter().filter(|vm| !now.contains(vm));
    assert!(left.eq([&low, &first[1]]));
}

#[tokio::test(start_paused = true)]
async fn twenty_five_that_come_at_once_are_launched_within_seconds() {
    let world = World::new();
    world.settle().await;
    let launcher = world.hands.launcher.clone();
    launcher.slow(true);
    world.many_come_up(25);
    let begun = tokio::time::Instant::now();
    let reconcilers = world.spawn();
    let mut changed = launcher.changed();
    let mut seen = Vec::new();
    while seen.len() < 25 {
        changed.changed().await.unwrap();
        for vm in world.launched() {
            if !seen.contains(&vm) {
                seen.push(vm);
                let launcher = launcher.clone();
                tokio::spawn(async move {
                    tokio::time::sleep(Duration::from_millis(300)).await;
                    launcher.becomes(vm, Phase::Running);
                });
            }
        }
    }
    assert!(
        begun.elapsed() < Duration::from_secs(4),
        "{:?}",
        begun.elapsed()
    );
    reconcilers.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn unrelated_changes_neither_cause_nor_delay_a_repair() {
    let world = World::new();
    world.settle().await;
    let reconcilers = world.spawn();
    sleep(Duration::from_secs(1)).await;
    world.hands.links.remove(world.network).await.unwrap();
    fs::remove_file(world.volume_path(None, world.volume)).unwrap();
    let noticed = || {
        let phase = (world.agreed).read(|it| it.volume(world.volume).unwrap().phase);
        [
            phase == VolumePhase::Failed,
            !world.hands.links.networks().is_empty(),
        ]
    };
    for expected in [false, false, true] {
        world.agreed.apply(Command::LevelRaise { level: 1 });
        sleep(Duration::from_secs(4)).await;
        assert_eq!(noticed(), [expected; 2]);
    }
    reconcilers.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn unrelated_changes_neither_probe_a_pool_nor_list_the_images() {
    let (world, pool, _) = World::in_pool().await;
    let reconcilers = world.spawn();
    sleep(Duration::from_millis(500)).await;
    world.hands.images.remove(world.kernel).await.unwrap();
    world.set_unavailable(pool, true);
    let noticed = |state: &State| {
        [
            state.pool(pool).unwrap().phase_on(world.host) == api::pools::PoolPhase::Failed,
            state.image(world.kernel).unwrap().phase == api::images::ImagePhase::Failed,
        ]
    };
    for expected in [[false, false], [true, false], [true, true]] {
        world.agreed.apply(Command::LevelRaise { level: 1 });
        sleep(Duration::from_secs(4)).await;
        assert_eq!(world.agreed.read(noticed), expected);
    }
    reconcilers.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_new_nic_leaves_the_other_ports_and_the_uplinks_to_the_timer() {
    let world = World::new();
    let (network, task) = (NetworkId::mint(), TaskId::mint());
    let spec = NetworkCreate {
        name: name("wan"),
        kind: NetworkKind::Uplink {
            uplink: "eth0".into(),
        },
        options: Default::default(),
    };
    world.agreed.apply(Command::NetworkCreate {
        network,
        task,
        spec,
    });
    world.settle().await;
    let reconcilers = world.spawn();
    sleep(Duration::from_secs(5)).await;
    world.hands.links.remove(network).await.unwrap();
    let before = world.hands.links.checked_ports();
    let spec = serde_json::json!({
        "name": "new", "memory": 32, "vcpus": 1,
        "boot": {"kernel": {"kernel": "kernel", "cmdline": ""}}, "nics": [{"network": "lan"}],
    });
    world.agreed.apply(Command::VmCreate {
        vm: VmId::mint(),
        host: world.host,
        spec: serde_json::from_value(spec).unwrap(),
        macs: vec!["02:00:00:00:00:02".into()],
    });
    for (checked, networks) in [(1, 1), (3, 2)] {
        sleep(Duration::from_secs(3)).await;
        assert_eq!(world.hands.links.checked_ports() - before, checked);
        assert_eq!(world.hands.links.networks().len(), networks);
    }
    reconcilers.shutdown().await;
}

const OPEN: Duration = Duration::from_secs(2);

/// A host with 8 CPUs has to launch `count` VMs by itself, as after a failover. Each launch takes
/// [`OPEN`] to open its files. Only `world.vm` is in a pool. The clock is simulated.
async fn with_slow_launches(count: usize) -> (World, Vec<VmId>) {
    let (world, ..) = World::in_pool().await;
    world.agreed.edit("\"cpus\":2", "\"cpus\":8");
    world.agreed.edit("\"memory\":4096", "\"memory\":65536");
    let (host, mut volumes) = (world.host, Vec::new());
    for number in 0..count {
        let (volume, task, text) = (VolumeId::mint(), TaskId::mint(), format!("vm-{number}"));
        let spec = VolumeCreate::empty(name(&text), Mib(1));
        world.agreed.apply(Command::VolumeCreate {
            volume,
            task,
            host,
            spec,
        });
        volumes.push((text, volume));
    }
    world.settle().await;
    let vms = Vec::from_iter(volumes.iter().map(|it| world.add_autostart_vm(&it.0, it.1)));
    let boot_id = "another".into();
    world.agreed.apply(Command::HostBooted { host, boot_id });
    world.hands.images.delay_opens(OPEN);
    (world, vms)
}

async fn reach(world: &World, vms: &[VmId], phase: VmPhase, within: Duration) {
    let all = |state: &State| vms.iter().all(|vm| state.vm(*vm).unwrap().phase == phase);
    world.agreed.until(all, within).await;
}

#[tokio::test(start_paused = true)]
async fn fifty_slow_launches_overlap_and_hold_up_no_stop() {
    let (world, vms) = with_slow_launches(50).await;
    let (began, reconcilers) = (tokio::time::Instant::now(), world.spawn());
    reach(&world, &vms[..1], VmPhase::Running, OPEN * 2).await;
    let one = began.elapsed();
    let (vm, task) = (vms[0], TaskId::mint());
    world.agreed.apply(Command::VmKill { vm, task });
    reach(&world, &[vm], VmPhase::Stopped, OPEN / 10).await;
    assert_eq!(world.hands.launcher.launches(), 16);
    reach(&world, &vms[1..], VmPhase::Running, one * 4).await;
    println!("one VM: {one:?}; 50 VMs: {:?}", began.elapsed());
    assert_eq!(world.hands.launcher.launches(), 50);
    reconcilers.shutdown().await;
}

#[tokio::test]
async fn a_failover_opens_the_disks_together_and_says_what_it_waits_for() {
    let world = World::new();
    let (host, vm, pool) = (world.host, world.vm, world.add_block_pool().await);
    let disks = ["a", "b", "c", "d"].map(|it| world.add_volume(it, Some(pool)));
    world.set_disks(&disks).await;
    world.start();
    let failover = format!(r#""failover":{{"from":"{host}","at":1}},"autostart":"#);
    world.agreed.edit(r#""autostart":"#, &failover);
    world.drivers().hold(true);
    let code = |state: &State| Some(state.vm(vm)?.condition.as_ref()?.code.clone());
    let reconcilers = world.spawn();
    world.calls_are_held(disks.len()).await;
    skip_second().await;
    let is_explained = |state: &State| code(state) == Some(FaultCode::PoolConnecting);
    world.agreed.until(is_explained, PATIENCE).await;
    world.drivers().hold(false);
    reach(&world, &[vm], VmPhase::Running, PATIENCE).await;
    assert_eq!(world.agreed.read(code), None);
    reconcilers.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn a_vm_that_is_killed_during_its_launch_stops_only_without_a_process() {
    let (world, vms) = with_slow_launches(1).await;
    let reconcilers = world.spawn();
    sleep(OPEN / 2).await;
    let (vm, task) = (vms[0], TaskId::mint());
    world.agreed.apply(Command::VmKill { vm, task });
    reach(&world, &vms, VmPhase::Stopped, OPEN).await;
    assert_eq!(world.hands.launcher.launches(), 1);
    assert!(world.hands.launcher.list().iter().all(LocalVm::has_stopped));
    reconcilers.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn vms_that_wait_for_their_storage_do_not_keep_all_slots() {
    let (world, vms) = with_slow_launches(20).await;
    let away = hostd_sys::fault(FaultCode::PoolAway, "no answer", "wait");
    world.hands.images.fail_opens(Some(away));
    let reconcilers = world.spawn();
    let were_tried = |state: &State| {
        let mut conditions = vms.iter().map(|vm| state.vm(*vm)?.condition.as_ref());
        conditions.all(|it| it.is_some_and(|it| it.code == FaultCode::PoolAway))
    };
    world.agreed.until(were_tried, OPEN * 3).await;
    world.hands.images.fail_opens(None);
    reach(&world, &vms, VmPhase::Running, OPEN * 3).await;
    reconcilers.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn launches_on_hung_storage_hold_up_none_in_another_pool() {
    let (world, _) = with_slow_launches(20).await;
    world.hands.images.delay_opens(OPEN * 1000);
    let reconcilers = world.spawn();
    sleep(OPEN).await;
    world.hands.images.delay_opens(Duration::ZERO);
    world.start();
    reach(&world, &[world.vm], VmPhase::Running, OPEN).await;
    assert_eq!(world.launched(), [world.vm]);
    reconcilers.shutdown().await;
}

#[tokio::test]
async fn a_slow_snapshot_holds_up_no_later_one_of_another_vm() {
    let (world, _) = World::in_block_pool().await;
    let other = world.add_autostart_vm("other", world.volume);
    let reconcilers = world.spawn();
    let take = |vm| {
        let task = TaskId::mint();
        world.agreed.apply(Command::VmSnapshot {
            vm,
            task,
            act: hostd_state::records::vms::snapshots::SnapshotAct::Take,
            name: name("a"),
            memory: false,
            skip_freeze: false,
        });
        task
    };
    let succeeds = async |task: TaskId| {
        let is_done = |state: &State| state.task(task).unwrap().phase == TaskPhase::Succeeded;
        // After a minute, the held call would time out and stop holding anything up.
        world.agreed.until(is_done, PATIENCE / 2).await;
    };
    world.drivers().hold(true);
    let slow = take(world.vm);
    world.calls_are_held(1).await;
    let fast = take(other);
    skip_second().await;
    succeeds(fast).await;
    assert_eq!(world.task(slow), TaskPhase::Running);
    world.drivers().hold(false);
    succeeds(slow).await;
    reconcilers.shutdown().await;
}
