//! From what is wanted of a host's VMs and what there is to what is to be done.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use api::ids::{HostId, TaskId, VmId};
use api::units::Millis;
use api::vms::{VmExit, VmPhase};
use hostd_state::records::vms::changes::Plug;
use hostd_state::{Fault, State, StopMode, VmReport, Want};
use hostd_sys::sightings::Sightings;
use hostd_sys::timers;

use crate::{LocalVm, Phase, Saving};

/// How often the power button is pressed: a guest that still boots does not hear it.
const PRESS_AGAIN: Duration = Duration::from_secs(5);
/// For so long a VM that is being launched keeps others from it.
const LAUNCHED_WITHIN: Duration = Duration::from_secs(30);

/// What there is to do.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    /// Open what it needs and start it, or report why not.
    Launch(VmId),
    /// Tell what was seen.
    Report(VmId, u64, VmReport),
    /// Press its power button.
    Press(VmId),
    /// End its process.
    Kill(VmId),
    /// It has another host, and runs no more here: say so.
    LetGo(VmId),
    /// Clear away what is left of an ended process.
    Forget(VmId),
    /// Nothing is left of it: say so.
    Removed(VmId),
    /// Have a device plugged in or out.
    Plug(VmId, u64, Plug),
    /// Tell what became of one.
    Plugged(VmId, u64, TaskId, Option<Fault>),
    /// Report the devices of its process.
    ReportDevices(VmId, u64),
    /// Have its state written.
    Suspend(VmId, u64),
    /// Tell that it was not.
    NotSuspended(VmId, u64, Fault),
}

impl Step {
    /// The VM that the step concerns.
    pub fn vm(&self) -> VmId {
        match self {
            Self::Launch(vm)
            | Self::Report(vm, ..)
            | Self::Press(vm)
            | Self::Kill(vm)
            | Self::LetGo(vm)
            | Self::Forget(vm)
            | Self::Removed(vm)
            | Self::Plug(vm, ..)
            | Self::Plugged(vm, ..)
            | Self::ReportDevices(vm, ..)
            | Self::Suspend(vm, ..)
            | Self::NotSuspended(vm, ..) => *vm,
        }
    }
}

/// A VM of this host, as far as it matters here.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WantedVm {
    /// Which.
    pub vm: VmId,
    /// What shall be.
    pub want: Want,
    /// What was told last.
    pub phase: VmPhase,
    /// Whether somebody who asked for it waits.
    pub asked: bool,
    /// Whether it was told that its guest has panicked.
    pub panicked: bool,
    /// Whether it was told of nothing that is wrong with it.
    pub well: bool,
    /// Whether it is said that this host is lost.
    pub stranded: bool,
    /// It is known to stand for a disk.
    pub waits_for_disk: bool,
    /// Its guest is known to hang.
    pub hangs: bool,
    /// And its process is to end for that.
    pub is_given_up: bool,
    /// It was taken from this host, and its next one waits until it surely runs no more here.
    pub to_let_go: bool,
    /// Devices that are to come or go.
    pub plugs: Vec<Plug>,
    /// Only its process knows where its devices are.
    pub lacks_pci_slots: bool,
}

/// The VMs of this host, in the order in which they come up, and those that were taken from it.
pub fn wanted(state: &State, host: HostId) -> Vec<WantedVm> {
    let left: BTreeSet<VmId> = state.to_let_go(host).map(|vm| vm.id).collect();
    let here = state
        .vms()
        .filter(|vm| vm.host == host || left.contains(&vm.id));
    let here =
        hostd_state::rules::vms::failover::in_restart_order(state, here.map(|vm| vm.id).collect());
    let here = here.into_iter().filter_map(|vm| state.vm(vm));
    here.map(|vm| WantedVm {
        vm: vm.id,
        want: match vm.host == host {
            true => vm.want(),
            false => Want::Nothing,
        },
        phase: vm.phase,
        asked: !vm.tasks.is_empty(),
        panicked: vm.has_panicked(),
        well: vm.accepts_failures(),
        stranded: vm.is_stranded(),
        waits_for_disk: vm.waits_for_disk(),
        hangs: vm.hangs(),
        is_given_up: vm.is_given_up(),
        to_let_go: left.contains(&vm.id),
        plugs: vm.plugs.clone(),
        lacks_pci_slots: state.lacks_pci_slots(vm),
    })
    .collect()
}

