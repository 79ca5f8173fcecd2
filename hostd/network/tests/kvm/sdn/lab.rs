//! Hosts and guests as network namespaces on a private LAN. A veth pair stands in for each tap.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use api::ids::{HostId, NetworkId, SecurityGroupId};
use hostd_network::firewall::{Firewall, FirewallPlan};
use hostd_network::ovn::{Chassis, Datapath, Ovn, Switch, Topology};
use hostd_network::policy::{Port, Rule, mac_text};
use hostd_state::rules::networks::Subnet;
use hostd_sys::engines::load_modules;
use rustix::time::{ClockId, clock_gettime};
use tempfile::TempDir;

use super::namespace::{Namespace, passes};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Backend {
    Bridge,
    Ovn,
}

pub struct Host {
    pub id: HostId,
    pub net: Namespace,
    pub ovn: Ovn,
    pub firewall: Firewall,
    /// Whether [`Lab::apply`] configures the host, as a running daemon would.
    pub managed: bool,
    pub dir: TempDir,
}

impl Host {
    /// Runs a tool of Open vSwitch or OVN against this host's services.
    pub fn tool(&self, line: &str) -> String {
        let dir = self.dir.path().display();
        self.net.run(&format!(
            "cd {dir}/ovn; export OVS_RUNDIR=$PWD OVN_RUNDIR=$PWD; {line}"
        ))
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let logs = self
                .net
                .shell(&format!("tail {}/ovn/*.log", self.dir.path().display()));
            println!("{}", String::from_utf8_lossy(&logs.stdout));
        }
        self.ovn.stop().unwrap();
    }
}

pub struct Lab {
    pub backend: Backend,
    pub datapath: Datapath,
    /// The LAN, with the address 192.0.2.1. Host `n` has 192.0.2.1n.
    pub outside: Namespace,
    pub hosts: Vec<Host>,
    /// Network `n` has the subnet 10.n.0.0/16.
    pub networks: [NetworkId; 2],
    pub topology: Topology,
    /// The host of each guest's link.
    links: BTreeMap<String, HostId>,
}

/// Open vSwitch 3.1.0 counts no CPUs in the first ten seconds after boot. Started then, it has no
/// upcall handlers and forwards nothing. The version in the host image is not affected.
fn has_run_for_ten_seconds() -> bool {
    clock_gettime(ClockId::Monotonic).tv_sec >= 10
}

impl Lab {
    pub fn new(backend: Backend, hosts: u8) -> Option<Self> {
        if !rustix::process::geteuid().is_root() {
            println!("skipped: not root");
            return None;
        }
        let has_module = backend == Backend::Bridge || load_modules(&["openvswitch"]).is_ok();
        if backend == Backend::Ovn {
            passes(has_run_for_ten_seconds);
        }
        let mut lab = Self {
            backend,
            datapath: if has_module {
                Datapath::Kernel
            } else {
                Datapath::Userspace
            },
            outside: Namespace::new(),
            hosts: Vec::new(),
            networks: [NetworkId::mint(), NetworkId::mint()],
            topology: Topology::default(),
            links: BTreeMap::new(),
        };
        println!("{backend:?}, {:?} datapath", lab.datapath);
        lab.outside.ip(
            "link add lan address 02:00:00:00:ff:01 up type bridge; addr add 192.0.2.1/24 dev lan",
        );
        lab.disable_offload(&lab.outside, "lan");
        for (number, id) in lab.networks.into_iter().enumerate() {
            let subnet = Subnet::parse(&format!("10.{number}.0.0/16")).unwrap();
            lab.topology.switches.insert(
                id,
                Switch {
                    subnet,
                    dhcp: true,
                    mtu: 1442,
                },
            );
        }
        (0..hosts).for_each(|number| lab.add_host(number));
        lab.topology.central = Some(lab.hosts[0].id);
        Some(lab)
    }

    /// The userspace datapath does not complete partial checksums.
    fn disable_offload(&self, net: &Namespace, link: &str) {
        if self.datapath == Datapath::Userspace {
            net.run(&format!("ethtool -K {link} tx off"));
        }
    }

    fn add_host(&mut self, number: u8) {
        let (id, dir) = (HostId::mint(), tempfile::tempdir().unwrap());
        let mut host = Host {
            id,
            net: Namespace::new(),
            ovn: Ovn::new(dir.path().join("ovn"), id, self.datapath),
            firewall: Firewall::new(dir.path().into()),
            managed: true,
            dir,
        };
        self.outside.ip(&format!(
            "link add host{number} up master lan type veth peer name eth0 netns {}",
            host.net.path()
        ));
        host.net.ip(&format!("link set lo up; link add lan address 02:00:00:00:fe:0{number} up type bridge; link set eth0 up master lan"));
        let address = Ipv4Addr::new(192, 0, 2, 10 + number).into();
        if self.backend == Backend::Ovn {
            let certificate = host
                .net
                .enter(|| host.ovn.reconcile(&Topology::default()))
                .unwrap();
            self.topology.chassis.push(Chassis {
                host: id,
                address,
                certificate,
            });
        }
        if self.datapath == Datapath::Userspace {
            // A userspace tunnel must start on a bridge of Open vSwitch.
            host.net.ip("link add to-phy up master lan type veth peer name to-lan; link set to-lan up arp off; link set lan arp off");
            host.tool("ovs-vsctl --db=unix:ovs.sock add-br phy -- set bridge phy datapath_type=netdev -- add-port phy to-lan");
            host.net
                .ip(&format!("addr add {address}/24 dev phy; link set phy up"));
        } else {
            host.net.ip(&format!("addr add {address}/24 dev lan"));
        }
        self.hosts.push(host);
    }

