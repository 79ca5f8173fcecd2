//! Describes the health, rebuild progress and disks of a replicated pool.

use std::collections::BTreeSet;

use api::pools::replicated::{
    FailureDomain, REBUILD_DELAY_SECONDS, Rebuild, Replication, ReplicationHealth,
    ReplicationNetwork,
};
use api::pools::{Pool, PoolKind, PoolPhase};

use super::disk_names;
use crate::output::{Details, cause, table, word};
use crate::size;

/// A command that waits prints a line whenever a rebuild has advanced by this many percent.
const PROGRESS_STEP: u8 = 5;

pub(super) fn plural(count: usize, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

/// The STATE column of any pool. A replicated pool that is ready shows its health.
pub(super) fn state(pool: &Pool) -> String {
    match (pool.phase, &pool.replication) {
        (PoolPhase::Ready, Some(status)) => word(&status.health),
        _ => phase(pool),
    }
}

/// The phase of any pool. An LVM pool is unreachable with its host.
pub(super) fn phase(pool: &Pool) -> String {
    match pool.kind.host().is_some() && !pool.unreachable_hosts.is_empty() {
        true => "unreachable".to_owned(),
        false => word(&pool.phase),
    }
}

/// Such as `6 disks on 3 hosts`.
pub(super) fn extent(status: &Replication) -> String {
    let hosts: BTreeSet<_> = status.disks.iter().map(|disk| disk.host).collect();
    format!(
        "{} on {}",
        plural(status.disks.len(), "disk"),
        plural(hosts.len(), "host")
    )
}

fn progress(rebuild: Rebuild) -> String {
    let left = size::bytes(rebuild.remaining_bytes);
    format!("{} % done, about {left} left", rebuild.progress.0)
}

/// The health and rebuild progress in one line.
pub(crate) fn summary(status: &Replication) -> String {
    match status.rebuild {
        Some(rebuild) => format!("{} ({})", status.summary, progress(rebuild)),
        None => status.summary.clone(),
    }
}

/// The lines that a plan and an existing pool have in common.
pub(super) fn describe_layout(
    details: &mut Details,
    domain: FailureDomain,
    failures_tolerated: u8,
    network: ReplicationNetwork,
) {
    let domain = word(&domain);
    details
        .add("Copies", format!("3, each in a different {domain}"))
        .add(
            "Failures tolerated",
            plural(failures_tolerated.into(), &domain),
        )
        .add("Network", word(&network));
}

/// The text of `lqx pool show`: `details` and, for a replicated pool, its health and disks.
pub(super) fn show(pool: &Pool, mut details: Details) -> String {
    let (PoolKind::Replicated(settings), Some(status)) = (&pool.kind, &pool.replication) else {
        return details.into();
    };
    details
        .add(
            "Health",
            format!("{}: {}", word(&status.health), status.summary),
        )
        .each("Rebuild", status.rebuild.map(progress));
    describe_layout(
        &mut details,
        status.failure_domain,
        status.failures_tolerated,
        status.network,
    );
    let delay = settings
        .rebuild_delay_seconds
        .unwrap_or(REBUILD_DELAY_SECONDS);
    details
        .each("Memory per disk", settings.disk_memory_mib.map(size::mib))
        .add("Rebuild delay", format!("{delay} s"));
    for problem in &status.problems {
        details
            .add(
                "Problem",
                format!("{} ({})", problem.message, word(&problem.severity)),
            )
            .add("Next step", &problem.hint);
    }
    let rows = status.disks.iter().map(|disk| {
        vec![
            disk_names::name(disk),
            word(&disk.phase),
            size::bytes(disk.size_bytes),
            disk.used_percent
                .map(|it| format!("{} %", it.0))
                .unwrap_or_default(),
            cause(&disk.condition),
        ]
    });
    let disks = table(
        &["disk", "state", "size", "used", "message"],
        rows.collect(),
    );
    format!("{}\n\n{}", String::from(details), disks.trim_end())
}

/// Reports changes of a pool while a command waits, without repeating itself.
#[derive(Debug, Default)]
pub(super) struct Reporter {
    shown: Option<(ReplicationHealth, Option<u8>)>,
    problems: BTreeSet<String>,
}

impl Reporter {
    /// The lines to print for this status.
    pub(crate) fn news(&mut self, status: &Replication) -> Vec<String> {
        let step = status.rebuild.map(|it| it.progress.0 / PROGRESS_STEP);
        let now = (status.health, step);
        let mut lines = Vec::new();
        if self.shown.replace(now) != Some(now) {
            lines.push(summary(status));
        }
        let problems = status.problems.iter();
        let new = problems.filter(|it| !self.problems.contains(&it.kind));
        lines.extend(new.map(|it| format!("{}; {}", it.message, it.hint)));
        self.problems = status.problems.iter().map(|it| it.kind.clone()).collect();
        lines
    }
}

#[cfg(test)]
mod tests {
    use api::units::Percent;

    use super::*;

    #[test]
    fn a_long_rebuild_is_reported_in_steps() {
        let status = |percent| Replication {
            health: ReplicationHealth::Rebuilding,
            summary: "rebuilding".to_owned(),
            failure_domain: FailureDomain::Host,
            failures_tolerated: 0,
            network: ReplicationNetwork::Management,
            rebuild: Some(Rebuild {
                progress: Percent(percent),
                remaining_bytes: 1536 << 20,
            }),
            problems: Vec::new(),
            disks: Vec::new(),
        };
        let mut reporter = Reporter::default();
        assert_eq!(
            reporter.news(&status(1)),
            ["rebuilding (1 % done, about 1.5 GiB left)"]
        );
        let lines = [1, 4, 5, 6].map(|percent| reporter.news(&status(percent)).len());
        assert_eq!(lines, [0, 0, 1, 0]);
    }
}
