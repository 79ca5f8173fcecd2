//! `lqx backup schedule`.

use api::backup_schedules::{
    BackupAgeLimit, BackupRetention, BackupSchedule, BackupScheduleSpec, BackupScope, BackupTiming,
    Weekday,
};
use api::client::Client;
use api::costs::PlannedRequest;
use api::names::{Name, Ref};
use api::vm_selection::VmSelection;
use clap::{Args, Subcommand};

use super::{LongWait, target_or_default};
use crate::args::{CommaList, choices, interval_minutes, yes_or_no};
use crate::commands::dry_run::Confirm;
use crate::commands::import::time_zone::local_zone;
use crate::failure::Failure;
use crate::names::{Kind, Names};
use crate::output::{Details, Output, cause, joined, note, time, word, yes_no};

const EXAMPLES: &str = "Examples:
  lqx backup schedule create nightly --tags prod --at 02:00 --keep-daily 7 --keep-weekly 4
  lqx backup schedule create db --vms db1,db2 --every 4h --keep-last 12 --verify
  lqx backup schedule create everything --all --at 03:00 --keep-daily 7
  lqx backup schedule set nightly --days mon,thu --time-zone Europe/Berlin";

choices! {
    Day => Weekday { Mon, Tue, Wed, Thu, Fri, Sat, Sun, }
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// List backup schedules
    List,
    /// Show a backup schedule
    Show {
        /// Schedule name or ID
        schedule: Ref,
    },
    /// Create a backup schedule
    #[command(after_help = EXAMPLES)]
    Create {
        /// Name of the new schedule
        name: Name,
        #[command(flatten)]
        settings: ScheduleSettings,
    },
    /// Change a backup schedule; omitted settings are unchanged
    Set {
        /// Schedule name or ID
        schedule: Ref,
        /// New name
        #[arg(long)]
        name: Option<Name>,
        #[command(flatten)]
        settings: ScheduleSettings,
    },
    /// Run a backup schedule now
    Run {
        /// Schedule name or ID
        schedule: Ref,
        #[command(flatten)]
        wait: LongWait,
    },
    /// Delete a backup schedule; its backups are kept and no longer expire
    Delete {
        /// Schedule name or ID
        schedule: Ref,
        #[command(flatten)]
        confirm: Confirm,
    },
}

#[derive(Debug, Args)]
pub(crate) struct ScheduleSettings {
    /// Backup target [default: the only target]
    #[arg(long)]
    target: Option<Ref>,
    #[command(flatten)]
    shared: SharedSettings,
    /// Fixed offset from UTC instead of a time zone, such as +01:00
    #[arg(long, value_name = "OFFSET", value_parser = offset_minutes, allow_hyphen_values = true)]
    #[arg(conflicts_with = "time_zone")]
    utc_offset: Option<i16>,
    /// Delete older backups, also of deleted VMs, but not an existing VM's newest; 0 for no limit
    #[arg(long, value_name = "DAYS")]
    max_age_days: Option<u16>,
    /// Verify each new backup before older backups expire [default: no]
    #[arg(long, value_name = "yes|no", value_parser = yes_or_no)]
    #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "yes")]
    verify: Option<bool>,
    /// Boot each new backup without a network and wait for its guest agent [default: no]
    #[arg(long, value_name = "yes|no", value_parser = yes_or_no)]
    #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "yes")]
    boot_test: Option<bool>,
    /// How long a boot test waits for the guest agent [default: 600]
    #[arg(long, value_name = "SECONDS")]
    boot_test_timeout: Option<u32>,
}

