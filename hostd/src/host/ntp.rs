//! Keeps the clock synchronized by configuring and supervising chrony.
//!
//! A host uses the servers from its options, or else those from DHCP, or else the cluster leader.
//! A single host without servers does not run chrony. chrony refuses a large step from the leader;
//! `vote` decides whether such a step is right.

mod vote;

use std::io;
use std::net::IpAddr;
use std::process::Command;
use std::time::Duration;

use api::FaultCode;
use api::condition::Condition;
use api::host_options::{NTP_SERVERS_MAX, TimeSource};
use api::ids::HostId;
use api::units::Millis;
use hostd_sys::background;
use hostd_sys::service::Service;
use hostd_sys::tasks::spawn_blocking;
use hostd_sys::{engines, process, text};
use tokio::process::Child;
use tokio::sync::{Mutex, MutexGuard};
use tokio::time::{Instant, sleep, timeout};
use tracing::{info, warn};

use self::vote::{Reading, STEP_MAX_SECONDS};
use super::options::Options;
use crate::cluster::Cluster;

/// The DHCP client writes the servers of option 42 here, one per line.
const DHCP_SERVERS: &str = "/run/lqx/dhcp-ntp";
const TICK: Duration = Duration::from_secs(10);
const STATUS_INTERVAL: Duration = Duration::from_secs(60);
/// How long chrony may take to select a server before that is reported.
const GRACE: Duration = Duration::from_secs(60);
const SKEW_MAX_MICROSECONDS: u64 = 2_000_000;

const FIXED_DIRECTIVES: [&str; 9] = [
    "pidfile /",
    "cmdport 0",
    "driftfile /run/chrony/drift",
    "rtcsync",
    // Windows servers often report a root dispersion of 10 s, and chrony's default limit is 3 s.
    "maxdistance 16",
    // Serve the other hosts even without a server.
    "local stratum 10",
    // Slewing also changes the rate of the monotonic clock, which HA leases need within 10%
    // between hosts. So the rate changes by at most 2%, and large errors are stepped.
    "makestep 1 -1",
    "maxdrift 10000",
    "maxslewrate 10000",
];

/// Everything that chrony's configuration depends on.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Plan {
    servers: Vec<String>,
    /// The leader, unless that is this host.
    leader: Option<IpAddr>,
    /// The other hosts of the cluster.
    clients: Vec<IpAddr>,
}

impl Plan {
    fn directives(&self) -> Vec<String> {
        let mut lines = Vec::from(FIXED_DIRECTIVES.map(String::from));
        if self.servers.is_empty() {
            // From the first update on, and without ever exiting.
            lines.push(format!("maxchange {STEP_MAX_SECONDS} 0 -1"));
            let voters = self.clients.iter().filter(|it| Some(**it) != self.leader);
            lines.extend(
                voters.map(|it| format!("server {it} iburst minpoll 4 maxpoll 6 noselect")),
            );
        }
        lines.extend(
            self.servers
                .iter()
                .map(|name| format!("server {name} iburst")),
        );
        if let Some(leader) = self.leader
            && !self.servers.contains(&leader.to_string())
        {
            // A host that has servers polls the leader only to detect skew.
            let role = if self.servers.is_empty() {
                "prefer"
            } else {
                "noselect"
            };
            lines.push(format!("server {leader} iburst minpoll 4 maxpoll 6 {role}"));
        }
        lines.extend(self.clients.iter().map(|host| format!("allow {host}")));
        lines
    }

    /// The plan that sets the clock from another host, if the other hosts outvote this one.
    fn correction(&self, readings: &[Reading], now: Millis) -> Option<Self> {
        let peer = vote::better_clock(readings, self.clients.len(), now);
        Some(Self {
            servers: vec![peer.filter(|_| self.servers.is_empty())?.to_owned()],
            leader: None,
            clients: self.clients.clone(),
        })
    }

    /// The code and cause of the condition that `sources` indicate.
    fn problem(&self, sources: &[TimeSource]) -> Option<(FaultCode, String)> {
        let leader = self.leader.map(|leader| leader.to_string());
        if !sources.iter().any(|source| source.selected) {
            let servers = match self.servers.is_empty() {
                true => format!("the cluster leader at {}", leader?),
                false => self.servers.join(", "),
            };
            return Some((
                FaultCode::ClockUnsynchronized,
                format!("no usable time from {servers}"),
            ));
        }
        let leader = sources
            .iter()
            .find(|source| Some(&source.address) == leader.as_ref())?;
        let skew = leader.offset_microseconds?.unsigned_abs();
        let cause = format!(
            "the clock differs from the cluster leader's by {} s",
            skew / 1_000_000
        );
        (skew > SKEW_MAX_MICROSECONDS).then_some((FaultCode::ClockSkew, cause))
    }
}

/// The NTP servers from the host's options, or else from DHCP.
pub(crate) fn servers(options: &Options) -> Vec<String> {
    choose_servers(options.get().ntp_servers, &text(DHCP_SERVERS))
}

