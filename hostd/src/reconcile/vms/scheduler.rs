//! Runs the steps of different VMs concurrently.
//!
//! Each change and each timer begins a round, in which a VM gets at most one step. A VM that is
//! still busy, or finds no free slot, gets its step when a running one ends. Steps are always
//! planned afresh, and the running ones are polled by the same task, so none advances meanwhile.
//!
//! The VMs that use the same pools form a lane. Each lane has a few slots even when the host's
//! are taken, so a hung pool delays only its own VMs.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::{Discriminant, discriminant};
use std::time::Duration;

use api::ids::{ImageId, PoolId, VmId};
use api::units::Millis;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use hostd_state::{State, VmReport, Want};
use hostd_sys::background;
use tokio::time::{Instant, sleep_until};
use tracing::{info, warn};

use super::VmLoop;
use super::steps::{Step, WantedVm, being_launched, is_incoming, plan, time_out, wanted};
use crate::loops::{BACK_OFF_FIRST, Pacer, SETTLE};
use crate::reconcile::set::Rounds;
use crate::reconcile::settled::Settled;
use crate::reconcile::{Agreed, IDLE, RoundError};
use crate::storage::passes;
use crate::vms::BackendTypes;
use crate::vms::{Launcher, LocalVm, VmNotice};
use crate::workers::Workers;

/// The pause between rounds while a VM waits for something that causes no event.
const SOON: Duration = Duration::from_millis(500);
/// How many VMs a host launches at a time for each CPU, and at least for each lane.
const LAUNCHES_PER_CPU: usize = 2;
const LAUNCHES_MIN: usize = 4;
/// The most slots for steps of one kind. Each may run a storage program in the host's reserve.
const STEPS_MAX: usize = 16;

#[derive(Debug, Clone, PartialEq)]
enum Work {
    Step(Step),
    Media(Vec<Option<ImageId>>),
    /// Removes the answer file from the process of this generation.
    AnswerFile(u64),
}

impl Work {
    fn kind(&self) -> Option<Discriminant<Step>> {
        match self {
            Self::Step(step) => Some(discriminant(step)),
            Self::Media(_) | Self::AnswerFile(_) => None,
        }
    }
}

/// The running or last work of a VM.
struct Attempt {
    work: Work,
    lane: Vec<PoolId>,
    round: u64,
    /// When this work last failed, and the pause before it is repeated.
    failure: Option<(Instant, Duration)>,
}

struct Schedule<'a> {
    round: u64,
    running: Workers<'a, VmId, (VmId, Result<(), RoundError>)>,
    attempts: BTreeMap<VmId, Attempt>,
    /// The VMs of this host when the logs of others were last removed.
    swept: Settled<Vec<VmId>>,
}

impl Schedule<'_> {
    fn new() -> Self {
        Self {
            round: 0,
            running: Workers::new(),
            attempts: BTreeMap::new(),
            swept: Settled::default(),
        }
    }

    fn earlier(&self, vm: VmId, work: &Work) -> Option<&Attempt> {
        self.attempts.get(&vm).filter(|it| it.work == *work)
    }

    /// The lane of each running step of this kind.
    fn running_like(&self, work: &Work) -> Vec<&Vec<PoolId>> {
        let alike = (self.attempts.iter()).filter(|it| it.1.work.kind() == work.kind());
        let running = alike.filter(|it| self.running.contains(it.0));
        running.map(|it| &it.1.lane).collect()
    }

    fn ended(&mut self, (vm, result): (VmId, Result<(), RoundError>)) {
        if let Some(attempt) = self.attempts.get_mut(&vm) {
            let pause = (attempt.failure).map_or(BACK_OFF_FIRST, |it| IDLE.min(it.1 * 2));
            attempt.failure = result.is_err().then(|| (Instant::now(), pause));
        }
        if let Err(error) = result {
            warn!(%vm, %error, "a VM step failed; retrying");
            background::failed(&error);
        }
    }
}

