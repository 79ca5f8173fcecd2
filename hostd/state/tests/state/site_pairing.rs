//! Pairing and unpairing sites, their protection rules, and the lag that they show.

use api::FaultCode;
use api::ids::SiteId;
use api::units::Millis;
use hostd_state::Command;
use hostd_state::jobs::sites::SiteChange;
use hostd_state::records::feature::FLOOR;
use hostd_state::records::sites::SiteStatus;
use serde_json::{Value, from_value, json};

use crate::common::*;
use crate::site_standby::change;

fn command(change: Value) -> Command {
    let change = from_value(change).unwrap();
    Command::Site { change }
}

#[track_caller]
fn assert_refused(world: &mut World, command: Command, reason: &str) {
    let refusal = world.refused(command);
    assert!(refusal.contains(reason), "{refusal}");
}

fn world() -> World {
    let mut world = World::with_web();
    world.ok(raise());
    world
}

fn new_site(world: &mut World, name: &str) -> Command {
    command(json!({"create": {
        "site": world.task(), "task": world.task(), "host": HOST, "spec": {"name": name},
        "token_hash": "code", "local_token": "local", "passphrase": "passphrase",
    }}))
}

fn end_job(world: &mut World, end: Value) {
    let task = world.state.next_backup_job(HOST).unwrap().task;
    for report in [json!({"started": HOST}), end] {
        let change = from_value(json!({"report": {"task": task, "report": report}})).unwrap();
        world.ok(Command::Backup { change });
    }
}

fn succeed(world: &mut World, result: Value) {
    let end = json!({"succeeded": {"result": result, "next": world.task()}});
    end_job(world, end);
}

/// The inbound repository's ID is the site's name.
fn unpaired(world: &mut World, name: &str) -> SiteId {
    let create = new_site(world, name);
    let site = world.ok(create).outcome.object.unwrap();
    let scanned = json!({"scanned": {"repository": name, "missing": [], "ignored": 0}});
    succeed(world, scanned);
    SiteId(site)
}

fn pair_with(site: SiteId, field: &str, value: Value) -> Command {
    let mut peer = json!({
        "addresses": ["dr.invalid:443", "[2001:db8::7]:443"], "fingerprint": "0f".repeat(32),
        "token": "token", "repository": site, "passphrase": "passphrase",
    });
    peer[field] = value;
    command(json!({"pair": {"site": site, "peer": peer, "token_hash": "hash"}}))
}

fn pair(site: SiteId) -> Command {
    pair_with(site, "token", json!("token"))
}

fn paired(world: &mut World, name: &str) -> SiteId {
    let site = unpaired(world, name);
    world.ok(pair(site));
    site
}

fn protect(site: SiteId, rule: Value) -> Command {
    command(json!({"update": {"site": site, "update": {"rules": [rule]}}}))
}

fn peer_reports(world: &mut World, site: SiteId, role: &str, point: Value) {
    let vm = json!({
        "key": WEB, "name": "web", "project": "default", "pools": [], "role": role,
        "epoch": u32::from(role == "recovered"), "rpo_minutes": 15, "keep_points": 1,
        "is_up": false, "is_sending": false, "point": point,
    });
    let status = json!({"status": {
        "site": site, "asked_revision": world.state.revision(),
        "status": {"is_pruning": false, "vms": [vm]},
    }});
    world.ok(command(status));
}

#[test]
fn a_code_works_once_within_an_hour_unless_it_is_replaced() {
    let world = &mut world();
    let first = unpaired(world, "dr");
    world.at.0 += 3_600_000;
    assert_refused(world, pair(first), "has expired");
    let second = paired(world, "dr");
    assert_refused(world, pair(first), "there is no site");
    assert_refused(world, pair(second), "already been used");
    assert_eq!(world.state.site(second).unwrap().token_hash, "hash");
    let again = new_site(world, "dr");
    assert_refused(world, again, "already exists");

    let failing = new_site(world, "other");
    world.ok(failing);
    end_job(world, json!({"failed": fault(FaultCode::NoSpace)}));
    assert_eq!(world.state.sites().count(), 1);
    assert_eq!(world.state.backup_targets().count(), 2);
}

#[test]
fn pairing_validates_what_the_other_site_sends() {
    let world = &mut world();
    let site = unpaired(world, "dr");
    for (field, value, reason) in [
        ("addresses", json!([]), "1 to 16 addresses"),
        ("addresses", json!(["dr.invalid"]), "HOST:PORT"),
        ("addresses", json!(["dr.invalid:0"]), "HOST:PORT"),
        ("addresses", json!(["a@dr.invalid/b:443"]), "HOST:PORT"),
        ("fingerprint", json!("0f"), "64 hexadecimal digits"),
        ("token", json!("a\r\nb"), "printable"),
        ("passphrase", json!("a".repeat(254)), "printable"),
        ("repository", json!("dr"), "already attached"),
    ] {
        assert_refused(world, pair_with(site, field, value), reason);
    }
}

