//! The dry run of an evacuation.

use api::ids::{PoolId, VmId, VolumeId};
use api::pools::evacuation::{PoolContent, PoolEvacuate, PoolEvacuationPlan};
use api::units::Millis;

use super::EvacuationChange;
use super::contents::{self, Content, Obstacle, Route};
use crate::apply::Step;
use crate::command::Meta;
use crate::moves::{self, MoveReport};
use crate::refused::Refused;
use crate::state::State;

impl State {
    /// Simulates the evacuation of a pool, on a copy of the state.
    ///
    /// # Errors
    /// The destination is unsuitable, or some hosts cannot evacuate pools yet.
    pub fn into_pool_evacuation_plan(
        mut self,
        pool: PoolId,
        spec: &PoolEvacuate,
    ) -> Result<PoolEvacuationPlan, Refused> {
        let meta = Meta::host(Millis(0));
        self.understood(&meta, &EvacuationChange::Cancel.command(pool))?;
        let to = super::destination(&self, pool, spec)?;
        let revision = self.revision();
        let step = &mut Step::begin(&mut self, revision, &meta);
        let mut planned = Vec::new();
        for content in contents::volumes(step.state, pool, to) {
            let volume = predict(step, content, to, spec);
            let vm_state = contents::open_vm_state(step.state, pool, VolumeId(volume.object))
                .filter(|_| volume.blocker.is_some());
            planned.push(volume);
            planned.extend(vm_state.map(|it| predict(step, it, to, spec)));
        }
        // Listed only now, because those moves can leave VM state behind.
        for content in contents::others(step.state, pool) {
            planned.push(predict(step, content, to, spec));
        }
        Ok(PoolEvacuationPlan { contents: planned })
    }
}

fn predict(step: &mut Step<'_>, content: Content, to: PoolId, spec: &PoolEvacuate) -> PoolContent {
    let mut dropped_snapshots = Vec::new();
    if spec.drop_snapshots
        && let Some(volume) = step.state.volume(VolumeId(content.object))
    {
        let snapshots = step.state.snapshots_to_drop(volume, Some(to));
        dropped_snapshots.extend(snapshots.iter().map(|it| it.name.clone()));
    }
    let (delay, blocker) = match content.route.and_then(|it| simulate(step, it, spec)) {
        Ok(()) => {
            step.state.simulate_arrival(VolumeId(content.object), to);
            (None, None)
        }
        Err(Obstacle::Delay(why)) => (Some(why.into()), None),
        Err(Obstacle::Blocker(why)) => {
            dropped_snapshots.clear();
            (None, Some(why.into()))
        }
    };
    PoolContent {
        object: content.object,
        description: content.description,
        dropped_snapshots,
        delay,
        blocker,
    }
}

fn simulate(step: &mut Step<'_>, route: Route, spec: &PoolEvacuate) -> Result<(), Obstacle> {
    // Keeps the derived task IDs apart.
    step.revision += 1;
    // Every write searches this list.
    step.changes.clear();
    let task = step.derived_task(VmId(route.volume.0));
    route.begin(step, task, spec.drop_snapshots)?;
    for report in [
        MoveReport::Starting(1),
        MoveReport::Synchronized(1),
        MoveReport::CleanedUp,
    ] {
        moves::observed(step, route.volume, task, &report).map_err(Obstacle::Blocker)?;
    }
    Ok(())
}
