//! Replication and recovery between two development clusters. Only the tests in this file and in
//! `definitions` are in the short tier.

mod definitions;
mod encryption;
mod figures;
mod fixture;
mod guest;
mod link;
mod manual;
mod outages;
mod recovery;
mod replication;

use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use api::client::Client;
use api::recovery_plans::RecoveryPhase;
use api::sites::ReplicaRole;
use api::vms::VmPhase;

use self::fixture::{Site, Sites, pair, traffic, wait, wait_for};
use crate::backups::{PASSPHRASE, add_target, files_below};

const MIB: usize = 1 << 20;

/// One `Guest::change` is 2 of a VM's 16 MiB. The traffic includes TLS and the status requests.
#[track_caller]
fn assert_one_change(bytes: usize) {
    assert!(
        (2 * MIB..4 * MIB).contains(&bytes),
        "{bytes} bytes were sent"
    );
}

#[test]
fn three_commands_lead_from_two_clusters_to_a_tested_plan() {
    let Sites { main, dr } = &Sites::start(1, 1);
    for site in [main, dr] {
        site.ok("network create lan --subnet 10.77.0.0/24");
    }
    let contents = main.create_vm("web", "", "--tag prod --network lan");
    main.ok("vm create untagged --memory 64M");

    let printed = dr.ok("site pair main");
    let code = printed
        .split_whitespace()
        .find(|it| it.starts_with("lqxsite1-"));
    let command = format!("site pair dr --code {} --tag prod", code.unwrap());
    // A mistake does not use up the code.
    for mistake in ["--rpo 4m", "--keep 0"] {
        main.spawn(&format!("{command} {mistake}")).exits(2);
    }
    main.ok(&command);
    let mut test = dr.spawn("recovery test main");

    wait("the test VM", || {
        dr.vm("web-test").is_some() || test.child.try_wait().unwrap().is_some()
    });
    assert!(dr.vm("web-test").is_some(), "{}", test.text());
    let copy = dr.guest("web-test");
    copy.assert_holds(&contents);
    let network = dr.json(&format!("network show {}", copy.vm.nics[0].network));
    assert_ne!(network["name"], "lan");
    assert!(network["kind"]["isolated"].is_object(), "{network}");
    assert_ne!(network["options"]["nat"], true);
    copy.start_agent();
    assert!(test.exits(0).contains("web"));

    let report = dr.plan().unwrap().test.unwrap();
    assert_eq!(report.vms[0].phase, RecoveryPhase::Up);
    assert!(report.vms[0].running_at.unwrap() <= report.vms[0].agent_at.unwrap());
    dr.wait_for_standby("web");
    assert_eq!(dr.inventory().map(|names| names.len()), [1, 2, 1]);
    let taken_at = dr.points("web")[0].taken_at;
    for site in [main, dr] {
        assert_eq!(site.names("site status"), ["web"]);
        let replica = site.replica("web").unwrap();
        assert_eq!(replica.point_at, Some(taken_at));
        assert!(replica.lag_seconds.is_some() && !replica.rpo_missed);
        site.prints(0, "metrics", "lqx_replication_lag_seconds{");
        assert!(site.names("backup target list").is_empty());
    }
}

#[test]
fn a_planned_failover_and_its_failback_lose_nothing_and_send_only_changes() {
    let Sites { main, dr } = &Sites::protecting_web();
    let original = main.guest("web").vm;
    main.ignore_shutdowns(true);
    let (last, bytes) = traffic(main, dr, || {
        dr.prints(1, "recovery failover main --yes", "the other site answers");
        dr.begin_recovery("failover main --planned --yes");
        let last = main.guest_in("web", VmPhase::Stopping).change(0);
        assert_eq!(dr.launches(), 0);
        main.ok("vm power-off web");
        assert_eq!(dr.wait_for_failover().error, None);
        last
    });
    assert_one_change(bytes);
    dr.guest("web").assert_holds(&last);
    assert_eq!(dr.guest("web").vm.uuid, original.uuid);
    main.wait_for_role("web", ReplicaRole::FailedOver);
    main.spawn("vm start web").exits(1);

    let at_dr = dr.guest("web").change(2);
    let (_, bytes) = traffic(main, dr, || {
        dr.ok("site reprotect main");
        main.recovery("failback dr --yes")
    });
    assert_one_change(bytes);
    main.guest("web").assert_holds(&at_dr);
    assert_eq!(main.guest("web").vm.id, original.id);
    assert_eq!(main.replica("web").unwrap().saved_backup, None);
    assert_eq!(dr.vm("web").unwrap().phase, VmPhase::Stopped);
}

