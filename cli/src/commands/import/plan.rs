//! `lqx import plan`.

use std::collections::BTreeMap;
use std::io::IsTerminal;

use api::client::Client;
use api::import_plans::{
    ImportMode, ImportPhase, ImportPlan, ImportPlanRetry, ImportPlanRollback, ImportPlanUpdate,
    ImportPlanVm, ImportProgress,
};
use api::names::Ref;
use clap::builder::BoolishValueParser;
use clap::{ArgGroup, Args, Subcommand};

use super::create::{self, Create, mebibytes};
use super::cutover::{self, Cutover};
use super::mappings::{self, Mappings};
use super::watch::{self, Follow, Goal, Timeout, select, vms_of};
use super::{confirm, status};
use crate::args::yes_or_no;
use crate::failure::Failure;
use crate::names::{Kind, Names};
use crate::output::{Details, Output, joined, note, time, word, yes_no};
use crate::progress;

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// List import plans
    List,
    /// Show a plan and the progress of its VMs
    Show {
        /// Plan name or ID
        plan: Ref,
    },
    /// Choose the VMs to import and where they go; nothing is imported until the plan is started
    Create(Box<Create>),
    /// Change a plan's mappings or limits
    ///
    /// Mappings apply to the VMs that have not been created yet. An empty target removes one.
    #[command(visible_alias = "update")]
    Set(Box<Set>),
    /// Begin the import of VMs, and follow their progress
    ///
    /// A warm plan copies the running VMs until they are ready for `cutover`. In the other modes,
    /// each source VM is shut down when its turn comes, if the plan allows it.
    Start {
        /// Plan name or ID
        plan: Ref,
        /// Source names, source IDs or new names [default: all pending VMs]
        #[arg(value_name = "VM")]
        vms: Vec<String>,
        #[command(flatten)]
        follow: Follow,
    },
    /// Start, schedule or cancel the cutover of VMs in a warm plan
    ///
    /// A cutover shuts the source VM down, copies the last changes and starts the imported VM. In
    /// the other modes, this command is the same as `start`.
    Cutover(Cutover),
    /// Follow the progress of VMs until each has finished or waits for a cutover request
    Watch {
        /// Plan name or ID
        plan: Ref,
        /// Source names, source IDs or new names [default: all VMs]
        #[arg(value_name = "VM")]
        vms: Vec<String>,
        #[command(flatten)]
        timeout: Timeout,
    },
    /// Try failed or rolled-back VMs again; a copy resumes if it can
    Retry {
        /// Plan name or ID
        plan: Ref,
        /// Source names, source IDs or new names [default: all failed VMs]
        #[arg(value_name = "VM")]
        vms: Vec<String>,
        /// Permanently delete the imported VMs, with all that their guests wrote, and copy again
        #[arg(long)]
        discard_changes: bool,
        /// Do not ask before discarding changes; without a terminal, lqx never asks
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        follow: Follow,
    },
    /// Power off imported VMs and start their sources
    ///
    /// What the guests wrote after the cutover does not reach the sources. An incomplete copy
    /// continues only from the plan's snapshot. A source that the plan has never seen running stays
    /// off.
    Rollback(Rollback),
    /// Delete a plan that no copy needs; imported VMs are kept
    Delete {
        /// Plan name or ID
        plan: Ref,
    },
}

#[derive(Debug, Args)]
pub(crate) struct Set {
    /// Plan name or ID
    plan: Ref,
    #[command(flatten)]
    mappings: Mappings,
    /// Shut down running source VMs at cutover
    #[arg(long, value_name = "yes|no", value_parser = yes_or_no)]
    shut_down: Option<bool>,
    /// Power off a source VM whose guest does not shut down
    #[arg(long, value_name = "yes|no", value_parser = yes_or_no)]
    force_power_off: Option<bool>,
    /// Number of VMs to import at once
    #[arg(long, value_name = "N")]
    concurrency: Option<u32>,
    /// Limit for background copies per second, such as 100M; 0 removes the limit
    #[arg(long, value_name = "SIZE", value_parser = mebibytes)]
    bandwidth: Option<u32>,
    /// In warm mode, the pause between passes while a VM waits for its cutover
    #[arg(long, value_name = "SECONDS")]
    sync_interval: Option<u32>,
    /// Run a guest on an incomplete copy only once its source has a snapshot
    #[arg(long, value_name = "yes|no", value_parser = yes_or_no)]
    require_snapshot: Option<bool>,
    /// Drop forged traffic; needs a choice for a network that is shared with other projects
    #[arg(long, value_name = "on|off", value_parser = BoolishValueParser::new(), hide_possible_values = true)]
    anti_spoofing: Option<bool>,
    /// Time zone of the Windows guests that have not been created yet
    #[arg(long, value_name = "ZONE", allow_hyphen_values = true)]
    time_zone: Option<String>,
}

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("which").required(true))]
#[command(override_usage = "lqx import plan rollback [OPTIONS] <PLAN> <VM...|--all>")]
pub(crate) struct Rollback {
    /// Plan name or ID
    plan: Ref,
    /// Source names, source IDs or new names
    #[arg(value_name = "VM", group = "which")]
    vms: Vec<String>,
    /// All VMs whose import has been started, including those that are done
    #[arg(long, group = "which")]
    all: bool,
    /// Permanently delete the imported VMs and their volumes
    #[arg(long)]
    delete_vms: bool,
    /// Do not start the source VMs; the source does not have to be reachable
    #[arg(long)]
    leave_sources_off: bool,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    follow: Follow,
}

