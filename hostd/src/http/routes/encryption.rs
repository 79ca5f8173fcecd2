//! Cluster keys, the key server and encryption policies.

use api::ApiError;
use api::encryption::{EncryptionPolicy, KeyFile, KeyServerSet};
use api::ids::{PoolId, ProjectId};
use hostd_state::transitions::encryption::EncryptionChange;
use hostd_state::{Command, State};

use crate::cluster::tls::site::expiry;
use crate::http::call::{Call, Reply};

/// The object of audit records.
const KEYS: &str = "cluster keys";

pub(super) async fn encryption_get(call: Call) -> Result<Reply, ApiError> {
    status(&call)
}

pub(super) async fn cluster_key_create(call: Call) -> Result<Reply, ApiError> {
    let request = call.services()?.keys.request().await?;
    let change = request.create().await?;
    call.propose(KEYS, Command::Encryption { change }).await?;
    request.finish().await;
    status(&call)
}

pub(super) async fn cluster_key_export(call: Call) -> Result<Reply, ApiError> {
    let request = call.services()?.keys.request().await?;
    let (file, change) = request.export().await?;
    // The audit record commits before any key leaves.
    let (revision, _) = call.propose(KEYS, Command::Encryption { change }).await?;
    Reply::json(&file, revision)
}

pub(super) async fn cluster_key_import(call: Call) -> Result<Reply, ApiError> {
    let file: KeyFile = call.body()?;
    let request = call.services()?.keys.request().await?;
    let change = request.import(file).await?;
    call.propose(KEYS, Command::Encryption { change }).await?;
    request.finish().await;
    status(&call)
}

pub(super) async fn key_server_set(call: Call) -> Result<Reply, ApiError> {
    let set: KeyServerSet = call.body()?;
    let object = set.server.addresses.join(", ");
    let request = call.services()?.keys.request().await?;
    let change = request.set_server(set).await?;
    call.propose(&object, Command::Encryption { change })
        .await?;
    request.finish().await;
    status(&call)
}

pub(super) async fn key_server_delete(call: Call) -> Result<Reply, ApiError> {
    let request = call.services()?.keys.request().await?;
    let change = request.remove_server().await?;
    let reply = call.commit(KEYS, Command::Encryption { change }).await?;
    request.finish().await;
    Ok(reply)
}

pub(super) async fn pool_encryption_set(call: Call) -> Result<Reply, ApiError> {
    let EncryptionPolicy { required } = call.body()?;
    let (id, name) = call.target("pool", |state, it| Some(state.pool_ref(it)?.id.0))?;
    let pool = PoolId(id);
    let change = EncryptionChange::PoolPolicy { pool, required };
    let audited = format!("{name} required={required}");
    call.commit(&audited, Command::Encryption { change }).await
}

pub(super) async fn project_encryption_set(call: Call) -> Result<Reply, ApiError> {
    let EncryptionPolicy { required } = call.body()?;
    let (id, name) = call.target("project", |state, it| Some(state.project_ref(it)?.id.0))?;
    let project = ProjectId(id);
    let change = EncryptionChange::ProjectPolicy { project, required };
    let audited = format!("{name} required={required}");
    call.commit(&audited, Command::Encryption { change }).await
}

fn status(call: &Call) -> Result<Reply, ApiError> {
    let (mut status, revision) = call.look(State::encryption_view)?;
    let server = status.key_server.as_ref();
    status.client_certificate_expires_at = server.and_then(|it| expiry(&it.client_certificate));
    Reply::json(&status, revision)
}