    /// Adds a port. The first port has the addresses 10.NETWORK.0.2 and fd00::2.
    pub fn add_port(&mut self, host: usize, network: u8) -> Port {
        let number = self.topology.policy.ports.len() as u16 + 2;
        let [high, low] = number.to_be_bytes();
        let port = Port {
            mac: [2, 0, 0, 0, high, low],
            network: self.networks[usize::from(network)],
            hosts: vec![self.hosts[host].id],
            active: true,
            migrated: false,
            anti_spoofing: true,
            groups: Vec::new(),
            assigned: Some(Ipv4Addr::new(10, network, high, low)),
            declared: vec![format!("fd00::{number}/128").parse().unwrap()],
        };
        self.topology.policy.ports.push(port.clone());
        port
    }

    pub fn add_guest(&mut self, host: usize, network: u8) -> Namespace {
        let (port, guest) = (self.add_port(host, network), Namespace::new());
        guest.ip(&format!(
            "link add eth0 address {} mtu 1442 up type veth peer name {} netns {}; addr add {}/16 dev eth0; addr add {}/64 dev eth0 nodad; route add default via 10.{network}.0.1",
            mac_text(port.mac), port.name(), self.hosts[host].net.path(), port.assigned.unwrap(), port.declared[0].addr(),
        ));
        self.disable_offload(&guest, "eth0");
        self.plug(port.name(), host);
        guest
    }

    fn plug(&mut self, name: String, host: usize) {
        let master = if self.backend == Backend::Bridge {
            "master lan"
        } else {
            "arp off"
        };
        self.hosts[host]
            .net
            .ip(&format!("link set {name} up {master}"));
        self.links.insert(name, self.hosts[host].id);
    }

    pub fn port(&mut self, guest: usize) -> &mut Port {
        &mut self.topology.policy.ports[guest]
    }

    /// Creates a group with one member.
    pub fn group(&mut self, guest: usize, rules: &[Rule]) -> SecurityGroupId {
        let id = SecurityGroupId::mint();
        self.topology.policy.groups.insert(id, rules.to_vec());
        self.port(guest).groups.push(id);
        id
    }

    /// Moves a guest's link to a host whose connection tracking has never seen the guest.
    pub fn migrate(&mut self, guest: usize, net: &Namespace, from: usize, to: usize) {
        let name = self.port(guest).name();
        self.hosts[from].net.ip(&format!(
            "link set {name} netns {}",
            self.hosts[to].net.path()
        ));
        self.port(guest).hosts = vec![self.hosts[to].id];
        self.port(guest).migrated = true;
        self.plug(name, to);
        self.apply();
        net.shell(&format!(
            "busybox arping -U -c1 -w1 -I eth0 {}",
            self.port(guest).assigned.unwrap()
        ));
    }

    pub fn firewall_plan(&self, host: usize) -> FirewallPlan {
        FirewallPlan {
            host: self.hosts[host].id,
            policy: self.topology.policy.clone(),
            networks: self
                .networks
                .iter()
                .filter(|_| self.backend == Backend::Bridge)
                .map(|id| (*id, None))
                .collect(),
            host_addresses: (10..)
                .take(self.hosts.len())
                .map(|last| [192, 0, 2, last].into())
                .collect(),
            router_addresses: BTreeSet::new(),
            servers: Default::default(),
            kept_from_servers: BTreeSet::new(),
            overlays: self.backend == Backend::Ovn,
            routed: BTreeSet::new(),
            saturated: BTreeSet::new(),
        }
    }

    /// Configures the hosts and waits until the configuration is in force.
    pub fn apply(&mut self) {
        for number in 0..self.hosts.len() {
            let (plan, host) = (self.firewall_plan(number), &mut self.hosts[number]);
            if !host.managed {
                continue;
            }
            host.net.enter(|| host.firewall.apply(&plan)).unwrap();
            if self.backend == Backend::Ovn {
                host.net
                    .enter(|| host.ovn.reconcile(&self.topology))
                    .unwrap();
                let taps = self
                    .links
                    .iter()
                    .filter(|(_, id)| **id == host.id)
                    .map(|(name, _)| name.clone());
                host.ovn.bridge().set_ports(&taps.collect()).unwrap();
            }
        }
        let managed = || {
            self.hosts
                .iter()
                .filter(|host| host.managed && self.backend == Backend::Ovn)
        };
        if let Some(central) = managed().find(|host| Some(host.id) == self.topology.central) {
            for host in managed() {
                for (tap, _) in self.links.iter().filter(|(_, id)| **id == host.id) {
                    passes(|| host.ovn.bridge().is_installed(tap).unwrap());
                }
            }
            central.tool("ovn-nbctl --db=unix:nb.sock --timeout=60 --wait=hv sync");
            for host in managed() {
                host.tool(
                    "ovs-appctl -t $PWD/ovs-vswitchd.$(cat vswitchd.pid).ctl revalidator/purge",
                );
            }
        }
    }
}
