//! Stores changes for a VM's next start, and applies them when it powers off or reboots.
//!
//! Each request is applied with the rights of its own author, and fails alone. Restarts after a
//! failure apply nothing, because a recovery must use settings that have worked. Changes that have
//! become impossible never keep the VM from starting.

mod discarding;
mod legacy;

use std::collections::BTreeMap;

use api::ErrorCode;
use api::access::Action;
use api::ids::VmId;
use api::names::Ref;
use api::projects::ObjectKind;
use api::vms::{DiskBusSet, NicModelSet, VmPhase, VmUpdate};
use serde::{Deserialize, Serialize};
use serde_json::Value;

pub(super) use self::discarding::supersede;
pub(crate) use self::discarding::{author_deleted, superseding};
use super::caller::if_allowed;
use super::{job, mark_stopped};
use crate::records::vms::changes::Caller;
use crate::records::vms::pending::{Fields, PendingValue, fields, update_of};
use crate::records::{Feature, Refused, State, VmRecord, json};
use crate::rules::access::{Resource, Rights};
use crate::rules::conflicts::Operation;
use crate::rules::folders;
use crate::rules::vms::pending::{self as values, Devices, Leaf};
use crate::rules::vms::{self, hardware, live_update, pci_slots};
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

/// The refusals of the requests that cannot be applied, by their revisions.
type Failures = BTreeMap<u64, Refused>;

/// May fail after changing the state.
pub(crate) fn change(step: &mut Step<'_>, id: VmId, change: &PendingChange) -> Result<(), Refused> {
    if !step.state.has(Feature::PendingValues) {
        return legacy::change(step, id, change);
    }
    store(step, id, std::slice::from_ref(change))
}

/// Stores the parts of one request, which need to be valid only together. May fail after changing
/// the state.
pub(super) fn store(step: &mut Step<'_>, id: VmId, parts: &[PendingChange]) -> Result<(), Refused> {
    let earlier = life::get(step, id)?.pending_values;
    for part in parts {
        record(step, id, part)?;
    }
    let new = life::get(step, id)?;
    let old = VmRecord {
        pending_values: earlier,
        ..new.clone()
    };
    check_new_failures(step, &old, &new)
}

fn record(step: &mut Step<'_>, id: VmId, change: &PendingChange) -> Result<(), Refused> {
    let mut vm = life::get(step, id)?;
    let (mut kept, mut leaves) = (vm.pending_values.clone(), Vec::<Leaf>::new());
    match change {
        PendingChange::Settings(update) => {
            let deferred = update_now(step, &vm, update)?;
            vm = life::get(step, id)?;
            let (named, devices) = (fields(update), Devices::of(&vm));
            kept.retain(|it| !devices.is_named_by(it, &named));
            for (name, value) in by_id(step.state, &vm, deferred)? {
                leaves.extend(values::differences(&vm, &devices, &name, value));
            }
        }
        PendingChange::Disk { volume, to } => {
            let (volume, mut changed) = (plug::disk_on(step, &mut vm, volume)?.volume, vm.clone());
            let path = values::disk_path(volume);
            kept.retain(|it| it.path != path);
            // Whether the bus fits can depend on the other pending changes.
            let result = hardware::set_bus(step.state, &mut changed, volume, to);
            leaves.extend((result.is_err() || changed.disks != vm.disks).then(|| (path, json(to))));
        }
        PendingChange::Nic { mac, to } => {
            let nic = plug::nic_with(&mut vm, mac)?;
            let (path, mut changed) = (values::nic_path(&nic.mac), nic.clone());
            kept.retain(|it| it.path != path);
            hardware::set_model(&mut changed, to)?;
            leaves.extend((changed != *nic).then(|| (path, json(to))));
        }
        PendingChange::Discard => kept.clear(),
    }
    let mut new = vm.clone();
    let (author, request) = (Caller::of(step), step.revision);
    for (path, value) in leaves {
        // A client sends a whole setting, so it repeats the parts that others have requested.
        let is_part = path.len() > 1 && matches!(change, PendingChange::Settings(_));
        let mut old = (vm.pending_values.iter()).filter(|it| is_part && it.failure.is_none());
        let same = old
            .find(|it| (&it.path, &it.value) == (&path, &value))
            .cloned();
        let (author, failure) = (author.clone(), None);
        kept.push(same.unwrap_or(PendingValue {
            path,
            value,
            author,
            request,
            failure,
        }));
    }
    let devices = Devices::of(&vm);
    kept.retain(|it| devices.has_subject_of(it));
    kept.iter_mut().for_each(|it| it.failure = None);
    new.pending_values = kept;
    step.put_vm(new);
    Ok(())
}

