//! `lqx schedule`: snapshots and power changes at set times.

use api::client::Client;
use api::names::{Name, Ref};
use api::schedules::{Schedule, ScheduleAction, ScheduleSpec};
use clap::{Args, Subcommand};

use super::backup::schedule::{SharedSettings, kept, when, zone_name};
use crate::args::{choices, lifetime_seconds};
use crate::failure::Failure;
use crate::names::{Kind, Names};
use crate::output::{Details, Output, cause, duration, note, time, word};

const EXAMPLES: &str = "Examples:
  lqx schedule create nightly --action snapshot --tags prod --at 01:00 --keep-last 7
  lqx schedule create evening --action stop --projects lab --at 20:00 --time-zone Europe/Berlin
  lqx schedule create morning --action start --projects lab --at 07:00 --days mon,tue,wed";

choices! {
    Action => ScheduleAction { Snapshot, Start, Stop, Reboot, }
}

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// List snapshot and power schedules
    List,
    /// Show a schedule
    Show {
        /// Schedule name or ID
        schedule: Ref,
    },
    /// Create a schedule, which acts with your rights
    #[command(after_help = EXAMPLES)]
    Create {
        /// Name of the new schedule
        name: Name,
        /// What to do with each VM
        #[arg(long)]
        action: Action,
        #[command(flatten)]
        settings: Settings,
    },
    /// Change a schedule; omitted settings are unchanged
    Set {
        /// Schedule name or ID
        schedule: Ref,
        /// New name
        #[arg(long)]
        name: Option<Name>,
        /// Become the owner, so that the schedule acts with your rights
        #[arg(long)]
        take_over: bool,
        #[command(flatten)]
        settings: Settings,
    },
    /// Run a schedule now, without waiting for its tasks
    Run {
        /// Schedule name or ID
        schedule: Ref,
    },
    /// Delete a schedule; its snapshots stay until they expire
    Delete {
        /// Schedule name or ID
        schedule: Ref,
    },
}

#[derive(Debug, Args)]
pub(super) struct Settings {
    #[command(flatten)]
    shared: SharedSettings,
    /// Delete each new snapshot after this time at the latest, such as 12h, 7d or never
    #[arg(long, value_name = "TIME", value_parser = lifetime_seconds)]
    expire_after: Option<u32>,
    /// Power off a guest that has not shut down after this time, such as 10m [default: never]
    #[arg(long, value_name = "TIME", value_parser = lifetime_seconds)]
    power_off_after: Option<u32>,
}

impl Settings {
    fn over(self, mut spec: ScheduleSpec) -> Result<ScheduleSpec, Failure> {
        let shared = self.shared;
        spec.timing = shared.timing(Some(spec.timing))?;
        spec.retention = shared.retention(spec.retention);
        shared.select(&mut spec.selection);
        spec.time_zone = shared.time_zone.or(spec.time_zone);
        spec.quiesce = shared.quiesce.or(spec.quiesce);
        spec.paused = shared.paused.unwrap_or(spec.paused);
        spec.expire_seconds = self.expire_after.unwrap_or(spec.expire_seconds);
        spec.timeout_seconds = self.power_off_after.unwrap_or(spec.timeout_seconds);
        Ok(spec)
    }
}

pub(super) async fn run(client: &Client, command: Command, output: Output) -> Result<(), Failure> {
    let (schedule, verb) = match command {
        Command::List => {
            let headers = ["name", "action", "when", "vms", "next run", "message"];
            return output.list(&client.schedule_list().await?.items, &headers, |it| {
                vec![
                    it.name.to_string(),
                    word(&it.spec.action),
                    when(&it.spec.timing, &it.spec.time_zone, 0),
                    it.selected_vms.len().to_string(),
                    next_run(it),
                    cause(&it.condition),
                ]
            });
        }
        Command::Show { schedule } => {
            let schedule = client.schedule_get(&schedule).await?;
            let names = Names::load(client, output, &[Kind::Project, Kind::Vm]).await?;
            return output.object(&schedule, details(&schedule, &names));
        }
        Command::Delete { schedule } => {
            let schedule = client.schedule_get(&schedule).await?;
            client.schedule_delete(schedule.id).await?;
            return output.object(&schedule, format!("schedule {} deleted", schedule.name));
        }
        Command::Create {
            name,
            action,
            settings,
        } => {
            let mut spec = ScheduleSpec::new(name, action.into(), settings.shared.timing(None)?);
            spec.time_zone = settings.shared.initial_zone()?;
            (
                client.schedule_create(&settings.over(spec)?).await?,
                "created",
            )
        }
        Command::Set {
            schedule,
            name,
            take_over,
            settings,
        } => {
            let old = client.schedule_get(&schedule).await?;
            let mut spec = settings.over(old.spec)?;
            spec.name = name.unwrap_or(spec.name);
            (spec.take_over, spec.revision) = (take_over, Some(old.revision));
            (client.schedule_update(old.id, &spec).await?, "updated")
        }
        Command::Run { schedule } => (client.schedule_run(&schedule).await?, "started"),
    };
    if let Some(condition) = &schedule.condition {
        note(&format!("warning: {}; {}", condition.cause, condition.next));
    }
    let (name, vms, next) = (
        &schedule.name,
        schedule.selected_vms.len(),
        next_run(&schedule),
    );
    let zone = zone_name(&schedule.spec.time_zone, 0);
    let text =
        format!("schedule {name} {verb}; selected VMs: {vms}; time zone: {zone}; next run: {next}");
    output.object(&schedule, text)
}

fn next_run(schedule: &Schedule) -> String {
    (schedule.next_run_at).map_or_else(|| "paused".to_owned(), time)
}

fn details(schedule: &Schedule, names: &Names) -> Details {
    let (spec, selection) = (&schedule.spec, &schedule.spec.selection);
    let limit = |seconds: u32| (seconds > 0).then(|| duration(seconds.into()));
    let vms = |ids: &[api::ids::VmId]| Vec::from_iter(ids.iter().map(|it| names.of(it.0)));
    let mut details = Details::of(&schedule.name, schedule.id);
    details
        .conditions(&schedule.condition)
        .add("Action", word(&spec.action))
        .each("Owner", &schedule.owner)
        .add("When", when(&spec.timing, &spec.time_zone, 0))
        .add("Time zone", zone_name(&spec.time_zone, 0))
        .each("Covers", selection.all.then_some("all VMs"))
        .joined("VMs", selection.vms.iter().map(|it| names.of_ref(it)))
        .joined("Tags", &selection.tags)
        .joined(
            "Projects",
            selection.projects.iter().map(|it| names.of_ref(it)),
        )
        .joined("Selected now", vms(&schedule.selected_vms))
        .joined("Waiting", vms(&schedule.waiting_vms))
        .joined("Keep", kept(spec.retention))
        .each("Expire after", limit(spec.expire_seconds))
        .each("Power off after", limit(spec.timeout_seconds))
        .each("Last run", schedule.last_run_at.map(time))
        .add("Next run", next_run(schedule));
    details
}
