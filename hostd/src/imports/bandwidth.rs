//! Paces a plan's background reads. The hosts that copy for a plan share its limit equally.

use std::collections::BTreeSet;
use std::time::Duration;

use api::ids::ImportPlanId;
use hostd_state::jobs::imports::CopyWork;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep};

use crate::cluster::Cluster;

/// How soon a waiting read notices a new limit.
const RECHECK: Duration = Duration::from_millis(250);
/// Unused time that later reads may catch up on, so that timer delays do not lower the rate.
const CATCH_UP: Duration = Duration::from_millis(50);

/// This host's share of a plan's bandwidth.
pub(super) struct Limiter {
    cluster: Cluster,
    plan: ImportPlanId,
    /// The start and length of the previous read. Readers wait for the lock in order.
    previous: Mutex<(Instant, usize)>,
}

impl Limiter {
    pub(super) fn new(cluster: Cluster, plan: ImportPlanId) -> Self {
        Self {
            cluster,
            plan,
            previous: Mutex::new((Instant::now(), 0)),
        }
    }

    /// Waits until a read of `length` bytes may start.
    pub(super) async fn admit(&self, length: usize) {
        let mut previous = self.previous.lock().await;
        while let Some(rate) = self.bytes_per_second() {
            let due = previous.0 + Duration::from_secs_f64(previous.1 as f64 / rate);
            let now = Instant::now();
            if due <= now {
                *previous = (now - (now - due).min(CATCH_UP), length);
                return;
            }
            sleep((due - now).min(RECHECK)).await;
        }
    }

    fn bytes_per_second(&self) -> Option<f64> {
        self.cluster.read(|state| {
            let plan = state.import_plan(self.plan)?;
            let limit = plan.spec.bandwidth_mib_per_second.filter(|it| *it > 0)?;
            let vms = plan.entries.iter().filter_map(|it| state.vm(it.vm?));
            let copying = vms.filter(|vm| {
                state
                    .incomplete_volumes(vm)
                    .any(|it| !it.1.is_halted && state.copy_work(it.0.id) != CopyWork::Wait)
            });
            let hosts: BTreeSet<_> = copying.map(|vm| vm.host).collect();
            Some(f64::from(limit) * f64::from(1 << 20) / hosts.len().max(1) as f64)
        })
    }
}
