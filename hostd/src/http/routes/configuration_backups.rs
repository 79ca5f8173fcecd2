//! Scheduled backups of the cluster configuration, and reading them without a cluster.

use api::ApiError;
use api::configuration_backups::{ConfigurationBackupSet, ConfigurationSource};
use api::ids::TaskId;
use axum::body::Body;
use hostd_state::State;
use hostd_state::jobs::backups::BackupChange;
use hostd_state::records::backups::Access;

use super::backups::command;
use super::joining::prove_owner;
use crate::auth::{byte_order_mark, long_enough};
use crate::http::call::{Call, Reply};
use crate::http::crash::octets;
use crate::protection::vm_backups::Backups;

pub(super) async fn configuration_backup_get(call: Call) -> Result<Reply, ApiError> {
    let (view, revision) = call.look(State::configuration_backup)?;
    Reply::json(&view, revision)
}

pub(super) async fn configuration_backup_set(call: Call) -> Result<Reply, ApiError> {
    let set: ConfigurationBackupSet = call.body()?;
    if let Some(passphrase) = &set.passphrase {
        long_enough("passphrase", &byte_order_mark::strip(passphrase))?;
    }
    start(call, set).await
}

pub(super) async fn configuration_backup_run(call: Call) -> Result<Reply, ApiError> {
    start(call, ConfigurationBackupSet::default()).await
}

async fn start(call: Call, set: ConfigurationBackupSet) -> Result<Reply, ApiError> {
    let (task, host) = (TaskId::mint(), call.context.host()?);
    let change = BackupChange::ConfigurationRun { task, host, set };
    let (revision, outcome) = call.propose("cluster", command(change)).await?;
    let (mut view, _) = call.look(State::configuration_backup)?;
    view.task = outcome.task;
    Reply::json(&view, revision)
}

pub(super) async fn configuration_backup_disable(call: Call) -> Result<Reply, ApiError> {
    (call.commit("cluster", command(BackupChange::ConfigurationDisable))).await
}

pub(super) async fn system_backup_list(call: Call) -> Result<Reply, ApiError> {
    let (backups, access) = admit(&call, call.body()?).await?;
    let stored = backups.list_configurations(access).await?;
    call.list(|_| stored)
}

pub(super) async fn system_backup_fetch(call: Call) -> Result<Reply, ApiError> {
    let mut source: ConfigurationSource = call.body()?;
    let snapshot = source.snapshot.take().unwrap_or_default();
    let (backups, access) = admit(&call, source).await?;
    let file = backups.fetch_configuration(access, snapshot).await?;
    Ok(octets(Body::from(file)))
}

async fn admit(call: &Call, source: ConfigurationSource) -> Result<(&Backups, Access), ApiError> {
    prove_owner(call, "cluster", source.setup_token.as_ref()).await?;
    let access = Access {
        location: source.location,
        passphrase: source.passphrase,
    };
    access.check()?;
    call.note(&access.location.address(), "ok").await?;
    Ok((&*call.services()?.backups, access))
}
