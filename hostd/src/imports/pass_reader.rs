//! Supplies one disk's part of a pass, from the files that a snapshot has frozen or from an export.

use std::sync::Arc;

use api::FaultCode;
use api::import_sources::ImportSourceVm;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{StreamExt, stream};
use hostd_state::State;
use hostd_state::jobs::imports::{CopyWork, PassOrder};
use hostd_vsphere::{Disk, Export, ExportSource};
use sha2::{Digest, Sha256};
use tokio::sync::watch;
use tracing::warn;

use super::bandwidth::Limiter;
use super::faults::{Problem, Remedy, changed, plan_removed};
use super::files::{self, Watched};
use super::{Imports, Session, lineage};
use crate::on_demand::{PassError, PassReader, PassRequest};
use crate::storage::remote::{Batch, Depth, Layers, RemoteError, Runs};

/// The layout of every export. Its cursor is an offset on the disk, whichever files hold the data.
const EXPORT_LAYOUT: u64 = 1;
/// How much of an export the bandwidth limit admits at once.
const PACED_BYTES: usize = 256 << 10;

struct DiskPass {
    session: Session,
    source: ImportSourceVm,
    order: PassOrder,
    target: Target,
    layout: u64,
    runs: Runs,
    /// `None` for an export, whose lease keeps the VM from changing.
    files: Option<Watched>,
    percent: watch::Sender<u8>,
}

/// Where the content of a pass is at the moment.
struct Target {
    host: Option<String>,
    snapshot: Option<String>,
    disk: Disk,
    depth: Depth,
}

pub(super) async fn open(
    imports: &Imports,
    request: &PassRequest,
) -> Result<Box<dyn PassReader>, Problem> {
    let order = request.order.clone();
    let is_export = order.base.is_none()
        && (order.target.is_none()
            || request.is_locked
            || request.checkpoint.layout == EXPORT_LAYOUT);
    let mut changes = imports.cluster.watch_resources();
    while is_export && !imports.cluster.read(|state| may_export(state, request)) {
        changes.changed().await.map_err(|_| plan_removed())?;
    }
    let found = imports.cluster.read(|state| {
        let (plan, _, entry) = state.import_of(request.vm)?;
        let size_bytes = entry.source.disks.get(order.disk as usize)?.size_bytes;
        Some((plan.id, plan.source, entry.source.clone(), size_bytes))
    });
    let (plan, server, source, size_bytes) = found.ok_or_else(plan_removed)?;
    let mut session = imports.session(server)?;
    let is_cutover = order.is_final && order.base.is_some();
    session.limiter = (!is_cutover).then(|| imports.limiter(plan));
    let target = resolve(&session, &source, &order).await?;
    session.client = session.client.via_host(target.host.as_deref());
    let (percent, progress) = watch::channel(0_u8);
    let (layout, runs, files) = if is_export {
        let cursor = request.cursor(EXPORT_LAYOUT);
        let from = match &target.snapshot {
            Some(id) => ExportSource::Snapshot(id),
            None => ExportSource::Vm(&source.id),
        };
        let body = if cursor < size_bytes {
            let export = session.client.export_disk(from, target.disk.key).await?;
            let download = Download {
                export,
                limiter: session.limiter.clone(),
                progress,
                unpaced_bytes: 0,
            };
            stream::try_unfold(download, Download::receive).boxed()
        } else {
            stream::empty().boxed()
        };
        let runs = session
            .reader
            .stream(&target.disk.label, body, size_bytes, cursor);
        (EXPORT_LAYOUT, runs, None)
    } else {
        let disk = files::of(&session, &target.disk)?;
        let layers = disk.layers(target.depth).await?;
        if layers.size() != size_bytes {
            let label = target.disk.label.escape_debug();
            return Err(changed(&format!("disk `{label}` was resized")));
        }
        let (layout, files) = (layout_of(&layers), Watched::new(disk, layers.links()));
        (layout, layers.runs(request.cursor(layout)), Some(files))
    };
    Ok(Box::new(DiskPass {
        session,
        source,
        order,
        target,
        layout,
        runs,
        files,
        percent,
    }))
}

/// A lease blocks its VM's other exports, so each disk waits for the disks before it.
fn may_export(state: &State, request: &PassRequest) -> bool {
    state.import_of(request.vm).is_none_or(|(_, _, entry)| {
        let mut earlier = entry.volumes.iter().take(request.order.disk as usize);
        earlier.all(|volume| !matches!(state.copy_work(*volume), CopyWork::Pass(_)))
    })
}

