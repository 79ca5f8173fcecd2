//! Updates a host's record from its reports and from an administrator's requests.

pub mod suspensions;

use api::ErrorCode;
use api::events::{ChangeOp, Noun};
use api::hosts::{CpuWeakness, Inventory, NumaNode};
use api::ids::HostId;
use api::names::Name;
use api::pci::PciDevice;

use crate::records::cpu::HostCpu;
use crate::records::hosts::Peer;
use crate::records::{Feature, HostRecord, NetworkRecord, Outcome, PoolRecord, Refused, State};
use crate::rules::query::reachability::involves;
use crate::transitions::{Step, everywhere, images, moves, pools, unsteady, volumes};

impl Step<'_> {
    /// Sends events for the views that change when a host becomes unreachable or returns. Project
    /// members receive no events about hosts.
    pub(crate) fn announce_reachability(&mut self, host: HostId) {
        let vms = self.state.vms().filter(|vm| vm.host == host && vm.is_up());
        let vms = vms.map(|vm| (Noun::Vm, vm.id.0));
        let pools = self.state.pools().filter(|pool| involves(pool, host));
        let changed: Vec<_> = vms.chain(pools.map(|it| (Noun::Pool, it.id.0))).collect();
        for (noun, id) in changed {
            self.changed(noun, id, ChangeOp::Put);
        }
    }
}

/// Who a host is and what it has, told at each start of its daemon. Telling the same again changes nothing. The first one
/// founds the cluster; others come by joining.
pub(crate) fn register(
    step: &mut Step<'_>,
    id: HostId,
    name: &Name,
    version: &str,
    inventory: &Inventory,
    fingerprint: &str,
) -> Result<Outcome, Refused> {
    let old = step.state.host(id);
    // It may not have heard yet that it was renamed.
    let name = old.map_or(name, |old| match old.claim {
        // The first host of a restored cluster has a placeholder until it registers.
        None if old.version.is_empty() && step.state.awaits_confirmation() => name,
        None if step.state.has(Feature::HostNames) => &old.name,
        _ => name,
    });
    is_free(step.state, id, name)?;
    if old.is_none() && !step.state.hosts.is_empty() {
        return Err(Refused::new(
            ErrorCode::NotFound,
            format!("host `{name}` is not a member of this cluster"),
            "reinstall the host and join it to the cluster",
        ));
    }
    let comes = old.is_none_or(|old| old.claim.is_some());
    let new = HostRecord {
        id,
        name: name.clone(),
        version: version.to_owned(),
        inventory: inventory.clone(),
        numa: old.map_or_else(Vec::new, |old| old.numa.clone()),
        weaknesses: old.map_or_else(Vec::new, |old| old.weaknesses.clone()),
        cpu: old.and_then(|old| old.cpu.clone()),
        pci: old.map_or_else(Vec::new, |old| old.pci.clone()),
        fingerprint: fingerprint.to_owned(),
        boot_id: old.and_then(|old| old.boot_id.clone()),
        peer: old.and_then(|old| old.peer.clone()),
        silent_since: old.and_then(|old| old.silent_since),
        up_since: old.and_then(|old| old.up_since),
        restarted: old.is_some_and(|old| old.restarted),
        lost_at: old.map_or_else(Vec::new, |old| old.lost_at.clone()),
        claim: None,
        maintenance: old.and_then(|old| old.maintenance.clone()),
        zone: old.and_then(|old| old.zone.clone()),
        memory_tier: old.and_then(|old| old.memory_tier.clone()),
        witness: old.is_some_and(|old| old.witness),
        revision: old.map_or(0, |old| old.revision),
    };
    if old != Some(&new) {
        step.put_host(new);
    }
    if comes {
        everywhere::host_came::<NetworkRecord>(step, id);
        everywhere::host_came::<PoolRecord>(step, id);
        images::copy_all_ahead(step);
    }
    Ok(Outcome::object(id.0))
}

/// No other host has the name.
fn is_free(state: &State, id: HostId, name: &Name) -> Result<(), Refused> {
    match state.hosts.named(name) {
        Some(other) if other.id != id => Err(Refused::exists("host", name)),
        _ => Ok(()),
    }
}

/// It is called this from now on. The host follows by itself.
pub(crate) fn rename(step: &mut Step<'_>, id: HostId, name: &Name) -> Result<Outcome, Refused> {
    let host = known(step, id)?;
    is_free(step.state, id, name)?;
    if step.state.applicants.named(name).is_some() {
        return Err(Refused::exists("host", name));
    }
    if host.name.as_str() != name.as_str() {
        step.put_host(HostRecord {
            name: name.clone(),
            ..host
        });
    }
    Ok(Outcome::object(id.0))
}

