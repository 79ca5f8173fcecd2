//! VMs.

use api::access::Action;
use api::ids::{TaskId, VmId, VolumeId};
use api::names::{Name, Ref};
use api::pci::{NoPciAddress, PciSpec};
use api::projects::ObjectKind;
use api::snapshots::SnapshotCreate;
use api::units::Millis;
use api::vms::{
    BootSpec, DiskUpdate, MEMORY_MIN, MemorySet, MemoryTarget, NicUpdate, SettingDescription,
    VcpusSet, Vm, VmApplied, VmApply, VmClone, VmCreate, VmMade, VmRenewed, VmUpdate,
};
use api::{ApiError, ErrorCode};
use hostd_state::jobs::schedules::ScheduleChange;
use hostd_state::records::Problem;
use hostd_state::records::vms::changes::VmChange;
use hostd_state::records::vms::snapshots::written;
use hostd_state::rules::access::Resource;
use hostd_state::transitions::edits::Edit;
use hostd_state::transitions::vms::apply;
use hostd_state::transitions::vms::apply::pending::PendingChange;
use hostd_state::{Command, Feature, Meta, Outcome, State, VmRecord};
use tokio::time::Instant;

use super::time_zones;
use crate::auth::token::random;
use crate::boot::vm_upgrades;
use crate::http::call::{Call, Reply, object_of};
use crate::http::context::Context;
use crate::http::error::{bad_request, internal, not_found};
use crate::http::{body, transient};

/// A VM as the API shows it, with the addresses that this host's DHCP gave out.
pub(super) fn view(context: &Context, state: &State, vm: &VmRecord) -> Vm {
    with_addresses(context, state, state.vm_view(vm))
}

fn with_addresses(context: &Context, state: &State, mut view: Vm) -> Vm {
    for nic in &mut view.nics {
        let assigned = state.overlay_address(&nic.mac).map(|ip| ip.to_string());
        nic.assigned_address = state.assigned_address(&nic.mac).map(|ip| ip.to_string());
        nic.address = assigned.or_else(|| context.installed()?.vms.leased_address(&nic.mac));
    }
    view
}

pub(super) fn target(call: &Call) -> Result<(VmId, String), ApiError> {
    let (id, object) = call.target("vm", |state, reference| {
        state.vm_ref(reference).map(|vm| vm.id.0)
    })?;
    Ok((VmId(id), object))
}

pub(super) fn now(call: &Call, vm: VmId) -> Result<Vm, ApiError> {
    call.now("vm", |state| {
        state.vm(vm).map(|vm| view(&call.context, state, vm))
    })
}

pub(super) async fn vm_list(call: Call) -> Result<Reply, ApiError> {
    let is_brief = call.query("brief").is_some_and(|it| it != 0);
    let view = |context: &Context, state: &State, vm: &VmRecord| match is_brief {
        true => with_addresses(context, state, state.vm_view_brief(vm)),
        false => view(context, state, vm),
    };
    call.list_paged(ObjectKind::Vm, |state, id| {
        Some(view(&call.context, state, state.vm(VmId(id))?))
    })
}

pub(super) async fn vm_get(call: Call) -> Result<Reply, ApiError> {
    call.show("vm", |state, reference| {
        state
            .vm_ref(reference)
            .map(|vm| view(&call.context, state, vm))
    })
}

pub(super) async fn vm_setting_list(call: Call) -> Result<Reply, ApiError> {
    call.list(|state| SettingDescription::all(state.level()))
}

