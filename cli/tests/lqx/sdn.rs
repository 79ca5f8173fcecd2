//! Security groups, routers and floating IPs. The daemon is real; the network is simulated.

use serde_json::json;

use crate::backups::{PASSPHRASE, add_target};
use crate::lab::Lab;

#[test]
fn security_groups_are_validated_and_assigned() {
    let lab = Lab::start(1);
    lab.ok("network create lab --subnet 10.77.0.0/24");
    lab.ok("security-group create web --rule ingress,tcp,ports=443 --rule ingress,group=web");
    lab.ok("security-group create db --rule ingress,tcp,ports=5432,group=web --no-default-egress");
    lab.prints(0, "security-group show web", "egress,any");
    lab.prints(
        0,
        "security-group show db",
        "ingress,tcp,ports=5432,group=web",
    );
    let before = lab.json("security-group list");
    for (status, rule, cause) in [
        (1, "ingress,tcp,ports=90-80", "rule 4: invalid port range"),
        (1, "ingress,udp,ports=65536", "invalid port range"),
        (1, "ingress,icmp,ports=1", "only TCP and UDP"),
        (1, "ingress,cidr=10.0.0.1/8", "host bits"),
        (1, "ingress,cidr=example", "not an IP address"),
        (1, "ingress,cidr=::/0,group=db", "mutually exclusive"),
        (1, "ingress,group=nope", "no security group"),
        (2, "ingress,tcp,ports=1,ports=2", "repeated"),
        (2, "sideways", "starts with"),
    ] {
        lab.prints(
            status,
            &format!("security-group set web --add-rule {rule}"),
            cause,
        );
    }
    lab.prints(1, "security-group set web --name db", "already exists");
    lab.prints(1, "security-group delete web", "rule of `db`");
    assert_eq!(lab.json("security-group list"), before);
    lab.ok("security-group set db --remove-rule 1");

    lab.ok("vm create a --disk-size 1M --network lab,group=web,address=10.77.0.9");
    lab.ok("vm clone a b");
    let web = &lab.json("security-group show web")["id"];
    assert_eq!(
        lab.json("vm nic security b"),
        json!({"anti_spoofing": true, "groups": [web], "addresses": []})
    );
    lab.prints(1, "security-group delete web", "VM `a`");
    lab.prints(2, "vm nic security a 02:00:00:00:00:99", "no NIC");
    assert_eq!(
        lab.json("vm nic security a --no-groups --anti-spoofing off"),
        json!({"anti_spoofing": false, "groups": [], "addresses": ["10.77.0.9/32"]})
    );
    lab.ok("vm nic security b --group db");
    lab.ok("security-group delete web");
}

#[test]
fn ovn_addresses_routers_and_floating_ips_stay_consistent() {
    let lab = Lab::start(1);
    lab.ok("network create lan --uplink eth0");
    lab.ok("network create app --subnet 10.1.0.0/29 --overlay");
    lab.ok("vm create a --disk-size 1M --network app,02:00:00:00:00:01,address=10.1.0.3");
    lab.ok(&format!(
        "vm create b --disk-size 1M{}",
        " --network app".repeat(4)
    ));
    let nics = lab.json("vm nic list b");
    assert_eq!(
        [&nics[0]["address"], &nics[1]["address"]],
        ["10.1.0.2", "10.1.0.4"]
    );
    lab.prints(1, "vm nic add b app", "no free address");

    let external = "--external lan --address 198.51.100.50/24 --next-hop";
    lab.ok(&format!(
        "router create edge --network app {external} 198.51.100.1"
    ));
    lab.ok("floating-ip create 198.51.100.51 --router edge --vm a");
    let outside = "--disk-size 1M --network lan --ip 198.51.100";
    lab.ok(&format!("vm create c {outside}.60/24"));
    let before = lab.json("router list");
    for (line, cause) in [
        ("floating-ip create 198.51.100.60 --router edge", "VM `c`"),
        (
            "router create r --external lan --address 198.51.100.60/24 --next-hop 198.51.100.1",
            "VM `c`",
        ),
        ("cluster address 198.51.100.60", "VM `c`"),
        ("cluster address 198.51.100.51", "floating IP"),
        (&format!("vm create d {outside}.51/24"), "floating IP"),
        (&format!("vm create e {outside}.50/24"), "router `edge`"),
        ("router create r --network lan", "not an overlay"),
        ("router create r --network app", "router `edge`"),
        (
            &format!("router create r {external} 198.51.100.1"),
            "used by router",
        ),
        (
            &format!("router set edge {external} 10.9.9.9"),
            "not a host address",
        ),
        ("router set edge --no-external", "floating IP"),
        ("router set edge --remove-network app", "floating IP"),
        (
            "network create n --subnet 10.2.0.0/24 --overlay --mtu 1500",
            "MTU 1558",
        ),
        ("router delete edge", "floating IP"),
        ("network delete lan", "router `edge`"),
        (
            "network create n --subnet 198.51.100.0/25 --overlay",
            "overlaps",
        ),
        ("floating-ip create 198.51.100.1 --router edge", "used by"),
        (
            "floating-ip create 198.51.100.255 --router edge",
            "not a host address",
        ),
        (
            "floating-ip create 198.51.100.52 --router edge --vm a",
            "already has",
        ),
    ] {
        lab.prints(1, line, cause);
    }
    assert_eq!(lab.json("router list"), before);

    // The next user of the overlay address must not inherit the floating IP.
    lab.ok("vm nic remove a 02:00:00:00:00:01");
    lab.ok("vm nic add a app");
    lab.prints(0, "vm nic list a", "10.1.0.3");
    assert!(lab.json("floating-ip show 198.51.100.51")["vm"].is_null());
    lab.ok("floating-ip assign 198.51.100.51 a");
    lab.ok("floating-ip delete 198.51.100.51");
    lab.ok("router delete edge");
}

#[test]
fn addresses_return_with_restored_vms_in_any_order() {
    let lab = Lab::start(1);
    add_target(&lab, PASSPHRASE, 0);
    lab.ok("network create app --subnet 10.1.0.0/24 --overlay");
    let address = |vm: &str| lab.json(&format!("vm nic list {vm}"))[0]["address"].clone();
    lab.ok("vm create web --disk-size 1M --network app,address=10.1.0.2");
    lab.ok("vm create db --disk-size 1M --network app");
    let [web, db] = ["web", "db"].map(|vm| {
        let backup = lab.json(&format!("backup create {vm}"));
        lab.ok(&format!("vm delete {vm} --volumes --purge"));
        let id = backup["id"].as_str().unwrap();
        format!("backup restore {id} --name {vm} --keep-identity")
    });
    lab.ok("vm create new --network app");
    lab.ok(&db);
    lab.ok(&web);
    assert_eq!(
        ["web", "db", "new"].map(address),
        ["10.1.0.2", "10.1.0.3", "10.1.0.4"]
    );

    lab.ok("vm delete db --volumes --purge");
    lab.ok("vm cloud-init set new --ip 10.1.0.3/24");
    let conflict = "VM `new` already has the address 10.1.0.3";
    lab.prints(1, &db, conflict);
    lab.prints(0, &format!("{db} --map app=app"), conflict);
    assert_eq!(["new", "db"].map(address), ["10.1.0.3", "10.1.0.254"]);
}