/// Refuses a request that cannot be applied, or that would make an earlier one fail.
fn check_new_failures(step: &mut Step<'_>, old: &VmRecord, new: &VmRecord) -> Result<(), Refused> {
    let mut failures = |vm: &VmRecord| {
        let mut found = Failures::new();
        let trial = step.trial(|step| {
            found = configure(step, &mut vm.clone(), &|_, _| Ok(()));
            Ok(())
        });
        trial.map(|_| found)
    };
    let mut after = failures(new)?;
    if !after.is_empty() {
        let mut untried = old.clone();
        untried
            .pending_values
            .iter_mut()
            .for_each(|it| it.failure = None);
        let before = failures(&untried)?;
        after.retain(|request, _| !before.contains_key(request));
    }
    match after.pop_last() {
        None => Ok(()),
        Some((request, refused)) if request == step.revision => Err(refused),
        Some((_, refused)) => Err(Refused {
            message: format!("an earlier pending change would fail: {}", refused.message),
            hint: "change both settings together, or discard the pending changes".to_owned(),
            ..refused
        }),
    }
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

/// Replaces names by IDs, because by the next start a name may belong to another object.
fn by_id(state: &State, vm: &VmRecord, mut settings: Fields) -> Result<Fields, Refused> {
    let update = parse(settings.clone())?;
    let mut replace = |name: &str, value: Value| settings.insert(name.to_owned(), value);
    if let Some(boot) = &update.boot {
        replace("boot", json(&vms::spec::boot(state, vm.host, boot)?));
    }
    if let Some(drives) = &update.cdroms {
        replace("cdroms", json(&vms::spec::cdroms(state, vm.host, drives)?));
    }
    if let Some(all) = &update.folders {
        replace("folders", json(&folders::of(state, vm.host, all)?));
    }
    Ok(settings)
}

fn parse(fields: Fields) -> Result<VmUpdate, Refused> {
    update_of(fields).map_err(|error| {
        let message = format!("could not combine the settings: {error}");
        Refused::new(ErrorCode::Internal, message, "report this as a bug")
    })
}

fn failure(refused: &Refused) -> String {
    format!("pending changes were not applied: {}", refused.message)
}

/// A further condition on the VM that a request results in.
type Check<'a> = &'a dyn Fn(&State, &VmRecord) -> Result<(), Refused>;

/// Applies each untried request that can be applied, and removes its values from `vm`. A request
/// can depend on a later one, which has replaced one of its values.
fn configure(step: &mut Step<'_>, vm: &mut VmRecord, check: Check<'_>) -> Failures {
    loop {
        let mut requests = BTreeMap::<u64, Vec<PendingValue>>::new();
        for value in vm.pending_values.iter().filter(|it| it.failure.is_none()) {
            requests
                .entry(value.request)
                .or_default()
                .push(value.clone());
        }
        let (count, mut failures) = (requests.len(), Failures::new());
        for (request, values) in requests {
            match apply_request(step, vm, &values, check) {
                Ok(changed) => *vm = changed,
                Err(refused) => _ = failures.insert(request, refused),
            }
        }
        if failures.len() == count {
            return failures;
        }
    }
}

/// Records the VM as stopped and with the values of one request. Changes nothing if it refuses.
fn apply_request(
    step: &mut Step<'_>,
    vm: &VmRecord,
    values: &[PendingValue],
    check: Check<'_>,
) -> Result<VmRecord, Refused> {
    let (id, mut stopped) = (vm.id, vm.clone());
    stopped.pending_values.retain(|it| !values.contains(it));
    let update = parse(values::merged(vm, values))?;
    let author = present_rights(step.state, id, &values[0].author)?;
    author.act(step, id, |step| {
        if_allowed(step, id, |step| {
            mark_stopped(step, stopped.clone());
            spec::update(step, id, &update, &[])?;
            let mut vm = life::get(step, id)?;
            let devices = Devices::of(&vm);
            for value in values.iter().filter(|it| devices.has_subject_of(it)) {
                if let Some((volume, to)) = values::disk_change(value) {
                    hardware::set_bus(step.state, &mut vm, volume, &to)?;
                } else if let Some((mac, to)) = values::nic_change(value) {
                    hardware::set_model(plug::nic_with(&mut vm, mac)?, &to)?;
                }
            }
            pci_slots::maintain(step.state, &mut vm);
            step.put_vm(vm.clone());
            check(step.state, &vm)
        })
    })?;
    life::get(step, id)
}

/// The author of a request, without the rights that the user has lost since.
fn present_rights(state: &State, vm: VmId, author: &Caller) -> Result<Caller, Refused> {
    let mut author = author.clone();
    if let Some(user) = author.user.and_then(|id| state.user(id)) {
        let (rights, vm) = (
            Rights::of_user(state, user),
            Resource::Object(ObjectKind::Vm, vm.0),
        );
        if !rights.allows(state, Action::VmConfigure, vm) {
            let message = format!("user `{}` may no longer configure the VM", user.name);
            return Err(Refused::new(
                ErrorCode::Forbidden,
                message,
                "request the change again",
            ));
        }
        author.restrictions.no_host_resources |=
            !rights.allows(state, Action::ClusterOperate, Resource::Cluster);
    }
    Ok(author)
}

/// Applies the changes of a VM that has no process, unless a task still needs its hardware.
pub(crate) fn apply(step: &mut Step<'_>, vm: &mut VmRecord) {
    if !vm.has_untried_changes() {
        return;
    }
    let (before, mut stopped) = (vm.clone(), vm.clone());
    stopped.phase = VmPhase::Stopped;
    let permits = |operation| step.state.permits(operation, &stopped).is_ok();
    if vm.on_disk.is_some() || !permits(Operation::Update) || !permits(Operation::Boot) {
        return;
    }
    if let Some(pending) = before.pending.clone() {
        return legacy::apply(step, vm, pending);
    }
    let failures = configure(step, vm, &|state, after| {
        job::check_start(state, &before, after)
    });
    for value in &mut vm.pending_values {
        value.failure = value
            .failure
            .take()
            .or(failures.get(&value.request).map(failure));
    }
    step.put_vm(vm.clone());
}

/// Applies the changes of the VMs that are powered off.
pub(crate) fn proceed(step: &mut Step<'_>) {
    for id in step.state.usage.stopped_with_changes.clone() {
        if let Ok(mut vm) = life::get(step, id) {
            apply(step, &mut vm);
        }
    }
}

/// Converts the pending changes from below level 7.
pub(crate) fn level_reached(step: &mut Step<'_>) {
    for mut vm in Vec::from_iter(step.state.vms().filter(|it| it.pending.is_some()).cloned()) {
        vm.pending_values = values::all(&vm);
        let author = vm.pending.take().and_then(|it| it.caller.user);
        step.put_vm(vm);
        if let Some(user) = author.filter(|it| step.state.user(*it).is_none()) {
            author_deleted(step, user, "a user");
        }
    }
}
