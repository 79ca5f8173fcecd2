//! Serves points in time over NBD, for other backup products.
//!
//! Each export is one task that owns a listening socket and a point in time. Nothing listens while
//! no export exists, and exports end with the daemon.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use api::backup_exports::{
    BackupExport, BackupExportCreate, BackupExportDisk, LIFETIME_SECONDS_DEFAULT,
    LIFETIME_SECONDS_MAX, PORTS,
};
use api::ids::{ExportId, HostId, VmId};
use api::units::Millis;
use api::users::Secret;
use api::{ApiError, ErrorCode};
use futures_util::future::BoxFuture;
use hostd_backup::{DiskSource, nbd};
use hostd_sys::tasks::{spawn, spawn_blocking};
use tokio::net::TcpListener;
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use crate::auth::token;
use crate::errors::{bad_request, internal, not_found};
use crate::protection::points_in_time::{PointsInTime, Request};
use crate::storage::point_in_time::{Checkpoint, FrozenDisk, PointInTime};

const CHECK_EVERY: Duration = Duration::from_secs(1);
/// How long a deletion waits for reads, which may hang on unresponsive storage.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(20);

/// The backup exports of one host.
#[derive(Debug, Default)]
pub struct BackupExports(Mutex<BTreeMap<ExportId, Entry>>);

#[derive(Debug)]
struct Entry {
    /// Without URIs.
    export: BackupExport,
    stop: CancellationToken,
    /// Cancelled when the VM can have another point in time.
    released: CancellationToken,
}

/// What an export needs of its host.
pub(crate) struct Host<'a> {
    pub(crate) id: HostId,
    pub(crate) address: IpAddr,
    pub(crate) tls: TlsAcceptor,
    pub(crate) points_in_time: &'a Arc<PointsInTime>,
    pub(crate) shutdown: &'a CancellationToken,
    /// Completes when the export's creator loses access to the VM.
    pub(crate) revoked: BoxFuture<'static, ()>,
}

impl BackupExports {
    /// Takes a point in time and starts serving it. Only this result contains the URIs.
    pub(crate) async fn create(
        self: &Arc<Self>,
        host: Host<'_>,
        vm: VmId,
        request: BackupExportCreate,
    ) -> Result<BackupExport, ApiError> {
        let (consumer, lifetime) = validate(&request)?;
        let listener = listen(host.address).await?;
        let address = listener.local_addr().map_err(not_listening)?;
        let since = request.since.map(Checkpoint);
        let opening = host.points_in_time.open(Request {
            vm,
            quiesce: request.quiesce.unwrap_or(true),
            consumer: format!("nbd:{consumer}"),
            since,
        });
        let point = opening.await?;
        let (stop, released) = (host.shutdown.child_token(), CancellationToken::new());
        let close = stop.child_token();
        let scans = close.clone();
        let mapped = spawn_blocking(move || {
            let disks = point.disks.iter();
            let disks = disks.map(|disk| map_disk(disk, since, scans.clone()));
            let disks: (Vec<_>, Vec<_>) = disks.collect::<io::Result<_>>()?;
            io::Result::Ok((disks, point))
        });
        let mapped = mapped.await.unwrap_or_else(|panic| Err(panic.into()));
        let ((served, disks), point) = mapped.map_err(|error| {
            let message = format!("could not read the VM's disks: {error}");
            ApiError::new(ErrorCode::Unavailable, message, "retry the request")
        })?;
        let mut export = BackupExport {
            id: ExportId::mint(),
            vm,
            host: host.id,
            address: address.to_string(),
            checkpoint: point.checkpoint.0,
            consumer,
            quiesced: point.quiesced,
            dirty_bitmap: since.map(|since| format!("qemu:dirty-bitmap:{since}")),
            expires_at: Millis(Millis::now().0 + 1000 * lifetime.as_secs()),
            disks,
            failure: None,
        };
        let entry = Entry {
            export: export.clone(),
            stop: stop.clone(),
            released: released.clone(),
        };
        // The VM's earlier exports have failed, or the new point in time would not have opened.
        for earlier in self.entries().values().filter(|it| it.export.vm == vm) {
            earlier.stop.cancel();
        }
        self.entries().retain(|_, it| it.export.vm != vm);
        self.entries().insert(export.id, entry);
        for (disk, served) in export.disks.iter_mut().zip(&served) {
            disk.uri = Some(Secret(format!("nbds://{address}/{}", served.name)));
        }

        let (this, id, deadline) = (self.clone(), export.id, Instant::now() + lifetime);
        info!(%vm, export = %id, %address, "backup export started");
        let revoked = host.revoked;
        spawn(async move {
            let expiring = async {
                if let Some(Ok(())) = close
                    .run_until_cancelled(timeout_at(deadline, revoked))
                    .await
                {
                    this.fail(
                        id,
                        &io::Error::other("the export's creator has lost access to the VM"),
                    );
                }
                close.cancel();
            };
            let probing = async {
                if let Err(error) = probe(&point, &close).await {
                    this.fail(id, &error);
                    close.cancel();
                }
            };
            let serving = nbd::serve(listener, host.tls, served, close.clone());
            tokio::join!(serving, expiring, probing);
            spawn_blocking(move || drop(point)).await.ok();
            released.cancel();
            info!(%vm, export = %id, "backup export ended");
            // A failed export stays listed with its cause.
            stop.run_until_cancelled(sleep_until(deadline)).await;
            this.entries().remove(&id);
        });
        Ok(export)
    }

