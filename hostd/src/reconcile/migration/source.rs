//! The source host's part: send the VM, and resume it if the migration does not switch over.

use std::convert::Infallible;
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use api::ids::TaskId;
use api::migration::{MigrationPhase, MigrationProgress};
use hostd_state::records::vms::migration::ActiveMigration;
use hostd_state::rules::vms::migration::Duty;
use hostd_state::transitions::vms::migration::MigrationReport;
use hostd_state::{Fault, VmRecord};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tracing::info;

use super::{Connections, READY, Worker, disconnected, failed, is_sending};
use crate::cluster::ciphers::Cipher;
use crate::peers::streams::Offer;
use crate::peers::tunnel::{Tunnel, TunnelOptions};
use crate::reconcile::moves::scan_source;
use crate::vms::MigratingBackends;
use crate::vms::Phase;
use crate::vms::migration::{MigrationStatus, Migrator, Progress, SendOptions, SendPhase};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
const CONNECT_RETRY: Duration = Duration::from_millis(200);
/// The time for the destination to sync the files it received and to start its process.
const READY_TIMEOUT: Duration = Duration::from_secs(300);
/// A guest that is paused for this long without a switch-over resumes on the source.
const SWITCH_TIMEOUT: Duration = Duration::from_secs(15);
/// How long the connections stay open after the switch-over.
const LINGER_TIMEOUT: Duration = Duration::from_secs(2);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
/// How often memory and disks are assumed to be sent, for choosing the cipher.
const MEMORY_COPIES: u64 = 4;
const DISK_COPIES: u64 = 2;
const CHUNK_BYTES: usize = 256 << 10;

impl<B: MigratingBackends> Worker<B> {
    pub(super) async fn send(&self, migration: ActiveMigration) -> Result<(), Fault> {
        info!(task = %migration.task, to = %migration.to, "sending VM");
        let mut connections = Connections::default();
        // After a switch-over the duty has ended, and neither of the next two steps does anything.
        let Err(fault) = self.transmit(migration, &mut connections).await;
        self.commit(
            Duty::Send(migration),
            migration.task,
            MigrationReport::Failed(fault),
        )
        .await;
        self.resume_source(Some(migration.task)).await?;
        if self.status() == Some(MigrationStatus::Sent) {
            let steps = self.backends.launcher.steps(self.vm).await;
            info!(?steps, "VM sent");
            // The process forwards late frames over the connections until it exits.
            let exited = self.wait_until(|| self.process().is_none_or(|it| it.has_stopped()));
            let _ = timeout(LINGER_TIMEOUT, exited).await;
        }
        Ok(())
    }

    /// Aborts the process's migration if the state rules out a switch-over.
    pub(super) async fn resume_source(&self, task: Option<TaskId>) -> Result<(), Fault> {
        let Some(process) = self.process().filter(|_| is_sending(self.status())) else {
            return Ok(());
        };
        if self
            .cluster
            .read(|state| state.source_may_resume(self.vm, process.generation, task))
        {
            self.backends.launcher.abort(self.vm).await?;
            self.wait_until(|| !is_sending(self.status())).await;
            info!("migration aborted; the VM stays on this host");
        }
        Ok(())
    }

    async fn transmit(
        &self,
        migration: ActiveMigration,
        connections: &mut Connections,
    ) -> Result<Infallible, Fault> {
        let duty = Duty::Send(migration);
        let file_bytes = AtomicU64::new(0);
        let sockets = self
            .during(duty, self.connect(migration, connections, &file_bytes))
            .await?;
        let downtime = self
            .cluster
            .read(|state| state.vm(self.vm).map(VmRecord::migration_downtime));
        let options = SendOptions {
            downtime: downtime.ok_or_else(|| failed("the VM was deleted"))?,
            bytes_per_second: migration.bytes_per_second,
            mirror: self.transfer_plan()?.mirrored(),
        };
        // Not cancelled: the status must show this migration before anything aborts it.
        self.backends
            .launcher
            .send(self.vm, sockets, options)
            .await?;
        let progress = || match self.status()? {
            MigrationStatus::Sending { progress } => {
                measured(progress, file_bytes.load(Ordering::Relaxed))
            }
            _ => None,
        };
        self.during(
            duty,
            self.with_progress(migration.task, progress, self.source_failure()),
        )
        .await
    }

    /// Sends the immutable files and returns the sockets to the destination's process.
    async fn connect(
        &self,
        migration: ActiveMigration,
        connections: &mut Connections,
        file_bytes: &AtomicU64,
    ) -> Result<Vec<OwnedFd>, Fault> {
        // The status of a process is unknown while a restarted daemon adopts it.
        self.wait_until(|| self.process().is_some_and(|it| it.phase != Phase::Starting))
            .await;
        if is_sending(self.status()) {
            return Err(failed(
                "the source host's daemon restarted during the migration",
            ));
        }
        self.wait_until(|| {
            self.cluster
                .read(|state| state.migration_is_prepared(self.vm, migration.to))
        })
        .await;
        let (launcher, pools) = (&self.backends.launcher, &self.backends.volumes);
        for volume in self.transfer_plan()?.mirrored() {
            scan_source(launcher, pools, self.vm, volume).await;
        }
        let offer = Offer::of_this_host(migration.bytes_per_second).await;
        let offer = offer.map_err(disconnected)?;
        let (files, other) = self.dial(migration, Some(offer), Cipher::Fastest).await?;
        let terms = offer.agree(other).map_err(disconnected)?;
        let mut sockets = Vec::new();
        for bytes in self.stream_bytes(terms.streams)? {
            let (stream, _) = self.dial(migration, None, terms.cipher_for(bytes)).await?;
            sockets.push(connections.socket(&self.peers, stream, terms)?);
        }
        let files = connections.files.insert(files);
        self.send_files(migration, files, file_bytes).await?;
        match timeout(READY_TIMEOUT, files.read_u8()).await {
            Ok(Ok(READY)) => Ok(sockets),
            Ok(Err(error)) => Err(disconnected(error)),
            _ => Err(failed("the destination did not start its VM process")),
        }
    }

