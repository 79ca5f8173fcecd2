//! VMs made of other VMs: copied once, whatever comes in between.

use std::os::unix::fs::MetadataExt;

use api::FaultCode;
use api::units::Percent;
use api::vms::VmClone;
use hostd::reconcile::volumes::{self, Step};
use hostd::storage::{CopyPlan, Progress};
use hostd_state::records::vms::snapshots::SnapshotAct;

use super::*;

impl World {
    /// A clone of the VM, and its volume.
    fn clone_vm(&self, snapshot: Option<&str>) -> (VmId, VolumeId) {
        let (vm, volume) = (VmId::mint(), VolumeId::mint());
        self.agreed.apply(Command::VmClone {
            vm,
            of: self.vm,
            spec: VmClone {
                name: name("db"),
                snapshot: snapshot.map(name),
                host: None,
                pool: None,
                local: false,
                new_disk_identities: false,
            },
            volumes: vec![(volume, TaskId::mint())],
            macs: vec!["02:00:00:00:00:02".into()],
        });
        (vm, volume)
    }

    /// The only step that local storage needs now, which must be a copy.
    async fn planned_copy(&self) -> CopyPlan {
        let wanted = |state: &State| volumes::wanted(state, self.host, None);
        let have = self.hands.volumes.list().await.unwrap();
        match &volumes::plan(&self.agreed.read(wanted), &have)[..] {
            [Step::Copy(plan)] => plan.clone(),
            steps => panic!("{steps:?}"),
        }
    }

    fn volume_phase(&self, volume: VolumeId) -> VolumePhase {
        let phase = |state: &State| state.volume(volume).unwrap().phase;
        self.agreed.read(phase)
    }
}

#[tokio::test]
async fn a_clone_of_a_running_vm_has_the_files_and_variables_of_the_snapshot() {
    let world = World::new();
    let variables = world.variables_path(None, world.vm);
    fs::write(&variables, "before").unwrap();
    world.settle().await;
    world.start();
    world.settle().await;
    let (vm, task) = (world.vm, TaskId::mint());
    world.agreed.apply(Command::VmSnapshot {
        vm,
        task,
        act: SnapshotAct::Take,
        name: name("a"),
        memory: false,
        skip_freeze: false,
    });
    world.settle().await;
    assert_eq!(world.task(task), TaskPhase::Succeeded);
    fs::write(&variables, "after").unwrap();
    let (clone, volume) = world.clone_vm(Some("a"));
    let plan = world.planned_copy().await;
    assert_eq!((plan.of, plan.files), (world.volume, vec![0]));
    assert!(!plan.is_head, "the VM writes to another file");
    world.settle().await;
    let inherited = fs::read_to_string(world.variables_path(None, clone));
    assert_eq!(inherited.unwrap(), "before");
    assert_eq!(world.volume_phase(volume), VolumePhase::Ready);
    assert_eq!(world.phase(), VmPhase::Running);
}

#[tokio::test]
async fn a_host_that_restarts_copies_anew_and_what_is_copied_waits_for_that() {
    let (world, _) = World::in_block_pool().await;
    let (_, volume) = world.clone_vm(None);
    world.drivers().fail(Some(in_use));
    world.settle().await;
    assert_eq!(world.volume_phase(volume), VolumePhase::Creating);

    // Its host goes down in the middle of it. The VM was to run, and is started by itself.
    let update = VmUpdate {
        autostart: Some(true),
        ..VmUpdate::default()
    };
    let (vm, host) = (world.vm, world.host);
    let macs = vec![];
    world.agreed.apply(Command::VmUpdate { vm, update, macs });
    world.agreed.apply(Command::HostBooted {
        host,
        boot_id: "another".into(),
    });
    world.settle().await;
    assert_eq!((world.phase(), world.process()), (VmPhase::Starting, None));
    let condition = |state: &State| state.vm(vm).unwrap().condition.clone().unwrap();
    let why = world.agreed.read(condition);
    assert_eq!(why.code, FaultCode::BeingCloned, "{why:?}");

    world.drivers().fail(None);
    world.settle().await;
    assert_eq!(world.volume_phase(volume), VolumePhase::Ready);
    assert_eq!(world.phase(), VmPhase::Running);
}

#[tokio::test]
async fn a_copy_that_was_made_and_not_told_is_not_made_again() {
    let world = World::new();
    world.settle().await;
    let (_, volume) = world.clone_vm(None);
    let (plan, progress) = (world.planned_copy().await, Progress::new(Percent(0)));
    world.hands.volumes.copy(plan, progress).await.unwrap();
    // While the copy is open, no other file can get its inode number.
    let path = world.volume_path(None, volume);
    let copy = fs::File::open(&path).unwrap();
    world.settle().await;
    assert_eq!(world.volume_phase(volume), VolumePhase::Ready);
    assert_eq!(
        path.metadata().unwrap().ino(),
        copy.metadata().unwrap().ino()
    );
}

#[tokio::test]
async fn a_copy_that_takes_long_holds_up_no_other_volume() {
    let (world, pool) = World::in_block_pool().await;
    let (_, volume) = world.clone_vm(None);
    world.drivers().hold(true);
    let another = async {
        world.calls_are_held(1).await;
        let another = world.add_volume("another", Some(pool));
        skip_second().await;
        let is_ready = |state: &State| state.volume(another).unwrap().phase == VolumePhase::Ready;
        world.agreed.until(is_ready, PATIENCE).await;
        assert_eq!(world.volume_phase(volume), VolumePhase::Creating);
        world.drivers().hold(false);
    };
    let (round, ()) = tokio::join!(once(&world.agreed, world.host, &world.hands), another);
    round.unwrap();
    assert_eq!(world.volume_phase(volume), VolumePhase::Ready);
    assert_eq!(world.drivers().copies(), 1);
}

#[tokio::test]
async fn a_cancelled_clone_stops_its_copy_before_it_is_deleted() {
    let (world, _) = World::in_block_pool().await;
    let (clone, volume) = world.clone_vm(None);
    let job = |state: &State| state.tasks().find_map(|it| it.parent);
    let task = world.agreed.read(job).unwrap();
    world.drivers().hold(true);
    let cancel = async {
        world.calls_are_held(1).await;
        world.agreed.apply(Command::TaskCancel { task });
        for _ in 0..3 {
            skip_second().await;
        }
        assert_eq!(world.volume_phase(volume), VolumePhase::Creating);
        world.drivers().hold(false);
    };
    let (round, ()) = tokio::join!(once(&world.agreed, world.host, &world.hands), cancel);
    round.unwrap();
    world.settle().await;
    assert_eq!(world.drivers().copies(), 0);
    let is_gone = |state: &State| state.vm(clone).is_none() && state.volume(volume).is_none();
    assert!(world.agreed.read(is_gone));
}
