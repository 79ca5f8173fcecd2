//! A table of records, found by ID and by a name that is unique within the record's project.
//!
//! A record in the trash has given up its name, and only `get` and `iter` return it.

mod ownership;
mod reads;

use std::collections::{BTreeMap, BTreeSet};
use std::marker::PhantomData;
use std::sync::Arc;

use api::ids::ProjectId;
use api::names::{Name, Ref};
use serde::de::value::{MapAccessDeserializer, SeqAccessDeserializer};
use serde::de::{MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use uuid::Uuid;

use self::ownership::Ownership;
pub(crate) use self::ownership::{Owned, Scope};
use self::reads::Reads;
use crate::records::parts::Writes;

/// What a table holds.
pub trait Record {
    /// Its id.
    fn id(&self) -> Uuid;
    /// Its name, unique in its project.
    fn name(&self) -> &Name;
}

/// Records in the order of their ids. The index by name is derived, and not saved. A copy of the table shares the records with it.
#[derive(Debug, PartialEq, Eq)]
pub struct Table<R> {
    records: BTreeMap<Uuid, Arc<R>>,
    names: BTreeMap<ProjectId, BTreeMap<Name, Uuid>>,
    /// The IDs of each project's records. Derived like `names`.
    members: BTreeMap<ProjectId, BTreeSet<Uuid>>,
    reads: Reads,
    writes: Writes,
    ownership: Ownership,
    /// Set only while a command runs.
    scope: Option<Scope>,
    /// Empty between commands.
    removed: Vec<(Uuid, ProjectId)>,
}

impl<R> Default for Table<R> {
    fn default() -> Self {
        Self {
            records: BTreeMap::new(),
            names: BTreeMap::new(),
            members: BTreeMap::new(),
            reads: Reads::default(),
            writes: Writes::default(),
            ownership: Ownership::default(),
            scope: None,
            removed: Vec::new(),
        }
    }
}

impl<R> Clone for Table<R> {
    fn clone(&self) -> Self {
        self.reads.add(self.records.len());
        Self {
            records: self.records.clone(),
            names: self.names.clone(),
            members: self.members.clone(),
            reads: self.reads.clone(),
            writes: self.writes,
            ownership: self.ownership.clone(),
            scope: self.scope.clone(),
            removed: self.removed.clone(),
        }
    }
}

impl<R: Record> Table<R> {
    /// By id.
    pub fn get(&self, id: Uuid) -> Option<&R> {
        self.reads.add(1);
        self.records.get(&id).map(Arc::as_ref)
    }

    /// By id, to be looked at while the table changes.
    pub(crate) fn share(&self, id: Uuid) -> Option<Arc<R>> {
        self.records.get(&id).cloned()
    }

    /// By name, in the current command's project or else in the default project.
    pub fn named(&self, name: &Name) -> Option<&R> {
        self.named_in(self.current_project(), name)
    }

    /// By ID or name. A command finds only the records of its project and shared records.
    pub fn find(&self, reference: &Ref) -> Option<&R> {
        let in_scope = |record: &&R| self.in_scope(record.id());
        match reference {
            Ref::Id(id) => self.get_live(*id).filter(in_scope),
            Ref::Name(name) => {
                (self.named(name).filter(in_scope)).or_else(|| self.shared_named(name))
            }
        }
    }

    /// All, in the order of their ids: with time-ordered ids, the oldest first.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = &R> {
        self.reads.add(self.records.len());
        self.records.values().map(Arc::as_ref)
    }

    /// The records outside the trash, in the order of their IDs.
    pub fn live(&self) -> impl DoubleEndedIterator<Item = &R> {
        self.iter().filter(|it| !self.is_trashed(it.id()))
    }

    fn get_live(&self, id: Uuid) -> Option<&R> {
        self.get(id).filter(|_| !self.is_trashed(id))
    }

    /// The live records of one project, or of all, in the order of their IDs.
    pub(crate) fn iter_in(&self, project: Option<ProjectId>) -> Box<dyn Iterator<Item = &R> + '_> {
        match project {
            None => Box::new(self.live()),
            Some(_) => Box::new(self.ids(project).filter_map(|id| self.get(*id))),
        }
    }

    /// How many records have been looked up, scanned or copied. 0 without debug assertions.
    pub fn reads(&self) -> u64 {
        self.reads.total()
    }

    /// How many.
    pub fn len(&self) -> usize {
        self.records.len()
    }

    /// None at all.
    pub fn is_empty(&self) -> bool {
        self.records.is_empty()
    }

    /// How often a record has been written or removed.
    pub(crate) fn writes(&self) -> u64 {
        self.writes.0
    }

    /// Writes a record, new or changed.
    pub(crate) fn put(&mut self, record: R) {
        self.writes.count();
        self.put_uncounted(record);
    }

    /// Writes a record of which only the revision has changed.
    pub(crate) fn put_uncounted(&mut self, record: R) {
        let id = record.id();
        let (project, name) = (self.project(id), record.name().clone());
        if let Some(old) = self.records.insert(id, Arc::new(record))
            && *old.name() != name
            && !self.is_trashed(id)
        {
            self.unindex(project, old.name());
        }
        self.index(id, project, name);
    }

    /// Takes a record out.
    pub(crate) fn remove(&mut self, id: Uuid) -> Option<Arc<R>> {
        let old = self.records.remove(&id)?;
        self.writes.count();
        let project = self.ownership.projects.remove(&id);
        if !self.ownership.trashed.remove(&id) {
            self.unindex(project.unwrap_or_default(), old.name());
        }
        self.ownership.shared.remove(&id);
        self.removed.extend(project.map(|project| (id, project)));
        Some(old)
    }

    /// Every name leads to a record of that name, and every record has a name that leads to it.
    pub(crate) fn names_agree(&self) -> bool {
        let is_indexed = |record: &R| {
            let found = self.named_in(self.project(record.id()), record.name());
            found.map(R::id) == Some(record.id())
        };
        let names: usize = self.names.values().map(BTreeMap::len).sum();
        let members: usize = self.members.values().map(BTreeSet::len).sum();
        names + self.ownership.trashed.len() == self.records.len()
            && members == names
            && self.live().all(is_indexed)
    }
}