    /// A generous estimate of what each stream will carry. Disks use the first.
    fn stream_bytes(&self, streams: u8) -> Result<Vec<u64>, Fault> {
        let memory = (self.cluster).read(|state| state.vm(self.vm).map(|vm| vm.memory.0 << 20));
        let share = memory.unwrap_or(0) * MEMORY_COPIES / u64::from(streams);
        let disks = self.transfer_plan()?.mirrored_bytes();
        let mut bytes = vec![share; streams.into()];
        bytes[0] += disks * DISK_COPIES;
        Ok(bytes)
    }

    /// Retries, because the destination may not have seen the migration start yet.
    async fn dial(
        &self,
        migration: ActiveMigration,
        offer: Option<Offer>,
        cipher: Cipher,
    ) -> Result<(Tunnel, Option<Offer>), Fault> {
        let (deadline, name) = (Instant::now() + CONNECT_TIMEOUT, migration.task.to_string());
        loop {
            let address = self
                .cluster
                .read(|state| state.migration_address(self.host, migration.to));
            let options = TunnelOptions {
                address,
                offer,
                cipher,
            };
            let opened = timeout(
                CONNECT_TIMEOUT,
                self.peers.open_tunnel_with(migration.to, &name, options),
            );
            match opened.await.map_err(disconnected)? {
                Err(_) if Instant::now() < deadline => sleep(CONNECT_RETRY).await,
                opened => return opened.map_err(disconnected),
            }
        }
    }

    pub(super) async fn send_files(
        &self,
        migration: ActiveMigration,
        tunnel: &mut Tunnel,
        sent: &AtomicU64,
    ) -> Result<(), Fault> {
        let plan = &self.transfer_plan()?;
        let (mut writer, reader) = tokio::io::duplex(CHUNK_BYTES);
        let read = async move { self.backends.volumes.send_files(plan, &mut writer).await };
        let write = paced_copy(reader, tunnel, migration.bytes_per_second, sent);
        let total = plan.total_bytes();
        let started = Instant::now();
        let progress = || {
            let bytes_sent = sent.load(Ordering::Relaxed);
            Some(MigrationProgress {
                phase: MigrationPhase::Disks,
                bytes_sent,
                bytes_left: total.saturating_sub(bytes_sent),
                bytes_per_second: bytes_sent / started.elapsed().as_secs().max(1),
                ..MigrationProgress::default()
            })
        };
        let copy = futures_util::future::try_join(read, write);
        self.with_progress(migration.task, progress, copy)
            .await
            .map(drop)
    }

    /// Waits until sending has failed or the switch-over is overdue.
    async fn source_failure(&self) -> Result<Infallible, Fault> {
        self.wait_until(|| !matches!(self.status(), Some(MigrationStatus::Sending { .. })))
            .await;
        if let Some(MigrationStatus::Failed(fault)) = self.status() {
            return Err(fault);
        }
        sleep(SWITCH_TIMEOUT).await;
        Err(failed(
            "the destination did not complete the switch-over in time",
        ))
    }

    /// Runs `work` while reporting its progress.
    async fn with_progress<T>(
        &self,
        task: TaskId,
        progress: impl Fn() -> Option<MigrationProgress>,
        work: impl Future<Output = T>,
    ) -> T {
        let report = async {
            loop {
                sleep(PROGRESS_INTERVAL).await;
                if let Some(progress) = progress() {
                    self.report(task, MigrationReport::Progress(progress)).await;
                }
            }
        };
        tokio::select! {
            done = work => done,
            never = report => never,
        }
    }
}

fn measured(progress: Progress, file_bytes: u64) -> Option<MigrationProgress> {
    let phase = match progress.phase {
        SendPhase::Disks => MigrationPhase::Disks,
        SendPhase::Memory => MigrationPhase::Memory,
        // A log entry during the pause would delay the switch-over's entry.
        SendPhase::Connecting | SendPhase::SwitchOver | SendPhase::Recovering => return None,
    };
    Some(MigrationProgress {
        phase,
        rounds: progress.rounds,
        bytes_sent: progress.bytes_sent.saturating_add(file_bytes),
        bytes_left: progress.bytes_left,
        bytes_per_second: progress.bytes_per_second,
        throttle_percent: progress.throttle_percent,
    })
}

/// Copies until the end of `from`, within the bandwidth limit, and counts the bytes in `sent`.
async fn paced_copy(
    mut from: impl AsyncRead + Unpin,
    to: &mut Tunnel,
    bytes_per_second: Option<u64>,
    sent: &AtomicU64,
) -> Result<(), Fault> {
    let mut buffer = vec![0; CHUNK_BYTES];
    let mut due = Instant::now();
    loop {
        let length = from.read(&mut buffer).await.map_err(disconnected)?;
        if length == 0 {
            return to.flush().await.map_err(disconnected);
        }
        to.write_all(&buffer[..length])
            .await
            .map_err(disconnected)?;
        sent.fetch_add(length as u64, Ordering::Relaxed);
        if let Some(limit) = bytes_per_second {
            due += Duration::from_secs_f64(length as f64 / limit as f64);
            sleep_until(due).await;
        }
    }
}
