//! Asks a source what a dry run needs to know beyond the descriptions of its VMs.
//!
//! An outage or a timeout becomes a warning: it must not make a plan skip a VM.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use api::ApiError;
use api::appliances::SourceDetails;
use api::ids::ImportSourceId;
use api::import_plans::{ImportMode, ImportPlanCreate};
use api::import_sources::ImportSourceVm;
use hostd_state::State;
use hostd_state::jobs::imports::{Inspection, Inspections};
use hostd_vsphere::{
    Datastore, DatastoreFile, Disk, Entity, PowerState, Tags, Vm, VmSettings, running_siblings,
};
use tokio::time::Instant;

use super::faults::{Problem, Remedy};
use super::probe::{self, Failure, Missing, Probe};
use super::{Imports, describe, inventory};

/// For all requests after the listing. API clients wait 75 seconds for a reply.
const TIME_LIMIT: Duration = Duration::from_secs(30);

/// Caches what the selected VMs have in common.
struct Inspector {
    probe: Probe,
    is_read_only: Result<bool, Failure>,
    missing_on_vms: Result<Missing, Failure>,
    missing_on_datastores: Result<Missing, Failure>,
    /// The datacenters and names of the datastores from which a descriptor was read. A failure is
    /// not cached, because it may concern only one VM.
    readable: HashSet<(String, String)>,
    /// The result of reading each shared base disk, by the ID of the ESXi host.
    shared: HashMap<(Option<String>, DatastoreFile), Result<(), Failure>>,
    datastores: HashMap<String, Result<Datastore, Failure>>,
}

/// How a disk can be read.
enum Access {
    Files,
    /// Only through an export lease, for this reason.
    Export(String),
}

impl Imports {
    /// Lists a source's VMs, and inspects those that `spec` selects.
    pub(crate) async fn inspect_selection(
        &self,
        source: ImportSourceId,
        spec: &ImportPlanCreate,
    ) -> Result<(Vec<ImportSourceVm>, Inspections), ApiError> {
        let session = self.session(source)?;
        let vms = session.client.list_vms().await.map_err(Problem::from)?;
        let server = session.client.server_addresses().await;
        let mut listed = describe::all(&vms, &server.map_err(Problem::from)?);
        let ids = State::import_selection(spec, &listed)?;
        let selected: Vec<&Vm> = vms.iter().filter(|vm| ids.contains(&vm.id)).collect();
        let siblings = running_siblings(&vms);

        let deadline = Instant::now() + TIME_LIMIT;
        let probe = Probe { session, deadline };
        let ids: Vec<_> = ids.iter().map(String::as_str).collect();
        let storage = async {
            let session = probe.session.clone();
            let mut inspector = Inspector::new(Probe { session, deadline }, &selected).await;
            let (mut inspections, mut exported) = (Inspections::new(), HashSet::new());
            for &vm in &selected {
                let mut found = inspector.known_of(vm);
                if inspector.needs_export(vm, &mut found).await {
                    exported.insert(vm.id.clone());
                } else if let Some(&sibling) = siblings.get(vm.id.as_str()) {
                    inspector.check_locks(vm, sibling, &mut found).await;
                }
                if spec.mode == ImportMode::Warm {
                    inspector.measure_space(vm, &mut found).await;
                }
                found.warnings.dedup();
                inspections.insert(vm.id.clone(), found);
            }
            (inspections, exported)
        };
        let client = &probe.session.client;
        let ((mut inspections, exported), settings, tags) = tokio::join!(
            storage,
            probe.run(client.settings(&selected)),
            probe.run(client.tags(&ids)),
        );
        for described in &mut listed {
            described.needs_export = exported.contains(&described.id);
            let vm = selected.iter().find(|vm| vm.id == described.id);
            if let Some((vm, found)) = vm.zip(inspections.get_mut(&described.id)) {
                add_inventory(vm, &settings, &tags, &mut described.details, found);
                // The keys remain for the warning that they are not imported.
                if spec.no_vmware_tools {
                    (described.details.guestinfo.values_mut()).for_each(|value| value.0.clear());
                }
            }
        }
        Ok((listed, inspections))
    }
}

