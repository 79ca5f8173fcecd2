//! The extensions with which XenCenter and oVirt record firmware, boot order and device models.

use api::appliances::ApplianceController;
use roxmltree::Node;

use super::xml::{attribute, children, is_true, text};

/// A setting of a Xen VM, such as `platform`.
pub(super) fn xen_setting<'a>(section: Node<'a, '_>, name: &str) -> Option<&'a str> {
    let mut settings = children(section, "VirtualSystemOtherConfigurationData");
    text(
        settings.find(|it| attribute(*it, "Name") == Some(name))?,
        "Value",
    )
}

/// The value of `key` in a list such as `firmware=uefi;order=dc`.
fn entry<'a>(list: &'a str, key: &str) -> Option<&'a str> {
    let mut entries = list.split(';').filter_map(|it| it.split_once('='));
    entries.find(|it| it.0.trim() == key).map(|it| it.1.trim())
}

/// `None` for BIOS; otherwise whether UEFI has Secure Boot.
pub(super) fn uefi(system: Node<'_, '_>, section: Node<'_, '_>) -> Option<bool> {
    let xen = |name, key| entry(xen_setting(section, name)?, key);
    // oVirt's types 0 and 1 are SeaBIOS on two chipsets.
    match text(system, "BiosType") {
        Some("2") => Some(false),
        Some("3") => Some(true),
        _ => (xen("HVM_boot_params", "firmware") == Some("uefi"))
            .then(|| is_true(xen("platform", "secureboot"))),
    }
}

/// Xen's boot order, by the device types of VMware's `BootOrderSection`.
pub(super) fn xen_boot_order(section: Node<'_, '_>) -> Vec<&'static str> {
    let parameters = xen_setting(section, "HVM_boot_params").unwrap_or("");
    // Older exports have only the letters.
    let bare = Some(parameters).filter(|it| !it.contains('='));
    let letters = entry(parameters, "order").or(bare).unwrap_or("").chars();
    let kinds = letters.filter_map(|letter| match letter {
        'c' => Some("disk"),
        'd' => Some("cdrom"),
        'n' => Some("net"),
        _ => None,
    });
    kinds.collect()
}

/// Whether a `Disk` element is marked as the boot disk.
pub(super) fn is_bootable(disk: Node<'_, '_>) -> bool {
    is_true(attribute(disk, "boot")) || is_true(attribute(disk, "isBootable"))
}

/// The bus in oVirt's `Disk` element.
pub(super) fn ovirt_controller(disk: Node<'_, '_>) -> Option<ApplianceController> {
    match attribute(disk, "disk-interface")? {
        "VirtIO" => Some(ApplianceController::Virtio),
        "VirtIO_SCSI" => Some(ApplianceController::VirtioScsi),
        "SATA" => Some(ApplianceController::Sata),
        "IDE" => Some(ApplianceController::Ide),
        _ => None,
    }
}

/// The name of a NIC model, which oVirt gives as a number.
pub(super) fn nic_model(subtype: &str) -> &str {
    match subtype {
        "1" => "rtl8139",
        "2" => "e1000",
        "3" => "virtio",
        name => name,
    }
}
