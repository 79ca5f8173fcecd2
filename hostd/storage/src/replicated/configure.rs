//! Decides which commands bring Ceph closer to the replicated state. None of them destroys data.

use std::collections::BTreeMap;

use api::ids::HostId;
use api::names::Name;
use api::pools::replicated::{COPIES, COPIES_MIN, FailureDomain};
use hostd_state::records::pools::replicated::{
    Desired, DiskPhase, DiskRecord, RBD_POOL, Stage, data_bytes,
};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use super::status::{Observed, Osd};

const TIB: f64 = (1_u64 << 40) as f64;
/// The average number of placement groups per OSD, before rounding down to a power of two.
pub(super) const GROUPS_PER_OSD: u64 = 140;
/// The share of a disk's limit at which Ceph stops rebuilding.
pub(super) const REBUILD_SHARE: f64 = 0.95;

/// The next commands for the monitors. Each group waits until the ones before it have no work.
pub(super) fn commands(desired: &Desired, ceph: &Observed) -> Vec<Value> {
    let mut commands = limits(desired, ceph);
    commands.extend(stale_monitors(desired, ceph));
    commands.extend(ceph.map.osds.iter().filter_map(|it| hold(desired, it)));
    let groups = [placement, zones, pool, weights, empty_buckets];
    let mut groups = groups.iter().map(|group| group(desired, ceph));
    commands.extend(groups.find(|it| !it.is_empty()).into_iter().flatten());
    commands
}

fn host_bucket(host: HostId) -> String {
    format!("host-{}", host.0.simple())
}

/// CRUSH allows fewer characters than a zone's name may have.
fn zone_bucket(zone: &Name) -> String {
    format!("zone-{:.16x}", Sha256::digest(zone.key().as_bytes()))
}

fn staying(desired: &Desired) -> impl Iterator<Item = &DiskRecord> {
    let disks = desired.layout.disks.iter();
    disks.filter(|disk| disk.stays() && desired.hosts.contains_key(&disk.host))
}

/// Sets how full a disk may become. Ceph warns at 80 % of that, and stops rebuilding at 95 %.
///
/// Fencing and mapping an image are writes, so a full pool accepts more while VMs fail over. The
/// limit for rebuilds stays, or the lost host's data would take that space.
fn limits(desired: &Desired, ceph: &Observed) -> Vec<Value> {
    let sizes = || staying(desired).map(|disk| disk.size_bytes);
    let limit = desired.settings.full_percent(sizes()) as f64 / 100.0;
    let full = match desired.has_failover && ceph.is_full() {
        true => desired.settings.failover_percent(sizes()) as f64 / 100.0,
        false => limit,
    };
    let rebuild = limit * REBUILD_SHARE;
    let set = |(name, ratio): (&str, f64)| json!({"prefix": format!("osd set-{name}-ratio"), "ratio": ratio});
    let ratios = [
        ("nearfull", limit * 0.8),
        ("backfillfull", rebuild),
        ("full", full),
    ];
    let is_current = (ceph.map.full_ratio - full).abs() < 0.001
        && (ceph.map.backfillfull_ratio - rebuild).abs() < 0.001;
    match is_current {
        true => Vec::new(),
        false => ratios.map(set).into(),
    }
}

/// Removes the monitors that their hosts have stopped, or that were lost.
fn stale_monitors(desired: &Desired, ceph: &Observed) -> Vec<Value> {
    let wanted = desired.layout.monitors();
    let absent = ceph.quorum.members.difference(&ceph.quorum.active);
    absent
        .filter(|name| !wanted.contains_key(name.as_str()))
        .map(|name| json!({"prefix": "mon rm", "name": name}))
        .collect()
}

