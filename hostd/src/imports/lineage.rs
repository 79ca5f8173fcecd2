//! Resolves an import's snapshots by name, and checks that the source VM descends from them.
//!
//! Nothing is cached: a new registration changes the IDs of snapshots, and any removal their files.

use std::time::Duration;

use api::FaultCode;
use api::import_sources::{ImportSourceDisk, ImportSourceVm};
use hostd_sys::timers;
use hostd_vsphere::{Client, Disk, PendingTask, Snapshots, Vm};

use super::faults::{Problem, changed, snapshot_task};
use super::identity;

/// The pause before a break is confirmed. vCenter's properties can lag behind a finished task.
pub(super) const RECHECK: Duration = Duration::from_secs(3);
/// The server's capacity can be rounded. The copy compares the exact size of each descriptor.
const ROUNDING: u64 = 1 << 20;

/// A source VM and snapshots of it. All disks are in the order of the import's volumes.
pub(super) struct Lineage {
    pub(super) vm: Vm,
    /// The disks that the VM runs from.
    pub(super) live: Vec<Disk>,
    /// One for each requested name. Each chain is a proper suffix of the next, and of the live one.
    pub(super) frozen: Vec<Frozen>,
}

/// A snapshot.
pub(super) struct Frozen {
    pub(super) id: String,
    pub(super) disks: Vec<Disk>,
}

/// Reads the snapshots `names`, oldest first, at a time when no task changes the VM's snapshots.
/// Only a broken lineage is a permanent problem.
pub(super) async fn resolve(
    client: &Client,
    source: &ImportSourceVm,
    names: &[String],
) -> Result<Lineage, Problem> {
    let mut is_confirmation = false;
    loop {
        match Box::pin(read(client, source, names)).await {
            Err(problem) if problem.is(FaultCode::SourceChanged) && !is_confirmation => {}
            result => return result.map_err(Problem::unless_missing),
        }
        is_confirmation = true;
        timers::pause(RECHECK).await;
    }
}

/// The snapshots of a VM, unless a task is changing them.
pub(super) async fn settled(client: &Client, vm: &str) -> Result<Snapshots, Problem> {
    let found = client.snapshots(vm).await?;
    match found.pending.iter().any(PendingTask::changes_snapshots) {
        true => Err(snapshot_task()),
        false => Ok(found),
    }
}

async fn read(
    client: &Client,
    source: &ImportSourceVm,
    names: &[String],
) -> Result<Lineage, Problem> {
    let before = settled(client, &source.id).await?;
    let vm = identity::find(client, source).await?;
    let mut frozen = Vec::new();
    for name in names {
        let count = before.all.iter().filter(|it| it.name == *name).count();
        let id = match before.named(name) {
            Some(snapshot) if count == 1 => snapshot.id.clone(),
            // After the deletion of one, the other would take its place with different content.
            Some(_) => return Err(changed(&format!("several snapshots are named `{name}`"))),
            None => {
                return Err(changed(&format!(
                    "snapshot `{name}` was deleted or renamed"
                )));
            }
        };
        let disks = client.snapshot_disks(&vm, &id).await?;
        frozen.push(Frozen { id, disks });
    }
    let after = settled(client, &source.id).await?;
    if before.all != after.all
        || before.current != after.current
        || before.consolidation_needed != after.consolidation_needed
    {
        return Err(snapshot_task());
    }
    let live = imported_disks(&identity::config(&vm)?.disks, &source.disks)?;
    let mut newer = live.clone();
    for snapshot in frozen.iter_mut().rev() {
        newer = ancestors(&snapshot.disks, &newer)?;
        snapshot.disks.clone_from(&newer);
    }
    Ok(Lineage { vm, live, frozen })
}

/// Orders a VM's disks like the imported ones. Files identify them, because vSphere can renumber
/// labels. The recorded file is gone if it was a delta whose snapshot has been removed.
pub(super) fn imported_disks(
    disks: &[Disk],
    imported: &[ImportSourceDisk],
) -> Result<Vec<Disk>, Problem> {
    if disks.len() != imported.len() {
        return Err(changed("a disk was added or removed"));
    }
    let only = |is_match: &dyn Fn(&str) -> bool| {
        let has_file = |disk: &&Disk| disk.chain.iter().any(|it| is_match(&it.to_string()));
        let mut found = disks.iter().filter(has_file);
        found.next().filter(|_| found.next().is_none())
    };
    let mut ordered: Vec<Disk> = Vec::new();
    for old in imported {
        let disk = only(&|path: &str| path == old.file)
            .or_else(|| only(&|path: &str| stem(path) == stem(&old.file)))
            .filter(|disk| ordered.iter().all(|it| it.key != disk.key))
            .ok_or_else(|| disk_changed(&old.label, "was moved or replaced"))?;
        if disk.capacity.abs_diff(old.size_bytes) >= ROUNDING {
            return Err(disk_changed(&old.label, "was resized"));
        }
        ordered.push(disk.clone());
    }
    Ok(ordered)
}

