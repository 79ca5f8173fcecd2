//! Follows the VMs of an import plan, and prints their progress.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use api::FaultCode;
use api::client::Client;
use api::import_plans::{ImportPhase, ImportPlan, ImportPlanVm, ImportStage};
use api::names::Name;
use clap::Args;
use indicatif::{ProgressBar, ProgressStyle};

use super::status;
use crate::args::seconds;
use crate::failure::Failure;
use crate::output::{Output, escaped, joined, note};
use crate::progress;
use crate::waiting::{POLL_EVERY, retry};

/// The positions in the plan of the VMs that a command is about. Their source IDs can change.
type Chosen = BTreeSet<usize>;

/// What a command waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Goal {
    /// Any end other than a failure.
    Idle,
    /// Imported, or ready for the cutover of a warm plan.
    Copied,
    CutOver,
    /// A cancelled cutover has been undone.
    Cancelled,
    RolledBack,
}

impl Goal {
    fn waits_for(self, vm: &ImportPlanVm) -> bool {
        let is_requested = vm.cutover_at.is_some();
        match (self, vm.stage) {
            (_, Some(ImportStage::CuttingOver | ImportStage::RestartingSource)) => true,
            (Self::Cancelled, _) => false,
            (_, Some(ImportStage::Ready)) | (Self::CutOver, Some(_)) => is_requested,
            (Self::CutOver, None) if vm.cutover_error.is_some() => false,
            _ => vm.phase.is_active(),
        }
    }

    /// Judges a VM for which the command no longer waits.
    fn is_reached(self, vm: &ImportPlanVm) -> bool {
        let error = vm.cutover_error.as_ref();
        let is_down = (vm.condition.as_ref()).is_some_and(|it| it.code == FaultCode::NotStarted);
        let has_failed = vm.phase == ImportPhase::Failed
            || is_down
            || error.is_some_and(|it| it.code != FaultCode::CutoverCancelled);
        let is_done = vm.phase == ImportPhase::Done;
        match self {
            Self::Idle => !has_failed,
            Self::Copied => (is_done && !is_down) || vm.stage == Some(ImportStage::Ready),
            Self::CutOver => is_done && !is_down,
            Self::Cancelled => !has_failed && !is_done,
            // The rollback of a VM that was still queued has nothing to undo.
            Self::RolledBack => matches!(vm.phase, ImportPhase::RolledBack | ImportPhase::Pending),
        }
    }
}

#[derive(Debug, Args)]
pub(crate) struct Timeout {
    /// Maximum time to wait; the plan continues after a timeout [default: no limit]
    #[arg(long, value_name = "SECONDS", value_parser = seconds)]
    timeout: Option<Duration>,
}

#[derive(Debug, Args)]
pub(crate) struct Follow {
    /// Return as soon as the request is accepted
    #[arg(long)]
    no_wait: bool,
    #[command(flatten)]
    limit: Timeout,
}

impl Follow {
    /// Calls [`run`] unless `--no-wait` was given.
    pub(super) async fn until(
        &self,
        client: &Client,
        plan: ImportPlan,
        chosen: &Chosen,
        goal: Goal,
        output: Output,
    ) -> Result<(), Failure> {
        if self.no_wait {
            let text = "request accepted; follow it with `lqx import plan watch`";
            return output.object(&plan, text);
        }
        run(client, plan, chosen, goal, &self.limit, output).await
    }
}

/// The named VMs or, without names, those that pass `by_default`.
pub(super) fn select(
    plan: &ImportPlan,
    names: &[String],
    by_default: fn(&ImportPlanVm) -> bool,
) -> Result<Chosen, Failure> {
    let mut chosen = Chosen::new();
    if names.is_empty() {
        chosen.extend((0..plan.vms.len()).filter(|index| by_default(&plan.vms[*index])));
    }
    for text in names {
        let name = text.parse::<Name>().ok();
        let is_named =
            |vm: &ImportPlanVm| vm.source_name == *text || name.as_ref() == Some(&vm.name);
        let by_id = plan.vms.iter().position(|vm| vm.source_id == *text);
        let index = by_id.or_else(|| plan.vms.iter().position(is_named));
        let missing = || Failure::Ended(format!("import plan `{}` has no VM `{text}`", plan.name));
        chosen.insert(index.ok_or_else(missing)?);
    }
    Ok(chosen)
}

pub(super) fn vms_of<'a>(plan: &'a ImportPlan, chosen: &Chosen) -> Vec<&'a ImportPlanVm> {
    chosen
        .iter()
        .filter_map(|index| plan.vms.get(*index))
        .collect()
}

/// Waits until each VM has reached or missed `goal`. A miss is an error.
pub(super) async fn run(
    client: &Client,
    mut plan: ImportPlan,
    chosen: &Chosen,
    goal: Goal,
    limit: &Timeout,
    output: Output,
) -> Result<(), Failure> {
    let (id, started) = (plan.id, Instant::now());
    let mut screen = Screen::new();
    loop {
        let vms = vms_of(&plan, chosen);
        let timed_out = limit.timeout.is_some_and(|it| started.elapsed() >= it);
        if timed_out || !vms.iter().any(|vm| goal.waits_for(vm)) {
            screen.bar.finish_and_clear();
            output.object(&plan, status::report(&vms))?;
            if goal == Goal::Copied && vms.iter().any(|vm| vm.stage == Some(ImportStage::Ready)) {
                note("ready VMs wait for `lqx import plan cutover`");
            }
            return outcome(&vms, goal);
        }
        screen.show(&vms);
        tokio::time::sleep(POLL_EVERY).await;
        plan = retry(async || client.import_plan_get(id).await).await?;
    }
}

