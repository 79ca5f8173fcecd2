//! Plans the disks and hardware that a VM or its clone gets from a snapshot. Changes nothing.

use api::ids::VmId;
use api::names::{Name, Ref};
use api::snapshots::SnapshotRevert;
use api::vms::{BootSpec, DiskSpec, VmCreate};

use super::{differences, is_of, keep_disks};
use crate::records::vms::snapshots::{Settings, SnapshotRecord, Snapshots};
use crate::records::{Feature, Meta, Refused, State, VmRecord};
use crate::rules::conflicts::Operation;
use crate::rules::vms::{files_location, firmware, hardware, pci_slots, spec};
use crate::transitions::Step;
use crate::transitions::vms::adoption::{self, Source};
use crate::transitions::vms::{life, nic_settings, seeds};

pub(super) fn of(vm: &VmRecord) -> Box<Settings> {
    let mut config = adoption::settings(vm);
    config.machine = Some(vm.machine_type());
    (config.notes, config.tags) = Default::default();
    let instance_id = vm.cloud_init_status().map(|it| it.instance_id);
    Box::new(Settings {
        config,
        instance_id,
        nic_names: vm.nic_names(),
    })
}

/// `vm` with the settings that every revert restores.
pub(super) fn baseline(state: &State, vm: &VmRecord, snapshot: &SnapshotRecord) -> VmRecord {
    let mut vm = vm.clone();
    snapshot.platform.put_back(&mut vm);
    if let Some(machine) = &snapshot.machine {
        machine.put_back(state, &mut vm);
    }
    vm
}

/// The result of a revert, if it differs from the [`baseline`].
pub(super) fn for_revert(
    step: &Step<'_>,
    vm: &VmRecord,
    snapshot: &SnapshotRecord,
    asked: SnapshotRevert,
) -> Result<Option<Box<VmRecord>>, Refused> {
    let (state, base) = (&*step.state, baseline(step.state, vm, snapshot));
    let is_wanted =
        asked.hardware == Some(true) || asked.security_groups || snapshot.machine.is_some();
    let planned = match snapshot.settings.as_deref().filter(|_| is_wanted) {
        Some(settings) => with_settings(step, &base, settings, asked.security_groups)?,
        None => with_disks(state, &base, snapshot)?,
    };
    if planned == base {
        return Ok(None);
    }
    let mut planned = baseline(state, &planned, snapshot);
    state.permits(Operation::Reorder, vm)?;
    keep_disks(state, &planned)?;
    step.restrictions.check_vm(state, Some(vm), &planned)?;
    planned.snapshots = Snapshots::default();
    Ok(Some(Box::new(planned)))
}

/// The VM that a clone of the snapshot copies, and the reason if it has the present hardware.
pub(crate) fn for_clone(
    step: &Step<'_>,
    vm: &VmRecord,
    snapshot: &SnapshotRecord,
) -> Result<(VmRecord, Option<Refused>), Refused> {
    let whole = (snapshot.settings.as_deref()).map(|it| with_settings(step, vm, it, false));
    let (mut source, obstacle) = match whole.transpose() {
        Ok(Some(source)) => (source, None),
        other => (with_disks(step.state, vm, snapshot)?, other.err()),
    };
    is_of(step.state, &source, snapshot)?;
    (source.phase, source.next_machine) = (vm.phase, vm.next_machine);
    files_location::keep(step.state, &mut source, step.at);
    Ok((source, obstacle))
}

impl State {
    /// What a clone of this snapshot would lack. Runs on a copy of the state.
    pub fn clone_warnings(
        mut self,
        meta: &Meta,
        vm: VmId,
        name: &Name,
    ) -> Result<Vec<String>, Refused> {
        let (revision, project) = (self.revision() + 1, self.vms.project(vm.0));
        Step::begin(&mut self, revision, meta).within(project, |step| {
            let vm = life::get(step, vm)?;
            let snapshot = vm.snapshots.named(name);
            let snapshot = snapshot.ok_or_else(|| Refused::not_found("snapshot", name))?;
            let warn = |it: Refused| format!("the clone has the present hardware: {}", it.message);
            Ok(Vec::from_iter(for_clone(step, &vm, snapshot)?.1.map(warn)))
        })
    }
}

/// Detaches the later disks and attaches the missing ones. All other settings stay.
fn with_disks(
    state: &State,
    old: &VmRecord,
    snapshot: &SnapshotRecord,
) -> Result<VmRecord, Refused> {
    let mut vm = old.clone();
    if !state.has(Feature::WholeSnapshots) || is_of(state, old, snapshot).is_ok() {
        return Ok(vm);
    }
    (vm.disks).retain(|it| it.read_only || snapshot.attaches(it.volume));
    let disks = (snapshot.disks.iter().enumerate()).filter(|it| snapshot.attaches(it.1.volume));
    for (index, disk) in disks.filter(|it| old.retained().contains(&it.1.volume)) {
        let volume = Ref::Id(disk.volume.0);
        let mut recorded = snapshot.settings.iter().flat_map(|it| &it.config.disks);
        let mut wanted = recorded
            .find(|it| it.volume == volume)
            .cloned()
            .unwrap_or(DiskSpec {
                bus: old.disks.first().map(|it| it.bus),
                ..DiskSpec::new(volume)
            });
        (wanted.scsi_address)
            .take_if(|own| vm.disks.iter().any(|it| it.scsi_address == Some(*own)));
        for disk in spec::disks(state, vm.host, vm.id, vm.os, &[wanted])? {
            vm.disks.insert(index.min(vm.disks.len()), disk);
        }
    }
    spec::check_count("disks", vm.disks.len(), state.maximums().disks)?;
    firmware::renumber_boot_disks(state, &mut vm, &old.disks);
    hardware::assign_addresses(&mut vm)?;
    // The slots of a running or suspended guest would be left as they are.
    (vm.phase, vm.on_disk) = (api::vms::VmPhase::Stopped, None);
    pci_slots::updated(state, old, &mut vm);
    firmware::check(&vm)?;
    spec::check_slots(state, &vm)?;
    pci_slots::maintain(state, &mut vm);
    Ok(vm)
}

