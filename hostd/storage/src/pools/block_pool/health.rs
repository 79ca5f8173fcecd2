//! Probes a block pool in the background. While the pool is unhealthy, calls fail at once.

use std::sync::Arc;
use std::time::{Duration, Instant};

use api::FaultCode;
use api::pools::PoolKind;
use hostd_state::Fault;
use hostd_sys::tasks::spawn;
use tokio::time::timeout;

use super::{BlockPool, RECONCILER_WAIT, on_thread, unresponsive};
use crate::driver::{self, DriverError, PoolDriver};
use crate::file::shared::{PoolPlan, connecting};
use crate::locked;

const PROBE_INTERVAL: Duration = Duration::from_secs(10);
/// A pool is unavailable when one step of its probe takes longer.
const PROBE_LIMIT: Duration = Duration::from_secs(25);
/// The first probe may take longer: it loads programs and modules, or partitions new disks.
const INITIALIZE_LIMIT: Duration = Duration::from_secs(120);

/// Whether a probe measures the pool's capacity.
#[derive(Clone, Copy)]
enum Measurement {
    /// Another host measures the pool.
    Skipped,
    /// The measurement is part of the health check.
    Required,
    /// A timeout leaves the pool available, and the driver limits the call. Ceph's listing has
    /// already reached the monitors and an OSD, and a false outage would restart this host's VMs.
    Optional,
}

impl BlockPool {
    /// Fails with `pool_away` if the last probe failed, or if this host is fenced.
    pub(crate) fn check_health(&self) -> Result<(), Fault> {
        self.health.borrow().clone().map_err(|fault| Fault {
            code: FaultCode::PoolAway,
            ..fault
        })?;
        match &self.datastore {
            Some(member) if member.is_excluded() => Err(DriverError::Fenced.into()),
            _ => Ok(()),
        }
    }

    /// Whether no probe has ended since the driver was created or suspended.
    pub(in crate::pools) fn is_connecting(&self) -> bool {
        (self.health.borrow().as_ref()).is_err_and(|it| it.code == FaultCode::PoolConnecting)
    }

    /// Forgets the connection of a host that is fenced. Returns whether no call is running.
    pub(in crate::pools) fn suspend(&self) -> bool {
        self.health.send_modify(|it| *it = Err(connecting()));
        locked(&self.mounted).clear();
        locked(&self.listing).clear();
        let is_idle = locked(&self.busy).values().all(|it| it.strong_count() == 0);
        is_idle && self.next_probe.try_lock().is_ok()
    }

    /// Stops waiting for `call` when the pool becomes unavailable.
    pub(crate) async fn while_healthy<R>(
        &self,
        limit: Duration,
        call: impl Future<Output = Result<R, Fault>>,
    ) -> Result<R, Fault> {
        self.check_health()?;
        let mut health = self.health.subscribe();
        tokio::select! {
            result = timeout(limit, call) => result.unwrap_or_else(|_| Err(unresponsive())),
            _ = health.wait_for(Result::is_err) => Err(unresponsive()),
        }
    }

    /// Starts a probe if one is due, and returns the pool's health.
    pub(in crate::pools) async fn ensure(
        self: Arc<Self>,
        plan: &PoolPlan,
        measure: bool,
    ) -> Result<(), Fault> {
        let founded = plan.founded;
        let is_first = self.is_connecting();
        let limit = if is_first || !founded && plan.kind.host().is_some() {
            INITIALIZE_LIMIT
        } else {
            PROBE_LIMIT
        };
        let measurement = match plan.kind {
            _ if !measure => Measurement::Skipped,
            PoolKind::CephRbd(_) | PoolKind::Replicated(_) if founded => Measurement::Optional,
            _ => Measurement::Required,
        };
        if let Ok(mut due) = self.next_probe.clone().try_lock_owned()
            && (is_first || *due <= Instant::now())
        {
            let pool = self.clone();
            spawn(async move {
                let started = Instant::now();
                let result = pool.probe(founded, measurement, limit).await;
                // A slow host spends no more than a fraction of its time on probes.
                let pause = if result.is_ok() {
                    started.elapsed() * 8
                } else {
                    Duration::ZERO
                };
                *due = Instant::now() + pause.clamp(PROBE_INTERVAL, 3 * PROBE_INTERVAL);
                pool.health.send_modify(|health| *health = result);
                pool.detach_idle().await;
                pool.mark_complete().await;
            });
        }
        let mut health = self.health.subscribe();
        let _ = timeout(
            RECONCILER_WAIT,
            health.wait_for(|it| {
                !it.as_ref()
                    .is_err_and(|it| it.code == FaultCode::PoolConnecting)
            }),
        )
        .await;
        self.health.borrow().clone()
    }

    /// Each step has its own limit, so that a slow host does not mistake its storage for hung.
    async fn probe(
        &self,
        founded: bool,
        measurement: Measurement,
        limit: Duration,
    ) -> Result<(), Fault> {
        self.probe_step(limit, move |driver| driver.connect(founded))
            .await?;
        let objects = self.probe_step(limit, |driver| driver.list()).await?;
        *locked(&self.listing) = objects.into_iter().collect();
        let driver = self.driver.clone();
        let status = match measurement {
            Measurement::Skipped => None,
            Measurement::Required => Some(self.probe_step(limit, |it| it.status()).await?),
            Measurement::Optional => match on_thread(move || driver.status()).await {
                Err(fault) if fault.code == FaultCode::PoolAway => {
                    tracing::warn!(cause = fault.cause, "could not measure a pool's capacity");
                    None
                }
                status => Some(status?),
            },
        };
        *locked(&self.status) = status;
        Ok(())
    }

    /// Runs `step` to its end, and marks the pool unavailable once `limit` has passed.
    async fn probe_step<R: Send + 'static>(
        &self,
        limit: Duration,
        step: impl FnOnce(&dyn PoolDriver) -> driver::Result<R> + Send + 'static,
    ) -> Result<R, Fault> {
        let driver = self.driver.clone();
        let mut step = std::pin::pin!(on_thread(move || step(&*driver)));
        if let Ok(result) = timeout(limit, &mut step).await {
            return result;
        }
        self.health
            .send_modify(|health| *health = Err(unresponsive()));
        step.await
    }
}
