//! `lqx task` and `lqx events`.

use std::collections::BTreeSet;
use std::time::Duration;

use api::ErrorCode;
use api::client::{Client, ClientError};
use api::endpoints::{self, LIMIT_MAX};
use api::ids::TaskId;
use api::tasks::{Task, TaskKind, TaskPhase};
use clap::{Args, Subcommand};

use super::vm::migrate;
use crate::args::seconds;
use crate::failure::Failure;
use crate::names::{Kind, Names};
use crate::output::{Details, Format, Output, keep_newest, say, time, word};
use crate::waiting;

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// List tasks, newest first
    List {
        /// Maximum number of tasks
        #[arg(long, default_value = "100", value_name = "N")]
        limit: usize,
        /// List all children of this task
        #[arg(long, value_name = "TASK", conflicts_with = "limit")]
        parent: Option<TaskId>,
    },
    /// Show a task and its children
    Show {
        /// Task ID
        task: TaskId,
    },
    /// Cancel a running task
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
        Command::List { limit, parent } => {
            let tasks = match parent {
                Some(parent) => children(client, parent).await?,
                None => newest(client, limit).await?,
            };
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
                "parent",
            ];
            output.list(&tasks, &headers, |task| {
                let message = match &task.phase {
                    TaskPhase::Failed { error } => error.message.clone(),
                    _ => (task.waiting.as_ref()).map_or_else(String::new, |it| it.cause.clone()),
                };
                vec![
                    task.id.to_string(),
                    title(task),
                    state(task),
                    format!("{} %", task.progress.0),
                    object(task, &names),
                    host(task).unwrap_or_default().to_owned(),
                    task.user.clone().unwrap_or_default(),
                    message,
                    task.parent.map(|it| it.to_string()).unwrap_or_default(),
                ]
            })
        }
        Command::Show { task } => {
            let task = client.task_get(task, None).await?;
            let names = Names::load(client, output, kinds_of(std::slice::from_ref(&task))).await?;
            let mut details = Details::default();
            details
                .add("ID", task.id)
                .add("Operation", title(&task))
                .add("Object", object(&task, &names))
                .each("Host", host(&task))
                .each("User", &task.user)
                .each("Parent", task.parent)
                .add("State", state(&task))
                .add("Progress", format!("{} %", task.progress.0))
                .add("Started", time(task.created_at))
                .each("Finished", task.ended_at.map(time));
            if let Some(wait) = &task.waiting {
                details
                    .add("Waits for", &wait.cause)
                    .add("Waiting since", time(wait.since))
                    .add("Hint", &wait.next);
            }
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
            if !matches!(output.0, Format::Json) {
                let children = children(client, task.id).await?;
                details.each("Child", children.iter().rev().map(|it| summary(it, &names)));
            }
            output.object(&task, details)
        }
        Command::Cancel { task } => {
            let now = client.task_cancel(task).await?;
            let text = match now.phase {
                TaskPhase::Running => format!("task {task} stops when its current work has ended"),
                _ => format!("task {task} cancelled"),
            };
            output.object(&now, text)
        }
        Command::Wait { task, timeout } => {
            let ended = waiting::task(client, task, timeout, "waiting").await?;
            output.object(&ended, format!("task {task} {}", word(&ended.phase)))
        }
    }
}

/// The children of a task, newest first. The client cannot send a filter, so this reads every page.
async fn children(client: &Client, parent: TaskId) -> Result<Vec<Task>, Failure> {
    let mut tasks = newest(client, usize::MAX).await?;
    tasks.retain(|task| task.parent == Some(parent));
    Ok(tasks)
}

async fn newest(client: &Client, limit: usize) -> Result<Vec<Task>, Failure> {
    // One more task shows whether the limit cuts the list.
    let size = (limit as u64).saturating_add(1).min(LIMIT_MAX);
    let (mut tasks, mut seen) = (Vec::<Task>::new(), BTreeSet::new());
    for number in 0.. {
        let query = [("limit", size), ("offset", number * size)];
        let page = client.call(&endpoints::task_list, &[], &query, &()).await?;
        let is_last = (page.items.len() as u64) < size;
        // New tasks shift the pages, so a task can appear twice.
        tasks.extend(page.items.into_iter().filter(|task| seen.insert(task.id)));
        if is_last || tasks.len() > limit {
            break;
        }
    }
    keep_newest(&mut tasks, limit);
    Ok(tasks)
}

fn title(task: &Task) -> String {
    task.title.clone().unwrap_or_else(|| task.kind.title())
}

fn summary(task: &Task, names: &Names) -> String {
    let (title, object, state) = (title(task), object(task, names), state(task));
    format!(
        "{}  {title} {object}: {state}, {} %",
        task.id, task.progress.0
    )
}

fn state(task: &Task) -> String {
    match task.cancelling {
        true => "cancelling".to_owned(),
        false if task.cancelled => "cancelled".to_owned(),
        false if task.paused => "paused".to_owned(),
        false => word(&task.phase),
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
    if task.kind == TaskKind::ClusterUpdate {
        return "cluster".to_owned();
    }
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