/// Adopts the recorded hardware. A snapshot holds no secrets, so the VM keeps those that it has.
fn with_settings(
    step: &Step<'_>,
    old: &VmRecord,
    recorded: &Settings,
    restores_security: bool,
) -> Result<VmRecord, Refused> {
    let (state, mut wanted, present) = (&*step.state, recorded.clone(), of(old));
    replace_missing(state, &mut wanted.config, &present.config);
    if !restores_security {
        keep_security(&mut wanted.config, old);
    }
    check_nics(state, &wanted.config)?;
    check_read_only_disks(state, &wanted.config)?;
    Source::Snapshot.keep_nic_settings(&mut wanted.config, old);
    (wanted.config.cloud_init).take_if(|_| old.windows().is_some());
    if differences::between(state, old, &present, &wanted).is_empty() {
        return Ok(old.clone());
    }
    let mut stopped = old.clone();
    (stopped.phase, stopped.on_disk) = (api::vms::VmPhase::Stopped, None);
    let mut vm = adoption::adopt(step, &stopped, &wanted.config, Source::Snapshot, &[])?;
    vm.ovf_environment.clone_from(&old.ovf_environment);
    if let Some(seed) = &mut vm.cloud_init {
        seed.instance_id = wanted.instance_id;
        seed.nic_names = wanted.nic_names;
        if let Some(old) = stopped.cloud_init.map(|it| it.config) {
            (seed.config.ssh_keys, seed.config.user_data) = (old.ssh_keys, old.user_data);
        }
        if !restores_security {
            seeds::declare_addresses(state, &mut vm, old.cloud_init_record());
        }
    } else {
        stopped.nics.clone_from(&vm.nics);
        nic_settings::replaced(state, &mut stopped, &old.nics, true);
        vm.cloud_init = stopped.cloud_init;
        seeds::check_changed_nics(state, &vm)?;
    }
    pci_slots::adopt(state, &mut vm, &wanted.config.pci_slots);
    spec::check_slots(state, &vm)?;
    Ok(vm)
}

/// Does without the images and networks that are deleted, or that the caller cannot use.
fn replace_missing(state: &State, config: &mut VmCreate, present: &VmCreate) {
    let is_missing = |image: &Ref| state.image_ref(image).is_none();
    for (index, cdrom) in config.cdroms.iter_mut().enumerate() {
        if cdrom.image.iter().any(is_missing) {
            cdrom.image = present.cdroms.get(index).and_then(|it| it.image.clone());
        }
    }
    if let BootSpec::Kernel { kernel, initrd, .. } = &config.boot
        && (is_missing(kernel) || initrd.iter().any(is_missing))
    {
        config.boot = present.boot.clone();
    }
    for nic in &mut config.nics {
        let same = present.nics.iter().find(|it| it.mac == nic.mac);
        if let Some(same) = same.filter(|_| state.network_ref(&nic.network).is_none()) {
            nic.network = same.network.clone();
        }
    }
}

/// Names the NIC that cannot return. The snapshot has only the ID of its network or group.
fn check_nics(state: &State, config: &VmCreate) -> Result<(), Refused> {
    for nic in config
        .nics
        .iter()
        .filter(|_| state.has(Feature::NamedLosses))
    {
        let mut groups = nic.security.iter().flat_map(|it| &it.groups);
        let missing = if state.network_ref(&nic.network).is_none() {
            "network"
        } else if groups.any(|it| state.security_groups().find(it).is_none()) {
            "security group"
        } else {
            continue;
        };
        let mac = nic.mac.as_deref().unwrap_or_default();
        return Err(Refused::new(
            api::ErrorCode::NotFound,
            format!("the {missing} that NIC {mac} has in the snapshot is no longer available"),
            "first add a NIC with that MAC address, and revert without the security groups",
        ));
    }
    Ok(())
}

/// A snapshot does not keep the volumes of read-only disks.
fn check_read_only_disks(state: &State, config: &VmCreate) -> Result<(), Refused> {
    let is_gone = |it: &DiskSpec| it.read_only && state.volume_ref(&it.volume).is_none();
    match config.disks.iter().position(is_gone) {
        Some(index) if state.has(Feature::NamedLosses) => Err(Refused::new(
            api::ErrorCode::NotFound,
            format!("the volume of the snapshot's read-only disk {index} is no longer available"),
            "revert without the hardware; to get the disks of a memory snapshot, clone it",
        )),
        _ => Ok(()),
    }
}

/// A revert must not end a quarantine, not even through a NIC that returns.
fn keep_security(config: &mut VmCreate, vm: &VmRecord) {
    for nic in &mut config.nics {
        let filtered = vm.nics.iter().filter(|it| !it.security.groups.is_empty());
        if let Some(same) = vm.nics.iter().find(|it| Some(&it.mac) == nic.mac.as_ref()) {
            nic.security = Some(same.security.to_spec());
        } else if let Some(other) = filtered.min_by_key(|it| Ref::Id(it.network.0) != nic.network) {
            let security = nic.security.get_or_insert_with(|| other.security.to_spec());
            security.groups = other.security.to_spec().groups;
            security.anti_spoofing |= other.security.anti_spoofing;
        }
    }
}
