//! Keeps a change of this host's network from restarting its protected VMs.

use std::sync::Arc;
use std::time::Duration;

use api::ApiError;
use api::system::NetworkSettings;
use hostd_state::State;
use hostd_sys::tasks::spawn;
use uuid::Uuid;

use crate::cluster::{Cluster, FailoverSuspension};
use crate::host::SystemApi;

/// Time for the network to return after a link change: spanning tree blocks a port for up to 50 s,
/// and DHCP, TCP and NFS have backed off meanwhile.
const RECOVERY_SECONDS: u32 = 120;
/// How often to check whether a change still awaits confirmation.
const POLL: Duration = Duration::from_secs(1);

/// Suspends this host's failover if the change can interrupt its network. `trial_seconds` is the
/// time after which the change reverts, or 0.
///
/// # Errors
/// The suspension was not committed.
pub(crate) async fn suspend_failover(
    cluster: &Cluster,
    (old, new): (&NetworkSettings, &NetworkSettings),
    trial_seconds: u32,
) -> Result<Option<FailoverSuspension>, ApiError> {
    if !can_interrupt(old, new) || !cluster.read(State::has_failover) {
        return Ok(None);
    }
    let suspension = cluster.suspend_failover(Uuid::new_v4(), trial_seconds + RECOVERY_SECONDS);
    Ok(Some(suspension.await?))
}

fn can_interrupt(old: &NetworkSettings, new: &NetworkSettings) -> bool {
    let without_dns = |settings: &NetworkSettings| NetworkSettings {
        dns: Vec::new(),
        ..settings.clone()
    };
    without_dns(old) != without_dns(new)
}

/// Ends the suspension once the change is confirmed or reverted and the network has had time to
/// return. Call it after applying the change. If this task is lost, the suspension expires.
pub(crate) fn resume_failover_later(
    suspension: Option<FailoverSuspension>,
    system: Arc<dyn SystemApi>,
) {
    let Some(suspension) = suspension else { return };
    spawn(async move {
        while may_revert(system.as_ref()).await {
            tokio::time::sleep(POLL).await;
        }
        tokio::time::sleep(Duration::from_secs(RECOVERY_SECONDS.into())).await;
        if let Err(error) = suspension.end().await {
            tracing::warn!(%error, "could not resume failover; the suspension expires by itself");
        }
    });
}

async fn may_revert(system: &dyn SystemApi) -> bool {
    let Some(management) = system.management() else {
        return false;
    };
    match management.status().await {
        Ok(status) => status.reverts_in_seconds.is_some(),
        Err(_) => true,
    }
}