// The settings that backup schedules share with `lqx schedule`.
#[derive(Debug, Args)]
pub(crate) struct SharedSettings {
    /// Select these VMs
    #[arg(long, value_name = "VM,...")]
    vms: Option<CommaList<Ref>>,
    /// Also select the VMs that have one of these tags
    #[arg(long, value_name = "TAG,...", value_parser = CommaList::of_tags)]
    tags: Option<CommaList<Name>>,
    /// Also select the VMs in these projects; with --tags, only those that have a tag
    #[arg(long, value_name = "PROJECT,...")]
    projects: Option<CommaList<Ref>>,
    /// Select all VMs, instead of tags and projects [default: no]
    #[arg(long, value_name = "yes|no", value_parser = yes_or_no)]
    #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "yes")]
    #[arg(conflicts_with_all = ["tags", "projects"])]
    all: Option<bool>,
    /// Run at this time of day
    #[arg(long, value_name = "HH:MM", value_parser = time_of_day)]
    at: Option<(u8, u8)>,
    /// Run only on these days [default: every day]
    #[arg(long, value_name = "DAY,...", value_delimiter = ',')]
    days: Vec<Day>,
    /// Run at this interval, such as 30m or 4h
    #[arg(long, value_name = "INTERVAL", value_parser = interval_minutes)]
    #[arg(conflicts_with_all = ["at", "days"])]
    every: Option<u32>,
    /// Time zone such as Europe/Berlin, with its daylight saving time [default for a new
    /// schedule: this computer's]
    #[arg(long, value_name = "ZONE", allow_hyphen_values = true)]
    pub(crate) time_zone: Option<String>,
    /// Keep the newest N of each VM [default for backups without a --keep option: all]
    #[arg(long, value_name = "N")]
    keep_last: Option<u16>,
    /// Keep the newest of each of the last N days that have any
    #[arg(long, value_name = "N")]
    keep_daily: Option<u16>,
    /// Keep the newest of each of the last N weeks that have any
    #[arg(long, value_name = "N")]
    keep_weekly: Option<u16>,
    /// Keep the newest of each of the last N months that have any
    #[arg(long, value_name = "N")]
    keep_monthly: Option<u16>,
    /// Freeze the file systems of guests that run an agent [default: yes]
    #[arg(long, value_name = "yes|no", value_parser = yes_or_no)]
    #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "yes")]
    pub(crate) quiesce: Option<bool>,
    /// Run only on request [default: no]
    #[arg(long, value_name = "yes|no", value_parser = yes_or_no)]
    #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "yes")]
    pub(crate) paused: Option<bool>,
}

fn time_of_day(text: &str) -> Result<(u8, u8), String> {
    let parts = text.split_once(':');
    let parts = parts.and_then(|(hour, minute)| Some((hour.parse().ok()?, minute.parse().ok()?)));
    parts
        .filter(|(hour, minute)| *hour < 24 && *minute < 60)
        .ok_or_else(|| "expected a time from 00:00 to 23:59".to_owned())
}

fn offset_minutes(text: &str) -> Result<i16, String> {
    let (sign, rest) = match text.strip_prefix('-') {
        Some(rest) => (-1, rest),
        None => (1, text.trim_start_matches('+')),
    };
    let (hour, minute) =
        time_of_day(rest).map_err(|_| "expected an offset such as +01:00 or -05:00")?;
    Ok(sign * (i16::from(hour) * 60 + i16::from(minute)))
}

impl SharedSettings {
    /// `current` supplies the time or the days if only one of them is given.
    pub(crate) fn timing(&self, current: Option<BackupTiming>) -> Result<BackupTiming, Failure> {
        let days: Vec<Weekday> = self.days.iter().map(|day| (*day).into()).collect();
        let ((hour, minute), weekdays) = match (self.every, self.at, current) {
            (Some(minutes), ..) => return Ok(BackupTiming::Interval { minutes }),
            (
                None,
                at,
                Some(BackupTiming::Daily {
                    hour,
                    minute,
                    weekdays,
                }),
            ) => (
                at.unwrap_or((hour, minute)),
                if days.is_empty() { weekdays } else { days },
            ),
            (None, Some(at), _) => (at, days),
            (None, None, Some(current)) if days.is_empty() => return Ok(current),
            (None, None, _) => return Err(Failure::Usage("specify --at or --every".to_owned())),
        };
        Ok(BackupTiming::Daily {
            hour,
            minute,
            weekdays,
        })
    }

