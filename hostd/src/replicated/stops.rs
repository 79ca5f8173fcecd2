//! Asks the replicated pool whether a host may stop.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use api::ids::HostId;
use api::{ApiError, ErrorCode};
use hostd_state::State;
use hostd_state::records::pools::replicated::{Desired, Stage};
use hostd_state::transitions::pools::replicated::ReplicationChange;
use tokio::time::timeout;

use super::{Replicator, on_thread};

/// Shorter than the time that another host waits for a forwarded request.
const ANSWER_WITHIN: Duration = Duration::from_secs(35);
/// A forced stop does not depend on a quorum.
const RECORD_WITHIN: Duration = Duration::from_secs(5);

/// A request that takes a host out of service.
#[derive(Debug, Clone, Copy)]
pub struct StopRequest {
    /// The host.
    pub host: HostId,
    /// Whether the host reboots or powers off, rather than entering maintenance mode.
    pub is_power_action: bool,
    /// Whether the administrator accepts that the pool may become unavailable.
    pub force: bool,
}

fn refusal(desired: &Desired, host: HostId, cause: &str) -> ApiError {
    let name = desired.hosts.get(&host).map_or("?", |it| it.name.as_str());
    ApiError::new(
        ErrorCode::UnsafeToStop,
        format!("pool `{}` needs host `{name}`: {cause}", desired.name),
        "wait until all data has three copies and no other host is stopping or in maintenance \
         mode; if you force the request, VMs may hang until the host is back",
    )
}

/// Names the other host that is in the way, if there is one.
fn cause(desired: &Desired, host: HostId) -> String {
    let others = desired.absent_hosts().into_iter().filter(|it| *it != host);
    match others.filter_map(|id| desired.hosts.get(&id)).next() {
        Some(it) if !it.is_up => format!("host `{}` is unreachable", it.name),
        Some(it) if it.in_maintenance => format!("host `{}` is in maintenance mode", it.name),
        Some(it) => format!("host `{}` is stopping or has just restarted", it.name),
        None => "some data does not have enough copies on other hosts yet".to_owned(),
    }
}

impl Replicator {
    /// Refuses unless the pool stays available without the host, and records the permission.
    pub async fn permit_stop(&self, request: StopRequest) -> Result<(), ApiError> {
        let host = request.host;
        let Some(desired) = self.pool_with_disks_of(host) else {
            return Ok(());
        };
        let stop = |assumed| ReplicationChange::Stop {
            host,
            assumed,
            is_power_action: request.is_power_action,
        };
        if request.force {
            let _ = timeout(RECORD_WITHIN, self.report(desired.pool, stop(None))).await;
            return Ok(());
        }
        let assumed = self.survivable(&desired, host).await?.into_iter().collect();
        Ok(self.propose(desired.pool, stop(Some(assumed))).await?)
    }

    /// Like [`Self::permit_stop`], but records nothing.
    pub async fn check_stop(&self, host: HostId) -> Result<(), ApiError> {
        match self.pool_with_disks_of(host) {
            Some(desired) => self.survivable(&desired, host).await.map(drop),
            None => Ok(()),
        }
    }

    fn pool_with_disks_of(&self, host: HostId) -> Option<Arc<Desired>> {
        let desired = self.cluster.read(State::desired_replication);
        let has_disks = |it: &Desired| !it.is_deleting && it.layout.disks_of(host).next().is_some();
        desired.filter(has_disks).map(Arc::new)
    }

    /// The absent hosts and `host`, if the pool stays available without them.
    async fn survivable(
        &self,
        desired: &Arc<Desired>,
        host: HostId,
    ) -> Result<BTreeSet<HostId>, ApiError> {
        if desired.layout.stage == Stage::Forming {
            return Err(refusal(desired, host, "the pool is being created"));
        }
        let mut hosts = desired.absent_hosts();
        hosts.insert(host);
        let (engine, copy, absent) = (self.engine.clone(), desired.clone(), hosts.clone());
        let answer = on_thread(move || engine.can_stop(&copy, &absent));
        let cause = match timeout(ANSWER_WITHIN, answer).await.ok().flatten() {
            Some(Ok(true)) => return Ok(hosts),
            Some(Ok(false)) => cause(desired, host),
            Some(Err(error)) => error.to_string(),
            None => "the pool did not answer in time".to_owned(),
        };
        Err(refusal(desired, host, &cause))
    }
}
