//! Describes a VM from VMware's `.vmx` configuration file.

use api::appliances::vmware::{VmxDrive, VmxDriveKind, VmxSettings};
use api::appliances::{
    Appliance, ApplianceCdrom, ApplianceController, ApplianceDisk, ApplianceFirmware, ApplianceNic,
    DISKS_MAX, LsiModel, NICS_MAX, SourceDetails, SourceDiskDetails,
};
use api::images::ImageFormat;
use api::units::Mib;
use api::vms::{BootDevice, CDROMS_MAX, Os, ScsiAddress};
use vmm::disk::content::Content;

use super::package::Package;
pub use super::settings::{Review, Settings};
use super::warnings::Warnings;
use super::{hardware, ovf, platform, slots};
use crate::convert::ConvertError;
use crate::unpack::{self, Member, Unpacker, plain};

/// Files in a VM's folder that hold nothing to import.
const BOOKKEEPING: [&str; 8] = [
    "-aux.xml",
    "-ctk.vmdk",
    ".hlog",
    ".log",
    ".scoreboard",
    ".vmsd",
    ".vmsn",
    ".vmxf",
];

/// The content of a `.vmx` file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Vmx {
    /// The VM. The sizes and offsets of its disks are 0.
    pub appliance: Appliance,
    /// The current descriptor of each disk, as the file names it.
    pub disk_files: Vec<String>,
}

/// Parses a `.vmx` file.
///
/// # Errors
/// The text describes no VM, or one that cannot be imported.
pub fn parse(text: &str) -> Result<Vmx, ConvertError> {
    let mut warnings = Warnings::default();
    let mut vmx = read(&VmxSettings::parse(text), &mut warnings)?;
    vmx.appliance.warnings = warnings.finish();
    Ok(vmx)
}

/// The operating system for a guest ID of the vSphere API (`debian12_64Guest`) or of a `.vmx` file
/// (`debian12-64`).
pub fn guest_os(guest_id: &str) -> Os {
    let id = guest_id.to_ascii_lowercase();
    let id = match id.strip_suffix("-64") {
        Some(name) if name.ends_with(|c: char| c.is_ascii_digit()) => format!("{name}_64guest"),
        Some(name) => format!("{name}64guest"),
        None => format!("{id}guest"),
    };
    platform::os_named(&id.replace("longhorn", "winlonghorn")).unwrap_or(Os::Generic)
}

/// The slot number that a guest sees for a `pciSlotNumber`.
pub fn slot_number(pci_slot_number: u16) -> Option<u16> {
    slots::from_vmware(pci_slot_number)
}

/// The number in a hardware version such as `vmx-19`. Of a list of versions, the first counts.
pub fn hardware_version(text: &str) -> Option<u8> {
    let digits = text.split_once("vmx-")?.1;
    digits
        .split(|c: char| !c.is_ascii_digit())
        .next()?
        .parse()
        .ok()
}