impl<A: Agreed, B: BackendTypes> Rounds for VmLoop<A, B> {
    /// Runs one round to its end, and returns its first error.
    fn once(&self) -> BoxFuture<'_, Result<Duration, RoundError>> {
        Box::pin(async {
            let (mut schedule, mut result) = (Schedule::new(), Ok(()));
            loop {
                let pause = self.begin_steps(&mut schedule);
                match schedule.running.next_ended().await {
                    Some((_, ended)) => result = result.and(ended),
                    None => return result.map(|()| pause),
                }
            }
        })
    }

    fn repeat(self: Box<Self>, mut pacer: Pacer) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let (mut schedule, mut next_plan) = (Schedule::new(), None);
            loop {
                tokio::select! {
                    biased;
                    Some(ended) = schedule.running.next_ended() => {
                        schedule.ended(ended);
                        next_plan.get_or_insert(Instant::now() + SETTLE);
                        continue;
                    }
                    () = pacer.next() => schedule.round += 1,
                    () = sleep_until(next_plan.unwrap_or_else(Instant::now)), if next_plan.is_some() => {}
                }
                next_plan = None;
                pacer.pause(self.begin_steps(&mut schedule));
            }
        })
    }
}

impl<A: Agreed, B: BackendTypes> VmLoop<A, B> {
    /// Begins the work that is due, and returns the longest pause before the next round.
    fn begin_steps<'a>(&'a self, schedule: &mut Schedule<'a>) -> Duration {
        let mut want = self.agreed.read(|state| wanted(state, self.host));
        time_out(&mut want, &self.stops);
        let mut have = self.backends.launcher.list();
        self.agreed
            .read(|state| have.retain(|process| !is_incoming(state, self.host, &want, process)));
        self.upkeep(&want, &have, &schedule.swept);
        let is_held = self.backends.hold.is_held();
        let (mut due, mut vms) = (self.work(&want, &have), BTreeSet::new());
        due.retain(|it| vms.insert(it.0));
        let (round, running) = (schedule.round, &schedule.running);
        (schedule.attempts)
            .retain(|vm, it| it.round == round || vms.contains(vm) || running.contains(vm));

