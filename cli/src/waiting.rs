//! Progress bars, waiting for tasks, and retrying across daemon restarts.

use std::time::{Duration, Instant};

use api::client::{Client, ClientError};
use api::condition::Condition;
use api::ids::TaskId;
use api::tasks::{Task, TaskPhase};
use indicatif::{ProgressBar, ProgressStyle};

use crate::args::Wait;
use crate::failure::Failure;
use crate::output::{note, time};

pub(crate) const POLL_EVERY: Duration = Duration::from_millis(500);
/// How long a long-running command waits for the API to come back.
const RETRY_FOR: Duration = Duration::from_secs(300);

/// Repeats an idempotent request while it fails for a transient reason.
pub(crate) async fn retry<T, E: Into<Failure>>(
    request: impl AsyncFnMut() -> Result<T, E>,
) -> Result<T, Failure> {
    retry_if(Failure::is_transient, request).await
}

pub(crate) async fn retry_if<T, E: Into<Failure>>(
    repeat: impl Fn(&Failure) -> bool,
    mut request: impl AsyncFnMut() -> Result<T, E>,
) -> Result<T, Failure> {
    let mut since: Option<Instant> = None;
    loop {
        let failure = match request().await.map_err(Into::into) {
            Err(failure) if repeat(&failure) => failure,
            result => return result,
        };
        let since = since.get_or_insert_with(|| {
            note(&format!("{failure}; retrying"));
            Instant::now()
        });
        if since.elapsed() > RETRY_FOR {
            return Err(failure);
        }
        tokio::time::sleep(POLL_EVERY).await;
    }
}

/// A bar of `total` bytes; on a terminal only.
pub(crate) fn bytes_bar(total: u64, what: &str) -> ProgressBar {
    let style =
        ProgressStyle::with_template("{msg} [{bar:30}] {bytes}/{total_bytes} {bytes_per_sec}");
    let style = style.unwrap_or_else(|_| ProgressStyle::default_bar());
    ProgressBar::new(total)
        .with_style(style.progress_chars("=> "))
        .with_message(what.to_owned())
}

/// A spinner with a percentage; on a terminal only.
pub(crate) fn percent_bar(what: &str) -> ProgressBar {
    let style = ProgressStyle::with_template("{spinner} {msg} {pos} %")
        .unwrap_or_else(|_| ProgressStyle::default_bar());
    let bar = ProgressBar::new(100)
        .with_style(style)
        .with_message(what.to_owned());
    bar.enable_steady_tick(Duration::from_millis(120));
    bar
}

/// Names the running task of a job whose reply has no task ID. The job has already started, so a
/// failed lookup is not an error.
pub(crate) async fn note_job(client: &Client, is_job: impl Fn(&Task) -> bool) {
    if let Ok(tasks) = client.task_list(None).await
        && let Some(task) = tasks
            .items
            .iter()
            .find(|it| it.phase == TaskPhase::Running && is_job(it))
    {
        note(&format!("for progress, see `lqx task show {}`", task.id));
    }
}

/// Waits for the task, unless `--no-wait` was given.
pub(crate) async fn finish(
    client: &Client,
    id: TaskId,
    wait: &Wait,
    doing: &str,
) -> Result<(), Failure> {
    if !wait.no_wait {
        task(client, id, wait.timeout, doing).await?;
    }
    Ok(())
}

/// Waits for the task that creates `what`, and returns the message to print.
pub(crate) async fn created(
    client: &Client,
    id: TaskId,
    wait: &Wait,
    what: &str,
) -> Result<String, Failure> {
    let doing = format!("creating {what}");
    finish(client, id, wait, &doing).await?;
    Ok(wait.outcome(&doing, format!("{what} created")))
}

/// Waits for the task that deletes `what`, and returns the message to print.
pub(crate) async fn deleted(
    client: &Client,
    id: TaskId,
    wait: &Wait,
    what: &str,
) -> Result<String, Failure> {
    let doing = format!("deleting {what}");
    finish(client, id, wait, &doing).await?;
    Ok(wait.outcome(&doing, format!("{what} deleted")))
}

/// What a task waits for, in one line.
pub(crate) fn describe(wait: &Condition) -> String {
    format!(
        "waiting since {}: {}; {}",
        time(wait.since),
        wait.cause,
        wait.next
    )
}

/// Waits until the task succeeds, and returns its error if it fails.
pub(crate) async fn task(
    client: &Client,
    task: TaskId,
    within: Duration,
    what: &str,
) -> Result<Task, Failure> {
    let bar = percent_bar(what);
    let (until, mut shown) = (Instant::now() + within, None);
    loop {
        let left = until.saturating_duration_since(Instant::now());
        let wait = left.clamp(Duration::from_secs(1), Duration::from_secs(2));
        let seen = client.task_get(task, Some(wait)).await?;
        bar.set_position(u64::from(seen.progress.0));
        let waiting = seen.waiting.as_deref().map(describe);
        if let Some(text) = waiting.as_ref().filter(|_| waiting != shown) {
            bar.suspend(|| note(text));
        }
        shown = waiting;
        match seen.phase {
            TaskPhase::Running if left.is_zero() => {
                let why = shown.map(|it| format!(", {it}")).unwrap_or_default();
                return Err(Failure::Timeout(format!(
                    "{what}: task {task} is still running after {} s{why}",
                    within.as_secs()
                )));
            }
            TaskPhase::Running => {}
            TaskPhase::Succeeded => {
                bar.finish_and_clear();
                return Ok(seen);
            }
            TaskPhase::Failed { error } => {
                bar.finish_and_clear();
                return Err(ClientError::TaskFailed(error).into());
            }
        }
    }
}
