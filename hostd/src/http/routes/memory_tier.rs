//! Adds and removes a host's memory tier.

use api::ids::PoolDiskId;
use api::memory_tier::MemoryTierSet;
use api::pools::HostDisk;
use api::{ApiError, ErrorCode};
use hostd_state::transitions::memory_tier::TierChange;
use hostd_sys::tasks::spawn_blocking;

use super::hosts::{change, here};
use crate::http::call::{Call, Reply};
use crate::http::error::internal;

pub(super) async fn host_memory_tier_set(call: Call) -> Result<Reply, ApiError> {
    let spec: MemoryTierSet = call.body()?;
    here(&call)?;
    let host = call.context.host()?;
    let (present, _) = call.look(|state| state.host(host)?.memory_tier.clone())?;
    // The tier's own disk is neither blank nor unused.
    if present.is_none_or(|tier| tier.disk != spec.disk) {
        let system = call.context.system.clone();
        let disks = spawn_blocking(move || system.disks()).await;
        let disks = disks.map_err(|error| internal("could not list the disks", &error))?;
        check_disk(&disks, &spec)?;
    }
    let id = PoolDiskId::mint();
    change(call, |host| TierChange::Set { id, spec }.command(host)).await
}

pub(super) async fn host_memory_tier_remove(call: Call) -> Result<Reply, ApiError> {
    change(call, |host| TierChange::Remove.command(host)).await
}

/// Refuses a wrong disk at once. The host checks again before it writes.
fn check_disk(disks: &[HostDisk], spec: &MemoryTierSet) -> Result<(), ApiError> {
    let id = format!("{:.223}", spec.disk.escape_debug().to_string());
    let invalid = |message: String| {
        let hint = "list the host's disks with `lqx pool disks`";
        Err(ApiError::new(ErrorCode::Invalid, message, hint))
    };
    let Some(found) = disks.iter().find(|it| it.id.as_ref() == Some(&spec.disk)) else {
        return invalid(format!("the host has no disk `{id}`"));
    };
    if let Some(cause) = &found.unusable {
        return invalid(format!("disk `{id}` cannot be used: {cause}"));
    }
    if found.disk.blank || spec.erase {
        return Ok(());
    }
    Err(ApiError::new(
        ErrorCode::ConsentRequired,
        format!("disk `{id}` holds data: {}", found.disk.content),
        "to destroy that data, repeat the request with `--erase`",
    ))
}
