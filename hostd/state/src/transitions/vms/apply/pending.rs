//! Stores changes for a VM's next start, and applies them when it powers off or reboots.
//!
//! Restarts after a failure do not apply them, because a recovery must use settings that have
//! worked. Changes that have become impossible never keep the VM from starting.

use api::ErrorCode;
use api::ids::{VmId, VolumeId};
use api::names::Ref;
use api::vms::{DiskBusSet, NicModelSet, VmPhase, VmUpdate};
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::caller::if_allowed;
use super::{job, mark_stopped};
use crate::records::vms::changes::Caller;
use crate::records::vms::pending::{Fields, Pending, fields, update_of};
use crate::records::{Refused, VmRecord};
use crate::rules::conflicts::Operation;
use crate::rules::vms::{hardware, live_update, pci_slots};
use crate::transitions::Step;
use crate::transitions::vms::{life, plug, spec};

/// A request that concerns a VM's pending changes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
#[allow(missing_docs)] // The variants' descriptions cover their fields.
pub enum PendingChange {
    /// Applies the settings that can change now, and stores the others.
    Settings(Box<VmUpdate>),
    /// Stores a disk's bus.
    Disk { volume: Ref, to: DiskBusSet },
    /// Stores a NIC's model.
    Nic { mac: String, to: NicModelSet },
    /// Discards all pending changes.
    Discard,
}

/// May fail after changing the state.
pub(crate) fn change(step: &mut Step<'_>, id: VmId, change: &PendingChange) -> Result<(), Refused> {
    let mut vm = life::get(step, id)?;
    let mut pending = vm.pending.take().unwrap_or_default();
    let mut deferred = Fields::new();
    match change {
        PendingChange::Settings(update) => {
            deferred = update_now(step, &vm, update)?;
            let (mut kept, replaced) = (fields(&pending.settings), fields(update));
            kept.retain(|name, _| !replaced.contains_key(name));
            pending.settings = parse(kept)?;
            vm = life::get(step, id)?;
        }
        PendingChange::Disk { volume, to } => {
            let disk = plug::disk_on(step, &mut vm, volume)?;
            pending.disks.insert(disk.volume, *to);
        }
        PendingChange::Nic { mac, to } => {
            let nic = plug::nic_with(&mut vm, mac)?;
            pending.nics.insert(nic.mac.clone(), *to);
        }
        PendingChange::Discard => *pending = Pending::default(),
    }
    follow_devices(&mut pending, &vm)?;
    let mut settings = fields(&pending.settings);
    settings.append(&mut deferred);
    vm.pending = None;
    if !(settings.is_empty() && pending.disks.is_empty() && pending.nics.is_empty()) {
        pending.settings = parse(settings.clone())?;
        step.trial(|step| {
            let after = configure(step, &vm, &pending)?;
            // By the next start, a name may belong to another object.
            let ids = json!({"boot": after.boot, "cdroms": after.cdroms, "folders": after.folders});
            for (name, value) in &mut settings {
                *value = ids.get(name).unwrap_or(value).clone();
            }
            step.restrictions.check_vm(step.state, Some(&vm), &after)
        })?;
        pending.settings = parse(settings)?;
        (pending.caller, pending.failure) = (Caller::of(step), None);
        vm.pending = Some(pending);
    }
    step.put_vm(vm);
    Ok(())
}

/// Applies the settings that the VM accepts now, and returns the others.
fn update_now(step: &mut Step<'_>, vm: &VmRecord, update: &VmUpdate) -> Result<Fields, Refused> {
    Refused::if_changed("VM", &vm.name, update.revision, vm.revision)?;
    if update.disks.is_some() || update.nics.is_some() {
        return Err(Refused::invalid(
            "`disks` and `nics` cannot be stored for the next start",
            "attach, detach or change each device",
        ));
    }
    let (mut now, mut deferred) = (Fields::new(), Fields::new());
    for (name, value) in fields(update) {
        let alone = parse([(name.clone(), value.clone())].into())?;
        match live_update::admit(step.state, vm, &alone) {
            Ok(_) => now.insert(name, value),
            Err(_) => deferred.insert(name, value),
        };
    }
    spec::update(step, vm.id, &parse(now)?, &[])?;
    Ok(deferred)
}

