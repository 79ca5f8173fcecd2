//! Records what a source VM's disks are, and checks that they stay so.
//!
//! The change version is cheap to read, but it also changes when the VM is renamed or annotated.
//! A new version therefore only causes a comparison of the files: VMware gives a disk a new content
//! ID at the first write after each power-on.

use api::FaultCode;
use api::import_sources::ImportSourceVm;
use futures_util::future::try_join_all;
use hostd_state::records::imports::{DiskIdentity, SourceFile, SourceIdentity};
use hostd_vsphere::{Client, Disk, PowerState, Vm, VmConfig, VmState};

use super::faults::{Problem, changed};
use super::{Session, describe, files, lineage};
use crate::storage::remote::{Chain, Link};

/// Reads the source VM of a plan. ESXi reuses IDs, so the ID alone does not identify it.
pub(super) async fn find(client: &Client, planned: &ImportSourceVm) -> Result<Vm, Problem> {
    let vm = client.vm(&planned.id).await?;
    is_connected(&vm.state)?;
    config(&vm)?;
    let found = describe::vm(&vm);
    let is_same = match (planned.instance_uuid, found.instance_uuid) {
        (Some(planned), Some(found)) => planned == found,
        _ => planned.uuid == found.uuid,
    };
    if !is_same {
        return Err(Problem::permanent(
            FaultCode::SourceMissing,
            format!("the source now has another VM with the ID {}", planned.id),
            "check the import source's URL, or create a new plan",
        ));
    }
    Ok(vm)
}

pub(super) fn config(vm: &Vm) -> Result<&VmConfig, Problem> {
    vm.config.as_ref().map_err(|reason| unavailable(reason))
}

/// Fails unless the server knows the VM's current power state.
pub(super) fn is_connected(state: &VmState) -> Result<(), Problem> {
    match state.connected {
        true => Ok(()),
        false => Err(unavailable("it is disconnected, orphaned or inaccessible")),
    }
}

fn unavailable(reason: &str) -> Problem {
    Problem::temporary(
        FaultCode::SourceUnavailable,
        format!("the server cannot access the source VM: {reason}"),
        "check the VM's host and datastores in vSphere",
    )
}

/// Fails unless the source VM of a copy is known to be off.
pub(super) fn is_still_off(state: &VmState) -> Result<(), Problem> {
    is_connected(state)?;
    match state.power {
        PowerState::Off => Ok(()),
        PowerState::On | PowerState::Suspended => Err(changed("it was powered on")),
    }
}

/// Describes a VM that is off, and records its files.
pub(super) async fn record(
    session: &Session,
    vm: &Vm,
) -> Result<(ImportSourceVm, SourceIdentity), Problem> {
    let disks = describe::disks(config(vm)?);
    let chains: Vec<_> = (disks.iter().map(|disk| files::open_chain(session, disk))).collect();
    let chains = try_join_all(chains).await?;
    let mut described = describe::vm(vm);
    for (disk, chain) in described.disks.iter_mut().zip(&chains) {
        disk.size_bytes = chain.size();
    }
    let identity = SourceIdentity {
        change_version: vm.state.change_version.clone(),
        disks: chains.iter().map(of_chain).collect(),
    };
    Ok((described, identity))
}

/// Opens a disk if its VM is off and its files are the recorded ones. Also returns the change
/// version from before the comparison.
pub(super) async fn reopen(
    session: &Session,
    source: &ImportSourceVm,
    recorded: &DiskIdentity,
) -> Result<(Chain, String), Problem> {
    let vm = find(&session.client, source).await?;
    is_still_off(&vm.state)?;
    let (disk, depth) = user_of(&config(&vm)?.disks, recorded)?;
    let checked = |chain: Chain| match is_unchanged(&of_chain(&chain), recorded) {
        true => Ok(chain),
        false => Err(modified(recorded)),
    };
    let mut chain = checked(files::open_chain(session, disk).await?)?;
    // The copy reads only the recorded files, because a newer snapshot can be deleted at any time.
    if depth > 0 {
        let mut below = disk.clone();
        below.chain = disk.chain[depth..].to_vec();
        chain = checked(files::open_chain(session, &below).await?)?;
    }
    Ok((chain, vm.state.change_version.clone()))
}

/// The disk whose chain has the recorded files, and the number of deltas above them.
pub(super) fn user_of<'a>(
    disks: &'a [Disk],
    recorded: &DiskIdentity,
) -> Result<(&'a Disk, usize), Problem> {
    let top = top_path(recorded);
    let found = disks.iter().find_map(|disk| {
        let depth = disk.chain.iter().position(|it| it.to_string() == top)?;
        Some((disk, depth))
    });
    found.ok_or_else(|| changed(&format!("it no longer uses {top}")))
}

/// Fails unless the disks have the recorded content IDs. Reads no file that a running VM locks.
pub(super) async fn compare_descriptors(
    session: &Session,
    disks: &[Disk],
    identity: &SourceIdentity,
) -> Result<(), Problem> {
    for recorded in &identity.disks {
        let (disk, _) = user_of(disks, recorded)?;
        let links = files::of(session, disk)?.inspect().await?;
        let (mut found, mut old) = (of_links(&links), recorded.clone());
        found.files.retain(|it| it.cid.is_some());
        old.files.retain(|it| it.cid.is_some());
        if !is_unchanged(&found, &old) {
            return Err(modified(recorded));
        }
    }
    Ok(())
}