fn choose_servers(configured: Vec<String>, from_dhcp: &str) -> Vec<String> {
    if !configured.is_empty() {
        return configured;
    }
    let addresses = from_dhcp
        .lines()
        .filter(|line| line.parse::<IpAddr>().is_ok());
    addresses.take(NTP_SERVERS_MAX).map(String::from).collect()
}

/// Runs until the task is aborted. chrony outlives the daemon, and the next daemon replaces it.
pub async fn run(options: Options, cluster: Cluster, host: HostId) {
    let mut changes = options.values.subscribe();
    let mut leader = None;
    let mut current_plan = || {
        // An election is no reason to restart chrony.
        leader = cluster.coordinator().or(leader);
        let servers = servers(&options);
        let mut plan = Plan {
            servers,
            ..Plan::default()
        };
        cluster.read(|state| {
            for other in state.hosts().filter(|other| other.id != host) {
                let address = other
                    .peer
                    .as_ref()
                    .map(|peer| peer.address.ip().to_canonical());
                plan.clients.extend(address);
                if leader == Some(other.id) {
                    plan.leader = address;
                }
            }
        });
        plan
    };
    loop {
        let plan = current_plan();
        let outdated = async {
            while current_plan() == plan {
                let _ = timeout(TICK, changes.changed()).await;
            }
        };
        tokio::select! {
            () = outdated => publish(&options, Vec::new(), None),
            Err(error) = supervise(&plan, &options) => {
                publish(&options, Vec::new(), Some((FaultCode::ClockUnsynchronized, error.to_string())));
                sleep(TICK).await;
            }
        }
    }
}

/// Replaces a running chronyd with one for `plan`. Returns `Ok` only if none is needed.
async fn supervise(plan: &Plan, options: &Options) -> io::Result<()> {
    drop(stop().await?);
    if *plan == Plan::default() {
        return Ok(());
    }
    info!(servers = ?plan.servers, leader = ?plan.leader, "starting time synchronization");
    loop {
        let correction = monitor(plan, options).await?;
        warn!(from = ?correction.servers, "setting the clock from another host");
        let mut chronyd = start(&correction).await?;
        let deadline = Instant::now() + GRACE;
        while Instant::now() < deadline {
            let readings = readings_after(TICK, &mut chronyd).await?;
            if readings.iter().any(|it| it.source.selected) {
                break;
            }
        }
    }
}

fn service() -> Service {
    Service {
        name: "chronyd".to_owned(),
        pid_file: "/run/chronyd.pid".into(),
        marker: "/chronyd\0".to_owned(),
        // SIGTERM lets chronyd restore the clock rate.
        grace: TICK,
    }
}

/// Stops chronyd, after any start that a cancelled caller left in progress. The result permits the
/// next start.
async fn stop() -> io::Result<MutexGuard<'static, ()>> {
    static START: Mutex<()> = Mutex::const_new(());
    let permit = START.lock().await;
    service().stop().await?;
    Ok(permit)
}

/// Replaces the chronyd that this daemon or an earlier one started.
async fn start(plan: &Plan) -> io::Result<Child> {
    let permit = stop().await?;
    let mut chronyd = command("chronyd").await?;
    // In the foreground, logging only warnings, unprivileged and with a seccomp filter.
    chronyd
        .args(["-d", "-L", "1", "-u", "_chrony", "-F", "1"])
        .args(plan.directives());
    let starting = spawn_blocking(move || {
        let _permit = permit;
        service().spawn(chronyd)
    });
    starting.await?
}

/// Runs chronyd and publishes its status until the clock needs the returned correction.
async fn monitor(plan: &Plan, options: &Options) -> io::Result<Plan> {
    let mut chronyd = start(plan).await?;
    let (started, mut interval) = (Instant::now(), TICK);
    loop {
        let readings = readings_after(interval, &mut chronyd).await?;
        let correction = plan.correction(&readings, Millis::now());
        let sources: Vec<_> = readings.into_iter().map(|it| it.source).collect();
        if let Some(correction) = correction {
            let cause = "the other hosts contradict this host's clock".to_owned();
            publish(options, sources, Some((FaultCode::ClockSkew, cause)));
            return Ok(correction);
        }
        let problem = plan.problem(&sources);
        let is_settling = problem.is_some() && started.elapsed() < GRACE;
        interval = if is_settling { TICK } else { STATUS_INTERVAL };
        publish(options, sources, problem.filter(|_| !is_settling));
    }
}

async fn command(name: &'static str) -> io::Result<Command> {
    spawn_blocking(move || engines::command(name)).await?
}

/// Waits for `interval`, and then queries chronyd's sources.
async fn readings_after(interval: Duration, chronyd: &mut Child) -> io::Result<Vec<Reading>> {
    if let Ok(status) = timeout(interval, chronyd.wait()).await {
        return Err(io::Error::other(format!("chronyd ended with {}", status?)));
    }
    let mut chronyc = command("chronyc").await?;
    chronyc.args(["-c", "sources"]);
    let chronyc = process::spawn_captured(chronyc).await?;
    // chronyc has its own timeout.
    let output = chronyc.wait_with_output().await?;
    if !output.status.success() {
        return Err(io::Error::other("chronyd does not respond"));
    }
    Ok(String::from_utf8_lossy(&output.stdout)
        .lines()
        .filter_map(parse_source)
        .collect())
}

