//! Reads Ceph's state, and summarizes it for the cluster.

use std::collections::{BTreeMap, BTreeSet};

use api::ids::PoolDiskId;
use api::units::Percent;
use hostd_state::records::pools::replicated::{CephHealth, DiskHealth, Layout, Notice, RBD_POOL};
use hostd_state::transitions::pools::replicated::monitors::Quorum;
use serde::Deserialize;
use serde_json::{Value, json};

use super::EngineError;
use super::configure::REBUILD_SHARE;
use super::session::Session;

/// Health checks that other fields already express, or that this configuration causes.
const EXPECTED_CHECKS: [&str; 22] = [
    "MANY_OBJECTS_PER_PG",
    "MGR_DOWN",
    "MGR_MODULE_DEPENDENCY",
    "MGR_MODULE_ERROR",
    "MON_DOWN",
    "OBJECT_MISPLACED",
    "OSD_DOWN",
    "OSD_FLAGS",
    "OSD_FULL",
    "OSD_HOST_DOWN",
    "OSD_OUT_OF_ORDER_FULL",
    "OSD_ROOT_DOWN",
    "OSD_ZONE_DOWN",
    "PG_AVAILABILITY",
    "PG_DEGRADED",
    "POOL_APP_NOT_ENABLED",
    "POOL_BACKFILLFULL",
    "POOL_FULL",
    "POOL_NEARFULL",
    "POOL_PG_NUM_NOT_POWER_OF_TWO",
    "TOO_FEW_OSDS",
    "TOO_FEW_PGS",
];

/// Ceph's state at one moment.
#[derive(Debug, Default)]
pub(super) struct Observed {
    pub(super) status: Status,
    pub(super) map: OsdMap,
    /// The buckets and OSDs of the CRUSH map.
    pub(super) tree: Vec<Node>,
    pub(super) rules: Vec<Rule>,
    pub(super) quorum: Quorum,
    /// How full each OSD is, in percent. Empty without a manager.
    pub(super) usage: BTreeMap<i32, f64>,
}

/// The reply to `status`.
#[derive(Debug, Default, Deserialize)]
pub(super) struct Status {
    health: Checks,
    pgmap: Groups,
    mgrmap: Managers,
}

#[derive(Debug, Default, Deserialize)]
struct Checks {
    checks: BTreeMap<String, Value>,
}

#[derive(Debug, Default, Deserialize)]
struct Managers {
    available: bool,
}

/// Ceph omits the counters that are zero.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Groups {
    pgs_by_state: Vec<GroupState>,
    num_objects: u64,
    data_bytes: u64,
    degraded_objects: u64,
    misplaced_objects: u64,
}

#[derive(Debug, Deserialize)]
struct GroupState {
    state_name: String,
}

/// The reply to `osd dump`.
#[derive(Debug, Default, Deserialize)]
pub(super) struct OsdMap {
    pub(super) full_ratio: f64,
    pub(super) backfillfull_ratio: f64,
    pub(super) osds: Vec<Osd>,
    pub(super) pools: Vec<CephPool>,
}

#[derive(Debug, Deserialize)]
pub(super) struct Osd {
    pub(super) osd: i32,
    pub(super) uuid: PoolDiskId,
    up: u8,
    r#in: u8,
    pub(super) state: Vec<String>,
}

impl Osd {
    pub(super) fn is_up(&self) -> bool {
        self.up == 1
    }

    /// Whether CRUSH may place data on the OSD.
    pub(super) fn is_in(&self) -> bool {
        self.r#in == 1
    }
}

#[derive(Debug, Deserialize)]
pub(super) struct CephPool {
    pool_name: String,
    pub(super) crush_rule: i32,
    pub(super) pg_num_target: u64,
}

/// A bucket, whose ID is negative, or an OSD.
#[derive(Debug, Deserialize)]
pub(super) struct Node {
    pub(super) id: i32,
    pub(super) name: String,
    #[serde(default)]
    pub(super) children: Vec<i32>,
    #[serde(default)]
    pub(super) crush_weight: f64,
    #[serde(default)]
    utilization: f64,
}

#[derive(Deserialize)]
struct Nodes {
    nodes: Vec<Node>,
}

#[derive(Debug, Deserialize)]
pub(super) struct Rule {
    pub(super) rule_id: i32,
    pub(super) rule_name: String,
}

pub(super) fn read_quorum(session: &mut Session) -> Result<Quorum, EngineError> {
    let mut reply: Value = session.ask(json!({"prefix": "quorum_status"}))?;
    let active = serde_json::from_value(reply["quorum_names"].take())?;
    let members = reply["monmap"]["mons"].as_array().into_iter().flatten();
    let members = members.filter_map(|it| Some(it["name"].as_str()?.to_owned()));
    Ok(Quorum {
        members: members.collect(),
        active,
    })
}

