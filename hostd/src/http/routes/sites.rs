//! Paired sites and their replicated VMs. `site_pairing` creates sites.

use api::access::Action;
use api::ids::{SiteId, VmId};
use api::names::{Name, Ref};
use api::projects::ObjectKind;
use api::sites::{ReplicaSelection, SiteUpdate};
use api::{ApiError, ErrorCode};
use hostd_state::jobs::sites::SiteChange;
use hostd_state::records::sites::ReplicaRecord;
use hostd_state::rules::access::Resource;
use hostd_state::{Command, State};
use uuid::Uuid;

use crate::http::call::{Call, Reply};
use crate::http::error::not_found;

/// The audit record of a request names at most this many of its VMs.
const AUDITED_VMS_MAX: usize = 3;

pub(super) async fn site_list(call: Call) -> Result<Reply, ApiError> {
    call.list(|state| state.sites().map(|it| state.site_view(it)).collect())
}

pub(super) async fn site_get(call: Call) -> Result<Reply, ApiError> {
    call.show("site", |state, reference| {
        Some(state.site_view(state.site_ref(reference)?))
    })
}

pub(super) async fn site_update(call: Call) -> Result<Reply, ApiError> {
    let mut update: SiteUpdate = call.body()?;
    let (site, object) = site_of(&call)?;
    let mode = update.paused.map(|it| if it { "pause" } else { "resume" });
    let object = audited_selection(object, &[], mode);
    for rule in update.rules.iter_mut().flatten() {
        for vm in &mut rule.vms {
            resolve_in_any_project(&call, ObjectKind::Vm, vm)?;
        }
    }
    let command = site_command(SiteChange::Update { site, update });
    let (revision, _) = call.propose(&object, command).await?;
    let view = call.now("site", |state| Some(state.site_view(state.site(site)?)))?;
    Reply::json(&view, revision)
}

pub(super) async fn site_delete(call: Call) -> Result<Reply, ApiError> {
    let (site, object) = site_of(&call)?;
    let command = site_command(SiteChange::Delete { site });
    call.commit(&object, command).await
}

pub(super) async fn site_sync(call: Call) -> Result<Reply, ApiError> {
    change_replicas(call, |site, selection| SiteChange::Sync { site, selection }).await
}

pub(super) async fn site_reprotect(call: Call) -> Result<Reply, ApiError> {
    catch_up(&call, site_of(&call)?.0).await?;
    let change = |site, selection| SiteChange::Reprotect { site, selection };
    change_replicas(call, change).await
}

pub(super) async fn site_hand_back(call: Call) -> Result<Reply, ApiError> {
    let change = |site, selection| SiteChange::HandBack { site, selection };
    change_replicas(call, change).await
}

pub(super) async fn site_allow_start(call: Call) -> Result<Reply, ApiError> {
    let change = |site, selection| SiteChange::AllowStart { site, selection };
    change_replicas(call, change).await
}

pub(super) async fn site_release(call: Call) -> Result<Reply, ApiError> {
    catch_up(&call, site_of(&call)?.0).await?;
    let change = |site, selection| SiteChange::Release { site, selection };
    change_replicas(call, change).await
}

/// For requests that depend on the roles at the other site.
pub(super) async fn catch_up(call: &Call, site: SiteId) -> Result<(), ApiError> {
    Box::pin(call.services()?.backups.catch_up_with(site)).await;
    Ok(())
}

async fn change_replicas(
    call: Call,
    change: fn(SiteId, ReplicaSelection) -> SiteChange,
) -> Result<Reply, ApiError> {
    let mut selection: ReplicaSelection = call.body()?;
    let (site, object) = site_of(&call)?;
    let object = audited_selection(object, &selection.vms, selection.force.then_some("forced"));
    resolve_replicas(&call, site, &mut selection.vms)?;
    let command = site_command(change(site, selection));
    call.commit(&object, command).await
}

pub(super) async fn replica_list(call: Call) -> Result<Reply, ApiError> {
    let now = call.context.now();
    call.list(|state| {
        let listed = (state.replicas())
            .filter(|it| is_selected(&call, state, it) && is_visible(&call, state, it));
        listed.map(|it| state.replica_view(it, now)).collect()
    })
}