/// Parses a line of `chronyc -c sources`.
fn parse_source(line: &str) -> Option<Reading> {
    let fields: Vec<_> = line.split(',').collect();
    let [
        _mode,
        state,
        address,
        stratum,
        _poll,
        reach,
        age,
        offset,
        ..,
    ] = fields[..]
    else {
        return None;
    };
    let seconds: f64 = offset.parse().ok()?;
    // The largest age means that no reply has been usable yet.
    let responds = reach != "0" && age.parse() != Ok(u32::MAX);
    let source = TimeSource {
        address: address.to_owned(),
        selected: responds && state == "*",
        offset_microseconds: responds.then_some((seconds * 1e6) as i64),
    };
    let stratum = stratum.parse().ok()?;
    Some(Reading { source, stratum })
}

fn publish(options: &Options, sources: Vec<TimeSource>, problem: Option<(FaultCode, String)>) {
    let condition = problem.map(|(code, cause)| {
        background::failed(&cause);
        let earlier = options
            .clock()
            .condition
            .filter(|earlier| earlier.code == code);
        if earlier.is_none() {
            warn!(
                code = code.as_str(),
                cause, "time synchronization has a problem"
            );
        }
        let next = match code {
            FaultCode::ClockSkew => "give all hosts the same NTP servers with `lqx host options`",
            _ => "allow UDP port 123, and give all hosts the same servers with `lqx host options`",
        };
        Condition {
            code,
            cause,
            since: earlier.map_or_else(Millis::now, |earlier| earlier.since),
            next: next.to_owned(),
            reason: None,
        }
    });
    background::end_pass(STATUS_INTERVAL);
    (options.clock).send_modify(|it| (it.sources, it.condition) = (sources, condition));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn configured_servers_come_before_dhcp_and_dhcp_before_the_leader() {
        let dhcp = "192.0.2.1\nallow all\n";
        assert_eq!(choose_servers(vec!["ntp".into()], dhcp), ["ntp"]);
        assert_eq!(choose_servers(Vec::new(), dhcp), ["192.0.2.1"]);
        let mut plan = Plan {
            leader: "192.0.2.9".parse().ok(),
            ..Plan::default()
        };
        assert!(plan.directives().pop().unwrap().ends_with("prefer"));
        plan.servers.push("ntp".into());
        assert!(plan.directives().pop().unwrap().ends_with("noselect"));
    }

    #[test]
    fn a_host_without_servers_limits_steps_and_polls_every_other_host() {
        let [leader, other] = ["192.0.2.9", "192.0.2.8"].map(|it| it.parse().unwrap());
        let plan = Plan {
            servers: Vec::new(),
            leader: Some(leader),
            clients: vec![leader, other],
        };
        let lines = plan.directives();
        for expected in [
            "maxchange 300 0 -1",
            "maxdistance 16",
            "server 192.0.2.8 iburst minpoll 4 maxpoll 6 noselect",
        ] {
            assert!(lines.iter().any(|it| it == expected), "{expected}");
        }
        let readings = [
            "^,*,192.0.2.9,10,4,377,0,-126144000.000000000,-126144000.000000000,0.000088744",
            "^,?,192.0.2.8,11,4,377,0,-126144000.000000000,-126144000.000000000,0.000038515",
        ]
        .map(|line| parse_source(line).unwrap());
        let now = Millis(1_800_000_000_000);
        let correction = plan.correction(&readings, now).unwrap();
        assert_eq!(correction.servers, ["192.0.2.9"]);
        assert!(!correction.directives().concat().contains("maxchange"));
        assert_eq!(correction.correction(&readings, now), None);
    }

    #[test]
    fn a_silent_server_and_skew_are_reported() {
        let plan = Plan {
            servers: vec!["ntp".into()],
            leader: "192.0.2.9".parse().ok(),
            clients: Vec::new(),
        };
        let code = |reach: &str, skew: &str| {
            let lines = [
                format!("^,*,192.0.2.1,2,6,{reach},5,0.0001,0.0001,0.01"),
                format!("^,?,192.0.2.9,10,4,377,5,{skew},{skew},0.01"),
            ];
            plan.problem(&lines.map(|line| parse_source(&line).unwrap().source))
                .map(|(code, _)| code)
        };
        assert_eq!(code("377", "0.5"), None);
        assert_eq!(code("377", "-30.0"), Some(FaultCode::ClockSkew));
        assert_eq!(code("0", "0.5"), Some(FaultCode::ClockUnsynchronized));
        let unusable = parse_source("^,?,192.0.2.1,0,6,17,4294967295,0.0,0.0,0.0").unwrap();
        assert_eq!(unusable.source.offset_microseconds, None);
        assert_eq!(Plan::default().problem(&[]), None);
    }
}