pub(super) async fn vm_create(call: Call) -> Result<Reply, ApiError> {
    let mut spec: VmCreate = call.body()?;
    crate::inputs::user_data::check(spec.cloud_init.as_deref()).await?;
    // Decided here, so that what is agreed on says it.
    let by_firmware = matches!(spec.boot, BootSpec::Firmware { .. });
    spec.display.get_or_insert(by_firmware);
    spec.machine = spec.machine.or(call.look(State::default_machine)?.0);
    let offset = Some(spec.rtc_offset_seconds).filter(|seconds| *seconds != 0);
    spec.rtc_offset_seconds = time_zones::resolve(&mut spec.time_zone, offset)?.unwrap_or(0);
    let macs = random_macs(spec.nics.len())?;
    let name = spec.name.to_string();
    let command = Command::VmCreate {
        vm: VmId::mint(),
        host: call.context.host()?,
        spec,
        macs,
    };
    let (revision, outcome) = call.propose(&name, command).await?;
    Reply::json(&now(&call, VmId(object_of(&outcome)?))?, revision)
}

pub(super) async fn vm_update(call: Call) -> Result<Reply, ApiError> {
    let (vm, object) = target(&call)?;
    let update = patch(&call)?;
    let macs = random_macs(update.nics.as_ref().map_or(0, Vec::len))?;
    let (revision, _) = call
        .propose(&object, Command::VmUpdate { vm, update, macs })
        .await?;
    Reply::json(&now(&call, vm)?, revision)
}

fn patch(call: &Call) -> Result<VmUpdate, ApiError> {
    let mut update: VmUpdate = call.body()?;
    update.clear.extend(body::cleared_settings(&call.json));
    time_zones::resolve_update(&mut update)?;
    Ok(update)
}

pub(super) async fn vm_pending_update(call: Call) -> Result<Reply, ApiError> {
    let update = patch(&call)?;
    change_pending(call, PendingChange::Settings(Box::new(update))).await
}

pub(super) async fn vm_pending_disk_set(call: Call) -> Result<Reply, ApiError> {
    let (volume, to) = (call.reference("volume")?, call.body()?);
    change_pending(call, PendingChange::Disk { volume, to }).await
}

pub(super) async fn vm_pending_nic_set(call: Call) -> Result<Reply, ApiError> {
    let (mac, to) = (call.param("mac").to_owned(), call.body()?);
    change_pending(call, PendingChange::Nic { mac, to }).await
}

pub(super) async fn vm_pending_discard(call: Call) -> Result<Reply, ApiError> {
    change_pending(call, PendingChange::Discard).await
}

async fn change_pending(call: Call, change: PendingChange) -> Result<Reply, ApiError> {
    let (vm, object) = target(&call)?;
    let change = Box::new(Edit::VmPending { vm, change });
    let (revision, _) = call.propose(&object, Command::Edit { change }).await?;
    Reply::json(&now(&call, vm)?, revision)
}

pub(super) async fn vm_apply(call: Call) -> Result<Reply, ApiError> {
    let (vm, object) = target(&call)?;
    let mut spec: VmApply = call.body()?;
    crate::inputs::user_data::check(spec.cloud_init.as_ref()).await?;
    time_zones::resolve_update(&mut spec.settings)?;
    if let Some(next) = &mut spec.next_start {
        time_zones::resolve_update(&mut next.settings)?;
    }
    if spec.delete_detached_volumes {
        authorize_volumes(&call)?;
    }
    // Without the right to restart, only a change that needs a restart is refused.
    let forbidden_restart = (spec.allow_restart && !spec.dry_run)
        .then(|| authorize(&call, Action::VmPower, call.admission.resource).err())
        .flatten();
    spec.allow_restart &= forbidden_restart.is_none();
    let request = apply::Request {
        vm,
        task: TaskId::mint(),
        macs: random_macs(spec.nics.as_ref().map_or(0, Vec::len))?,
        spec,
    };
    let (command, is_dry_run) = (request.command(), request.spec.dry_run);
    let trial = move |state: State, meta: &Meta| state.preview_apply(meta, &request);
    let deadline = Instant::now() + transient::WAIT_MAX;
    let (preview, revision) = Box::pin(transient::settled(&call, deadline, trial)).await?;
    let mut changes = preview.iter().flat_map(|it| &it.changes);
    if let Some(error) = forbidden_restart.filter(|_| changes.any(|it| it.needs_restart)) {
        return Err(error);
    }
    let is_still_not_ready = preview.as_ref().is_err_and(|it| it.is_transient());
    let (preview, task, revision) = match is_dry_run || is_still_not_ready {
        true => (Some(preview?), None, revision),
        // The leader decides. A retry gets its first outcome, whatever the preview says now.
        false => {
            let (revision, outcome) = call.propose(&object, command).await?;
            let preview = preview.ok().filter(|_| !outcome.replayed);
            (preview, outcome.task, revision)
        }
    };
    // Only the stored VM has the real revision and cloud-init instance ID.
    let (is_pending, _) =
        call.look(|state| state.vm(vm).is_some_and(|it| it.applying.is_some()))?;
    let (vm, changes, deleted_volumes) = match preview {
        Some(it) if is_dry_run || is_pending => (it.vm, it.changes, it.deleted_volumes),
        Some(it) => (now(&call, vm)?, it.changes, it.deleted_volumes),
        None => (now(&call, vm)?, Vec::new(), Vec::new()),
    };
    let (vm, _) = call.look(|state| with_addresses(&call.context, state, vm))?;
    let applied = VmApplied {
        vm,
        changes,
        deleted_volumes,
        task,
        revision,
    };
    Reply::json(&applied, revision)
}

