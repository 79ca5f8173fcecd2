//! Checks guest networks between hosts: each host's guest reaches the next host's guest in every
//! VLAN and with packets of the full MTU.
//!
//! The guests use IPv6 link-local addresses, which cannot collide with those of the site.

use std::net::Ipv6Addr;

use api::names::{Name, Ref};
use api::networks::{Network, NetworkKind, NetworkOptions, NetworkPhase};
use api::security_groups::NicSecuritySpec;
use api::vms::NicSpec;

use super::Run;
use super::guest::{self, Guest};
use super::hosts::Site;
use super::report::{Outcome, Passed, Problem, Subject, bytes_per_second, rate};

const NICS_PER_GUEST: usize = 8;
const TRUNK_VLANS_MAX: usize = 32;
/// The size of a packet that every link carries.
const SMALL_PACKET: u16 = 128;
/// Switches and tunnels may need some seconds to learn of a new guest.
const FIRST_CONTACT_ATTEMPTS: u32 = 5;

struct Member {
    host: Name,
    guest: Guest,
}

/// The frames of a network that a guest sends with one tag.
struct Segment<'a> {
    network: &'a Network,
    /// The VLAN that the guest tags, or 0.
    tag: u16,
}

impl Segment<'_> {
    /// The VLAN on the wire.
    fn vlan(&self) -> Option<u16> {
        let tag = Some(self.tag).filter(|tag| *tag != 0);
        tag.or(self.network.options.vlan)
    }

    /// The arguments that select this segment's interface in a guest.
    fn interface(&self, guest: &Guest) -> Result<String, Problem> {
        let mut nics = guest.vm.nics.iter();
        let nic = nics.find(|nic| nic.network == self.network.id);
        let nic = nic.ok_or_else(|| Problem::Failed("the guest lacks its NIC".to_owned()))?;
        Ok(format!("{} {}", nic.mac, self.tag))
    }
}

fn about(network: &Network) -> Subject {
    Subject::default().on(format!("network {}", network.name))
}

pub(super) async fn check(run: &mut Run<'_>, sites: &[Site], networks: &[Network]) {
    if networks.is_empty() {
        let reason = "the cluster has no networks";
        run.report.skip(&["link"], &Subject::default(), reason);
    }
    let mut usable = Vec::new();
    for network in networks {
        match obstacle(network, sites.len()) {
            Some(problem) => drop(run.report.add("link", &about(network), Err(problem))),
            None => usable.push(network),
        }
    }
    let mut done = 0;
    for batch in usable.chunks(NICS_PER_GUEST) {
        let (mut names, mut members) = (Vec::new(), Vec::new());
        for site in sites {
            let name = run.new_name();
            members.extend(boot(run, site, batch, &name).await);
            names.push(name);
        }
        for network in batch {
            check_network(run, &mut members, network).await;
            done += 1;
            run.report.advance(done, usable.len());
        }
        run.remove(&names).await;
    }
}

fn obstacle(network: &Network, hosts: usize) -> Option<Problem> {
    let is_isolated = matches!(network.kind, NetworkKind::Isolated { .. });
    let reason = if network.phase == NetworkPhase::Failed {
        let cause = network.condition.as_ref().map(|it| it.cause.clone());
        return Some(Problem::Failed(cause.unwrap_or_default()));
    } else if network.phase != NetworkPhase::Ready {
        &format!("the network is {:?}", network.phase).to_lowercase()
    } else if is_isolated && !network.options.overlay {
        "an isolated or NAT network does not span hosts"
    } else if !network.shared && !network.project.is_default() {
        "the network belongs to another project and is not shared"
    } else if hosts < 2 {
        "fewer than two hosts can run a test guest"
    } else {
        return None;
    };
    Some(Problem::Skipped(reason.to_owned()))
}

pub(super) fn nic(network: &Network) -> NicSpec {
    NicSpec {
        // On an overlay, anti-spoofing drops link-local traffic.
        security: Some(NicSecuritySpec {
            anti_spoofing: false,
            ..NicSecuritySpec::default()
        }),
        ..NicSpec::new(Ref::Id(network.id.0))
    }
}