#[test]
fn a_rule_names_existing_vms_that_have_no_other_site() {
    let world = &mut world();
    let (site, other) = (paired(world, "dr"), paired(world, "other"));
    world.ok(protect(site, json!({"vms": [WEB]})));
    for (rule, reason) in [
        (json!({"vms": [WEB]}), "already replicated with site `dr`"),
        (json!({"vms": [DB]}), "there is no VM"),
        (json!({"projects": ["shop"]}), "there is no project"),
        (json!({"tags": ["a"], "rpo_minutes": 4}), "must be 5 to"),
    ] {
        assert_refused(world, protect(other, rule), reason);
    }
}

#[test]
fn an_objective_of_5_minutes_needs_level_6_and_is_not_the_default() {
    let world = &mut World::with_web();
    world.ok(Command::LevelRaise { level: 5 });
    let site = paired(world, "dr");
    let frequent = || protect(site, json!({"vms": [WEB], "rpo_minutes": 5}));
    assert_refused(world, frequent(), "must be 15 to");
    world.ok(raise());
    for (command, minutes) in [(frequent(), 5), (protect(site, json!({"vms": [WEB]})), 15)] {
        world.ok(command);
        assert_eq!(world.state.replica(WEB).unwrap().rpo_minutes, minutes);
    }
}

#[test]
fn the_lag_counts_from_the_point_that_the_other_site_has_confirmed() {
    let world = &mut world();
    let site = paired(world, "dr");
    world.ok(protect(site, json!({"vms": [WEB]})));
    peer_reports(world, site, "standby", Value::Null);
    let taken_at = world.at;
    let shown = |world: &World, seconds: u64| {
        let (replica, now) = (world.state.replica(WEB), taken_at.0 + seconds * 1000);
        let view = world.state.replica_view(replica.unwrap(), Millis(now));
        (view.lag_seconds, view.rpo_missed, view.syncing)
    };
    let contents = world.state.backup_contents(world.vm(WEB), taken_at);
    let stored = json!({"snapshot": "ab".repeat(32), "contents": contents.unwrap().0});
    succeed(world, json!({"backed_up": stored}));
    assert_eq!(shown(world, 60), (None, false, true));
    assert_eq!(shown(world, 901), (None, true, true));

    let point = json!(world.state.replica(WEB).unwrap().sending.offered);
    peer_reports(world, site, "standby", point);
    assert_eq!(shown(world, 900), (Some(900), false, false));
    assert_eq!(shown(world, 901), (Some(901), true, false));
}

#[test]
fn unpairing_cancels_transfers_but_never_frees_a_vm_that_was_failed_over() {
    let world = &mut world();
    let unpair = |site: SiteId| command(json!({"delete": {"site": site}}));
    let site = paired(world, "dr");
    world.ok(protect(site, json!({"vms": [WEB]})));
    peer_reports(world, site, "standby", Value::Null);
    let counts = |world: &World| {
        let state = &world.state;
        let (jobs, targets) = (state.backup_jobs().count(), state.backup_targets().count());
        let (replicas, plans) = (state.replicas().count(), state.recovery_plans().count());
        [jobs, targets, replicas, plans]
    };
    assert_eq!(counts(world), [1, 2, 1, 1]);
    world.ok(unpair(site));
    assert_eq!(counts(world), [0; 4]);

    let site = paired(world, "dr");
    world.ok(protect(site, json!({"vms": [WEB]})));
    peer_reports(world, site, "recovered", Value::Null);
    assert_refused(world, unpair(site), "failed over");
}

#[test]
fn no_point_is_sent_to_a_site_below_the_floor() {
    let mut world = world();
    let id = paired(&mut world, "dr");
    let site = world.state.site(id).unwrap().clone();
    for (level, is_refused) in [(None, true), (Some(FLOOR - 1), true), (Some(FLOOR), false)] {
        let status = SiteStatus {
            is_pruning: false,
            level,
            vms: Vec::new(),
        };
        let asked_revision = world.state.revision();
        change(
            &mut world,
            SiteChange::Status {
                site: id,
                asked_revision,
                status,
            },
        );
        let refusal = world.state.check_site_version(site.outbound).err();
        assert_eq!(refusal.is_some(), is_refused);
        assert_eq!(world.state.check_site_version(site.inbound), Ok(()));
    }
}
