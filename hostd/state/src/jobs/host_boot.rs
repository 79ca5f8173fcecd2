//! Informs every subject that a host has booted.

use api::ids::HostId;

use crate::jobs::{shutdown, sites};
use crate::records::{HostRecord, Outcome, Refused};
use crate::transitions::hosts::known;
use crate::transitions::{Step, pools, vms};

/// Which boot of its kernel a host is on. On a new one nothing runs any more: VMs that were up are wanted up again or
/// stay down, as their users wanted; those with autostart come up.
pub(crate) fn booted(step: &mut Step<'_>, id: HostId, boot_id: &str) -> Result<Outcome, Refused> {
    let host = known(step, id)?;
    if host.boot_id.as_deref() == Some(boot_id) {
        return Ok(Outcome::object(id.0));
    }
    step.put_host(HostRecord {
        boot_id: Some(boot_id.to_owned()),
        // Nothing ran there before its first boot.
        restarted: host.boot_id.is_some(),
        ..host
    });
    shutdown::host_booted(step.state);
    sites::ownership::host_booted(step, id);
    pools::datastore::fencing::host_booted(step, id);
    vms::migration::destination_booted(step, id);
    vms::observed::host_booted(step, id);
    Ok(Outcome::object(id.0))
}