fn outcome(vms: &[&ImportPlanVm], goal: Goal) -> Result<(), Failure> {
    if vms.iter().any(|vm| goal.waits_for(vm)) {
        return Err(Failure::Timeout(
            "the plan continues; follow it with `lqx import plan watch`".to_owned(),
        ));
    }
    let missed = vms.iter().filter(|vm| !goal.is_reached(vm));
    let missed = joined(missed.map(|vm| format!("{} ({})", vm.name, status::state(vm))));
    match missed.is_empty() {
        true => Ok(()),
        false => Err(Failure::Ended(format!("not completed: {missed}"))),
    }
}

/// Logs changes to standard error. A terminal also shows a live table of the active VMs.
struct Screen {
    bar: ProgressBar,
    /// By source ID: the state, the cause and the tenth of the copy that were logged last.
    logged: BTreeMap<String, (String, Option<String>, u128)>,
    warned: BTreeSet<String>,
}

impl Screen {
    fn new() -> Self {
        let style = ProgressStyle::with_template("{msg}");
        let style = style.unwrap_or_else(|_| ProgressStyle::default_spinner());
        Self {
            bar: ProgressBar::new_spinner().with_style(style),
            logged: BTreeMap::new(),
            warned: BTreeSet::new(),
        }
    }

    fn show(&mut self, vms: &[&ImportPlanVm]) {
        let is_queued = |vm: &ImportPlanVm| vm.phase == ImportPhase::Queued && vm.stage.is_none();
        let mut busy = Vec::new();
        for vm in vms {
            if vm.phase == ImportPhase::Pending || is_queued(vm) {
                continue;
            }
            busy.extend(vm.phase.is_active().then_some(*vm));
            let tenth = match self.bar.is_hidden() {
                true => progress::percent(&status::current(vm).1) / 10,
                false => 0,
            };
            let cause = vm.condition.as_ref().map(|it| it.cause.clone());
            let state = (status::state(vm), cause, tenth);
            if self.logged.get(&vm.source_id) != Some(&state) {
                self.logged.insert(vm.source_id.clone(), state);
                self.bar.suspend(|| note(&status::line(vm)));
            }
            for warning in &vm.warnings {
                let text = escaped(&format!("warning: {}: {warning}", vm.name), &[]);
                if self.warned.insert(text.clone()) {
                    self.bar.suspend(|| note(&text));
                }
            }
        }
        let queued = vms.iter().filter(|vm| is_queued(vm));
        let text = format!("{}queued: {}", status::vm_table(&busy), queued.count());
        self.bar.set_message(text);
    }
}

#[cfg(test)]
mod tests {
    use api::units::Millis;
    use serde_json::{from_value, json};

    use super::Goal::{Cancelled, Copied, CutOver, Idle, RolledBack};
    use super::*;

    /// `words` are the phase, and optionally the stage and the code of the cutover's error.
    fn vm(words: &str) -> ImportPlanVm {
        let mut words = words.split(' ');
        let (phase, stage, code) = (words.next(), words.next(), words.next());
        let error = code.map(|code| json!({ "code": code, "cause": "", "since": 0, "next": "" }));
        let vm = json!({ "source_id": "vm-1", "source_name": "web", "folder": "/", "name": "web",
            "progress": { "copied_bytes": 0, "total_bytes": 1 },
            "phase": phase, "stage": stage, "cutover_error": error });
        from_value(vm).unwrap()
    }

    fn exit_status(vm: &ImportPlanVm, goal: Goal) -> i32 {
        outcome(&[vm], goal).map_or_else(|failure| failure.status(), |()| 0)
    }

    #[test]
    fn the_exit_status_says_whether_the_goal_was_reached() {
        for (words, goal, status) in [
            ("done", Copied, 0),
            ("failed", Copied, 1),
            ("rolled_back", Copied, 1),
            ("copying", Copied, 4),
            ("copying catching_up", Copied, 4),
            ("copying ready", Copied, 0),
            ("queued ready", Copied, 0),
            ("done", CutOver, 0),
            ("copying cutting_over", CutOver, 4),
            ("copying ready cutover_cancelled", CutOver, 1),
            ("copying initial_copy cutover_missed", CutOver, 1),
            ("copying initial_copy", Cancelled, 0),
            ("copying ready cutover_cancelled", Cancelled, 0),
            ("copying ready source_not_restarted", Cancelled, 1),
            ("stopping_source restarting_source", Cancelled, 4),
            ("done", Cancelled, 1),
            ("rolled_back", RolledBack, 0),
            ("failed", RolledBack, 1),
            ("pending", Idle, 0),
            ("failed", Idle, 1),
            ("copying ready cutover_missed", Idle, 1),
        ] {
            assert_eq!(exit_status(&vm(words), goal), status, "{words} {goal:?}");
        }
    }

    #[test]
    fn a_cutover_whose_vm_could_not_start_has_failed() {
        let mut vm = vm("done");
        let condition = json!({ "code": "not_started", "cause": "", "since": 0, "next": "" });
        vm.condition = from_value(condition).unwrap();
        let statuses = [Idle, Copied, CutOver].map(|goal| exit_status(&vm, goal));
        assert_eq!(statuses, [1, 1, 1]);
    }

    #[test]
    fn a_requested_cutover_is_awaited() {
        for words in ["queued", "copying initial_copy", "copying ready"] {
            let mut vm = vm(words);
            vm.cutover_at = Some(Millis(1));
            assert_eq!([Idle, CutOver].map(|goal| exit_status(&vm, goal)), [4, 4]);
        }
    }
}
