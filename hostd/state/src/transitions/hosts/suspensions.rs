//! Suspends a host's failover for a limited time, during a network change or a live update.
//!
//! A suspended host renews its VMs' leases itself, so nothing may reassign those VMs until the
//! suspension has ended. `docs/decisions/leases.md` says who may end one, and when.

use api::ids::HostId;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::records::hosts::Suspension;
use crate::records::{Outcome, Refused};
use crate::transitions::Step;

/// Bounds how long the VMs of a failed host can wait.
pub const SECONDS_MAX: u32 = 2 * 3600;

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