    /// The time zone of a new schedule. An interval needs none, and then counts days in UTC.
    pub(crate) fn initial_zone(&self) -> Result<Option<String>, Failure> {
        match self.time_zone.clone().or_else(local_zone) {
            None if self.every.is_none() => Err(Failure::Usage(
                "cannot determine the name of this computer's time zone; specify --time-zone, \
                 such as Europe/Berlin or UTC"
                    .to_owned(),
            )),
            zone => Ok(zone),
        }
    }

    pub(crate) fn retention(&self, current: BackupRetention) -> BackupRetention {
        BackupRetention {
            keep_last: self.keep_last.unwrap_or(current.keep_last),
            keep_daily: self.keep_daily.unwrap_or(current.keep_daily),
            keep_weekly: self.keep_weekly.unwrap_or(current.keep_weekly),
            keep_monthly: self.keep_monthly.unwrap_or(current.keep_monthly),
        }
    }

    /// Any other way to select VMs ends a selection of all VMs.
    pub(crate) fn select(&self, it: &mut VmSelection) {
        let narrows = self.vms.is_some() || self.tags.is_some() || self.projects.is_some();
        it.all = self.all.unwrap_or(it.all && !narrows);
        if it.all {
            (it.tags, it.projects) = Default::default();
        }
        it.vms = (self.vms.as_ref()).map_or(&it.vms, |list| &list.0).clone();
        it.tags = (self.tags.as_ref())
            .map_or(&it.tags, |list| &list.0)
            .clone();
        it.projects = (self.projects.as_ref())
            .map_or(&it.projects, |list| &list.0)
            .clone();
    }
}

impl ScheduleSettings {
    /// Applies all settings but the timing. Omits an unchanged scope.
    fn over(self, spec: BackupScheduleSpec, old: BackupScope) -> BackupScheduleSpec {
        let (shared, mut scope) = (self.shared, old.clone());
        let mut selection = VmSelection::new(spec.vms, spec.tags, scope.projects, scope.all);
        shared.select(&mut selection);
        (scope.projects, scope.all) = (selection.projects, selection.all);
        let retention = shared.retention(spec.retention);
        let (time_zone, utc_offset_minutes) = match (shared.time_zone, self.utc_offset) {
            (None, None) => (spec.time_zone, spec.utc_offset_minutes),
            (zone, offset) => (zone, offset.unwrap_or(0)),
        };
        BackupScheduleSpec {
            target: self.target.unwrap_or(spec.target),
            vms: selection.vms,
            tags: selection.tags,
            utc_offset_minutes,
            time_zone,
            retention,
            verify: self.verify.unwrap_or(spec.verify),
            boot_test: self.boot_test.unwrap_or(spec.boot_test),
            boot_test_seconds: self.boot_test_timeout.or(spec.boot_test_seconds),
            quiesce: shared.quiesce.or(spec.quiesce),
            paused: shared.paused.unwrap_or(spec.paused),
            scope: (scope != old).then_some(scope),
            ..spec
        }
    }
}