/// Keeps Ceph from rebuilding the data of a host that is rebooting.
fn hold(desired: &Desired, osd: &Osd) -> Option<Value> {
    let disk = desired.layout.disk(osd.uuid);
    let stop = disk.and_then(|disk| desired.layout.stops.get(&disk.host));
    let is_wanted = stop.is_some_and(|stop| stop.is_power_action);
    let prefix = if is_wanted {
        "osd set-group"
    } else {
        "osd unset-group"
    };
    (is_wanted != osd.state.iter().any(|it| it == "noout"))
        .then(|| json!({"prefix": prefix, "flags": "noout", "who": [format!("osd.{}", osd.osd)]}))
}

fn weight(disk: &DiskRecord) -> f64 {
    data_bytes(disk.size_bytes) as f64 / TIB
}

/// Puts each running OSD into its host's bucket.
fn placement(desired: &Desired, ceph: &Observed) -> Vec<Value> {
    let mut commands = Vec::new();
    for disk in staying(desired) {
        let Some(osd) = ceph.osd(disk.id).filter(|osd| osd.is_up()) else {
            continue;
        };
        let (bucket, parent) = (host_bucket(disk.host), ceph.parent(osd.osd));
        if parent.is_some_and(|it| it.name == bucket) {
            continue;
        }
        let is_abandoned = |name: &str| desired.hosts.keys().all(|it| host_bucket(*it) != name);
        if let Some(old) = parent.filter(|it| is_abandoned(&it.name))
            && ceph.tree.iter().all(|node| node.name != bucket)
        {
            // A reinstalled host takes over its former bucket, so that no data moves.
            return vec![
                json!({"prefix": "osd crush rename-bucket", "srcname": old.name, "dstname": bucket}),
            ];
        }
        let mut location = location(desired, disk.host);
        location.push(format!("host={bucket}"));
        commands.push(json!({
            "prefix": "osd crush create-or-move",
            "id": osd.osd, "weight": weight(disk), "args": location,
        }));
    }
    commands
}

fn zone(desired: &Desired, host: HostId) -> Option<String> {
    let zone = desired.hosts.get(&host)?.zone.as_ref()?;
    (desired.failure_domain == FailureDomain::Zone).then(|| zone_bucket(zone))
}

fn location(desired: &Desired, host: HostId) -> Vec<String> {
    let zone = zone(desired, host).map(|zone| format!("zone={zone}"));
    ["root=default".to_owned()]
        .into_iter()
        .chain(zone)
        .collect()
}

/// Puts each host's bucket into its zone's.
fn zones(desired: &Desired, ceph: &Observed) -> Vec<Value> {
    let misplaced = |host: &HostId| {
        let (bucket, zone) = (host_bucket(*host), zone(desired, *host)?);
        let node = ceph.tree.iter().find(|node| node.name == bucket)?;
        let args = location(desired, *host);
        (ceph.parent(node.id)?.name != zone)
            .then(|| json!({"prefix": "osd crush move", "name": bucket, "args": args}))
    };
    desired.hosts.keys().filter_map(misplaced).collect()
}

/// Ceph recommends about 100 placement groups per OSD. Small pools get fewer, and the smallest
/// failure domains must not get more than Ceph's limit of 250 per OSD.
fn group_count(desired: &Desired) -> u64 {
    let (mut counts, mut bytes) = (BTreeMap::<String, u64>::new(), 0_u64);
    for disk in staying(desired) {
        let domain = zone(desired, disk.host).unwrap_or_else(|| host_bucket(disk.host));
        *counts.entry(domain).or_default() += 1;
        bytes = bytes.saturating_add(data_bytes(disk.size_bytes));
    }
    let mut counts: Vec<u64> = counts.into_values().collect();
    counts.sort_unstable();
    let smallest = counts.iter().rev().skip(COPIES - 1).sum::<u64>();
    let most = (counts.iter().sum::<u64>() * GROUPS_PER_OSD / COPIES as u64)
        .min(smallest * 200)
        .min((bytes / COPIES as u64) >> 30);
    1 << most.max(8).ilog2()
}

