//! Which hosts run OVN, which one runs its central services, and which are gateways.

use api::ids::HostId;
use api::networks::NetworkOptions;
use api::routers::OverlayStatus;
use sha2::{Digest, Sha256};

use crate::records::networks::RouterRecord;
use crate::records::{Feature, HostRecord, Order, Outcome, Refused, State, version};
use crate::rules::networks::check_count;
use crate::transitions::Step;

/// The bytes that a Geneve tunnel over IPv4 adds to a guest's IP packet.
pub const TUNNEL_OVERHEAD: u16 = 58;
const CERTIFICATE_BYTES_MAX: usize = 4096;
/// Each gateway host keeps a BFD session with every other host.
const GATEWAY_HOSTS_MAX: usize = 5;

impl State {
    /// Whether any overlay network exists.
    pub fn has_overlays(&self) -> bool {
        self.networks().any(|network| network.options.overlay)
    }

    /// The hosts that have started OVN, with their certificates.
    pub fn ovn_chassis(&self) -> impl Iterator<Item = (&HostRecord, &str)> {
        self.hosts()
            .filter_map(|host| Some((host, self.sdn.certificates.get(&host.id)?.as_str())))
    }

    /// The host that should run the central services. The role moves only when its host is lost, or
    /// to a host with an older version, because OVN's controllers must be updated first.
    pub fn ovn_central_candidate(&self) -> Option<HostId> {
        let up = self.ovn_chassis().filter(|(host, _)| host.is_up());
        let is_other = |host: &HostRecord| Some(host.id) != self.sdn.central;
        let best = up.map(|(host, _)| host).min_by(|a, b| {
            let by_role = is_other(a).cmp(&is_other(b));
            match self.has(Feature::OldestCentral) {
                true => version::compare(&a.version, &b.version).then(by_role),
                false => by_role,
            }
        });
        best.map(|host| host.id)
    }

    /// Where OVN runs.
    pub fn overlay_status(&self) -> OverlayStatus {
        let used = self.has_overlays();
        let hosts: Vec<_> = self
            .ovn_chassis()
            .filter(|_| used)
            .map(|(host, _)| host.id)
            .collect();
        OverlayStatus {
            central: self.sdn.central.filter(|host| hosts.contains(host)),
            hosts,
        }
    }

    /// A router's gateway hosts by descending priority. Rendezvous hashing spreads the routers over
    /// the hosts and keeps the order stable when hosts are added or removed.
    pub fn gateway_hosts(&self, router: &RouterRecord) -> Vec<HostId> {
        let Some(network) = router
            .gateway
            .as_ref()
            .and_then(|gateway| self.networks.find_anywhere(&gateway.network))
        else {
            return Vec::new();
        };
        let chassis = self.ovn_chassis().map(|(host, _)| host);
        let mut hosts: Vec<_> = chassis
            .filter(|host| !network.missing.contains_key(&host.id))
            .collect();
        hosts.sort_by_cached_key(|host| Sha256::digest(format!("{}{}", router.id, host.id)));
        if hosts.len() < 3 {
            // A candidate that has lost all of its BFD peers resigns. With two candidates, the
            // failure of either host would therefore stop the gateway.
            hosts.order_by_key(|host| !host.is_up());
            hosts.truncate(1);
        }
        hosts
            .iter()
            .take(GATEWAY_HOSTS_MAX)
            .map(|host| host.id)
            .collect()
    }
}

pub(super) fn register(
    step: &mut Step<'_>,
    host: HostId,
    certificate: &str,
) -> Result<Outcome, Refused> {
    step.host_known(host)?;
    check_count(
        "certificate bytes",
        certificate.len(),
        CERTIFICATE_BYTES_MAX,
    )?;
    let State { sdn, hosts, .. } = &mut *step.state;
    sdn.certificates.retain(|id, _| hosts.get(id.0).is_some());
    sdn.certificates.insert(host, certificate.to_owned());
    Ok(Outcome::default())
}

pub(super) fn promote(state: &mut State, host: HostId) -> Result<Outcome, Refused> {
    if state.ovn_central_candidate() != Some(host) {
        return Err(Refused::wrong_phase(
            "another host runs OVN's central services",
            "no action is needed",
        ));
    }
    state.sdn.central = Some(host);
    Ok(Outcome::default())
}

/// Refuses an overlay whose tunnels fit no uplink of some host. Each host also checks the link
/// that actually carries its management address.
pub(crate) fn check_mtu(state: &State, options: &NetworkOptions) -> Result<(), Refused> {
    let needed = options.mtu().saturating_add(TUNNEL_OVERHEAD);
    for host in state.compute_hosts().filter(|_| options.overlay) {
        let uplinks = state
            .host_network(host.id)
            .into_iter()
            .flat_map(|report| &report.uplinks);
        // A host that has not reported its uplinks yet has the standard MTU.
        let largest = uplinks.map(|uplink| uplink.mtu).max().unwrap_or(1500);
        if largest < needed {
            return Err(Refused::invalid(
                format!(
                    "the overlay's tunnels need MTU {needed}, but host `{}` has MTU {largest}",
                    host.name
                ),
                "lower the overlay's MTU, or raise the MTU of the management network",
            ));
        }
    }
    Ok(())
}
