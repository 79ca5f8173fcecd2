//! Decides which guests are kept away from the hosts' gateways and storage servers.
//!
//! Such a server trusts the hosts' subnet, and the hosts trust its address. Anti-spoofing therefore
//! also protects the servers, on the networks that share a segment with a host.

use std::collections::BTreeSet;
use std::net::IpAddr;

use api::backup_targets::BackupLocation;
use api::pools::PoolKind;
use api::vms::Nic;

use crate::records::networks::HostLan;
use crate::records::{NetworkRecord, State, VmRecord};
use crate::rules::networks::vlans::vlan_range;

const NFS_PORT: u16 = 2049;
const ISCSI_PORT: u16 = 3260;
const NVME_PORT: u16 = 4420;

/// The servers on which the hosts depend.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct Servers {
    /// The addresses of gateways and storage servers.
    pub addresses: BTreeSet<IpAddr>,
    /// The addresses and ports of storage that may admit a client by its address.
    pub storage: BTreeSet<(IpAddr, u16)>,
}

impl State {
    /// Whether the network's guests share a segment with any interface of a host. A VLAN ID is
    /// taken to mean the same segment on every uplink.
    pub fn is_management_network(&self, network: &NetworkRecord) -> bool {
        let (Some(uplink), options) = (network.uplink(), &network.options) else {
            return false;
        };
        let is_untagged = !options.is_tagged() || options.trunks_untagged();
        let carries = |vlan: &u16| {
            let mut trunk = options.trunk_ranges().flat_map(vlan_range);
            options.vlan == Some(*vlan) || trunk.any(|it| it.contains(vlan))
        };
        self.lans()
            .any(|it| (is_untagged && it.untagged.contains(uplink)) || it.vlans.iter().any(carries))
    }

    /// Whether the NIC is kept away from the [`Servers`] if it is on a management network.
    pub fn guards_servers_from(&self, nic: &Nic) -> bool {
        nic.security.anti_spoofing && !self.sdn.unguarded.contains(&nic.mac)
    }

    /// Describes a NIC with which the guest can reach the cluster's storage or pose as a server.
    pub fn storage_exposure(&self, vm: &VmRecord) -> Option<String> {
        let mut open = vm.nics.iter().filter(|it| !self.guards_servers_from(it));
        open.find_map(|nic| {
            let network = self.network(nic.network)?;
            self.is_management_network(network).then(|| {
                format!(
                    "NIC {} shares network `{}` with the hosts, and can reach their storage \
                     servers and take their gateway's address",
                    nic.mac, network.name
                )
            })
        })
    }

    /// The gateways and storage servers. A server that has a name counts once a host has resolved it.
    pub fn servers(&self) -> Servers {
        let mut servers = Servers::default();
        (servers.addresses).extend(self.lans().flat_map(|it| &it.gateways));
        for (host, port) in self.storage_endpoints() {
            let resolved = self.lans().filter_map(|it| it.resolved.get(host)).flatten();
            for address in resolved.copied().chain(host.parse::<IpAddr>().ok()) {
                servers.addresses.insert(address);
                servers.storage.extend(port.map(|port| (address, port)));
            }
        }
        servers
    }

    /// The name or address of each storage server, with its port. Ceph authenticates its clients,
    /// so its monitors need no port.
    pub fn storage_endpoints(&self) -> BTreeSet<(&str, Option<u16>)> {
        let mut all = BTreeSet::new();
        for pool in self.pools() {
            let (iscsi, nvme) = match &pool.kind {
                PoolKind::Iscsi(iscsi) => (Some(iscsi), None),
                PoolKind::SharedLun(lun) => (lun.iscsi.as_ref(), lun.nvme_tcp.as_ref()),
                PoolKind::Nfs { server, .. } => {
                    all.insert(endpoint(server, NFS_PORT));
                    continue;
                }
                PoolKind::CephRbd(ceph) => {
                    all.extend(ceph.monitors.iter().map(|it| (endpoint(it, 0).0, None)));
                    continue;
                }
                PoolKind::LvmThin(_) | PoolKind::Replicated(_) => continue,
            };
            let portals = nvme.into_iter().flat_map(|it| &it.portals);
            all.extend(portals.map(|it| endpoint(it, NVME_PORT)));
            if let Some(iscsi) = iscsi {
                let advertised = pool.paths.iter().flat_map(|it| &it.paths);
                let advertised = advertised.map(|it| it.portal.as_str());
                let portals = iscsi.ports().map(|(portal, _)| portal).chain(advertised);
                all.extend(portals.map(|it| endpoint(it, ISCSI_PORT)));
            }
        }
        for target in self.backup_targets() {
            if let BackupLocation::Nfs { server, .. } = &target.access.location {
                all.insert(endpoint(server, NFS_PORT));
            }
        }
        all
    }

    fn lans(&self) -> impl Iterator<Item = &HostLan> {
        (self.hosts()).filter_map(|host| self.host_network(host.id)?.lan.as_ref())
    }
}

/// Exempts the NICs that exist at the update, because one may be a gateway, a server or its client.
pub(crate) fn exempt_existing_nics(state: &mut State) {
    let is_bridged =
        |nic: &Nic| (state.network(nic.network)).is_some_and(|it| it.uplink().is_some());
    let nics = state.vms().flat_map(|vm| &vm.nics);
    let nics = nics.filter(|nic| nic.security.anti_spoofing && is_bridged(nic));
    state.sdn.unguarded = nics.map(|nic| nic.mac.clone()).collect();
}

/// Splits `HOST`, `HOST:PORT` or `[IPV6]:PORT`.
fn endpoint(text: &str, default_port: u16) -> (&str, Option<u16>) {
    let split =
        (text.rsplit_once(':')).filter(|(host, _)| host.ends_with(']') || !host.contains(':'));
    let (host, port) = split.unwrap_or((text, ""));
    let port = port.parse().unwrap_or(default_port);
    (host.trim_matches(['[', ']']), Some(port))
}
