//! Finds a source VM that has a new ID, because it or its host was registered again.
//!
//! No single property proves a match: a copy of a VM has its UUIDs and snapshots, and a linked
//! clone or a backup proxy uses its files.

use std::time::Duration;

use api::FaultCode;
use api::import_sources::ImportSourceVm;
use hostd_state::records::imports::SourceIdentity;
use hostd_vsphere::{Error, Vm};
use tokio::time::Instant;

use super::faults::Problem;
use super::lineage::stem;
use super::{Session, describe, identity};

/// The first and the longest pause between searches by file, each of which lists all VMs.
const PAUSE_MIN: Duration = Duration::from_secs(2);
const PAUSE_MAX: Duration = Duration::from_secs(120);

/// What an import knows about its source VM.
pub(super) struct Wanted<'a> {
    pub(super) vm: &'a ImportSourceVm,
    /// Whether a copy has begun, which depends on the VM's files.
    pub(super) has_copy: bool,
    /// The names of the import's snapshots.
    pub(super) snapshots: &'a [String],
    /// The content that a VM without these snapshots must have.
    pub(super) identity: Option<&'a SourceIdentity>,
}

/// The back-off of one worker's searches.
#[derive(Default)]
pub(super) struct Search {
    listed_at: Option<Instant>,
    pause: Duration,
}

impl Search {
    /// Reads the VM by its ID, or else by its instance UUID or its first disk.
    pub(super) async fn find(
        &mut self,
        session: &Session,
        wanted: &Wanted<'_>,
    ) -> Result<Vm, Problem> {
        let client = &session.client;
        let problem = match identity::find(client, wanted.vm).await {
            Ok(vm) => {
                *self = Self::default();
                return Ok(vm);
            }
            Err(problem)
                if problem.is(FaultCode::SourceMissing)
                    || problem.is(FaultCode::SourceUnavailable) =>
            {
                problem
            }
            Err(problem) => return Err(problem),
        };
        if let Some(uuid) = wanted.vm.instance_uuid {
            let ids = client.find_by_instance_uuid(&uuid.to_string()).await?;
            if let Some(vm) = wanted.among(session, ids).await? {
                return Ok(vm);
            }
        }
        let is_due = self.listed_at.is_none_or(|at| at.elapsed() >= self.pause);
        let Some(disk) = wanted.vm.disks.first().filter(|_| is_due) else {
            return Err(problem);
        };
        let mut ids = client.find_by_file(&disk.file).await?;
        let base = format!("{}.vmdk", stem(&disk.file));
        if ids.is_empty() && base != disk.file {
            ids = client.find_by_file(&base).await?;
        }
        let found = wanted.among(session, ids).await;
        let found = found.and_then(|vm| vm.ok_or(problem));
        if found.is_err() {
            self.listed_at = Some(Instant::now());
            self.pause = (self.pause * 2).clamp(PAUSE_MIN, PAUSE_MAX);
        }
        found
    }
}

impl Wanted<'_> {
    async fn among(&self, session: &Session, ids: Vec<String>) -> Result<Option<Vm>, Problem> {
        let mut found = None;
        for id in ids {
            let vm = match session.client.vm(&id).await {
                Err(Error::NotFound(_)) => continue,
                result => result?,
            };
            if Box::pin(self.accepts(session, &vm)).await? && found.replace(vm).is_some() {
                let cause = "the source VM's ID is no longer valid, and several VMs match it";
                let next = "remove the duplicates from the vSphere inventory";
                return Err(Problem::permanent(FaultCode::SourceMissing, cause, next));
            }
        }
        Ok(found)
    }

    async fn accepts(&self, session: &Session, vm: &Vm) -> Result<bool, Problem> {
        let has_snapshot = (vm.snapshots.iter()).any(|it| self.snapshots.contains(&it.name));
        if !self.matches(&describe::vm(vm), has_snapshot) {
            return Ok(false);
        }
        let Some(recorded) = self.identity.filter(|_| !has_snapshot) else {
            return Ok(true);
        };
        let disks = &identity::config(vm)?.disks;
        match identity::compare_descriptors(session, disks, recorded).await {
            Err(problem) if problem.is(FaultCode::SourceChanged) => Ok(false),
            result => result.map(|()| true),
        }
    }

    fn matches(&self, found: &ImportSourceVm, has_snapshot: bool) -> bool {
        let old = self.vm;
        let has_instance = old.instance_uuid.is_some() && old.instance_uuid == found.instance_uuid;
        let has_bios = old.uuid.is_some() && old.uuid == found.uuid;
        let writes = |file: &str| found.disks.iter().any(|it| stem(&it.file) == stem(file));
        let is_same = match old.disks.iter().all(|it| writes(&it.file)) {
            true => has_instance || has_bios || has_snapshot,
            false => has_instance && (has_snapshot || !self.has_copy),
        };
        is_same && found.unavailable.is_none()
    }
}

/// Updates the fields by which `source` is looked up, and returns whether any has changed.
pub(super) fn follow(source: &mut ImportSourceVm, vm: &Vm) -> bool {
    let found = describe::vm(vm);
    let has_moved = source.id != found.id
        || source.datacenter != found.datacenter
        || source.instance_uuid != found.instance_uuid;
    source.id = found.id;
    source.datacenter = found.datacenter;
    source.instance_uuid = found.instance_uuid;
    has_moved
}

#[cfg(test)]
mod tests {
    use api::import_sources::ImportSourceDisk;
    use uuid::Uuid;

    use super::*;

    fn vm(instance: u128, bios: u128, file: &str) -> ImportSourceVm {
        ImportSourceVm {
            instance_uuid: Some(Uuid::from_u128(instance)),
            uuid: Some(Uuid::from_u128(bios)),
            disks: vec![ImportSourceDisk {
                file: format!("[ds] {file}.vmdk"),
                ..ImportSourceDisk::default()
            }],
            ..ImportSourceVm::default()
        }
    }

    #[test]
    fn a_copy_follows_its_source_but_not_a_clone_or_an_orphan() {
        let planned = vm(1, 1, "web/web");
        let wanted = Wanted {
            vm: &planned,
            has_copy: true,
            snapshots: &[],
            identity: None,
        };
        let mut orphan = planned.clone();
        orphan.unavailable = Some("orphaned".to_owned());
        for (found, has_snapshot, expected) in [
            (vm(2, 1, "web/web"), false, true),
            (vm(2, 2, "web/web-000001"), true, true),
            (vm(2, 2, "web/web"), false, false),
            (vm(1, 1, "restored/web"), false, false),
            (vm(2, 1, "clone/web-000001"), true, false),
            (orphan, true, false),
        ] {
            assert_eq!(wanted.matches(&found, has_snapshot), expected, "{found:?}");
        }
    }
}
