//! A VM made of an appliance: the VM, stopped, and a volume for each of its disks, all at once or not at all.

mod devices;
mod differences;
mod environment;
mod identity;
mod isos;
pub(crate) mod rollback;
mod tools;

use std::collections::BTreeSet;

use api::ErrorCode;
use api::appliances::{
    APPLIANCE_BYTES_MAX, Appliance, ApplianceCdrom, ApplianceDisk, ApplianceFirmware, ApplianceNic,
    NICS_MAX, TEXT_MAX, VmImport, WARNINGS_MAX,
};
use api::folders::VolumeKind;
use api::ids::{HostId, ImageId, TaskId, VmId, VolumeId};
use api::images::{ImageFormat, ImageKind, ImagePhase};
use api::limits::RateLimits;
use api::names::Name;
use api::pools::Allocation;
use api::security_groups::NicSecuritySpec;
use api::tasks::TaskKind;
use api::units::Mib;
use api::vms::{Boot, BootDevice, BootSpec, CDROMS_MAX, Disk, Firmware, NicSpec, VmCreate};
use api::volumes::{Cloning, SIZE_MAX, VolumePhase};

pub use self::differences::Differences;
pub use self::environment::property_value;
use super::{creation, spec};
use crate::records::volumes::ImagePart;
use crate::records::{
    Feature, Gather, ImageRecord, Outcome, Refused, Report, State, VmRecord, VolumeRecord,
};
use crate::rules::affinity::Burden;
use crate::rules::space::Need;
use crate::rules::vms::{hardware, pci_slots, sectors};
use crate::rules::{self, cpu, placement};
use crate::transitions::{Step, images, pools};

/// Checks a host's description of an OVA against the limits. The converter is not trusted.
pub(crate) fn check(
    state: &State,
    image: &ImageRecord,
    appliance: &Appliance,
) -> Result<(), Refused> {
    let short = |text: &String| text.chars().count() <= TEXT_MAX;
    let archive_bytes = appliance.unpacked_bytes.unwrap_or(image.size_bytes);
    let inside = |start: u64, length: u64, size: u64| {
        start
            .checked_add(length)
            .is_some_and(|end| end <= archive_bytes)
            && (1..=SIZE_MAX.bytes().unwrap_or(u64::MAX)).contains(&size)
    };
    let devices = |disks: &[ApplianceDisk], nics: &[ApplianceNic], cdroms: &[ApplianceCdrom]| {
        let mut isos = cdroms.iter().filter_map(|drive| drive.iso.as_ref());
        disks.len() <= state.maximums().disks
            && nics.len() <= NICS_MAX
            && cdroms.len() <= CDROMS_MAX
            && nics.iter().all(|nic| short(&nic.network))
            && disks
                .iter()
                .all(|it| inside(it.start, it.length, it.virtual_bytes))
            && isos.all(|it| inside(it.start, it.length, it.size_bytes) && it.sha256.len() == 64)
    };
    let is_valid = |vm: &Appliance| {
        let mut configurations = vm.configurations.iter();
        short(&vm.name)
            && vm.warnings.len() <= WARNINGS_MAX
            && vm.warnings.iter().all(short)
            && devices(&vm.disks, &vm.nics, &vm.cdroms)
            && configurations.all(|it| devices(&it.disks, &it.nics, &it.cdroms))
    };
    let fits = serde_json::to_vec(appliance).is_ok_and(|json| json.len() <= APPLIANCE_BYTES_MAX);
    match fits && appliance.vms().all(is_valid) {
        true => Ok(()),
        false => Err(Refused::invalid(
            format!(
                "the appliance in image `{}` exceeds the limits of a VM",
                image.name
            ),
            "check the OVF descriptor",
        )),
    }
}

/// Makes a disk image ready, with the format that its host has detected.
pub(crate) fn detected(
    step: &mut Step<'_>,
    id: ImageId,
    format: ImageFormat,
    virtual_bytes: u64,
) -> Result<Outcome, Refused> {
    let image = step.state.image(id);
    let undetermined = |image: &&ImageRecord| {
        image.phase == ImagePhase::Uploading
            && matches!(image.format, ImageFormat::Auto | ImageFormat::Archive)
    };
    if let Some(image) = image.filter(undetermined).cloned() {
        step.put_image(ImageRecord { format, ..image });
    }
    images::observed(step, id, &Report::Ready, Some(virtual_bytes))
}

