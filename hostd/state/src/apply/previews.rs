//! Dry runs, which apply a command to a copy of the state and describe the result.

use api::failover::{HostLoss, LostVm, OnHostLoss};
use api::ids::{HostId, PoolId, TaskId, VmId, VolumeId};
use api::pools::evacuation::{PoolContent, PoolEvacuate, PoolEvacuationPlan};
use api::snapshots::SnapshotRevertPreview;
use api::units::Millis;
use api::volumes::{VolumeMove, VolumeMovePreview};

use crate::apply::{Command, scope};
use crate::jobs::pool_evacuation::contents::{self, Content, Obstacle, Route};
use crate::jobs::pool_evacuation::{self, EvacuationChange};
use crate::records::{Feature, Meta, Outcome, Refused, State, VmRecord};
use crate::transitions::Step;
use crate::transitions::moves::{self, MoveReport};
use crate::transitions::trash::kept;
use crate::transitions::vms::apply::{Preview, Request, plan};
use crate::transitions::vms::snapshots::differences;

impl State {
    /// The dry run of a command that reverts `vm`, on a copy of the state.
    pub fn preview_revert(
        mut self,
        meta: &Meta,
        vm: api::ids::VmId,
        command: &Command,
    ) -> Result<SnapshotRevertPreview, Refused> {
        self.understood(meta, command)?;
        self.apply(self.revision() + 1, meta, command)?;
        differences::of_revert(&self, vm).ok_or_else(|| Refused::not_found("VM", vm))
    }

    /// The dry run of a move, on a copy of the state. `task` is any unused ID.
    ///
    /// # Errors
    /// The move would be refused even with `drop_snapshots`.
    pub fn preview_move(
        mut self,
        meta: &Meta,
        volume: VolumeId,
        task: TaskId,
        mut spec: VolumeMove,
    ) -> Result<VolumeMovePreview, Refused> {
        spec.drop_snapshots |= self.has(Feature::Flattening);
        let command = Command::VolumeMove { volume, task, spec };
        self.understood(meta, &command)?;
        if let Some(vm) = self.deleted_user(volume).map(|it| it.id) {
            // The daemon merges these snapshots by itself. If it could not, they are listed.
            let revision = self.revision() + 1;
            let _ = kept::assume_merged(&mut Step::begin(&mut self, revision, meta), vm);
        }
        let revision = self.revision() + 1;
        self.apply(revision, meta, &command)?;
        let record = self.volume(volume);
        let record = record.ok_or_else(|| Refused::not_found("volume", volume))?;
        let to = record.moving.as_ref().map_or(record.pool, |it| it.to);
        let snapshots = self.snapshots_to_drop(record, to);
        Ok(VolumeMovePreview {
            snapshots_to_drop: snapshots.iter().map(|it| it.name.clone()).collect(),
            becomes_full_copy: record.linked_to().is_some()
                && self.second_copy_id(record).is_some(),
        })
    }

    /// What would become of the VMs that are up on a host if it was lost now; `decides` says whether the others would be a majority. `None` if there is
    /// no such host.
    pub fn host_loss(&self, host: HostId, decides: bool, now: Millis) -> Option<HostLoss> {
        let name = self.host(host)?.name.clone();
        let meta = Meta {
            term: 1,
            ..Meta::host(now)
        };
        let mut after = self.clone();
        let lost = [
            Command::HostSilent { host },
            Command::HostLost { host, term: 1 },
        ];
        for command in lost {
            let revision = after.revision() + 1;
            // Neither is refused for a host that is there.
            after.apply(revision, &meta, &command).ok()?;
        }
        let up = self.vms().filter(|vm| vm.host == host && vm.is_up());
        let vms = up.map(|vm| {
            let then = after.vm(vm.id).filter(|then| then.host != host);
            let on = then.and_then(|then| self.host(then.host));
            let why = match on {
                Some(_) => None,
                None => Some(self.why_not_elsewhere(vm, after.vm(vm.id))),
            };
            LostVm {
                vm: vm.id,
                name: vm.name.clone(),
                on: on.map(|on| on.name.clone()),
                why,
            }
        });
        Some(HostLoss {
            vms: vms.collect(),
            host,
            name,
            decides,
        })
    }

    fn why_not_elsewhere(&self, vm: &VmRecord, then: Option<&VmRecord>) -> String {
        if let Err(refused) = self.roams(vm) {
            return refused.message;
        }
        if vm.on_host_loss == OnHostLoss::Stay {
            return "the VM's `on_host_loss` policy is `stay`".to_owned();
        }
        if !vm.leased && !self.can_fence(vm) {
            return "a LUN of the VM does not support persistent reservations".to_owned();
        }
        if !vm.leased {
            return "the VM was started without HA protection; restart it to enable protection"
                .to_owned();
        }
        let condition = then.and_then(|then| then.condition.as_ref());
        condition.map_or_else(|| "the VM is stopping".to_owned(), |why| why.cause.clone())
    }

    /// Plans a request on a copy of the state. Needing a restart is not an error here.
    ///
    /// # Errors
    /// The request would be refused for another reason.
    pub fn preview_apply(mut self, meta: &Meta, request: &Request) -> Result<Preview, Refused> {
        let command = request.command();
        self.understood(meta, &command)?;
        let revision = self.revision() + 1;
        let mut step = Step::begin(&mut self, revision, meta);
        let mut preview = None;
        kept::assuming_merges(&mut step, |step| {
            scope::scoped(step, meta, &command, |step| {
                preview = Some(plan(step, request)?.preview);
                Ok(Outcome::default())
            })
        })?;
        preview.ok_or_else(|| Refused::not_found("VM", request.vm))
    }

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
        let to = pool_evacuation::destination(&self, pool, spec)?;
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
        MoveReport::SynchronizedWithFirmware(1),
        MoveReport::CleanedUp,
    ] {
        moves::observed(step, route.volume, task, &report).map_err(Obstacle::Blocker)?;
    }
    Ok(())
}
