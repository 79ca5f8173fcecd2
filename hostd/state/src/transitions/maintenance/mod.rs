//! Begins and ends a host's maintenance mode.
//!
//! The host gets no new objects and starts no VM. Running VMs are not stopped: each one
//! [leaves](super::vms::leaving) if it can, or stays with a reason.

pub(crate) mod job;

use std::collections::BTreeMap;

use api::ids::HostId;

use crate::records::hosts::Maintenance;
use crate::records::{HostRecord, Outcome, Refused, State};
use crate::transitions::vms::observed;
use crate::transitions::{Step, hosts, images};

/// Begins or ends a host's maintenance. Begun again, it has those VMs tried once more that could not leave. When it ends, and also if there was
/// none, it does not count any more how often the host was lost.
pub(crate) fn set(step: &mut Step<'_>, id: HostId, on: bool) -> Result<Outcome, Refused> {
    let host = hosts::known(step, id)?;
    let was = host.maintenance.clone();
    if on && was.is_none() && !host.witness {
        others_serve(step.state, &host)?;
    }
    let begun = || Maintenance {
        since: was.as_ref().map_or(step.at, |was| was.since),
        stay: BTreeMap::new(),
        failed_migrations: BTreeMap::new(),
        restarted: was.as_ref().is_some_and(|was| was.restarted),
        backup_wait_ended: was.as_ref().is_some_and(|was| was.backup_wait_ended),
    };
    let maintenance = on.then(begun);
    let lost_at = match on {
        true => host.lost_at.clone(),
        false => Vec::new(),
    };
    if maintenance != was || lost_at != host.lost_at {
        step.put_host(HostRecord {
            maintenance,
            lost_at,
            ..host
        });
        if !on {
            images::copy_all_ahead(step);
        }
    }
    if on {
        job::begin(step, id, was.is_some());
    }
    if !on && was.is_some_and(|was| was.restarted) {
        observed::autostart(step, id);
    }
    Ok(Outcome::object(id.0))
}

/// A host has restarted. Whether VMs that start with it are to wait, because it is in maintenance.
pub(crate) fn defers_autostart(step: &mut Step<'_>, id: HostId) -> bool {
    let Some(mut host) = step.state.host(id).cloned() else {
        return false;
    };
    let Some(maintenance) = &mut host.maintenance else {
        return false;
    };
    maintenance.restarted = true;
    step.put_host(host);
    true
}

/// There is another host that VMs can be started on.
fn others_serve(state: &State, host: &HostRecord) -> Result<(), Refused> {
    let serves = |other: &HostRecord| {
        let can = other.is_up() && other.inventory.kvm && other.maintenance.is_none();
        other.id != host.id && can
    };
    if state.compute_hosts().any(serves) {
        return Ok(());
    }
    Err(Refused::in_use(
        format!("host `{}` is the last host available to run VMs", host.name),
        "take another host out of maintenance mode, or wait until another host is online",
    ))
}
