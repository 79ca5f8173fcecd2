//! The current resource use and addresses of all VMs.

use api::ApiError;
use api::projects::ObjectKind;

use super::monitoring::monitor;
use crate::http::call::{Call, Reply};
use crate::monitoring::vm_usage::view;

pub(super) async fn vm_usage_list(call: Call) -> Result<Reply, ApiError> {
    let mut reports = monitor(&call)?.collect_vm_reports().await;
    call.list(|state| {
        let vms = state.vms();
        let listed = vms.filter(|vm| call.admission.lists(state, ObjectKind::Vm, vm.id.0));
        listed
            .map(|vm| view(state, vm, reports.remove(&vm.id).unwrap_or_default()))
            .collect()
    })
}