/// Where other hosts reach a host. Telling the same again changes nothing.
pub(crate) fn reachable(step: &mut Step<'_>, id: HostId, peer: &Peer) -> Result<Outcome, Refused> {
    let host = known(step, id)?;
    key_free(step.state, id, &peer.key)?;
    if host.peer.as_ref() != Some(peer) {
        step.put_host(HostRecord {
            peer: Some(peer.clone()),
            ..host
        });
    }
    Ok(Outcome::object(id.0))
}

/// Which NUMA nodes a host has. Telling the same again changes nothing.
pub(crate) fn divided(
    step: &mut Step<'_>,
    id: HostId,
    nodes: &[NumaNode],
) -> Result<Outcome, Refused> {
    let host = known(step, id)?;
    if host.numa != nodes {
        step.put_host(HostRecord {
            numa: nodes.to_vec(),
            ..host
        });
    }
    Ok(Outcome::object(id.0))
}

/// Which weaknesses a host's processor has. Telling the same again changes nothing.
pub(crate) fn weak(
    step: &mut Step<'_>,
    id: HostId,
    weaknesses: &[CpuWeakness],
) -> Result<Outcome, Refused> {
    let host = known(step, id)?;
    if host.weaknesses != weaknesses {
        step.put_host(HostRecord {
            weaknesses: weaknesses.to_vec(),
            ..host
        });
    }
    Ok(Outcome::object(id.0))
}

/// Whether the leader hears of a host. What is no news changes nothing.
pub(crate) fn heard(step: &mut Step<'_>, id: HostId, heard: bool) -> Result<Outcome, Refused> {
    let mut host = known(step, id)?;
    if host.silent_since.is_some() == heard {
        // An outage that the host announced does not count as flapping.
        if !heard && !step.state.is_failover_suspended(id) && step.state.shutdown.is_none() {
            unsteady::lost(&mut host, step.at);
        }
        step.put_host(HostRecord {
            silent_since: (!heard).then_some(step.at),
            up_since: heard.then_some(step.at),
            restarted: false,
            ..host
        });
        everywhere::hosts_changed::<NetworkRecord>(step);
        everywhere::hosts_changed::<PoolRecord>(step);
        if !heard {
            moves::host_unreachable(step, id);
        }
        volumes::hand_over(step);
        images::copy_all_ahead(step);
        step.announce_reachability(id);
    }
    Ok(Outcome::object(id.0))
}

/// No other host has this key.
pub(crate) fn key_free(state: &State, id: HostId, key: &str) -> Result<(), Refused> {
    let has = |other: &&HostRecord| other.peer.as_ref().is_some_and(|its| its.key == key);
    let owner = state.hosts().find(has).filter(|owner| owner.id != id);
    owner.map_or(Ok(()), |other| {
        Err(Refused::in_use(
            format!("host `{}` already uses this key", other.name),
            "reinstall the host: each host needs a unique identity",
        ))
    })
}

pub(crate) fn known(step: &Step<'_>, id: HostId) -> Result<HostRecord, Refused> {
    let host = step.state.host(id).cloned();
    host.ok_or_else(|| Refused::not_found("host", id))
}

/// Says where a host is.
pub(crate) fn zone_set(
    step: &mut Step<'_>,
    id: HostId,
    zone: Option<&Name>,
) -> Result<Outcome, Refused> {
    let host = known(step, id)?;
    if host.zone.as_ref().map(Name::as_str) != zone.map(Name::as_str) {
        let host = HostRecord {
            zone: zone.cloned(),
            ..host
        };
        pools::replicated::check_zone(step.state, &host)?;
        step.put_host(host);
    }
    Ok(Outcome::object(id.0))
}

/// Stores a host's report. Idempotent.
pub(crate) fn cpu_reported(
    step: &mut Step<'_>,
    id: HostId,
    cpu: &HostCpu,
) -> Result<Outcome, Refused> {
    let mut host = known(step, id)?;
    if host.cpu.as_ref() != Some(cpu) {
        host.cpu = Some(cpu.clone());
        step.put_host(host);
    }
    Ok(Outcome::object(id.0))
}

/// Which PCI devices a host has. Telling the same again changes nothing.
pub(crate) fn pci_reported(
    step: &mut Step<'_>,
    id: HostId,
    devices: &[PciDevice],
) -> Result<Outcome, Refused> {
    let host = known(step, id)?;
    if host.pci != devices {
        step.put_host(HostRecord {
            pci: devices.to_vec(),
            ..host
        });
    }
    Ok(Outcome::object(id.0))
}