/// Whether a process belongs to an incoming migration, and so has to be kept from [`plan`], which
/// would kill it. `state` must be at least as recent as `process`; `want` may be older.
pub fn is_incoming(state: &State, host: HostId, want: &[WantedVm], process: &LocalVm) -> bool {
    !want.iter().any(|want| want.vm == process.vm)
        && state.expects_process(host, process.vm, process.generation)
}

/// Turns each shutdown that has used up its time into a power-off, or leaves a request no time.
pub fn time_out(want: &mut [WantedVm], stops: &Sightings<(VmId, Want)>) {
    stops.retain(|stop| want.iter().any(|it| (it.vm, it.want) == *stop));
    for it in want {
        let stop = (it.vm, it.want);
        let Want::Down { mode, .. } = &mut it.want else {
            continue;
        };
        match mode {
            StopMode::Within { timeout_ms, .. }
                if stops.age(stop) >= Duration::from_millis(*timeout_ms) =>
            {
                *mode = StopMode::Kill;
            }
            StopMode::Request { timeout_ms, .. }
                if stops.age(stop) >= timers::period(Duration::from_millis(*timeout_ms)) =>
            {
                *timeout_ms = 0;
            }
            _ => {}
        }
    }
}

/// How many VMs are being launched. One that takes too long does not count any more.
pub fn being_launched(have: &[LocalVm]) -> usize {
    let launched = |vm: &&LocalVm| vm.phase == Phase::Starting && vm.age < LAUNCHED_WITHIN;
    have.iter().filter(launched).count()
}

/// From what is wanted and what there is to what is to be done: at most one step for each VM.
pub fn plan(want: &[WantedVm], have: &[LocalVm], now: Millis) -> Vec<Step> {
    let mut have: BTreeMap<VmId, &LocalVm> = have.iter().map(|vm| (vm.vm, vm)).collect();
    let wanted: Vec<Step> = want
        .iter()
        .filter_map(|want| step(want, have.remove(&want.vm), now))
        .collect();
    // What no record knows was removed while nobody looked.
    let unknown = have.into_values().filter_map(away);
    wanted.into_iter().chain(unknown).collect()
}

/// Out of the way with it.
fn away(have: &LocalVm) -> Option<Step> {
    match have.phase {
        Phase::Ended(_) => Some(Step::Forget(have.vm)),
        Phase::Starting | Phase::Running | Phase::Paused => end(have),
    }
}

/// Once it was killed it is only waited for.
fn end(have: &LocalVm) -> Option<Step> {
    (!have.killed).then_some(Step::Kill(have.vm))
}

