//! Waits for the backup tasks that a reboot or a live upgrade would fail.

use std::time::{Duration, Instant};

use api::backups::VmBackup;
use api::client::{Client, ClientError};

use crate::failure::Failure;
use crate::output::note;
use crate::waiting::retry;

/// Waits until no affected backup has a task. After `limit`, describes a task that remains.
pub(crate) async fn wait_for_backups(
    client: &Client,
    limit: Duration,
    is_affected: impl Fn(&VmBackup) -> bool,
) -> Result<Option<String>, Failure> {
    let began = Instant::now();
    loop {
        let backups = retry(async || client.vm_backup_list().await).await?.items;
        let mut affected = backups.iter().filter(|backup| is_affected(backup));
        let Some((task, backup)) = affected.find_map(|it| Some((it.task?, it))) else {
            return Ok(None);
        };
        let what = format!(
            "backup {} of VM {} (task {task})",
            backup.name, backup.vm_name
        );
        let left = limit.saturating_sub(began.elapsed());
        if left.is_zero() {
            return Ok(Some(what));
        }
        note(&format!(
            "waiting up to {:.0} s for {what}",
            left.as_secs_f64()
        ));
        let wait = async || {
            let left = limit.saturating_sub(began.elapsed());
            match client.task_wait(task, left).await {
                Ok(_) | Err(ClientError::TaskFailed(_) | ClientError::Timeout(_)) => Ok(()),
                Err(error) => Err(error),
            }
        };
        retry(wait).await?;
    }
}