pub(super) async fn run(
    client: &Client,
    project: Option<&Ref>,
    command: Command,
    output: Output,
) -> Result<(), Failure> {
    match command {
        Command::List => list(client, output).await,
        Command::Show { plan } => show(client, &plan, output).await,
        Command::Create(options) => create::run(client, project, *options, output).await,
        Command::Set(options) => set(client, *options, output).await,
        Command::Start { plan, vms, follow } => {
            let plan = client.import_plan_get(&plan).await?;
            cutover::start(client, &plan, vms, &follow, output).await
        }
        Command::Cutover(options) => cutover::run(client, options, output).await,
        Command::Watch { plan, vms, timeout } => {
            let plan = client.import_plan_get(&plan).await?;
            let chosen = select(&plan, &vms, |_| true)?;
            watch::run(client, plan, &chosen, Goal::Idle, &timeout, output).await
        }
        Command::Retry {
            plan,
            vms,
            discard_changes,
            yes,
            follow,
        } => {
            let plan = client.import_plan_get(&plan).await?;
            let chosen = select(&plan, &vms, |vm| vm.phase == ImportPhase::Failed)?;
            if discard_changes {
                confirm_discard(&vms_of(&plan, &chosen), yes)?;
            }
            let request = ImportPlanRetry {
                vms,
                discard_changes,
            };
            let plan = client.import_plan_retry(plan.id, &request).await?;
            // What failed may have been a rollback, so either end is a success.
            follow
                .until(client, plan, &chosen, Goal::Idle, output)
                .await
        }
        Command::Rollback(options) => rollback(client, options, output).await,
        Command::Delete { plan } => {
            let plan = client.import_plan_get(&plan).await?;
            client.import_plan_delete(plan.id).await?;
            let text = format!("import plan {} deleted; its VMs were kept", plan.name);
            output.object(&plan, text)
        }
    }
}

async fn list(client: &Client, output: Output) -> Result<(), Failure> {
    let plans = client.import_plan_list().await?.items;
    let names = Names::load(client, output, &[Kind::ImportSource]).await?;
    let headers = ["name", "source", "mode", "vms", "copied"];
    output.list(&plans, &headers, |plan| {
        let mut phases = BTreeMap::<String, usize>::new();
        let mut total = ImportProgress::default();
        for vm in &plan.vms {
            *phases.entry(status::state(vm)).or_default() += 1;
            total.copied_bytes = total.copied_bytes.saturating_add(vm.progress.copied_bytes);
            total.total_bytes = total.total_bytes.saturating_add(vm.progress.total_bytes);
        }
        vec![
            plan.name.to_string(),
            names.of(plan.source.0),
            word(&plan.requested_mode()),
            joined(phases.iter().map(|(phase, n)| format!("{n} {phase}"))),
            progress::share(&total),
        ]
    })
}

async fn show(client: &Client, plan: &Ref, output: Output) -> Result<(), Failure> {
    let plan = client.import_plan_get(plan).await?;
    let kinds = [
        Kind::ImportSource,
        Kind::Host,
        Kind::Network,
        Kind::Pool,
        Kind::Project,
    ];
    let names = Names::load(client, output, &kinds).await?;
    let settings = String::from(details(&plan, &names));
    let vms = status::report(&Vec::from_iter(&plan.vms));
    output.object(&plan, format!("{settings}\n\n{vms}"))
}

