//! Describes a replicated pool in plain words.

use api::monitoring::Severity::{self, Critical, Warning};
use api::pools::Replication;
use api::pools::replicated::{
    PoolDisk, PoolDiskPhase, Rebuild, ReplicationHealth, ReplicationProblem,
};
use api::units::Bytes;

use crate::records::pools::replicated::{
    CephHealth, DiskPhase, DiskRecord, Layout, Notice, Stage, failure_domain,
};
use crate::records::{PoolRecord, State};

fn problem(kind: &str, severity: Severity, message: &str, hint: &str) -> ReplicationProblem {
    ReplicationProblem {
        kind: kind.to_owned(),
        severity,
        message: message.to_owned(),
        hint: hint.to_owned(),
    }
}

impl State {
    /// The redundancy and disks of a replicated pool, as the API shows them.
    pub fn replication_view(&self, pool: &PoolRecord) -> Option<Replication> {
        let layout = pool.replication.as_deref()?;
        let disks: Vec<_> = (layout.disks.iter())
            .map(|disk| self.pool_disk_view(layout, disk))
            .collect();
        let ceph = layout.health.as_ref();
        let ceph = ceph.filter(|_| layout.stage == Stage::Serving);
        let (health, summary) = summarize(layout, ceph);
        let rebuild = ceph.filter(|it| it.is_copying).map(|it| Rebuild {
            progress: it.progress(),
            remaining_bytes: it.remaining_bytes,
        });
        let mut problems = Vec::from_iter(main_problem(health, &summary, rebuild));
        problems.extend(failed_disks(&disks));
        problems.extend(ceph.into_iter().flat_map(notices));
        let has_margin = |it: &CephHealth| {
            it.has_quorum && it.spare_monitors > 0 && !it.is_degraded && !it.is_inactive
        };
        Some(Replication {
            health,
            summary,
            failure_domain: failure_domain(self, &layout.disks),
            failures_tolerated: ceph.is_some_and(has_margin).into(),
            network: layout.network,
            rebuild,
            problems,
            disks,
        })
    }

    fn pool_disk_view(&self, layout: &Layout, disk: &DiskRecord) -> PoolDisk {
        let host = self.host(disk.host);
        let used_percent = layout.health.as_ref().and_then(|it| it.used(disk.id));
        let phase = match disk.phase {
            DiskPhase::Draining | DiskPhase::Erasing => PoolDiskPhase::Removing,
            _ if host.is_none() => PoolDiskPhase::Removing,
            _ if disk.condition.is_some() => PoolDiskPhase::Failed,
            DiskPhase::Adding => PoolDiskPhase::Adding,
            DiskPhase::Active if used_percent.is_some() => PoolDiskPhase::Online,
            DiskPhase::Active => PoolDiskPhase::Offline,
        };
        PoolDisk {
            id: disk.id,
            host: disk.host,
            host_name: host.map_or(&disk.host_name, |it| &it.name).clone(),
            disk: disk.disk.clone(),
            size_bytes: disk.size_bytes,
            used_percent,
            phase,
            monitor: disk.monitor.is_some(),
            condition: disk.condition.clone(),
        }
    }
}

fn summarize(layout: &Layout, ceph: Option<&CephHealth>) -> (ReplicationHealth, String) {
    use ReplicationHealth::*;
    let Some(ceph) = ceph else {
        let summary = match layout.stage {
            Stage::Forming => "the disks are being formatted",
            Stage::Recovering => "the pool is being recovered from its disks",
            Stage::Serving => "the pool has not reported its state yet",
        };
        return (Starting, summary.to_owned());
    };
    let (health, summary) = match ceph {
        it if !it.has_quorum => (
            Unavailable,
            "too few of the pool's monitors are reachable, so I/O waits",
        ),
        it if it.is_inactive => (
            Unavailable,
            "some data has fewer than two copies available, so I/O to it waits",
        ),
        it if it.is_full => (Full, "the pool is full, and VMs that write are paused"),
        it if it.is_degraded && it.is_copying => (Rebuilding, "missing copies are being rebuilt"),
        it if it.is_degraded => (Degraded, "some data has only two of its three copies"),
        it if it.is_copying => (
            Rebalancing,
            "all data has three copies, and some is moving to other disks",
        ),
        _ => (Healthy, "all data has three copies"),
    };
    (health, summary.to_owned())
}