#[test]
fn a_lost_vm_that_is_restored_is_the_same_vm_at_both_sites() {
    let Sites { main, dr } = &Sites::protecting_web();
    add_target(main, PASSPHRASE, 0);
    main.ok("vm create app --memory 64M --start-after=web");
    main.ok("schedule create nightly --action snapshot --vms web --at 03:00 --keep-last 1");
    let back_up = || {
        main.json("backup create web")["id"]
            .as_str()
            .unwrap()
            .to_owned()
    };
    let older = back_up();
    let in_backup = main.guest("web").change(0);
    let restore = format!("backup restore {} --name web --start", back_up());
    let newest = main.guest("web").change(2);
    main.ok("site sync dr");
    let lost = main.guest("web").vm;
    main.ok("vm power-off web");
    main.ok("vm delete web --volumes");
    main.prints(1, &restore, "lqx trash restore");
    main.ok("trash empty web --yes");

    main.ok(&restore);
    let web = main.guest("web");
    web.assert_holds(&in_backup);
    assert_eq!((web.vm.id, web.vm.uuid), (lost.id, lost.uuid));
    assert_eq!(main.vm("app").unwrap().start_after, [lost.id]);
    let schedule = main.json("schedule show nightly");
    assert_eq!(schedule["selected_vms"][0], lost.id.to_string());

    dr.wait_for_alert("replication_review");
    main.ok("site sync dr");
    assert_eq!(dr.names("site status"), ["web"]);
    let pinned = dr.names("backup list");
    assert_eq!(pinned.len(), 1, "{pinned:?}");
    dr.ok(&format!(
        "backup restore {} --name saved --start",
        pinned[0]
    ));
    dr.guest("saved").assert_holds(&newest);

    main.ok("vm power-off web");
    main.ok(&format!("backup restore {older} --in-place --dry-run"));
    dr.recovery("failover main --planned --yes");
    dr.guest("web").assert_holds(&in_backup);
}

/// Sends a request to a site's peer routes, and returns the HTTP status.
fn peer_request(site: &Site, token: &str, method: &str, path: &str) -> u16 {
    let (_watchdog, address) = (site.watchdog(), site.cluster.hosts[0].address);
    let config = site.cluster.fingerprint.pinned_tls().unwrap();
    let tls = rustls::ClientConnection::new(config, address.ip().into()).unwrap();
    let mut stream = rustls::StreamOwned::new(tls, TcpStream::connect(address).unwrap());
    let request = format!(
        "{method} /site/v1/{path} HTTP/1.1\r\nHost: {address}\r\n\
         Authorization: Bearer {token}\r\nContent-Length: 0\r\n\r\n"
    );
    stream.write_all(request.as_bytes()).unwrap();
    let mut start = *b"HTTP/1.1 000";
    stream.read_exact(&mut start).unwrap();
    String::from_utf8_lossy(&start[9..]).parse().unwrap()
}

#[test]
fn the_first_site_can_neither_delete_points_nor_act_on_vms() {
    let Sites { main, dr } = &Sites::start(1, 1);
    main.create_vm("web", "", "");
    dr.ok("vm create local --memory 64M");
    let code = pair(main, dr, "");
    main.ok("site protect dr --vm web --keep 1");
    let access = main.cluster.hosts[0].read_state(|state| state.sites().next()?.peer.clone());
    let access = access.unwrap().unwrap();
    let token = access.token.0.as_str();
    main.spawn(&format!("site pair again --code {code}"))
        .exits(1);

    assert_eq!(peer_request(dr, token, "GET", "status"), 200);
    assert_eq!(peer_request(dr, &dr.cluster.token.0, "GET", "status"), 401);
    let address = dr.cluster.hosts[0].address.to_string();
    let client = Client::https(&address, dr.cluster.fingerprint).unwrap();
    let client = client.with_token(access.token.clone());
    for error in [
        dr.runtime.block_on(client.vm_list()).err(),
        dr.runtime.block_on(client.vm_start("local")).err(),
        dr.runtime.block_on(client.site_delete("main")).err(),
    ] {
        assert_eq!(error.unwrap().code(), Some(api::ErrorCode::Unauthenticated));
    }

    let site = dr.replica("web").unwrap().site;
    for kind in ["snapshots", "index", "data", "keys"] {
        let directory = dr.file(&format!("cluster/dev-1/data/sites/{site}/{kind}"));
        let file = files_below(&directory).remove(0);
        let before = std::fs::read(&file).unwrap();
        let path = format!(
            "repository/{kind}.{}",
            file.file_name().unwrap().to_string_lossy()
        );
        for (method, status) in [("GET", 200), ("DELETE", 400), ("PUT", 400)] {
            assert_eq!(
                peer_request(dr, token, method, &path),
                status,
                "{method} {path}"
            );
        }
        assert!(std::fs::read(&file).unwrap() == before);
    }

    dr.ok("site pause main");
    dr.prints(0, "site status", "site main: replication is paused");
    for path in ["status", "repository/snapshots"] {
        assert_eq!(peer_request(dr, token, "GET", path), 401);
    }
    dr.ok("site resume main");

    // Neither newer points nor the end of protection remove a recent point.
    let newest = main.guest("web").change(0);
    main.ok("site sync dr");
    main.ok("site unprotect dr --vm web");
    wait("the end of protection", || {
        dr.replica("web").unwrap().peer_role.is_none()
    });
    dr.prints(1, "recovery test main", "only if `--vm` names it");
    dr.recovery("test main --vm web --keep --boot-timeout 0");
    dr.guest("web-test").assert_holds(&newest);
    dr.clean_up_test();
    assert_eq!(dr.points("web").len(), 2);

    for site in [main, dr] {
        let shown = ["site list", "audit", "task list"].map(|line| site.json(line).to_string());
        let log = std::fs::read_to_string(site.file("cluster/dev-1/hostd.log")).unwrap();
        let text = shown.concat() + &log;
        for secret in [token, code.as_str(), access.passphrase.0.as_str()] {
            assert!(!text.contains(secret));
        }
    }

    dr.spawn("site unpair main --yes").exits(1);
    dr.ok("site release main web --yes");
    wait("the release", || dr.replica("web").is_none());
    dr.ok("site unpair main --yes");
    assert_eq!(dr.names("vm list"), ["local"]);
    assert_eq!(peer_request(dr, token, "GET", "status"), 401);
}