fn read(settings: &VmxSettings, warnings: &mut Warnings) -> Result<Vmx, ConvertError> {
    if let Some(key) = settings.unclosed() {
        return Err(ConvertError::damaged(format!(
            "the value of `{}` in the .vmx file has no closing quote before the next setting",
            plain(key)
        )));
    }
    let memory = settings.get("memsize").and_then(|it| it.parse().ok());
    let memory = memory.filter(|mib: &u32| *mib > 0).ok_or_else(|| {
        match settings.get("encryption.keysafe") {
            Some(_) => ConvertError::unsupported("the VM is encrypted; decrypt it in VMware"),
            None => ConvertError::damaged("the .vmx file has no valid `memSize`"),
        }
    })?;
    let vcpus = settings.get("numvcpus").unwrap_or("1").parse().ok();
    let vcpus = vcpus.filter(|count: &u8| *count > 0);
    let vcpus = vcpus.ok_or_else(|| ConvertError::unsupported("`numvcpus` must be 1 to 255"))?;
    let drives = settings.drives();
    let of_kind = |kind| {
        drives
            .iter()
            .filter(|it| it.kind == kind)
            .collect::<Vec<_>>()
    };
    let (disks, cdroms) = (of_kind(VmxDriveKind::Disk), of_kind(VmxDriveKind::Cdrom));
    let nics = settings.devices();
    let nics = nics.filter_map(|name| name.strip_prefix("ethernet")?.parse().ok());
    let mut nics: Vec<u8> = nics.collect();
    nics.sort_unstable();
    if disks.len() > DISKS_MAX || nics.len() > NICS_MAX {
        let cause = "the VM has more than 60 disks or 16 NICs";
        return Err(ConvertError::unsupported(cause));
    }
    let all = all_settings(settings, &drives);
    all.report(warnings)?;
    let is_efi = (settings.get("firmware")).is_some_and(|it| it.to_lowercase().contains("efi"));
    let reserved = match settings.flag("sched.mem.pin") {
        Some(true) => Some(u64::from(memory)),
        _ => settings.get("sched.mem.min").and_then(|it| it.parse().ok()),
    };
    let appliance = Appliance {
        name: plain(settings.get("displayname").unwrap_or("")),
        vcpus,
        memory: Mib(memory.into()),
        memory_guarantee_percent: api::memory_tier::reservation_percent(
            reserved.unwrap_or(0),
            memory.into(),
        ),
        firmware: match is_efi {
            true => ApplianceFirmware::Efi,
            false => ApplianceFirmware::Bios,
        },
        os: guest_os(settings.get("guestos").unwrap_or("")),
        disks: describe_disks(settings, &disks),
        nics: (nics.iter().enumerate())
            .map(|(index, number)| nic(settings, index, *number, warnings))
            .collect(),
        cdroms: vec![ApplianceCdrom::default(); cdroms.len().min(CDROMS_MAX)],
        boot_order: boot_order(settings, &disks, !cdroms.is_empty(), &nics),
        secure_boot: is_efi && settings.flag("uefi.secureboot.enabled") == Some(true),
        tpm: settings.flag("vtpm.present") == Some(true),
        uuid: settings.get("uuid.bios").and_then(platform::parse_uuid),
        notes: ovf::clean_notes(settings.get("annotation").unwrap_or(""), warnings),
        has_sata_controller: settings.devices().any(|name| name.starts_with("sata")),
        nested_virtualization: (platform::NESTING.iter())
            .any(|key| settings.flag(key) == Some(true)),
        from_vmware: true,
        details: details(settings, &all),
        ..Appliance::default()
    };
    report_cdroms(&cdroms, warnings);
    Ok(Vmx {
        appliance,
        disk_files: disks.iter().map(|disk| disk.file.clone()).collect(),
    })
}

/// The file's settings, and the devices that it implies.
fn all_settings(settings: &VmxSettings, drives: &[VmxDrive]) -> Settings {
    let mut all = Settings::default();
    all.set("svga.present", "true");
    for (number, drive) in drives.iter().enumerate() {
        all.set(
            &format!("{}{}.present", drive.bus, drive.controller),
            "true",
        );
        if drive.kind == VmxDriveKind::Passthrough {
            all.set(&format!("scsiPassthru{number}.present"), "true");
        }
    }
    settings.iter().for_each(|(key, value)| all.set(key, value));
    all
}

fn details(settings: &VmxSettings, all: &Settings) -> SourceDetails {
    let number = |key| settings.get(key)?.parse().ok().filter(|it: &u8| *it > 0);
    let mut details = all.details();
    details.hardware_version = number("virtualhw.version");
    // From hardware version 20, ESXi can choose the topology at power-on, and records its choice.
    let cores = number("cpuid.corespersocket").or(number("cpuid.corespersocket.cookie"));
    details.cores_per_socket = cores.or(Some(1));
    details
}

fn slot(settings: &VmxSettings, device: &str) -> Option<u16> {
    let number = settings.get(&format!("{device}.pcislotnumber"))?;
    slot_number(number.parse().ok()?)
}

