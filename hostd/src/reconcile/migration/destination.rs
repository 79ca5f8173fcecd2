//! The destination host's part: receive the VM, and run it after the switch-over.

use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

use api::migration::{MigrationPhase, MigrationProgress};
use api::units::Millis;
use hostd_state::records::vms::migration::ActiveMigration;
use hostd_state::rules::vms::migration::Duty;
use hostd_state::transitions::vms::migration::MigrationReport;
use hostd_state::{Command, Fault, Meta};
use tokio::io::AsyncWriteExt as _;
use tokio_util::io::InspectReader;
use tracing::{info, warn};

use super::{Connections, READY, RETRY, Worker, disconnected, failed};
use crate::peers::streams::Offer;
use crate::reconcile::vms::open_images_and_taps;
use crate::report::chain;
use crate::storage::passes;
use crate::vms::MigratingBackends;
use crate::vms::migration::{MigrationStatus, Migrator, RunChannel};
use crate::vms::{OpenedVm, VmPlan, plan};

/// How long the destination waits for an unavailable pool before the migration fails.
const POOL_PATIENCE: Duration = Duration::from_secs(60);
/// The pause before the switch-over is proposed again.
const SWITCH_RETRY: Duration = Duration::from_millis(100);
/// The longest that a VM process may have frames forwarded to it.
const FORWARDING_MAX: Duration = Duration::from_secs(1);

/// What is known when the VM's process has the complete state.
#[derive(Debug, Default)]
pub(super) struct Arrival {
    files: FileCopy,
    channel: RunChannel,
    /// How long the switch-over took to commit.
    commit: Duration,
}

/// The cost of copying the immutable files, which the VM process does not count.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct FileCopy {
    bytes: u64,
    millis: u64,
}

impl<B: MigratingBackends> Worker<B> {
    pub(super) async fn receive(&self, migration: ActiveMigration) -> Result<(), Fault> {
        info!(task = %migration.task, from = %migration.from, "receiving VM");
        let mut connections = Connections::default();
        let mut arrival = match self.receive_state(migration, &mut connections).await {
            Ok(arrival) => arrival,
            Err(fault) => {
                let report = MigrationReport::Failed(fault);
                self.commit(Duty::Receive(migration), migration.task, report)
                    .await;
                return Ok(());
            }
        };
        let proposed = Instant::now();
        self.commit_switch_over(migration).await;
        arrival.commit = proposed.elapsed();
        match self.duty() {
            Some(Duty::Run(migration)) => self.run(migration, arrival).await,
            _ => Ok(()),
        }
    }

    /// Proposes the switch-over until the duty to receive has ended. The guest is paused meanwhile.
    async fn commit_switch_over(&self, migration: ActiveMigration) {
        let repeat = async {
            loop {
                let command = Command::VmMigrationObserved {
                    vm: self.vm,
                    task: migration.task,
                    report: MigrationReport::Received,
                };
                let meta = Meta::host(Millis::now());
                if let Err(error) = self.cluster.propose_urgently(meta, command).await {
                    warn!(%error, "the switch-over was not committed; retrying");
                }
                tokio::time::sleep(SWITCH_RETRY).await;
            }
        };
        let _ended: Result<(), Fault> = self.during(Duty::Receive(migration), repeat).await;
    }

    pub(super) async fn run(
        &self,
        migration: ActiveMigration,
        arrival: Arrival,
    ) -> Result<(), Fault> {
        let (duty, launcher) = (Duty::Run(migration), &self.backends.launcher);
        let Arrival {
            files,
            channel,
            commit,
        } = arrival;
        // Read before `during` reads the state, which then has all that preceded the lease.
        let lease = migration.leased.then(|| *self.cluster.lease().borrow());
        self.during(duty, launcher.run_over(channel, self.vm, lease, commit))
            .await?;
        // If the process exits instead, the VM reconciler reports that, which ends the duty.
        let resumed = self.wait_for(|| match self.status()? {
            MigrationStatus::Resumed { stats } => Some(Ok(stats)),
            _ => None,
        });
        let stats = self.during(duty, resumed).await?;
        let bytes_sent = stats.bytes.saturating_add(files.bytes);
        let total_ms = stats.total_ms.saturating_add(files.millis);
        let downtime_ms = stats.downtime_us.div_ceil(1000);
        info!(downtime_ms, total_ms, bytes_sent, "migrated VM resumed");
        // The source's host filters the guest's traffic only until the report is committed.
        if stats.forwarding_ms > 0 {
            let forwarding = Duration::from_millis(stats.forwarding_ms.into());
            tokio::time::sleep(forwarding.min(FORWARDING_MAX)).await;
        }
        let steps = launcher.steps(self.vm).await;
        info!(?steps, "switch-over complete");
        let progress = MigrationProgress {
            phase: MigrationPhase::Completed,
            rounds: stats.rounds,
            bytes_sent,
            bytes_left: 0,
            bytes_per_second: bytes_sent.saturating_mul(1000) / total_ms.max(1),
            throttle_percent: stats.throttle_percent,
        };
        let report = MigrationReport::Resumed {
            progress,
            total_ms,
            downtime_ms,
        };
        self.commit(duty, migration.task, report).await;
        Ok(())
    }

