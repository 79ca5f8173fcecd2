//! What `lqx` takes from its environment: the integrations' variables and the time zone.

use std::fs;
use std::process::Stdio;

use crate::backups::{PASSPHRASE, add_target};
use crate::lab::Lab;

#[track_caller]
fn run(lab: &Lab, variables: &[(&str, &str)], status: i32, line: &str) -> String {
    let variables = variables.iter().map(|it| (it.0.into(), it.1.into()));
    (lab.spawn_with(line, Stdio::null(), &Vec::from_iter(variables))).exits(status)
}

#[test]
fn a_token_in_the_environment_replaces_the_saved_login() {
    let lab = Lab::start(1);
    lab.ok("vm create web --memory 64M");
    let created = lab.json("token create ci --role viewer --renewable");
    let secret = created["secret"].as_str().unwrap();
    let (host, ca) = (lab.cluster.hosts[0].address, lab.cluster.fingerprint);
    let (host, ca) = (host.to_string(), ca.to_string());
    let (address, token) = (("LQX_ADDRESS", &*host), ("LQX_TOKEN", secret));
    let (fingerprint, unsaved) = (("LQX_FINGERPRINT", &*ca), ("LQX_CONFIG", "none.toml"));
    let saved = fs::read(&lab.cluster.lqx_config).unwrap();

    let delete = "vm delete web";
    run(&lab, &[address, token, fingerprint], 1, delete);
    assert!(run(&lab, &[address, token], 0, "whoami").contains("viewer"));
    assert!(run(&lab, &[address, token, fingerprint, unsaved], 0, "vm list").contains("web"));
    let wrong = ("LQX_FINGERPRINT", &*"0".repeat(64));
    run(&lab, &[address, token, wrong], 3, "vm list");
    let elsewhere = format!("login localhost:{}", lab.cluster.hosts[0].address.port());
    for (variables, line, expected) in [
        (&[token][..], delete, "LQX_ADDRESS"),
        (&[address, ("LQX_TOKEN", "")], delete, "LQX_TOKEN is empty"),
        (&[address, token, unsaved], delete, "LQX_FINGERPRINT"),
        (&[address, token], "whoami --appliance dev-1", "--appliance"),
        (&[address, token], "logout", "LQX_TOKEN"),
        (&[address, token, fingerprint], &elsewhere, "LQX_TOKEN"),
    ] {
        let text = run(&lab, variables, 2, line);
        assert!(text.contains(expected) && !text.contains(secret), "{text}");
    }

    let rotated = run(&lab, &[address, token], 0, "token rotate");
    assert!(rotated.contains("LQX_TOKEN"));
    assert!(fs::read(&lab.cluster.lqx_config).unwrap() == saved);
    assert_eq!(lab.names("vm list"), ["web"]);
}

#[test]
fn a_saved_token_is_sent_only_to_its_own_address() {
    let lab = Lab::start(1);
    let host = lab.cluster.hosts[0].address;
    assert!(run(&lab, &[("LQX_ADDRESS", &host.to_string())], 0, "whoami").contains("admin"));
    let other = format!("localhost:{}", host.port());
    assert!(run(&lab, &[("LQX_ADDRESS", &other)], 2, "whoami").contains("LQX_TOKEN"));
}

#[test]
fn a_new_schedule_is_in_the_local_time_zone_and_keeps_it() {
    let lab = Lab::start(1);
    add_target(&lab, PASSPHRASE, 0);
    let (tokyo, unnamed) = ([("TZ", "Asia/Tokyo")], [("TZ", "JST-9")]);
    for (noun, options) in [("schedule", "--action stop"), ("backup schedule", "")] {
        let create = |rest: &str| format!("{noun} create {options} --all {rest}");
        let created = run(&lab, &tokyo, 0, &create("a --at 20:00"));
        assert!(created.contains("Asia/Tokyo") && created.contains("T11:00:00Z"));
        let changed = run(&lab, &unnamed, 0, &format!("{noun} set a --at 21:00"));
        assert!(changed.contains("Asia/Tokyo") && changed.contains("T12:00:00Z"));

        assert!(run(&lab, &unnamed, 2, &create("b --at 20:00")).contains("--time-zone"));
        let explicit = create("b --at 20:00 --time-zone UTC");
        assert!(run(&lab, &unnamed, 0, &explicit).contains("T20:00:00Z"));
        assert!(run(&lab, &unnamed, 0, &create("c --every 4h")).contains("time zone: UTC"));
    }
    let offset = "backup schedule create d --all --at 20:00 --utc-offset -03:30";
    let created = run(&lab, &tokyo, 0, offset);
    assert!(created.contains("UTC-03:30") && created.contains("T23:30:00Z"));
}
