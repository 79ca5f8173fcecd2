//! Shutting down the whole cluster.

use api::ApiError;
use hostd_state::jobs::shutdown::ShutdownChange;
use hostd_state::{Command, State};

use crate::http::call::{Call, Reply};

pub(super) async fn shutdown_get(call: Call) -> Result<Reply, ApiError> {
    let (shutdown, revision) = call.look(State::shutdown_view)?;
    Reply::json(&shutdown, revision)
}

pub(super) async fn shutdown_start(call: Call) -> Result<Reply, ApiError> {
    let request = call.body()?;
    propose(call, ShutdownChange::Begin { request }).await
}

pub(super) async fn shutdown_cancel(call: Call) -> Result<Reply, ApiError> {
    propose(call, ShutdownChange::Cancel).await
}

async fn propose(call: Call, change: ShutdownChange) -> Result<Reply, ApiError> {
    let command = Command::Shutdown { change };
    call.propose("cluster", command).await?;
    shutdown_get(call).await
}
