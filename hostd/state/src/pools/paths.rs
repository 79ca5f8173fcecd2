//! The paths from the hosts to a pool's storage. A host reports them only when they change.

use api::ids::{HostId, PoolId};
use api::pools::{HostPaths, PoolStatus};

use super::PoolRecord;
use crate::apply::{Outcome, Step};
use crate::everywhere;
use crate::ordering::Order;
use crate::refused::Refused;
use crate::state::{Feature, State};

impl State {
    /// Whether a host should report these paths.
    pub fn lacks_paths(&self, pool: PoolId, report: &HostPaths) -> bool {
        let Some(pool) = self.pool(pool).filter(|_| self.has(Feature::PoolPaths)) else {
            return false;
        };
        let known = pool.paths.iter().find(|it| it.host == report.host);
        known != Some(report).filter(|it| !it.paths.is_empty())
    }

    /// The paths of the hosts that are up. Those of other hosts may be outdated.
    pub fn pool_paths(&self, pool: &PoolRecord) -> Vec<HostPaths> {
        let is_up = |host: HostId| self.host(host).is_some_and(|it| it.is_up());
        let current = pool.paths.iter().filter(|it| is_up(it.host));
        current.cloned().collect()
    }

    /// The pool's measurements, with a warning about LUNs that are in use through a single path.
    pub(crate) fn pool_status(&self, pool: &PoolRecord) -> Option<PoolStatus> {
        let mut status = pool.status.clone()?;
        let mut warnings = Vec::from_iter(status.warning.take());
        let lacks_reservations = pool.datastore.as_ref().is_some_and(|it| !it.reservations);
        if lacks_reservations && !warnings.iter().any(|it| it.contains("reservations")) {
            let warning = "a LUN does not support persistent reservations, so the pool's VMs do \
                           not fail over automatically";
            warnings.push(warning.to_owned());
        }
        for report in self.pool_paths(pool) {
            let numbers = Vec::from_iter(report.unprotected_luns.iter().map(u32::to_string));
            if let Some(host) = self.host(report.host).filter(|_| !numbers.is_empty()) {
                warnings.push(format!(
                    "host `{}` uses LUN {} through a single path, and is not protected against a \
                     path failure until each VM on such a LUN is restarted or migrated",
                    host.name,
                    numbers.join(", ")
                ));
            }
        }
        status.warning = (!warnings.is_empty()).then(|| warnings.join("; "));
        Some(status)
    }
}

/// Replaces the paths of one host. A report without paths removes them.
pub(crate) fn observed(
    step: &mut Step<'_>,
    id: PoolId,
    report: &HostPaths,
) -> Result<Outcome, Refused> {
    let mut pool: PoolRecord = everywhere::get(step, id.0)?;
    step.host_known(report.host)?;
    let is_kept = |it: &HostPaths| it.host != report.host && step.state.host(it.host).is_some();
    pool.paths.retain(is_kept);
    if !report.paths.is_empty() {
        pool.paths.push(report.clone());
    }
    pool.paths.order_by_key(|it| it.host);
    if step.state.pool(id) != Some(&pool) {
        step.put_pool(pool);
    }
    Ok(Outcome::object(id.0))
}
