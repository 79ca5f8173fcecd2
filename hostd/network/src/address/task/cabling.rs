//! Probes for a duplicate of the management address, and for the NIC that its cable has moved to.

use std::net::Ipv4Addr;
use std::time::Duration;

use tokio::time::Instant;
use tracing::{debug, warn};

use super::{PREFERRED_WAIT, Task};
use crate::address::kernel::{Link, interface_of};
use crate::address::{Wanted, announce, dhcp};
use crate::exposure;
use crate::host::MANAGEMENT_DEVICE;

const PROBE_EVERY: Duration = Duration::from_secs(10);
/// Spanning tree blocks a port for up to 50 s.
const GATEWAY_WAIT: Duration = Duration::from_secs(60);

/// What is known about the cable of the management NIC.
pub(super) struct Cabling {
    /// Whether a DHCP server or the gateway has answered on the NIC. From then on, a gateway that
    /// fails is no reason to move.
    is_proven: bool,
    has_link: bool,
    /// The address stays on the NIC at least until then.
    stay_until: Instant,
    next_probe: Instant,
}

impl Cabling {
    /// A NIC that was chosen only for being the first with a link gets no time to prove itself.
    pub(super) fn new(is_proven: bool, is_guess: bool) -> Self {
        let wait = if is_guess {
            Duration::ZERO
        } else {
            GATEWAY_WAIT
        };
        Self {
            is_proven,
            has_link: true,
            stay_until: Instant::now() + wait,
            next_probe: Instant::now(),
        }
    }

    /// Probes if that is due. Returns the NIC to which the address should move.
    pub(super) async fn check<'a>(
        &mut self,
        task: &Task,
        wanted: &Wanted,
        nic: &Link,
        links: &'a [Link],
    ) -> Option<&'a Link> {
        let now = Instant::now();
        if nic.has_carrier != self.has_link {
            warn!(nic = nic.name, link = nic.has_carrier, "link changed");
            self.has_link = nic.has_carrier;
            self.stay_until = now
                + if self.has_link {
                    GATEWAY_WAIT
                } else {
                    PREFERRED_WAIT
                };
            // Two cables may have been swapped. A lease is verified by DHCP instead.
            self.is_proven = task.lease.is_some();
        }
        let (_, address) = task.applied.as_ref().filter(|_| now >= self.next_probe)?;
        self.next_probe = now + PROBE_EVERY;
        let (on, own) = (interface_of(nic, links), address.net.address);
        let duplicate = answers(on, own).await.then_some(own);
        task.progress.send_modify(|it| it.duplicate = duplicate);

        let may_move = wanted.settings.nic.is_none() && wanted.trial.is_none();
        let gateway = may_move.then_some(address.gateway)?;
        if let Some(gateway) = gateway {
            self.is_proven = self.is_proven || answers(on, gateway).await;
        }
        if self.is_proven && self.has_link || now < self.stay_until {
            return None;
        }
        for other in links {
            // On a NIC in a bridge, a guest could answer.
            let is_spare = other.is_physical && other.controller.is_none() && other != nic;
            if is_spare
                && let Some(gateway) = gateway
                && answers(other, gateway).await
            {
                return Some(other);
            }
            let is_new = is_spare && other.has_carrier && !task.cabled.contains(&other.index);
            if is_new && task.lease.is_some() && grants_lease(task, wanted, other, own).await {
                return Some(other);
            }
        }
        None
    }
}

/// The indexes of the other links that are up, if `nic` is.
pub(super) fn up_beside(nic: &Link, links: &[Link]) -> Vec<u32> {
    let is_up = |it: &&Link| nic.has_carrier && it.has_carrier && it.index != nic.index;
    links.iter().filter(is_up).map(|it| it.index).collect()
}

/// Asks DHCP on a spare NIC. The next pass over the devices closes the NIC again.
async fn grants_lease(task: &Task, wanted: &Wanted, nic: &Link, own: Ipv4Addr) -> bool {
    task.progress.send_modify(|it| it.probed = Some(nic.index));
    if let Err(error) = exposure::open(&nic.name) {
        warn!(%error, "could not open a spare NIC for DHCP");
    }
    let lease = dhcp::ask_once(&nic.name, &nic.mac, wanted.hostname.as_deref(), own).await;
    task.progress.send_modify(|it| it.probed = None);
    lease
        .inspect_err(|error| debug!(%error, nic = nic.name, "no lease on a spare NIC"))
        .is_ok()
}

/// Counts the link-ups of `nic` and of the NICs in its bridge, whose own link can stay up.
pub(super) fn link_ups(nic: &Link, links: &[Link]) -> u64 {
    let vlan_bridge = nic.parent.filter(|_| nic.name == MANAGEMENT_DEVICE);
    let bridge = vlan_bridge.unwrap_or(interface_of(nic, links).index);
    let counts = |it: &&Link| {
        it.index == nic.index || it.is_physical && interface_of(it, links).index == bridge
    };
    links
        .iter()
        .filter(counts)
        .map(|it| u64::from(it.up_count))
        .sum()
}

async fn answers(link: &Link, address: Ipv4Addr) -> bool {
    link.has_carrier
        && announce::probe(link.index, &link.mac, address)
            .await
            .inspect_err(|error| debug!(%error, link = link.name, "could not probe with ARP"))
            .unwrap_or(false)
}
