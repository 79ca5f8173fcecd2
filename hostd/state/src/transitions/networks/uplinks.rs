//! Checks guest networks against the uplinks and addresses that hosts report.

use api::ids::{HostId, NetworkId};
use api::names::Ref;
use api::networks::{NetworkCreate, NetworkKind, NetworkOptions, NetworkPhase};

use crate::records::networks::HostNetworkReport;
use crate::records::{Feature, Outcome, Reason, Refused, State};
use crate::rules::networks::Subnet;
use crate::rules::networks::vlans::vlan_range;
use crate::transitions::Step;

/// Each network is an alternative name of the uplink's bridge, and Linux allows about 490.
const NETWORKS_PER_UPLINK: usize = 400;

impl HostNetworkReport {
    fn mtu_of(&self, uplink: &str) -> Option<u16> {
        Some(self.uplinks.iter().find(|it| it.name == uplink)?.mtu)
    }

    fn address_overlapping(&self, subnet: Subnet) -> Option<&String> {
        self.addresses
            .iter()
            .find(|it| Subnet::of_address(it).is_some_and(|own| own.overlaps(subnet)))
    }
}

impl State {
    /// Refuses a change to a host's networking that would break a guest network.
    pub fn check_host_network(
        &self,
        old: &HostNetworkReport,
        new: &HostNetworkReport,
    ) -> Result<(), Refused> {
        for network in self.networks() {
            let (name, mtu) = (&network.name, network.mtu());
            if let Some(uplink) = network.uplink()
                && old.mtu_of(uplink) >= Some(mtu)
                && new.mtu_of(uplink) < Some(mtu)
            {
                return Err(Refused::in_use(
                    format!(
                        "network `{name}` needs uplink `{uplink}` with an MTU of at least {mtu}"
                    ),
                    "keep the uplink, or delete the network first",
                ));
            }
            let overlap = network.subnets().find_map(|it| new.address_overlapping(it));
            if let Some(address) = overlap.filter(|it| !old.addresses.contains(it)) {
                return Err(Refused::in_use(
                    format!("`{address}` overlaps network `{name}`"),
                    "choose another subnet",
                ));
            }
        }
        Ok(())
    }
}

/// Records a host's report, and drops those of removed hosts.
pub(crate) fn observed(
    step: &mut Step<'_>,
    host: HostId,
    report: &HostNetworkReport,
) -> Result<Outcome, Refused> {
    let members: Vec<HostId> = step.state.hosts().map(|it| it.id).collect();
    if !members.contains(&host) {
        return Err(Refused::not_found("host", host));
    }
    step.state
        .host_networks
        .retain(|id, _| members.contains(id));
    step.state.host_networks.insert(host, report.clone());
    Ok(Outcome::default())
}

pub(super) fn check_options(state: &State, spec: &NetworkCreate) -> Result<(), Refused> {
    let options = &spec.options;
    let bridged = matches!(spec.kind, NetworkKind::Uplink { .. });
    let refuse = |message: &str, hint: &str| Err(Refused::invalid(message, hint));
    if options.is_tagged() && !bridged {
        return refuse("only an uplink network can have VLANs", "specify an uplink");
    }
    if bridged && (options.nat || options.overlay) {
        return refuse(
            "NAT and overlay networks have no uplink",
            "specify a subnet",
        );
    }
    if options.nat && options.overlay {
        return refuse(
            "an overlay cannot use the host's NAT",
            "connect the overlay to a router",
        );
    }
    if !(1280..=9000).contains(&options.mtu()) {
        return refuse(
            &format!("invalid MTU {}", options.mtu()),
            "use 1280 to 9000",
        );
    }
    if options.trunk.len() > 64 {
        return refuse(
            "a trunk has at most 64 entries",
            "use ranges, such as `30-39`",
        );
    }
    let has_untagged_trunks = state.has(Feature::UntaggedTrunks);
    if options.trunks_untagged() && !has_untagged_trunks {
        return refuse(
            "some hosts do not support untagged frames in a trunk yet",
            "update all hosts first",
        );
    }
    if options.vlan == Some(4095) && has_untagged_trunks {
        return refuse(
            "invalid VLAN `4095`",
            "for untagged and all tagged frames, omit the VLAN and use the trunk `all`",
        );
    }
    if options.trunks_untagged() && options.vlan.is_some() {
        return refuse(
            "untagged frames cannot both stay untagged and leave in a VLAN",
            "omit the VLAN, or list only IDs in the trunk, such as `2-4094`",
        );
    }
    let native = options.vlan.map(|id| id.to_string());
    (native.as_deref().into_iter())
        .chain(options.trunk_ranges())
        .try_for_each(|text| vlan_range(text).map(drop))
}