fn main_problem(
    health: ReplicationHealth,
    summary: &str,
    rebuild: Option<Rebuild>,
) -> Option<ReplicationProblem> {
    let (kind, severity, hint) = match health {
        ReplicationHealth::Unavailable => (
            "pool_unavailable",
            Critical,
            "restore the pool's hosts, disks and network; if hosts were reinstalled, run `lqx pool recover`",
        ),
        ReplicationHealth::Full => (
            "pool_full",
            Critical,
            "delete volumes or snapshots, or add disks",
        ),
        ReplicationHealth::Rebuilding => (
            "pool_degraded",
            Warning,
            "stop no other host until the rebuild has finished",
        ),
        ReplicationHealth::Degraded => (
            "pool_degraded",
            Warning,
            "restore the missing host or disk, or add a disk in its place",
        ),
        _ => return None,
    };
    let progress = rebuild.map(|it| {
        let (done, left) = (it.progress.0, Bytes(it.remaining_bytes));
        format!(" ({done}% done, {left} left)")
    });
    let message = format!("{summary}{}", progress.unwrap_or_default());
    Some(problem(kind, severity, &message, hint))
}

fn failed_disks(disks: &[PoolDisk]) -> Option<ReplicationProblem> {
    let failed = disks.iter().filter(|it| it.phase == PoolDiskPhase::Failed);
    let mut failed = failed.filter_map(|it| Some((it, it.condition.as_ref()?)));
    let (disk, condition) = failed.next()?;
    let mut message = format!(
        "disk `{}` of host `{}`: {}",
        disk.disk, disk.host_name, condition.cause
    );
    if let more @ 1.. = failed.count() {
        message += &format!(" (and {more} more)");
    }
    let hint = &condition.next;
    Some(problem("pool_disk_failed", Warning, &message, hint))
}

fn notices(ceph: &CephHealth) -> Vec<ReplicationProblem> {
    let (mut problems, mut others) = (Vec::new(), Vec::new());
    for notice in &ceph.notices {
        problems.push(match notice {
            Notice::NearlyFull if ceph.is_full => continue,
            Notice::NearlyFull => problem(
                "pool_disk_nearly_full",
                Warning,
                "a disk has reached 80% of its limit; the pool is full when one disk is",
                "add disks, or delete volumes or snapshots",
            ),
            Notice::NoSpaceToRebuild => problem(
                "pool_rebuild_blocked",
                Critical,
                "data cannot be copied, because the remaining disks are too full",
                "add disks, or delete volumes or snapshots",
            ),
            Notice::ClockSkew => problem(
                "pool_clock_skew",
                Warning,
                "the clocks of the pool's hosts differ",
                "check the hosts' NTP servers",
            ),
            Notice::SlowRequests => problem(
                "pool_slow",
                Warning,
                "some requests take longer than 30 seconds",
                "check the pool's disks and network",
            ),
            Notice::Damaged => problem(
                "pool_damaged",
                Critical,
                "a copy of some data is corrupt or out of date, and could not be repaired",
                "bring back all offline disks; if the problem remains, restore from a backup",
            ),
            Notice::Other(text) => {
                others.push(text.as_str());
                continue;
            }
        });
    }
    if ceph.has_quorum && ceph.spare_monitors == 0 && !ceph.is_degraded {
        problems.push(problem(
            "pool_quorum_at_risk",
            Warning,
            "the loss of one more monitor would stop the pool",
            "restore the pool's hosts, disks and network",
        ));
    }
    if !others.is_empty() {
        let message = format!("Ceph reports: {}", others.join("; "));
        let hint = "check the hosts' logs";
        problems.push(problem("pool_warning", Warning, &message, hint));
    }
    problems
}