/// Records a VM whose files cannot be read, by the content IDs that the server reports.
pub(super) fn of_export(vm: &Vm) -> Result<SourceIdentity, Problem> {
    let disks = describe::disks(config(vm)?).into_iter().map(|disk| {
        let top = disk.chain.first().map(|file| SourceFile {
            path: file.to_string(),
            size_bytes: 0,
            cid: reported_cid(disk),
        });
        let files = top.into_iter().collect();
        DiskIdentity { files }
    });
    Ok(SourceIdentity {
        change_version: vm.state.change_version.clone(),
        disks: disks.collect(),
    })
}

/// Fails unless the disks have the content IDs of [`of_export`]. Where one is missing, any change
/// to the VM counts.
pub(super) fn compare_export(
    vm: &Vm,
    source: &ImportSourceVm,
    identity: &SourceIdentity,
) -> Result<(), Problem> {
    let disks = lineage::imported_disks(&config(vm)?.disks, &source.disks)?;
    for (disk, recorded) in disks.iter().zip(&identity.disks) {
        let old = recorded.files.first().and_then(|it| it.cid);
        match old.zip(reported_cid(disk)) {
            Some((old, new)) if old != new => return Err(modified(recorded)),
            None if vm.state.change_version != identity.change_version => {
                return Err(changed("it was reconfigured or has run"));
            }
            _ => {}
        }
    }
    Ok(())
}

/// The server's content ID has 128 bits, and ends with the one in the descriptor.
fn reported_cid(disk: &Disk) -> Option<u32> {
    let text = disk.links.first()?.content_id.as_ref()?;
    u128::from_str_radix(text, 16).ok().map(|id| id as u32)
}

fn top_path(recorded: &DiskIdentity) -> &str {
    recorded.files.first().map_or("", |file| file.path.as_str())
}

fn modified(recorded: &DiskIdentity) -> Problem {
    changed(&format!("the disk {} was modified", top_path(recorded)))
}

/// Whether a disk still has the recorded content. A backup job may have added snapshots, which keep
/// their parent's content ID until they are written. It may also have added lines to a descriptor.
pub(super) fn is_unchanged(found: &DiskIdentity, recorded: &DiskIdentity) -> bool {
    let Some(count) = found.files.len().checked_sub(recorded.files.len()) else {
        return false;
    };
    let (added, kept) = found.files.split_at(count);
    let cid = recorded.files.first().and_then(|file| file.cid);
    let is_unwritten = added
        .first()
        .is_none_or(|top| cid.is_some() && top.cid == cid)
        && added.iter().all(|it| it.cid.is_none() || it.cid == cid);
    let is_same = |(new, old): (&SourceFile, &SourceFile)| {
        new.path == old.path
            && new.cid == old.cid
            && (old.cid.is_some() || new.size_bytes == old.size_bytes)
    };
    is_unwritten && kept.iter().zip(&recorded.files).all(is_same)
}

pub(super) fn of_chain(chain: &Chain) -> DiskIdentity {
    of_links(chain.links())
}

fn of_links(links: &[Link]) -> DiskIdentity {
    let files = links.iter().flat_map(|link| {
        link.files.iter().map(|(path, size_bytes)| SourceFile {
            path: path.clone(),
            size_bytes: *size_bytes,
            cid: link.cid.filter(|_| *path == link.path),
        })
    });
    DiskIdentity {
        files: files.collect(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each link is a name, its content ID, and the sizes of its descriptor and its extent.
    fn disk(links: &[(&str, u32, u64, u64)]) -> DiskIdentity {
        let mut files = Vec::new();
        for &(name, cid, descriptor, extent) in links {
            for (suffix, size_bytes, cid) in [("", descriptor, Some(cid)), ("-data", extent, None)]
            {
                files.push(SourceFile {
                    path: format!("[ds] web/{name}{suffix}.vmdk"),
                    size_bytes,
                    cid,
                });
            }
        }
        DiskIdentity { files }
    }

    #[test]
    fn a_snapshot_changes_a_disk_only_once_it_is_written() {
        let base = ("web", 7, 500, 4096);
        let (empty, written) = (("web-1", 7, 300, 512), ("web-2", 8, 300, 512));
        for (links, expected) in [
            (vec![base], true),
            (vec![empty, base], true),
            (vec![empty, ("web", 7, 523, 4096)], true),
            (vec![written, base], false),
            (vec![empty, written, base], false),
            (vec![("web", 8, 500, 4096)], false),
            (vec![("web", 7, 500, 8192)], false),
            (vec![("moved", 7, 500, 4096)], false),
            (vec![], false),
        ] {
            let found = is_unchanged(&disk(&links), &disk(&[base]));
            assert_eq!(found, expected, "{links:?}");
        }
    }
}
