//! Answers which project owns an object, and checks that no reference crosses projects.

use std::collections::BTreeMap;

use api::events::Event;
use api::events::Noun;
use api::ids::{ProjectId, TaskId};
use api::names::{Name, Ref};
use api::projects::ObjectKind;
use api::volumes::VolumePhase;
use uuid::Uuid;

use crate::records::access::ObjectId;
use crate::records::table::Owned;
use crate::records::{Gather, Refused, State, VmRecord, usage};

/// The ownership of one object.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OwnedObject<'a> {
    /// The object's name.
    pub name: &'a Name,
    /// The owner.
    pub project: ProjectId,
    /// Whether every project can see and use the object.
    pub shared: bool,
}

macro_rules! owned_tables {
    ($($kind:ident: $($field:ident).+;)+) => {
        impl State {
            pub(crate) fn owned(&self, kind: ObjectKind) -> &dyn Owned {
                match kind { $(ObjectKind::$kind => &self.$($field).+,)+ }
            }

            pub(crate) fn owned_mut(&mut self, kind: ObjectKind) -> &mut dyn Owned {
                match kind { $(ObjectKind::$kind => &mut self.$($field).+,)+ }
            }
        }
    };
}

owned_tables! {
    Vm: vms;
    Volume: volumes;
    Image: images;
    Template: templates.uncounted.all;
    Network: networks;
    SecurityGroup: sdn.groups;
    Router: sdn.routers;
    Backup: backups.uncounted.catalog;
}

impl State {
    /// The ownership of an object, if it exists.
    pub fn object(&self, kind: ObjectKind, id: Uuid) -> Option<OwnedObject<'_>> {
        let table = self.owned(kind);
        let (project, name) = table.entry(id)?;
        Some(OwnedObject {
            name,
            project,
            shared: table.shares(id),
        })
    }

    /// The IDs of a project's objects of one kind, or of all such objects, in ascending order.
    pub fn object_ids(
        &self,
        kind: ObjectKind,
        project: Option<ProjectId>,
    ) -> Box<dyn ExactSizeIterator<Item = &Uuid> + '_> {
        self.owned(kind).ids(project)
    }

    /// How many VM and volume records have been read, for tests. See
    /// [`crate::records::Table::reads`].
    pub fn records_read(&self) -> u64 {
        self.vms.reads() + self.volumes.reads()
    }

    /// The project of an object of any kind.
    pub fn project_of(&self, id: Uuid) -> Option<ProjectId> {
        let mut kinds = ObjectKind::ALL.iter();
        kinds.find_map(|kind| Some(self.owned(*kind).entry(id)?.0))
    }

    /// The ID of the object with this name in a project.
    pub fn object_named(&self, kind: ObjectKind, project: ProjectId, name: &Name) -> Option<Uuid> {
        self.owned(kind).id_named(project, name)
    }

    /// The ID of the shared object with this name.
    pub fn shared_object_named(&self, kind: ObjectKind, name: &Name) -> Option<Uuid> {
        self.owned(kind).shared_id_named(name)
    }

    /// A name that identifies a VM in the whole cluster: `PROJECT/NAME`, or `NAME` in the default
    /// project.
    pub fn qualified_name(&self, vm: &VmRecord) -> String {
        let project = self.project(self.vms.project(vm.id.0));
        match project.filter(|project| !project.id.is_default()) {
            Some(project) => format!("{}/{}", project.name, vm.name),
            None => vm.name.to_string(),
        }
    }

    /// Names an object in a refusal, unless it belongs to another project than the command.
    pub(crate) fn mention(&self, kind: ObjectKind, id: Uuid) -> String {
        let (table, noun) = (self.owned(kind), kind.noun());
        match table.entry(id).filter(|_| !table.is_foreign(id)) {
            Some((_, name)) if self.is_trashed(id) => format!("{noun} `{name}` in the trash"),
            Some((_, name)) => format!("{noun} `{name}`"),
            None => format!("another project's {noun}"),
        }
    }
}

/// Adds the project to each change, so that event streams can be filtered after a deletion.
pub(crate) fn label_changes(state: &mut State, changes: &mut [Event]) {
    let kinds = ObjectKind::ALL.iter();
    let removed = kinds.flat_map(|kind| state.owned_mut(*kind).take_removed());
    let removed: BTreeMap<Uuid, ProjectId> = removed.gather();
    if state.projects.is_empty() {
        return;
    }
    for change in changes {
        let project = match change.noun {
            Noun::Task => state.task(TaskId(change.id)).map(|task| task.project),
            _ => (removed.get(&change.id).copied()).or_else(|| state.project_of(change.id)),
        };
        change.project = project.unwrap_or(change.project);
    }
}

