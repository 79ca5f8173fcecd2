//! The rolling update of the cluster.

use api::ApiError;
use hostd_state::jobs::cluster_update::UpdateChange;
use hostd_state::records::refused::code_name;
use hostd_state::{Command, State};
use hostd_sys::tasks::spawn_blocking;
use tokio::sync::watch;

use super::images::counted;
use crate::host::receiving::UPDATE_LEN_MAX;
use crate::http::call::{Call, Reply};
use crate::http::error::internal;

pub(super) async fn cluster_update_get(call: Call) -> Result<Reply, ApiError> {
    let (update, revision) = call.look(State::update_view)?;
    Reply::json(&update, revision)
}

pub(super) async fn cluster_update_plan(call: Call) -> Result<Reply, ApiError> {
    let (state, revision) = call.look(State::clone)?;
    let plan = spawn_blocking(move || state.update_plan()).await;
    let plan = plan.map_err(|error| internal("the update could not be planned", &error))?;
    Reply::json(&plan, revision)
}

pub(super) async fn cluster_update_upload(mut call: Call) -> Result<Reply, ApiError> {
    let store = call.services()?.updates.clone();
    let (progress, _) = watch::channel(0);
    let file = counted(&mut call, progress, UPDATE_LEN_MAX)?;
    let stored = store.upload(file).await;
    if let Err(error) = &stored {
        call.note("cluster", &code_name(error.code)).await?;
    }
    let (change, _writing) = stored?;
    propose(call, change).await
}

pub(super) async fn cluster_update_discard(call: Call) -> Result<Reply, ApiError> {
    propose(call, UpdateChange::Discard).await
}

pub(super) async fn cluster_update_start(call: Call) -> Result<Reply, ApiError> {
    let request = call.body()?;
    propose(call, UpdateChange::Start { request }).await
}

pub(super) async fn cluster_update_pause(call: Call) -> Result<Reply, ApiError> {
    propose(call, UpdateChange::Pause { paused: true }).await
}

pub(super) async fn cluster_update_resume(call: Call) -> Result<Reply, ApiError> {
    propose(call, UpdateChange::Pause { paused: false }).await
}

async fn propose(call: Call, change: UpdateChange) -> Result<Reply, ApiError> {
    call.propose("cluster", Command::ClusterUpdate { change })
        .await?;
    cluster_update_get(call).await
}
