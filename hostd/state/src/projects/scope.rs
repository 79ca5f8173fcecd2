//! Runs a command within one project, and undoes it if the result is not allowed.

use std::mem::swap;
use std::sync::Arc;

use api::ids::ProjectId;
use api::projects::{ObjectKind, Quota};

use super::ownership::used_by;
use super::{get, quota};
use crate::apply::{Outcome, Step};
use crate::command::{Command, Meta, Subject};
use crate::ordering::Gather;
use crate::refused::Refused;
use crate::state::State;
use crate::table::Scope;
use crate::templates::TemplateChange;

/// Runs `work` with all lookups limited to the command's project, which also owns the objects that
/// `work` creates.
pub(crate) fn scoped(
    step: &mut Step<'_>,
    meta: &Meta,
    command: &Command,
    work: impl FnOnce(&mut Step<'_>) -> Result<Outcome, Refused>,
) -> Result<Outcome, Refused> {
    let state = &*step.state;
    let project = project(state, meta, command)?;
    let limits = get(state, project)?.quota;
    check_source(state, project, command)?;
    meta.restrictions.check_command(state, &limits, command)?;
    let only = meta.restrictions.vm.map(|id| {
        let used = state.vm(id).into_iter().flat_map(used_by);
        Arc::new(used.map(|object| object.id).chain([id.0]).gather())
    });
    // A host's report states a fact, which no quota can refuse.
    let is_request = meta.by.is_some() || meta.audit.is_some() || meta.project.is_some();
    let has_limits = limits != Quota::default() || meta.restrictions.no_host_resources;
    let is_checked = is_request && has_limits && !command.concerns_only_accounts();
    let before = is_checked.then(|| copy_without_logs(step.state));

    step.project = project;
    set_scope(step.state, Some(&Scope { project, only }));
    let outcome = work(step);
    set_scope(step.state, None);
    step.project = ProjectId::DEFAULT;

    let outcome = outcome?;
    let Some(mut before) = before else {
        return Ok(outcome);
    };
    let checked = (meta.restrictions)
        .check_vms(&before, step.state, &step.changes)
        .and_then(|()| quota::check(&before, step.state, project));
    if checked.is_err() {
        swap_logs(step.state, &mut before);
        *step.state = before;
        step.changes.clear();
    }
    checked.map(|()| outcome)
}

impl Step<'_> {
    /// Runs `work` on a copy of the state, and returns that copy.
    pub(crate) fn trial(
        &mut self,
        work: impl FnOnce(&mut Step<'_>) -> Result<(), Refused>,
    ) -> Result<State, Refused> {
        let mut state = copy_without_logs(self.state);
        work(&mut Step {
            state: &mut state,
            changes: Vec::new(),
            written: Default::default(),
            ..*self
        })?;
        Ok(state)
    }

    /// Runs `work`, which may fail after changing the state, only if its trial succeeds.
    pub(crate) fn all_or_nothing(
        &mut self,
        work: impl Fn(&mut Step<'_>) -> Result<(), Refused>,
    ) -> Result<(), Refused> {
        self.trial(&work)?;
        work(self)
    }

    /// Runs `work` in another project, for commands that act on the objects of several projects.
    pub(crate) fn within<T>(&mut self, project: ProjectId, work: impl FnOnce(&mut Self) -> T) -> T {
        let only = None;
        self.in_scope(&Scope { project, only }, work)
    }

    /// Runs `work` with all lookups limited to `inner`.
    pub(crate) fn in_scope<T>(&mut self, inner: &Scope, work: impl FnOnce(&mut Self) -> T) -> T {
        let (outer, scope) = (self.project, self.state.vms.scope());
        self.project = inner.project;
        set_scope(self.state, Some(inner));
        let result = work(self);
        self.project = outer;
        set_scope(self.state, scope.as_ref());
        result
    }
}

fn project(state: &State, meta: &Meta, command: &Command) -> Result<ProjectId, Refused> {
    let requested = meta.project.unwrap_or_default();
    let subject = command.subjects(state).iter().find_map(|it| match *it {
        Subject::Scope(id) => Some((id, state.project_of(id)?)),
        _ => None,
    });
    match subject {
        // The object has moved since the request was authorized.
        Some((id, project)) if project != requested && meta.restrictions.no_host_resources => {
            Err(Refused::not_found("object", id))
        }
        Some((_, project)) => Ok(project),
        None => Ok(requested),
    }
}

fn set_scope(state: &mut State, scope: Option<&Scope>) {
    for kind in ObjectKind::ALL {
        state.owned_mut(*kind).set_scope(scope.cloned());
    }
}

/// The audit log, history and answered requests are large, and change only after a request's work.
fn copy_without_logs(state: &mut State) -> State {
    let mut logs = State::default();
    swap_logs(state, &mut logs);
    let copy = state.clone();
    swap_logs(state, &mut logs);
    copy
}

fn swap_logs(one: &mut State, other: &mut State) {
    swap(&mut one.audit, &mut other.audit);
    swap(&mut one.audit_index, &mut other.audit_index);
    swap(&mut one.history, &mut other.history);
    swap(&mut one.requests, &mut other.requests);
    swap(&mut one.request_keys, &mut other.request_keys);
}

/// Refuses to create VMs from another project's OVA or template, unless it is shared.
fn check_source(state: &State, project: ProjectId, command: &Command) -> Result<(), Refused> {
    let (kind, id) = match command {
        Command::VmImport { image, .. } => (ObjectKind::Image, image.0),
        Command::Template {
            template,
            change: TemplateChange::Deploy { .. },
        } => (ObjectKind::Template, template.0),
        _ => return Ok(()),
    };
    match state.object(kind, id) {
        Some(source) if source.project != project && !source.shared => {
            Err(Refused::not_found(kind.noun(), id))
        }
        _ => Ok(()),
    }
}
