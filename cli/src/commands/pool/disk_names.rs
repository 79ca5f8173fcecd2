//! The `HOST:ID` form in which commands name the disks of a replicated pool.

use api::names::Ref;
use api::pools::replicated::{DiskChoice, PoolDisk, PoolDiskPhase};

use crate::args::reference;
use crate::failure::Failure;
use crate::output::joined;

/// A host name cannot contain a colon, but a disk ID can.
fn parse(text: &str) -> Result<(Ref, &str), Failure> {
    match text.trim().split_once(':') {
        Some((host, disk)) if !host.is_empty() && !disk.is_empty() => Ok((reference(host)?, disk)),
        _ => Err(Failure::Usage(format!(
            "`{text}` is not HOST:ID; `lqx pool disks` lists the hosts and IDs"
        ))),
    }
}

pub(super) fn name(disk: &PoolDisk) -> String {
    format!("{}:{}", disk.host_name, disk.disk)
}

/// The disks to add. `erase` names those whose data may be destroyed.
pub(super) fn choices(disks: &[String], erase: &[String]) -> Result<Vec<DiskChoice>, Failure> {
    let mut choices = Vec::new();
    for text in disks {
        let (host, disk) = parse(text)?;
        choices.push(DiskChoice {
            host,
            disk: disk.to_owned(),
            erase: false,
        });
    }
    for text in erase {
        let (host, disk) = parse(text)?;
        let Some(choice) = choices
            .iter_mut()
            .find(|it| it.host == host && it.disk == disk)
        else {
            return Err(Failure::Usage(format!(
                "--erase names `{text}`, which is not among the disks to use; name it in both places"
            )));
        };
        choice.erase = true;
    }
    Ok(choices)
}

fn is_on(disk: &PoolDisk, host: &Ref) -> bool {
    match host {
        Ref::Id(id) => disk.host.0 == *id,
        Ref::Name(name) => disk.host_name == *name,
    }
}

/// The pool's disks on a host, which may have left the cluster.
pub(super) fn on_host<'a>(disks: &'a [PoolDisk], host: &Ref) -> Result<Vec<&'a PoolDisk>, Failure> {
    let found: Vec<_> = disks.iter().filter(|disk| is_on(disk, host)).collect();
    let mut hosts: Vec<_> = found.iter().map(|disk| disk.host).collect();
    hosts.sort_unstable();
    hosts.dedup();
    match hosts.len() {
        0 => Err(Failure::Ended(format!(
            "the pool has no disks on host `{host}`"
        ))),
        1 => Ok(found),
        // A reinstalled host can have the name of the host that it replaces.
        _ => Err(Failure::Usage(format!(
            "the pool has disks on several hosts named `{host}`; use a host ID: {}",
            joined(hosts)
        ))),
    }
}

/// The pool's disk with the name `HOST:ID`. A disk that is being removed can share that name with
/// its replacement; `removing` then selects between them.
pub(super) fn find<'a>(
    disks: &'a [PoolDisk],
    text: &str,
    removing: bool,
) -> Result<&'a PoolDisk, Failure> {
    let (host, id) = parse(text)?;
    let mut found: Vec<_> = disks
        .iter()
        .filter(|it| is_on(it, &host) && it.disk == id)
        .collect();
    let is_meant = |disk: &&PoolDisk| (disk.phase == PoolDiskPhase::Removing) == removing;
    if found.iter().any(is_meant) {
        found.retain(is_meant);
    }
    match found[..] {
        [] => Err(Failure::Ended(format!(
            "the pool has no disk `{text}`; `lqx pool show` lists its disks"
        ))),
        [disk] => Ok(disk),
        _ => Err(Failure::Usage(format!(
            "`{text}` names disks on several hosts; use a host ID: {}",
            joined(found.iter().map(|disk| disk.host))
        ))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn consent_applies_only_to_the_disk_that_it_names() {
        let disks = ["a:pci-0:1", "b:pci-0:1"].map(str::to_owned);
        let chosen = choices(&disks, &["B:pci-0:1".to_owned()]).unwrap();
        let chosen: Vec<_> = chosen
            .iter()
            .map(|it| (it.disk.as_str(), it.erase))
            .collect();
        assert_eq!(chosen, [("pci-0:1", false), ("pci-0:1", true)]);
        for erase in ["c:pci-0:1", "a:other", "a:", ":x", "x"] {
            assert!(choices(&disks, &[erase.to_owned()]).is_err(), "{erase}");
        }
    }
}
