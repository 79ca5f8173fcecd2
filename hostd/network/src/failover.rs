//! Announces guests and host interfaces after a bond has changed its active NIC.
//!
//! The physical switches keep sending to the old port until they see a frame from each MAC address.
//! Linux announces only the addresses of the bond itself, and a bridge port has none.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::{FutureExt as _, StreamExt as _};
use hostd_sys::report::chain;
use hostd_sys::tasks::spawn;
use rtnetlink::MulticastGroup;
use tokio::time::{Instant, sleep, timeout_at};
use tracing::{info, warn};

use crate::Mac;
use crate::address::announce::frame_socket;
use crate::netlink::{FdbEntry, Link, Netlink};
use crate::switch::{BOND_PREFIX, controller};

/// The pauses between the announcements of one failover. A broadcast can be lost, and a switch port
/// that has just come up may not forward yet.
const REPEATS: [Duration; 3] = [
    Duration::from_millis(200),
    Duration::from_secs(1),
    Duration::from_secs(3),
];
/// Bounds the delay if a link notification is lost.
const POLL: Duration = Duration::from_secs(5);
/// Combines the notifications of one change.
const SETTLE: Duration = Duration::from_millis(20);
/// A guest without anti-spoofing can make the bridge learn any number of addresses.
const ADDRESSES_PER_PORT: usize = 1024;

type Error = Box<dyn std::error::Error + Send + Sync>;

/// What is known of a bond.
struct Bond {
    /// The indexes of the NICs that carry traffic.
    active: Vec<u32>,
    /// False after an outage of all NICs: the guests may have failed over to other hosts, and their
    /// paused processes here must not attract their traffic.
    with_guests: bool,
    announced: usize,
    next: Option<Instant>,
}

/// Watches the bonds until the future is dropped.
pub(crate) async fn watch(netlink: Netlink) {
    let mut bonds = BTreeMap::new();
    loop {
        if let Err(error) = follow(&netlink, &mut bonds).await {
            warn!(error = chain(&*error), "could not watch the bonds");
        }
        sleep(POLL).await;
    }
}

async fn follow(netlink: &Netlink, bonds: &mut BTreeMap<u32, Bond>) -> Result<(), Error> {
    let (connection, _handle, mut changes) =
        rtnetlink::new_multicast_connection(&[MulticastGroup::Link])?;
    spawn(connection);
    loop {
        update(netlink, &netlink.host_links().await?, bonds).await;
        let next = bonds.values().filter_map(|bond| bond.next).min();
        match timeout_at(next.unwrap_or(Instant::now() + POLL), changes.next()).await {
            Ok(None) => return Err("the link notifications ended".into()),
            Ok(Some(_)) => sleep(SETTLE).await,
            Err(_) => {}
        }
        while let Some(Some(_)) = changes.next().now_or_never() {}
    }
}

async fn update(netlink: &Netlink, links: &[Link], bonds: &mut BTreeMap<u32, Bond>) {
    let mut previous = std::mem::take(bonds);
    for link in links.iter().filter(|it| it.name.starts_with(BOND_PREFIX)) {
        let Some(bridge) = controller(links, link).filter(|_| link.carrier) else {
            continue;
        };
        // An LACP bond has no single active NIC.
        let members = links.iter().filter(|it| {
            it.controller == Some(link.index)
                && it.carrier
                && link.active_member.is_none_or(|active| active == it.index)
        });
        let active: Vec<_> = members.map(|it| it.index).collect();
        // A bond is unknown after an outage, and after the daemon has started.
        let known = previous.remove(&link.index);
        let with_guests = known.is_some();
        let mut bond = known.filter(|it| it.active == active).unwrap_or_else(|| {
            info!(bond = link.name, "announcing addresses on the active NICs");
            Bond {
                active,
                with_guests,
                announced: 0,
                next: Some(Instant::now()),
            }
        });
        if bond.next.is_some_and(|next| next <= Instant::now()) {
            if let Err(error) = announce(netlink, links, bridge, link, bond.with_guests).await {
                let error = chain(&*error);
                warn!(bond = link.name, error, "could not announce addresses");
            }
            bond.next = REPEATS.get(bond.announced).map(|it| Instant::now() + *it);
            bond.announced += 1;
        }
        bonds.insert(link.index, bond);
    }
}

