//! Reads the manual's table of operations, which sets the expectations of the contract.

use anyhow::{Context, Result, bail};
use api::pools::PoolKind;

const PAGE: &str = include_str!("../../../../docs/operating/pool-operations.md");

/// Whether the manual promises an operation for a kind of pool. `None` is local storage.
pub fn promises(kind: Option<&PoolKind>, operation: &str) -> Result<bool> {
    let column = match kind {
        None => "Local",
        Some(PoolKind::Nfs { .. }) => "NFS",
        Some(PoolKind::Replicated(_)) => "Replicated",
        Some(PoolKind::SharedLun(_)) => "Shared LUN",
        Some(PoolKind::CephRbd(_)) => "Ceph RBD",
        Some(PoolKind::LvmThin(_)) => "LVM thin",
        Some(PoolKind::Iscsi(_)) => "iSCSI",
    };
    let mut cells = row("Operation")?.into_iter().zip(row(operation)?);
    match cells.find(|(title, _)| *title == column) {
        Some((_, "Yes")) => Ok(true),
        Some((_, "No")) => Ok(false),
        _ => bail!("the manual has no answer for `{operation}` in column `{column}`"),
    }
}

fn row(title: &str) -> Result<Vec<&'static str>> {
    let start = format!("| {title} |");
    let line = PAGE.lines().find(|line| line.starts_with(&start));
    let line = line.with_context(|| format!("the manual has no row `{title}`"))?;
    Ok(line.split('|').map(str::trim).collect())
}
