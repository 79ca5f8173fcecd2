//! Suspends a host's failover for a limited time, during a network change or a live update.
//!
//! A suspended host renews its VMs' leases itself, so nothing may reassign those VMs until the
//! suspension has ended. `docs/decisions/leases.md` says who may end one, and when.

use std::collections::BTreeMap;

use api::condition::Condition;
use api::ids::HostId;
use api::units::Millis;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::apply::{Outcome, Step};
use crate::refused::Refused;
use crate::state::State;
pub use crate::state::released::SUSPENSIONS as LEVEL;
use crate::vms::lost::HOSTS_MIN;

/// Bounds how long the VMs of a failed host can wait.
pub const SECONDS_MAX: u32 = 2 * 3600;

/// All suspensions by ID. They outlive the removal of their host, whose VMs may still be running.
pub(crate) type Suspensions = BTreeMap<Uuid, Suspension>;

/// A period in which a host's VMs are not reassigned. A host can have several.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Suspension {
    /// The host.
    pub host: HostId,
    /// For how long the host may renew its own leases, counted from before its request.
    pub seconds: u32,
    /// When the suspension began. Only for display: wall clocks do not decide when it ends.
    pub since: Millis,
}

/// A change to the suspensions.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
#[allow(missing_docs)] // The variants' descriptions cover their fields.
pub enum SuspensionChange {
    /// A host suspends its own failover.
    Begin {
        id: Uuid,
        host: HostId,
        seconds: u32,
    },
    /// The proposer knows that all leases renewed under this suspension have expired. Idempotent.
    End { id: Uuid },
}

impl State {
    /// Whether the cluster has enough hosts to protect VMs.
    pub fn has_failover(&self) -> bool {
        self.hosts.len() >= HOSTS_MIN && self.compute_hosts().nth(1).is_some()
    }

    /// The suspensions in effect, by ID.
    pub fn failover_suspensions(&self) -> &BTreeMap<Uuid, Suspension> {
        &self.failover_suspensions
    }

    /// Whether this host's VMs must not be reassigned.
    pub fn is_failover_suspended(&self, host: HostId) -> bool {
        self.failover_suspensions.values().any(|it| it.host == host)
    }
}

pub(crate) fn apply(step: &mut Step<'_>, change: &SuspensionChange) -> Result<Outcome, Refused> {
    let host = match *change {
        SuspensionChange::Begin { id, host, seconds } => {
            super::known(step, host)?;
            if seconds > SECONDS_MAX {
                return Err(Refused::invalid(
                    format!("failover cannot be suspended for {seconds} s"),
                    format!("use at most {SECONDS_MAX} s"),
                ));
            }
            // Replacing a suspension could shorten one that its host relies on.
            if step.state.failover_suspensions.contains_key(&id) {
                return Err(Refused::invalid(
                    format!("the failover suspension {id} already exists"),
                    "use a new ID",
                ));
            }
            let suspension = Suspension {
                host,
                seconds,
                since: step.at,
            };
            step.state.failover_suspensions.insert(id, suspension);
            Some(host)
        }
        SuspensionChange::End { id } => {
            let ended = step.state.failover_suspensions.remove(&id);
            ended.map(|it| it.host)
        }
    };
    // The host's condition has changed.
    if let Some(record) = host.and_then(|host| step.state.host(host).cloned()) {
        step.put_host(record);
    }
    Ok(Outcome::default())
}

/// The condition of a host whose failover is suspended.
pub(crate) fn condition(state: &State, host: &super::HostRecord) -> Option<Condition> {
    let own = state.failover_suspensions.values();
    let last = own
        .filter(|it| it.host == host.id)
        .max_by_key(|it| it.since.0.saturating_add(u64::from(it.seconds) * 1000))?;
    // Leaders wait a tenth longer, to allow for clock drift.
    let minutes = (last.seconds + last.seconds / 10).div_ceil(60);
    let (code, status) = match host.silent_since {
        Some(_) => (
            "host_silent",
            "is unreachable after a network change or live update",
        ),
        None => (
            "failover_suspended",
            "has had a network change or live update",
        ),
    };
    Some(Condition {
        code: code.to_owned(),
        cause: format!(
            "host `{}` {status}, and its failover is suspended",
            host.name
        ),
        since: host.silent_since.unwrap_or(last.since),
        next: format!(
            "its protected VMs stay on it; failover resumes automatically, within about {minutes} \
             minutes of the change"
        ),
    })
}
