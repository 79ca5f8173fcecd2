//! Clusters in this host's network, by multicast DNS (RFC 6762 and 6763): members announce theirs, and a host that is alone looks for them.
//!
//! Anybody in the network can announce anything. What is found is only a place to ask: who answers there must have the cluster's fingerprint,
//! which this host was told or a person compares.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, PoisonError, RwLock, RwLockWriteGuard};
use std::time::Duration;

use api::joining::Neighbour;
use api::names::Name;
use hostd_sys::background;
use mdns_sd::{IfKind, ResolvedService, ServiceDaemon, ServiceEvent, ServiceInfo};
use tracing::{info, warn};

const SERVICE: &str = "_limiquantix._tcp.local.";
/// In the TXT record: the cluster's fingerprint.
const FINGERPRINT: &str = "fingerprint";
/// The port of the API.
const PORT: u16 = 443;
/// Most that are remembered.
const FOUND_MAX: usize = 32;
/// Between two looks whether this host has another address or another part.
const LOOK_EVERY: Duration = Duration::from_secs(5);

/// What this host is to the others.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Own {
    /// Its name.
    pub name: Name,
    /// Its management address. Nobody is spoken with in other networks.
    pub address: Ipv4Addr,
    /// Its cluster's fingerprint.
    pub fingerprint: String,
    /// Others may join it: its cluster has an administrator.
    pub announces: bool,
    /// It may join others.
    pub looks: bool,
}

/// The clusters that were found. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct Neighbours {
    found: Arc<RwLock<BTreeMap<String, Neighbour>>>,
    /// How often one was asked for.
    asked: Arc<AtomicUsize>,
}

/// Ends the thread of its daemon, which says goodbye.
struct Ending(ServiceDaemon);

impl Drop for Ending {
    fn drop(&mut self) {
        // It fails only if the thread has ended.
        let _ = self.0.shutdown();
    }
}

impl Neighbours {
    /// All of them.
    pub fn all(&self) -> Vec<Neighbour> {
        let found = self.found.read().unwrap_or_else(PoisonError::into_inner);
        found.values().cloned().collect()
    }

    /// The address of somebody who says to be of this cluster: each time that of the next one, for some may be off, or lie.
    pub(super) fn address_of(&self, fingerprint: &str) -> Option<String> {
        let mut its = self.all();
        its.retain(|neighbour| neighbour.fingerprint == fingerprint);
        let turn = self.asked.fetch_add(1, Ordering::Relaxed);
        let next = turn.checked_rem(its.len())?;
        Some(its.swap_remove(next).address)
    }

    /// Announces this host and looks for others, whichever `own` says, until dropped.
    pub async fn run(&self, own: impl Fn() -> Option<Own>) {
        loop {
            let now = own();
            let changes = async {
                while own() == now {
                    tokio::time::sleep(LOOK_EVERY).await;
                    background::end_pass(LOOK_EVERY);
                }
            };
            tokio::select! {
                () = changes => {}
                Err(error) = self.take_part(now.as_ref()) => {
                    background::failed(&error);
                    background::end_pass(LOOK_EVERY);
                    warn!(%error, "multicast DNS failed; retrying");
                    tokio::time::sleep(LOOK_EVERY).await;
                }
            }
            self.found().clear();
        }
    }

    async fn take_part(&self, own: Option<&Own>) -> Result<(), mdns_sd::Error> {
        let Some(own) = own.filter(|own| own.announces || own.looks) else {
            return std::future::pending().await;
        };
        let daemon = Ending(ServiceDaemon::new()?);
        daemon.0.disable_interface(IfKind::All)?;
        let address = IpAddr::V4(own.address);
        daemon.0.enable_interface(IfKind::Addr(address))?;
        if own.announces {
            let name = &own.name.hostname();
            let host = format!("{name}.local.");
            let told = [(FINGERPRINT, own.fingerprint.as_str())];
            let service = ServiceInfo::new(SERVICE, name, &host, address, PORT, &told[..])?;
            daemon.0.register(service)?;
        }
        if !own.looks {
            return std::future::pending().await;
        }
        let events = daemon.0.browse(SERVICE)?;
        while let Ok(event) = events.recv_async().await {
            match event {
                ServiceEvent::ServiceResolved(service) => self.resolved(own, &service),
                ServiceEvent::ServiceRemoved(_, name) => drop(self.found().remove(&name)),
                _ => {}
            }
        }
        Err(mdns_sd::Error::Msg(
            "the discovery channel closed".to_owned(),
        ))
    }