impl Observed {
    pub(super) fn read(session: &mut Session) -> Result<Self, EngineError> {
        let command = |prefix: &str| json!({ "prefix": prefix });
        let status: Status = session.ask(command("status"))?;
        let map: OsdMap = session.ask(command("osd dump"))?;
        let tree = session.ask::<Nodes>(command("osd tree"))?.nodes;
        let rules: Vec<Rule> = session.ask(command("osd crush rule dump"))?;
        let quorum = read_quorum(session)?;
        // The manager is asked last. `librados` does not cancel a manager command that times out,
        // and a late reply can crash the client.
        let mut usage = Vec::new();
        if status.mgrmap.available {
            match session.ask_manager::<Nodes>(command("osd df")) {
                Ok(report) => usage = report.nodes,
                // The manager may have just failed.
                Err(EngineError::Refused { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(Self {
            map,
            tree,
            rules,
            quorum,
            usage: usage.iter().map(|it| (it.id, it.utilization)).collect(),
            status,
        })
    }

    pub(super) fn osd(&self, disk: PoolDiskId) -> Option<&Osd> {
        self.map.osds.iter().find(|osd| osd.uuid == disk)
    }

    pub(super) fn pool(&self) -> Option<&CephPool> {
        self.map.pools.iter().find(|it| it.pool_name == RBD_POOL)
    }

    /// The bucket that contains an OSD or another bucket.
    pub(super) fn parent(&self, id: i32) -> Option<&Node> {
        self.tree.iter().find(|node| node.children.contains(&id))
    }

    /// An OSD's weight; `None` if it is not in the CRUSH map.
    pub(super) fn weight(&self, osd: i32) -> Option<f64> {
        let node = self.tree.iter().find(|node| node.id == osd);
        node.map(|node| node.crush_weight)
    }

    /// Whether Ceph refuses writes, or accepts them only under the raised limit of a failover.
    pub(super) fn is_full(&self) -> bool {
        let is_raised = self.map.full_ratio * REBUILD_SHARE > self.map.backfillfull_ratio + 0.001;
        self.has_check("OSD_FULL") || is_raised && self.has_check("OSD_BACKFILLFULL")
    }

    fn has_check(&self, name: &str) -> bool {
        self.status.health.checks.contains_key(name)
    }

    /// Whether some placement group has one of these states.
    fn any_group(&self, states: &[&str]) -> bool {
        let groups = self.status.pgmap.pgs_by_state.iter();
        let mut words = groups.flat_map(|it| it.state_name.split('+'));
        words.any(|word| states.contains(&word))
    }

    /// Whether there are placement groups, and all have this state.
    pub(super) fn all_groups(&self, state: &str) -> bool {
        let groups = &self.status.pgmap.pgs_by_state;
        let has_state = |it: &GroupState| it.state_name.split('+').any(|word| word == state);
        self.status.mgrmap.available && !groups.is_empty() && groups.iter().all(has_state)
    }

    /// The summary for the cluster, which `layout` holds the previous one of.
    pub(super) fn health(&self, layout: &Layout) -> CephHealth {
        let before = layout.health.as_ref().filter(|it| it.has_quorum);
        let groups = &self.status.pgmap;
        let disks = layout.disks.iter().filter_map(|disk| {
            let osd = self.osd(disk.id).filter(|osd| osd.is_up())?;
            let used = self.usage.get(&osd.osd).map(|it| Percent(*it as u8));
            let used = used.or(before.and_then(|it| it.used(disk.id)));
            Some(DiskHealth {
                id: disk.id,
                used: used.unwrap_or(Percent(0)),
            })
        });
        // Groups report some seconds after the monitors know that an OSD is down, and report
        // nothing while they peer.
        let holds_data = |osd: &Osd| osd.is_in() && self.weight(osd.osd) > Some(0.0);
        let is_degraded = self.any_group(&["degraded", "undersized"])
            || self.map.osds.iter().any(|it| !it.is_up() && holds_data(it))
            || !self.all_groups("active") && before.is_none_or(|it| it.is_degraded);
        let is_copying = self.any_group(&["recovering", "recovery_wait", "backfilling"])
            || self.any_group(&["backfill_wait"]) && !self.any_group(&["backfill_toofull"]);
        let objects = groups.degraded_objects + groups.misplaced_objects;
        let remaining_bytes = match is_copying {
            true => objects.saturating_mul(groups.data_bytes / groups.num_objects.max(1)),
            false => 0,
        };
        let peak = before.filter(|_| is_copying).map_or(0, |it| it.peak_bytes);
        let (active, members) = (self.quorum.active.len(), self.quorum.members.len());
        CephHealth {
            has_quorum: true,
            spare_monitors: active.saturating_sub(members / 2 + 1) as u8,
            is_inactive: self.has_check("PG_AVAILABILITY")
                || self.any_group(&["peered", "down", "incomplete"]),
            is_degraded,
            is_copying,
            is_full: self.is_full(),
            remaining_bytes,
            peak_bytes: peak.max(remaining_bytes),
            disks: disks.collect(),
            notices: self.notices(),
        }
    }

    fn notices(&self) -> Vec<Notice> {
        let checks = self.status.health.checks.iter();
        let checks = checks.filter(|(name, _)| !EXPECTED_CHECKS.contains(&name.as_str()));
        let notices = checks.map(|(name, _)| match name.as_str() {
            "OSD_NEARFULL" | "OSD_BACKFILLFULL" => Notice::NearlyFull,
            "PG_BACKFILL_FULL" | "PG_RECOVERY_FULL" => Notice::NoSpaceToRebuild,
            "MON_CLOCK_SKEW" => Notice::ClockSkew,
            "SLOW_OPS" | "BLUESTORE_SLOW_OP_ALERT" => Notice::SlowRequests,
            "PG_DAMAGED" | "OSD_SCRUB_ERRORS" | "OBJECT_UNFOUND" => Notice::Damaged,
            // Ceph's messages contain counters, and each change would be a log entry.
            name => Notice::Other(name.chars().take(64).collect()),
        });
        Vec::from_iter(notices.collect::<BTreeSet<_>>())
    }
}