fn describe_disks(settings: &VmxSettings, drives: &[&VmxDrive]) -> Vec<ApplianceDisk> {
    let controller = |drive: &VmxDrive| format!("{}{}", drive.bus, drive.controller);
    let stated = drives.iter().map(|drive| {
        let model = settings.get(&format!("{}.virtualdev", controller(drive)))?;
        model.eq_ignore_ascii_case("pvscsi").then_some(ScsiAddress {
            controller: drive.controller % ScsiAddress::CONTROLLERS,
            target: drive.unit,
        })
    });
    let addresses = hardware::distinct_addresses(stated.collect());
    let details = |drive: &VmxDrive| {
        let model = settings.get(&format!("{}.virtualdev", controller(drive)));
        let mut details = SourceDiskDetails::default();
        details.lsi = match model.map(str::to_ascii_lowercase).as_deref() {
            Some("lsisas1068") => Some(LsiModel::Sas),
            Some("lsilogic") => Some(LsiModel::Parallel),
            _ => None,
        };
        details.lsi_slot_number = details.lsi.and_then(|_| slot(settings, &controller(drive)));
        (details.controller, details.unit) = (drive.controller, drive.unit);
        details
    };
    let disks = drives.iter().zip(addresses);
    let disks = disks.map(|(drive, pvscsi)| ApplianceDisk {
        controller: Some(match drive.bus {
            "ide" => ApplianceController::Ide,
            "sata" => ApplianceController::Sata,
            "nvme" => ApplianceController::Nvme,
            _ => ApplianceController::Scsi,
        }),
        pvscsi,
        controller_slot_number: pvscsi.and_then(|_| slot(settings, &controller(drive))),
        details: details(drive),
        ..ApplianceDisk::default()
    });
    disks.collect()
}

fn nic(settings: &VmxSettings, index: usize, number: u8, warnings: &mut Warnings) -> ApplianceNic {
    let device = format!("ethernet{number}");
    let get = |key: &str| settings.get(&format!("{device}.{key}"));
    let address = match get("addresstype").is_some_and(|it| it.eq_ignore_ascii_case("static")) {
        true => get("address"),
        false => get("generatedaddress").or(get("address")),
    };
    let mac = address.and_then(hardware::mac);
    if let (Some(address), None) = (address, &mac) {
        warnings.add(&format!(
            "NIC {index} has an invalid MAC address: {address}"
        ));
    }
    // A distributed port group has only an ID here, and Workstation only a type of connection.
    let keys = ["networkname", "dvs.portgroupid", "vnet", "connectiontype"];
    ApplianceNic {
        network: plain(keys.into_iter().find_map(get).unwrap_or("bridged")),
        mac,
        model: Some(plain(get("virtualdev").unwrap_or("vlance"))),
        slot_number: slot(settings, &device),
        number: Some(number),
        disconnected: settings.flag(&format!("{device}.startconnected")) == Some(false),
    }
}

/// The order in `bios.bootOrder`, in which `hdd` stands for the disks in `bios.hddOrder`.
fn boot_order(
    settings: &VmxSettings,
    disks: &[&VmxDrive],
    has_cdrom: bool,
    nics: &[u8],
) -> Vec<BootDevice> {
    let list = |key| {
        let entries = settings.get(key).unwrap_or("").split(',');
        let entries = entries.map(|entry| entry.trim().to_ascii_lowercase());
        entries.filter(|it| !it.is_empty()).collect::<Vec<_>>()
    };
    let (mut kinds, names) = (list("bios.bootorder"), list("bios.hddorder"));
    let position = |name: &String| disks.iter().position(|disk| disk.name() == *name);
    let mut boot_disks: Vec<_> = names.iter().take(DISKS_MAX).filter_map(position).collect();
    if kinds.is_empty() && !boot_disks.is_empty() {
        kinds.push("hdd".to_owned());
    }
    if boot_disks.is_empty() && !disks.is_empty() {
        boot_disks.push(0);
    }
    let mut order = Vec::new();
    for kind in kinds {
        let nic = nics.iter().position(|it| kind == format!("ethernet{it}"));
        let devices: Vec<_> = match kind.as_str() {
            "hdd" => (boot_disks.iter().map(|it| BootDevice::Disk(*it as u8))).collect(),
            "cdrom" if has_cdrom => vec![BootDevice::Cdrom(0)],
            _ => Vec::from_iter(nic.map(|index| BootDevice::Nic(index as u8))),
        };
        for device in devices {
            if !order.contains(&device) {
                order.push(device);
            }
        }
    }
    order
}