pub(super) async fn recovery_point_list(call: Call) -> Result<Reply, ApiError> {
    let reference = call.reference("replica")?;
    let (points, revision) = call.look(|state| {
        let sees = |it: &ReplicaRecord| is_visible(&call, state, it);
        let id = replica_id(&call, state, &reference, &sees)?;
        let replica = state.replica(VmId(id)).filter(|it| sees(it));
        let points = replica.map(|it| state.recovery_points(it));
        points.ok_or_else(|| not_found("replicated VM", &reference))
    })?;
    call.page(points?, revision, usize::MAX)
}

pub(super) fn site_command(change: SiteChange) -> Command {
    Command::Site {
        change: Box::new(change),
    }
}

/// Describes a request for the audit log, such as `dr: web, db (forced)`.
pub(super) fn audited_selection(mut object: String, vms: &[Ref], mode: Option<&str>) -> String {
    let named = Vec::from_iter(vms.iter().take(AUDITED_VMS_MAX).map(Ref::to_string));
    if !named.is_empty() {
        object += &format!(": {}", named.join(", "));
    }
    if vms.len() > named.len() {
        object += &format!(" and {} more", vms.len() - named.len());
    }
    if let Some(mode) = mode {
        object += &format!(" ({mode})");
    }
    object
}

/// Replaces a name with an ID. A site serves all projects, so unless the request selects a
/// project, a name that the default project lacks can be in any other.
pub(super) fn resolve_in_any_project(
    call: &Call,
    kind: ObjectKind,
    reference: &mut Ref,
) -> Result<(), ApiError> {
    let Ref::Name(name) = &*reference else {
        return Ok(());
    };
    let selected = call.admission.selected;
    let id = call.context.read(|state| {
        let own = state.object_named(kind, selected.unwrap_or_default(), name);
        if let Some(id) = own.or_else(|| state.shared_object_named(kind, name)) {
            return Ok(id);
        }
        let projects = state.projects().filter(|_| selected.is_none());
        let found = projects.filter_map(|it| state.object_named(kind, it.id, name));
        only_match(kind.noun(), name, &found.collect::<Vec<_>>())
    })?;
    *reference = Ref::Id(id);
    Ok(())
}

/// Replaces the names of a site's replicated VMs with IDs.
pub(super) fn resolve_replicas(call: &Call, site: SiteId, vms: &mut [Ref]) -> Result<(), ApiError> {
    let is_of_site = |it: &ReplicaRecord| it.site == site;
    for vm in vms {
        let id = (call.context).read(|state| replica_id(call, state, vm, &is_of_site))?;
        *vm = Ref::Id(id);
    }
    Ok(())
}

/// An ID is returned unchecked. A name is that of the local VM or, failing that, the VM's name at
/// the other site.
fn replica_id(
    call: &Call,
    state: &State,
    reference: &Ref,
    is_candidate: &dyn Fn(&ReplicaRecord) -> bool,
) -> Result<Uuid, ApiError> {
    let name = match reference {
        Ref::Id(id) => return Ok(*id),
        Ref::Name(name) => name,
    };
    let find = |has_name: &dyn Fn(&ReplicaRecord) -> bool| {
        let found = (state.replicas())
            .filter(|it| has_name(it) && is_candidate(it) && is_selected(call, state, it));
        found.map(|it| it.vm.0).collect::<Vec<_>>()
    };
    let mut found = find(&|it| state.replica_name(it) == name);
    if found.is_empty() {
        found = find(&|it| it.peer.as_ref().is_some_and(|peer| peer.name == *name));
    }
    only_match("replicated VM", name, &found)
}

fn only_match(noun: &str, name: &Name, found: &[Uuid]) -> Result<Uuid, ApiError> {
    match found {
        [] => Err(not_found(noun, name)),
        [id] => Ok(*id),
        _ => Err(ApiError::new(
            ErrorCode::Invalid,
            format!("several {noun}s are named `{name}`"),
            "use an ID, or select a project with `--project`",
        )),
    }
}

fn is_selected(call: &Call, state: &State, replica: &ReplicaRecord) -> bool {
    (call.admission.selected).is_none_or(|project| state.replica_project(replica) == project)
}

/// The project decides for a standby whose VM does not exist yet.
fn is_visible(call: &Call, state: &State, replica: &ReplicaRecord) -> bool {
    let views = |resource| call.admission.allows(state, Action::View, resource);
    views(Resource::Object(ObjectKind::Vm, replica.vm.0))
        || views(Resource::Project(state.replica_project(replica)))
}

fn site_of(call: &Call) -> Result<(SiteId, String), ApiError> {
    let (id, object) = call.target("site", |state, reference| {
        state.site_ref(reference).map(|it| it.id.0)
    })?;
    Ok((SiteId(id), object))
}