fn details(plan: &ImportPlan, names: &Names) -> Details {
    let timeout = plan.shutdown_timeout_seconds;
    let shutdown = match (plan.shut_down_sources, plan.force_power_off) {
        (false, _) => "no".to_owned(),
        (true, false) => format!("yes; fails after {timeout} s"),
        (true, true) => format!("yes; powers off after {timeout} s"),
    };
    let limit = plan.bandwidth_mib_per_second;
    let limit = limit.map(|mib| progress::rate(u64::from(mib) << 20));
    let starts = plan.start_after_copy || plan.warm;
    let interval = plan.sync_interval_seconds.map(|it| format!("{it} s"));
    let requires_snapshot =
        (plan.requested_mode() != ImportMode::Warm).then_some(plan.require_snapshot);
    let mut details = Details::of(&plan.name, plan.id);
    details
        .add("Source", names.of(plan.source.0))
        .add("Mode", word(&plan.requested_mode()))
        .add("Start after copy", yes_no(starts))
        .each("Sync interval", interval)
        .each("Require snapshot", requires_snapshot.map(yes_no))
        .add("Shut down sources", shutdown)
        .add("Anti-spoofing", yes_no(plan.anti_spoofing != Some(false)))
        .each("Windows time zone", &plan.time_zone)
        .add("New identity", yes_no(plan.new_identity))
        .each("VMware Tools", plan.no_vmware_tools.then_some("off"))
        .add("Concurrency", plan.concurrency)
        .add("Bandwidth", limit.as_deref().unwrap_or("unlimited"));
    mappings::describe(&mut details, &plan.mappings, names);
    details.add("Created", time(plan.created_at));
    details
}

async fn set(client: &Client, options: Set, output: Output) -> Result<(), Failure> {
    let plan = client.import_plan_get(&options.plan).await?;
    let mappings = options.mappings.applied_to(plan.mappings.clone());
    let update = ImportPlanUpdate {
        mappings: (mappings != plan.mappings).then_some(mappings),
        shut_down_sources: options.shut_down,
        force_power_off: options.force_power_off,
        concurrency: options.concurrency,
        bandwidth_mib_per_second: options.bandwidth,
        revision: Some(plan.revision),
        sync_interval_seconds: options.sync_interval,
        require_snapshot: options.require_snapshot,
        anti_spoofing: options.anti_spoofing,
        time_zone: options.time_zone,
    };
    let plan = client.import_plan_update(plan.id, &update).await?;
    output.object(&plan, format!("import plan {} updated", plan.name))
}

/// Names the VMs that a retry deletes, and asks whether to continue.
fn confirm_discard(vms: &[&ImportPlanVm], yes: bool) -> Result<(), Failure> {
    let names = joined(vms.iter().filter(|vm| vm.vm.is_some()).map(|vm| &vm.name));
    if names.is_empty() {
        return Ok(());
    }
    note(&format!(
        "These VMs will be deleted, with all that their guests wrote: {names}"
    ));
    // Scripts give their consent with --discard-changes alone.
    confirm(yes || !std::io::stdin().is_terminal(), "Delete them?")
}

async fn rollback(client: &Client, options: Rollback, output: Output) -> Result<(), Failure> {
    let plan = client.import_plan_get(&options.plan).await?;
    let chosen = select(&plan, &options.vms, |vm| {
        !matches!(vm.phase, ImportPhase::Pending | ImportPhase::RolledBack)
    })?;
    let mut imported = vms_of(&plan, &chosen);
    imported.retain(|vm| vm.vm.is_some());
    if !imported.is_empty() {
        confirm_rollback(&imported, &options)?;
    }
    let request = ImportPlanRollback {
        vms: options.vms,
        delete_vms: options.delete_vms,
        leave_sources_off: options.leave_sources_off,
    };
    let plan = client.import_plan_rollback(plan.id, &request).await?;
    let goal = Goal::RolledBack;
    options
        .follow
        .until(client, plan, &chosen, goal, output)
        .await
}

/// Says what becomes of the guests' writes, and asks whether to continue.
fn confirm_rollback(vms: &[&ImportPlanVm], options: &Rollback) -> Result<(), Failure> {
    note("What the guests wrote after the cutover does not reach the source VMs.");
    note("A source that the plan has never seen running stays off.");
    for vm in vms {
        let is_incomplete =
            vm.phase == ImportPhase::Copying || vm.progress.copied_bytes < vm.progress.total_bytes;
        let effect = match (options.delete_vms, is_incomplete) {
            (true, _) => "deleted, with all that its guest wrote",
            _ if vm.passes.is_some() && vm.phase != ImportPhase::Done => {
                "its warm copy is discarded unless it is complete"
            }
            (false, true) => {
                "powered off; its copy is incomplete, and stays so once the source starts, unless \
                 it can continue from the plan's snapshot"
            }
            (false, false) => "powered off; it keeps what its guest wrote",
        };
        note(&format!("  {}: {effect}", vm.name));
    }
    confirm(options.yes, "Roll back?")
}