fn parse(fields: Fields) -> Result<VmUpdate, Refused> {
    update_of(fields).map_err(|error| {
        let message = format!("could not combine the settings: {error}");
        Refused::new(ErrorCode::Internal, message, "report this as a bug")
    })
}

/// Forgets the changes of removed devices. Fails if a position now stands for another device.
fn follow_devices(pending: &mut Pending, vm: &VmRecord) -> Result<(), Refused> {
    let disks: Vec<VolumeId> = vm.disks.iter().map(|it| it.volume).collect();
    let nics: Vec<String> = vm.nics.iter().map(|it| it.mac.clone()).collect();
    let (new, (old_disks, old_nics)) = (&pending.settings, &pending.positions);
    let has_positions = new.boot.is_some() || new.pci_slots.is_some() || new.slot_numbers.is_some();
    if has_positions && !(disks.starts_with(old_disks) && nics.starts_with(old_nics)) {
        return Err(Refused::invalid(
            "the VM's disks or NICs have changed since its boot order or slots were stored",
            "store those settings again, or discard the pending changes",
        ));
    }
    pending.disks.retain(|volume, _| disks.contains(volume));
    pending.nics.retain(|mac, _| nics.contains(mac));
    pending.positions = (disks, nics);
    Ok(())
}

/// Records the VM as stopped and with the changes. May fail after changing the state.
fn configure(step: &mut Step<'_>, vm: &VmRecord, pending: &Pending) -> Result<VmRecord, Refused> {
    let mut pending = pending.clone();
    follow_devices(&mut pending, vm)?;
    mark_stopped(step, vm.clone());
    spec::update(step, vm.id, &pending.settings, &[])?;
    let mut vm = life::get(step, vm.id)?;
    for (volume, to) in &pending.disks {
        hardware::set_bus(step.state, &mut vm, *volume, to)?;
    }
    for (mac, to) in &pending.nics {
        hardware::set_model(plug::nic_with(&mut vm, mac)?, to)?;
    }
    pci_slots::maintain(step.state, &mut vm);
    vm.pending = None;
    step.put_vm(vm.clone());
    Ok(vm)
}

/// Applies the changes of a VM that has no process, unless a task still needs its hardware.
pub(crate) fn apply(step: &mut Step<'_>, vm: &mut VmRecord) {
    let Some(mut pending) = vm.pending.clone().filter(|it| it.failure.is_none()) else {
        return;
    };
    let (id, mut stopped) = (vm.id, vm.clone());
    stopped.phase = VmPhase::Stopped;
    let permits = |operation| step.state.permits(operation, &stopped).is_ok();
    if vm.on_disk.is_some() || !permits(Operation::Update) || !permits(Operation::Boot) {
        return;
    }
    let applied = pending.caller.clone().act(step, id, |step| {
        if_allowed(step, id, |step| {
            let after = configure(step, vm, &pending)?;
            job::check_start(step.state, vm, &after)
        })
    });
    match applied.and_then(|()| life::get(step, id)) {
        Ok(changed) => *vm = changed,
        Err(refused) => {
            pending.failure = Some(format!(
                "pending changes were not applied: {}",
                refused.message
            ));
            vm.pending = Some(pending);
            step.put_vm(vm.clone());
        }
    }
}

/// Applies the changes of the VMs that are powered off.
pub(crate) fn proceed(step: &mut Step<'_>) {
    for id in step.state.usage.stopped_with_changes.clone() {
        if let Ok(mut vm) = life::get(step, id) {
            apply(step, &mut vm);
        }
    }
}
