//! Starts, follows and cancels a verification that runs on the hosts.

use std::time::Duration;

use api::ErrorCode;
use api::client::Client;
use api::ids::TaskId;
use api::verification::{Verification, VerificationRequest};

use crate::failure::Failure;
use crate::output::{Output, escaped, note};
use crate::waiting::{POLL_EVERY, retry};

const INTERRUPTED: &str = "the verification was interrupted";
/// Lets the client of the previous run read its report before a new run replaces it.
const REPORT_GRACE: Duration = Duration::from_secs(3);

/// Starts a run as soon as no other is running.
pub(super) async fn start(
    client: &Client,
    request: &VerificationRequest,
    interrupted: &mut impl AsyncFnMut(),
) -> Result<TaskId, Failure> {
    loop {
        tokio::select! {
            idle = wait_until_idle(client) => idle?,
            () = interrupted() => return Err(Failure::Ended(INTERRUPTED.to_owned())),
        }
        let error = match client.verification_start(request).await {
            Ok(started) => return Ok(started.task),
            Err(error) => error,
        };
        // Another client may have started first.
        if error.code() != Some(ErrorCode::WrongPhase) || running(client).await?.is_none() {
            return Err(error.into());
        }
    }
}

async fn wait_until_idle(client: &Client) -> Result<(), Failure> {
    while let Some(task) = running(client).await? {
        note(&format!(
            "waiting for another verification; to end it, run `lqx task cancel {task}`"
        ));
        while running(client).await? == Some(task) {
            tokio::time::sleep(POLL_EVERY).await;
        }
        tokio::time::sleep(REPORT_GRACE).await;
    }
    Ok(())
}

async fn running(client: &Client) -> Result<Option<TaskId>, Failure> {
    let last = retry(async || client.verification_get().await).await?.last;
    Ok(last.filter(|it| it.ended_at.is_none()).map(|it| it.task))
}

pub(super) async fn run(
    client: &Client,
    task: TaskId,
    output: Output,
    mut interrupted: impl AsyncFnMut(),
) -> Result<(), Failure> {
    let mut printed = 0;
    let ended = tokio::select! {
        ended = follow(client, task, &mut printed) => Some(ended?),
        () = interrupted() => None,
    };
    let ended = match ended {
        Some(ended) => ended,
        None => {
            note("interrupted; cancelling the verification (press Ctrl-C again to stop waiting)");
            let cancelling = async {
                cancel(client, task).await?;
                follow(client, task, &mut printed).await
            };
            tokio::select! {
                ended = cancelling => ended?,
                () = interrupted() => {
                    return Err(Failure::Ended(format!("{INTERRUPTED}; see `lqx task show {task}`")));
                }
            }
        }
    };
    let report = ended.report;
    let failure = ended.error.map(|error| match report.completed {
        true => error.message,
        false => format!("{INTERRUPTED}: {}", error.message),
    });
    super::conclude(&report, failure, output)
}

pub(super) async fn cancel(client: &Client, task: TaskId) -> Result<(), Failure> {
    match retry(async || client.task_cancel(task).await).await {
        // It has just ended.
        Err(Failure::Client(error)) if error.code() == Some(ErrorCode::WrongPhase) => Ok(()),
        result => result.map(drop),
    }
}

/// Prints the lines of progress after the first `printed`, until the run ends.
pub(super) async fn follow(
    client: &Client,
    task: TaskId,
    printed: &mut usize,
) -> Result<Verification, Failure> {
    loop {
        let status = retry(async || client.verification_get().await).await?;
        let Some(run) = status.last.filter(|it| it.task == task) else {
            return Err(Failure::Ended(format!(
                "another verification has replaced the report; see `lqx task show {task}`"
            )));
        };
        let offset = run.log_offset as usize;
        for line in run.log.iter().skip(printed.saturating_sub(offset)) {
            note(&escaped(line, &[]));
        }
        *printed = offset + run.log.len();
        if run.ended_at.is_some() {
            return Ok(run);
        }
        tokio::time::sleep(POLL_EVERY).await;
    }
}