/// Whether the network carries a guest's untagged frames between hosts.
pub(super) fn spans_hosts(network: &Network) -> bool {
    obstacle(network, 2).is_none() && tags(&network.options).contains(&0)
}

/// Brings up the NICs of two guests, and checks that the first reaches the second. Returns the
/// arguments with which it does so.
pub(super) async fn pair(
    guest: &mut Guest,
    peer: &mut Guest,
    network: &Network,
) -> Result<String, Problem> {
    let segment = Segment { network, tag: 0 };
    let (interface, _) = link(guest, &segment).await?;
    let (_, address) = link(peer, &segment).await?;
    let path = format!("{interface} {address}");
    reach(guest, &path, &segment).await?;
    Ok(path)
}

async fn boot(
    run: &mut Run<'_>,
    site: &Site,
    networks: &[&Network],
    name: &Name,
) -> Option<Member> {
    let host = site.host.name.clone();
    let mut vm = guest::definition(site, name);
    vm.nics.extend(networks.iter().map(|network| nic(network)));
    let doing = format!("starting {name} on {host} with {} NIC(s)", networks.len());
    run.report.progress(&doing);
    let (guest, outcome) = match Guest::boot(run, &vm).await {
        Ok((guest, passed)) => (Some(guest), Ok(passed)),
        Err(problem) => (None, Err(problem)),
    };
    let subject = Subject::host(&host).on("networks");
    run.report.add("boot", &subject, outcome);
    guest.map(|guest| Member { host, guest })
}

/// The tags with which a guest can send; 0 stands for untagged frames.
fn tags(options: &NetworkOptions) -> Vec<u16> {
    let mut tags = Vec::new();
    for range in options.trunk_ranges() {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        if let (Ok(first), Ok(last)) = (first.parse::<u16>(), last.parse()) {
            tags.extend(first..=last);
        }
    }
    tags.retain(|tag| Some(*tag) != options.vlan);
    if options.vlan.is_some() || options.trunk.is_empty() || options.trunks_untagged() {
        tags.push(0);
    }
    tags.sort_unstable();
    tags.dedup();
    tags
}

async fn check_network(run: &mut Run<'_>, members: &mut [Member], network: &Network) {
    if members.len() < 2 {
        let reason = "fewer than two guests booted";
        return run.report.skip(&["link"], &about(network), reason);
    }
    let mut tags = tags(&network.options);
    // Few of all possible VLANs exist on the switches, and the others would count as failures.
    if network.options.trunk.iter().any(|it| it == "all") {
        tags.truncate(1);
        let reason = "the trunk does not list its VLANs";
        run.report.skip(&["vlan"], &about(network), reason);
    }
    if let Some(first) = tags.get(TRUNK_VLANS_MAX) {
        let reason =
            format!("the trunk's VLANs from {first} on exceed the limit of {TRUNK_VLANS_MAX}");
        run.report.skip(&["vlan"], &about(network), &reason);
    }
    for (number, &tag) in tags.iter().take(TRUNK_VLANS_MAX).enumerate() {
        let segment = Segment { network, tag };
        let mut addresses = Vec::new();
        for member in members.iter_mut() {
            addresses.push(link(&mut member.guest, &segment).await);
        }
        let (check, suffix) = match segment.vlan() {
            Some(vlan) => ("vlan", format!(", VLAN {vlan}")),
            None => ("link", String::new()),
        };
        // One measurement of throughput is enough for a trunk.
        let further = &["mtu", "throughput"][..if number == 0 { 2 } else { 1 }];
        for index in 0..members.len() {
            let next = (index + 1) % members.len();
            let subject = Subject::host(&members[index].host).to(&members[next].host);
            let subject = subject.on(format!("network {}{suffix}", network.name));
            let guest = &mut members[index].guest;
            let path = match (&addresses[index], &addresses[next]) {
                (Err(problem), _) => Err(problem.clone()),
                (_, Err(_)) => Err(Problem::Skipped("the peer's guest has no link".to_owned())),
                (Ok((interface, _)), Ok((_, peer))) => Ok(format!("{interface} {peer}")),
            };
            let outcome = match &path {
                Ok(path) => reach(guest, path, &segment).await,
                Err(problem) => Err(problem.clone()),
            };
            let (true, Ok(path)) = (run.report.add(check, &subject, outcome), path) else {
                run.report.skip(further, &subject, "no connection");
                continue;
            };
            let probe = async |bytes| ping(guest, &path, bytes).await;
            let outcome = mtu(network.options.mtu(), probe).await;
            if !run.report.add("mtu", &subject, outcome) {
                run.report
                    .skip(&further[1..], &subject, "large packets are lost");
            } else if number == 0 {
                let outcome = throughput(guest, &path, run.options.size.0).await;
                run.report.add("throughput", &subject, outcome);
            }
        }
    }
}

