//! The project of each record in a table, and lookups that are limited to one project.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use api::ids::ProjectId;
use api::names::{Name, Ref};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::Record;
use crate::records::Table;

/// The stored part of ownership. It is empty until projects, sharing or the trash are used.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Ownership {
    /// Records that are not listed belong to the default project.
    pub(super) projects: BTreeMap<Uuid, ProjectId>,
    pub(super) shared: BTreeSet<Uuid>,
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(super) trashed: BTreeSet<Uuid>,
}

/// The records that the current command can reference, apart from shared records.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Scope {
    pub(crate) project: ProjectId,
    /// If set, only these records of the project.
    pub(crate) only: Option<Arc<BTreeSet<Uuid>>>,
}

impl<R: Record> Table<R> {
    /// The project of a record. A record that is not stored yet belongs to the current command's
    /// project.
    pub fn project(&self, id: Uuid) -> ProjectId {
        match self.ownership.projects.get(&id) {
            Some(project) => *project,
            None if self.scope.is_none() || self.records.contains_key(&id) => ProjectId::DEFAULT,
            None => self.current_project(),
        }
    }

    /// Whether every project can reference the record.
    pub fn is_shared(&self, id: Uuid) -> bool {
        self.ownership.shared.contains(&id)
    }

    /// Whether the record is in the trash.
    pub fn is_trashed(&self, id: Uuid) -> bool {
        self.ownership.trashed.contains(&id)
    }

    pub(crate) fn trashed_len(&self) -> usize {
        self.ownership.trashed.len()
    }

    /// Finds a record by its name in a project.
    pub fn named_in(&self, project: ProjectId, name: &Name) -> Option<&R> {
        self.get(*self.names.get(&project)?.get(name)?)
    }

    pub(crate) fn scope(&self) -> Option<Scope> {
        self.scope.clone()
    }

    /// Whether the current command can reference the record.
    pub(crate) fn in_scope(&self, id: Uuid) -> bool {
        self.scope.as_ref().is_none_or(|scope| {
            let is_listed = scope.only.as_ref().is_none_or(|only| only.contains(&id));
            (self.project(id) == scope.project && is_listed) || self.is_shared(id)
        })
    }

    /// Like [`Self::find`], but also accepts any ID and the names of the default project.
    pub(crate) fn find_anywhere(&self, reference: &Ref) -> Option<&R> {
        self.find(reference).or_else(|| match reference {
            Ref::Id(id) => self.get_live(*id),
            Ref::Name(name) => self.named_in(ProjectId::DEFAULT, name),
        })
    }

    pub(super) fn shared_named(&self, name: &Name) -> Option<&R> {
        let mut shared = (self.ownership.shared.iter()).filter_map(|id| self.get_live(*id));
        shared.find(|record| record.name() == name)
    }

    pub(super) fn current_project(&self) -> ProjectId {
        (self.scope.as_ref()).map_or(ProjectId::DEFAULT, |scope| scope.project)
    }

    pub(super) fn index(&mut self, id: Uuid, project: ProjectId, name: Name) {
        if !self.is_trashed(id) {
            self.names.entry(project).or_default().insert(name, id);
            self.members.entry(project).or_default().insert(id);
        }
        match project.is_default() {
            true => self.ownership.projects.remove(&id),
            false => self.ownership.projects.insert(id, project),
        };
    }

    pub(super) fn unindex(&mut self, project: ProjectId, name: &Name) {
        if let Some(names) = self.names.get_mut(&project) {
            if let Some((id, members)) = names.remove(name).zip(self.members.get_mut(&project)) {
                members.remove(&id);
            }
            if names.is_empty() {
                self.members.remove(&project);
                self.names.remove(&project);
            }
        }
    }
}

/// A table whose records belong to projects, without its record type.
pub(crate) trait Owned {
    /// The project and name of a stored record.
    fn entry(&self, id: Uuid) -> Option<(ProjectId, &Name)>;
    fn shares(&self, id: Uuid) -> bool;
    /// Whether the record belongs to another project than the current command.
    fn is_foreign(&self, id: Uuid) -> bool;
    fn id_named(&self, project: ProjectId, name: &Name) -> Option<Uuid>;
    fn shared_id_named(&self, name: &Name) -> Option<Uuid>;
    /// The IDs of one project's live records, or of all, in ascending order.
    fn ids(&self, project: Option<ProjectId>) -> Box<dyn ExactSizeIterator<Item = &Uuid> + '_>;
    /// The projects that own at least one live record.
    fn owners(&self) -> Vec<ProjectId>;
    fn set_scope(&mut self, scope: Option<Scope>);
    fn set_shared(&mut self, id: Uuid, shared: bool);
    /// Hides a record, or returns it to a project in which its name is free.
    fn set_trashed(&mut self, id: Uuid, trashed: bool);
    /// Moves a record to a project in which its name is free.
    fn transfer(&mut self, id: Uuid, to: ProjectId);
    /// The records that were removed from projects other than the default since the last call.
    fn take_removed(&mut self) -> Vec<(Uuid, ProjectId)>;
}

impl<R: Record> Owned for Table<R> {
    fn entry(&self, id: Uuid) -> Option<(ProjectId, &Name)> {
        Some((self.project(id), self.get(id)?.name()))
    }

    fn shares(&self, id: Uuid) -> bool {
        self.is_shared(id)
    }

    fn is_foreign(&self, id: Uuid) -> bool {
        self.project(id) != self.current_project()
    }

    fn id_named(&self, project: ProjectId, name: &Name) -> Option<Uuid> {
        self.named_in(project, name).map(Record::id)
    }

    fn shared_id_named(&self, name: &Name) -> Option<Uuid> {
        self.shared_named(name).map(Record::id)
    }

    fn ids(&self, project: Option<ProjectId>) -> Box<dyn ExactSizeIterator<Item = &Uuid> + '_> {
        match project.map(|project| self.members.get(&project)) {
            None if self.ownership.trashed.is_empty() => Box::new(self.records.keys()),
            None => {
                let live = self.records.keys().filter(|id| !self.is_trashed(**id));
                Box::new(Vec::from_iter(live).into_iter())
            }
            Some(Some(members)) => Box::new(members.iter()),
            Some(None) => Box::new(std::iter::empty()),
        }
    }

    fn owners(&self) -> Vec<ProjectId> {
        self.names.keys().copied().collect()
    }

    fn set_scope(&mut self, scope: Option<Scope>) {
        self.scope = scope;
    }

    fn set_shared(&mut self, id: Uuid, shared: bool) {
        match shared {
            true => self.ownership.shared.insert(id),
            false => self.ownership.shared.remove(&id),
        };
    }

    fn set_trashed(&mut self, id: Uuid, trashed: bool) {
        let Some(name) = self.get(id).map(|record| record.name().clone()) else {
            return;
        };
        self.writes.count();
        if trashed && self.ownership.trashed.insert(id) {
            self.unindex(self.project(id), &name);
        } else if !trashed && self.ownership.trashed.remove(&id) {
            self.index(id, self.project(id), name);
        }
    }

    fn transfer(&mut self, id: Uuid, to: ProjectId) {
        if let Some(name) = self.get(id).map(|record| record.name().clone()) {
            if !self.is_trashed(id) {
                self.unindex(self.project(id), &name);
            }
            self.index(id, to, name);
        }
    }

    fn take_removed(&mut self) -> Vec<(Uuid, ProjectId)> {
        std::mem::take(&mut self.removed)
    }
}