/// The objects that a VM's configuration references.
pub(crate) fn used_by(vm: &VmRecord) -> impl Iterator<Item = ObjectId> {
    let object = |kind, id| ObjectId { kind, id };
    let volumes = (vm.volumes()).chain(vm.folders.iter().map(|folder| folder.volume));
    let groups = vm.nics.iter().flat_map(|nic| &nic.security.groups);
    let networks = vm.nics.iter().map(|nic| nic.network);
    (volumes.map(move |id| object(ObjectKind::Volume, id.0)))
        .chain(usage::images(vm).map(move |id| object(ObjectKind::Image, id.0)))
        .chain(networks.map(move |id| object(ObjectKind::Network, id.0)))
        .chain(groups.map(move |id| object(ObjectKind::SecurityGroup, id.0)))
        .chain((vm.start_after.iter()).map(move |id| object(ObjectKind::Vm, id.0)))
}

/// Every reference between objects, as user and target. A router's external network is exempt,
/// because only cluster administrators can choose it.
fn references(state: &State) -> Vec<(ObjectId, ObjectId)> {
    use ObjectKind::{Backup, Image, Network, Router, SecurityGroup, Template, Vm, Volume};
    let object = |kind, id| ObjectId { kind, id };
    let mut all = Vec::new();
    for vm in state.vms().flat_map(VmRecord::and_planned) {
        all.extend(used_by(vm).map(|target| (object(Vm, vm.id.0), target)));
    }
    for volume in state.volumes() {
        let this = object(Volume, volume.id.0);
        let filling = (volume.from_image).filter(|_| volume.phase == VolumePhase::Creating);
        let image = volume.linked_to().or(filling);
        all.extend(image.map(|image| (this, object(Image, image.0))));
        let copies = state.copies(volume.id);
        all.extend(copies.map(|copy| (object(Volume, copy.id.0), this)));
    }
    for template in state.templates() {
        let this = object(Template, template.id.0);
        all.extend(template.images().map(|id| (this, object(Image, id.0))));
        all.extend((template.capture.as_ref()).map(|it| (this, object(Vm, it.vm.0))));
    }
    for group in state.security_groups().iter() {
        for rule in &group.rules {
            if let Some(Ref::Id(other)) = rule.group {
                let this = object(SecurityGroup, group.id.0);
                all.push((this, object(SecurityGroup, other)));
            }
        }
    }
    for router in state.routers().iter() {
        let networks = router.networks.iter().map(|id| object(Network, id.0));
        all.extend(networks.map(|network| (object(Router, router.id.0), network)));
    }
    for backup in state.backups() {
        all.push((object(Backup, backup.id.0), object(Vm, backup.vm.0)));
    }
    for floating in state.floating_ips().values() {
        let router = object(Router, floating.router.0);
        all.extend(floating.vm.map(|vm| (router, object(Vm, vm.0))));
    }
    all
}

/// Refuses a state in which an object uses another project's object that is not shared.
pub(crate) fn check_references(state: &State) -> Result<(), Refused> {
    if state.projects.is_empty() {
        return Ok(());
    }
    // The references of an object in the trash are checked at its restore.
    let find = |it: ObjectId| (state.object(it.kind, it.id)).filter(|_| !state.is_trashed(it.id));
    let describe = |kind: ObjectKind, object: OwnedObject<'_>| {
        let project = state.project(object.project).map(|it| it.name.as_str());
        let (noun, project) = (kind.noun(), project.unwrap_or_default());
        format!("{noun} `{}` in project `{project}`", object.name)
    };
    for (from, to) in references(state) {
        let Some((user, target)) = find(from).zip(find(to)) else {
            continue;
        };
        // A router controls all traffic of its networks, so sharing them is not enough.
        let is_usable = target.shared && from.kind != ObjectKind::Router;
        if user.project != target.project && !is_usable {
            let (user, target) = (describe(from.kind, user), describe(to.kind, target));
            return Err(Refused::in_use(
                format!("{user} would depend on {target}"),
                "move the objects together, or share the image or network",
            ));
        }
    }
    Ok(())
}
