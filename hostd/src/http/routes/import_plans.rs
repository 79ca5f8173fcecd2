//! Import plans: dry runs, cutovers, retries and rollbacks.

use api::ApiError;
use api::ids::ImportPlanId;
use api::import_plans::ImportPlanCreate;
use api::import_sources::ImportSourceVm;
use hostd_state::State;
use hostd_state::jobs::imports::{ImportChange, Inspections};
use hostd_sys::tasks::spawn_blocking;

use super::import_sources::{import_command, import_source};
use super::time_zones;
use crate::http::call::{Call, Reply, object_of};
use crate::http::error::internal;

fn plan_of(call: &Call) -> Result<(ImportPlanId, String), ApiError> {
    let (id, object) = call.target("plan", |state, reference| {
        state.import_plan_ref(reference).map(|it| it.id.0)
    })?;
    Ok((ImportPlanId(id), object))
}

async fn save(call: &Call, object: &str, change: ImportChange) -> Result<Reply, ApiError> {
    let (revision, outcome) = call.propose(object, import_command(change)).await?;
    let id = ImportPlanId(object_of(&outcome)?);
    let view = call.now("import plan", |state| {
        Some(state.import_plan_view(state.import_plan(id)?))
    })?;
    Reply::json(&view, revision)
}

/// What the source reports, and a copy of the state, so that a long dry run delays no command.
async fn dry_run_inputs(
    call: &Call,
    spec: &ImportPlanCreate,
) -> Result<(Vec<ImportSourceVm>, Inspections, State), ApiError> {
    let source = import_source(call, &spec.source)?;
    let imports = &call.services()?.imports;
    let (listed, found) = Box::pin(imports.inspect_selection(source.id, spec)).await?;
    Ok((listed, found, call.look(State::clone)?.0))
}

pub(super) async fn import_plan_list(call: Call) -> Result<Reply, ApiError> {
    call.list(|state| {
        let plans = state.import_plans();
        plans.map(|plan| state.import_plan_view(plan)).collect()
    })
}

pub(super) async fn import_plan_get(call: Call) -> Result<Reply, ApiError> {
    call.show("plan", |state, reference| {
        Some(state.import_plan_view(state.import_plan_ref(reference)?))
    })
}

pub(super) async fn import_plan_preview(call: Call) -> Result<Reply, ApiError> {
    let mut spec: ImportPlanCreate = call.body()?;
    call.complete(|state, _| state.import_plan_defaults(&mut spec))?;
    time_zones::rules(spec.time_zone.as_deref())?;
    let (listed, found, state) = dry_run_inputs(&call, &spec).await?;
    let (host, revision) = (call.context.host()?, state.revision());
    let preview = spawn_blocking(move || state.import_preview(host, &spec, &listed, &found)).await;
    let preview = preview.map_err(|error| internal("the dry run failed", &error))??;
    Reply::json(&preview, revision)
}

pub(super) async fn import_plan_create(call: Call) -> Result<Reply, ApiError> {
    let mut spec: Box<ImportPlanCreate> = call.body()?;
    call.complete(|state, _| state.import_plan_defaults(&mut spec))?;
    let zone = time_zones::rules(spec.time_zone.as_deref())?;
    let object = spec.name.to_string();
    let (exists, _) = call.look(|state| {
        let mut plans = state.import_plans();
        plans.any(|plan| plan.spec.name == spec.name)
    })?;
    // The state machine refuses the name, or recognizes a repeated request. A dry run would find
    // the VMs blocked by the existing plan.
    let mut vms = Vec::new();
    if !exists {
        let (listed, found, state) = dry_run_inputs(&call, &spec).await?;
        let (host, spec) = (call.context.host()?, spec.clone());
        let selected =
            spawn_blocking(move || state.import_plan_vms(host, &spec, &listed, &found)).await;
        vms = selected.map_err(|error| internal("the dry run failed", &error))??;
    }
    let plan = ImportPlanId::mint();
    save(
        &call,
        &object,
        ImportChange::PlanCreate {
            plan,
            spec,
            vms,
            zone,
        },
    )
    .await
}

pub(super) async fn import_plan_update(call: Call) -> Result<Reply, ApiError> {
    let mut update: Box<api::import_plans::ImportPlanUpdate> = call.body()?;
    let (plan, object) = plan_of(&call)?;
    call.complete(|state, _| state.import_update_defaults(plan, &mut update))?;
    let zone = time_zones::rules(update.time_zone.as_deref())?;
    save(
        &call,
        &object,
        ImportChange::PlanUpdate { plan, update, zone },
    )
    .await
}

pub(super) async fn import_plan_start(call: Call) -> Result<Reply, ApiError> {
    let (spec, (plan, object)) = (call.body()?, plan_of(&call)?);
    save(&call, &object, ImportChange::Start { plan, spec }).await
}

pub(super) async fn import_plan_cutover(call: Call) -> Result<Reply, ApiError> {
    let (spec, (plan, object)) = (call.body()?, plan_of(&call)?);
    save(&call, &object, ImportChange::Cutover { plan, spec }).await
}

pub(super) async fn import_plan_cutover_cancel(call: Call) -> Result<Reply, ApiError> {
    let (spec, (plan, object)) = (call.body()?, plan_of(&call)?);
    save(&call, &object, ImportChange::CutoverCancel { plan, spec }).await
}

pub(super) async fn import_plan_retry(call: Call) -> Result<Reply, ApiError> {
    let (spec, (plan, object)) = (call.body()?, plan_of(&call)?);
    save(&call, &object, ImportChange::Retry { plan, spec }).await
}

pub(super) async fn import_plan_rollback(call: Call) -> Result<Reply, ApiError> {
    let (spec, (plan, object)) = (call.body()?, plan_of(&call)?);
    save(&call, &object, ImportChange::Rollback { plan, spec }).await
}

pub(super) async fn import_plan_delete(call: Call) -> Result<Reply, ApiError> {
    let (plan, object) = plan_of(&call)?;
    let command = import_command(ImportChange::PlanDelete { plan });
    call.commit(&object, command).await
}
