//! UEFI variables and TPM state of a VM that are outside the location that the VM uses.
//!
//! Up to 0.4.0, a change of the first disk left the state behind and gave the VM a blank one. Only
//! an operator knows which of them the guest needs, so both are protected until one is selected.
//! Nothing here deletes a file.

use std::collections::BTreeMap;

use api::ids::VmId;
use api::space::FirmwareStateSelect;

use super::life;
use crate::records::space::Storage;
use crate::records::volumes::moves::{Stray, VmFilesLocation};
use crate::records::{Gather, Outcome, Refused, State, VmRecord};
use crate::rules::conflicts::Operation;
use crate::transitions::{Step, pools};

impl State {
    /// Whether a move may replace what `storage` holds of a VM's state.
    pub fn may_replace_state(&self, vm: VmId, storage: Storage) -> bool {
        self.stray(vm, storage).is_some_and(|it| it.is_abandoned)
            || (self.vm(vm)).is_some_and(|vm| !self.counts_as_state(vm, storage))
    }

    /// The stray states in a listing of `storage` that began at the revision `since`. Returns
    /// `None` if they are the recorded ones.
    pub fn changed_strays(
        &self,
        storage: Storage,
        listed: &BTreeMap<VmId, u64>,
        since: u64,
    ) -> Option<Vec<(VmId, u64)>> {
        let listed = listed.iter().map(|(vm, epoch)| (*vm, *epoch));
        let found = self.strays_among(storage, &Vec::from_iter(listed), since);
        let known = self.space.strays.iter().filter(|it| it.storage == storage);
        (!known.eq(&found)).then(|| found.iter().map(|it| (it.vm, it.epoch)).collect())
    }

    fn strays_among(&self, storage: Storage, listed: &[(VmId, u64)], since: u64) -> Vec<Stray> {
        let known = self.space.strays.iter().filter(|it| it.storage == storage);
        let unsettled = known.filter(|it| !self.files_are_settled(it.vm, storage, since));
        let mut all: BTreeMap<VmId, Stray> = unsettled.map(|it| (it.vm, *it)).gather();
        for &(vm, epoch) in listed {
            if self.files_are_settled(vm, storage, since) {
                let is_abandoned = self.stray(vm, storage).is_some_and(|it| it.is_abandoned);
                all.insert(
                    vm,
                    Stray {
                        vm,
                        storage,
                        epoch,
                        is_abandoned,
                    },
                );
            }
        }
        all.into_values().filter(|it| self.is_stray(it)).collect()
    }

    /// Whether no move or migration can have had a copy in `storage` after the revision `since`.
    fn files_are_settled(&self, vm: VmId, storage: Storage, since: u64) -> bool {
        self.vm(vm).is_some_and(|vm| {
            let first = vm.disks.first().and_then(|disk| self.volume(disk.volume));
            let mut stale = vm.migrations.stale_hosts.keys();
            vm.revision <= since
                && first.is_none_or(|volume| volume.revision <= since)
                && (self.usage.moving.get(&vm.id)).is_none_or(|it| it.is_empty())
                && vm.migrations.active.is_none()
                && stale.all(|host| Storage::Local(*host) != storage)
        })
    }

    fn stray(&self, vm: VmId, storage: Storage) -> Option<&Stray> {
        (self.space.strays.iter()).find(|it| (it.vm, it.storage) == (vm, storage))
    }
}

/// Records what a host has found in `storage`.
pub(crate) fn found(state: &mut State, storage: Storage, listed: &[(VmId, u64)], since: u64) {
    let others = state.space.strays.iter().copied();
    let others = others.filter(|it| it.storage != storage && state.is_stray(it));
    let all = others
        .chain(state.strays_among(storage, listed, since))
        .collect();
    state.space.strays = all;
}

/// Makes a VM use the state in another location, or abandons the states that it does not use.
pub(crate) fn select(
    step: &mut Step<'_>,
    id: VmId,
    request: &FirmwareStateSelect,
) -> Result<Outcome, Refused> {
    let mut vm = life::get(step, id)?;
    let pool = request.pool.as_ref().map(|it| pools::open(step.state, it));
    let pool = step.state.state_pool(pool.transpose()?.map(|it| it.id));
    let (from, to) = (step.state.home_storage(&vm), Storage::of(pool, vm.host));
    if from != to {
        can_switch(step.state, &vm)?;
        let selected = step.state.stray(id, to).copied();
        let starts_blank = request.abandon_others && step.state.home_has_failed(&vm);
        if selected.is_none() && !starts_blank {
            return Err(Refused::invalid(
                format!(
                    "no UEFI variables or TPM state of VM `{}` were found in {}",
                    vm.name,
                    step.state.describe(to)
                ),
                "choose a location that the alert names; to move the state, move the first disk",
            ));
        }
        let strays = &mut step.state.space.strays;
        strays.retain(|it| it.vm != id || ![from, to].contains(&it.storage));
        strays.push(Stray {
            vm: id,
            storage: from,
            epoch: vm.migrations.state_epoch,
            is_abandoned: false,
        });
        if let Some(selected) = selected.filter(|_| step.state.has_state_volumes(pool)) {
            vm.migrations.state_epoch = selected.epoch;
        }
        let since = step.at;
        vm.files_location = Some(VmFilesLocation { pool, since });
        step.put_relocated_vm(vm);
    }
    for stray in step.state.space.strays.iter_mut().filter(|it| it.vm == id) {
        stray.is_abandoned |= request.abandon_others;
    }
    Ok(Outcome::object(id.0))
}

/// Checks that nothing depends on the present location, or is about to clean up another one.
fn can_switch(state: &State, vm: &VmRecord) -> Result<(), Refused> {
    state.permits(Operation::SelectState, vm)?;
    let is_moving = (state.usage.moving.get(&vm.id)).is_some_and(|it| !it.is_empty());
    let (what, hint) = if vm.state_on_disk().is_some() {
        ("has saved memory", "power the VM off first")
    } else if is_moving || !vm.migrations.stale_hosts.is_empty() {
        (
            "has a second copy from a move",
            "wait until the copy is removed",
        )
    } else {
        return Ok(());
    };
    Err(Refused::wrong_phase(
        format!("VM `{}` {what}", vm.name),
        hint,
    ))
}
