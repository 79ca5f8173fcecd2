//! Refuses writes while the cluster's level is below the floor, where no reconciler would carry
//! them out.

use std::time::Duration;

use api::endpoints::{self, Info};
use api::monitoring::Alert;
use api::{ApiError, ErrorCode};
use hostd_state::State;
use tokio::time::timeout;

use super::context::{Context, Services};
use crate::monitoring::alerts::cluster_outdated;

/// The raise follows the last trial, or the restore of an old configuration, within this time.
const RAISE_WITHIN: Duration = Duration::from_secs(5);

/// What it takes to back up the configuration, stop guests, update the remaining hosts or go back.
static ALLOWED: [&Info; 18] = [
    &endpoints::backup_create.info,
    &endpoints::cluster_key_export.info,
    &endpoints::cluster_update_pause.info,
    &endpoints::cluster_update_resume.info,
    &endpoints::console_unlock.info,
    &endpoints::dry_run.info,
    &endpoints::host_disks_unlock.info,
    &endpoints::host_maintenance_set.info,
    &endpoints::host_power.info,
    &endpoints::host_recovery_key.info,
    &endpoints::host_remove.info,
    &endpoints::host_rollback.info,
    &endpoints::host_update.info,
    &endpoints::host_update_activate.info,
    &endpoints::system_power.info,
    &endpoints::task_cancel.info,
    &endpoints::vm_kill.info,
    &endpoints::vm_stop.info,
];

pub(super) async fn admit(context: &Context, endpoint: &Info) -> Result<(), ApiError> {
    let Some(Services { cluster, .. }) = context.installed() else {
        return Ok(());
    };
    let signs_in = endpoint.path.starts_with("/sessions") && !endpoint.path.contains("/current/");
    if !endpoint.writes()
        || !cluster.read(State::is_below_floor)
        || signs_in
        || ALLOWED.iter().any(|it| it.name == endpoint.name)
    {
        return Ok(());
    }
    // This host's state may only be behind. Without quorum nothing can be committed anyway, and the
    // requests that repair the network or recover the cluster must pass.
    if cluster.linearizable().await.is_err() {
        return Ok(());
    }
    let mut changes = cluster.watch();
    let raised = changes.wait_for(|_| !cluster.read(State::is_below_floor));
    if timeout(RAISE_WITHIN, raised)
        .await
        .is_ok_and(|it| it.is_ok())
    {
        return Ok(());
    }
    let Alert { message, hint, .. } = cluster_outdated();
    Err(ApiError::new(ErrorCode::NotReady, message, hint))
}
