//! One suite for both implementations of security groups and anti-spoofing.

use api::security_groups::RuleDirection::{self, Egress, Ingress};
use api::security_groups::RuleProtocol::{self, Any, Icmp, Tcp, Udp};
use hostd_network::firewall::Firewall;
use hostd_network::policy::{Remote, Rule};
use hostd_testing::wait_for;

use super::lab::{Backend, Lab};
use super::namespace::passes;

pub fn rule(
    direction: RuleDirection,
    protocol: RuleProtocol,
    ports: impl Into<Option<(u16, u16)>>,
    remote: Remote,
) -> Rule {
    Rule {
        direction,
        protocol,
        ports: ports.into(),
        remote,
    }
}

pub fn prefix(text: &str) -> Remote {
    Remote::Prefix(text.parse().unwrap())
}

fn rules(backend: Backend) {
    let Some(mut lab) = Lab::new(backend, 2) else {
        return;
    };
    let [server, member, other] = [0, 1, 0].map(|host| lab.add_guest(host, 0));
    let clients = lab.group(1, &[rule(Egress, Any, None, Remote::Any)]);
    let servers = lab.group(
        0,
        &[
            rule(Ingress, Tcp, (22, 22), Remote::Any),
            rule(Ingress, Tcp, (8000, 8005), Remote::Any),
            rule(Ingress, Tcp, (8003, 8010), Remote::Any),
            rule(Ingress, Tcp, (5432, 5432), Remote::Group(clients)),
            rule(Ingress, Udp, (53, 53), prefix("10.0.0.4/30")),
            rule(Ingress, Tcp, (443, 443), prefix("fd00::4/126")),
            rule(Ingress, Icmp, None, Remote::Group(clients)),
        ],
    );
    lab.group(0, &[rule(Egress, Tcp, (25, 25), prefix("0.0.0.0/0"))]);
    lab.apply();

    for ip in ["10.0.0.2", "[fd00::2]"] {
        passes(|| other.tcp(&server, &format!("{ip}:8000")));
        passes(|| other.tcp(&server, &format!("{ip}:8010")));
        assert!(!other.tcp(&server, &format!("{ip}:8011")));
        passes(|| member.tcp(&server, &format!("{ip}:5432")));
        assert!(!other.tcp(&server, &format!("{ip}:5432")));
        passes(|| member.ping(ip.trim_matches(['[', ']'])));
        assert!(!other.ping(ip.trim_matches(['[', ']'])));
    }
    passes(|| other.udp("0.0.0.0:0", &server, "10.0.0.2:53"));
    assert!(!member.udp("0.0.0.0:0", &server, "10.0.0.2:53"));
    assert!(!other.tcp(&server, "10.0.0.2:53"));
    passes(|| other.tcp(&server, "[fd00::2]:443"));
    assert!(!member.tcp(&server, "[fd00::2]:443"));
    assert!(!other.tcp(&server, "10.0.0.2:443"));
    let outbound = wait_for(|| server.connect(&other, "10.0.0.4:25"));
    assert!(!server.tcp(&other, "10.0.0.4:26"));
    assert!(!server.tcp(&other, "[fd00::4]:25"));
    assert!(
        !server.tcp(&member, "10.0.0.3:25"),
        "the receiver's rules also apply"
    );
    assert!(!other.udp("0.0.0.0:25", &server, "10.0.0.2:5000"));

    // A replacement stops the connections of the removed rule, and no others.
    let removed = wait_for(|| other.connect(&server, "10.0.0.2:22"));
    let inbound = wait_for(|| other.connect(&server, "10.0.0.2:8000"));
    removed.check();
    lab.topology
        .policy
        .groups
        .get_mut(&servers)
        .unwrap()
        .remove(0);
    lab.apply();
    assert!(removed.is_blocked());
    inbound.check();

    for (from, to) in [(0, 1), (1, 0)] {
        lab.migrate(0, &server, from, to);
        inbound.check();
        outbound.check();
        wait_for(|| member.connect(&server, "10.0.0.2:5432")).check();
        assert!(!other.tcp(&server, "10.0.0.2:22"));
        assert!(!server.tcp(&other, "10.0.0.4:26"));
    }
}

