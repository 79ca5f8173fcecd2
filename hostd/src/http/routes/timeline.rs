//! Timelines: the recorded events and alerts, merged with the accepted requests of the audit log.

mod names;

use std::collections::BTreeSet;

use api::ApiError;
use api::access::Action;
use api::history::{HistorySubject, TimelineEntry};
use api::ids::VmId;
use api::projects::ObjectKind;
use api::units::Millis;
use api::users::AuditRecord;
use hostd_state::State;
use hostd_state::rules::access::Resource;

use self::names::Names;
use crate::http::call::{Call, Reply};
use crate::http::error::not_found;
use crate::http::listing::RECENT;

/// Requests that change nothing, and those that an event describes better.
const OMITTED: &[&str] = &[
    "backup_file_get",
    "host_lost",
    "host_maintenance_set",
    "pool_lost",
    "vm_log",
    "vm_screenshot",
    "vm_vmm_log",
];
/// Besides administrators, everybody who can view the cluster sees the requests about these.
const VIEWABLE_KINDS: &[&str] = &["host", "pool", "resource_pool"];

pub(super) async fn timeline_list(call: Call) -> Result<Reply, ApiError> {
    let selected = call.admission.selected;
    reply(&call, &|entry| {
        let project = entry.subject.as_ref().and_then(|it| it.project);
        selected.is_none() || project == selected
    })
}

pub(super) async fn vm_timeline_list(call: Call) -> Result<Reply, ApiError> {
    let reference = call.reference("vm")?;
    let (vm, _) = call.look(|state| state.vm_ref(&reference).map(|vm| vm.id.0))?;
    let vm = vm.ok_or_else(|| not_found("vm", &reference))?;
    let ((subjects, linked), _) = call.look(|state| {
        let backups = state.listed_backups().filter(|backup| backup.vm.0 == vm);
        let backups = backups.map(|backup| backup.id.0);
        let subjects: BTreeSet<_> = backups.chain([vm]).collect();
        (subjects, state.entries_concerning(VmId(vm)))
    })?;
    reply(&call, &|entry| {
        (entry.subject.as_ref()).is_some_and(|it| {
            subjects.contains(&it.id) || linked.contains(&(entry.revision, it.id))
        })
    })
}

pub(super) async fn host_timeline_list(call: Call) -> Result<Reply, ApiError> {
    let reference = call.reference("host")?;
    let (host, _) = call.look(|state| state.host_ref(&reference).map(|host| host.id))?;
    let host = Some(host.ok_or_else(|| not_found("host", &reference))?);
    reply(&call, &|entry| {
        entry.other_host == host || entry.subject.as_ref().is_some_and(|it| it.host == host)
    })
}

fn reply(call: &Call, is_wanted: &dyn Fn(&TimelineEntry) -> bool) -> Result<Reply, ApiError> {
    let since = Millis(call.query("since").unwrap_or(0));
    let period = since..=Millis(call.query("until").unwrap_or(u64::MAX));
    let (mut entries, revision) = call.look(|state| {
        let allows = |action| call.admission.allows(state, action, Resource::Cluster);
        let (is_admin, views_cluster) = (allows(Action::ClusterAdmin), allows(Action::ClusterView));
        let is_own = |subject: &Option<HistorySubject>| {
            (subject.as_ref()).is_some_and(|subject| is_in_own_project(call, state, subject))
        };
        let actions = state.audit_after(0).filter(|(_, record)| {
            let is_viewable = |it: &HistorySubject| VIEWABLE_KINDS.contains(&it.kind.as_str());
            let is_visible = is_admin
                || is_own(&record.subject)
                || views_cluster && record.subject.as_ref().is_some_and(is_viewable);
            is_visible && period.contains(&record.at) && is_action(record)
        });
        let events = state.timeline().filter(|entry| {
            let is_visible = views_cluster || entry.category != "alert" && is_own(&entry.subject);
            is_visible && period.contains(&entry.at) && is_wanted(entry)
        });
        let names = Names::new(state);
        let actions = actions.map(|(revision, record)| {
            let object = is_admin.then(|| names.object_of(record));
            action(revision, record, object)
        });
        let actions = actions.filter(|entry| is_wanted(entry));
        actions.chain(events.cloned()).collect::<Vec<_>>()
    })?;
    // The sort is stable, so a request stays before the events that it caused.
    entries.sort_by_key(|entry| entry.revision);
    entries.reverse();
    call.page(entries, revision, RECENT)
}

/// An entry stays with the project that owned its object at the time.
fn is_in_own_project(call: &Call, state: &State, subject: &HistorySubject) -> bool {
    let views = |resource| call.admission.allows(state, Action::View, resource);
    subject.project.is_some_and(|project| {
        let vm = state.object(ObjectKind::Vm, subject.id);
        views(Resource::Project(project))
            || vm.is_some_and(|vm| vm.project == project)
                && views(Resource::Object(ObjectKind::Vm, subject.id))
    })
}

fn is_action(record: &AuditRecord) -> bool {
    hostd_state::records::audit::is_change(record) && !OMITTED.contains(&record.action.as_str())
}

/// A record's `object` can name guest files and accounts, so it is given only for administrators.
fn action(revision: u64, record: &AuditRecord, object: Option<String>) -> TimelineEntry {
    let is_only_the_subject = |object: &str| {
        let last = object.rsplit('/').next().unwrap_or_default();
        (record.subject.as_ref()).is_some_and(|subject| last.eq_ignore_ascii_case(&subject.name))
    };
    let is_in_title = record.action.ends_with("_power");
    let details = object.filter(|it| !is_in_title && !is_only_the_subject(it));
    TimelineEntry {
        revision,
        at: record.at,
        category: "action".to_owned(),
        severity: "info".to_owned(),
        kind: record.action.clone(),
        title: record.title(),
        message: details.unwrap_or_default(),
        subject: record.subject.clone(),
        user: Some(record.actor().to_owned()),
        other_host: None,
        task: None,
    }
}