fn step(want: &WantedVm, have: Option<&LocalVm>, now: Millis) -> Option<Step> {
    let vm = want.vm;
    if want.to_let_go {
        let runs = have.filter(|have| !have.has_stopped());
        return Some(runs.map_or(Step::LetGo(vm), |_| Step::Kill(vm)));
    }
    match (want.want, have) {
        (Want::Nothing, None) => None,
        (Want::Gone, None) => Some(Step::Removed(vm)),
        (Want::Nothing | Want::Gone, Some(have)) => away(have),
        (
            Want::Up { generation } | Want::Down { generation, .. } | Want::OnDisk { generation },
            Some(have),
        ) if have.generation != generation => away(have),
        (Want::Up { generation }, None) => Some(match want.phase {
            VmPhase::Starting => Step::Launch(vm),
            VmPhase::Stopped
            | VmPhase::Running
            | VmPhase::Paused
            | VmPhase::Stopping
            | VmPhase::Suspending
            | VmPhase::Suspended
            | VmPhase::Failed
            | VmPhase::Deleting => {
                let status = "the process disappeared without an exit status".to_owned();
                Step::Report(
                    vm,
                    generation,
                    VmReport::Ended(VmExit::ProcessDied { status }),
                )
            }
        }),
        (Want::OnDisk { generation }, None) => {
            let status = "the process disappeared without an exit status".to_owned();
            let ended = VmReport::Ended(VmExit::ProcessDied { status });
            Some(Step::Report(vm, generation, ended))
        }
        (Want::Down { generation, .. }, None) => Some(Step::Report(
            vm,
            generation,
            VmReport::Ended(VmExit::Stopped),
        )),
        (
            Want::Up { generation } | Want::Down { generation, .. } | Want::OnDisk { generation },
            Some(LocalVm {
                phase: Phase::Ended(exit),
                ..
            }),
        ) => Some(Step::Report(vm, generation, VmReport::Ended(exit.clone()))),
        (Want::Up { generation }, Some(have)) => match (&have.phase, want.phase) {
            (Phase::Running, VmPhase::Running) | (Phase::Paused, VmPhase::Paused)
                if have.panicked && !want.panicked =>
            {
                Some(Step::Report(vm, generation, VmReport::Panicked))
            }
            (Phase::Running, VmPhase::Running) if have.hangs == Some(true) && want.is_given_up => {
                end(have)
            }
            (Phase::Running, VmPhase::Running) if want.stranded => {
                Some(Step::Report(vm, generation, VmReport::Running))
            }
            (Phase::Paused, VmPhase::Paused) if want.stranded => {
                Some(Step::Report(vm, generation, VmReport::Paused))
            }
            (Phase::Running, VmPhase::Running)
                if have.hangs.is_some_and(|hangs| hangs != want.hangs) && !want.panicked =>
            {
                let report = match !want.hangs {
                    true => VmReport::GuestHangs,
                    false => VmReport::GuestGoesOn,
                };
                Some(Step::Report(vm, generation, report))
            }
            (Phase::Running, VmPhase::Running) | (Phase::Paused, VmPhase::Paused)
                if have.disk_wait.is_some() != want.waits_for_disk
                    && (want.waits_for_disk || want.well) =>
            {
                let report = have.disk_wait.clone().unwrap_or(VmReport::RoomFound);
                Some(Step::Report(vm, generation, report))
            }
            (Phase::Running, VmPhase::Running) | (Phase::Paused, VmPhase::Paused) => {
                match &have.failure {
                    Some(failure) if want.well => {
                        Some(Step::Report(vm, generation, failure.clone()))
                    }
                    Some(_) | None => plug_step(want, generation, have),
                }
            }
            (Phase::Running, _) => Some(Step::Report(vm, generation, VmReport::Running)),
            (Phase::Paused, _) => Some(Step::Report(vm, generation, VmReport::Paused)),
            (Phase::Starting | Phase::Ended(_), _) => None,
        },
        (Want::OnDisk { generation }, Some(have)) => match &have.saving {
            Saving::No => Some(Step::Suspend(vm, generation)),
            Saving::UnderWay => None,
            Saving::Failed(fault) => Some(Step::NotSuspended(vm, generation, fault.clone())),
        },
        (Want::Down { mode, generation }, Some(have)) => match mode {
            StopMode::Kill => end(have),
            StopMode::Graceful { deadline } if now >= deadline => end(have),
            StopMode::Request {
                timeout_ms: 0,
                revision,
            } => Some(Step::Report(
                vm,
                generation,
                VmReport::ShutdownIgnored { revision },
            )),
            StopMode::Graceful { .. } | StopMode::Within { .. } | StopMode::Request { .. } => {
                let due = have.button.is_none_or(|ago| ago >= PRESS_AGAIN);
                (due && have.phase == Phase::Running).then_some(Step::Press(vm))
            }
        },
    }
}