fn anti_spoofing(backend: Backend) {
    let Some(mut lab) = Lab::new(backend, 1) else {
        return;
    };
    let [sender, receiver] = [0, 0].map(|host| lab.add_guest(host, 0));
    // The forged addresses, 10.0.0.4 and fd00::4, belong to this port.
    lab.add_port(0, 0);
    sender.ip("addr add 10.0.0.4/32 dev eth0; addr add fd00::4/128 dev eth0 nodad preferred_lft 0; addr add 10.0.0.99/32 dev eth0");
    let set_mac = |last: &str| {
        let neighbor = "lladdr 02:00:00:00:00:03 dev eth0";
        sender.ip(&format!("link set eth0 address 02:00:00:00:00:{last}; neigh replace 10.0.0.3 {neighbor}; neigh replace fd00::3 {neighbor}"));
    };
    set_mac("02");
    let send = |source, to| sender.udp(source, &receiver, to);
    let learned = |address| {
        receiver
            .run(&format!("ip neigh show {address}"))
            .contains("02:00:00:00:00:02")
    };
    let forgeries: [(&str, &dyn Fn() -> bool); 6] = [
        ("IPv4", &|| send("10.0.0.4:0", "10.0.0.3:9")),
        ("IPv6", &|| send("[fd00::4]:0", "[fd00::3]:9")),
        ("DHCP", &|| send("10.0.0.2:67", "10.0.0.3:68")),
        ("DHCPv6", &|| send("[fd00::2]:547", "[fd00::3]:546")),
        ("ARP", &|| {
            receiver.ip("neigh replace 10.0.0.4 lladdr 02:00:00:00:00:04 nud stale dev eth0");
            sender.shell("busybox arping -A -c1 -w1 -I eth0 10.0.0.4");
            learned("10.0.0.4")
        }),
        ("MAC", &|| {
            set_mac("77");
            let arrived = send("10.0.0.2:0", "10.0.0.3:9");
            set_mac("02");
            arrived
        }),
    ];
    lab.apply();
    passes(|| send("10.0.0.2:0", "10.0.0.3:9") && send("[fd00::2]:0", "[fd00::3]:9"));
    assert!(!send("10.0.0.99:0", "10.0.0.3:9"));
    for (kind, arrives) in forgeries {
        assert!(!arrives(), "forged {kind}");
    }

    // A bridged guest may choose a free address. On an overlay, the address must be declared.
    lab.port(0).declared =
        Vec::from_iter((backend == Backend::Ovn).then(|| "10.0.0.96/28".parse().unwrap()));
    lab.apply();
    passes(|| send("10.0.0.99:0", "10.0.0.3:9"));
    for (kind, arrives) in forgeries {
        assert!(!arrives(), "forged {kind}");
    }

    lab.port(0).anti_spoofing = false;
    lab.apply();
    for (kind, arrives) in forgeries {
        println!("{kind} without anti-spoofing");
        passes(arrives);
    }
}

#[test]
fn rules_on_bridges() {
    rules(Backend::Bridge);
}

#[test]
#[ignore = "needs OVN"]
fn rules_on_ovn() {
    rules(Backend::Ovn);
}

#[test]
fn anti_spoofing_on_bridges() {
    anti_spoofing(Backend::Bridge);
}

#[test]
#[ignore = "needs OVN"]
fn anti_spoofing_on_ovn() {
    anti_spoofing(Backend::Ovn);
}

#[test]
fn isolated_guests_reach_only_dhcp_dns_and_icmp_on_the_host() {
    let Some(mut lab) = Lab::new(Backend::Bridge, 1) else {
        return;
    };
    let guest = lab.add_guest(0, 0);
    lab.group(
        0,
        &[
            rule(Egress, Any, None, Remote::Any),
            rule(Ingress, Tcp, (80, 80), Remote::Any),
        ],
    );
    let (bridge, tap) = (
        hostd_network::bridge::bridge_name(lab.networks[0]),
        lab.port(0).name(),
    );
    let mut plan = lab.firewall_plan(0);
    plan.networks
        .insert(lab.networks[0], Some([10, 0, 0, 1].into()));
    let host = &mut lab.hosts[0];
    host.net.ip(&format!("link add {bridge} up type bridge; link set {tap} mtu 1442 master {bridge}; addr add 10.0.0.1/16 dev {bridge}; addr add fd00::1/64 dev {bridge} nodad"));
    let services = [
        "10.0.0.1:443",
        "10.0.0.1:7443",
        "192.0.2.10:443",
        "[fd00::1]:443",
    ];
    for service in services {
        passes(|| guest.tcp(&host.net, service));
    }
    host.net.enter(|| host.firewall.apply(&plan)).unwrap();
    for service in services {
        assert!(!guest.tcp(&host.net, service), "{service}");
    }
    assert!(!guest.udp("0.0.0.0:0", &host.net, "10.0.0.1:6081"));
    passes(|| guest.udp("0.0.0.0:68", &host.net, "10.0.0.1:67"));
    passes(|| guest.tcp(&host.net, "10.0.0.1:53"));
    passes(|| guest.ping("-s 8000 10.0.0.1"));
    wait_for(|| host.net.connect(&guest, "10.0.0.2:80")).check();
    assert!(!host.net.tcp(&guest, "10.0.0.2:81"));
    passes(|| lab.outside.tcp(&host.net, "192.0.2.10:443"));
}

