//! Checks of the hosts themselves, and the choice of those that can run a test guest.

use api::client::ClientError;
use api::host_network::{HostInterface, HostNetwork};
use api::host_options::HostClock;
use api::hosts::{Host, HostPhase};
use api::images::TestGuest;
use api::names::Name;

use super::report::{Outcome, Passed, Problem, Subject, milliseconds};
use super::{Run, when_ready};

/// The offset at which hosts report `clock_skew`.
pub(super) const CLOCK_ERROR_MAX_MICROSECONDS: u64 = 2_000_000;
const DEFAULT_MTU: u16 = 1500;

/// A host that can run test guests.
pub(super) struct Site {
    pub(super) host: Host,
    pub(super) images: TestGuest,
}

pub(super) async fn check(run: &mut Run<'_>, hosts: &[Host]) {
    let mut networks = Vec::new();
    for host in hosts {
        let subject = Subject::host(&host.name);
        if let Err(problem) = is_up(host) {
            run.report.add("clock", &subject, Err(problem.clone()));
            run.report.add("host_network", &subject, Err(problem));
            continue;
        }
        let status = run.client.host_clock_get(host.id).await;
        let outcome = status.map_err(Problem::from).and_then(|it| clock(&it));
        run.report.add("clock", &subject, outcome);
        match run.client.host_network_get(host.id).await {
            Ok(status) => networks.push((host.name.clone(), status)),
            Err(error) => drop(run.report.add("host_network", &subject, Err(error.into()))),
        }
    }
    for (host, status) in &networks {
        let outcome = network(status, &networks);
        run.report
            .add("host_network", &Subject::host(host), outcome);
    }
    for host in hosts.iter().filter(|it| is_up(it).is_ok()) {
        let outcome = overhead(run, host).await;
        let subject = Subject::host(&host.name);
        run.report.add("overhead", &subject, outcome);
    }
}

/// Measures the platform's share of a host. No share is too high to pass.
async fn overhead(run: &Run<'_>, host: &Host) -> Outcome {
    let used = match run.client.host_performance_get(host.id).await {
        Err(ClientError::Refused {
            status: 404 | 405, ..
        }) => None,
        status => status?.overhead,
    };
    let used = used.ok_or_else(|| Problem::Skipped("the host does not report it".to_owned()))?;
    let capacity_us = used.uptime_us.max(1) as f64 * f64::from(host.inventory.cpus.max(1));
    let cpu = 100.0 * used.cpu_us as f64 / capacity_us;
    let memory = 100.0 * used.memory.0 as f64 / host.inventory.memory.0.max(1) as f64;
    let detail = format!("{cpu:.2} % of the CPUs since boot, {memory:.2} % of the memory");
    Ok(Passed::new(detail)
        .with("cpu_ppm", (cpu * 1e4) as u64)
        .with("memory_ppm", (memory * 1e4) as u64)
        .with("memory_mib", used.memory.0))
}

/// Has each host publish its test guest, and reports the hosts that cannot run one.
pub(super) async fn prepare(run: &mut Run<'_>, hosts: Vec<Host>) -> Vec<Site> {
    let mut sites = Vec::new();
    for host in hosts {
        match images(run, &host).await {
            Ok(images) => sites.push(Site { host, images }),
            Err(problem) => {
                let subject = Subject::host(&host.name);
                run.report.add("boot", &subject, Err(problem));
            }
        }
    }
    sites
}

fn is_up(host: &Host) -> Result<(), Problem> {
    match host.phase {
        HostPhase::Up => Ok(()),
        HostPhase::Silent => Err(Problem::Failed("the host is unreachable".to_owned())),
        HostPhase::Pending | HostPhase::Joining => {
            Err(Problem::Skipped("the host has not joined yet".to_owned()))
        }
    }
}

async fn images(run: &Run<'_>, host: &Host) -> Result<TestGuest, Problem> {
    let skipped = |reason: &str| Err(Problem::Skipped(reason.to_owned()));
    is_up(host)?;
    if host.witness {
        return skipped("a witness runs no VMs");
    }
    if host.maintenance.is_some() {
        return skipped("the host is in maintenance mode");
    }
    if !host.inventory.kvm {
        return Err(Problem::Failed(
            "KVM is unavailable; enable virtualization in the host's firmware".to_owned(),
        ));
    }
    match when_ready(async || run.client.test_guest_create(host.id).await).await {
        Err(ClientError::Refused {
            status: 404 | 405,
            error,
        }) => skipped(&format!(
            "version {} on this host provides no test guest ({error})",
            host.version
        )),
        result => Ok(result?),
    }
}

