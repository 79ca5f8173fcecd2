//! `lqx task` and `lqx events`.

use std::time::Duration;

use api::ErrorCode;
use api::client::{Client, ClientError};
use api::ids::TaskId;
use api::tasks::{Task, TaskPhase};
use clap::{Args, Subcommand};

use super::vm::migrate;
use crate::args::seconds;
use crate::failure::Failure;
use crate::names::{Kind, Names};
use crate::output::{Details, Format, Output, say, time, word};
use crate::waiting;

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// List tasks, newest first
    List {
        /// Maximum number of tasks, up to 1000 [default: 100]
        #[arg(long, value_name = "N")]
        limit: Option<u64>,
    },
    /// Show a task
    Show {
        /// Task ID
        task: TaskId,
    },
    /// Cancel a backup, restore, verification, rescan or prune
    Cancel {
        /// Task ID
        task: TaskId,
    },
    /// Wait for a task to finish; exit with status 1 if it fails
    Wait {
        /// Task ID
        task: TaskId,
        /// Maximum time to wait
        #[arg(long, default_value = "300", value_name = "SECONDS", value_parser = seconds)]
        timeout: Duration,
    },
}

#[derive(Debug, Args)]
pub(super) struct Events {
    /// Start after this revision [default: now]
    #[arg(long, value_name = "REVISION")]
    since: Option<u64>,
    /// Exit after this many events
    #[arg(long, value_name = "N")]
    count: Option<u64>,
}

pub(super) async fn run(client: &Client, command: Command, output: Output) -> Result<(), Failure> {
    match command {
        Command::List { limit } => {
            let tasks = client.task_list(limit).await?.items;
            let names = Names::load(client, output, kinds_of(&tasks)).await?;
            let headers = [
                "id",
                "operation",
                "state",
                "progress",
                "object",
                "host",
                "user",
                "message",
            ];
            output.list(&tasks, &headers, |task| {
                let message = match &task.phase {
                    TaskPhase::Failed { error } => error.message.clone(),
                    TaskPhase::Running | TaskPhase::Succeeded => String::new(),
                };
                vec![
                    task.id.to_string(),
                    task.kind.title(),
                    word(&task.phase),
                    format!("{} %", task.progress.0),
                    object(task, &names),
                    host(task).unwrap_or_default().to_owned(),
                    task.user.clone().unwrap_or_default(),
                    message,
                ]
            })
        }
        Command::Show { task } => {
            let task = client.task_get(task, None).await?;
            let names = Names::load(client, output, kinds_of(std::slice::from_ref(&task))).await?;
            let mut details = Details::default();
            details
                .add("ID", task.id)
                .add("Operation", task.kind.title())
                .add("Object", object(&task, &names))
                .each("Host", host(&task))
                .each("User", &task.user)
                .add("State", word(&task.phase))
                .add("Progress", format!("{} %", task.progress.0))
                .add("Started", time(task.created_at))
                .each("Finished", task.ended_at.map(time));
            if let Some(migration) = &task.migration {
                details.add("Migration", migrate::describe(migration, &names));
            }
            if let TaskPhase::Failed { error } = &task.phase {
                details
                    .add("Error", &error.message)
                    .add("Code", word(&error.code))
                    .each("Reason", &error.reason)
                    .add("Hint", &error.hint);
            }
            output.object(&task, details)
        }
        Command::Cancel { task } => output.object(
            &client.task_cancel(task).await?,
            format!("task {task} cancelled"),
        ),
        Command::Wait { task, timeout } => {
            let ended = waiting::task(client, task, timeout, "waiting").await?;
            output.object(&ended, format!("task {task} {}", word(&ended.phase)))
        }
    }
}

/// Only a task from before version 0.3.0 lacks the name of its object.
fn kinds_of(tasks: &[Task]) -> &'static [Kind] {
    match tasks.iter().all(|task| task.subject.is_some()) {
        true => &[Kind::Host],
        false => Kind::ALL,
    }
}

fn object(task: &Task, names: &Names) -> String {
    let recorded = task.subject.as_ref().map(|it| it.name.clone());
    recorded.unwrap_or_else(|| names.of(task.object))
}

fn host(task: &Task) -> Option<&str> {
    task.subject.as_ref()?.host_name.as_deref()
}

/// Prints changes: one line each, JSON lines for programs. A broken connection is taken up again where it broke.
pub(super) async fn events(
    client: &Client,
    options: &Events,
    output: Output,
) -> Result<(), Failure> {
    let mut events = client.events(options.since);
    let mut printed = 0;
    while options.count.is_none_or(|count| printed < count) {
        let event = match events.next().await {
            Ok(event) => event,
            // Before the first event a broken connection is an appliance that is not there.
            Err(ClientError::Broken(_)) if events.since().is_some() => continue,
            Err(error) if error.code() == Some(ErrorCode::Gone) => {
                return Err(Failure::Usage(
                    "those events are no longer retained; use a later --since".to_owned(),
                ));
            }
            Err(error) => return Err(error.into()),
        };
        match output.0 {
            Format::Json => say(&serde_json::to_string(&event).unwrap_or_default())?,
            Format::Table | Format::Csv => say(&format!(
                "{:>6}  {:8} {:8} {}",
                event.revision,
                word(&event.noun),
                word(&event.op),
                event.id
            ))?,
        }
        printed += 1;
    }
    Ok(())
}
