//! The objects that a backed-up VM refers to, and how they are found again: by ID, then by name.

use std::collections::BTreeMap;

use api::ids::{ProjectId, VmId};
use api::names::{Name, Ref};
use api::projects::ObjectKind;
use api::vms::{BootSpec, VmCreate, VmPhase};
use uuid::Uuid;

use crate::jobs::sites::newer_settings::known_level;
use crate::records::backups::{Contents, DiskOrigin, Reference, References};
use crate::records::{Feature, Gather, Refused, State, VmRecord};
use crate::rules::resource_pools::check_member;

impl Reference {
    fn new(state: &State, id: Uuid, name: &Name) -> Self {
        let (name, key) = (name.clone(), state.replica(VmId(id)).map(|it| it.key));
        Self { id, name, key }
    }

    fn of(state: &State, kind: ObjectKind, id: Uuid) -> Option<Self> {
        Some(Self::new(state, id, state.object(kind, id)?.name))
    }

    /// The recorded ID, if that object exists and `project` may use it.
    fn usable_id(&self, state: &State, kind: ObjectKind, project: ProjectId) -> Option<Uuid> {
        is_usable(state, kind, project, self.id).then_some(self.id)
    }
}

impl References {
    /// Records what `vm` refers to, and replaces the IDs in `config` by names, which another
    /// cluster can resolve too. `None` if one of the VM's volumes does not exist.
    pub(super) fn capture(state: &State, vm: &VmRecord, config: &mut VmCreate) -> Option<Self> {
        let mut objects = Vec::new();
        for (kind, used) in used_objects(config) {
            if let Ref::Id(id) = *used
                && let Some(object) = Reference::of(state, kind, id)
            {
                *used = Ref::Name(object.name.clone());
                objects.push((kind, object));
            }
        }
        let disks = vm.disks.iter().map(|disk| {
            let volume = state.volume(disk.volume)?;
            let pool = volume.pool.and_then(|id| state.pool(id));
            Some(DiskOrigin {
                lineage: volume.lineage.unwrap_or(volume.id),
                pool: pool.map(|it| it.name.clone()),
            })
        });
        let pool = (vm.resource_pool).and_then(|id| state.resource_pools.get(id.0));
        let dependency = |id: &VmId| Reference::of(state, ObjectKind::Vm, id.0);
        Some(Self {
            project: state.project(state.vms.project(vm.id.0))?.name.clone(),
            disks: disks.collect::<Option<_>>()?,
            objects,
            addresses: (vm.nics.iter())
                .filter_map(|it| Some((it.mac.clone(), state.assigned_address(&it.mac)?)))
                .gather(),
            resource_pool: pool.map(|it| Reference::new(state, it.id.0, &it.name)),
            start_after: vm.start_after.iter().filter_map(dependency).collect(),
            cpus: vm.backing.cpus.clone(),
            substituted: None,
            level: (state.has(Feature::NewerSettings)).then(|| known_level(state, vm.id)),
        })
    }

    /// The resource pool for a VM of `project`. One that cannot be used is added to `omitted`.
    pub(crate) fn find_resource_pool(
        &self,
        state: &State,
        project: ProjectId,
        omitted: &mut Vec<String>,
    ) -> Option<Ref> {
        let (Reference { id, name, .. }, pools) =
            (self.resource_pool.as_ref()?, &state.resource_pools);
        let found = pools.get(*id).or_else(|| pools.named(name));
        let found = found.filter(|it| check_member(state, project, Some(it.id)).is_ok());
        if found.is_none() {
            omitted.push(format!(
                "resource pool `{name}` is omitted: the VM's project has no such pool"
            ));
        }
        found.map(|it| Ref::Id(it.id.0))
    }

    /// The start dependencies that exist and are `allowed`. The others are added to `omitted`.
    pub(crate) fn find_start_after(
        &self,
        state: &State,
        project: ProjectId,
        allowed: &dyn Fn(VmId) -> bool,
        omitted: &mut Vec<String>,
    ) -> Vec<Ref> {
        let mut found = Vec::new();
        for other in &self.start_after {
            let id = (other.usable_id(state, ObjectKind::Vm, project))
                .or_else(|| state.object_named(ObjectKind::Vm, project, &other.name));
            let vm = id.and_then(|id| state.vm(VmId(id)));
            match vm.filter(|it| it.phase != VmPhase::Deleting && allowed(it.id)) {
                Some(vm) => found.push(Ref::Id(vm.id.0)),
                None => omitted.push(format!(
                    "the start dependency on `{}` is omitted: that VM is missing, or cannot start \
                     first",
                    other.name
                )),
            }
        }
        found
    }
}

