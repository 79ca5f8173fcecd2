//! Starts a test, failover or failback, follows it, and prints its report.

use std::time::{Duration, Instant};

use api::client::{Client, ClientError};
use api::endpoints::Accepted;
use api::names::Ref;
use api::recovery_plans::{RecoveryPlan, RecoveryRun, RecoveryStart, RecoveryVm};
use api::tasks::TaskPhase;
use api::units::Millis;
use clap::Args;

use crate::args::{Wait, timestamp};
use crate::commands::backup::LongWait;
use crate::commands::site::replicas::wait_until;
use crate::failure::Failure;
use crate::output::{Output, escaped, joined, note, table, time, word};
use crate::size;
use crate::terminal::confirm;
use crate::waiting::{POLL_EVERY, retry};

#[derive(Debug, Args)]
pub(crate) struct Test {
    #[command(flatten)]
    run: Run,
    /// Use the last points up to this time, such as 2030-06-01T02:00Z [default: the newest]
    #[arg(long, value_name = "TIME", value_parser = point_time)]
    at: Option<Millis>,
    /// Keep the test VMs until `lqx recovery cleanup`
    #[arg(long)]
    keep: bool,
}

#[derive(Debug, Args)]
pub(crate) struct Failover {
    /// Shut the VMs down at the other site and receive their last changes first
    #[arg(long, conflicts_with = "at")]
    planned: bool,
    /// Fail over although the other site answers, and lose the writes since the last points
    #[arg(long, conflicts_with = "planned")]
    unplanned: bool,
    /// Use the last points up to this time, such as 2030-06-01T02:00Z [default: the newest]
    #[arg(long, value_name = "TIME", value_parser = point_time)]
    at: Option<Millis>,
    #[command(flatten)]
    takeover: Takeover,
}

#[derive(Debug, Args)]
pub(crate) struct Takeover {
    #[command(flatten)]
    run: Run,
    /// Fail if a guest at the other site takes longer to shut down [default: 300]
    #[arg(long, value_name = "SECONDS")]
    shutdown_timeout: Option<u32>,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
}

#[derive(Debug, Args)]
struct Run {
    /// Plan name or ID
    plan: Ref,
    /// Only this VM of the plan (repeatable)
    #[arg(long, value_delimiter = ',')]
    vm: Vec<Ref>,
    /// How long to wait for each guest agent; use 0 for guests without one [default: 300; test: 60]
    #[arg(long, value_name = "SECONDS")]
    boot_timeout: Option<u32>,
    #[command(flatten)]
    wait: LongWait,
}

impl Run {
    fn request(&self) -> RecoveryStart {
        RecoveryStart {
            vms: self.vm.clone(),
            boot_timeout_seconds: self.boot_timeout,
            ..RecoveryStart::default()
        }
    }
}

impl Takeover {
    async fn confirmed_request(
        &self,
        client: &Client,
        verb: &str,
        effect: &str,
    ) -> Result<RecoveryStart, Failure> {
        super::print_warnings(&client.recovery_plan_get(&self.run.plan).await?);
        let vms = match self.run.vm.is_empty() {
            true => format!("all VMs of plan {}", self.run.plan),
            false => joined(&self.run.vm),
        };
        confirm(self.yes, &format!("{effect}\n{verb} {vms}?"))?;
        Ok(RecoveryStart {
            shutdown_timeout_seconds: self.shutdown_timeout,
            ..self.run.request()
        })
    }
}

pub(super) async fn test(client: &Client, options: &Test, output: Output) -> Result<(), Failure> {
    let run = &options.run;
    let request = RecoveryStart {
        at: options.at,
        keep: options.keep,
        ..run.request()
    };
    let accepted = client.recovery_plan_test(&run.plan, &request).await?;
    super::print_warnings(&accepted.object);
    if run.boot_timeout.is_none() {
        note("the test waits for guest agents; use --boot-timeout 0 for guests without one");
    }
    follow(client, accepted, &run.wait, output).await
}

pub(super) async fn failover(
    client: &Client,
    options: &Failover,
    output: Output,
) -> Result<(), Failure> {
    let effect = match options.planned {
        true => "The VMs are shut down at the other site, and start here with all their data.",
        false => {
            "The VMs start here without the writes since their recovery points. The other site \
             shuts its copies down when it learns of this."
        }
    };
    let request = RecoveryStart {
        at: options.at,
        planned: options.planned,
        unplanned: options.unplanned,
        ..options
            .takeover
            .confirmed_request(client, "Fail over", effect)
            .await?
    };
    let run = &options.takeover.run;
    let accepted = client.recovery_plan_failover(&run.plan, &request).await?;
    follow(client, accepted, &run.wait, output).await
}

pub(super) async fn failback(
    client: &Client,
    options: &Takeover,
    reprotect: bool,
    output: Output,
) -> Result<(), Failure> {
    let effect = "The VMs are shut down at both sites, and start here with the other site's data.";
    let request = options
        .confirmed_request(client, "Fail back", effect)
        .await?;
    let run = &options.run;
    // Unlike `recovery_plan_failback`, this also reverses replication on hosts of 0.6.0.
    let accepted = client.recovery_plan_take_back(&run.plan, &request).await?;
    let (began, report) = (Instant::now(), accepted.object.failover.clone());
    follow(client, accepted, &run.wait, output).await?;
    let Some(report) = report.filter(|_| reprotect && !run.wait.no_wait) else {
        return Ok(());
    };
    let client = &super::all_projects(client);
    let mut replicas = retry(async || client.replica_list().await).await?.items;
    replicas.retain(|replica| report.vms.iter().any(|it| it.vm == replica.vm));
    let Some(site) = replicas.first().map(|it| it.site) else {
        return Err(Failure::Ended("the VMs are no longer replicated".into()));
    };
    note("waiting for the first points to reach the other site");
    let timeout = run.wait.timeout.saturating_sub(began.elapsed());
    wait_until(client, site, replicas, timeout, |it| it.point_at.is_some()).await
}

