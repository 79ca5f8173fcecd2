//! Live migration and evacuation plans.

use api::ApiError;
use api::access::Action;
use api::migration::VmMigrate;
use hostd_state::{Command, State};

use super::vms::{act, authorize};
use crate::http::call::{Call, Reply};
use crate::http::error::{internal, not_found};

pub(super) async fn vm_migrate(call: Call) -> Result<Reply, ApiError> {
    let spec: VmMigrate = call.body()?;
    if spec.drop_snapshots {
        authorize(&call, Action::VmSnapshot, call.admission.resource)?;
    }
    act(call, |vm, task| Command::VmMigrate { vm, task, spec }).await
}

pub(super) async fn vm_migrate_cancel(call: Call) -> Result<Reply, ApiError> {
    act(call, |vm, _| Command::VmMigrateCancel { vm }).await
}

pub(super) async fn vm_migration_plan(call: Call) -> Result<Reply, ApiError> {
    call.show("vm", |state, reference| {
        state.vm_ref(reference).map(|vm| state.migration_plan(vm))
    })
}

pub(super) async fn host_evacuation_plan(call: Call) -> Result<Reply, ApiError> {
    let reference = call.reference("host")?;
    let (state, revision) = call.look(State::clone)?;
    let host = state.host_ref(&reference).map(|host| host.id);
    let host = host.ok_or_else(|| not_found("host", &reference))?;
    // The simulation takes time in proportion to the number of VMs and hosts.
    let plan = hostd_sys::tasks::spawn_blocking(move || state.into_evacuation_plan(host)).await;
    let plan = plan.map_err(|error| internal("the evacuation could not be planned", &error))?;
    Reply::json(&plan?, revision)
}
