//! Network namespaces that stand in for guests, switches and remote machines.
// UNSAFETY: rustix marks `unshare` as unsafe because of its descriptor table flag.
#![allow(unsafe_code)]

use std::collections::BTreeSet;
use std::fs::File;
use std::io::Write as _;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::os::fd::{AsFd as _, AsRawFd as _};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use api::ids::{HostId, NetworkId};
use api::networks::NetworkOptions;
use futures_util::future::BoxFuture;
use hostd_network::bridge::BridgeLinks;
use hostd_network::firewall::{Firewall, FirewallPlan};
use hostd_network::policy::Policy;
use hostd_network::{HostAddress, Links, NetworkPlan, PlanKind};
use rustix::thread::{UnshareFlags, move_into_link_name_space, unshare_unsafe};

use crate::frames::Wire;

pub const PATIENCE: Duration = Duration::from_secs(30);
const PORT: u16 = 9000;

pub struct Node(File);

impl Node {
    pub fn current() -> Self {
        Self(File::open("/proc/thread-self/ns/net").unwrap())
    }

    /// Moves the test's thread into a new namespace, which becomes the host.
    pub fn host() -> Self {
        // SAFETY: only the network namespace is unshared, so all descriptors stay valid.
        unsafe { unshare_unsafe(UnshareFlags::NEWNET) }.unwrap();
        Self::current()
    }

    /// Creates a node whose `eth0`, `eth1` and so on are cabled to these new links of `self`.
    pub fn neighbour(&self, links: &[&str], setup: &str) -> Self {
        let node = self.enter(Self::host);
        let here = format!("/proc/{}/fd/{}", std::process::id(), self.0.as_raw_fd());
        let cable = |(index, link)| {
            format!("link add eth{index} up type veth peer name {link} netns {here};")
        };
        node.ip(&(links.iter().enumerate().map(cable).collect::<String>() + setup));
        node
    }

    pub async fn guest(
        &self,
        driver: &BridgeLinks,
        plan: &NetworkPlan,
        port: &str,
        setup: &str,
    ) -> Self {
        let guest = self.neighbour(&[port], setup);
        driver.ensure(plan.clone()).await.unwrap();
        driver.attach(plan.network, port).await.unwrap();
        guest
    }

    pub fn enter<T>(&self, work: impl FnOnce() -> T) -> T {
        let home = Self::current();
        move_into_link_name_space(self.0.as_fd(), None).unwrap();
        let result = work();
        move_into_link_name_space(home.0.as_fd(), None).unwrap();
        result
    }

    pub fn run(&self, line: &str, input: &str) -> String {
        let mut words = line.split(' ');
        let mut command = Command::new(words.next().unwrap());
        command
            .args(words)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped());
        let mut child = self.enter(|| command.spawn()).unwrap();
        child
            .stdin
            .take()
            .unwrap()
            .write_all(input.as_bytes())
            .unwrap();
        let output = child.wait_with_output().unwrap();
        assert!(output.status.success(), "{line}: {input}");
        String::from_utf8(output.stdout).unwrap()
    }

    /// Runs `ip` commands separated by semicolons.
    pub fn ip(&self, commands: &str) -> String {
        self.run("ip -batch -", &commands.replace(';', "\n"))
    }

    pub fn wire(&self, link: &str) -> Wire {
        self.enter(|| Wire::open(link))
    }

    pub fn udp(&self, port: u16) -> UdpSocket {
        let socket = self.enter(|| UdpSocket::bind(("::", port))).unwrap();
        socket.set_nonblocking(true).unwrap();
        socket
    }

    /// Asserts a round trip, and returns the source address that `server` saw.
    pub async fn reaches(&self, server: &Self, address: &str) -> String {
        self.reaches_with(server, address, 1).await
    }

    pub async fn reaches_with(&self, server: &Self, address: &str, bytes: usize) -> String {
        let to = destination(address);
        let (client, listener) = (self.udp(0), server.udp(PORT));
        let (mut source, deadline) = (String::new(), Instant::now() + PATIENCE);
        let mut buffer = vec![0; bytes];
        while client.recv(&mut buffer).is_err() {
            assert!(
                Instant::now() < deadline,
                "no reply from {address}, which saw `{source}`\n{}",
                Self::current().ip("addr;route")
            );
            let _ = client.send_to(&buffer, to);
            tokio::time::sleep(Duration::from_millis(20)).await;
            if let Ok((_, from)) = listener.recv_from(&mut buffer) {
                source = from.ip().to_canonical().to_string();
                let _ = listener.send_to(&buffer, from);
            }
        }
        source
    }

    /// Asserts that packets are sent but do not arrive, even one way.
    pub async fn cannot_reach(&self, server: &Self, address: &str) {
        let to = destination(address);
        let listeners = [Some(PORT), (to.port() != PORT).then_some(to.port())]
            .map(|port| port.map(|it| server.udp(it)));
        for _ in 0..3 {
            self.udp(0).send_to(b"x", to).unwrap();
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        assert!(
            listeners
                .iter()
                .flatten()
                .all(|it| it.recv(&mut [0]).is_err()),
            "{address} was reached"
        );
    }
}