pub(super) async fn run(client: &Client, command: Command, output: Output) -> Result<(), Failure> {
    match command {
        Command::List => {
            let schedules = client.backup_schedule_list().await?.items;
            let names = Names::load(client, output, &[Kind::BackupTarget]).await?;
            let headers = ["name", "target", "when", "vms", "next run", "message"];
            output.list(&schedules, &headers, |schedule| {
                vec![
                    schedule.name.to_string(),
                    names.of_ref(&schedule.spec.target),
                    backup_times(&schedule.spec),
                    schedule.selected_vms.len().to_string(),
                    next_run(schedule),
                    cause(&schedule.condition),
                ]
            })
        }
        Command::Show { schedule } => {
            let schedule = client.backup_schedule_get(&schedule).await?;
            let names = Names::load(
                client,
                output,
                &[Kind::BackupTarget, Kind::Project, Kind::Vm],
            )
            .await?;
            output.object(&schedule, details(&schedule, &names))
        }
        Command::Create { name, settings } => {
            let defaults = BackupScheduleSpec {
                name,
                timing: settings.shared.timing(None)?,
                target: target_or_default(client, settings.target.clone()).await?,
                vms: Vec::new(),
                tags: Vec::new(),
                utc_offset_minutes: 0,
                time_zone: match settings.utc_offset {
                    Some(_) => None,
                    None => settings.shared.initial_zone()?,
                },
                retention: BackupRetention::default(),
                verify: false,
                boot_test: false,
                boot_test_seconds: None,
                quiesce: None,
                paused: false,
                revision: None,
                scope: None,
            };
            let days = settings.max_age_days;
            let request = settings.over(defaults, BackupScope::default());
            let schedule = client.backup_schedule_create(&request).await?;
            let schedule = limit_age(client, schedule, days).await?;
            output.object(&schedule, saved(&schedule, "created"))
        }
        Command::Set {
            schedule,
            name,
            settings,
        } => {
            let old = client.backup_schedule_get(&schedule).await?;
            let mut spec = old.spec;
            spec.timing = settings.shared.timing(Some(spec.timing))?;
            spec.name = name.unwrap_or(spec.name);
            let days = settings.max_age_days;
            let request = settings.over(spec, old.scope);
            let schedule = client.backup_schedule_update(old.id, &request).await?;
            let schedule = limit_age(client, schedule, days).await?;
            output.object(&schedule, saved(&schedule, "updated"))
        }
        Command::Run { schedule, wait } => run_now(client, &schedule, &wait, output).await,
        Command::Delete { schedule, confirm } => {
            let schedule = client.backup_schedule_get(&schedule).await?;
            let planned =
                PlannedRequest::new("backup_schedule_delete", &[("schedule", &schedule.id)]);
            let Some(client) = confirm.ask(client, &[planned], None, output).await? else {
                return Ok(());
            };
            client.backup_schedule_delete(schedule.id).await?;
            output.object(
                &schedule,
                format!("backup schedule {} deleted", schedule.name),
            )
        }
    }
}

async fn limit_age(
    client: &Client,
    schedule: BackupSchedule,
    days: Option<u16>,
) -> Result<BackupSchedule, Failure> {
    let Some(days) = days else {
        return Ok(schedule);
    };
    let mut limit = BackupAgeLimit::default();
    limit.days = days;
    let limited = (client.backup_schedule_age_limit_set(schedule.id, &limit)).await;
    Ok(limited.inspect_err(|_| note("the schedule was saved without the new age limit"))?)
}

async fn run_now(
    client: &Client,
    schedule: &Ref,
    wait: &LongWait,
    output: Output,
) -> Result<(), Failure> {
    let run = client.backup_schedule_run(schedule).await?;
    let mut problems = Vec::from_iter(run.schedule.condition.iter().map(|it| it.cause.clone()));
    for backup in &run.backups {
        let Some(task) = backup.task else {
            problems.extend(backup.condition.iter().map(|it| it.cause.clone()));
            continue;
        };
        let doing = format!("backing up VM {}", backup.vm_name);
        let done = format!("backup {} created", backup.name);
        match wait.finish(client, task, &doing, done).await {
            Ok(text) => note(&text),
            Err(failure @ Failure::Timeout(_)) => return Err(failure),
            Err(failure) => problems.push(format!("VM {}: {failure}", backup.vm_name)),
        }
    }
    if !problems.is_empty() {
        return Err(Failure::Ended(problems.join("\n")));
    }
    let waiting = run.schedule.waiting_vms.len();
    if waiting > 0 && !wait.no_wait {
        return Err(Failure::Timeout(format!(
            "the run continues with {waiting} further VMs; see `lqx backup list`"
        )));
    }
    let outcome = if wait.no_wait { "started" } else { "finished" };
    output.object(
        &run,
        format!("backup schedule {} {outcome}", run.schedule.name),
    )
}

