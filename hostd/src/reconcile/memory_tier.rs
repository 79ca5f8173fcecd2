//! Makes this host's memory tier match its record, watches the disk, and paces reclaim.
//!
//! A host without a tier only waits for changes of the state.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use api::FaultCode;
use api::ids::HostId;
use api::memory_tier::MemoryTierPhase;
use hostd_state::Fault;
use hostd_state::records::memory::TierRecord;
use hostd_state::rules::balancing::Counters;
use hostd_state::transitions::memory_tier::{TierChange, TierReport};
use hostd_sys::tasks::{Blocking, spawn_blocking};
use hostd_sys::{background, fault, memory};
use tokio::time::{sleep, timeout};
use tracing::warn;

use super::Agreed;
use crate::cluster::Cluster;
use crate::host::memory_tier::TierBackend;
use crate::host::{Roots, meter};
use crate::loops::{Driver, Pacer, table};
use crate::report::chain;
use crate::vms::cgroup::Cgroups;

const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// How long a disk may take to appear after a boot, or to answer.
const DISK_TIMEOUT: Duration = Duration::from_secs(60);
/// Reclaim runs while less than one part in this many of the host's RAM is available.
const AVAILABLE_SHARE: u64 = 5;

/// Reconciles one host's memory tier.
pub(crate) struct TierReconciler {
    cluster: Cluster,
    host: HostId,
    roots: Roots,
    backend: Arc<Mutex<Option<Box<dyn TierBackend>>>>,
}

impl TierReconciler {
    pub(crate) fn new(
        cluster: &Cluster,
        host: HostId,
        roots: &Roots,
        backend: Option<Box<dyn TierBackend>>,
    ) -> Self {
        Self {
            cluster: cluster.clone(),
            host,
            roots: roots.clone(),
            backend: Arc::new(Mutex::new(backend)),
        }
    }

    /// Activates a ready tier after a boot, or reports its failure. VMs start only afterwards,
    /// because they were admitted with the tier. Returns at once after a restart of the daemon.
    pub(crate) async fn restore(&self) {
        let Some(tier) = self.record().filter(is_ready) else {
            return;
        };
        let attempts = async {
            loop {
                let tier = tier.clone();
                match self.call(move |it| it.activate(&tier)).await {
                    Ok(Err(fault)) if fault.code == FaultCode::TierDiskUnavailable => {
                        sleep(CHECK_INTERVAL).await
                    }
                    outcome => break outcome.ok().and_then(Result::err),
                }
            }
        };
        let problem = timeout(DISK_TIMEOUT, attempts).await;
        if let Some(fault) = problem.unwrap_or_else(|_| Some(no_answer())) {
            self.report(&tier, TierReport::Failed(fault)).await;
        }
    }

    /// Reclaim can block on the disk, so it has its own loop.
    pub(crate) fn start_loops(self: Arc<Self>, driver: &mut Driver) {
        driver.start(&table::MEMORY_TIER, self.clone(), Self::converge);
        driver.start(&table::MEMORY_RECLAIM, self, Self::reclaim);
    }

    async fn converge(self: Arc<Self>, mut pacer: Pacer) {
        loop {
            pacer.next().await;
            if let Some(tier) = self.record() {
                self.round(&tier).await;
            } else {
                // A restored state may not know the tier that is active.
                let removed = self.call(|it| {
                    let health = it.check();
                    Ok(it
                        .remove(None)
                        .map_err(|fault| health.err().unwrap_or(fault)))
                });
                if let Ok(Ok(Err(fault))) = removed.await {
                    background::failed(&fault.cause);
                } else {
                    background::end_pass(None);
                    while self.record().is_none() {
                        pacer.changed().await;
                    }
                    pacer.pause(Duration::ZERO);
                    continue;
                }
            }
            pacer.hold(CHECK_INTERVAL);
        }
    }

    async fn round(&self, tier: &TierRecord) {
        let wanted = tier.clone();
        let mut work = self.call(move |it| step(it, &wanted));
        let outcome = loop {
            match timeout(DISK_TIMEOUT, &mut work).await {
                Ok(outcome) => break outcome,
                Err(_) if is_ready(tier) => {
                    self.report(tier, TierReport::Failed(no_answer())).await;
                }
                // Reading a tier back into RAM can take long.
                Err(_) => {}
            }
        };
        match outcome {
            Ok(Ok(None)) => {}
            Ok(Ok(Some(report))) => self.report(tier, report).await,
            Ok(Err(fault)) => self.report(tier, TierReport::Failed(fault)).await,
            Err(panic) => background::failed(&panic),
        }
    }