#[test]
fn vlan_tags_do_not_hide_forged_addresses() {
    let Some(mut lab) = Lab::new(Backend::Bridge, 1) else {
        return;
    };
    let [sender, receiver] = [0, 0].map(|host| lab.add_guest(host, 0));
    lab.add_port(0, 0);
    lab.port(0).declared.clear();
    // A receiver treats VLAN 0 as untagged.
    sender.ip("link add link eth0 name once up type vlan id 0; link add link once name twice up type vlan id 0; addr add 10.0.0.4/32 dev eth0");
    let poisons = |link| {
        receiver.ip("neigh replace 10.0.0.4 lladdr 02:00:00:00:00:04 nud stale dev eth0");
        sender.shell(&format!("busybox arping -A -c1 -w1 -I {link} 10.0.0.4"));
        receiver
            .run("ip neigh show 10.0.0.4")
            .contains("02:00:00:00:00:02")
    };
    passes(|| poisons("once") && poisons("twice"));
    lab.apply();
    assert!(!poisons("once") && !poisons("twice"));
}

#[test]
fn a_change_loads_only_its_chains_and_equals_a_replacement() {
    let Some(mut lab) = Lab::new(Backend::Bridge, 1) else {
        return;
    };
    let untouched = format!("chain from_{}", lab.add_port(0, 0).name());
    lab.apply();
    let rules = |lab: &Lab| {
        let text = lab.hosts[0].net.run("nft list ruleset");
        let lines = text.lines().filter(|it| it.starts_with('\t'));
        let text = String::from_iter(lines.map(|it| format!("{it}\n")));
        let mut objects = Vec::from_iter(text.split("\n\t}\n").map(str::to_owned));
        objects.sort();
        objects
    };
    let changes: [fn(&mut Lab); 4] = [
        |lab| drop([lab.add_port(0, 0), lab.add_port(0, 1)]),
        |lab| {
            let peers = Remote::Group(lab.group(2, &[]));
            lab.group(1, &[rule(Ingress, Tcp, (22, 22), peers)]);
        },
        |lab| lab.topology.policy.ports.truncate(1),
        |lab| lab.topology.policy.ports.clear(),
    ];
    for change in changes {
        change(&mut lab);
        lab.apply();
        let (updated, dir) = (rules(&lab), lab.hosts[0].dir.path().to_owned());
        let script = std::fs::read_to_string(dir.join("security.nft")).unwrap();
        assert!(
            !script.contains(&untouched) && !script.contains("delete table"),
            "{script}"
        );
        lab.hosts[0].firewall = Firewall::new(dir);
        lab.apply();
        assert_eq!(updated, rules(&lab));
    }

    lab.add_port(0, 0);
    lab.apply();
    lab.hosts[0].net.run("nft flush ruleset");
    lab.add_port(0, 0);
    lab.apply();
    assert!(rules(&lab).iter().any(|it| it.contains(&untouched)));
}

#[test]
fn a_nic_that_moves_to_an_overlay_is_not_exposed_on_its_bridge() {
    let Some(mut lab) = Lab::new(Backend::Bridge, 1) else {
        return;
    };
    let [server, other] = [0, 0].map(|host| lab.add_guest(host, 0));
    lab.group(0, &[rule(Ingress, Tcp, (22, 22), Remote::Any)]);
    lab.apply();
    passes(|| other.tcp(&server, "10.0.0.2:22"));
    // The plan has only the networks on bridges. The tap has not left its bridge yet.
    lab.port(0).network = api::ids::NetworkId::mint();
    lab.apply();
    assert!(!other.tcp(&server, "10.0.0.2:23"));
    assert!(!server.tcp(&other, "10.0.0.3:23"));
}