fn report_cdroms(cdroms: &[&VmxDrive], warnings: &mut Warnings) {
    if cdroms.len() > CDROMS_MAX {
        warnings.add(&format!(
            "only the first {CDROMS_MAX} CD-ROM drives were imported"
        ));
    }
    for (number, drive) in cdroms.iter().take(CDROMS_MAX).enumerate() {
        if drive.file.to_ascii_lowercase().ends_with(".iso") {
            let file = &drive.file;
            warnings.add(&format!(
                "CD-ROM drive {number} is empty: `{file}` was not imported"
            ));
        }
    }
}

/// Describes the VM in an archive of its folder.
pub(super) fn describe(
    package: &Package,
    text: &str,
    unpacker: &mut Unpacker<'_>,
) -> Result<Appliance, ConvertError> {
    let mut warnings = Warnings::default();
    let Vmx {
        mut appliance,
        disk_files,
    } = read(&VmxSettings::parse(text), &mut warnings)?;
    for (disk, file) in appliance.disks.iter_mut().zip(&disk_files) {
        let member = find_disk(package, file)?;
        let content = open_disk(package, member, unpacker)?;
        let size = unpack::usable_size(content.as_ref());
        disk.virtual_bytes = size.map_err(|error| error.in_file(&member.name))?;
        (disk.start, disk.length) = (member.start, member.length.max(1));
        disk.details.uuid = unpack::vmdk_uuid(&package.archive, member, unpacker)?;
        let descriptor = unpack::vmdk_descriptor(&member.content(unpacker)?)?;
        if descriptor.is_some_and(|it| it.parent.is_some()) {
            warnings.add("the disks have their current content; snapshots were not imported");
        }
    }
    let members = package.archive.members();
    let bookkeeping = members.filter(|member| member.has_suffix(&BOOKKEEPING));
    bookkeeping.for_each(|member| member.used.set(true));
    package.report_unused(&mut warnings);
    appliance.warnings = warnings.finish();
    appliance.unpacked_bytes = package.unpacked_bytes;
    Ok(appliance)
}

/// Opens the disk that [`describe`] reported at offset `start`.
pub(super) fn open_at(
    package: &Package,
    start: u64,
    unpacker: &mut Unpacker<'_>,
) -> Result<Box<dyn Content>, ConvertError> {
    for file in parse(&package.descriptor().stored_text(unpacker)?)?.disk_files {
        let member = find_disk(package, &file)?;
        if member.start == start {
            return open_disk(package, member, unpacker);
        }
    }
    let cause = "there is no disk at the recorded offset";
    Err(ConvertError::damaged(cause))
}

/// Never falls back to the file name alone: a VM's disks on other datastores have the same names.
fn find_disk<'a>(package: &'a Package, file: &str) -> Result<&'a Member, ConvertError> {
    let member = package.archive.find(package.descriptor(), file);
    let member = member.ok_or_else(|| {
        ConvertError::damaged(format!(
            "the disk `{}` is missing; every disk must be in the folder of the .vmx file, which \
             must name it by a relative path",
            plain(file)
        ))
    })?;
    member.used.set(true);
    Ok(member)
}

fn open_disk(
    package: &Package,
    member: &Member,
    unpacker: &mut Unpacker<'_>,
) -> Result<Box<dyn Content>, ConvertError> {
    let file = member.content(unpacker)?;
    let disk = unpack::open_member(&file, (&package.archive, member), 0, unpacker);
    let content = disk.and_then(|disk| match disk.format {
        ImageFormat::Vmdk => Ok(disk.content),
        _ => Err(ConvertError::damaged("the file is not a VMDK disk")),
    });
    content.map_err(|error| error.in_file(&member.name))
}