pub(super) async fn vm_medium_set(call: Call) -> Result<Reply, ApiError> {
    let (vm, object) = target(&call)?;
    let (drive, spec) = (call.id("drive")?, call.body()?);
    let (revision, _) = call
        .propose(&object, Command::VmMediumSet { vm, drive, spec })
        .await?;
    Reply::json(&now(&call, vm)?, revision)
}

pub(super) async fn vm_clone(call: Call) -> Result<Reply, ApiError> {
    let spec: VmClone = call.body()?;
    let reference = call.reference("vm")?;
    let found = call.look(|state| {
        let vm = state.vm_ref(&reference)?;
        let is_static = vm
            .cloud_init_status()
            .is_some_and(|it| !it.interfaces.is_empty());
        let snapshot = spec.snapshot.as_ref().and_then(|it| vm.snapshots.named(it));
        let (disks, nics) = match snapshot {
            Some(snapshot) => (snapshot.disks.len(), api::vms::DEVICES_MAX),
            None => (written(vm).count(), vm.nics.len()),
        };
        Some((vm.id, vm.name.clone(), disks, nics, is_static))
    })?;
    let (of, name, disks, nics, is_static) = found.0.ok_or_else(|| not_found("vm", &reference))?;
    let object = format!("{name} as {}", spec.name);
    let mut omitted = Vec::new();
    if let Some(name) = spec.snapshot.clone() {
        let trial = move |state: State, meta: &Meta| state.clone_warnings(meta, of, &name);
        // The command reports any refusal.
        let (warnings, _) = Box::pin(transient::settled(&call, Instant::now(), trial)).await?;
        omitted = warnings.unwrap_or_default();
    }
    let command = Command::VmClone {
        vm: VmId::mint(),
        of,
        spec,
        volumes: (0..disks)
            .map(|_| (VolumeId::mint(), TaskId::mint()))
            .collect(),
        macs: random_macs(nics)?,
    };
    let (revision, outcome) = call.propose(&object, command).await?;
    made(&call, revision, &outcome, |vm| {
        let tpm =
            "the clone has a new, empty TPM and cannot unseal data sealed by the source VM's TPM";
        let dhcp = "cloud-init configures the clone for DHCP, not with the source VM's addresses";
        let warnings = [vm.tpm.then_some(tpm), is_static.then_some(dhcp)];
        omitted.extend(warnings.into_iter().flatten().map(str::to_owned));
        omitted
    })
}

