//! Evens out the disks of a healthy pool, because one full disk stops all writes.
//!
//! A move is a `pg-upmap-items` entry in the OSD map, which the kernel client supports. The
//! monitors drop an entry that breaks the CRUSH rule or points to a disk that is being drained.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use api::pools::replicated::FailureDomain;
use hostd_state::records::pools::replicated::{Desired, DiskPhase, DiskRecord};
use serde::Deserialize;
use serde_json::{Value, json};
use tracing::info;

use super::session::Session;
use super::spread::{self, Disk, Group, Redirect};
use super::status::Observed;
use super::{EngineError, configure};

/// Long enough for the manager to learn of the previous moves.
const INTERVAL: Duration = Duration::from_secs(30);
/// How full a move may make a disk, in percent of its limit. Ceph suspends a move at 95 %.
const FILL_PERCENT_MAX: f64 = 93.0;

#[derive(Debug, Default)]
pub(super) struct Balancer {
    last_pass: Option<Instant>,
}

/// The reply to `pg dump pgs_brief`.
#[derive(Deserialize)]
struct Groups {
    pg_stats: Vec<Group>,
}

/// Part of the reply to `osd dump`.
#[derive(Deserialize)]
struct Map {
    pools: Vec<Pool>,
    pg_upmap_items: Vec<Entry>,
}

#[derive(Deserialize)]
struct Pool {
    pg_num: u64,
    pg_placement_num: u64,
    pg_num_target: u64,
}

#[derive(Deserialize)]
struct Entry {
    pgid: String,
    mappings: Vec<Redirect>,
}

impl Balancer {
    /// Starts a few moves, unless the pool is changing or a host is stopping.
    pub(super) fn run(
        &mut self,
        session: &mut Session,
        desired: &Desired,
        ceph: &Observed,
    ) -> Result<(), EngineError> {
        if self.last_pass.is_some_and(|it| it.elapsed() < INTERVAL)
            || !ceph.all_groups("clean")
            || desired.has_failover
            || !desired.layout.stops.is_empty()
            || !configure::commands(desired, ceph).is_empty()
        {
            return Ok(());
        }
        self.last_pass = Some(Instant::now());
        let map: Map = session.ask(json!({"prefix": "osd dump"}))?;
        // Groups differ in size while they are split or merged.
        let is_resizing = |it: &Pool| [it.pg_num, it.pg_placement_num] != [it.pg_num_target; 2];
        if map.pools.iter().any(is_resizing) {
            return Ok(());
        }
        let dump = json!({"prefix": "pg dump", "dumpcontents": ["pgs_brief"]});
        let mut groups = session.ask_manager::<Groups>(dump)?.pg_stats;
        let entries = map.pg_upmap_items.into_iter();
        let mut entries: BTreeMap<_, _> = entries.map(|it| (it.pgid, it.mappings)).collect();
        for group in &mut groups {
            group.redirects = entries.remove(&group.pgid).unwrap_or_default();
        }
        let used_max = ceph.map.full_ratio * FILL_PERCENT_MAX;
        for group in spread::moves(disks(desired, ceph), groups, used_max) {
            let command = command(&group);
            info!(%command, "balancing the replicated pool");
            session.tell(command, &[])?;
        }
        Ok(())
    }
}

/// The disks that are in service, by OSD.
fn disks(desired: &Desired, ceph: &Observed) -> BTreeMap<i32, Disk> {
    let describe = |record: &DiskRecord| {
        let osd = ceph
            .osd(record.id)
            .filter(|it| it.is_up() && it.is_in())?
            .osd;
        let host = ceph.parent(osd)?.id;
        let disk = Disk {
            domain: match desired.failure_domain {
                FailureDomain::Host => host,
                FailureDomain::Zone => ceph.parent(host)?.id,
            },
            weight: ceph.weight(osd).filter(|it| *it > 0.0)?,
            used_percent: *ceph.usage.get(&osd)?,
        };
        Some((osd, disk))
    };
    let records = desired.layout.disks.iter();
    let active = records.filter(|it| it.phase == DiskPhase::Active);
    active.filter_map(describe).collect()
}

fn command(group: &Group) -> Value {
    let pairs = group.redirects.iter();
    let osds: Vec<i32> = pairs.flat_map(|it| [it.from, it.to]).collect();
    match osds.is_empty() {
        true => json!({"prefix": "osd rm-pg-upmap-items", "pgid": group.pgid}),
        false => json!({"prefix": "osd pg-upmap-items", "pgid": group.pgid, "id": osds}),
    }
}
