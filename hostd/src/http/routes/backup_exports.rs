//! NBD exports of a VM's disks for other backup products.

use std::sync::Arc;

use api::backup_exports::BackupExportCreated;
use api::ids::VmId;
use api::{ApiError, ErrorCode};

use crate::http::call::{Call, Reply};
use crate::http::error::{internal, not_found};
use crate::protection::backup_exports::{BackupExports, Host};

pub(super) async fn backup_export_list(call: Call) -> Result<Reply, ApiError> {
    let (exports, vm, _) = target(&call)?;
    let exports = exports.list(vm);
    call.list(|_| exports)
}

pub(super) async fn backup_export_get(call: Call) -> Result<Reply, ApiError> {
    let (exports, vm, _) = target(&call)?;
    let id: api::ids::ExportId = call.id("export")?;
    let export = exports.list(vm).into_iter().find(|it| it.id == id);
    Reply::json(&export.ok_or_else(|| not_found("export", id))?, None)
}

pub(super) async fn backup_export_create(call: Call) -> Result<Reply, ApiError> {
    let (request, services) = (call.body()?, call.services()?);
    services.cluster.linearizable().await?;
    let (exports, vm, name) = target(&call)?;
    let id = services.host;
    let (address, _) = call.look(|state| Some(state.host(id)?.peer.as_ref()?.address.ip()))?;
    let address = address.ok_or_else(|| {
        let message = "the VM's host has no management address";
        ApiError::new(
            ErrorCode::NotReady,
            message,
            "check the host's network settings",
        )
    })?;
    let identity = &services.tls;
    let tls = identity.server_config();
    let mut tls = Arc::unwrap_or_clone(tls.map_err(|it| internal("could not set up TLS", &it))?);
    tls.alpn_protocols.clear();
    let host = Host {
        id,
        address,
        tls: Arc::new(tls).into(),
        points_in_time: &services.points_in_time,
        shutdown: &call.shutdown,
        revoked: call.revoked(),
    };
    let export = exports.create(host, vm, request).await?;
    // Recorded before the credentials leave the host.
    if let Err(error) = call.note(&name, "ok").await {
        exports.delete(vm, export.id).await.ok();
        return Err(error);
    }
    let ca_certificate = identity.authority_pem().certificate;
    Reply::json(
        &BackupExportCreated {
            export,
            ca_certificate,
        },
        None,
    )
}

pub(super) async fn backup_export_delete(call: Call) -> Result<Reply, ApiError> {
    let (exports, vm, name) = target(&call)?;
    exports.delete(vm, call.id("export")?).await?;
    call.note(&name, "ok").await?;
    Ok(Reply::Empty { revision: None })
}

/// This host's exports, and the ID and name of the VM in the path.
fn target(call: &Call) -> Result<(&Arc<BackupExports>, VmId, String), ApiError> {
    let reference = call.reference("vm")?;
    let (vm, _) = call.look(|state| {
        state
            .vm_ref(&reference)
            .map(|vm| (vm.id, vm.name.to_string()))
    })?;
    let (id, name) = vm.ok_or_else(|| not_found("vm", &reference))?;
    Ok((&call.services()?.backup_exports, id, name))
}
