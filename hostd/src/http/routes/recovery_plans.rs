//! Recovery plans, and their tests, failovers and failbacks.

use api::ApiError;
use api::ids::RecoveryPlanId;
use api::projects::ObjectKind;
use api::recovery_plans::{RecoveryKind, RecoveryPlan, RecoveryPlanSpec, RecoveryStart};
use hostd_state::State;
use hostd_state::jobs::sites::SiteChange;
use uuid::Uuid;

use super::sites::{
    audited_selection, catch_up, resolve_in_any_project, resolve_replicas, site_command,
};
use crate::http::call::{Call, Reply, object_of};
use crate::http::error::not_found;

pub(super) async fn recovery_plan_list(call: Call) -> Result<Reply, ApiError> {
    call.list(|state| {
        let plans = state.recovery_plans();
        plans.map(|it| state.recovery_plan_view(it)).collect()
    })
}

pub(super) async fn recovery_plan_get(call: Call) -> Result<Reply, ApiError> {
    call.show("plan", |state, reference| {
        Some(state.recovery_plan_view(state.recovery_plan_ref(reference)?))
    })
}

pub(super) async fn recovery_plan_create(call: Call) -> Result<Reply, ApiError> {
    let spec = resolved(&call, call.body()?)?;
    let (plan, object) = (RecoveryPlanId::mint(), spec.name.to_string());
    save(&call, &object, SiteChange::PlanCreate { plan, spec }).await
}

pub(super) async fn recovery_plan_update(call: Call) -> Result<Reply, ApiError> {
    let (spec, (plan, object)) = (call.body()?, plan_of(&call)?);
    let spec = resolved(&call, spec)?;
    save(&call, &object, SiteChange::PlanUpdate { plan, spec }).await
}

pub(super) async fn recovery_plan_delete(call: Call) -> Result<Reply, ApiError> {
    let (plan, object) = plan_of(&call)?;
    let command = site_command(SiteChange::PlanDelete { plan });
    call.commit(&object, command).await
}

pub(super) async fn recovery_plan_cleanup(call: Call) -> Result<Reply, ApiError> {
    let (plan, object) = plan_of(&call)?;
    save(&call, &object, SiteChange::Cleanup { plan }).await
}

pub(super) async fn recovery_plan_test(call: Call) -> Result<Reply, ApiError> {
    run(call, RecoveryKind::Test).await
}

pub(super) async fn recovery_plan_failover(call: Call) -> Result<Reply, ApiError> {
    run(call, RecoveryKind::Failover).await
}

pub(super) async fn recovery_plan_failback(call: Call) -> Result<Reply, ApiError> {
    run(call, RecoveryKind::Failback).await
}

pub(super) async fn recovery_plan_take_back(call: Call) -> Result<Reply, ApiError> {
    run(call, RecoveryKind::Failback).await
}

async fn run(call: Call, kind: RecoveryKind) -> Result<Reply, ApiError> {
    let mut request: RecoveryStart = call.body()?;
    let (plan, object) = plan_of(&call)?;
    let (site, _) = call.look(|state| state.recovery_plan(plan).map(|it| it.site))?;
    let site = site.ok_or_else(|| not_found("plan", &object))?;
    let object = audited_selection(object, &request.vms, request.planned.then_some("planned"));
    if request.planned || kind == RecoveryKind::Failback {
        catch_up(&call, site).await?;
    }
    let accepts_loss = std::mem::take(&mut request.unplanned) || request.at.is_some();
    if kind == RecoveryKind::Failover
        && !request.planned
        && !accepts_loss
        && Box::pin(call.services()?.backups.answers(site)).await
    {
        return Err(ApiError::new(
            api::ErrorCode::ConsentRequired,
            "the other site answers, and this failover would lose the writes since its last points",
            "use `--planned` to shut the VMs down there and lose nothing, or else `--unplanned`",
        ));
    }
    resolve_replicas(&call, site, &mut request.vms)?;
    let kind = match kind {
        RecoveryKind::Failover if request.planned => RecoveryKind::PlannedFailover,
        other => other,
    };
    let command = site_command(match kind {
        RecoveryKind::Failback => SiteChange::TakeBack { plan, request },
        _ => SiteChange::Run {
            plan,
            kind,
            request,
        },
    });
    call.accept("plan", &object, command, view).await
}

async fn save(call: &Call, object: &str, change: SiteChange) -> Result<Reply, ApiError> {
    let (revision, outcome) = call.propose(object, site_command(change)).await?;
    let id = object_of(&outcome)?;
    Reply::json(&call.now("plan", |state| view(state, id))?, revision)
}

/// Replaces the names of VMs and networks, which are unique only within a project, with IDs.
fn resolved(call: &Call, mut spec: RecoveryPlanSpec) -> Result<Box<RecoveryPlanSpec>, ApiError> {
    let (site, _) = call.look(|state| state.site_ref(&spec.site).map(|it| it.id))?;
    let site = site.ok_or_else(|| not_found("site", &spec.site))?;
    resolve_replicas(call, site, &mut spec.vms)?;
    for group in &mut spec.start_order {
        resolve_replicas(call, site, &mut group.vms)?;
    }
    for network in (spec.networks.values_mut()).chain(spec.test_networks.values_mut()) {
        resolve_in_any_project(call, ObjectKind::Network, network)?;
    }
    Ok(Box::new(spec))
}

fn view(state: &State, id: Uuid) -> Option<RecoveryPlan> {
    Some(state.recovery_plan_view(state.recovery_plan(RecoveryPlanId(id))?))
}

fn plan_of(call: &Call) -> Result<(RecoveryPlanId, String), ApiError> {
    let (id, object) = call.target("plan", |state, reference| {
        state.recovery_plan_ref(reference).map(|it| it.id.0)
    })?;
    Ok((RecoveryPlanId(id), object))
}