fn saved(schedule: &BackupSchedule, verb: &str) -> String {
    if schedule.selected_vms.is_empty() {
        crate::output::note("warning: the schedule selects no VMs, so it backs nothing up");
    }
    let (name, next) = (&schedule.name, next_run(schedule));
    let zone = zone_name(&schedule.spec.time_zone, schedule.spec.utc_offset_minutes);
    format!("backup schedule {name} {verb}; time zone: {zone}; next run: {next}")
}

fn next_run(schedule: &BackupSchedule) -> String {
    schedule
        .next_run_at
        .map_or_else(|| "paused".to_owned(), time)
}

fn backup_times(spec: &BackupScheduleSpec) -> String {
    when(&spec.timing, &spec.time_zone, spec.utc_offset_minutes)
}

pub(crate) fn when(timing: &BackupTiming, zone: &Option<String>, offset_minutes: i16) -> String {
    match timing {
        BackupTiming::Interval { minutes } if minutes % 60 == 0 => {
            format!("every {} h", minutes / 60)
        }
        BackupTiming::Interval { minutes } => format!("every {minutes} min"),
        BackupTiming::Daily {
            hour,
            minute,
            weekdays,
        } => {
            let days = match weekdays.is_empty() {
                true => "daily".to_owned(),
                false => joined(weekdays.iter().map(word)),
            };
            let zone = zone_name(zone, offset_minutes);
            format!("{days} at {hour:02}:{minute:02} {zone}")
        }
    }
}

pub(crate) fn zone_name(zone: &Option<String>, offset_minutes: i16) -> String {
    match (zone, offset_minutes.unsigned_abs()) {
        (Some(zone), _) => zone.clone(),
        (None, 0) => "UTC".to_owned(),
        (None, offset) => {
            let sign = if offset_minutes < 0 { '-' } else { '+' };
            format!("UTC{sign}{:02}:{:02}", offset / 60, offset % 60)
        }
    }
}

pub(crate) fn kept(retention: BackupRetention) -> impl Iterator<Item = String> {
    let rules = [
        (retention.keep_last, "last"),
        (retention.keep_daily, "daily"),
        (retention.keep_weekly, "weekly"),
        (retention.keep_monthly, "monthly"),
    ];
    let rules = rules.into_iter().filter(|(count, _)| *count > 0);
    rules.map(|(count, rule)| format!("{count} {rule}"))
}

fn details(schedule: &BackupSchedule, names: &Names) -> Details {
    let spec = &schedule.spec;
    let (keep, scope) = (joined(kept(spec.retention)), &schedule.scope);
    let mut details = Details::of(&schedule.name, schedule.id);
    details
        .conditions(&schedule.condition)
        .add("Target", names.of_ref(&spec.target))
        .add("When", backup_times(spec))
        .add(
            "Time zone",
            zone_name(&spec.time_zone, spec.utc_offset_minutes),
        )
        .joined("VMs", spec.vms.iter().map(|vm| names.of_ref(vm)))
        .joined("Tags", &spec.tags)
        .joined("Projects", scope.projects.iter().map(|it| names.of_ref(it)))
        .each("Covers", scope.all.then_some("all VMs"))
        .joined(
            "Selected now",
            schedule.selected_vms.iter().map(|vm| names.of(vm.0)),
        )
        .joined(
            "Waiting",
            schedule.waiting_vms.iter().map(|vm| names.of(vm.0)),
        )
        .add("Keep", if keep.is_empty() { "all" } else { &keep })
        .each("Age limit in days", schedule.max_age_days)
        .add("Verify", yes_no(spec.verify))
        .add("Boot test", yes_no(spec.boot_test))
        .each(
            "Boot test timeout",
            spec.boot_test_seconds.map(|it| format!("{it} s")),
        )
        .add("Quiesce", yes_no(spec.quiesce.unwrap_or(true)))
        .each("Last run", schedule.last_run_at.map(time))
        .add("Next run", next_run(schedule));
    details
}
