//! The mark on the source of a move, which tells a recovery that a newer copy may exist.
//!
//! The host writes it before it reports the new copy as synchronized, and removes it before it
//! disturbs that copy. A mark can outlast its move, so it never causes a deletion.

use api::FaultCode;
use api::ids::{HostId, TaskId};
use api::volumes::VolumePhase;

use crate::records::volumes::moves::{Attempt, Move, MoveMark, MoveStage};
use crate::records::{Fault, Feature, VolumeRecord};
use crate::rules::volumes;
use crate::transitions::Step;
use crate::transitions::volumes::held;

/// The mark on the destination of a move while a VM mirrors its disk there.
pub const UNFINISHED: &str = "unfinished";

impl MoveMark {
    /// Why a volume with this mark is held.
    pub fn fault(&self) -> Fault {
        if self.0 == UNFINISHED {
            return Fault {
                code: FaultCode::VolumeMoved,
                ..volumes::fault()
            };
        }
        let place = match self.0.splitn(3, '.').collect::<Vec<_>>()[..] {
            [kind @ ("pool" | "host"), id, name] => format!("{kind} `{name}` ({id})"),
            _ => "other storage".to_owned(),
        };
        Fault::new(
            FaultCode::VolumeMoved,
            format!("the volume was being moved to {place}, so this copy may lack later writes"),
            "adopt the copy that `lqx pool findings` lists there; if it is lost or the move \
                   never ended, use this one with `lqx volume accept`",
        )
    }
}

/// An aborted move without a second copy, whose clean-up only removes the volume's mark.
pub(crate) fn removal(volume: &VolumeRecord, task: TaskId) -> Move {
    Move {
        task,
        host: volume.host,
        from: volume.pool,
        to: volume.pool,
        vm: None,
        vm_files: None,
        stage: MoveStage::Aborted,
        attempt: Attempt::default(),
    }
}

/// Drops the moves of a removed host, and lets `heir` unmark the sources that stay in use. A
/// recovered state cannot tell which those are, so unseen volumes keep their marks.
pub(crate) fn host_removed(step: &mut Step<'_>, host: HostId, heir: HostId) {
    let uncommitted = super::select(step.state, |it| {
        it.host == host
            && it.stage != MoveStage::Committed
            && (it.attempt.number > 0 || it.from == it.to)
    });
    super::abandon(step, host);
    for id in uncommitted {
        if let Some(mut volume) = step.state.volume(id).cloned()
            && step.state.has(Feature::HeldVolumes)
            && step.state.is_shared(&volume)
            && !volume.is_unseen()
        {
            volume.moving = Some(Move {
                host: heir,
                ..removal(&volume, TaskId(id.0))
            });
            step.put_volume(volume);
        }
    }
}

/// Drops the moves of a host that recovers the cluster. A host's own storage has no marks, because
/// its state has every attempt. That state can lack the commit, after which another host may have
/// started a stopped VM on the new copy.
pub(crate) fn cluster_recovered(step: &mut Step<'_>, founder: HostId) {
    let (state, mut sources) = (&*step.state, Vec::new());
    for volume in state.volumes().filter(|it| it.phase == VolumePhase::Ready) {
        if let Some(it) = &volume.moving
            && state.has(Feature::HeldVolumes)
            && (it.host, it.stage) == (founder, MoveStage::Copying)
            && it.attempt.number > 0
            && it.from != it.to
            && !state.is_shared(volume)
        {
            sources.push((volume.id, MoveMark::new(state, it.to, founder)));
        }
    }
    super::abandon(step, founder);
    for (id, mark) in sources {
        let mut users = step.state.usage.volumes.get(&id).into_iter().flatten();
        let is_in_use = users.any(|vm| step.state.vm(*vm).is_some_and(|vm| vm.is_up()));
        if let Some(volume) = step.state.volume(id).filter(|_| !is_in_use).cloned() {
            held::hold(step, volume, &mark.fault());
        }
    }
}
