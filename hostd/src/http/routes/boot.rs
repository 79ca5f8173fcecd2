//! Boot status, rollback and disk encryption of a host.

use std::sync::Arc;
use std::time::Duration;

use api::boot::{
    HostBoot, HostDisksUnlock, HostKernelSettings, HostRecoveryKey, StoredRecoveryKeys,
};
use api::system::PowerAction;
use api::{ApiError, ErrorCode};
use boot_trust::luks::RecoveryKey;
use hostd_state::apply::level::LEVEL;
use hostd_state::records::Feature;
use hostd_state::transitions::encryption::EncryptionChange;
use hostd_state::{Command, State};
use hostd_sys::tasks::{spawn, spawn_blocking};

use super::hosts::here;
use crate::boot::{BootApi, cannot_roll_back, ceph, needs_reboot, nothing_staged, vm_upgrades};
use crate::http::call::{Call, Reply};
use crate::http::error::internal;
use crate::loops::Agreed;

/// Long enough for a lease request to carry this host's level to the leader.
const LEVEL_REPORTED_WITHIN: Duration = Duration::from_secs(10);
const AUDIT_WITHIN: Duration = Duration::from_secs(5);

pub(super) async fn host_boot_get(call: Call) -> Result<Reply, ApiError> {
    here(&call)?;
    Reply::json(&boot_status(&call).await?, None)
}

/// The boot status, including a rollback blocker that follows from this host's pool disks.
async fn boot_status(call: &Call) -> Result<HostBoot, ApiError> {
    let look = |boot: &dyn BootApi, level| Ok((boot.status(level)?, boot.previous_ceph()));
    let (mut status, previous_ceph) = run(call, look).await?;
    let host = call.context.host()?;
    let (has_disks, _) = call.look(|state| {
        let pool = state.replicated_pool();
        pool.is_some_and(|(_, layout)| layout.disks_of(host).next().is_some())
    })?;
    if has_disks && status.rollback_blocker.is_none() {
        status.rollback_blocker = ceph::rollback_blocker(previous_ceph, status.on_trial);
    }
    Ok(status)
}

pub(super) async fn host_update_activate(call: Call) -> Result<Reply, ApiError> {
    let name = here(&call)?;
    let host = call.context.host()?;
    let status = boot_status(&call).await?;
    if status.staged.is_none() {
        return Err(nothing_staged());
    }
    if let Some(reason) = &status.reboot_reason {
        return Err(needs_reboot(reason));
    }
    let (idle, _) = call.look(|state| {
        let mut vms = state.vms().filter(|vm| vm.host == host);
        vms.try_for_each(|vm| vm_upgrades::check_no_backup(state, vm))
    })?;
    idle?;
    // The daemon exits after the activation. This write also proves the quorum that a trial needs.
    call.note(&name, "ok").await?;
    Reply::json(&run(&call, |boot, _| boot.activate()).await?, None)
}

pub(super) async fn host_rollback(call: Call) -> Result<Reply, ApiError> {
    let host = here(&call)?;
    // A client that disconnects must not leave the host between two versions.
    let task = spawn(roll_back(call, host)).await;
    task.map_err(|error| internal("could not roll back", &error))?
}

async fn roll_back(call: Call, host: String) -> Result<Reply, ApiError> {
    let status = boot_status(&call).await?;
    let previous_level = run(&call, |boot, _| Ok(boot.previous_level())).await?;
    if let Some(blocker) = status.rollback_blocker {
        return Err(cannot_roll_back(blocker));
    }
    super::system::permit_power(&call).await?;
    // The cluster must not move to a level that the previous version cannot read.
    let cluster = call.context.cluster()?;
    let hold = cluster.hold_level();
    if previous_level < LEVEL && !status.on_trial {
        tokio::time::sleep(LEVEL_REPORTED_WITHIN).await;
    }
    // The trial may have ended while the pool was asked.
    if let Some(blocker) = boot_status(&call).await?.rollback_blocker {
        return Err(cannot_roll_back(blocker));
    }
    let update = run(&call, |boot, level| {
        boot.roll_back(level, "requested by an administrator")
    })
    .await?;
    hold.keep();
    // The running version may be the reason that this host has no quorum.
    let audited = tokio::time::timeout(AUDIT_WITHIN, call.note(&host, "ok")).await;
    if !matches!(audited, Ok(Ok(()))) {
        tracing::warn!("could not add the rollback to the audit log");
    }
    super::system::begin_power(&call, PowerAction::Reboot).await?;
    Reply::json(&update, None)
}

pub(super) async fn host_recovery_key(call: Call) -> Result<Reply, ApiError> {
    let reference = call.reference("host")?;
    let (stored, _) = call.look(|state| state.recovery_key(&reference).cloned())?;
    let this_host = call.context.host()?;
    if let Some(stored) = stored.filter(|it| it.host != this_host) {
        let recovery_key = stored.recovery_key;
        let change = EncryptionChange::RecoveryKeysRead(vec![recovery_key.clone()]);
        record_reading(&call, stored.name.as_str(), change).await?;
        return Reply::json(&HostRecoveryKey { recovery_key }, None);
    }
    let host = here(&call)?;
    let key = run(&call, |boot, _| boot.recovery_key()).await?;
    record_reading(&call, &host, own_key_read(&call, &key)?).await?;
    Reply::json(&key, None)
}

