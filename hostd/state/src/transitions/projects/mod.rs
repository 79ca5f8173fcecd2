//! Projects own VMs, volumes, images, templates, networks, security groups, routers and backups.
//!
//! Each table stores the project of its records. `scope` limits a command's lookups to one project,
//! `quota` and `restrictions` check its result, and `transfer` moves and shares objects.

mod transfer;

use api::ids::ProjectId;
use api::names::Ref;
use api::projects::{DEFAULT_PROJECT, ObjectKind, Project, ProjectSpec};
use serde::{Deserialize, Serialize};

pub(crate) use self::transfer::{move_objects, share, unshare_disks};
use crate::records::access::{ObjectId, ProjectRecord};
use crate::records::{Outcome, Refused, State};
use crate::transitions::Step;

/// Maximum number of projects besides the default project.
pub const PROJECTS_MAX: usize = 1000;
const DESCRIPTION_LEN_MAX: usize = 256;

/// A change to projects or to the ownership of objects.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
#[allow(missing_docs)] // The variants' descriptions cover their fields.
pub enum ProjectChange {
    /// Creates a project.
    Create { id: ProjectId, spec: ProjectSpec },
    /// Replaces a project's settings.
    Update { id: ProjectId, spec: ProjectSpec },
    /// Deletes an empty project and its grants.
    Delete { id: ProjectId },
    /// Moves objects into a project.
    Move {
        id: ProjectId,
        objects: Vec<ObjectId>,
    },
    /// Shares an object with all projects, or stops sharing it.
    Share { object: ObjectId, shared: bool },
}

impl State {
    /// The projects that `include` selects, as the API shows them.
    pub fn project_views(&self, include: impl Fn(ProjectId) -> bool) -> Vec<Project> {
        let included: Vec<_> = self.projects().filter(|it| include(it.id)).collect();
        let usage = self.usage_by_project(match included[..] {
            [] => return Vec::new(),
            [only] => Some(only.id),
            _ => None,
        });
        let view = |project: &ProjectRecord| Project {
            id: project.id,
            name: project.name.clone(),
            description: project.description.clone(),
            quota: project.quota,
            revision: project.revision,
            encryption_required: self.encryption.required_projects.contains(&project.id),
            usage: usage.get(&project.id).copied().unwrap_or_default(),
        };
        included.into_iter().map(view).collect()
    }
}

pub(crate) fn apply(step: &mut Step<'_>, change: &ProjectChange) -> Result<Outcome, Refused> {
    match change {
        ProjectChange::Create { id, spec } => {
            if step.state.project(*id).is_some() {
                return Err(Refused::exists("project", id));
            }
            if step.state.projects().count() > PROJECTS_MAX {
                return Err(Refused::exhausted(
                    format!("the cluster has reached the limit of {PROJECTS_MAX} projects"),
                    "delete unused projects",
                ));
            }
            put(step.state, *id, spec)
        }
        ProjectChange::Update { id, spec } => {
            let old = get(step.state, *id)?;
            Refused::if_changed("project", &old.name, spec.revision, old.revision)?;
            put(step.state, *id, spec)
        }
        ProjectChange::Delete { id } => delete(step.state, *id),
        ProjectChange::Move { id, objects } => {
            step.atomically(|step| move_objects(step, *id, objects))?;
            Ok(Outcome::object(id.0))
        }
        ProjectChange::Share { object, shared } => {
            step.atomically(|step| transfer::share(step, *object, *shared))?;
            Ok(Outcome::object(object.id))
        }
    }
}

pub(crate) fn get(state: &State, id: ProjectId) -> Result<&ProjectRecord, Refused> {
    let project = state.project(id);
    project.ok_or_else(|| Refused::not_found("project", id))
}

fn put(state: &mut State, id: ProjectId, spec: &ProjectSpec) -> Result<Outcome, Refused> {
    if id.is_default() && spec.name.as_str() != DEFAULT_PROJECT {
        return Err(Refused::invalid(
            "the default project cannot be renamed",
            "create another project and move the objects to it",
        ));
    }
    let namesake = state.project_ref(&Ref::Name(spec.name.clone()));
    if namesake.is_some_and(|other| other.id != id) {
        return Err(Refused::exists("project", &spec.name));
    }
    let description = &spec.description;
    if description.len() > DESCRIPTION_LEN_MAX || description.contains(char::is_control) {
        return Err(Refused::invalid(
            format!("a description must be one line of at most {DESCRIPTION_LEN_MAX} bytes"),
            "shorten the description and remove control characters",
        ));
    }
    state.projects.put(ProjectRecord {
        id,
        name: spec.name.clone(),
        description: description.clone(),
        quota: spec.quota,
        revision: state.settings_revision(),
    });
    Ok(Outcome::object(id.0))
}

fn delete(state: &mut State, id: ProjectId) -> Result<Outcome, Refused> {
    let name = &get(state, id)?.name;
    if id.is_default() {
        return Err(Refused::invalid(
            "the default project cannot be deleted",
            "set its quota to 0 to keep it empty",
        ));
    }
    let mut kinds = ObjectKind::ALL.iter();
    if let Some(kind) = kinds.find(|kind| state.owned(**kind).owners().contains(&id)) {
        return Err(Refused::in_use(
            format!("project `{name}` still has {}s", kind.noun()),
            "delete the project's objects or move them to another project",
        ));
    }
    if let Some(pool) = state.project_resource_pool(id) {
        return Err(Refused::in_use(
            format!("project `{name}` still has resource pool `{}`", pool.name),
            "delete the resource pool or remove its project",
        ));
    }
    state.projects.remove(id.0);
    state.encryption.required_projects.remove(&id);
    state.access.forget_scope(id.0);
    Ok(Outcome::object(id.0))
}