/// Brings the segment's interface up. Returns the arguments that select it, and its address.
async fn link(guest: &mut Guest, segment: &Segment<'_>) -> Result<(String, Ipv6Addr), Problem> {
    let interface = segment.interface(guest)?;
    let request = format!("link {interface} {}", segment.network.options.mtu());
    Ok((interface, guest.value(&request).await?))
}

async fn ping(guest: &mut Guest, path: &str, bytes: u16) -> Result<bool, Problem> {
    let replies: u32 = guest.value(&format!("ping {path} {bytes}")).await?;
    Ok(replies > 0)
}

async fn reach(guest: &mut Guest, path: &str, segment: &Segment<'_>) -> Outcome {
    for _ in 0..FIRST_CONTACT_ATTEMPTS {
        if ping(guest, path, SMALL_PACKET).await? {
            return Ok(Passed::new("reachable"));
        }
    }
    let remedy = match segment.vlan() {
        Some(vlan) => format!("the switch ports of both hosts carry VLAN {vlan}"),
        None if segment.network.options.overlay => "UDP port 6081 is open between them".to_owned(),
        None => "both uplinks are on the same LAN".to_owned(),
    };
    Err(Problem::Failed(format!("no reply; check that {remedy}")))
}

/// Checks that packets of the full size pass. If not, finds the largest size that does.
async fn mtu(mtu: u16, mut passes: impl AsyncFnMut(u16) -> Result<bool, Problem>) -> Outcome {
    if passes(mtu).await? || passes(mtu).await? {
        return Ok(Passed::new(format!("{mtu} bytes pass")).with("mtu_bytes", mtu.into()));
    }
    let (mut good, mut bad) = (SMALL_PACKET, mtu);
    while good + 1 < bad {
        let middle = good.midpoint(bad);
        match passes(middle).await? {
            true => good = middle,
            false => bad = middle,
        }
    }
    Err(Problem::Failed(format!(
        "the network's MTU is {mtu}, but only {good} bytes pass; check the MTU of the switches"
    )))
}

async fn throughput(guest: &mut Guest, path: &str, mib: u64) -> Outcome {
    let speed = bytes_per_second(mib, guest.value(&format!("fetch {path} {mib}")).await?);
    Ok(Passed::new(rate(speed)).with("bytes_per_second", speed))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_vlan_of_a_trunk_is_checked_once() {
        let of = |vlan, trunk: &[&str]| {
            tags(&NetworkOptions {
                vlan,
                trunk: trunk.iter().map(|it| (*it).to_owned()).collect(),
                ..NetworkOptions::default()
            })
        };
        assert_eq!(of(None, &[]), [0]);
        assert_eq!(of(Some(20), &[]), [0]);
        assert_eq!(of(None, &["30-32", "20", "31"]), [20, 30, 31, 32]);
        assert_eq!(of(Some(20), &["20-21"]), [0, 21]);
        assert_eq!(of(None, &["20", "untagged"]), [0, 20]);
    }

    #[tokio::test]
    async fn the_largest_packet_that_passes_is_named() {
        assert!(mtu(1500, async |bytes| Ok(bytes <= 1500)).await.is_ok());
        for limit in [SMALL_PACKET, 1500, 8999] {
            let failure = mtu(9000, async |bytes| Ok(bytes <= limit)).await;
            let text = failure.unwrap_err().to_string();
            assert!(text.contains(&format!("only {limit} bytes")), "{text}");
        }
    }
}
