//! Overlays, routers and floating IPs, and the failure of OVN's services.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use api::ids::{NetworkId, RouterId};
use api::security_groups::{RuleDirection, RuleProtocol};
use hostd_network::ovn::{Gateway, Ovn, Router, provider_bridge};
use hostd_network::policy::Remote;
use hostd_testing::wait_for;

use super::lab::{Backend, Lab};
use super::namespace::passes;
use super::security_groups::rule;

#[test]
#[ignore = "needs OVN"]
fn routers_translate_addresses_and_fail_over() {
    let Some(mut lab) = Lab::new(Backend::Ovn, 3) else {
        return;
    };
    let (web, db) = (lab.add_guest(0, 0), lab.add_guest(1, 1));
    lab.apply();
    assert!(!web.tcp(&db, "10.1.0.3:80"));

    let network = NetworkId::mint();
    lab.topology.routers.push(Router {
        id: RouterId::mint(),
        networks: lab.networks.into(),
        dns_servers: vec![[192, 0, 2, 1].into()],
        gateway: Some(Gateway {
            network,
            address: "192.0.2.50/24".parse().unwrap(),
            next_hop: [192, 0, 2, 1].into(),
            hosts: lab.hosts.iter().rev().map(|host| host.id).collect(),
            floating_ips: [([192, 0, 2, 51].into(), [10, 0, 0, 2].into())].into(),
        }),
    });
    lab.apply();
    for host in &lab.hosts {
        host.net.ip(&format!(
            "link set {} up master lan",
            provider_bridge(network)
        ));
    }
    // The hosts agree on the active gateway once all BFD sessions are up.
    let sessions = "ovs-vsctl --db=unix:ovs.sock --columns=name find Interface bfd_status:state=up";
    passes(|| {
        lab.hosts
            .iter()
            .all(|host| host.tool(sessions).matches("ovn").count() == 2)
    });
    lab.apply();
    let script = lab.hosts[0].dir.path().join("dhcp");
    std::fs::write(&script, "#!/bin/sh\necho $ip $router $mtu $dns\n").unwrap();
    let lease = db.run(&format!(
        "chmod +x {0}; busybox udhcpc -nqf -i eth0 -O mtu -s {0}",
        script.display()
    ));
    assert!(
        lease.contains("10.1.0.3 10.1.0.1 1442 192.0.2.1"),
        "{lease}"
    );
    assert_eq!(
        wait_for(|| web.connect(&db, "10.1.0.3:80")).source(),
        "10.0.0.2"
    );
    for (guest, source) in [(&db, "192.0.2.50"), (&web, "192.0.2.51")] {
        let connection = wait_for(|| guest.connect(&lab.outside, "192.0.2.1:80"));
        connection.check();
        assert_eq!(connection.source(), source);
    }
    assert!(!lab.outside.tcp(&db, "192.0.2.50:80"));

    let floating = wait_for(|| lab.outside.connect(&web, "192.0.2.51:80"));
    lab.migrate(0, &web, 0, 1);
    floating.check();

    // Nothing is reconfigured: BFD moves the gateway.
    lab.outside.ip("link set host2 down");
    let failed = Instant::now();
    passes(|| lab.outside.tcp(&web, "192.0.2.51:80"));
    passes(|| db.tcp(&lab.outside, "192.0.2.1:80"));
    println!("gateway failover took {:.1?}", failed.elapsed());
}

#[test]
#[ignore = "needs OVN"]
fn traffic_continues_while_services_are_replaced() {
    let Some(mut lab) = Lab::new(Backend::Ovn, 3) else {
        return;
    };
    let [server, client, orphan] = [1, 2, 0].map(|host| lab.add_guest(host, 0));
    let allow = |port| {
        [rule(
            RuleDirection::Ingress,
            RuleProtocol::Tcp,
            (port, port),
            Remote::Any,
        )]
    };
    lab.group(0, &allow(80));
    lab.apply();
    let connections =
        [&client, &orphan].map(|guest| wait_for(|| guest.connect(&server, "10.0.0.2:80")));

    // A new daemon process adopts the services.
    let host = &mut lab.hosts[0];
    let processes = host.tool("cat *.pid");
    host.ovn = Ovn::new(host.dir.path().join("ovn"), host.id, lab.datapath);
    lab.apply();
    assert_eq!(lab.hosts[0].tool("cat *.pid"), processes);

    // The central host loses its daemon and central services, and another host rebuilds them.
    let done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let (began, mut longest) = (Instant::now(), Duration::ZERO);
            while !done.load(Ordering::Relaxed) && began.elapsed().as_secs() < 120 {
                let started = Instant::now();
                connections.iter().for_each(|connection| connection.check());
                longest = longest.max(started.elapsed());
                std::thread::sleep(Duration::from_millis(10));
            }
            println!("longest exchange during the takeover: {longest:.0?}");
        });
        lab.hosts[0].tool("kill -9 $(cat nb.pid sb.pid northd.pid)");
        lab.hosts[0].managed = false;
        lab.topology.candidate = Some(lab.hosts[2].id);
        lab.group(0, &allow(81));
        lab.apply();
        assert!(!client.tcp(&server, "10.0.0.2:81"));
        lab.topology.central = lab.topology.candidate;
        lab.apply();
        passes(|| client.tcp(&server, "10.0.0.2:81"));
        passes(|| orphan.tcp(&server, "10.0.0.2:81"));
        done.store(true, Ordering::Relaxed);
    });

    // Crashed services are restarted, and lost databases are rebuilt.
    lab.hosts[2].tool(
        "kill -9 $(cat nb.pid sb.pid northd.pid controller.pid ovs.pid); rm nb.db sb.db; sleep 1",
    );
    lab.group(0, &allow(82));
    lab.apply();
    passes(|| client.tcp(&server, "10.0.0.2:82"));
    connections[0].check();

    // The southbound database serves only the cluster's hosts.
    let query = "ovsdb-client --timeout=10 -p key.pem -c cert.pem -C trusted.pem list-dbs ssl:192.0.2.12:6642 || true";
    assert!(lab.hosts[0].tool(query).contains("OVN_Southbound"));
    lab.topology.chassis.remove(0);
    lab.apply();
    assert!(lab.hosts[1].tool(query).contains("OVN_Southbound"));
    assert_eq!(lab.hosts[0].tool(query), "");
}
