//! Files and values as people and other programs write them.

use std::fs;

use hostd_dev::DevHost;
use hostd_testing::eventually;
use serde_json::json;

use crate::lab::Lab;

const KEY: &str =
    "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIAcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcH";

fn with_networks() -> Lab {
    let lab = Lab::start(1);
    lab.ok("network create front --subnet 10.61.0.0/255.255.255.0");
    lab.ok("network create back --subnet 10.62.0.0/24");
    lab
}

#[test]
fn identifiers_and_port_lists_are_stored_in_canonical_form() {
    let lab = with_networks();
    let uuid = "56 4d 01 02 03 04 05 06-07 08 09 0a 0b 0c 0d 0e";
    let vm = lab.json(&format!(
        "vm create a --network front,00-15-5D-00-00-07 --uuid '{uuid}'"
    ));
    assert_eq!(vm["nics"][0]["mac"], "00:15:5d:00:00:07");
    assert_eq!(vm["uuid"], "564d0102-0304-0506-0708-090a0b0c0d0e");
    lab.ok("vm nic remove a 0015.5d00.0007");
    let group =
        lab.json("security-group create web --rule ingress,TCP,ports=80,8000:8080,cidr=10.0.0.0/8");
    let rule = |ports| json!({"direction": "ingress", "protocol": "tcp", "ports": ports, "cidr": "10.0.0.0/8"});
    assert_eq!(
        group["rules"].as_array().unwrap()[..2],
        [rule("80"), rule("8000-8080")]
    );
}

#[test]
fn gateways_go_to_the_address_that_they_fit() {
    let lab = with_networks();
    let interfaces = |line: &str| lab.json(line)["cloud_init"]["interfaces"].clone();
    let dual = "--network front --network back --ip 2001:db8::8/64,10.61.0.8/24 \
                --ip 10.62.0.8/255.255.255.0 --gateway 10.62.0.1,fe80::1";
    let first = json!({"address": "10.61.0.8/24", "ipv6_address": "2001:db8::8/64", "ipv6_gateway": "fe80::1"});
    let expected = json!([first, {"address": "10.62.0.8/24", "gateway": "10.62.0.1"}]);
    assert_eq!(interfaces(&format!("vm create dual {dual}")), expected);
    let moved = interfaces("vm cloud-init set dual --gateway 10.61.0.1");
    assert_eq!(moved[0]["gateway"], "10.61.0.1");
    assert_eq!(
        (&moved[0]["ipv6_gateway"], moved[1].get("gateway")),
        (&json!("fe80::1"), None)
    );

    let create = |address: &str| format!("vm create b --network front --ip {address}");
    lab.prints(1, &create("dhcp,2001:db8::8/64"), "already has the address");
    lab.prints(2, &create("10.61.0.9/24,10.61.0.10/24"), "repeat --ip");
    lab.prints(
        1,
        &create("203.0.113.7/24 --gateway 198.51.100.1"),
        "cannot be the gateway",
    );
    let routed = interfaces(&create("203.0.113.7/32 --gateway 198.51.100.1"));
    assert_eq!(routed[0]["gateway"], "198.51.100.1");
}

#[test]
fn keys_are_split_and_unusable_user_data_changes_nothing() {
    let lab = Lab::start(1);
    let utf16 = format!("\u{feff}  - {KEY} ann{KEY} bo\r\n");
    let utf16 = Vec::from_iter(utf16.encode_utf16().flat_map(u16::to_le_bytes));
    fs::write(lab.file("keys"), utf16).unwrap();
    fs::write(lab.file("good"), "#cloud-config\rpackages:\r  - nginx\r").unwrap();
    fs::write(lab.file("tab"), "#cloud-config\npackages:\n\t- nginx\n").unwrap();
    fs::write(lab.file("empty"), "\u{feff}\r\n").unwrap();
    lab.prints(1, "vm create a --user-data tab", "line 3 is not valid YAML");
    let created = lab.json("vm create a --ssh-key keys --user-data good")["cloud_init"].clone();
    assert_eq!(
        created["ssh_keys"],
        json!([format!("{KEY} ann"), format!("{KEY} bo")])
    );
    lab.prints(1, "vm cloud-init set a --user-data tab", "tabs");
    lab.prints(
        2,
        "vm cloud-init set a --user-data empty",
        "the file is empty",
    );
    assert_eq!(lab.json("vm cloud-init show a"), created);
}

#[test]
fn a_schedule_has_either_a_time_zone_or_an_offset() {
    let lab = Lab::start(1);
    crate::backups::add_target(&lab, crate::backups::PASSPHRASE, 0);
    let create = "backup schedule create nightly --tags prod --at 02:00 --time-zone";
    lab.prints(1, &format!("{create} Berlin"), "unknown time zone");
    let minute_of_day =
        |line: &str| lab.json(line)["next_run_at"].as_u64().unwrap() / 60_000 % 1440;
    assert_eq!(
        minute_of_day(&format!("{create} Asia/Kolkata")),
        20 * 60 + 30
    );
    assert_eq!(minute_of_day("backup schedule set nightly --at 06:00"), 30);
    lab.prints(0, "backup schedule list", "06:00 Asia/Kolkata");
    assert_eq!(
        minute_of_day("backup schedule set nightly --utc-offset +01:00"),
        5 * 60
    );
    assert_eq!(
        minute_of_day("backup schedule set nightly --time-zone UTC"),
        6 * 60
    );
}

#[test]
fn a_join_fails_with_the_cause_if_the_cluster_refuses_it() {
    let lab = Lab::start(1);
    let root = lab.file("cluster");
    let new = lab
        .runtime
        .block_on(DevHost::start(&root, "new", None))
        .unwrap();
    let mut setup_token = None;
    assert!(eventually(|| {
        setup_token = lab.runtime.block_on(new.setup_token()).ok().flatten();
        setup_token.is_some()
    }));
    let join = format!(
        "host join {} --machine-fingerprint {} --setup-token {} --cluster {} --fingerprint",
        new.address,
        new.fingerprint,
        setup_token.unwrap().0,
        lab.cluster.hosts[0].address
    );
    lab.prints(1, &format!("{join} {}", new.fingerprint), "fingerprint");
    let join = format!("{join} {} --token", lab.cluster.fingerprint);
    lab.prints(1, &format!("{join} lqx_wrong"), "the join token is invalid");
    let token = lab.json("host token create")["secret"].clone();
    lab.prints(0, &format!("{join} {token}"), "is joining");
    assert_eq!(lab.names("host list"), ["dev-1", "new"]);
}