pub(super) async fn cleanup(
    client: &Client,
    plan: &Ref,
    wait: &Wait,
    output: Output,
) -> Result<(), Failure> {
    let mut current = client.recovery_plan_cleanup(plan).await?;
    let began = Instant::now();
    while current.test.as_ref().is_some_and(|run| run.needs_cleanup) {
        if wait.no_wait {
            let text = "cleaning up in the background; see `lqx recovery show`";
            return output.object(&current, text);
        }
        if began.elapsed() >= wait.timeout {
            return Err(Failure::Timeout(format!(
                "still cleaning up after {} s; see `lqx recovery show`",
                wait.timeout.as_secs()
            )));
        }
        tokio::time::sleep(POLL_EVERY).await;
        current = retry(async || client.recovery_plan_get(plan).await).await?;
    }
    output.object(
        &current,
        format!("test of plan {} cleaned up", current.name),
    )
}

pub(super) fn state(run: &RecoveryRun) -> String {
    match (run.ended_at, &run.error) {
        (None, _) => format!("running since {}", time(run.started_at)),
        (Some(at), None) => format!("succeeded at {}", time(at)),
        (Some(at), Some(_)) if run.cancelled => format!("cancelled at {}", time(at)),
        (Some(at), Some(_)) => format!("failed at {}", time(at)),
    }
}

pub(super) fn report(run: &RecoveryRun) -> String {
    let after = |at: Option<Millis>| {
        let seconds = at.map(|at| at.0.saturating_sub(run.started_at.0) as f64 / 1000.0);
        seconds.map(|it| format!("{it:.1} s")).unwrap_or_default()
    };
    let headers = [
        "vm",
        "group",
        "point",
        "result",
        "running after",
        "agent after",
        "sent",
        "message",
    ];
    let rows = run.vms.iter().map(|vm| {
        vec![
            vm.name.to_string(),
            vm.group.saturating_add(1).to_string(),
            vm.point_at.map(time).unwrap_or_default(),
            word(&vm.phase),
            after(vm.running_at),
            after(vm.agent_at),
            size::bytes(vm.sent_bytes),
            vm.message.clone().unwrap_or_default(),
        ]
    });
    let mut heading = format!("{} {}", word(&run.kind).replace('_', " "), state(run));
    if let Some(error) = &run.error {
        heading += &format!(": {}", escaped(error, &[]));
    }
    if run.needs_cleanup && run.ended_at.is_some() {
        heading += "\n`lqx recovery cleanup` deletes the test VMs";
    }
    format!("{heading}\n{}", table(&headers, rows.collect()).trim_end())
}

/// Prints each VM's progress, and then the report, even if the run has failed.
async fn follow(
    client: &Client,
    accepted: Accepted<RecoveryPlan>,
    wait: &LongWait,
    output: Output,
) -> Result<(), Failure> {
    let (plan, task) = (accepted.object.id, accepted.task);
    let own_run = |plan: RecoveryPlan| {
        let mut runs = plan.test.into_iter().chain(plan.failover);
        runs.find(|run| run.task == task).ok_or_else(|| {
            Failure::Ended(format!(
                "another run has replaced this one; see `lqx task show {task}`"
            ))
        })
    };
    if wait.no_wait {
        let text = format!("task {task} runs in the background; see `lqx recovery show`");
        return output.object(&own_run(accepted.object)?, text);
    }
    // The task has no project.
    let client = &super::all_projects(client);
    let (began, poll) = (Instant::now(), Some(Duration::from_secs(1)));
    let mut shown = Vec::<String>::new();
    loop {
        let seen = retry(async || client.task_get(task, poll).await).await?;
        let run = own_run(retry(async || client.recovery_plan_get(plan).await).await?)?;
        let result = match seen.phase {
            TaskPhase::Succeeded => Ok(()),
            TaskPhase::Failed { error } => Err(Failure::from(ClientError::TaskFailed(error))),
            TaskPhase::Running if began.elapsed() >= wait.timeout => {
                Err(Failure::Timeout(format!(
                    "task {task} is still running after {} s",
                    wait.timeout.as_secs()
                )))
            }
            TaskPhase::Running => {
                let lines: Vec<_> = run.vms.iter().map(progress).collect();
                for line in lines.iter().filter(|line| !shown.contains(line)) {
                    note(line);
                }
                shown = lines;
                continue;
            }
        };
        output.object(&run, report(&run))?;
        return result;
    }
}

fn progress(vm: &RecoveryVm) -> String {
    let line = format!("{}: {}", vm.name, word(&vm.phase).replace('_', " "));
    match &vm.message {
        Some(message) => format!("{line} ({})", escaped(message, &[])),
        None => line,
    }
}

/// The end of the given second, so that a time from `lqx site points` selects that point.
fn point_time(text: &str) -> Result<Millis, String> {
    timestamp(text).map(|at| Millis(at.0 + 999))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_printed_time_of_a_point_selects_it_and_no_later_second() {
        let printed = time(Millis(1_900_000_000_750));
        assert_eq!(point_time(&printed), Ok(Millis(1_900_000_000_999)));
    }
}