/// Adds what the source has reported about a VM's settings and tags, or a warning in its place.
fn add_inventory(
    vm: &Vm,
    settings: &Result<HashMap<String, VmSettings>, Failure>,
    tags: &Result<Tags, Failure>,
    details: &mut SourceDetails,
    found: &mut Inspection,
) {
    let own = settings.as_ref().ok().and_then(|all| all.get(&vm.id));
    if let Some(own) = own {
        inventory::add_settings(own, details, found);
    }
    details.incomplete = tags.is_err() || own.is_none_or(|it| it.is_incomplete);
    match settings {
        Err(failure) => warn(
            found,
            "the settings, devices, attributes and rules",
            failure,
        ),
        Ok(_) if own.is_some_and(|it| !it.is_incomplete) => {}
        Ok(_) => found.warnings.push(
            "some rules, attributes or port group policies are missing, because the user cannot \
             read the whole inventory"
                .to_owned(),
        ),
    }
    if let Err(failure) = tags {
        warn(found, "the tags", failure);
    }
    let tags = tags.as_ref().ok().and_then(|all| all.get(&vm.id));
    let tags = tags.map_or(&[][..], Vec::as_slice);
    let attributes = own.map_or(&[][..], |it| &it.attributes[..]);
    details.tags = inventory::tags(&vm.folder, tags, attributes, &mut found.changed);
}

impl Inspector {
    async fn new(probe: Probe, selected: &[&Vm]) -> Self {
        let (mut vms, mut datastores) = (Vec::new(), Vec::new());
        for vm in selected {
            vms.push(vm.id.clone());
            datastores.extend(datastore_ids(vm));
        }
        let is_read_only = probe.run(probe.session.client.is_read_only()).await;
        let missing_on_vms = probe.missing_privileges(Entity::Vm, vms).await;
        let missing_on_datastores = probe
            .missing_privileges(Entity::Datastore, datastores)
            .await;
        Self {
            probe,
            is_read_only,
            missing_on_vms,
            missing_on_datastores,
            readable: HashSet::new(),
            shared: HashMap::new(),
            datastores: HashMap::new(),
        }
    }

    /// The part of an inspection that needs no further request.
    fn known_of(&self, vm: &Vm) -> Inspection {
        let mut found = Inspection::default();
        for disk in probe::disks(vm) {
            let deltas = &disk.links[..disk.links.len().saturating_sub(1)];
            let sizes = deltas.iter().filter_map(|link| link.size);
            found.delta_bytes = sizes.fold(found.delta_bytes, u64::saturating_add);
            found.snapshot_depth = found.snapshot_depth.max(deltas.len() as u32);
        }
        match &self.is_read_only {
            Ok(is_read_only) => found.is_read_only = *is_read_only,
            Err(failure) => warn(&mut found, "the server's licence", failure),
        }
        for (missing, ids) in [
            (&self.missing_on_vms, vec![vm.id.clone()]),
            (&self.missing_on_datastores, datastore_ids(vm)),
        ] {
            match missing {
                Ok(missing) => {
                    for privilege in ids.iter().filter_map(|id| missing.get(id)).flatten() {
                        found.missing_privileges.insert(privilege.id().to_owned());
                    }
                }
                Err(failure) => warn(&mut found, "the user's privileges", failure),
            }
        }
        found
    }

    /// Tries the VM's datastores. Returns whether a disk needs an export, although its description
    /// does not show that.
    async fn needs_export(&mut self, vm: &Vm, found: &mut Inspection) -> bool {
        if !is_in_files(vm) {
            return false;
        }
        for disk in probe::disks(vm) {
            let datastores: HashSet<_> = disk.chain.iter().map(datastore_of).collect();
            if datastores.is_subset(&self.readable) {
                continue;
            }
            let access = self.access(vm, disk).await;
            match access {
                Ok(Access::Files) => self.readable.extend(datastores),
                Ok(Access::Export(why)) => {
                    found
                        .warnings
                        .push(format!("the server does not serve a disk's files: {why}"));
                    return true;
                }
                Err(failure) => {
                    match failure.problem().filter(|it| it.remedy != Remedy::Wait) {
                        Some(problem) => found.unreadable = Some(problem.fault),
                        None => warn(found, "access to the disks", &failure),
                    }
                    break;
                }
            }
        }
        false
    }

