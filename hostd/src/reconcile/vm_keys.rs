//! Keeps the key labels beside the files of this host's VMs in step with the replicated state.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use api::FaultCode;
use api::ids::{HostId, PoolId, VmId};
use api::vms::VmPhase;
use hostd_state::records::encryption::{KeyLabel, KeyOwner};
use hostd_state::transitions::encryption::EncryptionChange;
use hostd_state::{Command, State, VmRecord};
use tracing::{info, warn};

use super::{Agreed, HostBackends, IDLE, Reconciler, RoundError};
use crate::storage::passes;
use crate::vms::BackendTypes;
use crate::vms::{Launcher, VmNotice};

/// A VM's label is checked again when any of this changes.
#[derive(PartialEq, Eq)]
pub(super) struct Check {
    label: Option<KeyLabel>,
    pool: Option<PoolId>,
    waits_for_key: bool,
    awaits_confirmation: bool,
}

pub(super) struct VmKeyReconciler<A, B: BackendTypes> {
    pub(super) agreed: A,
    pub(super) host: HostId,
    pub(super) backends: Arc<HostBackends<B>>,
    pub(super) checked: tokio::sync::Mutex<BTreeMap<VmId, Check>>,
}

fn check(state: &State, host: HostId, vm: &VmRecord) -> Option<Check> {
    let key = state.data_key(KeyOwner::Vm(vm.id));
    // A restored state may not know that the VM is encrypted. Its start then finds the label.
    let waits_for_key =
        (vm.condition.as_ref()).is_some_and(|it| it.code == FaultCode::KeyUnavailable);
    let owns_files = vm.host == host
        && vm.phase != VmPhase::Deleting
        && !vm.awaits_fence
        && vm.migrations.destination().is_none();
    (owns_files && (key.is_some() || waits_for_key)).then(|| Check {
        label: key.and_then(|key| state.key_label(key)).cloned(),
        pool: state.home_pool(vm),
        waits_for_key,
        awaits_confirmation: state.awaits_confirmation(),
    })
}

impl<A: Agreed, B: BackendTypes> Reconciler for VmKeyReconciler<A, B> {
    const NAME: &'static str = "VM keys";

    async fn round(&self) -> Result<Duration, RoundError> {
        let wanted: BTreeMap<VmId, Check> = self.agreed.read(|state| {
            let entry = |vm: &VmRecord| Some((vm.id, check(state, self.host, vm)?));
            state.vms().filter_map(entry).collect()
        });
        let mut checked = self.checked.lock().await;
        checked.retain(|vm, old| wanted.get(vm) == Some(&*old));
        for (vm, check) in wanted {
            if checked.contains_key(&vm) {
                continue;
            }
            self.backends
                .launcher
                .notify(vm, VmNotice::DiscardCrashDump);
            match self.backends.volumes.refresh_vm_key(vm).await {
                Ok(None) => drop(checked.insert(vm, check)),
                Ok(Some(label)) => {
                    info!(%vm, "found a VM's key beside its files");
                    let change = EncryptionChange::VmKeyFound { vm, label };
                    self.agreed.report(Command::Encryption { change }).await?;
                }
                Err(fault) if passes(&fault) => {}
                Err(fault) => warn!(%vm, cause = fault.cause, "could not update a VM's key label"),
            }
        }
        Ok(IDLE)
    }
}
