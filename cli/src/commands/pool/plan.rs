//! Shows the plan for a new replicated pool or for additional disks, and asks for confirmation.

use api::pools::replicated::{DiskChoice, PlannedDisk, ReplicationPlan};

use super::replication::{describe_layout, plural};
use crate::failure::Failure;
use crate::output::{Details, note, table};
use crate::size;
use crate::terminal::confirmed;

pub(super) fn text(plan: &ReplicationPlan) -> String {
    let disks = plan.disks.iter().map(|it| {
        vec![
            format!("{}:{}", it.host_name, it.disk),
            size::bytes(it.size_bytes),
            it.model.clone(),
            match &it.erases {
                Some(data) => format!("WILL BE ERASED: {data}"),
                None => "blank".to_owned(),
            },
        ]
    });
    let hosts = plan.hosts.iter().map(|it| {
        vec![
            it.name.to_string(),
            it.disks.to_string(),
            size::bytes(it.raw_bytes),
            size::mib(it.memory_mib),
        ]
    });
    let mut details = Details::default();
    details.add(
        "Usable space",
        format!("about {}", size::bytes(plan.usable_bytes)),
    );
    describe_layout(
        &mut details,
        plan.failure_domain,
        plan.failures_tolerated,
        plan.network,
    );
    details.each("Warning", &plan.warnings);
    format!(
        "{}\n{}\n{}",
        table(&["new disk", "size", "model", "contents"], disks.collect()),
        table(
            &["host", "disks", "raw capacity", "memory taken"],
            hosts.collect()
        ),
        String::from(details)
    )
}

/// Prints the plan and asks whether to `action`. Returns exactly the disks that were shown.
pub(super) fn confirm(
    plan: &ReplicationPlan,
    action: &str,
    yes: bool,
) -> Result<Vec<DiskChoice>, Failure> {
    note(&text(plan));
    let question = format!("Format {} and {action}?", plural(plan.disks.len(), "disk"));
    if !yes && !confirmed(&question)? {
        return Err(Failure::Usage(
            "not confirmed; use --yes to skip the prompt".to_owned(),
        ));
    }
    Ok(plan.disks.iter().map(PlannedDisk::choice).collect())
}
