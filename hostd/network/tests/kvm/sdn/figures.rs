//! Measurements of rule changes and of filtered throughput.

use std::io::{Read, Write};
use std::time::{Duration, Instant};

use api::security_groups::RuleDirection::Ingress;
use api::security_groups::RuleProtocol::Tcp;
use hostd_network::policy::Remote;
use hostd_testing::wait_for;

use super::lab::{Backend, Lab};
use super::namespace::{Connection, passes};
use super::security_groups::{prefix, rule};

fn rule_change(backend: Backend) {
    let Some(mut lab) = Lab::new(backend, 1) else {
        return;
    };
    let [server, client] = [0, 0].map(|host| lab.add_guest(host, 0));
    let group = lab.group(0, &[]);
    for number in 2..=1000 {
        lab.add_port(0, 0);
        lab.port(number).groups.push(group);
    }
    lab.apply();
    for port in 80..83 {
        let address = format!("10.0.0.2:{port}");
        assert!(!client.tcp(&server, &address));
        lab.topology
            .policy
            .groups
            .insert(group, vec![rule(Ingress, Tcp, (port, port), Remote::Any)]);
        let started = Instant::now();
        lab.apply();
        passes(|| client.tcp(&server, &address));
        println!("rule change on 1,000 ports: {:.0?}", started.elapsed());
    }
}

#[test]
#[ignore = "a measurement"]
fn figures_of_a_rule_change_on_bridges() {
    rule_change(Backend::Bridge);
}

#[test]
#[ignore = "a measurement"]
fn figures_of_a_rule_change_on_ovn() {
    rule_change(Backend::Ovn);
}

fn megabits_per_second(mut connection: Connection) -> u64 {
    let (started, mut block, mut bits) = (Instant::now(), vec![0; 60_000], 0);
    connection.client.set_nodelay(true).unwrap();
    while started.elapsed() < Duration::from_secs(1) {
        connection.client.write_all(&block).unwrap();
        connection.server.read_exact(&mut block).unwrap();
        bits += 8 * block.len() as u64;
    }
    bits / started.elapsed().as_micros() as u64
}

#[test]
#[ignore = "a measurement"]
fn figures_of_throughput_with_100_rules() {
    let Some(mut lab) = Lab::new(Backend::Bridge, 1) else {
        return;
    };
    let [server, client] = [0, 0].map(|host| lab.add_guest(host, 0));
    // Only the last rule matches.
    let prefixes = (1..100)
        .map(|third| format!("9.0.{third}.0/24"))
        .chain(["10.0.0.0/24".to_owned()]);
    let rules: Vec<_> = prefixes
        .map(|text| rule(Ingress, Tcp, (80, 80), prefix(&text)))
        .collect();
    let group = lab.group(0, &rules);
    let mut rates = [Vec::new(), Vec::new()];
    for filtered in [false, true].repeat(5) {
        lab.port(0).groups = Vec::from_iter(filtered.then_some(group));
        lab.apply();
        assert!(!(filtered && client.tcp(&server, "10.0.0.2:81")));
        rates[usize::from(filtered)].push(megabits_per_second(wait_for(|| {
            client.connect(&server, "10.0.0.2:80")
        })));
    }
    println!(
        "Mbit/s without rules: {:?}; with 100 rules: {:?}",
        rates[0], rates[1]
    );
}
