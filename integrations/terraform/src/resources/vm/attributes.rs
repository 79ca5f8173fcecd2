//! The attributes of a VM.
//!
//! Hardware that the configuration omits comes from the template or from the API's defaults.

use api::endpoints;
use serde_json::Value;

use crate::resources::{accept_risk, volumes};
use crate::schema::{
    Attribute, Kind, attribute, flag, id, list, name, number, object, objects, project, reference,
    set, string,
};

/// The fields of `PATCH /vms/{vm}` that can change while the VM runs.
fn live_settings() -> Vec<Attribute> {
    vec![
        name(),
        string("notes", "Free text.").default("").chosen(),
        set("tags", Kind::Text, "Tags such as `env:prod`.")
            .chosen()
            .normalized(),
        flag("autostart", "Start the VM with its host.").chosen(),
        flag(
            "deletion_protection",
            "Refuse to destroy or replace the VM and its attached volumes.",
        )
        .chosen(),
        string("on_crash", "What to do when the VM crashes.")
            .one_of(&["stay", "restart"])
            .chosen(),
        string("on_host_loss", "What to do when its host fails.")
            .one_of(&["restart", "stay"])
            .default("restart")
            .chosen(),
        string("restart_priority", "The VM's rank in a failover.")
            .one_of(&["high", "normal", "low"])
            .default("normal")
            .chosen(),
        number(
            "memory_guarantee_percent",
            "The share of the memory that never moves to the memory tier.",
        )
        .chosen(),
        string("keep_apart", "VMs with this label run on different hosts.").at("affinity.apart"),
        string("keep_together", "VMs with this label run on the same host.")
            .at("affinity.together"),
    ]
}

/// The fields of `PATCH /vms/{vm}` that need a stopped VM.
fn hardware() -> Vec<Attribute> {
    let kernel = vec![
        reference("image_id", "The kernel image.")
            .at("kernel")
            .required(),
        reference("initrd_image_id", "The initramfs image.").at("initrd"),
        string("cmdline", "The kernel command line.").default(""),
    ];
    let smbios = api::vms::SMBIOS_KEYS.iter();
    let no_strings = Value::from_iter(smbios.clone().map(|key| (*key, Value::Null)));
    let smbios = smbios.map(|key| string(key, "Replaces the default."));
    vec![
        number(
            "vcpus",
            "The number of vCPUs. It changes live up to `vcpus_max`.",
        )
        .chosen(),
        number(
            "memory_mib",
            "The memory size. It changes live up to `memory_max_mib`.",
        )
        .chosen(),
        number("vcpus_max", "The limit for hot-added vCPUs.").chosen(),
        number("cores_per_socket", "The cores of each CPU socket.").chosen(),
        number("memory_max_mib", "The limit for hot-added memory.").chosen(),
        string(
            "os",
            "The guest system, such as `linux` or `windows_server`.",
        )
        .default("generic")
        .chosen(),
        string("cpu", "The CPU model, such as `x86-64-v3` or `host`.")
            .chosen()
            .normalized(),
        flag(
            "nested_virtualization",
            "Let the guest run its own hypervisor.",
        )
        .chosen(),
        flag(
            "ignore_unknown_msrs",
            "Let accesses to unknown model-specific registers succeed.",
        )
        .chosen(),
        flag(
            "vmware_tools",
            "Let VMware Tools serve as the guest agent and read guestinfo.",
        )
        .chosen(),
        string("firmware", "The firmware.")
            .one_of(&["uefi", "bios"])
            .default("uefi")
            .chosen(),
        flag("secure_boot", "Enforce Secure Boot.")
            .at("boot.firmware.secure_boot")
            .chosen(),
        number("hotplug_slots", "The number of hot-plug slots, up to 8.").chosen(),
        number("io_threads", "I/O threads for each virtio or SCSI disk.").chosen(),
        text("serial", "The SMBIOS serial number. Default: the UUID."),
        flag("vmware_uuid_order", "Show the UUID in VMware's byte order.").chosen(),
        object("smbios", "The other SMBIOS strings.", smbios.collect())
            .default(no_strings)
            .chosen(),
        flag("tpm", "Add a TPM 2.0.").chosen(),
        object(
            "kernel",
            "Boots a kernel directly, without firmware.",
            kernel,
        )
        .at("boot.kernel"),
    ]
}

/// A text that the cluster keeps unless it is configured, and that is empty by default.
fn text(name: &'static str, doc: &'static str) -> Attribute {
    string(name, doc).default("").chosen()
}

pub fn disk_identity() -> Vec<Attribute> {
    vec![
        text("vendor", "The vendor of a SCSI disk."),
        text("product", "The product name or model."),
        text(
            "serial",
            "The serial number. Default: from the volume's ID.",
        ),
        text(
            "wwn",
            "The World Wide Name: 16 or 32 hexadecimal digits in lower case.",
        ),
    ]
}

pub fn nic_name() -> Vec<Attribute> {
    vec![
        number(
            "acpi_index",
            "The onboard index, such as 1 for `eno1`, or 0.",
        )
        .default(0)
        .chosen(),
        text("acpi_label", "The label that goes with the index."),
    ]
}

pub fn settings() -> Vec<Attribute> {
    let resource_pool = reference("resource_pool_id", "The resource pool.");
    [live_settings(), hardware(), vec![resource_pool]].concat()
}

pub fn cloud_init() -> Vec<Attribute> {
    let hostname = string("hostname", "The host name. Default: the VM's name.");
    let own = vec![
        hostname.chosen().normalized(),
        list("ssh_keys", Kind::Text, "OpenSSH public keys.").normalized(),
        string("user_data", "A `#cloud-config` document or a script.").secret(),
    ];
    [own, addressing()].concat()
}