        let cpus = |state: &State| state.host(self.host).map_or(0, |it| it.inventory.cpus);
        let slots = LAUNCHES_MIN.max(self.agreed.read(cpus) as usize * LAUNCHES_PER_CPU);
        have.retain(|it| being_launched(std::slice::from_ref(it)) > 0);
        let starting = Vec::from_iter(have.iter().map(|it| self.lane(it.vm)));
        let asked = BTreeSet::from_iter(want.iter().filter(|it| it.asked).map(|it| it.vm));
        // Repetitions go last, so that VMs which wait for a lock cannot keep all slots.
        due.sort_by_key(|(vm, work)| {
            (
                schedule.earlier(*vm, work).map(|it| it.round),
                !asked.contains(vm),
            )
        });
        for (vm, work) in due {
            let failure = schedule.earlier(vm, &work).and_then(|it| it.failure);
            // A start that a user waits for is not held back by the processes that are starting.
            let starting = match work {
                Work::Step(Step::Launch(_)) if !asked.contains(&vm) => &starting[..],
                _ => &[],
            };
            let (lane, alike) = (self.lane(vm), schedule.running_like(&work));
            let has_slot = alike.len() < slots.saturating_sub(starting.len()).min(STEPS_MAX)
                || (alike.into_iter().chain(starting))
                    .filter(|it| **it == lane)
                    .count()
                    < LAUNCHES_MIN;
            if schedule.running.contains(&vm)
                || (schedule.attempts.get(&vm)).is_some_and(|it| it.round == round)
                || failure.is_some_and(|(at, pause)| at.elapsed() < pause)
                || !has_slot
            {
                continue;
            }
            let future = self.attempt(vm, work.clone()).map(move |it| (vm, it));
            schedule.running.add_inline(vm, future.boxed());
            schedule.attempts.insert(
                vm,
                Attempt {
                    work,
                    lane,
                    round,
                    failure,
                },
            );
        }
        let is_ending = |it: &WantedVm| matches!(it.want, Want::Down { .. } | Want::Gone);
        match vms.is_empty() && !is_held && !want.iter().any(is_ending) {
            true => IDLE,
            false => SOON,
        }
    }

    fn lane(&self, vm: VmId) -> Vec<PoolId> {
        self.agreed.read(|state| {
            let is_used = |id: &PoolId| state.vm(vm).is_some_and(|it| state.vm_uses_pool(it, *id));
            state.pools().map(|it| it.id).filter(is_used).collect()
        })
    }

    /// All that there is to do. A VM's most urgent work comes first.
    fn work(&self, want: &[WantedVm], have: &[LocalVm]) -> Vec<(VmId, Work)> {
        let mut steps = plan(want, have, Millis::now());
        for &LocalVm { vm, generation, .. } in have {
            let reports = self.observations(vm, generation).into_iter();
            steps.extend(reports.map(|it| Step::Report(vm, generation, it)));
        }
        for (vm, generation) in self.agreed.read(|state| state.agents_unheard(self.host)) {
            if self.backends.launcher.inspect(vm).agent_answered_in == Some(generation) {
                steps.push(Step::Report(vm, generation, VmReport::AgentAnswered));
            }
        }
        // A new disk can wait long for its presence map.
        steps.sort_by_key(|it| matches!(it, Step::Plug(..)));
        let steps = (steps.into_iter()).filter_map(|it| self.backends.hold.admit(it));
        let steps = steps.map(|it| (it.vm(), Work::Step(it)));
        let media = self.wrong_media().into_iter();
        let media = media.map(|(vm, discs)| (vm, Work::Media(discs)));
        let stale = self.stale_answer_files().into_iter();
        let stale = stale.map(|(vm, generation)| (vm, Work::AnswerFile(generation)));
        Vec::from_iter(steps.chain(media).chain(stale))
    }

    async fn attempt(&self, vm: VmId, work: Work) -> Result<(), RoundError> {
        let step = match work {
            Work::Media(discs) => return Ok(self.change_media(vm, discs).await?),
            Work::AnswerFile(generation) => return self.remove_answer_file(vm, generation).await,
            Work::Step(step) => step,
        };
        // These two repeat, and are logged where they take effect.
        if !matches!(step, Step::Press(_) | Step::Launch(_)) {
            info!(?step, "VM step");
        }
        match self.perform(step).await {
            Err(RoundError::World(fault)) if passes(&fault) => {
                let task = self
                    .agreed
                    .read(|state| state.vm(vm)?.tasks.last().copied());
                crate::reconcile::report_wait(&self.agreed, task, Some(fault)).await;
                Ok(())
            }
            result => result,
        }
    }

    /// Applies the disks' shares of pool limits and the guestinfo, and removes the logs of VMs that
    /// have left.
    fn upkeep(&self, want: &[WantedVm], have: &[LocalVm], swept: &Settled<Vec<VmId>>) {
        let launcher = &self.backends.launcher;
        for (vm, volume, limits) in self.agreed.read(|state| state.shares(self.host)) {
            launcher.notify(vm, VmNotice::LimitDisk(volume, limits));
        }
        self.agreed.read(|state| {
            let here = want.iter().filter_map(|it| state.vm(it.vm));
            for vm in here.filter(|vm| vm.has_tools()) {
                launcher.notify(vm.id, VmNotice::SetGuestinfo(&vm.tools));
            }
        });
        let is_here = |vm| {
            self.agreed.read(|state| {
                state.vm(vm).is_some_and(|vm| {
                    [Some(vm.host), vm.left_on, vm.migrations.destination()]
                        .contains(&Some(self.host))
                })
            })
        };
        let mut vms = Vec::from_iter(want.iter().map(|it| it.vm));
        vms.extend(have.iter().map(|it| it.vm));
        if swept.remaining(&vms).is_none() {
            self.backends.launcher.retain_outputs(is_here);
            swept.record(vms);
        }
    }
}