/// A backup's settings with the IDs of the objects that still exist, and with `groups` mapped. The
/// networks that `networks` maps keep their names.
pub(super) fn resolve(
    state: &State,
    project: ProjectId,
    contents: &Contents,
    networks: &BTreeMap<String, Ref>,
    groups: &BTreeMap<String, Ref>,
) -> Result<VmCreate, Refused> {
    let names = contents.security_groups();
    let is_used = |key: &String| key.parse().is_ok_and(|it: Name| names.contains(&it));
    if let Some(unused) = groups.keys().find(|key| !is_used(key)) {
        let unused = unused.escape_debug();
        return Err(Refused::invalid(
            format!("the backup has no security group `{unused}`"),
            "map one of the backup's `security_groups`",
        ));
    }
    let mut config = contents.config.clone();
    let mut recorded = Vec::from_iter(contents.references.iter().flat_map(|it| &it.objects));
    for (kind, used) in used_objects(&mut config) {
        let Ref::Name(name) = &*used else {
            continue;
        };
        // A shared object can have the name of one of the project's, so each entry is used once.
        let entry = (recorded.iter()).position(|it| it.0 == kind && it.1.name == *name);
        let id = entry.and_then(|at| recorded.remove(at).1.usable_id(state, kind, project));
        let mapped = match kind {
            ObjectKind::Network if lookup(networks, name).is_some() => continue,
            ObjectKind::SecurityGroup => lookup(groups, name).cloned(),
            _ => None,
        };
        if let Some(found) = mapped.or(id.map(Ref::Id)) {
            *used = found;
        }
    }
    Ok(config)
}

/// Describes the CD-ROM images that `project` lacks.
pub(crate) fn missing_discs(state: &State, project: ProjectId, config: &VmCreate) -> Vec<String> {
    let discs = config.cdroms.iter().filter_map(|it| it.image.as_ref());
    let missing = discs.filter(|image| find(state, ObjectKind::Image, project, image).is_none());
    let describe = |image| format!("image `{image}` does not exist; its drive is empty");
    missing.map(describe).collect()
}

/// An object of `project`, or a shared one.
pub(crate) fn find(state: &State, kind: ObjectKind, project: ProjectId, it: &Ref) -> Option<Uuid> {
    match it {
        Ref::Id(id) => is_usable(state, kind, project, *id).then_some(*id),
        Ref::Name(name) => (state.object_named(kind, project, name))
            .or_else(|| state.shared_object_named(kind, name)),
    }
}

pub(crate) fn is_usable(state: &State, kind: ObjectKind, project: ProjectId, id: Uuid) -> bool {
    (state.object(kind, id)).is_some_and(|it| it.project == project || it.shared)
}

/// The target that a user's mapping has for a name.
pub(crate) fn lookup<'a>(map: &'a BTreeMap<String, Ref>, source: &Name) -> Option<&'a Ref> {
    let found = (map.iter()).find(|(key, _)| key.parse::<Name>().is_ok_and(|it| it == *source));
    found.map(|(_, target)| target)
}

fn used_objects(config: &mut VmCreate) -> Vec<(ObjectKind, &mut Ref)> {
    let mut all = Vec::new();
    for nic in &mut config.nics {
        all.push((ObjectKind::Network, &mut nic.network));
        let groups = nic.security.iter_mut().flat_map(|it| &mut it.groups);
        all.extend(groups.map(|it| (ObjectKind::SecurityGroup, it)));
    }
    let boot = match &mut config.boot {
        BootSpec::Kernel { kernel, initrd, .. } => [Some(kernel), initrd.as_mut()],
        BootSpec::Firmware { .. } => [None, None],
    };
    let discs = config.cdroms.iter_mut().map(|cdrom| cdrom.image.as_mut());
    let images = boot.into_iter().chain(discs).flatten();
    all.extend(images.map(|it| (ObjectKind::Image, it)));
    all
}
