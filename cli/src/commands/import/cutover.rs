//! `lqx import plan start` and `cutover`, which differ only for a warm plan.

use api::client::Client;
use api::import_plans::ImportStage::{CatchingUp, CuttingOver, InitialCopy, Ready};
use api::import_plans::{
    ImportMethod, ImportPhase, ImportPlan, ImportPlanCutover, ImportPlanCutoverCancel,
    ImportPlanStart,
};
use api::names::Ref;
use api::units::Millis;
use clap::Args;

use super::watch::{Follow, Goal, select};
use crate::args::timestamp;
use crate::failure::Failure;
use crate::output::Output;

#[derive(Debug, Args)]
#[command(after_help = "Examples:
  lqx import plan cutover wave1 db
  lqx import plan cutover wave1 --at 2030-06-01T02:00+02:00 --window 7200
  lqx import plan cutover wave1 --cancel")]
pub(crate) struct Cutover {
    /// Plan name or ID
    plan: Ref,
    /// Source names, source IDs or new names [default: all VMs that await their cutover]
    #[arg(value_name = "VM")]
    vms: Vec<String>,
    /// Schedule the cutover and return, such as 2030-06-01T02:00+02:00 [default: when ready]
    #[arg(long, value_name = "TIME", value_parser = timestamp, conflicts_with = "timeout")]
    at: Option<Millis>,
    /// Give up if the shutdown has not begun within this time [default: 3600 with --at]
    #[arg(long, value_name = "SECONDS")]
    window: Option<u32>,
    /// Cancel a requested or running cutover, and start the source again; the copy is kept
    #[arg(long, conflicts_with_all = ["at", "window"])]
    cancel: bool,
    #[command(flatten)]
    follow: Follow,
}

pub(super) async fn run(client: &Client, options: Cutover, output: Output) -> Result<(), Failure> {
    let plan = client.import_plan_get(&options.plan).await?;
    let (vms, follow) = (options.vms, options.follow);
    if !plan.warm {
        if options.at.is_some() || options.window.is_some() || options.cancel {
            return Err(Failure::Usage(
                "--at, --window and --cancel require a plan with --mode warm".to_owned(),
            ));
        }
        // Without a warm copy, starting a VM's import is its cutover.
        return start(client, &plan, vms, &follow, output).await;
    }
    if options.cancel {
        let chosen = select(&plan, &vms, |vm| {
            vm.cutover_at.is_some()
                || (vm.stage == Some(CuttingOver) && vm.method == Some(ImportMethod::Warm))
        })?;
        let request = ImportPlanCutoverCancel { vms };
        let plan = client.import_plan_cutover_cancel(plan.id, &request).await?;
        return follow
            .until(client, plan, &chosen, Goal::Cancelled, output)
            .await;
    }
    let chosen = select(&plan, &vms, |vm| {
        vm.phase == ImportPhase::Queued
            || matches!(vm.stage, Some(InitialCopy | CatchingUp | Ready))
    })?;
    let request = ImportPlanCutover {
        vms,
        at: options.at,
        window_seconds: options.window,
    };
    let plan = client.import_plan_cutover(plan.id, &request).await?;
    if let Some(at) = options.at.map(crate::output::time) {
        let text = format!("cutover scheduled for {at}; follow it with `lqx import plan watch`");
        return output.object(&plan, text);
    }
    follow
        .until(client, plan, &chosen, Goal::CutOver, output)
        .await
}

pub(super) async fn start(
    client: &Client,
    plan: &ImportPlan,
    vms: Vec<String>,
    follow: &Follow,
    output: Output,
) -> Result<(), Failure> {
    let chosen = select(plan, &vms, |vm| vm.phase == ImportPhase::Pending)?;
    let request = ImportPlanStart { vms };
    let plan = client.import_plan_start(plan.id, &request).await?;
    follow
        .until(client, plan, &chosen, Goal::Copied, output)
        .await
}
