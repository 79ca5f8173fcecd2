//! Applies an endpoint's rule to a request: finds the request's project and the object in its path,
//! and authorizes the caller for them.
//!
//! An object that the caller cannot view gives the same error as a missing one. An admitted name is
//! replaced by its ID, so the handler acts on exactly the object that was authorized.

use api::access::{Action, ScopeKind};
use api::endpoints::{Info, Rule, Target};
use api::ids::{ProjectId, VmId};
use api::names::Ref;
use api::projects::{ObjectKind, PROJECT_HEADER};
use api::{ApiError, ErrorCode};
use axum::http::HeaderMap;
use hostd_state::records::access::{ObjectId, Restrictions};
use hostd_state::rules::access::{Resource, Rights};
use hostd_state::{Feature, State};
use percent_encoding::percent_decode;
use uuid::Uuid;

use super::error::{bad_request, not_found};
use crate::auth::policy::authorize;

/// The result of admitting a request.
#[derive(Debug, Clone)]
pub(super) struct Admission {
    /// The caller's rights when the request arrived.
    pub(super) rights: Rights,
    /// The project that the request's header names.
    pub(super) selected: Option<ProjectId>,
    /// The project in which the request's command runs.
    pub(super) project: ProjectId,
    /// What the endpoint's action was authorized on.
    pub(super) resource: Resource,
    pub(super) restrictions: Restrictions,
    /// The ID that replaced the name in the path, and that name.
    renamed: Option<(String, String)>,
}

impl Admission {
    pub(super) fn new(
        state: &State,
        rights: Rights,
        endpoint: &Info,
        headers: &HeaderMap,
        path: &mut [(String, String)],
    ) -> Result<Self, ApiError> {
        let mut this = Self {
            rights,
            selected: None,
            project: ProjectId::DEFAULT,
            resource: Resource::Cluster,
            restrictions: Restrictions::default(),
            renamed: None,
        };
        let rule = endpoint.rule();
        // These must keep working when the selected project is gone.
        let is_own_account = rule == Rule::Authenticated
            && !matches!(
                endpoint.name,
                "grant_list" | "grant_create" | "session_actions"
            );
        if rule != Rule::Public && !is_own_account {
            this.selected = this.project_in_header(state, headers)?;
        }
        if let Rule::Requires(action, target) = rule {
            this.resource = this.resolve_target(state, action, target, path.first_mut())?;
            authorize(state, &this.rights, action, this.resource)?;
            this.restrictions = this.restrictions_for(state, action);
        }
        this.restrictions.no_destroy = rule != Rule::Public && this.lacks_destroy(state);
        Ok(this)
    }

    /// Makes the request one about an object that its handler has found and authorizes.
    pub(super) fn enter(&mut self, state: &State, object: ObjectId) {
        self.resource = self.enter_object(state, object.kind, object.id);
        self.selected = Some(self.project);
        self.restrictions.no_destroy = self.lacks_destroy(state);
    }

    /// Whether the caller may perform the action on the resource.
    pub(super) fn allows(&self, state: &State, action: Action, resource: Resource) -> bool {
        self.rights.allows(state, action, resource)
    }

    /// Whether the caller can view the project or one of its VMs.
    pub(super) fn knows(&self, state: &State, project: ProjectId) -> bool {
        self.allows(state, Action::View, Resource::Project(project))
            || self.rights.projects().contains(&project)
    }

    /// Whether a list includes the object: the caller can view it, and it is in the selected project
    /// or shared.
    pub(super) fn lists(&self, state: &State, kind: ObjectKind, id: Uuid) -> bool {
        let is_selected = |project| {
            let object = state.object(kind, id);
            object.is_some_and(|it| it.project == project || it.shared)
        };
        !state.is_trashed(id)
            && self.allows(state, Action::View, Resource::Object(kind, id))
            && self.selected.is_none_or(is_selected)
    }