/// What has been minted for a VM that comes with volumes.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Minted<'a> {
    /// The VM.
    pub(crate) vm: VmId,
    /// A volume and the task that fills it, per disk.
    pub(crate) volumes: &'a [(VolumeId, TaskId)],
    /// A MAC address per NIC.
    pub(crate) macs: &'a [String],
}

/// Creates the VM, its volumes and its ISO images. `isos` has fresh IDs for each CD-ROM drive.
pub(crate) fn import(
    step: &mut Step<'_>,
    near: HostId,
    id: ImageId,
    import: &VmImport,
    (minted, isos): (Minted<'_>, &[(ImageId, TaskId)]),
) -> Result<Outcome, Refused> {
    let image = step.state.image(id);
    let image = image.ok_or_else(|| Refused::not_found("image", id))?;
    Step::fresh(&step.state.vms, "VM", minted.vm.0, &import.name)?;
    let pool = import.pool.as_ref();
    let pool = pool.map(|pool| pools::open(step.state, pool)).transpose()?;
    let pool_id = pool.map(|pool| pool.id);
    if step.state.pool_properties(pool_id).allocation != Allocation::Thin {
        return Err(Refused::invalid(
            "a VM cannot be imported into an iSCSI pool",
            "import it into other storage, then move its volumes",
        ));
    }
    let placed = placement::place(step.state, import.host.as_ref(), near, |host| {
        if let Some(pool) = pool {
            pool.ready_on(step.state, host.id)?;
        }
        let selected = appliance(step.state, image, host.id)?.select(import);
        let appliance = &selected.map_err(|error| {
            Refused::invalid(error.to_string(), "check `source_vm` and `configuration`")
        })?;
        let mut volumes = volumes(step, host.id, id, import, appliance, minted.volumes)?;
        for volume in &mut volumes {
            (volume.pool, volume.created_for) = (pool_id, step.state.volume_owner(minted.vm));
        }
        let needs = volumes.iter().map(|it| (it.pool, Need::volume(it.size)));
        step.state.check_space(host.id, needs)?;
        let wanted = wanted(step.state, import, appliance)?;
        let mut vm = spec::record(step, minted.vm, host, &wanted, minted.macs)?;
        let (drives, isos) = isos::drives(step, host.id, (id, appliance), &import.name, isos)?;
        vm.cdroms = drives;
        complete(step.state, &mut vm, (import, appliance), &volumes)?;
        let copies = placement::missing_images(step.state, host.id, [id]);
        let burden = Burden::of_vm(&vm, 0, copies);
        Ok((burden, (vm, volumes, isos)))
    });
    let (vm, volumes, isos) = placed?;
    let tasks = volumes.iter().map(|volume| volume.task);
    step.tasks_fit(tasks.chain(isos.iter().map(|iso| iso.task)).flatten())?;
    // Nothing below refuses the command.
    for volume in volumes {
        if let Some(task) = volume.task {
            step.task_begin(task, TaskKind::VolumeCreate, volume.id.0)?;
        }
        step.put_volume(volume);
    }
    for iso in isos {
        if let Some(task) = iso.task {
            step.task_begin(task, TaskKind::ImageUpload, iso.id.0)?;
        }
        images::want_on(step, iso.host, [id]);
        step.put_image(iso);
    }
    step.put_vm(vm);
    creation::begin(step, TaskKind::VmImport, minted.vm);
    Ok(Outcome::object(minted.vm.0))
}

/// Gives a VM that has its CD-ROM drives its disks, boot order and device addresses.
pub(crate) fn complete(
    state: &State,
    vm: &mut VmRecord,
    (import, appliance): (&VmImport, &Appliance),
    volumes: &[VolumeRecord],
) -> Result<(), Refused> {
    attach(state, vm, import, appliance, volumes);
    hardware::assign_addresses(vm)?;
    hardware::fit_default_tablet(state, vm);
    devices::keep_slot_numbers(vm, import, appliance);
    if state.has(Feature::SourceDetails) {
        identity::keep(vm, import, appliance);
    }
    tools::keep(state, vm, import, appliance);
    if state.has(Feature::ImportRetry) {
        spec::check_order(vm)?;
        rules::vms::spec::check_slots(state, vm)?;
    }
    if state.has(Feature::WarmImports) {
        pci_slots::order_nics_by_slot_number(state, vm);
    }
    Ok(())
}

/// Adds the disks and the boot order, which refer to volumes that do not exist yet.
fn attach(
    state: &State,
    vm: &mut VmRecord,
    import: &VmImport,
    appliance: &Appliance,
    volumes: &[VolumeRecord],
) {
    let is_bios = vm.firmware == Firmware::Bios;
    let is_mapped = |nic: &&ApplianceNic| import.network_of(nic).is_some();
    let renumber = |device: &BootDevice| {
        let BootDevice::Nic(index) = *device else {
            return Some(*device);
        };
        let nic = appliance.nics.get(usize::from(index));
        nic.filter(|nic| is_mapped(nic) && !is_bios)?;
        let before = appliance.nics.iter().take(index.into()).filter(is_mapped);
        Some(BootDevice::Nic(before.count() as u8))
    };
    if let Boot::Firmware { order, .. } = &mut vm.boot {
        *order = appliance.boot_order.iter().filter_map(renumber).collect();
    }
    for (index, (volume, disk)) in volumes.iter().zip(&appliance.disks).enumerate() {
        let bus = import.bus.unwrap_or(devices::bus(state, vm, index, disk));
        let scsi_address = devices::address(vm, appliance, disk, bus);
        vm.disks.push(api::disk_table!(Disk {
            volume: volume.id,
            read_only: false,
            limits: RateLimits::default(),
            bus,
            scsi_address,
            queues: None,
            on_error: Default::default(),
            physical_sector_size: sectors::imported(state, appliance.from_vmware),
            ..
        }));
    }
}

/// The VM without its disks, drives and boot order.
pub(crate) fn wanted(
    state: &State,
    import: &VmImport,
    appliance: &Appliance,
) -> Result<VmCreate, Refused> {
    let networks: BTreeSet<&String> = appliance.nics.iter().map(|nic| &nic.network).gather();
    if let Some(unknown) = import.networks.keys().find(|name| !networks.contains(name)) {
        return Err(Refused::invalid(
            format!("the appliance has no network `{}`", unknown.escape_debug()),
            "use the network names listed in the appliance's `nics`",
        ));
    }
    let os = import.os.unwrap_or(appliance.os);
    let mut kept = BTreeSet::new();
    let nics = appliance.nics.iter().filter_map(|nic| {
        let network = import.network_of(nic)?.clone();
        let mac = nic.mac.clone().filter(|_| !import.new_identity);
        Some(NicSpec {
            mac: mac.filter(|mac| !state.usage.macs.contains_key(mac) && kept.insert(mac.clone())),
            model: import
                .nic_model
                .or_else(|| devices::nic_model(state, nic, os)),
            security: import.anti_spoofing.map(|anti_spoofing| NicSecuritySpec {
                anti_spoofing,
                ..NicSecuritySpec::default()
            }),
            ..NicSpec::new(network)
        })
    });
    let firmware = match import.firmware.unwrap_or(appliance.firmware) {
        ApplianceFirmware::Bios if state.has(Feature::ImportRetry) => Firmware::Bios,
        ApplianceFirmware::Bios | ApplianceFirmware::Efi => Firmware::Uefi,
    };
    let boot = BootSpec::Firmware {
        order: Vec::new(),
        secure_boot: appliance.secure_boot && firmware == Firmware::Uefi,
    };
    let uuid = appliance.uuid.filter(|_| !import.new_identity);
    let memory = import.memory.unwrap_or(appliance.memory);
    let mut wanted = VmCreate {
        os,
        firmware,
        vcpus: import.vcpus.unwrap_or(appliance.vcpus),
        nics: nics.collect(),
        display: Some(true),
        machine: import.machine.or(state.default_machine()),
        usb_tablet: import.usb_tablet,
        rtc_offset_seconds: import.rtc_offset_seconds.unwrap_or(0),
        memory_guarantee_percent: appliance.memory_guarantee_percent,
        tpm: appliance.tpm.then_some(true),
        // Most such guests also boot without it. The preview reports the loss.
        nested_virtualization: appliance.nested_virtualization
            && state.compute_hosts().any(cpu::can_nest),
        uuid: uuid.filter(|uuid| state.live_vms().all(|other| other.uuid() != *uuid)),
        notes: appliance.notes.clone(),
        ovf_environment: environment::document(appliance, import)?,
        ..VmCreate::new(import.name.clone(), memory, boot)
    };
    if state.has(Feature::SourceDetails) {
        let details = &appliance.details;
        let tags = details.tags.iter().filter_map(|tag| Name::tag(tag).ok());
        wanted.tags = tags.collect();
        wanted.affinity = details.affinity.clone();
        wanted.restart_priority = details.restart_priority;
        let imported = appliance
            .nics
            .iter()
            .filter(|nic| import.network_of(nic).is_some());
        for (new, old) in wanted.nics.iter_mut().zip(imported) {
            new.disconnected = Some(old.disconnected);
        }
    }
    Ok(wanted)
}

fn appliance<'i>(
    state: &State,
    image: &'i ImageRecord,
    host: HostId,
) -> Result<&'i Appliance, Refused> {
    let name = &image.name;
    if image.kind != ImageKind::Ova {
        return Err(Refused::invalid(
            format!("image `{name}` is not an OVA"),
            "choose an image of kind `ova`; for a disk image, create a volume instead",
        ));
    }
    image.reaches(state, host)?;
    match (&image.appliance, image.phase) {
        (Some(appliance), ImagePhase::Ready) => Ok(appliance),
        _ => Err(Refused::not_ready(
            format!("image `{name}` is not ready"),
            "upload the image's content, or wait for the upload to finish",
        )),
    }
}

