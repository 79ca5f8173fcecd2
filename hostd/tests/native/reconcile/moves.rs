//! Volume moves between pools and local storage.

use std::os::unix::fs::FileExt;

use api::ids::PoolId;
use api::units::Percent;
use api::volumes::VolumeMove;
use hostd::storage::moves::MovePlan;
use hostd::storage::transfer::{VmFiles, VolumeFiles};
use hostd_state::transitions::moves::MoveReport;
use vmm::disk::moving::MoveStep::{Abort, Commit, Start, Status};

use super::*;

impl World {
    fn request_move(&self, volume: VolumeId, to: Option<PoolId>) -> TaskId {
        let task = TaskId::mint();
        let spec = VolumeMove {
            pool: to.map(|it| Ref::Id(it.0)),
            ..Default::default()
        };
        self.agreed
            .apply(Command::VolumeMove { volume, task, spec });
        task
    }

    /// Requests a move to local storage of a volume in an NFS pool, where its VM has variables too.
    async fn moving(is_running: bool) -> (Self, PoolId, VolumeId, TaskId) {
        let (world, pool, volume) = Self::in_pool().await;
        fs::write(world.variables_path(Some(pool), world.vm), "variables").unwrap();
        if is_running {
            world.start();
            world.settle().await;
        }
        let task = world.request_move(volume, None);
        (world, pool, volume, task)
    }

    /// Whether a storage has the volume, and whether it has the VM's variables.
    fn has_copies(&self, pool: Option<PoolId>, volume: VolumeId) -> [bool; 2] {
        let variables = self.variables_path(pool, self.vm);
        [self.volume_path(pool, volume), variables].map(|it| it.exists())
    }

    /// Does what an earlier daemon did before it reported that the mirror is synchronized.
    async fn mirror(&self, from: PoolId, volume: VolumeId) {
        let plan = self.agreed.read(|state| {
            let files = VolumeFiles::of(state.volume(volume).unwrap(), true);
            MovePlan {
                volume: Some((files, Some(from))),
                vm_files: Some((VmFiles::of(state.vm(self.vm).unwrap()), Some(from))),
                to: None,
                rekey: None,
            }
        });
        let (progress, _receiver) = tokio::sync::watch::channel(Percent(0));
        let files = self.hands.volumes.copy_to_pool(plan, progress).await;
        let send = async |step, files| {
            let request = VmRequest::MoveDisk(volume, step, None, files);
            let response = self.hands.launcher.request(self.vm, request).await;
            response.unwrap().move_status().unwrap()
        };
        send(Start { files: 1 }, files.unwrap()).await;
        hostd_testing::until(async || send(Status, Vec::new()).await.synchronized).await;
    }
}

#[tokio::test]
async fn a_move_resumes_from_wherever_the_daemon_stopped() {
    let all = [Abort, Start { files: 1 }, Status, Commit];
    for (is_running, reports, expected) in [
        (false, 0, &all[4..]),
        (true, 0, &all[..]),
        (true, 1, &all[..]),
        (true, 2, &all[3..]),
    ] {
        let (world, pool, volume, task) = World::moving(is_running).await;
        let report = |report| {
            world.agreed.apply(Command::VolumeMoveObserved {
                volume,
                task,
                report,
            });
        };
        if reports >= 1 {
            report(MoveReport::Starting(1));
        }
        if reports == 2 {
            world.mirror(pool, volume).await;
            report(MoveReport::Synchronized(1));
        }
        let earlier = world.hands.launcher.move_steps().len();
        world.settle().await;
        assert_eq!(world.task(task), TaskPhase::Succeeded);
        let mut steps = world.hands.launcher.move_steps().split_off(earlier);
        steps.dedup_by(|a, b| (*a, *b) == (Status, Status));
        assert_eq!(steps, expected);
        assert_eq!(world.has_copies(None, volume), [true; 2]);
        assert_eq!(world.has_copies(Some(pool), volume), [false; 2]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_failed_or_cancelled_move_removes_only_the_new_copy() {
    for is_cancelled in [false, true] {
        let (world, pool, volume, task) = World::moving(true).await;
        let launcher = &world.hands.launcher;
        let fault = Fault::new(FaultCode::StorageError, "disk error", "retry");
        launcher.fail(Some(fault));
        tokio::join!(world.settle(), async {
            while world.has_copies(None, volume) != [true; 2] {
                tokio::task::yield_now().await;
            }
            if is_cancelled {
                world.agreed.apply(Command::VolumeMoveCancel { volume });
            }
        });
        assert!(matches!(world.task(task), TaskPhase::Failed { .. }));
        assert_eq!(launcher.move_steps().last(), Some(&Abort));
        assert_eq!(world.has_copies(None, volume), [false; 2]);
        assert_eq!(world.has_copies(Some(pool), volume), [true; 2]);
        let record = world.agreed.read(|it| it.volume(volume).cloned()).unwrap();
        assert_eq!((record.pool, record.moving), (Some(pool), None));
    }
}

#[tokio::test]
async fn a_cancelled_move_stops_its_copy() {
    let world = World::new();
    let (volume, pool) = (world.volume, world.add_block_pool().await);
    let path = world.volume_path(None, volume);
    let source = fs::File::options().write(true).open(&path).unwrap();
    source.write_all_at(b"data", 0).unwrap();
    world.drivers().hold(true);
    let task = world.request_move(volume, Some(pool));
    tokio::join!(world.settle(), async {
        world.calls_are_held(1).await;
        world.agreed.apply(Command::VolumeMoveCancel { volume });
        skip_second().await;
        world.drivers().hold(false);
    });
    assert!(matches!(world.task(task), TaskPhase::Failed { .. }));
    assert_eq!(world.drivers().copies(), 0);
    assert!(path.exists());
}