    /// The IDs that [`Self::lists`] accepts, in order, for a kind that cannot be shared. A caller who
    /// lists the whole cluster or one whole project needs no check of each object.
    pub(super) fn listed<'a>(
        &'a self,
        state: &'a State,
        kind: ObjectKind,
    ) -> Box<dyn ExactSizeIterator<Item = &'a Uuid> + 'a> {
        let views = |resource| self.allows(state, Action::View, resource);
        let project = self.selected.or_else(|| {
            let granted = self.rights.projects();
            let is_confined = granted.len() == 1 && !views(Resource::Cluster);
            granted.first().copied().filter(|_| is_confined)
        });
        let ids = state.object_ids(kind, project);
        if views(project.map_or(Resource::Cluster, Resource::Project)) {
            return ids;
        }
        let listed: Vec<_> = ids.filter(|id| self.lists(state, kind, **id)).collect();
        Box::new(listed.into_iter())
    }

    /// Finds an object that the caller can view, by ID or by its name in the request's project.
    pub(super) fn find(
        &self,
        state: &State,
        kind: ObjectKind,
        reference: &Ref,
    ) -> Result<Option<Uuid>, ApiError> {
        let is_visible = |id: &Uuid| {
            state.object(kind, *id).is_some()
                && !state.is_trashed(*id)
                && self.allows(state, Action::View, Resource::Object(kind, *id))
        };
        let name = match reference {
            Ref::Id(id) => return Ok(Some(*id).filter(is_visible)),
            Ref::Name(name) => name,
        };
        let projects = self.candidates(state).into_iter();
        let named = projects.filter_map(|project| state.object_named(kind, project, name));
        match named.filter(is_visible).collect::<Vec<_>>()[..] {
            [] => Ok(state.shared_object_named(kind, name).filter(is_visible)),
            [id] => Ok(Some(id)),
            _ => Err(select_project(format!(
                "several of your projects have a {} named `{name}`",
                kind.noun()
            ))),
        }
    }

    /// An entry of the trash that the caller can view. Sharing an object does not show its entry.
    pub(super) fn trash_entry(&self, state: &State, id: Uuid) -> Option<ObjectId> {
        let kind = state.trash_entry(id).filter(|it| it.with.is_none())?.kind;
        let resource = match kind {
            ObjectKind::Vm => Resource::Object(kind, id),
            _ => Resource::Project(state.object(kind, id)?.project),
        };
        (self.allows(state, Action::View, resource)).then_some(ObjectId { kind, id })
    }

    /// Like [`Self::find`], for the entries of the trash, of which several can have one name.
    pub(super) fn find_in_trash(&self, state: &State, reference: &Ref) -> Vec<ObjectId> {
        let projects = self.candidates(state);
        let matching = state.trash_entries().filter(|(id, entry)| match reference {
            Ref::Id(wanted) => id == wanted,
            Ref::Name(name) => (state.object(entry.kind, *id))
                .is_some_and(|it| it.name == name && projects.contains(&it.project)),
        });
        let visible = matching.filter_map(|(id, _)| self.trash_entry(state, id));
        visible.collect()
    }

    /// The audit log's name for `object`: as the caller named it, after its project.
    pub(super) fn audited(&self, state: &State, object: &str) -> String {
        let object = match &self.renamed {
            Some((id, name)) => object.replace(id, name),
            None => object.to_owned(),
        };
        match state.project(self.project).filter(|it| !it.id.is_default()) {
            Some(project) => format!("{}/{object}", project.name),
            None => object,
        }
    }

    fn project_in_header(
        &self,
        state: &State,
        headers: &HeaderMap,
    ) -> Result<Option<ProjectId>, ApiError> {
        let Some(value) = headers.get(PROJECT_HEADER) else {
            return Ok(None);
        };
        let text = percent_decode(value.as_bytes()).decode_utf8_lossy();
        let reference: Ref = text
            .parse()
            .map_err(|error| bad_request(format!("invalid `{PROJECT_HEADER}` header: {error}")))?;
        let project = state.project_ref(&reference).map(|project| project.id);
        match project.filter(|id| self.knows(state, *id)) {
            Some(id) => Ok(Some(id)),
            None => Err(not_found("project", &reference)),
        }
    }

    /// The projects that the request may be about. Whoever can view the default project stays in
    /// it, so a script that predates projects never reaches another project's object by name.
    fn candidates(&self, state: &State) -> Vec<ProjectId> {
        let default = ProjectId::DEFAULT;
        match self.selected {
            Some(project) => vec![project],
            None if self.allows(state, Action::View, Resource::Project(default)) => vec![default],
            None => self.rights.projects().into_iter().collect(),
        }
    }

    fn resolve_target(
        &mut self,
        state: &State,
        action: Action,
        target: Target,
        param: Option<&mut (String, String)>,
    ) -> Result<Resource, ApiError> {
        match (target, param) {
            (Target::Filtered, _) => Ok(Resource::Anywhere),
            (Target::Project, _) => self.enter_project(state),
            (Target::ProjectFrom(kind), Some(param)) => {
                let source = self.resolve_object(state, action, kind, param)?;
                match source.and_then(|id| state.object(kind, id)) {
                    Some(source) if !source.shared && self.selected.is_none() => {
                        self.project = source.project;
                        Ok(Resource::Project(source.project))
                    }
                    _ => self.enter_project(state),
                }
            }
            (Target::Object(kind), Some(param)) => {
                let id = self.resolve_object(state, action, kind, param)?;
                Ok(id.map_or(Resource::Cluster, |id| self.enter_object(state, kind, id)))
            }
            (Target::FloatingIp, Some((_, address))) => {
                let address = (address.parse())
                    .map_err(|_| bad_request("a floating IP must be an IPv4 address"))?;
                let kind = ObjectKind::Router;
                let router = state.floating_ips().get(&address).map(|it| it.router.0);
                let is_visible =
                    |id: &Uuid| self.allows(state, Action::View, Resource::Object(kind, *id));
                match router.filter(is_visible) {
                    Some(router) => Ok(self.enter_object(state, kind, router)),
                    None if self.allows(state, action, Resource::Cluster) => Ok(Resource::Cluster),
                    None => Err(not_found("floating IP", address)),
                }
            }
            (Target::Cluster, _) | (_, None) => Ok(Resource::Cluster),
        }
    }

    fn enter_project(&mut self, state: &State) -> Result<Resource, ApiError> {
        let [project] = self.candidates(state)[..] else {
            return Err(select_project("you belong to several projects".to_owned()));
        };
        self.project = project;
        Ok(Resource::Project(project))
    }

    fn enter_object(&mut self, state: &State, kind: ObjectKind, id: Uuid) -> Resource {
        self.project = state
            .object(kind, id)
            .map(|it| it.project)
            .unwrap_or_default();
        Resource::Object(kind, id)
    }

    /// `None` leaves a missing object to the handler, which can answer the retry of a deletion. That
    /// requires a cluster-wide grant, because the object could appear in any project meanwhile.
    fn resolve_object(
        &mut self,
        state: &State,
        action: Action,
        kind: ObjectKind,
        (noun, text): &mut (String, String),
    ) -> Result<Option<Uuid>, ApiError> {
        let reference: Ref = text
            .parse()
            .map_err(|e| bad_request(format!("`{text}` is not a valid name or ID: {e}")))?;
        if let Some(id) = self.find(state, kind, &reference)? {
            let name = std::mem::replace(text, id.to_string());
            self.renamed = Some((text.clone(), name));
            return Ok(Some(id));
        }
        let entries = self.find_in_trash(state, &reference);
        if let Some(entry) = entries.iter().find(|it| it.kind == kind) {
            let which = match entries.len() {
                1 => entry.id.to_string(),
                _ => "ID".to_owned(),
            };
            return Err(ApiError {
                hint: format!("it is in the trash; `lqx trash restore {which}` brings it back"),
                ..not_found(noun, &reference)
            });
        }
        // Handlers look names up in the default project, and would find a trashed object by its ID.
        let is_same_lookup = match reference {
            Ref::Id(id) => !state.is_trashed(id),
            Ref::Name(_) => self.selected.unwrap_or_default().is_default(),
        };
        match is_same_lookup && self.allows(state, action, Resource::Cluster) {
            true => Ok(None),
            false => Err(not_found(noun, &reference)),
        }
    }

    /// A request that is about no one project needs the action on the cluster. Hosts without the
    /// trash cannot read the restriction.
    fn lacks_destroy(&self, state: &State) -> bool {
        let scope = match self.resource {
            Resource::Project(_) | Resource::Object(..) => Resource::Project(self.project),
            Resource::Cluster | Resource::Anywhere => Resource::Cluster,
        };
        state.has(Feature::Trash) && !self.allows(state, Action::Destroy, scope)
    }

    fn restrictions_for(&self, state: &State, action: Action) -> Restrictions {
        if action.narrowest_scope() == ScopeKind::Cluster {
            return Restrictions::default();
        }
        let lacks = |action, resource| !self.allows(state, action, resource);
        Restrictions {
            no_host_resources: lacks(Action::ClusterOperate, Resource::Cluster),
            no_physical_networks: action == Action::NetworkManage
                && lacks(Action::ClusterAdmin, Resource::Cluster),
            vm: match self.resource {
                Resource::Object(ObjectKind::Vm, id) => {
                    lacks(action, Resource::Project(self.project)).then_some(VmId(id))
                }
                _ => None,
            },
            ..Restrictions::default()
        }
    }
}

fn select_project(message: String) -> ApiError {
    let hint = format!("select a project with `--project` or the `{PROJECT_HEADER}` header");
    ApiError::new(ErrorCode::Invalid, message, hint)
}