pub(super) fn check_uplink(
    state: &State,
    id: NetworkId,
    uplink: &str,
    options: &NetworkOptions,
) -> Result<(), Refused> {
    if state
        .networks()
        .filter(|it| it.id != id && it.uplink() == Some(uplink))
        .count()
        >= NETWORKS_PER_UPLINK
    {
        return Err(Refused::exhausted(
            format!("uplink `{uplink}` already has {NETWORKS_PER_UPLINK} networks"),
            "delete a network, or use a trunk",
        ));
    }
    let mut lacking = 0;
    for host in state.compute_hosts() {
        match state.host_network(host.id).map(|it| it.mtu_of(uplink)) {
            Some(None) => lacking += 1,
            Some(Some(mtu)) if mtu < options.mtu() => {
                return Err(Refused::invalid(
                    format!(
                        "MTU {} exceeds MTU {mtu} of uplink `{uplink}` on host `{}`",
                        options.mtu(),
                        host.name
                    ),
                    "raise the uplink's MTU first",
                ));
            }
            _ => {}
        }
    }
    if lacking > 0 && lacking == state.compute_hosts().count() {
        return Err(Refused::invalid(
            format!("no host has an uplink or NIC `{uplink}`"),
            "`lqx host network show` lists them",
        ));
    }
    Ok(())
}

pub(super) fn check_subnet(state: &State, subnet: Subnet) -> Result<(), Refused> {
    for host in state.compute_hosts() {
        if let Some(address) = state
            .host_network(host.id)
            .and_then(|it| it.address_overlapping(subnet))
        {
            return Err(Refused::in_use(
                format!("`{subnet}` overlaps `{address}` of host `{}`", host.name),
                "choose another subnet",
            ));
        }
    }
    Ok(())
}

/// Resolves the network that a NIC moves to. `running_on` is the host of a running VM.
pub(crate) fn destination(
    state: &State,
    from: NetworkId,
    to: &Ref,
    running_on: Option<HostId>,
) -> Result<NetworkId, Refused> {
    let network = state
        .network_ref(to)
        .ok_or_else(|| Refused::not_found("network", to))?;
    let usable = match running_on {
        Some(host) => network.phase_on(host) == NetworkPhase::Ready,
        None => network.phase != NetworkPhase::Deleting,
    };
    if !usable {
        let message = format!("network `{}` is not ready on the VM's host", network.name);
        return Err(match running_on.map(|host| network.phase_on(host)) {
            Some(NetworkPhase::Creating) => Reason::Preparing.refusal(state, message),
            _ => Refused::not_ready(
                message,
                "check the network's state, or choose another network",
            ),
        });
    }
    // A guest reads the MTU only when its driver loads.
    match running_on.and(state.network(from)) {
        Some(old) if old.mtu() != network.mtu() => Err(Refused::invalid(
            format!(
                "network `{}` has MTU {}, but the running NIC has MTU {}",
                network.name,
                network.mtu(),
                old.mtu()
            ),
            "stop the VM first, or attach a new NIC",
        )),
        _ => Ok(network.id),
    }
}
