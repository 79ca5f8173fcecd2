//! The risks of VMs, and the forecast of storage capacity.

use api::ApiError;
use api::projects::ObjectKind;
use hostd_state::Command;
use hostd_state::transitions::edits::Edit;

use super::monitoring::monitor;
use super::vms;
use crate::http::call::{Call, Reply};

pub(super) async fn risk_list(call: Call) -> Result<Reply, ApiError> {
    let reports = monitor(&call)?.collect_vm_reports().await;
    let lacks_agent = |vm| reports.get(&vm).is_some_and(|it| it.lacks_agent);
    let now = call.context.cluster()?.now();
    call.list(|state| {
        let is_listed = |id| call.admission.lists(state, ObjectKind::Vm, id);
        let vms = Vec::from_iter(state.vms().filter(|vm| is_listed(vm.id.0)));
        state.risks(&vms, &lacks_agent, now)
    })
}

pub(super) async fn cluster_risk_list(call: Call) -> Result<Reply, ApiError> {
    call.list(hostd_state::State::cluster_risks)
}

pub(super) async fn vm_risk_update(call: Call) -> Result<Reply, ApiError> {
    let ((vm, object), update) = (vms::target(&call)?, call.body()?);
    let change = Box::new(Edit::Risks { vm, update });
    call.commit(&object, Command::Edit { change }).await
}

pub(super) async fn capacity_forecast_list(call: Call) -> Result<Reply, ApiError> {
    let now = call.context.cluster()?.now();
    call.list(|state| state.capacity_forecasts(now))
}