/// The outcomes first; then one device after the other, in the order in which they were asked for.
fn plug_step(want: &WantedVm, generation: u64, have: &LocalVm) -> Option<Step> {
    let known = |plug: &Plug| Some((plug.task, have.plugs.get(&plug.task)?.clone()?));
    if let Some((task, outcome)) = want.plugs.iter().find_map(known) {
        return Some(Step::Plugged(want.vm, generation, task, outcome.err()));
    }
    let Some(first) = want.plugs.first() else {
        return (want.lacks_pci_slots).then_some(Step::ReportDevices(want.vm, generation));
    };
    let begun = have.plugs.contains_key(&first.task);
    (!begun).then(|| Step::Plug(want.vm, generation, first.clone()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use api::FaultCode;
    use api::ids::VolumeId;
    use hostd_state::records::vms::changes::{PlugDevice, PlugHow};
    use hostd_sys::fault;

    const NOW: Millis = Millis(1_000_000);

    fn have(vm: VmId, generation: u64, phase: Phase) -> LocalVm {
        LocalVm {
            vm,
            generation,
            phase,
            age: Duration::ZERO,
            button: None,
            panicked: false,
            failure: None,
            disk_wait: None,
            hangs: None,
            plugs: BTreeMap::new(),
            saving: Saving::No,
            killed: false,
        }
    }

    fn wanted_vm(vm: VmId, want: Want, phase: VmPhase) -> WantedVm {
        WantedVm {
            vm,
            want,
            phase,
            asked: false,
            panicked: false,
            well: true,
            stranded: false,
            waits_for_disk: false,
            hangs: false,
            is_given_up: false,
            to_let_go: false,
            plugs: Vec::new(),
            lacks_pci_slots: false,
        }
    }

    fn one(want: Want, phase: VmPhase, have: Option<LocalVm>) -> Option<Step> {
        let vm = have.as_ref().map_or_else(VmId::mint, |have| have.vm);
        let wanted = wanted_vm(vm, want, phase);
        let steps = plan(&[wanted], have.as_slice(), NOW);
        assert!(steps.len() <= 1);
        steps.into_iter().next()
    }

    #[test]
    fn a_vm_that_hangs_while_it_is_launched_does_not_hold_its_place_for_ever() {
        let launched = |age| LocalVm {
            age,
            ..have(VmId::mint(), 7, Phase::Starting)
        };
        let runs = have(VmId::mint(), 7, Phase::Running);
        let hangs = launched(LAUNCHED_WITHIN);
        let one = launched(LAUNCHED_WITHIN - Duration::from_secs(1));
        assert_eq!(being_launched(&[runs, hangs, one]), 1);
    }

    #[test]
    fn a_wanted_vm_is_launched_reported_and_then_left_alone() {
        let vm = VmId::mint();
        let up = Want::Up { generation: 7 };
        assert!(matches!(
            one(up, VmPhase::Starting, None),
            Some(Step::Launch(_))
        ));
        assert_eq!(
            one(up, VmPhase::Starting, Some(have(vm, 7, Phase::Starting))),
            None
        );
        let running = Some(Step::Report(vm, 7, VmReport::Running));
        assert_eq!(
            one(up, VmPhase::Starting, Some(have(vm, 7, Phase::Running))),
            running
        );
        assert_eq!(
            one(up, VmPhase::Paused, Some(have(vm, 7, Phase::Running))),
            running
        );
        assert_eq!(
            one(up, VmPhase::Running, Some(have(vm, 7, Phase::Running))),
            None
        );
        let mut there = have(vm, 7, Phase::Running);
        there.panicked = true;
        let panicked = Some(Step::Report(vm, 7, VmReport::Panicked));
        assert_eq!(one(up, VmPhase::Running, Some(there.clone())), panicked);
        assert_eq!(one(up, VmPhase::Starting, Some(there.clone())), running);
        let told = WantedVm {
            panicked: true,
            well: false,
            ..wanted_vm(vm, up, VmPhase::Running)
        };
        let cause = "gone".to_owned();
        there.failure = Some(VmReport::TpmFailed { cause });
        assert_eq!(plan(&[told], &[there.clone()], NOW), []);
        there.panicked = false;
        let cause = "gone".to_owned();
        let failed = Some(Step::Report(vm, 7, VmReport::TpmFailed { cause }));
        assert_eq!(one(up, VmPhase::Running, Some(there)), failed);
    }

    #[test]
    fn that_there_is_no_room_is_told_and_that_there_is_again() {
        let vm = VmId::mint();
        let up = Want::Up { generation: 7 };
        let mut there = have(vm, 7, Phase::Running);
        there.disk_wait = Some(VmReport::NoRoom);
        let step =
            |want: WantedVm, have: &LocalVm| plan(&[want], std::slice::from_ref(have), NOW).pop();
        let known = |waits_for_disk: bool| WantedVm {
            well: !waits_for_disk,
            waits_for_disk,
            ..wanted_vm(vm, up, VmPhase::Running)
        };
        let report = |report| Some(Step::Report(vm, 7, report));
        assert_eq!(step(known(false), &there), report(VmReport::NoRoom));
        assert_eq!(step(known(true), &there), None);
        there.disk_wait = None;
        assert_eq!(step(known(true), &there), report(VmReport::RoomFound));
        assert_eq!(step(known(false), &there), None);
    }

    #[test]
    fn devices_are_plugged_one_after_the_other_and_their_outcomes_told() {
        let vm = VmId::mint();
        let plug = |how| Plug {
            task: TaskId::mint(),
            device: PlugDevice::Disk(VolumeId::mint()),
            how,
            undo: None,
        };
        let (first, second) = (plug(PlugHow::Add), plug(PlugHow::Remove));
        let wanted = WantedVm {
            plugs: vec![first.clone(), second.clone()],
            ..wanted_vm(vm, Want::Up { generation: 7 }, VmPhase::Running)
        };
        let mut there = have(vm, 7, Phase::Running);
        let step = |wanted: &WantedVm, there: &LocalVm| {
            plan(
                std::slice::from_ref(wanted),
                std::slice::from_ref(there),
                NOW,
            )
            .pop()
        };
        let begin = Some(Step::Plug(vm, 7, first.clone()));
        assert_eq!(step(&wanted, &there), begin);
        there.plugs.insert(first.task, None);
        assert_eq!(step(&wanted, &there), None);
        there.plugs.insert(first.task, Some(Ok(())));
        let told = Some(Step::Plugged(vm, 7, first.task, None));
        assert_eq!(step(&wanted, &there), told);
        let wanted = WantedVm {
            plugs: vec![second.clone()],
            ..wanted
        };
        let next = Some(Step::Plug(vm, 7, second.clone()));
        assert_eq!(step(&wanted, &there), next);
        let silent = fault(FaultCode::GuestSilent, "no", "force it");
        there.plugs.insert(second.task, Some(Err(silent.clone())));
        let told = Some(Step::Plugged(vm, 7, second.task, Some(silent)));
        assert_eq!(step(&wanted, &there), told);
        // What ends has nothing plugged any more.
        let down = WantedVm {
            want: Want::Down {
                generation: 7,
                mode: StopMode::Kill,
            },
            phase: VmPhase::Stopping,
            ..wanted
        };
        assert_eq!(step(&down, &there), Some(Step::Kill(vm)));
    }

    #[test]
    fn an_end_is_reported_before_it_is_cleared_away() {
        let vm = VmId::mint();
        let ended = || Some(have(vm, 7, Phase::Ended(VmExit::TripleFault)));
        let told = Some(Step::Report(vm, 7, VmReport::Ended(VmExit::TripleFault)));
        assert_eq!(
            one(Want::Up { generation: 7 }, VmPhase::Running, ended()),
            told
        );
        assert_eq!(
            one(
                Want::Down {
                    generation: 7,
                    mode: StopMode::Kill
                },
                VmPhase::Stopping,
                ended()
            ),
            told
        );
        assert_eq!(
            one(Want::Nothing, VmPhase::Failed, ended()),
            Some(Step::Forget(vm))
        );
        assert_eq!(
            one(Want::Up { generation: 8 }, VmPhase::Starting, ended()),
            Some(Step::Forget(vm))
        );
        assert_eq!(
            one(Want::Gone, VmPhase::Deleting, ended()),
            Some(Step::Forget(vm))
        );
        assert!(matches!(
            one(Want::Gone, VmPhase::Deleting, None),
            Some(Step::Removed(_))
        ));
    }

    #[test]
    fn a_process_of_another_generation_or_of_no_record_is_ended() {
        let vm = VmId::mint();
        let old = have(vm, 6, Phase::Running);
        assert_eq!(
            one(
                Want::Up { generation: 7 },
                VmPhase::Starting,
                Some(old.clone())
            ),
            Some(Step::Kill(vm))
        );
        assert_eq!(plan(&[], &[old], NOW), [Step::Kill(vm)]);
        assert_eq!(
            plan(&[], &[have(vm, 6, Phase::Ended(VmExit::Stopped))], NOW),
            [Step::Forget(vm)]
        );
    }

    #[test]
    fn a_vm_that_has_another_host_is_let_go_once_nothing_of_it_runs_here() {
        let vm = VmId::mint();
        let plan = |to_let_go, have: &LocalVm| {
            let wanted = WantedVm {
                to_let_go,
                ..wanted_vm(vm, Want::Nothing, VmPhase::Starting)
            };
            plan(&[wanted], std::slice::from_ref(have), NOW)
        };
        let mut there = have(vm, 7, Phase::Running);
        assert_eq!(plan(true, &there), [Step::Kill(vm)]);
        // Its files may keep it for as long as their server is away.
        there.killed = true;
        assert_eq!(plan(true, &there), [Step::LetGo(vm)]);
        assert_eq!(plan(false, &there), []);
        there.phase = Phase::Ended(VmExit::Stopped);
        assert_eq!(plan(true, &there), [Step::LetGo(vm)]);
        assert_eq!(plan(false, &there), [Step::Forget(vm)]);
    }

    #[test]
    fn a_running_vm_without_a_process_is_reported_and_never_started_twice() {
        let step = one(Want::Up { generation: 7 }, VmPhase::Running, None);
        assert!(matches!(
            step,
            Some(Step::Report(
                _,
                7,
                VmReport::Ended(VmExit::ProcessDied { .. })
            ))
        ));
        let step = one(
            Want::Down {
                generation: 7,
                mode: StopMode::Kill,
            },
            VmPhase::Stopping,
            None,
        );
        assert!(matches!(
            step,
            Some(Step::Report(_, 7, VmReport::Ended(VmExit::Stopped)))
        ));
    }

    #[test]
    fn a_graceful_stop_presses_now_and_then_and_kills_at_the_deadline() {
        let vm = VmId::mint();
        let graceful = |deadline| Want::Down {
            generation: 7,
            mode: StopMode::Graceful { deadline },
        };
        let later = graceful(Millis(NOW.0 + 1));
        let mut running = have(vm, 7, Phase::Running);
        assert_eq!(
            one(later, VmPhase::Stopping, Some(running.clone())),
            Some(Step::Press(vm))
        );
        running.button = Some(Duration::from_secs(1));
        assert_eq!(one(later, VmPhase::Stopping, Some(running.clone())), None);
        running.button = Some(PRESS_AGAIN);
        assert_eq!(
            one(later, VmPhase::Stopping, Some(running.clone())),
            Some(Step::Press(vm))
        );
        assert_eq!(
            one(graceful(NOW), VmPhase::Stopping, Some(running)),
            Some(Step::Kill(vm))
        );
        // Before its guest runs there is nobody to hear the button.
        assert_eq!(
            one(later, VmPhase::Stopping, Some(have(vm, 7, Phase::Starting))),
            None
        );
    }
}
