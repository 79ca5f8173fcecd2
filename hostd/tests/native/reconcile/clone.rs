//! VMs made of other VMs: copied once, whatever comes in between.

use api::FaultCode;
use api::units::Percent;
use api::vms::VmClone;
use hostd::reconcile::volumes::{self, Step};
use hostd::storage::Progress;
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

    fn volume_phase(&self, volume: VolumeId) -> VolumePhase {
        let phase = |state: &State| state.volume(volume).unwrap().phase;
        self.agreed.read(phase)
    }
}

fn busy() -> Fault {
    Fault::new(
        FaultCode::VolumeInUse,
        "its last process is still going",
        "n",
    )
}

#[tokio::test]
async fn a_clone_of_a_running_vm_has_the_files_and_variables_of_the_snapshot() {
    let world = World::new();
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
    let (clone, volume) = world.clone_vm(Some("a"));
    world.settle().await;
    let plan = world.hands.volumes.copied(volume).unwrap();
    assert_eq!((plan.of, plan.files), (world.volume, vec![0]));
    assert!(!plan.is_head, "the VM writes to another file");
    assert!(world.hands.volumes.has_variables(clone));
    assert_eq!(world.volume_phase(volume), VolumePhase::Ready);
    assert_eq!(world.phase(), VmPhase::Running);
}

#[tokio::test]
async fn a_host_that_restarts_copies_anew_and_what_is_copied_waits_for_that() {
    let world = World::new();
    world.settle().await;
    let (_, volume) = world.clone_vm(None);
    world.hands.volumes.fail(Some(busy()));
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

    world.hands.volumes.fail(None);
    world.settle().await;
    assert_eq!(world.volume_phase(volume), VolumePhase::Ready);
    assert_eq!(world.phase(), VmPhase::Running);
}

#[tokio::test]
async fn a_copy_that_was_made_and_not_told_is_not_made_again() {
    let world = World::new();
    world.settle().await;
    let (_, volume) = world.clone_vm(None);
    let want = world
        .agreed
        .read(|state| volumes::wanted(state, world.host, None));
    let have = world.hands.volumes.list().await.unwrap();
    let steps = volumes::plan(&want, &have);
    let [Step::Copy(plan)] = &steps[..] else {
        panic!("{steps:?}");
    };
    let progress = Progress::new(Percent(0));
    let copied = world.hands.volumes.copy(plan.clone(), progress);
    copied.await.unwrap();
    let made = world.hands.volumes.made();
    world.settle().await;
    assert_eq!(world.volume_phase(volume), VolumePhase::Ready);
    assert_eq!(world.hands.volumes.made(), made);
}

#[tokio::test(start_paused = true)]
async fn a_copy_that_takes_long_holds_up_no_other_volume() {
    let world = World::new();
    world.settle().await;
    let (_, volume) = world.clone_vm(None);
    world.hands.volumes.hold_copies(true);
    let ready = |state: &State, text: &str| {
        let volume = state.volume_ref(&Ref::Name(name(text)));
        volume.is_some_and(|volume| volume.phase == VolumePhase::Ready)
    };
    let another = async {
        while world.hands.volumes.copied(volume).is_none() {
            tokio::task::yield_now().await;
        }
        world.agreed.apply(Command::VolumeCreate {
            volume: VolumeId::mint(),
            task: TaskId::mint(),
            host: world.host,
            spec: VolumeCreate::empty(name("another"), Mib(1)),
        });
        world
            .agreed
            .until(|state| ready(state, "another"), Duration::from_secs(5))
            .await;
        assert_eq!(world.volume_phase(volume), VolumePhase::Creating);
        world.hands.volumes.hold_copies(false);
    };
    let (round, ()) = tokio::join!(once(&world.agreed, world.host, &world.hands), another);
    round.unwrap();
    assert_eq!(world.volume_phase(volume), VolumePhase::Ready);
}

#[tokio::test(start_paused = true)]
async fn a_cancelled_clone_stops_its_copy_before_it_is_deleted() {
    let world = World::new();
    world.settle().await;
    let (clone, volume) = world.clone_vm(None);
    let job = |state: &State| state.tasks().find_map(|it| it.parent);
    let (task, made) = (world.agreed.read(job).unwrap(), world.hands.volumes.made());
    world.hands.volumes.hold_copies(true);
    let cancel = async {
        while world.hands.volumes.copied(volume).is_none() {
            tokio::task::yield_now().await;
        }
        world.agreed.apply(Command::TaskCancel { task });
        // The clock is paused, so this only lets the reconciler's timers fire.
        tokio::time::sleep(Duration::from_secs(3)).await;
        assert_eq!(world.volume_phase(volume), VolumePhase::Creating);
        world.hands.volumes.hold_copies(false);
    };
    let (round, ()) = tokio::join!(once(&world.agreed, world.host, &world.hands), cancel);
    round.unwrap();
    world.settle().await;
    assert_eq!(world.hands.volumes.made(), made);
    let is_gone = |state: &State| state.vm(clone).is_none() && state.volume(volume).is_none();
    assert!(world.agreed.read(is_gone));
}
