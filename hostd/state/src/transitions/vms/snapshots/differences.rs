//! Describes how the hardware of a VM and of a snapshot differ.

use api::ids::VmId;
use api::names::Ref;
use api::snapshots::SnapshotRevertPreview;
use api::vms::MachineType;
use api::vms::VM_SETTINGS;
use serde_json::Value;

use super::{hardware, undo};
use crate::records::vms::snapshots::{Settings, SnapshotAct};
use crate::records::{State, VmRecord, json};

/// The effect of the VM's revert in progress.
pub(crate) fn of_revert(state: &State, vm: VmId) -> Option<SnapshotRevertPreview> {
    let (vm, mut preview) = (state.vm(vm)?, SnapshotRevertPreview::default());
    let snapshot = vm.snapshots.named(&vm.snapshots.work.as_ref()?.name)?;
    let planned = vm.snapshots.planned().unwrap_or(vm);
    let after = hardware::of(&hardware::baseline(state, planned, snapshot));
    preview.changes = between(state, vm, &hardware::of(vm), &after);
    preview.not_restored = match &snapshot.settings {
        Some(recorded) => between(state, vm, &after, recorded),
        None => vec!["any other hardware, which this older snapshot has not recorded".to_owned()],
    };
    preview.warnings.extend(unnoticed_revert(vm));
    let keeping = vm.snapshots.work.as_ref()?.undo.as_ref();
    preview.warnings.extend(undo::eviction(vm, keeping));
    preview.irreversible = undo::why_final(state, keeping);
    Some(preview)
}

/// A warning if the VM's revert in progress resumes a guest that cannot notice it.
pub(crate) fn unnoticed_revert(vm: &VmRecord) -> Option<String> {
    let work = vm.snapshots.work.as_ref()?;
    let machine = vm.snapshots.named(&work.name)?.platform.machine;
    let resumes = work.act == SnapshotAct::Revert && work.state.is_some();
    (resumes && machine < MachineType::Q35Lqx4).then(|| {
        format!(
            "the VM generation ID cannot change on machine type `{}`, so the guest will not notice \
             the revert; this damages the replication of an Active Directory domain controller, \
             which can safely be reverted only without its memory",
            machine.as_str()
        )
    })
}

/// The changes from `old` to `new`, in words. Empty only if both have the same hardware.
pub(super) fn between(state: &State, vm: &VmRecord, old: &Settings, new: &Settings) -> Vec<String> {
    let (before, after, mut all) = (json(&old.config), json(&new.config), Vec::new());
    // A registered snapshot is untrusted, and can name any volume.
    let volume = |id: &str| {
        let found = state.volume_ref(&Ref::Id(id.parse().ok()?))?;
        let is_visible = state.volumes.project(found.id.0) == state.vms.project(vm.id.0);
        is_visible.then(|| format!("volume `{}`", found.name))
    };
    let nic = |mac: &str| Some(format!("NIC {}", mac.escape_debug()));
    let reverted = VM_SETTINGS.iter().filter(|it| it.revert.replaces());
    for field in reverted
        .map(|it| it.name)
        .filter(|it| before[*it] != after[*it])
    {
        let (old, new) = (&before[field], &after[field]);
        let details = match field {
            "disks" => devices(old, new, "volume", &volume),
            "nics" => devices(old, new, "mac", &nic),
            // Slots come and go with devices.
            "pci_slots" if !all.is_empty() => continue,
            _ if new.is_number() || new.is_boolean() => vec![format!("set `{field}` to {new}")],
            _ => Vec::new(),
        };
        all.extend(details.is_empty().then(|| format!("change `{field}`")));
        all.extend(details);
    }
    if old.instance_id != new.instance_id {
        all.push("change the cloud-init instance ID".to_owned());
    }
    all
}

/// Pairs the devices of two lists by the field `key`.
fn devices(
    old: &Value,
    new: &Value,
    key: &str,
    name: &dyn Fn(&str) -> Option<String>,
) -> Vec<String> {
    let [old, new] = [old, new].map(|it| it.as_array().map_or(&[][..], Vec::as_slice));
    let name = |it: &Value| {
        it[key]
            .as_str()
            .and_then(name)
            .unwrap_or("a missing device".into())
    };
    let gone = (old.iter()).filter(|old| new.iter().all(|it| it[key] != old[key]));
    let mut all = Vec::from_iter(gone.map(|it| format!("detach {}", name(it))));
    for device in new.iter().filter(|it| !old.contains(it)) {
        let verb = match old.iter().find(|it| it[key] == device[key]) {
            Some(old) if old["security"] != device["security"] => "change the security settings of",
            Some(old) if old["disconnected"] != device["disconnected"] => {
                "change the link state of"
            }
            Some(_) => "reconfigure",
            None => "attach",
        };
        all.push(format!("{verb} {}", name(device)));
    }
    all
}
