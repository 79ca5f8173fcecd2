//! The cluster's memory of what happened: events, past alerts, and the names in tasks.
//!
//! Commands do not record history themselves. A [`Step`] notes which VMs, hosts and tasks it
//! writes, and `events` compares them once the command has succeeded, so a rollback records
//! nothing. Requests are in the audit log, which the API merges into the timeline. Everything here
//! is replicated state: changing what is recorded requires a new cluster level.

pub mod alerts;
mod causes;
mod events;
mod links;
mod subjects;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use api::history::{HistorySubject, TimelineEntry};
use api::ids::{HostId, TaskId, VmId};
use api::sites::ReplicaRole;
use uuid::Uuid;

pub(crate) use self::events::record;
use crate::records::history::{ENTRIES_MAX, ENTRIES_PER_OBJECT_MAX, History, Shared};
use crate::records::{Feature, HostRecord, VmRecord};
use crate::transitions::Step;

const MESSAGE_CHARS_MAX: usize = 500;
/// Stands for the project of objects that have none.
const CLUSTER: Uuid = Uuid::max();

/// What the current command has written.
#[derive(Debug, Default)]
pub(crate) struct Written {
    /// The records from before the command. `None` for a new object.
    pub(crate) vms: BTreeMap<VmId, Option<Arc<VmRecord>>>,
    pub(crate) hosts: BTreeMap<HostId, Option<Arc<HostRecord>>>,
    pub(crate) roles: BTreeMap<VmId, ReplicaRole>,
    pub(crate) begun_tasks: Vec<TaskId>,
    pub(crate) ended_tasks: Vec<TaskId>,
    /// The entries that need no comparison, such as those about alerts.
    alerts: Vec<TimelineEntry>,
}

impl History {
    fn append(&mut self, entry: TimelineEntry) {
        let object = |entry: &TimelineEntry| entry.subject.as_ref().map(|it| it.id);
        let project = entry.subject.as_ref().and_then(|it| it.project);
        let own = self.entries.entry(project.map_or(CLUSTER, |it| it.0));
        let (own, id) = (own.or_default(), object(&entry));
        own.push_back(Shared(Arc::new(entry)));
        let newest_first = own.iter().enumerate().rev();
        let mut same_object = newest_first.filter(|(_, it)| object(&it.0) == id);
        if let Some(index) = same_object.nth(ENTRIES_PER_OBJECT_MAX).map(|it| it.0) {
            own.remove(index);
        }
        if self.entries.values().map(VecDeque::len).sum::<usize>() > ENTRIES_MAX {
            if let Some(largest) = self.entries.values_mut().max_by_key(|it| it.len()) {
                largest.pop_front();
            }
            self.entries.retain(|_, entries| !entries.is_empty());
        }
    }
}

/// The kind, severity and title of an entry.
#[derive(Clone, Copy)]
struct Kind<'a>(&'a str, &'a str, &'a str);

impl Step<'_> {
    /// Records that pending changes of a VM were discarded without a request about that VM.
    pub(crate) fn note_discarded_changes(&mut self, vm: VmId, why: &str) {
        let kind = Kind(
            "vm_pending_discarded",
            "warning",
            "Pending changes discarded",
        );
        let entry = self.event(kind, self.state.subject(vm.0), why);
        self.written.alerts.push(entry);
    }

    /// Records that a VM or volume is deleted by a request about something else. Call it while
    /// the object exists.
    pub(crate) fn note_deletion(&mut self, id: Uuid, why: &str) {
        let kind = match self.state.vm(VmId(id)) {
            Some(_) => Kind("vm_deleted", "warning", "VM deleted"),
            None => Kind("volume_deleted", "info", "Volume deleted"),
        };
        if self.state.has(Feature::NamedLosses) {
            let entry = self.event(kind, self.state.subject(id), why);
            self.written.alerts.push(entry);
        }
    }

    pub(crate) fn note_trashed(&mut self, id: Uuid, text: &str) {
        self.note_by_user(Kind("trashed", "info", "Moved to the trash"), id, text);
    }

    pub(crate) fn note_trash_restored(&mut self, id: Uuid, text: &str) {
        let kind = Kind("trash_restored", "info", "Restored from the trash");
        self.note_by_user(kind, id, text);
    }

    pub(crate) fn note_purged(&mut self, id: Uuid) {
        let kind = Kind("trash_purged", "warning", "Purged from the trash");
        self.note_by_user(kind, id, "");
    }

    pub(crate) fn note_trash_expired(&mut self, id: Uuid) {
        let kind = Kind("trash_expired", "info", "Expired in the trash");
        let entry = self.event(kind, self.state.subject(id), "");
        self.written.alerts.push(entry);
    }

    pub(crate) fn note_purge_failed(&mut self, id: Uuid, why: &str) {
        let kind = Kind("trash_purge_failed", "warning", "Returned to the trash");
        let entry = self.event(kind, self.state.subject(id), why);
        self.written.alerts.push(entry);
    }

    fn note_by_user(&mut self, kind: Kind<'_>, id: Uuid, text: &str) {
        let mut entry = self.event(kind, self.state.subject(id), text);
        entry.user = (self.by).and_then(|it| Some(self.state.user(it)?.name.to_string()));
        self.written.alerts.push(entry);
    }

    /// Records why a shutdown begins. Its alert may be too brief to be recorded.
    pub(crate) fn note_power_failure(&mut self) {
        let kind = Kind("power_failed", "critical", "Power failure");
        let text = "every UPS is running out, so the cluster shuts down";
        let entry = self.event(kind, None, text);
        self.written.alerts.push(entry);
    }

    fn event(&self, kind: Kind<'_>, subject: Option<HistorySubject>, text: &str) -> TimelineEntry {
        let Kind(kind, severity, title) = kind;
        TimelineEntry {
            revision: self.revision,
            at: self.at,
            category: "event".to_owned(),
            severity: severity.to_owned(),
            kind: kind.to_owned(),
            title: title.to_owned(),
            message: text.chars().take(MESSAGE_CHARS_MAX).collect(),
            subject,
            user: None,
            other_host: None,
            task: None,
        }
    }
}

#[cfg(test)]
mod tests {
    use api::ids::ProjectId;

    use super::*;
    use crate::records::{Meta, State};

    #[test]
    fn a_busy_object_or_project_displaces_only_its_own_entries() {
        let mut state = State::default();
        let step = Step::begin(&mut state, 1, &Meta::default());
        let mut history = History::default();
        let mut add = |project: u128, object: usize| {
            let subject = HistorySubject {
                kind: "vm".to_owned(),
                id: Uuid::from_u128(object as u128),
                name: String::new(),
                project: Some(ProjectId(Uuid::from_u128(project))),
                host: None,
                host_name: None,
            };
            history.append(step.event(Kind("", "", ""), Some(subject), ""));
        };
        add(1, 0);
        (0..300).for_each(|_| add(1, 1));
        // Ten projects keep the search for an object's entries short.
        (0..ENTRIES_MAX).for_each(|index| add(2 + index as u128 % 10, 2 + index));
        let lengths: Vec<_> = history.entries.values().map(VecDeque::len).collect();
        assert_eq!(lengths[0], 1 + ENTRIES_PER_OBJECT_MAX);
        assert_eq!(lengths.iter().sum::<usize>(), ENTRIES_MAX);
    }
}
