//! Volume moves, from a pool to local storage.

use api::FaultCode;
use api::volumes::VolumeMove;
use hostd::storage::moves::Leftover;
use hostd_state::transitions::moves::MoveReport;
use vmm::disk::moving::MoveStep::{Abort, Commit, Start, Status};

use super::*;

async fn request(world: &World, volume: VolumeId, running: bool) -> TaskId {
    if running {
        world.start();
        world.settle().await;
    }
    let (task, spec) = (
        TaskId::mint(),
        VolumeMove {
            pool: None,
            drop_snapshots: false,
            ..Default::default()
        },
    );
    world
        .agreed
        .apply(Command::VolumeMove { volume, task, spec });
    task
}

#[tokio::test]
async fn a_move_resumes_from_wherever_the_daemon_stopped() {
    let all = [Abort, Start { files: 1 }, Status, Commit];
    for (running, reported, steps) in [
        (false, 0, &all[4..]),
        (true, 0, &all[..]),
        (true, 1, &all[..]),
        (true, 2, &all[3..]),
    ] {
        let (world, pool, volume) = World::in_pool().await;
        let task = request(&world, volume, running).await;
        for report in [MoveReport::Starting(1), MoveReport::Synchronized(1)]
            .into_iter()
            .take(reported)
        {
            world.agreed.apply(Command::VolumeMoveObserved {
                volume,
                task,
                report,
            });
        }
        world.settle().await;
        assert_eq!(world.task(task), TaskPhase::Succeeded);
        assert_eq!(world.hands.launcher.move_steps(), steps);
        let old = [Leftover::Volume(volume), Leftover::VmFiles(world.vm)];
        assert_eq!(
            world.hands.volumes.removed_leftovers(),
            old.map(|it| (it, Some(pool)))
        );
    }
}

#[tokio::test]
async fn a_failed_or_cancelled_move_removes_only_the_new_copy() {
    for cancelled in [false, true] {
        let (world, pool, volume) = World::in_pool().await;
        let task = request(&world, volume, true).await;
        world.hands.volumes.hold_copies(cancelled);
        let (code, cause, next) = (FaultCode::parse("io"), "disk error", "retry");
        world
            .hands
            .launcher
            .fail(Some(Fault::new(code, cause, next)));
        tokio::join!(world.settle(), async {
            while cancelled && world.hands.launcher.move_steps().is_empty() {
                tokio::task::yield_now().await;
            }
            if cancelled {
                world.agreed.apply(Command::VolumeMoveCancel { volume });
            }
        });
        assert!(matches!(world.task(task), TaskPhase::Failed { .. }));
        assert_eq!(world.hands.launcher.move_steps().last(), Some(&Abort));
        let new = [Leftover::Volume(volume), Leftover::VmFiles(world.vm)];
        assert_eq!(
            world.hands.volumes.removed_leftovers(),
            new.map(|it| (it, None))
        );
        let record = world
            .agreed
            .read(|state| state.volume(volume).cloned().unwrap());
        assert_eq!((record.pool, record.moving), (Some(pool), None));
    }
}
