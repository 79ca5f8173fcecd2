//! Projects, and moving and sharing their objects.

use api::ApiError;
use api::access::Action;
use api::ids::ProjectId;
use api::names::Ref;
use api::projects::{ObjectKind, ObjectRef, Project, ProjectMove, ProjectSpec, SharingSet};
use hostd_state::records::access::ObjectId;
use hostd_state::rules::access::Resource;
use hostd_state::transitions::projects::ProjectChange;
use hostd_state::{Command, State};

use crate::http::call::{Call, Reply, object_of};
use crate::http::error::not_found;

fn is_visible(call: &Call, state: &State, id: ProjectId) -> bool {
    (call.admission).allows(state, Action::View, Resource::Project(id))
}

fn view(call: &Call, state: &State, reference: &Ref) -> Option<Project> {
    let wanted = state.project_ref(reference)?.id;
    let mut found = state.project_views(|id| id == wanted && is_visible(call, state, id));
    found.pop()
}

fn target(call: &Call) -> Result<(ProjectId, String), ApiError> {
    let (id, object) = call.target("project", |state, it| Some(state.project_ref(it)?.id.0))?;
    Ok((ProjectId(id), object))
}

async fn write(call: &Call, object: &str, change: ProjectChange) -> Result<Reply, ApiError> {
    let (revision, outcome) = call.propose(object, Command::Project { change }).await?;
    let id = Ref::Id(object_of(&outcome)?);
    let project = call.now("project", |state| view(call, state, &id))?;
    Reply::json(&project, revision)
}

pub(super) async fn project_list(call: Call) -> Result<Reply, ApiError> {
    call.list(|state| state.project_views(|id| is_visible(&call, state, id)))
}

pub(super) async fn project_get(call: Call) -> Result<Reply, ApiError> {
    call.show("project", |state, reference| view(&call, state, reference))
}

pub(super) async fn project_create(call: Call) -> Result<Reply, ApiError> {
    let spec: ProjectSpec = call.body()?;
    let (id, name) = (ProjectId::mint(), spec.name.to_string());
    write(&call, &name, ProjectChange::Create { id, spec }).await
}

pub(super) async fn project_update(call: Call) -> Result<Reply, ApiError> {
    let spec = call.body()?;
    let (id, name) = target(&call)?;
    write(&call, &name, ProjectChange::Update { id, spec }).await
}

pub(super) async fn project_delete(call: Call) -> Result<Reply, ApiError> {
    let (id, name) = target(&call)?;
    let change = ProjectChange::Delete { id };
    call.commit(&name, Command::Project { change }).await
}

pub(super) async fn project_move(call: Call) -> Result<Reply, ApiError> {
    let request: ProjectMove = call.body()?;
    let (id, name) = target(&call)?;
    let resolve = |state: &State, ObjectRef { kind, object }: &ObjectRef| {
        let id = call.admission.find(state, *kind, object)?;
        let id = id.ok_or_else(|| not_found(kind.noun(), object))?;
        Ok::<_, ApiError>(ObjectId { kind: *kind, id })
    };
    let (objects, _) = call.look(|state| {
        let objects = request.objects.iter().map(|object| resolve(state, object));
        objects.collect::<Result<Vec<_>, _>>()
    })?;
    let objects = objects?;
    // The audit record has room for few IDs.
    let (moved, _) = call.look(|state| {
        let found = objects.iter().filter_map(|it| state.object(it.kind, it.id));
        found.map(|it| it.name.to_string()).collect::<Vec<_>>()
    })?;
    let audited = format!("{name}: {}", moved.join(", "));
    write(&call, &audited, ProjectChange::Move { id, objects }).await
}

pub(super) async fn image_sharing_set(call: Call) -> Result<Reply, ApiError> {
    share(call, ObjectKind::Image).await
}

pub(super) async fn network_sharing_set(call: Call) -> Result<Reply, ApiError> {
    share(call, ObjectKind::Network).await
}

pub(super) async fn template_sharing_set(call: Call) -> Result<Reply, ApiError> {
    share(call, ObjectKind::Template).await
}

async fn share(call: Call, kind: ObjectKind) -> Result<Reply, ApiError> {
    let SharingSet { shared } = call.body()?;
    // Admission has already replaced the name of an existing object with its ID.
    let (id, name) = call.target(kind.noun(), |_, _| None)?;
    let object = ObjectId { kind, id };
    let change = ProjectChange::Share { object, shared };
    let audited = format!("{name} shared={shared}");
    call.commit(&audited, Command::Project { change }).await
}