fn destination(address: &str) -> SocketAddr {
    address
        .parse()
        .unwrap_or_else(|_| (address.parse::<IpAddr>().unwrap(), PORT).into())
}

/// A host whose addresses the test configures.
struct Unmanaged;

impl HostAddress for Unmanaged {
    fn move_to<'a>(&'a self, _: &'a str, _: &'a str) -> BoxFuture<'a, Result<(), String>> {
        Box::pin(async { Ok(()) })
    }

    fn name_servers(&self) -> Vec<Ipv4Addr> {
        vec![Ipv4Addr::new(192, 0, 2, 1)]
    }
}

pub fn driver() -> BridgeLinks {
    BridgeLinks::open(Arc::new(Unmanaged)).unwrap()
}

pub fn plan(kind: PlanKind) -> NetworkPlan {
    NetworkPlan {
        network: NetworkId::mint(),
        kind,
        options: NetworkOptions::default(),
        guests: Vec::new(),
        forwards: Vec::new(),
        vpn: None,
    }
}

/// The firewall of a host with these networks, and no ports that ask for filtering.
pub fn firewall_plan(networks: &[&NetworkPlan]) -> FirewallPlan {
    let gateway = |plan: &NetworkPlan| match plan.kind {
        PlanKind::Isolated { subnet, .. } => Some(subnet.gateway()),
        PlanKind::Uplink { .. } => None,
    };
    let routed = networks.iter().filter(|it| it.options.nat);
    FirewallPlan {
        host: HostId::mint(),
        policy: Policy::default(),
        networks: networks
            .iter()
            .map(|it| (it.network, gateway(it)))
            .collect(),
        host_addresses: BTreeSet::new(),
        router_addresses: BTreeSet::new(),
        servers: Default::default(),
        kept_from_servers: BTreeSet::new(),
        overlays: false,
        routed: routed.map(|it| it.network).collect(),
        saturated: BTreeSet::new(),
    }
}

/// Loads the rules in the current namespace.
pub fn load(plan: &FirewallPlan) {
    let run = tempfile::tempdir().unwrap();
    Firewall::new(run.path().into()).apply(plan).unwrap();
}

pub fn bridged(uplink: &str, vlan: Option<u16>) -> NetworkPlan {
    let mut plan = plan(PlanKind::Uplink {
        nic: uplink.to_owned(),
    });
    plan.options.vlan = vlan;
    plan
}

/// `ip` commands for a VLAN device with the address `10.<id>.0.<host>`.
pub fn tagged(parent: &str, id: u8, host: u8) -> String {
    format!(
        "link add v{id} link {parent} up type vlan id {id};addr add 10.{id}.0.{host}/24 dev v{id};"
    )
}
