//! Keeps a rolling update from stopping a host that the replicated pool needs.
//!
//! Neither wait has a time limit, because a rebuild can take hours.

use std::time::Duration;

use api::ErrorCode;
use api::client::{Client, ClientError};
use api::names::Name;
use api::pools::replicated::{Replication, ReplicationHealth};

use crate::commands::pool::replication::{Reporter, summary};
use crate::failure::Failure;
use crate::output::note;
use crate::waiting::retry;

const POLL: Duration = Duration::from_secs(2);
const ASK_AGAIN_AFTER: Duration = Duration::from_secs(5);

fn has_all_copies(status: &Replication) -> bool {
    match status.health {
        ReplicationHealth::Healthy | ReplicationHealth::Rebalancing => true,
        // A full pool can be degraded as well.
        ReplicationHealth::Full => status.failures_tolerated > 0,
        ReplicationHealth::Starting
        | ReplicationHealth::Rebuilding
        | ReplicationHealth::Degraded
        | ReplicationHealth::Unavailable => false,
    }
}

/// The replicated pool, if it is missing copies.
async fn incomplete_pool(client: &Client) -> Result<Option<(Name, Replication)>, Failure> {
    let pools = retry(async || client.pool_list().await).await?.items;
    let mut replicated = pools
        .into_iter()
        .filter_map(|it| Some((it.name, it.replication?)));
    Ok(replicated.find(|(_, status)| !has_all_copies(status)))
}

/// The warning for an update that starts while copies are missing.
pub(super) async fn warning(client: &Client) -> Result<Option<String>, Failure> {
    Ok(incomplete_pool(client).await?.map(|(pool, status)| {
        format!(
            "pool {pool} is already missing copies, and no host is rebooted until it has \
             recovered; see `lqx pool show`: {}",
            summary(&status)
        )
    }))
}

/// Waits until all data has three copies, before `host` is taken down.
pub(super) async fn wait_for_copies(client: &Client, host: &Name) -> Result<(), Failure> {
    let mut reporter: Option<Reporter> = None;
    while let Some((pool, status)) = incomplete_pool(client).await? {
        let reporter = reporter.get_or_insert_with(|| {
            note(&format!(
                "{host}: waiting until pool {pool} has three copies of all data; \
                 you can interrupt this command and run it again later"
            ));
            Reporter::default()
        });
        for line in reporter.news(&status) {
            note(&format!("pool {pool}: {line}"));
        }
        tokio::time::sleep(POLL).await;
    }
    Ok(())
}

/// Repeats a request for as long as the cluster refuses it with `unsafe_to_stop`.
pub(super) async fn when_safe<T>(
    host: &Name,
    mut request: impl AsyncFnMut() -> Result<T, Failure>,
) -> Result<T, Failure> {
    let mut has_told = false;
    loop {
        match request().await {
            Err(Failure::Client(ClientError::Refused { error, .. }))
                if error.code == ErrorCode::UnsafeToStop =>
            {
                if !std::mem::replace(&mut has_told, true) {
                    note(&format!(
                        "{host}: waiting until it is safe to stop: {}",
                        error.message
                    ));
                }
            }
            result => return result,
        }
        tokio::time::sleep(ASK_AGAIN_AFTER).await;
    }
}

#[cfg(test)]
mod tests {
    use api::ApiError;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_unsafe_to_stop_is_retried() {
        let host: Name = "beta".parse().unwrap();
        let mut codes = vec![ErrorCode::WrongPhase, ErrorCode::UnsafeToStop];
        let request = async || {
            let error = ApiError::new(codes.pop().unwrap(), "cause", "hint");
            Err::<(), Failure>(ClientError::Refused { status: 409, error }.into())
        };
        assert!(when_safe(&host, request).await.is_err());
        assert!(codes.is_empty());
    }
}