    /// Its period is long enough for the stalls of one step to show before the next.
    async fn reclaim(self: Arc<Self>, mut pacer: Pacer) {
        let mut previous = None;
        loop {
            pacer.next().await;
            let (roots, old) = (self.roots.clone(), previous.take());
            if self.record().as_ref().is_some_and(is_ready) {
                let pass = spawn_blocking(move || reclaim(&roots, old));
                previous = pass.await.ok().flatten();
            }
        }
    }

    /// Proposes a report unless the record already shows it.
    async fn report(&self, tier: &TierRecord, report: TierReport) {
        let is_known = match &report {
            TierReport::Ready { size } => is_ready(tier) && tier.size == *size,
            TierReport::Failed(fault) => {
                background::failed(&fault.cause);
                has_condition(tier, &fault.code)
            }
            TierReport::Removed => false,
        };
        if is_known {
            return;
        }
        let id = tier.id;
        let command = TierChange::Observed { id, report }.command(self.host);
        if let Err(error) = Agreed::report(&self.cluster, command).await {
            warn!(%error, "could not report the state of the memory tier");
        }
    }

    fn call<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut dyn TierBackend) -> Result<T, Fault> + Send + 'static,
    ) -> Blocking<Result<T, Fault>> {
        let backend = Arc::clone(&self.backend);
        spawn_blocking(move || {
            let mut backend = backend.lock().unwrap_or_else(PoisonError::into_inner);
            let Some(backend) = backend.as_mut() else {
                let cause = "this machine does not support a memory tier";
                return Err(fault(
                    FaultCode::TierDiskFailed,
                    cause,
                    "use an installed host",
                ));
            };
            work(backend.as_mut())
        })
    }

    fn record(&self) -> Option<TierRecord> {
        self.cluster
            .read(|state| state.host(self.host)?.memory_tier.clone())
    }
}

fn step(backend: &mut dyn TierBackend, tier: &TierRecord) -> Result<Option<TierReport>, Fault> {
    // In every phase, because VMs can still have pages on a failed or replaced disk.
    let health = backend.check();
    match tier.phase {
        MemoryTierPhase::Preparing => {}
        MemoryTierPhase::Ready => health?,
        MemoryTierPhase::Failed if has_condition(tier, &FaultCode::TierDiskUnavailable) => health?,
        MemoryTierPhase::Failed => return Ok(None),
        MemoryTierPhase::Removing => {
            backend.remove(Some(tier))?;
            return Ok(Some(TierReport::Removed));
        }
    }
    let size = backend.activate(tier)?;
    Ok(Some(TierReport::Ready { size }))
}

/// Takes one step from each VM if RAM is short. Returns the reading for the next pass.
fn reclaim(roots: &Roots, previous: Option<Counters>) -> Option<Counters> {
    if memory::available(roots).0 >= memory::memory(roots).0 / AVAILABLE_SHARE {
        return None;
    }
    let reading = meter::read(roots);
    let new = reading.inspect_err(|error| warn!(%error, "could not measure memory stalls"));
    let new = new.ok()?;
    let Some(old) = previous else {
        return Some(new);
    };
    let cgroups = Cgroups::below(&roots.sys.join("fs/cgroup"));
    let elapsed_us = new.uptime_us.saturating_sub(old.uptime_us).max(1);
    for (vm, now) in &new.vms {
        // A counter that has gone backwards belongs to a new cgroup.
        if let Some(before) = old.vms.get(vm)
            && let Some(stall_us) = now.memory_stall_us.checked_sub(before.memory_stall_us)
            && let Err(error) =
                cgroups.reclaim(*vm, now.memory, stall_us as f64 / elapsed_us as f64)
        {
            warn!(%vm, error = chain(&error), "could not reclaim memory");
        }
    }
    Some(new)
}

fn is_ready(tier: &TierRecord) -> bool {
    tier.phase == MemoryTierPhase::Ready
}

fn has_condition(tier: &TierRecord, code: &FaultCode) -> bool {
    tier.condition.as_ref().is_some_and(|it| it.code == *code)
}

fn no_answer() -> Fault {
    let cause = "the disk is missing or does not answer";
    fault(
        FaultCode::TierDiskUnavailable,
        cause,
        "reconnect the disk, or add another one",
    )
}