pub(super) async fn vm_move(call: Call) -> Result<Reply, ApiError> {
    let (vm, object) = target(&call)?;
    let (host, spec) = (call.context.host()?, call.body::<api::vms::VmMove>()?);
    if spec.drop_snapshots {
        authorize(&call, Action::VmSnapshot, call.admission.resource)?;
    }
    let (revision, _) = call
        .propose(&object, Command::VmMove { vm, host, spec })
        .await?;
    Reply::json(&now(&call, vm)?, revision)
}

pub(super) async fn vm_memory_target_set(call: Call) -> Result<Reply, ApiError> {
    let reference = call.reference("vm")?;
    let MemoryTarget { memory } = call.body()?;
    let found = call.look(|state| {
        let vm = state.vm_ref(&reference)?;
        Some((vm.id, vm.name.to_string(), vm.memory, vm.is_up()))
    })?;
    let (vm, name, all, is_up) = found.0.ok_or_else(|| not_found("vm", &reference))?;
    if !(MEMORY_MIN..=all).contains(&memory) {
        return Err(ApiError::new(
            ErrorCode::Invalid,
            format!(
                "the balloon target of VM `{name}` must be {MEMORY_MIN} to {all}, not {memory}"
            ),
            "choose a size within this range, or stop the VM and increase its memory",
        ));
    }
    let nobody = |why: String| {
        let hint = "the VM must be running; if an earlier version started it, restart it first";
        ApiError::new(
            ErrorCode::WrongPhase,
            format!("could not set the balloon target of VM `{name}`: {why}"),
            hint,
        )
    };
    if !is_up {
        return Err(nobody("the VM is not running".to_owned()));
    }
    let left = call.services()?.vms.leave_memory(vm, memory.0).await;
    left.map_err(nobody)?;
    call.note(&name, "ok").await?;
    Ok(Reply::Empty { revision: None })
}

pub(super) async fn vm_renew(call: Call) -> Result<Reply, ApiError> {
    let reference = call.reference("vm")?;
    let found = call.look(|state| {
        let vm = state.vm_ref(&reference)?;
        Some((vm.id, vm.name.to_string(), vm_upgrades::check(state, vm)))
    })?;
    let (vm, name, checked) = found.0.ok_or_else(|| not_found("vm", &reference))?;
    checked?;
    let renewed = call.services()?.vms.renew(vm).await.map_err(|why| {
        let message = format!("could not live-upgrade VM `{name}`: {why}");
        let hint = "check the VM's status and `lqx vm log --vmm`; a restart also upgrades the VMM";
        ApiError::new(ErrorCode::WrongPhase, message, hint)
    })?;
    call.note(&name, "ok").await?;
    let pause_us = u64::try_from(renewed.as_micros()).unwrap_or(u64::MAX);
    Reply::json(&VmRenewed { pause_us }, None)
}

pub(super) async fn vm_delete(call: Call) -> Result<Reply, ApiError> {
    let with_volumes = call.query("volumes").is_some_and(|it| it != 0);
    if with_volumes {
        authorize_volumes(&call)?;
    }
    super::trash::delete(call, ObjectKind::Vm, |id, task| match with_volumes {
        false => Command::VmDelete { vm: VmId(id), task },
        true => Command::Storage {
            change: hostd_state::apply::command::storage::StorageChange::DeleteVm {
                vm: VmId(id),
                task,
            },
        },
    })
    .await
}

/// A VM's volumes are in its project. A grant on the VM alone does not cover deleting them.
fn authorize_volumes(call: &Call) -> Result<(), ApiError> {
    let project = Resource::Project(call.admission.project);
    authorize(call, Action::VolumeManage, project)
}

/// Checks an action that a request needs in addition to that of its endpoint.
pub(super) fn authorize(call: &Call, action: Action, resource: Resource) -> Result<(), ApiError> {
    let rights = &call.admission.rights;
    call.look(|state| crate::auth::policy::authorize(state, rights, action, resource))?
        .0
}