fn addressing() -> Vec<Attribute> {
    let interface = vec![
        string(
            "address",
            "A static address with its prefix. Default: DHCP.",
        )
        .normalized(),
        string("gateway", "The default gateway.").normalized(),
        string("ipv6_address", "A static IPv6 address in addition.").normalized(),
        string("ipv6_gateway", "The default IPv6 gateway.").normalized(),
    ];
    vec![
        objects(
            "interfaces",
            "The addresses of the NICs, in their order.",
            interface,
        )
        .normalized(),
        list("dns_servers", Kind::Text, "DNS servers.").normalized(),
        list("dns_search", Kind::Text, "DNS search domains.").normalized(),
    ]
}

/// How the guest is configured at its first boot.
pub fn customization() -> Vec<Attribute> {
    let domain = vec![
        string("name", "The domain.").required(),
        string(
            "organizational_unit",
            "Where to create the computer account.",
        ),
        string("user", "A user who may join computers.").required(),
        string("password", "That user's password.")
            .required()
            .secret(),
    ];
    let windows = vec![
        string(
            "administrator_password",
            "The local administrator's password.",
        )
        .required()
        .secret(),
        string(
            "computer_name",
            "The computer name. Default: the VM's name.",
        ),
        string("product_key", "The product key.").secret(),
        string("locale", "A locale such as `en-US`."),
        string(
            "time_zone_id",
            "A Windows time zone such as `W. Europe Standard Time`.",
        ),
        object("domain", "An Active Directory domain to join.", domain),
    ];
    let windows_doc = "The answer file for a Windows template. Only the first boot reads it.";
    vec![
        object("cloud_init", "The cloud-init settings.", cloud_init()),
        object("windows", windows_doc, [windows, addressing()].concat()).creation_only(),
    ]
}

fn bus() -> Attribute {
    let buses = &["virtio", "scsi", "nvme", "sata", "pvscsi", "lsi-sas", "lsi"];
    string("bus", "The controller. Default: by `os`.")
        .one_of(buses)
        .default("virtio")
        .chosen()
}

pub fn boot_disk() -> Vec<Attribute> {
    let own = vec![
        reference("volume_id", "The disk's volume.")
            .at("id")
            .computed(),
        bus(),
        flag(
            "attached",
            "False if the disk was detached outside Terraform.",
        )
        .computed(),
    ];
    [own, disk_identity(), volumes::storage()].concat()
}

pub fn disk() -> Vec<Attribute> {
    let own = vec![
        reference("volume_id", "The volume.").required(),
        bus(),
        flag("read_only", "Refuse the guest's writes."),
    ];
    [own, disk_identity()].concat()
}

pub fn nic() -> Vec<Attribute> {
    let own = vec![
        reference("network_id", "The network.").required(),
        string("mac", "The MAC address. Default: generated.")
            .chosen()
            .normalized(),
        string("model", "The device. Default: by `os`.")
            .one_of(&["virtio", "e1000e", "vmxnet3", "e1000"])
            .default("virtio")
            .chosen(),
        set("security_group_ids", Kind::Id, "The security groups.")
            .at("security.groups")
            .chosen(),
        flag(
            "anti_spoofing",
            "Drop frames from addresses that are not the NIC's.",
        )
        .at("security.anti_spoofing")
        .chosen(),
        flag("disconnected", "Unplug the NIC's cable.").chosen(),
    ];
    [own, nic_name()].concat()
}

pub fn all() -> Vec<Attribute> {
    let boot_doc = "The first disk. It is created and destroyed with the VM.";
    let restart_doc = "Allow a shutdown for changes that a running VM cannot take.";
    let shutdown_doc = "The seconds after which `power` and a destroy power off a guest that has \
                        not shut down. 0 waits without a limit. Default: fail after 240 seconds.";
    let wait_doc = "How long an apply waits for the first address of a running VM.";
    let guestinfo_doc = "Values that every process in the guest can read. Other keys are kept.";
    let own = vec![
        id(),
        project(),
        reference("template_id", "The template to deploy.").origin(&endpoints::template_get.info),
        reference(
            "host_id",
            "The host. A change migrates the VM. Default: chosen by the cluster.",
        )
        .chosen(),
        string("power", "The power state.")
            .one_of(&["running", "stopped", "suspended"])
            .default("running")
            .unmapped(),
        attribute("guestinfo", Kind::Map, guestinfo_doc)
            .unmapped()
            .secret(),
        flag("allow_restart", restart_doc).unmapped().remembered(),
        number("shutdown_timeout_seconds", shutdown_doc)
            .unmapped()
            .remembered(),
        accept_risk(),
        number("wait_for_address_seconds", wait_doc)
            .default(0)
            .unmapped()
            .remembered(),
        object("boot_disk", boot_doc, boot_disk())
            .chosen()
            .unmapped()
            .replaces(),
        objects(
            "disks",
            "The volumes to attach. They outlive the VM.",
            disk(),
        ),
        objects(
            "nics",
            "The network adapters. Default: the template's.",
            nic(),
        )
        .chosen(),
        list(
            "cdrom_image_ids",
            Kind::Text,
            "An ISO image's ID for each drive, or `\"\"`.",
        )
        .chosen()
        .unmapped(),
        list(
            "template_volume_ids",
            Kind::Id,
            "The template's further disks, which the VM owns.",
        )
        .computed()
        .unmapped(),
        list(
            "volume_ids",
            Kind::Id,
            "The volumes of all disks, in the guest's order.",
        )
        .computed()
        .unmapped(),
        list(
            "addresses",
            Kind::Text,
            "The guest's IP addresses, IPv4 first.",
        )
        .computed()
        .unmapped(),
        string("uuid", "The SMBIOS UUID.").computed(),
    ];
    [own, settings(), customization()].concat()
}