    /// A VM has at most one export.
    pub(crate) fn list(&self, vm: VmId) -> Vec<BackupExport> {
        let entries = self.entries();
        let of_vm = entries.values().filter(|it| it.export.vm == vm);
        of_vm.map(|it| it.export.clone()).collect()
    }

    /// Closes all connections and releases the point in time. The checkpoint remains.
    pub(crate) async fn delete(&self, vm: VmId, id: ExportId) -> Result<(), ApiError> {
        let released = {
            let mut entries = self.entries();
            let is_of_vm = entries.get(&id).is_some_and(|it| it.export.vm == vm);
            let entry = is_of_vm.then(|| entries.remove(&id)).flatten();
            let entry = entry.ok_or_else(|| not_found("backup export", id))?;
            entry.stop.cancel();
            entry.released
        };
        if timeout(RELEASE_TIMEOUT, released.cancelled())
            .await
            .is_err()
        {
            warn!(%vm, export = %id, "a deleted backup export still waits for its storage");
        }
        Ok(())
    }

    fn fail(&self, id: ExportId, error: &io::Error) {
        warn!(export = %id, %error, "backup export failed");
        if let Some(entry) = self.entries().get_mut(&id) {
            entry.export.failure = Some(error.to_string());
        }
    }

    fn entries(&self) -> MutexGuard<'_, BTreeMap<ExportId, Entry>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns the consumer's name and the lifetime.
fn validate(request: &BackupExportCreate) -> Result<(String, Duration), ApiError> {
    let consumer = request.consumer.as_deref().unwrap_or("default");
    let is_allowed = |it: u8| it.is_ascii_alphanumeric() || b"-_.".contains(&it);
    if !(1..=32).contains(&consumer.len()) || !consumer.bytes().all(is_allowed) {
        return Err(bad_request(
            "the consumer must have 1 to 32 letters, digits, `-`, `_` or `.`",
        ));
    }
    let seconds = request.lifetime_seconds.unwrap_or(LIFETIME_SECONDS_DEFAULT);
    if !(1..=LIFETIME_SECONDS_MAX).contains(&seconds) {
        return Err(bad_request(format!(
            "the lifetime must be 1 to {LIFETIME_SECONDS_MAX} seconds"
        )));
    }
    Ok((consumer.into(), Duration::from_secs(seconds.into())))
}

async fn listen(address: IpAddr) -> Result<TcpListener, ApiError> {
    for port in PORTS {
        match TcpListener::bind((address, port)).await {
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => {}
            bound => return bound.map_err(not_listening),
        }
    }
    Err(ApiError::new(
        ErrorCode::Exhausted,
        format!("the host already serves {} backup exports", PORTS.count()),
        "delete an export, or wait for one to finish",
    ))
}

fn not_listening(error: io::Error) -> ApiError {
    internal("could not listen for NBD clients", &error)
}

/// Blocks while it reads the disk's changes. The allocation scan, which `close` ends, runs later.
fn map_disk(
    disk: &FrozenDisk,
    since: Option<Checkpoint>,
    close: CancellationToken,
) -> io::Result<(nbd::Export, BackupExportDisk)> {
    let size = disk.size();
    let changed = since
        .map(|since| disk.changed_since(since))
        .transpose()?
        .flatten();
    let incremental = changed.is_some();
    // Unknown changes are reported as a full bitmap. QEMU would take a missing one for "clean".
    let extents = changed.unwrap_or_else(|| {
        vec![Range {
            start: 0,
            end: size,
        }]
    });
    let view = BackupExportDisk {
        volume: disk.volume(),
        size_bytes: size,
        incremental,
        changed_bytes: extents.iter().map(|it| it.end - it.start).sum(),
        uri: None,
    };
    let mut check = move || match close.is_cancelled() {
        true => Err(io::Error::other("the export has ended")),
        false => Ok(()),
    };
    let disk = disk.clone();
    let served = nbd::Export {
        name: token::hex(&token::random::<32>()?),
        size,
        source: Box::new(Source(disk.clone())),
        allocated: nbd::Deferred::new(Box::new(move || disk.scan_allocated(&mut check))),
        dirty_bitmap: since.map(|since| nbd::DirtyBitmap {
            name: since.to_string(),
            extents,
        }),
    };
    Ok((served, view))
}

/// Returns when the export is closed, or with the cause when the point in time has failed.
async fn probe(point: &PointInTime, close: &CancellationToken) -> io::Result<()> {
    while close
        .run_until_cancelled(sleep(CHECK_EVERY))
        .await
        .is_some()
    {
        point.check()?;
        // Only a read reveals some failures, such as a reset of the VM or a full scratch file.
        if let Some(disk) = point.disks.iter().find(|disk| disk.size() > 0).cloned() {
            spawn_blocking(move || disk.read_at(0, &mut [0])).await??;
        }
    }
    Ok(())
}

struct Source(FrozenDisk);

impl DiskSource for Source {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.0.read_at(offset, buffer)
    }
}

#[cfg(test)]
mod tests;