pub(super) async fn vm_start(call: Call) -> Result<Reply, ApiError> {
    let from_reserve = call.query("from_reserve").is_some_and(|it| it != 0);
    act(call, |vm, task| Command::VmStart {
        vm,
        task,
        from_reserve,
    })
    .await
}

pub(super) async fn vm_stop(call: Call) -> Result<Reply, ApiError> {
    shut_down(call, false).await
}

pub(super) async fn vm_suspend(call: Call) -> Result<Reply, ApiError> {
    act(call, |vm, task| Command::VmSuspend { vm, task }).await
}

pub(super) async fn vm_kill(call: Call) -> Result<Reply, ApiError> {
    act(call, |vm, task| Command::VmKill { vm, task }).await
}

pub(super) async fn vm_reboot(call: Call) -> Result<Reply, ApiError> {
    shut_down(call, true).await
}

pub(super) async fn vm_disk_add(call: Call) -> Result<Reply, ApiError> {
    let change = VmChange::AddDisk(call.body()?);
    plug(call, change).await
}

pub(super) async fn vm_disk_remove(call: Call) -> Result<Reply, ApiError> {
    let volume = call.reference("volume")?;
    let force = forced(&call);
    plug(call, VmChange::RemoveDisk { volume, force }).await
}

pub(super) async fn vm_disk_update(call: Call) -> Result<Reply, ApiError> {
    let volume = call.reference("volume")?;
    let DiskUpdate { limits } = call.body()?;
    plug(call, VmChange::LimitDisk { volume, limits }).await
}

pub(super) async fn vm_disk_bus_set(call: Call) -> Result<Reply, ApiError> {
    let (volume, to) = (call.reference("volume")?, call.body()?);
    plug(call, VmChange::SetBus { volume, to }).await
}

pub(super) async fn vm_nic_model_set(call: Call) -> Result<Reply, ApiError> {
    let (mac, to) = (call.param("mac").to_owned(), call.body()?);
    plug(call, VmChange::SetModel { mac, to }).await
}

pub(super) async fn vm_nic_add(call: Call) -> Result<Reply, ApiError> {
    let spec = call.body()?;
    let mac = random_macs(1)?.concat();
    plug(call, VmChange::AddNic { spec, mac }).await
}

pub(super) async fn vm_nic_update(call: Call) -> Result<Reply, ApiError> {
    let mac = call.param("mac").to_owned();
    let to: NicUpdate = call.body()?;
    if to == NicUpdate::default() {
        return Err(bad_request("the request has no setting to change"));
    }
    plug(call, VmChange::UpdateNic { mac, to }).await
}

pub(super) async fn vm_nic_network_set(call: Call) -> Result<Reply, ApiError> {
    let mac = call.param("mac").to_owned();
    let api::networks::NicNetworkSet { network } = call.body()?;
    plug(call, VmChange::MoveNic { mac, network }).await
}

pub(super) async fn vm_nic_remove(call: Call) -> Result<Reply, ApiError> {
    let mac = call.param("mac").to_owned();
    let force = forced(&call);
    plug(call, VmChange::RemoveNic { mac, force }).await
}

pub(super) async fn vm_pci_add(call: Call) -> Result<Reply, ApiError> {
    let PciSpec { address } = call.body()?;
    plug(call, VmChange::AddPci(address)).await
}

pub(super) async fn vm_pci_remove(call: Call) -> Result<Reply, ApiError> {
    let address = call.param("address").parse();
    let address = address.map_err(|error: NoPciAddress| bad_request(error.to_string()))?;
    let force = forced(&call);
    plug(call, VmChange::RemovePci { address, force }).await
}

pub(super) async fn vm_memory_set(call: Call) -> Result<Reply, ApiError> {
    let MemorySet { memory } = call.body()?;
    plug(call, VmChange::Memory(memory)).await
}