async fn announce(
    netlink: &Netlink,
    links: &[Link],
    bridge: &Link,
    bond: &Link,
    with_guests: bool,
) -> Result<(), Error> {
    let interfaces = links.iter().filter_map(|link| interface(bridge, link));
    let mut stations: BTreeSet<_> = interfaces.collect();
    if with_guests {
        let database = netlink.forwarding_database().await?;
        stations.extend(guests(&netlink.links().await?, bridge, bond, &database));
    }
    if !netlink.addresses(bridge).await?.is_empty() {
        stations.extend(Mac::try_from(&*bridge.mac).map(|mac| (mac, None)));
    }
    let socket = frame_socket(bond.index)?;
    for (number, (mac, vlan)) in stations.into_iter().enumerate() {
        // The pause keeps the socket's buffer and the switch's broadcast limit from overflowing.
        if number % 64 == 63 {
            sleep(Duration::from_millis(10)).await;
        }
        rustix::io::write(&socket, &rarp(mac, vlan))?;
    }
    Ok(())
}

/// The MAC address and VLAN of a host interface on the bridge.
fn interface(bridge: &Link, link: &Link) -> Option<(Mac, Option<u16>)> {
    let prefix = format!("lqx:interface:{}:", bridge.index);
    let vlan: u16 = link.alias.as_ref()?.strip_prefix(&prefix)?.parse().ok()?;
    Some(((*link.mac).try_into().ok()?, (vlan != 0).then_some(vlan)))
}

/// The MAC addresses behind the bridge's other ports, with their VLANs.
fn guests(
    links: &[Link],
    bridge: &Link,
    bond: &Link,
    database: &[FdbEntry],
) -> BTreeSet<(Mac, Option<u16>)> {
    let mut by_port = BTreeMap::<_, Vec<_>>::new();
    for entry in database.iter().filter(|it| it.bridge == bridge.index) {
        by_port.entry(entry.port).or_default().push(entry);
    }
    let remote = by_port.remove(&bond.index).unwrap_or_default();
    let remote: BTreeSet<_> = remote.iter().map(|it| (it.mac, it.vlan)).collect();
    let mut stations = BTreeSet::new();
    for port in links.iter().filter(|it| it.index != bridge.index) {
        let Some(entries) = by_port.get(&port.index) else {
            continue;
        };
        let learned = entries.iter().filter(|it| !it.permanent);
        stations.extend(learned.take(ADDRESSES_PER_PORT).map(|it| (it.mac, it.vlan)));
        // The bridge forgets a silent guest after five minutes, but a switch may remember it longer.
        // The tap of an incoming migration has sent nothing: its guest still runs elsewhere.
        let Some(mac) = guest_of(port).filter(|_| port.has_received) else {
            continue;
        };
        // The port's own address has a permanent entry for each of the port's VLANs.
        let permanent = entries.iter().filter(|it| it.permanent);
        let vlans: Vec<_> = permanent.filter_map(|it| it.vlan).collect();
        if vlans.len() <= 1 && !remote.contains(&(mac, vlans.first().copied())) {
            stations.insert((mac, vlans.first().copied()));
        }
    }
    stations
}

/// The MAC address in the name of a tap.
fn guest_of(tap: &Link) -> Option<Mac> {
    let bytes = hex::decode(tap.name.strip_prefix('t')?).ok()?;
    bytes.try_into().ok()
}

/// A broadcast RARP request (RFC 903), which switches learn from and hosts ignore.
fn rarp(mac: Mac, vlan: Option<u16>) -> Vec<u8> {
    let mut frame = [[0xff; 6], mac].concat();
    if let Some(vlan) = vlan {
        frame.extend([[0x81, 0], vlan.to_be_bytes()].concat());
    }
    frame.extend([0x80, 0x35, 0, 1, 8, 0, 6, 4, 0, 3]);
    frame.extend([&mac[..], &[0; 4], &mac].concat());
    frame.resize(64, 0);
    frame
}
