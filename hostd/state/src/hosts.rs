//! A host's record.

pub mod suspensions;
pub mod witness;

use std::net::SocketAddr;

use api::ErrorCode;
use api::hosts::{CpuWeakness, Inventory, NumaNode};
use api::ids::HostId;
use api::names::Name;
use api::pci::PciDevice;
use api::units::Millis;
use api::users::Secret;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::apply::{Outcome, Step};
use crate::cpu::HostCpu;
use crate::everywhere;
use crate::images;
use crate::maintenance::Maintenance;
use crate::networks::NetworkRecord;
use crate::pools::PoolRecord;
use crate::refused::Refused;
use crate::state::{Feature, State};
use crate::table::Record;
use crate::unsteady;
use crate::vms;
use crate::volumes;

/// How other hosts reach a host and know that it is the one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Peer {
    /// Address and port that it serves other hosts on.
    #[cfg_attr(test, schema(value_type = String))]
    pub address: SocketAddr,
    /// SHA-256 of its public key (SubjectPublicKeyInfo in DER), hexadecimal. The key pair is the host: names and
    /// addresses change.
    pub key: String,
}

/// A machine of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HostRecord {
    /// Its id.
    pub id: HostId,
    /// Its name.
    pub name: Name,
    /// The version it runs.
    pub version: String,
    /// What it has.
    pub inventory: Inventory,
    /// Its NUMA nodes; none if there is only one.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub numa: Vec<NumaNode>,
    /// Those of its processor.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub weaknesses: Vec<CpuWeakness>,
    /// What the CPU offers guests, once the host has reported it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cpu: Option<HostCpu>,
    /// Its PCI devices; none without an IOMMU.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub pci: Vec<PciDevice>,
    /// SHA-256 of its TLS certificate.
    pub fingerprint: String,
    /// The boot of its kernel it last told of.
    pub boot_id: Option<String>,
    /// How other hosts reach it, once it has said so.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub peer: Option<Peer>,
    /// Since when the leader has not heard of it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub silent_since: Option<Millis>,
    /// Since when it is heard again, or runs: the later of both, by the leader's clock. None if that is long ago.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub up_since: Option<Millis>,
    /// It has restarted, and the leader has said nothing since.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub restarted: bool,
    /// When it was lost lately, as far as that counts: see [`unsteady`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub lost_at: Vec<Millis>,
    /// SHA-256 of the random number by which it is known until it has come; `None` from then on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub claim: Option<Secret>,
    /// While an administrator works on it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub maintenance: Option<Maintenance>,
    /// What it shares with others and may fail with them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zone: Option<Name>,
    /// The disk that holds the cold memory of guests.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory_tier: Option<crate::memory_tier::TierRecord>,
    /// Whether the host only votes; see [`witness`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub witness: bool,
    /// The revision of its last change.
    pub revision: u64,
}

impl HostRecord {
    /// It takes part: it has come, and the leader hears of it.
    pub fn is_up(&self) -> bool {
        self.claim.is_none() && self.silent_since.is_none()
    }
}

impl Record for HostRecord {
    fn id(&self) -> Uuid {
        self.id.0
    }
    fn name(&self) -> &Name {
        &self.name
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
    crate::shutdown::host_booted(step.state);
    crate::sites::ownership::host_booted(step, id);
    crate::pools::datastore::fencing::host_booted(step, id);
    vms::migration::destination_booted(step, id);
    vms::observed::host_booted(step, id);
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
            crate::moves::host_unreachable(step, id);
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
