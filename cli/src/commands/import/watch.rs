//! Follows the VMs of an import plan, and prints their progress.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use api::client::Client;
use api::import_plans::{ImportPhase, ImportPlan, ImportPlanVm};
use api::names::Name;
use clap::Args;
use indicatif::{ProgressBar, ProgressStyle};

use crate::args::seconds;
use crate::failure::Failure;
use crate::output::{Details, Output, duration, escaped, joined, note, table, word};
use crate::progress;
use crate::waiting::{POLL_EVERY, retry};

/// The source IDs of the VMs that a command is about.
type Ids = BTreeSet<String>;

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
        ids: &Ids,
        goal: Option<ImportPhase>,
        output: Output,
    ) -> Result<(), Failure> {
        if self.no_wait {
            let text = "request accepted; follow it with `lqx import plan watch`";
            return output.object(&plan, text);
        }
        run(client, plan, ids, goal, &self.limit, output).await
    }
}

/// The named VMs or, without names, those whose phase passes `by_default`.
pub(super) fn select(
    plan: &ImportPlan,
    names: &[String],
    by_default: fn(ImportPhase) -> bool,
) -> Result<Ids, Failure> {
    let mut ids = Ids::new();
    if names.is_empty() {
        let vms = plan.vms.iter().filter(|vm| by_default(vm.phase));
        ids.extend(vms.map(|vm| vm.source_id.clone()));
    }
    for text in names {
        let name = text.parse::<Name>().ok();
        let is_named =
            |vm: &&ImportPlanVm| vm.source_name == *text || name.as_ref() == Some(&vm.name);
        let by_id = plan.vms.iter().find(|vm| vm.source_id == *text);
        let vm = by_id.or_else(|| plan.vms.iter().find(is_named));
        let missing = || Failure::Ended(format!("import plan `{}` has no VM `{text}`", plan.name));
        ids.insert(vm.ok_or_else(missing)?.source_id.clone());
    }
    Ok(ids)
}

/// Waits until none of the VMs is active. A VM that does not end in `goal` is an error; without a
/// `goal`, only a failed VM is.
pub(super) async fn run(
    client: &Client,
    mut plan: ImportPlan,
    ids: &Ids,
    goal: Option<ImportPhase>,
    limit: &Timeout,
    output: Output,
) -> Result<(), Failure> {
    let (id, started) = (plan.id, Instant::now());
    let mut screen = Screen::new();
    loop {
        let vms = Vec::from_iter(plan.vms.iter().filter(|vm| ids.contains(&vm.source_id)));
        let timed_out = limit.timeout.is_some_and(|it| started.elapsed() >= it);
        if timed_out || !vms.iter().any(|vm| vm.phase.is_active()) {
            screen.bar.finish_and_clear();
            output.object(&plan, report(&vms))?;
            return outcome(&vms, goal);
        }
        screen.show(&vms);
        tokio::time::sleep(POLL_EVERY).await;
        plan = retry(async || client.import_plan_get(id).await).await?;
    }
}

fn outcome(vms: &[&ImportPlanVm], goal: Option<ImportPhase>) -> Result<(), Failure> {
    if vms.iter().any(|vm| vm.phase.is_active()) {
        return Err(Failure::Timeout(
            "the plan continues; follow it with `lqx import plan watch`".to_owned(),
        ));
    }
    let missed = vms.iter().filter(|vm| match (vm.phase, goal) {
        // The rollback of a VM that was still queued has nothing to undo.
        (ImportPhase::Pending, Some(ImportPhase::RolledBack)) => false,
        (phase, Some(goal)) => phase != goal,
        (phase, None) => phase == ImportPhase::Failed,
    });
    let missed = joined(missed.map(|vm| format!("{} ({})", vm.name, word(&vm.phase))));
    match missed.is_empty() {
        true => Ok(()),
        false => Err(Failure::Ended(format!("not completed: {missed}"))),
    }
}

/// Logs changes to standard error. A terminal also shows a live table of the active VMs.
struct Screen {
    bar: ProgressBar,
    /// By source ID: the phase, the cause and the tenth of the copy that were logged last.
    logged: BTreeMap<String, (ImportPhase, Option<String>, u128)>,
}

impl Screen {
    fn new() -> Self {
        let style = ProgressStyle::with_template("{msg}");
        let style = style.unwrap_or_else(|_| ProgressStyle::default_spinner());
        Self {
            bar: ProgressBar::new_spinner().with_style(style),
            logged: BTreeMap::new(),
        }
    }

