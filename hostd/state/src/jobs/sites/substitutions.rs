//! Tells a user's changes from the values that a failover substituted.
//!
//! A failover maps networks and addresses, avoids names that are taken, and omits what the site
//! lacks. It records those values, and each later point lists the settings that still have them.
//! For these the other site keeps its own values, so a failback needs no reverse mapping. All other
//! settings follow the point.

use std::collections::BTreeMap;

use api::ids::{VmId, VolumeId};
use api::names::Ref;
use api::projects::ObjectKind;
use api::vms::VmCreate;
use serde_json::json;

use super::change_replica;
use crate::records::backups::{Contents, Reference};
use crate::records::sites::ReplicaRecord;
use crate::records::{Feature, State, VmRecord};
use crate::transitions::Step;

/// A setting that can differ between the sites. A NIC is given by its MAC address.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Setting<'a> {
    Name,
    Project,
    ResourcePool,
    StartAfter,
    DnsServers,
    Network(&'a str),
    StaticAddress(&'a str),
    DeclaredAddresses(&'a str),
    Disc(usize),
    VolumeName(VolumeId),
}

impl Setting<'_> {
    /// Part of the repository's format.
    fn key(self) -> String {
        match self {
            Self::Name => "name".to_owned(),
            Self::Project => "project".to_owned(),
            Self::ResourcePool => "resource_pool".to_owned(),
            Self::StartAfter => "start_after".to_owned(),
            Self::DnsServers => "dns_servers".to_owned(),
            Self::Network(mac) => format!("network/{mac}"),
            Self::StaticAddress(mac) => format!("interface/{mac}"),
            Self::DeclaredAddresses(mac) => format!("addresses/{mac}"),
            Self::Disc(drive) => format!("cdrom/{drive}"),
            Self::VolumeName(lineage) => format!("volume/{lineage}"),
        }
    }
}

/// The settings for which a standby keeps its own values instead of a point's.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kept<'a> {
    Only(&'a [String]),
    /// The VM returns from a failover by 0.4.0, which recorded no substitutions and could use
    /// outdated settings. Policies and security groups are kept too.
    All,
}

impl<'a> Kept<'a> {
    pub(crate) fn of(state: &State, vm: VmId, point: &'a Contents) -> Self {
        let listed = (point.references.as_ref()).and_then(|it| it.substituted.as_deref());
        let former_owner = state.replica(vm).filter(|it| !it.receiving.is_placeholder);
        match (former_owner.zip(state.vm(vm)), listed) {
            _ if !state.has(Feature::Adoption) => Self::All,
            (Some(_), Some(listed)) => Self::Only(listed),
            (Some((replica, _)), None) if replica.is_home() => Self::All,
            _ => Self::Only(&[]),
        }
    }

    pub(crate) fn has(self, setting: Setting<'_>) -> bool {
        self.has_key(&setting.key())
    }

    fn has_key(self, key: &String) -> bool {
        match self {
            Self::Only(keys) => keys.contains(key),
            Self::All => true,
        }
    }

    /// Leaves the discs that the other site lacks in their drives.
    pub(crate) fn keep_discs(self, own: Option<&VmRecord>, config: &mut VmCreate) {
        let drives = own.filter(|_| self != Self::All).into_iter();
        let drives = drives.flat_map(|vm| &vm.cdroms).zip(&mut config.cdroms);
        for (drive, (own, new)) in drives.enumerate() {
            if self.has(Setting::Disc(drive)) {
                new.image = own.image.map(|it| Ref::Id(it.0));
            }
        }
    }
}

/// Records where a VM that has just adopted `point` differs from it.
pub(super) fn record(step: &mut Step<'_>, id: VmId, point: &Contents) {
    let state = &*step.state;
    let (kept, original) = (Kept::of(state, id, point), values(point, By::Name));
    let own = (state.vm(id)).and_then(|vm| state.backup_contents(vm, step.at));
    // The VM must not return as if its disks were identified.
    let own = own.filter(|_| point.references.is_some());
    let substituted = own.map(|(own, _)| {
        let (names, mut ids) = (values(&own, By::Name), values(&own, By::Id));
        ids.retain(|key, _| original.get(key) != names.get(key) && !kept.has_key(key));
        ids
    });
    change_replica(step, id, |it| it.receiving.substituted = substituted);
}

/// The substitutions that a new backup of the VM still has.
pub(crate) fn unchanged(replica: &ReplicaRecord, backup: &Contents) -> Option<Vec<String>> {
    let (recorded, now) = (
        replica.receiving.substituted.as_ref()?,
        values(backup, By::Id),
    );
    let same = (recorded.iter()).filter(|(key, value)| now.get(*key) == Some(value));
    Some(same.map(|(key, _)| key.clone()).collect())
}

/// Names compare two sites. IDs compare two times at one site, where a rename is no change.
#[derive(Clone, Copy)]
enum By {
    Name,
    Id,
}

fn values(contents: &Contents, by: By) -> BTreeMap<String, String> {
    let pick = |id, name: &api::names::Name| match by {
        By::Name => name.to_string(),
        By::Id => Ref::Id(id).to_string(),
    };
    let text = |it: &Reference| pick(it.id, &it.name);
    let object = |kind, used: &Ref| {
        let mut all = contents.references.iter().flat_map(|it| &it.objects);
        let found = all.find(|it| it.0 == kind && Ref::Name(it.1.name.clone()) == *used);
        found.map_or_else(|| used.to_string(), |it| text(&it.1))
    };
    let mut all = BTreeMap::new();
    let mut add = |setting: Setting<'_>, value: serde_json::Value| {
        all.insert(setting.key(), value.to_string());
    };
    let (config, seed) = (&contents.config, contents.config.cloud_init.as_ref());
    add(Setting::Name, json!(config.name));
    add(Setting::DnsServers, json!(seed.map(|it| &it.dns_servers)));
    for (index, nic) in config.nics.iter().enumerate() {
        let mac = nic.mac.as_deref().unwrap_or_default();
        let interface = seed.and_then(|it| it.interfaces.get(index));
        let interface =
            interface.map(|it| [&it.address, &it.gateway, &it.ipv6_address, &it.ipv6_gateway]);
        let declared = nic.security.as_ref().map(|it| &it.addresses);
        add(
            Setting::Network(mac),
            json!(object(ObjectKind::Network, &nic.network)),
        );
        add(Setting::StaticAddress(mac), json!(interface));
        add(Setting::DeclaredAddresses(mac), json!(declared));
    }
    for (drive, cdrom) in config.cdroms.iter().enumerate() {
        add(Setting::Disc(drive), json!(cdrom.image));
    }
    if let Some(references) = &contents.references {
        let pool = references.resource_pool.as_ref().map(text);
        let others = Vec::from_iter(references.start_after.iter().map(text));
        add(
            Setting::Project,
            json!(pick(contents.project.0, &references.project)),
        );
        add(Setting::ResourcePool, json!(pool));
        add(Setting::StartAfter, json!(others));
        for (disk, origin) in contents.disks.iter().zip(&references.disks) {
            add(Setting::VolumeName(origin.lineage), json!(disk.name));
        }
    }
    all
}