pub(super) async fn vm_vcpus_set(call: Call) -> Result<Reply, ApiError> {
    let VcpusSet { vcpus } = call.body()?;
    plug(call, VmChange::Vcpus(vcpus)).await
}

fn forced(call: &Call) -> bool {
    call.query("force").is_some_and(|force| force != 0)
}

async fn plug(call: Call, change: VmChange) -> Result<Reply, ApiError> {
    act(call, |vm, task| Command::VmPlug { vm, task, change }).await
}

pub(super) async fn vm_snapshot_take(call: Call) -> Result<Reply, ApiError> {
    let spec: SnapshotCreate = call.body()?;
    act(call, |vm, task| {
        ScheduleChange::Take { vm, task, spec }.into()
    })
    .await
}

/// They have no ids.
pub(super) fn snapshot_name(call: &Call) -> Result<Name, ApiError> {
    match call.reference("snapshot")? {
        Ref::Name(name) => Ok(name),
        id => Err(not_found("snapshot", &id)),
    }
}

/// The answer to who had a VM made with volumes of its own.
pub(super) fn made(
    call: &Call,
    revision: u64,
    outcome: &Outcome,
    warnings: impl FnOnce(&Vm) -> Vec<String>,
) -> Result<Reply, ApiError> {
    let id = VmId(object_of(outcome)?);
    let (vm, volumes) = call.now("vm", |state| {
        let vm = state.vm(id)?;
        let volumes = vm.disks.iter().filter_map(|disk| state.volume(disk.volume));
        let volumes: Vec<_> = volumes.map(|volume| (volume.id, volume.task)).collect();
        Some((view(&call.context, state, vm), volumes))
    })?;
    let made = VmMade {
        warnings: warnings(&vm),
        vm,
        volumes: volumes.iter().map(|(volume, _)| *volume).collect(),
        tasks: volumes.iter().filter_map(|(_, task)| *task).collect(),
        revision,
    };
    Reply::json(&made, revision)
}

/// Powers the VM off only if the request has a timeout.
async fn shut_down(call: Call, restart: bool) -> Result<Reply, ApiError> {
    let (can_fail, _) = call.look(|state| state.has(Feature::GuestShutdowns))?;
    let deadline = match call.query("timeout") {
        None if can_fail => {
            return act(call, |vm, task| Command::VmShutDown { vm, task, restart }).await;
        }
        None | Some(0) => Millis(u64::MAX),
        Some(seconds) => {
            Millis((call.context.now().0).saturating_add(seconds.saturating_mul(1000)))
        }
    };
    act(call, |vm, task| match restart {
        true => Command::VmReboot { vm, task, deadline },
        false => Command::VmStop { vm, task, deadline },
    })
    .await
}

pub(super) async fn act(
    call: Call,
    command: impl FnOnce(VmId, TaskId) -> Command,
) -> Result<Reply, ApiError> {
    let (vm, object) = target(&call)?;
    call.accept("vm", &object, command(vm, TaskId::mint()), |state, id| {
        state.vm(VmId(id)).map(|vm| view(&call.context, state, vm))
    })
    .await
}

/// Locally administered, unicast (IEEE 802 §8.2), in a range of our own.
pub(super) fn random_macs(count: usize) -> Result<Vec<String>, ApiError> {
    // More NICs than any VM has are refused later; they need no dice.
    (0..count.min(api::vms::DEVICES_MAX))
        .map(|_| {
            let [a, b, c] =
                random::<3>().map_err(|e| internal("the random number generator failed", &e))?;
            Ok(format!("52:4c:51:{a:02x}:{b:02x}:{c:02x}"))
        })
        .collect()
}

#[cfg(test)]
mod tests {
    #[test]
    fn macs_are_local_unicast_and_differ() {
        let macs = super::random_macs(2).unwrap();
        assert_ne!(macs[0], macs[1]);
        let first = u8::from_str_radix(&macs[0][..2], 16).unwrap();
        assert_eq!(first & 0b11, 0b10);
    }
}