    fn show(&mut self, vms: &[&ImportPlanVm]) {
        let mut busy = Vec::new();
        for vm in vms {
            if matches!(vm.phase, ImportPhase::Pending | ImportPhase::Queued) {
                continue;
            }
            busy.extend(vm.phase.is_active().then_some(*vm));
            let tenth = match self.bar.is_hidden() {
                true => progress::percent(&vm.progress) / 10,
                false => 0,
            };
            let cause = vm.condition.as_ref().map(|it| it.cause.clone());
            let state = (vm.phase, cause, tenth);
            if self.logged.get(&vm.source_id) != Some(&state) {
                self.logged.insert(vm.source_id.clone(), state);
                self.bar.suspend(|| note(&line(vm)));
            }
        }
        let queued = vms.iter().filter(|vm| vm.phase == ImportPhase::Queued);
        let text = format!("{}queued: {}", vm_table(&busy), queued.count());
        self.bar.set_message(text);
    }
}

fn line(vm: &ImportPlanVm) -> String {
    let mut text = format!("{}: {}", vm.name, word(&vm.phase));
    if vm.phase == ImportPhase::Copying {
        text = format!("{text}, {}", progress::summary(&vm.progress));
    }
    if let Some(condition) = &vm.condition {
        text = format!("{text}: {}", condition.cause);
    }
    escaped(&text, &[])
}

fn vm_table(vms: &[&ImportPlanVm]) -> String {
    let rows = vms.iter().map(|vm| {
        let copy = &vm.progress;
        let rate = copy.bytes_per_second.map(progress::rate);
        vec![
            vm.name.to_string(),
            vm.source_name.clone(),
            word(&vm.phase),
            progress::share(copy),
            rate.unwrap_or_default(),
            copy.eta_seconds.map(duration).unwrap_or_default(),
        ]
    });
    let headers = ["name", "source vm", "state", "copied", "rate", "eta"];
    table(&headers, rows.collect())
}

/// The table of the VMs, followed by their conditions.
pub(super) fn report(vms: &[&ImportPlanVm]) -> String {
    let mut sections = vec![vm_table(vms).trim_end().to_owned()];
    for vm in vms.iter().filter(|vm| vm.condition.is_some()) {
        let mut details = Details::default();
        details.add("VM", &vm.name).conditions(&vm.condition);
        sections.push(details.into());
    }
    sections.join("\n\n")
}

#[cfg(test)]
mod tests {
    use expect_test::expect;
    use serde_json::json;

    use super::*;

    fn vm(phase: &str) -> ImportPlanVm {
        let progress = json!({ "copied_bytes": 1 << 28, "total_bytes": 1 << 30,
            "bytes_per_second": 1 << 20, "eta_seconds": 768 });
        let condition = json!({ "code": "c", "cause": "a\nb", "since": 0, "next": "wait" });
        let vm = json!({ "source_id": "vm-1", "source_name": "w\u{1b}c", "folder": "/",
            "name": "web", "phase": phase, "progress": progress, "condition": condition });
        serde_json::from_value(vm).unwrap()
    }

    #[test]
    fn progress_and_causes_are_printed_as_text() {
        let vm = vm("copying");
        assert_eq!(
            line(&vm),
            "web: copying, 25 % of 1 GiB, 1 MiB/s, 12 min left: a\\nb"
        );
        expect![[r#"
            NAME  SOURCE VM  STATE    COPIED         RATE     ETA
            web   w\u{1b}c   copying  25 % of 1 GiB  1 MiB/s  12 min

            VM         web
            Condition  a
                       b (c)
            Next step  wait"#]]
        .assert_eq(&report(&[&vm]));
    }

    #[test]
    fn the_exit_status_says_whether_the_goal_was_reached() {
        let (done, rolled_back) = (Some(ImportPhase::Done), Some(ImportPhase::RolledBack));
        for (phase, goal, status) in [
            ("done", done, 0),
            ("failed", done, 1),
            ("rolled_back", done, 1),
            ("copying", done, 4),
            ("rolled_back", rolled_back, 0),
            ("failed", rolled_back, 1),
            ("pending", None, 0),
            ("failed", None, 1),
        ] {
            let result = outcome(&[&vm(phase)], goal);
            let found = result.map_or_else(|failure| failure.status(), |()| 0);
            assert_eq!(found, status, "{phase} {goal:?}");
        }
    }
}