/// Creates the rule and, in a new cluster only, the pool; then keeps both up to date.
fn pool(desired: &Desired, ceph: &Observed) -> Vec<Value> {
    let (rule, bucket) = match desired.failure_domain {
        FailureDomain::Host => ("by-host", "host"),
        FailureDomain::Zone => ("by-zone", "zone"),
    };
    let set = |name: &str, value: String| json!({"prefix": "osd pool set", "pool": RBD_POOL, "var": name, "val": value});
    let mut commands = Vec::new();
    let rule_id = ceph.rules.iter().find(|it| it.rule_name == rule);
    let rule_id = rule_id.map(|it| it.rule_id);
    if rule_id.is_none() {
        commands.push(json!({
            "prefix": "osd crush rule create-replicated",
            "name": rule, "root": "default", "type": bucket,
        }));
    }
    let groups = group_count(desired);
    let is_placed = |disk: &DiskRecord| ceph.osd(disk.id).and_then(|it| ceph.weight(it.osd));
    let all_placed = staying(desired).all(|disk| is_placed(disk).is_some());
    match ceph.pool() {
        None if desired.layout.stage == Stage::Forming && all_placed => {
            // Ceph's default minimum for three copies is two.
            const _: () = assert!(COPIES - COPIES / 2 == COPIES_MIN);
            commands.push(json!({
                "prefix": "osd pool create", "pool": RBD_POOL, "pool_type": "replicated",
                "rule": rule, "size": COPIES, "pg_num": groups, "pgp_num": groups,
            }));
        }
        Some(pool) if Some(pool.crush_rule) != rule_id => {
            commands.push(set("crush_rule", rule.to_owned()));
        }
        // Merging groups moves data, so their number falls only when it is far too high.
        Some(pool)
            if !(groups..=2 * groups).contains(&pool.pg_num_target)
                && all_placed
                && ceph.all_groups("clean") =>
        {
            commands.push(set("pg_num", groups.to_string()));
        }
        _ => {}
    }
    commands
}

/// Whether an OSD is to lose its data. An OSD of an unknown or removed host is left alone while it
/// runs, because the cluster's state may be older than Ceph's.
pub(super) fn is_leaving(desired: &Desired, osd: &Osd) -> bool {
    match desired.layout.disk(osd.uuid) {
        Some(disk) if !disk.stays() => true,
        Some(disk) if desired.hosts.contains_key(&disk.host) => false,
        _ => !osd.is_up(),
    }
}

/// Drains the OSDs that leave, and restores those whose removal was canceled.
fn weights(desired: &Desired, ceph: &Observed) -> Vec<Value> {
    // A replacement is awaited, so that data moves once.
    let is_adding = staying(desired).any(|disk| {
        disk.phase == DiskPhase::Adding && desired.hosts.get(&disk.host).is_some_and(|it| it.is_up)
    });
    let mut commands = Vec::new();
    for osd in &ceph.map.osds {
        let Some(present) = ceph.weight(osd.osd) else {
            continue;
        };
        let (name, is_leaving) = (format!("osd.{}", osd.osd), is_leaving(desired, osd));
        let reweight =
            |to: f64| json!({"prefix": "osd crush reweight", "name": name, "weight": to});
        let mark = |prefix: &str| json!({"prefix": prefix, "ids": [osd.osd.to_string()]});
        if is_leaving && !is_adding {
            commands.extend((present > 0.0).then(|| reweight(0.0)));
            commands.extend((osd.is_in() && !osd.is_up()).then(|| mark("osd out")));
        } else if let Some(disk) = desired.layout.disk(osd.uuid).filter(|_| !is_leaving) {
            commands.extend((present == 0.0).then(|| reweight(weight(disk))));
            commands.extend((!osd.is_in() && osd.is_up()).then(|| mark("osd in")));
        }
    }
    commands
}

fn empty_buckets(_: &Desired, ceph: &Observed) -> Vec<Value> {
    let buckets = ceph.tree.iter().filter(|node| node.id < 0);
    buckets
        .filter(|node| node.children.is_empty() && node.name != "default")
        .map(|node| json!({"prefix": "osd crush rm", "name": node.name}))
        .collect()
}