/// For each of the `newer` disks, the one in `older` from which it descends.
fn ancestors(older: &[Disk], newer: &[Disk]) -> Result<Vec<Disk>, Problem> {
    let ancestor = |disk: &Disk| {
        let how = match older.iter().find(|it| it.key == disk.key) {
            None => "was added",
            Some(old) if is_independent(old) || is_independent(disk) => "is independent",
            Some(old) if old.capacity != disk.capacity => "was resized",
            Some(old) if descends(disk, old) => return Ok(old.clone()),
            Some(_) => "was reverted or replaced",
        };
        Err(disk_changed(&disk.label, how))
    };
    newer.iter().map(ancestor).collect()
}

/// Whether `disk` consists of the files of `old` and at least one more delta.
fn descends(disk: &Disk, old: &Disk) -> bool {
    (1..disk.chain.len()).contains(&old.chain.len()) && disk.chain.ends_with(&old.chain)
}

pub(super) fn is_independent(disk: &Disk) -> bool {
    disk.mode.starts_with("independent")
}

/// The part of a descriptor's path that a disk shares with its deltas, such as `web-000001.vmdk`.
pub(super) fn stem(path: &str) -> &str {
    let name = path.strip_suffix(".vmdk").unwrap_or(path);
    match name.rsplit_once('-') {
        Some((stem, number)) if number.len() == 6 && number.parse::<u32>().is_ok() => stem,
        _ => name,
    }
}

fn disk_changed(label: &str, how: &str) -> Problem {
    changed(&format!("disk `{}` {how}", label.escape_debug()))
}

#[cfg(test)]
mod tests {
    use hostd_vsphere::DatastoreFile;

    use super::*;

    fn disk(key: i32, chain: &[&str]) -> Disk {
        let file = |name: &&str| DatastoreFile::parse("dc", &format!("[ds] {name}.vmdk")).unwrap();
        Disk {
            key,
            label: "Hard disk".to_owned(),
            controller_key: 0,
            unit: 0,
            capacity: 1 << 30,
            chain: chain.iter().map(file).collect(),
            links: Vec::new(),
            native_4k: false,
            datastore_type: "NFS".to_owned(),
            thin: false,
            rdm: false,
            encrypted: false,
            shared: false,
            mode: "persistent".to_owned(),
            uuid: None,
        }
    }

    #[test]
    fn disks_of_equal_size_are_identified_by_their_files() {
        let imported = ["a", "b-000001"].map(|name| ImportSourceDisk {
            file: format!("[ds] {name}.vmdk"),
            size_bytes: 1 << 30,
            ..ImportSourceDisk::default()
        });
        let keys = |disks: &[Disk]| {
            let ordered = imported_disks(disks, &imported).ok()?;
            Some((ordered[0].key, ordered[1].key))
        };
        let mut disks = [disk(1, &["b-000002", "b"]), disk(2, &["a-000001", "a"])];
        assert_eq!(keys(&disks), Some((2, 1)));
        assert_eq!(keys(&disks[..1]), None);
        assert_eq!(keys(&[disk(1, &["a"]), disk(2, &["c"])]), None);
        assert_eq!(keys(&[disk(1, &["a", "b"]), disk(2, &["c"])]), None);
        disks[0].capacity *= 2;
        assert_eq!(keys(&disks), None);
    }

    #[test]
    fn a_disk_descends_from_a_snapshot_only_through_further_deltas() {
        let frozen = [disk(1, &["d1", "base"])];
        let mut independent = disk(1, &["d2", "d1", "base"]);
        independent.mode = "independent_persistent".to_owned();
        for (live, expected) in [
            (disk(1, &["d2", "d1", "base"]), true),
            (disk(1, &["d3", "d2", "d1", "base"]), true),
            (disk(1, &["d1", "base"]), false),
            (disk(1, &["d3", "d2", "base"]), false),
            (disk(2, &["d2", "d1", "base"]), false),
            (independent, false),
        ] {
            let found = ancestors(&frozen, std::slice::from_ref(&live));
            assert_eq!(found.is_ok(), expected, "{live:?}");
        }
    }
}