    fn resolved(&self, own: &Own, service: &ResolvedService) {
        let Some(neighbour) = read(service).filter(|it| it.fingerprint != own.fingerprint) else {
            return;
        };
        let mut found = self.found();
        if found.len() < FOUND_MAX || found.contains_key(&service.fullname) {
            info!(name = %neighbour.name, address = neighbour.address, "discovered a cluster on the local network");
            found.insert(service.fullname.clone(), neighbour);
        }
    }

    fn found(&self) -> RwLockWriteGuard<'_, BTreeMap<String, Neighbour>> {
        self.found.write().unwrap_or_else(PoisonError::into_inner)
    }
}

/// What somebody announces, if it is what a host of ours would.
fn read(service: &ResolvedService) -> Option<Neighbour> {
    let name = service.fullname.strip_suffix(SERVICE)?.strip_suffix('.')?;
    let fingerprint = service.get_property_val_str(FINGERPRINT)?;
    let is_one = fingerprint.len() == 64 && fingerprint.bytes().all(|b| b.is_ascii_hexdigit());
    let address = service.get_addresses_v4().into_iter().min()?;
    is_one.then_some(())?;
    Some(Neighbour {
        // A dot in it comes escaped.
        name: name.replace("\\.", ".").parse().ok()?,
        address: match service.port {
            PORT => address.to_string(),
            port => format!("{address}:{port}"),
        },
        fingerprint: fingerprint.to_owned(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn announced(name: &str, fingerprint: &str) -> ResolvedService {
        let address = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 7));
        let told = [(FINGERPRINT, fingerprint)];
        let service = ServiceInfo::new(SERVICE, name, "x.local.", address, PORT, &told[..]);
        service.unwrap().as_resolved_service()
    }

    #[test]
    fn only_what_a_host_would_announce_is_believed_and_not_too_much_of_it() {
        let own = Own {
            name: "alone".parse().unwrap(),
            address: Ipv4Addr::new(192, 0, 2, 1),
            fingerprint: "0a".repeat(32),
            announces: false,
            looks: true,
        };
        let neighbours = Neighbours::default();
        let other = "0b".repeat(32);
        for (name, fingerprint) in [
            ("alpha", "short"),
            ("\u{1b}[2Jalpha", other.as_str()),
            ("alpha", own.fingerprint.as_str()),
        ] {
            neighbours.resolved(&own, &announced(name, fingerprint));
            assert_eq!(neighbours.all(), [], "{name:?}");
        }
        neighbours.resolved(&own, &announced("rack.7", &other));
        let found = neighbours.all();
        assert_eq!(found[0].name.as_str(), "rack.7");
        assert_eq!(neighbours.address_of(&other).as_deref(), Some("192.0.2.7"));
        let liar = Neighbour {
            name: "liar".parse().unwrap(),
            address: "192.0.2.66".to_owned(),
            fingerprint: other.clone(),
        };
        neighbours.found().insert("liar".to_owned(), liar);
        let asked = [(); 2].map(|()| neighbours.address_of(&other).unwrap());
        assert!(asked.contains(&"192.0.2.7".to_owned()), "{asked:?}");
        for number in 0..2 * FOUND_MAX {
            neighbours.resolved(&own, &announced(&format!("n{number}"), &other));
        }
        assert_eq!(neighbours.all().len(), FOUND_MAX);
    }
}