    /// Returns when the VM's process has the complete state.
    async fn receive_state(
        &self,
        migration: ActiveMigration,
        connections: &mut Connections,
    ) -> Result<Arrival, Fault> {
        let duty = Duty::Receive(migration);
        let mut files = FileCopy::default();
        // After a daemon restart, the process may exist already.
        if self
            .process()
            .is_none_or(|it| it.generation != migration.to_generation)
        {
            let sockets = self
                .during(duty, self.accept(migration, connections, &mut files))
                .await?;
            let plan = self.incoming_plan(migration)?;
            let opened = wait_for_pool(|| self.open(&plan), || self.duty() == Some(duty)).await?;
            // Not cancelled: the clean-up must find the process if there is one.
            self.backends
                .launcher
                .receive(plan, opened, sockets)
                .await?;
            if let Some(tunnel) = &mut connections.files {
                tunnel.write_u8(READY).await.map_err(disconnected)?;
                tunnel.flush().await.map_err(disconnected)?;
            }
        }
        let channel = self.backends.launcher.open_run_channel(self.vm).await;
        let outcome = self.wait_for(|| match self.status() {
            Some(MigrationStatus::Received) => Some(Ok(())),
            Some(MigrationStatus::Failed(fault)) => Some(Err(fault)),
            _ if self.process().is_some_and(|it| !it.has_stopped()) => None,
            _ => Some(Err(failed("the destination's VM process exited"))),
        });
        self.during(duty, outcome).await?;
        Ok(Arrival {
            files,
            channel,
            commit: Duration::ZERO,
        })
    }

    /// Receives the immutable files and returns the sockets to the source's process.
    async fn accept(
        &self,
        migration: ActiveMigration,
        connections: &mut Connections,
        files: &mut FileCopy,
    ) -> Result<Vec<OwnedFd>, Fault> {
        self.wait_until(|| self.process().is_none()).await;
        let offer = Offer::of_this_host(None).await.map_err(disconnected)?;
        let name = migration.task.to_string();
        let mut listener = (self.peers).listen_with_offer(migration.from, &name, Some(offer));
        let (tunnel, other) = listener.accept_with_offer().await.map_err(disconnected)?;
        let terms = offer.agree(other).map_err(disconnected)?;
        let mut sockets = Vec::new();
        for _ in 0..terms.streams {
            let stream = listener.accept().await.map_err(disconnected)?;
            sockets.push(connections.socket(&self.peers, stream, terms)?);
        }
        drop(listener);
        let tunnel = connections.files.insert(tunnel);
        self.check_vacant(migration.task).await?;
        let (plan, started) = (self.transfer_plan()?, Instant::now());
        let count = |bytes: &[u8]| files.bytes += bytes.len() as u64;
        let mut tunnel = InspectReader::new(tunnel, count);
        self.backends
            .volumes
            .receive_files(&plan, &mut tunnel)
            .await?;
        files.millis = u64::try_from(started.elapsed().as_millis()).unwrap_or(u64::MAX);
        Ok(sockets)
    }

    fn incoming_plan(&self, migration: ActiveMigration) -> Result<VmPlan, Fault> {
        let plan = self
            .cluster
            .read(|state| state.vm(self.vm).map(|vm| plan::plan(vm, state)));
        let plan = plan.ok_or_else(|| failed("the VM was deleted"))?;
        Ok(VmPlan {
            generation: migration.to_generation,
            lease_until_ms: migration.leased.then_some(0),
            ..plan.map_err(|error| failed(chain(&error)))?
        })
    }

    /// Opens what the VM needs, without the locks that the source holds.
    async fn open(&self, plan: &VmPlan) -> Result<OpenedVm, Fault> {
        let volumes = &self.backends.volumes;
        let firmware = |secure_boot| volumes.firmware_incoming(plan.vm, secure_boot);
        let mut opened = open_images_and_taps(&self.backends, plan, firmware).await?;
        for disk in &plan.disks {
            let attached = volumes.attach_incoming(disk.layers(), disk.read_only);
            opened.disks.push(attached.await?.into());
        }
        if plan.room.tpm {
            opened.tpm = Some(volumes.tpm_incoming(plan.vm).await?);
        }
        Ok(opened)
    }
}

/// Repeats `open` while a pool is briefly unavailable. The guest still runs on the source.
async fn wait_for_pool<T, F: Future<Output = Result<T, Fault>>>(
    mut open: impl FnMut() -> F,
    is_wanted: impl Fn() -> bool,
) -> Result<T, Fault> {
    let started = tokio::time::Instant::now();
    loop {
        match open().await {
            Err(fault) if passes(&fault) && started.elapsed() < POOL_PATIENCE && is_wanted() => {}
            result => return result,
        }
        tokio::time::sleep(RETRY).await;
    }
}

#[cfg(test)]
mod tests {
    use api::FaultCode;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_destination_waits_only_for_a_brief_outage_of_a_wanted_migration() {
        let succeeds = async |code: FaultCode, outage: Duration, is_wanted: bool| {
            let end = tokio::time::Instant::now() + outage;
            let code = &code;
            let open = || async move {
                match tokio::time::Instant::now() < end {
                    true => Err(hostd_sys::fault(code.clone(), "cause", "hint")),
                    false => Ok(()),
                }
            };
            wait_for_pool(open, || is_wanted).await.is_ok()
        };
        assert!(succeeds(FaultCode::PoolAway, POOL_PATIENCE / 2, true).await);
        assert!(!succeeds(FaultCode::PoolAway, POOL_PATIENCE * 2, true).await);
        assert!(!succeeds(FaultCode::PoolAway, POOL_PATIENCE / 2, false).await);
        assert!(!succeeds(FaultCode::StorageError, POOL_PATIENCE / 2, true).await);
    }
}
