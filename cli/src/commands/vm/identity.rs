//! The flags for sockets and SMBIOS, `lqx vm disk set-identity` and `lqx vm nic set-name`.

use std::collections::BTreeMap;

use api::client::Client;
use api::names::Ref;
use api::vms::{DiskSpec, NicUpdate, SMBIOS_KEYS, VmUpdate};
use clap::Args;

use super::settings::COMPUTE;
use crate::args::yes_or_no;
use crate::failure::Failure;
use crate::output::Output;

const IDENTITY: &str = "Identity";

/// The settings that `lqx vm create` and `lqx vm set` share.
#[derive(Debug, Args)]
pub(super) struct Identity {
    /// Divide the vCPUs among this many CPU sockets, by setting the cores per socket
    #[arg(long, value_name = "N", conflicts_with = "cores_per_socket", help_heading = COMPUTE)]
    sockets: Option<u8>,
    /// Cores of each CPU socket; further vCPUs add sockets. New VMs have one socket per NUMA node
    #[arg(long, value_name = "N", help_heading = COMPUTE)]
    cores_per_socket: Option<u8>,
    /// SMBIOS serial number. New VMs show their UUID
    #[arg(long, value_name = "TEXT", help_heading = IDENTITY)]
    serial: Option<String>,
    /// Set an SMBIOS string by its name in /sys/class/dmi/id, as in sys_vendor=Example; a name
    /// alone restores its default (repeatable)
    #[arg(long, value_name = "NAME=TEXT", value_parser = smbios_string, help_heading = IDENTITY)]
    smbios: Vec<(String, Option<String>)>,
    /// Show the guest its UUID in VMware's byte order
    #[arg(long, value_name = "yes|no", value_parser = yes_or_no, help_heading = IDENTITY)]
    vmware_uuid_order: Option<bool>,
}

fn smbios_string(text: &str) -> Result<(String, Option<String>), String> {
    let (key, value) = match text.split_once('=') {
        Some((key, value)) => (key, Some(value.to_owned())),
        None => (text, None),
    };
    match SMBIOS_KEYS.contains(&key) {
        true => Ok((key.to_owned(), value)),
        false => Err(format!("expected one of {}", SMBIOS_KEYS.join(", "))),
    }
}

impl Identity {
    /// Adds the flags to `patch`, for a VM that has these vCPUs and SMBIOS strings so far.
    pub(super) fn apply(
        &self,
        patch: &mut VmUpdate,
        vcpus: Option<u8>,
        mut smbios: BTreeMap<String, String>,
    ) -> Result<(), Failure> {
        patch.cores_per_socket = match (self.sockets, patch.vcpus.or(vcpus)) {
            (None, _) => self.cores_per_socket,
            (Some(sockets @ 1..), Some(vcpus)) if vcpus.is_multiple_of(sockets) => {
                Some(vcpus / sockets)
            }
            (Some(sockets), Some(vcpus)) => {
                return Err(Failure::Usage(format!(
                    "{vcpus} vCPUs cannot be divided evenly among {sockets} sockets"
                )));
            }
            (Some(_), None) => return Err(Failure::Usage("--sockets requires --vcpus".to_owned())),
        };
        for (key, text) in &self.smbios {
            smbios.remove(key);
            smbios.extend(text.clone().map(|text| (key.clone(), text)));
        }
        patch.smbios = (!self.smbios.is_empty()).then_some(smbios);
        patch.serial.clone_from(&self.serial);
        patch.vmware_uuid_order = self.vmware_uuid_order;
        Ok(())
    }
}

#[derive(Debug, Args)]
#[command(
    after_help = "Omitted values are kept. An empty value, as in --wwn=, restores the default."
)]
#[command(group = clap::ArgGroup::new("values").required(true).multiple(true))]
#[command(override_usage = "lqx vm disk set-identity <OPTIONS> <VM> <VOLUME>")]
pub(crate) struct SetIdentity {
    /// VM name or ID
    vm: Ref,
    /// Volume name or ID
    volume: Ref,
    /// Vendor of a SCSI disk, at most 8 characters
    #[arg(long, value_name = "TEXT", group = "values")]
    vendor: Option<String>,
    /// Product name or model
    #[arg(long, value_name = "TEXT", group = "values")]
    product: Option<String>,
    /// Serial number
    #[arg(long, value_name = "TEXT", group = "values")]
    serial: Option<String>,
    /// World Wide Name, 16 or 32 hexadecimal digits
    #[arg(long, value_name = "HEX", group = "values")]
    wwn: Option<String>,
}

#[derive(Debug, Args)]
#[command(group = clap::ArgGroup::new("values").required(true).multiple(true))]
pub(crate) struct SetName {
    /// VM name or ID
    vm: Ref,
    /// MAC address of the adapter
    mac: String,
    /// Onboard index, such as 1 for eno1; 0 removes the index and the label
    #[arg(long, value_name = "N", group = "values")]
    acpi_index: Option<u32>,
    /// Label, such as Ethernet0
    #[arg(long, value_name = "TEXT", group = "values")]
    acpi_label: Option<String>,
}

/// A WWN as the API takes it, from the spellings of `lsblk` and of VMDK descriptors.
pub(super) fn wwn(text: &str) -> String {
    let text = text.to_ascii_lowercase();
    (text.strip_prefix("0x").unwrap_or(&text)).replace([' ', '-', ':'], "")
}

pub(super) async fn set_identity(
    client: &Client,
    options: SetIdentity,
    output: Output,
) -> Result<(), Failure> {
    let vm = client.vm_get(&options.vm).await?;
    let volume = client.volume_get(&options.volume).await?;
    let Some(index) = vm.disks.iter().position(|it| it.volume == volume.id) else {
        let message = format!("volume {} is not attached to VM {}", volume.name, vm.name);
        return Err(Failure::Ended(message));
    };
    let mut disks = Vec::from_iter(vm.disks.iter().map(DiskSpec::from));
    // The VM keeps the values that a definition omits.
    let disk = &mut disks[index];
    (disk.vendor, disk.product) = (options.vendor, options.product);
    (disk.serial, disk.wwn) = (options.serial, options.wwn.as_deref().map(wwn));
    let mut update = VmUpdate::default();
    (update.disks, update.revision) = (Some(disks), Some(vm.revision));
    let vm = client.vm_update(vm.id, &update).await?;
    super::hardware::warn(&vm);
    output.object(&vm, format!("VM {}: disk {} updated", vm.name, volume.name))
}

pub(super) async fn set_name(
    client: &Client,
    options: SetName,
    output: Output,
) -> Result<(), Failure> {
    let mut change = NicUpdate::default();
    let removed = (options.acpi_index == Some(0)).then(String::new);
    (change.acpi_index, change.acpi_label) = (options.acpi_index, options.acpi_label.or(removed));
    let accepted = client.vm_nic_update(&options.vm, &options.mac, &change);
    let vm = accepted.await?.object;
    output.object(&vm, format!("VM {}: NIC {} updated", vm.name, options.mac))
}