    /// Only the base disk decides on an export: a backup job can remove a delta at any time.
    async fn access(&self, vm: &Vm, disk: &Disk) -> Result<Access, Failure> {
        if (disk.links.iter()).any(|link| probe::has_objects(&link.datastore_type)) {
            return Ok(Access::Export(
                "its parent is on vSAN or a Virtual Volume".to_owned(),
            ));
        }
        let base = disk.chain.len() - 1;
        let mut result = self.probe.read_byte(&disk.chain[base]).await;
        if result.is_ok() {
            let extent = self.probe.extent(disk, base).await?;
            if vm.state.power == PowerState::Off {
                let size = self.probe.size(&extent).await;
                if !size.as_ref().is_err_and(Failure::is_lock) {
                    result = size.map(drop);
                }
            }
        }
        match result {
            Ok(()) => Ok(Access::Files),
            Err(failure) if failure.is_unserved() => Ok(Access::Export(failure.to_string())),
            Err(failure) => Err(failure),
        }
    }

    /// Whether a shared file is locked depends on the datastore and the ESXi build, so it is read.
    async fn check_locks(&mut self, vm: &Vm, sibling: &Vm, found: &mut Inspection) {
        if !is_in_files(vm) {
            return;
        }
        for disk in probe::disks(vm) {
            let base = disk.chain.len() - 1;
            let key = (vm.state.host.clone(), disk.chain[base].clone());
            if !probe::disks(sibling)
                .iter()
                .any(|it| it.chain.contains(&key.1))
            {
                continue;
            }
            if !self.shared.contains_key(&key) {
                let extent = self.probe.extent(disk, base).await;
                let result = match extent {
                    Ok(extent) => self.probe.via_host_of(vm).read_byte(&extent).await,
                    // Descriptors are never locked, so this says nothing about the sibling.
                    Err(failure) => return warn(found, "a shared disk file", &failure),
                };
                self.shared.insert(key.clone(), result);
            }
            match &self.shared[&key] {
                Ok(()) => {}
                Err(failure) if failure.is_lock() => found.locked_by = Some(sibling.name.clone()),
                Err(failure) => warn(found, "a shared disk file", failure),
            }
        }
    }

    /// A snapshot's delta is created beside the file that the VM writes.
    async fn measure_space(&mut self, vm: &Vm, found: &mut Inspection) {
        for disk in probe::disks(vm) {
            let Some(top) = disk.links.first() else {
                continue;
            };
            let id = &top.datastore_id;
            if !self.datastores.contains_key(id) {
                let client = &self.probe.session.client;
                let result = self.probe.run(client.refreshed_datastore(id)).await;
                self.datastores.insert(id.clone(), result);
            }
            match self.datastores[id].as_ref().map(probe::space) {
                Ok(Some(space)) if found.datastores.contains(&space) => {}
                Ok(Some(space)) => found.datastores.push(space),
                Ok(None) => found
                    .warnings
                    .push("a datastore is inaccessible".to_owned()),
                Err(failure) => warn(found, "a datastore's free space", failure),
            }
        }
    }
}

/// Whether the description promises files for all disks. Otherwise the VM is blocked or exported.
fn is_in_files(vm: &Vm) -> bool {
    let mut disks = probe::disks(vm).iter();
    disks.all(|disk| probe::is_plain(disk) && !probe::has_objects(&disk.datastore_type))
}

fn datastore_ids(vm: &Vm) -> Vec<String> {
    let links = probe::disks(vm).iter().flat_map(|disk| &disk.links);
    links.map(|link| link.datastore_id.clone()).collect()
}

fn datastore_of(file: &DatastoreFile) -> (String, String) {
    (file.datacenter.clone(), file.datastore.clone())
}

fn warn(found: &mut Inspection, what: &str, failure: &Failure) {
    found
        .warnings
        .push(format!("{what} could not be checked: {failure}"));
}