fn clock(clock: &HostClock) -> Outcome {
    if let Some(condition) = &clock.condition {
        return Err(Problem::Failed(condition.cause.clone()));
    }
    let selected = clock.sources.iter().find(|source| source.selected);
    let Some((server, Some(offset))) = selected.map(|it| (&it.address, it.offset_microseconds))
    else {
        return Err(Problem::Skipped(
            "the host follows no time server, or has not selected one yet".to_owned(),
        ));
    };
    let offset = offset.unsigned_abs();
    let detail = format!("{} from {server}", milliseconds(offset));
    match offset <= CLOCK_ERROR_MAX_MICROSECONDS {
        true => Ok(Passed::new(detail).with("offset_us", offset)),
        false => Err(Problem::Failed(detail)),
    }
}

/// Checks a host's links, and compares the MTUs of its interfaces with those of the other hosts.
fn network(status: &HostNetwork, all: &[(Name, HostNetwork)]) -> Outcome {
    let mut faults = Vec::from_iter(status.problem.clone());
    for uplink in &status.settings.uplinks {
        let is_member = |name: &String| uplink.nics.contains(name);
        let down = status.nics.iter().filter(|nic| !nic.carrier);
        let down = down.filter(|nic| is_member(&nic.name) || nic.aliases.iter().any(is_member));
        faults.extend(
            down.map(|it| format!("NIC {} of uplink {} has no link", it.name, uplink.name)),
        );
    }
    for interface in &status.settings.interfaces {
        let (name, here) = (&interface.name, mtu(status, interface));
        faults.extend(all.iter().find_map(|(host, other)| {
            let same = other.settings.interfaces.iter().find(|it| it.name == *name);
            let there = mtu(other, same?);
            (there != here)
                .then(|| format!("interface {name} has MTU {here}, but {there} on {host}"))
        }));
    }
    match faults.is_empty() {
        true => Ok(Passed::new("the settings are applied and consistent")),
        false => Err(Problem::Failed(faults.join("; "))),
    }
}

fn mtu(status: &HostNetwork, interface: &HostInterface) -> u16 {
    let mut uplinks = status.settings.uplinks.iter();
    let uplink = uplinks.find(|it| it.name == interface.uplink);
    let inherited = uplink.and_then(|it| it.mtu);
    interface.mtu.or(inherited).unwrap_or(DEFAULT_MTU)
}

#[cfg(test)]
mod tests {
    use api::host_network::{NicStatus, Uplink};
    use api::host_options::TimeSource;

    use super::*;

    #[test]
    fn a_clock_passes_only_if_it_is_close_to_a_selected_server() {
        let judge = |selected, offset| {
            let source = TimeSource {
                address: "192.0.2.1".to_owned(),
                selected,
                offset_microseconds: Some(offset),
            };
            clock(&HostClock {
                sources: vec![source],
                ..HostClock::default()
            })
        };
        let passed = Passed::new("1.50 ms from 192.0.2.1").with("offset_us", 1500);
        assert_eq!(judge(true, -1500), Ok(passed));
        assert!(matches!(judge(true, 3_000_000), Err(Problem::Failed(_))));
        assert!(matches!(judge(false, 0), Err(Problem::Skipped(_))));
    }

    #[test]
    fn a_missing_link_and_a_different_mtu_are_named() {
        let host = |name: &str, mtu, carrier| {
            let mut status = HostNetwork::default();
            status.nics.push(NicStatus {
                name: "enp1s0".to_owned(),
                aliases: vec!["eth0".to_owned()],
                carrier,
                ..NicStatus::default()
            });
            status.settings.uplinks.push(Uplink {
                name: "lan".to_owned(),
                nics: vec!["eth0".to_owned()],
                bond: None,
                mtu,
            });
            status.settings.interfaces.push(HostInterface {
                name: "san".to_owned(),
                uplink: "lan".to_owned(),
                ..HostInterface::default()
            });
            (name.parse::<Name>().unwrap(), status)
        };
        let all = [host("a", Some(9000), true), host("b", None, false)];
        assert!(network(&all[0].1, &all[..1]).is_ok());
        assert_eq!(
            network(&all[1].1, &all).unwrap_err().to_string(),
            "NIC enp1s0 of uplink lan has no link; interface san has MTU 1500, but 9000 on a"
        );
    }
}