async fn resolve(
    session: &Session,
    source: &ImportSourceVm,
    order: &PassOrder,
) -> Result<Target, Problem> {
    let names: Vec<String> = order.base.iter().chain(&order.target).cloned().collect();
    let mut found = lineage::resolve(&session.client, source, &names).await?;
    let (snapshot, mut disks) = match found.frozen.pop() {
        Some(frozen) => (Some(frozen.id), frozen.disks),
        None => (None, found.live),
    };
    let index = order.disk as usize;
    let disk = disks.swap_remove(index);
    let depth = match found.frozen.first() {
        Some(base) => Depth::Top(disk.chain.len() - base.disks[index].chain.len()),
        None => Depth::All,
    };
    Ok(Target {
        host: found.vm.state.host,
        snapshot,
        disk,
        depth,
    })
}

/// Checkpoints store this digest, so a change to it restarts running passes. It leaves out the
/// lengths of descriptors, to which backup software adds lines.
fn layout_of(layers: &Layers) -> u64 {
    let mut digest = Sha256::new();
    digest.update(layers.total_bytes().to_le_bytes());
    for link in layers.links() {
        digest.update(format!("{}\n{}\n", link.path, link.cid.unwrap_or(0)));
        for (path, length) in link.files.iter().skip(1) {
            digest.update(format!("{path}\n{length}\n"));
        }
    }
    let mut bytes = [0_u8; 8];
    bytes.copy_from_slice(&digest.finalize()[..8]);
    u64::from_le_bytes(bytes).max(EXPORT_LAYOUT + 1)
}

impl PassReader for DiskPass {
    fn layout(&self) -> u64 {
        self.layout
    }

    fn total_bytes(&self) -> u64 {
        self.runs.total_bytes()
    }

    fn scanned_bytes(&self) -> u64 {
        self.runs.scanned_bytes()
    }

    fn next_batch(&mut self) -> BoxFuture<'_, Result<Option<Batch>, PassError>> {
        Box::pin(async move {
            let batch = self.runs.next().await.map_err(Problem::from)?;
            if let Some(batch) = &batch {
                let percent = batch.cursor.saturating_mul(100) / self.runs.total_bytes().max(1);
                self.percent.send_replace(percent as u8);
            }
            Ok(batch)
        })
    }

    fn check(&self) -> BoxFuture<'_, Result<(), PassError>> {
        Box::pin(async move {
            if let Some(files) = &self.files {
                files.check().await?;
            }
            Ok(())
        })
    }

    fn verify(&self) -> BoxFuture<'_, Result<(), PassError>> {
        Box::pin(async move {
            let now = resolve(&self.session, &self.source, &self.order).await?;
            let is_same =
                now.disk.chain == self.target.disk.chain && now.depth == self.target.depth;
            if self.files.is_some() && !is_same {
                return Err(PassError::from(files::rewritten()));
            }
            self.check().await
        })
    }
}

/// The body of an export. Dropping it aborts the lease.
struct Download {
    export: Export,
    limiter: Option<Arc<Limiter>>,
    progress: watch::Receiver<u8>,
    unpaced_bytes: usize,
}

impl Download {
    async fn receive(mut self) -> Result<Option<(Bytes, Self)>, RemoteError> {
        self.export.set_progress(*self.progress.borrow());
        let received = self.export.read().await.map_err(RemoteError::of_source)?;
        let Some(bytes) = received else {
            // The parser checks that the stream is whole, and `verify` that its source is intact.
            if let Err(error) = self.export.complete().await {
                warn!(%error, "could not release an export lease; it will expire");
            }
            return Ok(None);
        };
        self.unpaced_bytes += bytes.len();
        if let Some(limiter) = &self.limiter
            && self.unpaced_bytes >= PACED_BYTES
        {
            limiter.admit(std::mem::take(&mut self.unpaced_bytes)).await;
        }
        Ok(Some((bytes, self)))
    }
}

impl From<Problem> for PassError {
    fn from(problem: Problem) -> Self {
        let problem = problem.unless_missing();
        match problem.remedy {
            _ if problem.is(FaultCode::SourceLocked) => Self::Locked(problem.fault),
            Remedy::Wait | Remedy::Repair => Self::Temporary(problem.fault),
            Remedy::None => Self::Permanent(problem.fault),
        }
    }
}