/// The stored form of a table with ownership. Other tables are stored as a list of their records.
#[derive(Serialize, Deserialize)]
struct Stored<R, O> {
    records: Vec<R>,
    ownership: O,
}

impl<R: Serialize> Serialize for Table<R> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let records = self.records.values().map(Arc::as_ref);
        if self.ownership == Ownership::default() {
            return serializer.collect_seq(records);
        }
        let (records, ownership) = (records.collect(), &self.ownership);
        Stored::<&R, _> { records, ownership }.serialize(serializer)
    }
}

struct StoredVisitor<R>(PhantomData<R>);

impl<'de, R: Deserialize<'de>> Visitor<'de> for StoredVisitor<R> {
    type Value = Stored<R, Ownership>;

    fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("a table of records")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, records: A) -> Result<Self::Value, A::Error> {
        Ok(Stored {
            records: Vec::deserialize(SeqAccessDeserializer::new(records))?,
            ownership: Ownership::default(),
        })
    }

    fn visit_map<A: MapAccess<'de>>(self, fields: A) -> Result<Self::Value, A::Error> {
        Stored::deserialize(MapAccessDeserializer::new(fields))
    }
}

impl<'de, R: Record + Deserialize<'de>> Deserialize<'de> for Table<R> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let stored = deserializer.deserialize_any(StoredVisitor::<R>(PhantomData))?;
        let mut table = Self {
            ownership: stored.ownership,
            ..Self::default()
        };
        for record in stored.records {
            let namesake = table.named_in(table.project(record.id()), record.name());
            if (namesake.is_some() && !table.is_trashed(record.id()))
                || table.get(record.id()).is_some()
            {
                return Err(serde::de::Error::custom("duplicate record name or ID"));
            }
            table.put(record);
        }
        Ok(table)
    }
}
