//! Why a source VM cannot be imported, whatever the mappings are.

use api::ids::{ImportPlanId, ImportSourceId};
use api::import_plans::{ImportMode, ImportPhase};
use api::import_sources::{ImportSourceBacking, ImportSourcePower, ImportSourceVm};
use api::projects::ObjectKind;
use api::vms::DEVICES_MAX;
use api::volumes::SIZE_MAX;

use super::limits::{self, quoted};
use crate::records::imports::{Entry, Order, PlanRecord};
use crate::records::{Feature, Refused, State, VmRecord};

/// The features of a VM that cannot be imported.
pub(super) fn unsupported(state: &State, order: &Order<'_>) -> Vec<Refused> {
    let vm = order.source;
    if let Err(refused) = limits::check_vm(vm) {
        return vec![refused];
    }
    let mut all = Vec::new();
    let mut block = |message: String, hint: &str| all.push(Refused::invalid(message, hint));
    if let Some(reason) = &vm.unavailable {
        let message = format!("the source cannot access the VM: {}", quoted(reason));
        block(message, "reconnect its host or register the VM again");
    }
    if vm.power == ImportSourcePower::Suspended {
        let message = "the VM is suspended".to_owned();
        block(message, "resume it, so that its guest can shut down");
    }
    // A virtual TPM encrypts the configuration files, which an import does not read.
    if vm.encrypted && !vm.tpm {
        block("the VM is encrypted".to_owned(), "decrypt it on the source");
    }
    for device in vm.passthrough.iter().take(DEVICES_MAX) {
        let message = format!("{} is a passthrough device", quoted(device));
        block(message, "remove it on the source");
    }
    let disks_max = state.maximums().disks;
    for (kind, count, most) in [
        ("disks", vm.disks.len(), disks_max),
        ("NICs", vm.nics.len(), DEVICES_MAX),
    ] {
        if count > most {
            let message = format!("a VM can have at most {most} {kind}, not {count}");
            block(message, "remove some on the source");
        }
    }
    let move_it = "move it to a VMFS or NFS datastore";
    // An export is sequential, so it cannot serve a running guest.
    let can_export =
        state.has(Feature::WarmImports) && (order.spec.mode != ImportMode::Instant || vm.template);
    let export_it = match state.has(Feature::WarmImports) {
        true => "use the mode `copy` or `warm`, or move it to a VMFS or NFS datastore",
        false => move_it,
    };
    if vm.needs_export && !can_export {
        block(
            "a disk can be read only through an export lease".to_owned(),
            export_it,
        );
    }
    let sizes = 1..=SIZE_MAX.bytes().unwrap_or(u64::MAX);
    for disk in vm.disks.iter().take(disks_max) {
        let (problem, hint) = match disk.backing {
            ImportSourceBacking::Vsan if !can_export => ("is on vSAN", export_it),
            ImportSourceBacking::Vvol if !can_export => ("is a Virtual Volume", export_it),
            ImportSourceBacking::RawDevice => {
                ("is a raw device mapping", "convert it to a virtual disk")
            }
            ImportSourceBacking::Other => ("is not stored in files", move_it),
            _ if disk.encrypted => ("is encrypted", "decrypt it on the source"),
            _ if disk.shared => ("is shared with other VMs", "turn off its sharing"),
            _ if !sizes.contains(&disk.size_bytes) => (
                "is empty or too large for a volume",
                "remove it on the source",
            ),
            _ if disk.native_4k => (
                "has 4096-byte logical sectors",
                "copy its data to a disk with 512-byte sectors",
            ),
            ImportSourceBacking::File | ImportSourceBacking::Vsan | ImportSourceBacking::Vvol => {
                continue;
            }
        };
        block(format!("disk {} {problem}", quoted(&disk.label)), hint);
    }
    all
}

/// The entries of other plans for the same VM, which two sources can list.
pub(super) fn other_entries<'s>(
    state: &'s State,
    (own, source): (ImportPlanId, ImportSourceId),
    vm: &'s ImportSourceVm,
) -> impl Iterator<Item = (&'s PlanRecord, &'s Entry)> {
    let plans = state.import_plans().filter(move |plan| plan.id != own);
    plans.filter_map(move |plan| {
        let is_same = |entry: &&Entry| {
            let has_uuid =
                vm.instance_uuid.is_some() && entry.source.instance_uuid == vm.instance_uuid;
            match plan.source == source {
                // A VM that is registered again gets a new ID.
                true => entry.source.id == vm.id || (has_uuid && state.has(Feature::WarmImports)),
                false => has_uuid,
            }
        };
        Some((plan, plan.entries.iter().find(is_same)?))
    })
}

/// Refuses while another plan imports the VM, or has a VM of it.
pub(super) fn not_in_another_plan(
    state: &State,
    ids: (ImportPlanId, ImportSourceId),
    vm: &ImportSourceVm,
) -> Result<(), Refused> {
    let has_begun = |entry: &Entry| entry.phase.is_active() && entry.phase != ImportPhase::Queued;
    let mut others = other_entries(state, ids, vm);
    match others.find(|(_, entry)| entry.vm.is_some() || has_begun(entry)) {
        None => Ok(()),
        Some((plan, _)) => Err(Refused::in_use(
            format!(
                "source VM {} is already imported by plan `{}`",
                quoted(&vm.name),
                plan.spec.name
            ),
            "use that plan, or delete the VM that it has created",
        )),
    }
}

/// Recognizes an earlier import whose plan is gone, or one from an OVA. Clones on the source can
/// share a UUID, so a MAC address must match too.
pub(super) fn not_a_duplicate(state: &State, vm: &ImportSourceVm) -> Result<(), Refused> {
    let macs = vm.nics.iter().filter_map(|nic| nic.mac.as_ref());
    let mut owners = macs.filter_map(|mac| state.vm(*state.usage.macs.get(mac)?));
    let is_twin = |other: &&VmRecord| Some(other.uuid()) == vm.uuid;
    match owners.find(is_twin) {
        None => Ok(()),
        Some(twin) => Err(Refused::in_use(
            format!(
                "source VM {} is already imported: {} has its UUID and MAC address",
                quoted(&vm.name),
                state.mention(ObjectKind::Vm, twin.id.0)
            ),
            "exclude it, or delete that VM",
        )),
    }
}