pub(super) async fn cluster_recovery_keys(call: Call) -> Result<Reply, ApiError> {
    let (keys, _) =
        call.look(|state| state.has(Feature::KeyEscrow).then(|| state.recovery_keys()))?;
    let keys = keys.ok_or_else(|| {
        let message = "the cluster stores recovery keys only once all hosts are updated";
        ApiError::new(ErrorCode::NotReady, message, "ask for the key of each host")
    })?;
    let read = keys.iter().map(|it| it.recovery_key.clone()).collect();
    record_reading(&call, "all hosts", EncryptionChange::RecoveryKeysRead(read)).await?;
    Reply::json(&StoredRecoveryKeys { keys }, None)
}

pub(super) async fn host_recovery_key_rotate(call: Call) -> Result<Reply, ApiError> {
    let host = here(&call)?;
    // Refuses an unencrypted host before anything is audited.
    run(&call, |boot, _| boot.recovery_key()).await?;
    call.note(&host, "ok").await?;
    let key = run(&call, |boot, _| boot.rotate_recovery_key()).await?;
    let (cluster, change) = (call.context.cluster()?, own_key_read(&call, &key)?);
    // The caller must get the new key in any case. The host's reports store it later.
    let stored = cluster.report(Command::Encryption { change });
    if !matches!(tokio::time::timeout(AUDIT_WITHIN, stored).await, Ok(Ok(()))) {
        tracing::warn!("could not store the new recovery key in the cluster yet");
    }
    Reply::json(&key, None)
}

fn own_key_read(call: &Call, key: &HostRecoveryKey) -> Result<EncryptionChange, ApiError> {
    Ok(EncryptionChange::RecoveryKeyStored {
        host: call.context.host()?,
        key: key.recovery_key.clone(),
        is_read: true,
    })
}

/// Audits that keys were read. Locked hosts can be the reason that there is no quorum, so without
/// one the host's log has to do.
async fn record_reading(
    call: &Call,
    object: &str,
    change: EncryptionChange,
) -> Result<(), ApiError> {
    if !call.look(|state| state.has(Feature::KeyEscrow))?.0 {
        return call.note(object, "ok").await;
    }
    match call.propose(object, Command::Encryption { change }).await {
        Err(error) if matches!(error.code, ErrorCode::Unavailable | ErrorCode::Timeout) => {
            tracing::warn!(object, caller = ?call.caller, "recovery keys were read without quorum");
            Ok(())
        }
        recorded => recorded.map(drop),
    }
}

pub(super) async fn host_disks_unlock(call: Call) -> Result<Reply, ApiError> {
    let request: HostDisksUnlock = call.body()?;
    let host = here(&call)?;
    let key = RecoveryKey::parse(&request.recovery_key.0).ok_or_else(|| {
        let hint = "enter all eight groups of five digits";
        ApiError::new(ErrorCode::Invalid, "a recovery key has 40 digits", hint)
    })?;
    let (boot, _) = boot_and_level(&call)?;
    let done = spawn_blocking(move || boot.unlock_disks(&key)).await;
    done.map_err(|error| internal("could not unlock the disks", &error))??;
    call.note(&host, "ok").await?;
    host_boot_get(call).await
}

pub(super) async fn host_tpm_suspend(call: Call) -> Result<Reply, ApiError> {
    let host = here(&call)?;
    // Refuses an unencrypted host before anything is audited.
    run(&call, |boot, _| boot.recovery_key()).await?;
    call.note(&host, "ok").await?;
    run(&call, |boot, _| boot.suspend_tpm_checks()).await?;
    host_boot_get(call).await
}

pub(super) async fn host_kernel_settings_set(call: Call) -> Result<Reply, ApiError> {
    let request: HostKernelSettings = call.body()?;
    let host = here(&call)?;
    let (boot, _) = boot_and_level(&call)?;
    let done = spawn_blocking(move || boot.set_kernel_settings(&request.settings)).await;
    done.map_err(|error| internal("could not store the kernel settings", &error))??;
    call.note(&host, "ok").await?;
    host_boot_get(call).await
}

pub(super) async fn host_vmware_tools_set(call: Call) -> Result<Reply, ApiError> {
    let request: api::boot::HostVmwareTools = call.body()?;
    let host = here(&call)?;
    let (boot, _) = boot_and_level(&call)?;
    let done = spawn_blocking(move || boot.set_vmware_tools(request.enabled)).await;
    done.map_err(|error| internal("could not store the setting", &error))??;
    call.note(&host, "ok").await?;
    host_boot_get(call).await
}

/// Runs a blocking operation, passing the cluster's level.
async fn run<T: Send + 'static>(
    call: &Call,
    operation: fn(&dyn BootApi, u32) -> Result<T, ApiError>,
) -> Result<T, ApiError> {
    let (boot, level) = boot_and_level(call)?;
    let done = spawn_blocking(move || operation(&*boot, level)).await;
    done.map_err(|error| internal("the boot operation failed", &error))?
}

fn boot_and_level(call: &Call) -> Result<(Arc<dyn BootApi>, u32), ApiError> {
    let boot = call.context.system.boot().ok_or_else(|| {
        ApiError::new(
            ErrorCode::NotInstalled,
            "this host has no system disk",
            "install it first",
        )
    })?;
    let (level, _) = call.look(State::level)?;
    Ok((boot, level))
}