/// The name of the volume for a disk of a new VM. None of that VM's volumes exists yet.
pub(crate) fn volume_name(state: &State, vm: &Name, disk: usize) -> Result<Name, Refused> {
    let is_taken =
        |it: &Name| state.has(Feature::FreeVolumeNames) && state.volumes.named(it).is_some();
    let names = (0..).map(|number: usize| format!("{vm}-disk{number}").parse());
    let name = names
        .filter(|it| !it.as_ref().is_ok_and(is_taken))
        .nth(disk);
    name.expect("the numbers do not end").map_err(|_| {
        Refused::invalid(
            format!("the name `{vm}` is too long to derive volume names from"),
            "choose a shorter name",
        )
    })
}

/// The volumes, if none of them is there.
fn volumes(
    step: &Step<'_>,
    host: HostId,
    image: ImageId,
    import: &VmImport,
    appliance: &Appliance,
    minted: &[(VolumeId, TaskId)],
) -> Result<Vec<VolumeRecord>, Refused> {
    let ids: BTreeSet<_> = minted.iter().map(|(volume, _)| volume).gather();
    if minted.len() != appliance.disks.len() || ids.len() != minted.len() {
        return Err(Refused::new(
            ErrorCode::Internal,
            "no IDs were generated for the disks",
            "report this as a bug",
        ));
    }
    let disks = appliance.disks.iter().zip(minted).enumerate();
    let volume = |(number, (disk, (id, task))): (usize, (&ApplianceDisk, &(VolumeId, TaskId)))| {
        let name = volume_name(step.state, &import.name, number)?;
        Step::fresh(&step.state.volumes, "volume", id.0, &name)?;
        Ok(VolumeRecord {
            kind: VolumeKind::Disk,
            id: *id,
            name,
            host,
            pool: None,
            size: Mib(disk.virtual_bytes.div_ceil(1 << 20)),
            growing_to: None,
            on_demand: None,
            content: Default::default(),
            lineage: None,
            moving: None,
            from_image: (disk.length > 0).then_some(image),
            phase: VolumePhase::Creating,
            condition: None,
            task: Some(*task),
            created_at: step.at,
            revision: 0,
            part: Some(ImagePart {
                start: disk.start,
                length: disk.length,
            }),
            cloning: Cloning::Full,
            files: Default::default(),
            original: None,
            created_for: None,
            flattened: false,
        })
    };
    disks.map(volume).collect()
}
