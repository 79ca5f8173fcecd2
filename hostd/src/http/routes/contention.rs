//! The contention history of VMs and storage, and the diagnosis of a VM.

use api::access::Action;
use api::{ApiError, ErrorCode};
use hostd_state::records::space::Storage;
use hostd_state::rules::access::Resource;
use hostd_state::{State, VmRecord};

use super::monitoring::{monitor, seconds};
use crate::http::call::{Call, Reply};
use crate::http::error::not_found;
use crate::monitoring::history::SECONDS_MAX;

pub(super) async fn vm_contention(call: Call) -> Result<Reply, ApiError> {
    let (vm, seconds) = (vm(&call)?.id, seconds(&call, 3600)?);
    let views = |state: &State, resource| views(&call, state, resource);
    let history = monitor(&call)?.vm_contention(vm, seconds, &views).await;
    Reply::json(&history, None)
}

pub(super) async fn vm_diagnosis(call: Call) -> Result<Reply, ApiError> {
    let (vm, seconds) = (vm(&call)?, seconds(&call, 300)?);
    let monitor = monitor(&call)?;
    let now_s = monitor.now_s();
    let until_s = call.query("until").map_or(now_s, |ms| ms / 1000);
    let age_s = now_s.checked_sub(until_s.saturating_sub(seconds));
    if age_s.is_none_or(|age_s| !(1..=SECONDS_MAX).contains(&age_s)) {
        return Err(ApiError::new(
            ErrorCode::Invalid,
            "the period does not begin within the last 30 days",
            "choose another end; `until` is in milliseconds since the Unix epoch",
        ));
    }
    let views = |state: &State, resource| views(&call, state, resource);
    let period = until_s.saturating_sub(seconds)..until_s.min(now_s);
    Reply::json(&monitor.diagnose(&vm, period, now_s, &views).await, None)
}

pub(super) async fn pool_history(call: Call) -> Result<Reply, ApiError> {
    let reference = call.reference("pool")?;
    let (pool, _) = call.look(|state| state.pool_ref(&reference).map(|pool| pool.id))?;
    let pool = pool.ok_or_else(|| not_found("pool", &reference))?;
    storage_history(&call, Storage::Pool(pool)).await
}

pub(super) async fn host_storage_history(call: Call) -> Result<Reply, ApiError> {
    let reference = call.reference("host")?;
    let (host, _) = call.look(|state| state.host_ref(&reference).map(|host| host.id))?;
    let host = host.ok_or_else(|| not_found("host", &reference))?;
    storage_history(&call, Storage::Local(host)).await
}

async fn storage_history(call: &Call, storage: Storage) -> Result<Reply, ApiError> {
    let seconds = seconds(call, 3600)?;
    Reply::json(
        &monitor(call)?.storage_history(storage, seconds).await,
        None,
    )
}

fn vm(call: &Call) -> Result<VmRecord, ApiError> {
    let reference = call.reference("vm")?;
    let (vm, _) = call.look(|state| state.vm_ref(&reference).cloned())?;
    vm.ok_or_else(|| not_found("vm", &reference))
}

fn views(call: &Call, state: &State, resource: Resource) -> bool {
    let action = match resource {
        Resource::Cluster => Action::ClusterView,
        _ => Action::View,
    };
    call.admission.allows(state, action, resource)
}
