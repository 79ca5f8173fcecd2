//! `lqx vm import`.

use std::collections::BTreeMap;
use std::path::Path;

use api::appliances::{ApplianceFirmware, VmImport, VmImportPreview};
use api::client::Client;
use api::names::{Name, Ref};
use api::units::Mib;
use api::users::Secret;
use api::vms::{DiskBus, MachineType, Os};
use clap::Args;
use clap::builder::BoolishValueParser;

use super::copy::wait_for_disks;
use super::hardware::{Bus, Model, utc_offset};
use crate::args::{Wait, reference, yes_or_no};
use crate::commands::image::{self, Kind};
use crate::commands::import::time_zone;
use crate::failure::Failure;
use crate::names::{self, Names};
use crate::output::{Details, Output, word, yes_no};
use crate::size;

#[derive(Debug, Args)]
#[command(after_help = "Examples:
  lqx vm import dc01.ova DC01 --map \"VM Network=lan\" --anti-spoofing off
  lqx vm import export/app.ovf app --network lan --configuration large --dry-run
  lqx vm import photon.ova photon --network lan --property guestinfo.hostname=photon")]
pub(crate) struct Import {
    /// Name of an uploaded OVA; an .ova, .ovf or .vmx file to upload; or nfs://SERVER/PATH
    image: String,
    /// Name of the new VM, also used for its volumes
    name: Name,
    /// Show the resulting VM and the warnings without creating it; a local file is still uploaded
    #[arg(long)]
    dry_run: bool,
    /// Connect a network of the OVA to a network of the cluster (repeatable)
    #[arg(long = "map", value_name = "SOURCE=NETWORK")]
    maps: Vec<String>,
    /// Network for unmapped NICs [default: omit those NICs]
    #[arg(long)]
    network: Option<Ref>,
    /// Drop forged traffic, which stops DHCP servers, routers, VRRP, CARP and bonds [default: off;
    /// required on a network that is shared with other projects]
    #[arg(long, value_name = "on|off", value_parser = BoolishValueParser::new(), hide_possible_values = true)]
    anti_spoofing: Option<bool>,
    /// Leave VMware Tools off and import no guestinfo
    #[arg(long)]
    no_vmware_tools: bool,
    /// Deployment configuration, as listed by `lqx image show` [default: from the OVA]
    #[arg(long, value_name = "ID")]
    configuration: Option<String>,
    /// VM to import from an OVA that has several
    #[arg(long, value_name = "NAME")]
    source_vm: Option<String>,
    /// Set an OVF property (repeatable)
    #[arg(long = "property", value_name = "KEY=VALUE")]
    properties: Vec<String>,
    /// Set an OVF property, such as a password, to the content of a file (repeatable)
    #[arg(long = "property-file", value_name = "KEY=FILE")]
    property_files: Vec<String>,
    /// Generate new MAC addresses, UUID and serial number instead of keeping those in the OVA
    #[arg(long)]
    new_identity: bool,
    /// Override the memory size
    #[arg(long, value_name = "SIZE", value_parser = size::parse)]
    memory: Option<Mib>,
    /// Override the number of vCPUs
    #[arg(long, value_name = "N")]
    vcpus: Option<u8>,
    /// Override the firmware
    #[arg(long, value_name = "TYPE")]
    firmware: Option<SourceFirmware>,
    /// Bus of all disks [default: as in the OVA, but sata for IDE and BusLogic]
    #[arg(long)]
    bus: Option<Bus>,
    /// Same as --bus nvme
    #[arg(long, conflicts_with = "bus")]
    nvme: bool,
    /// Model of all NICs [default: vmxnet3 or virtio as in the OVA, otherwise e1000e]
    #[arg(long, value_name = "MODEL")]
    nic_model: Option<Model>,
    /// Guest OS, as in `lqx vm create` [default: from the OVA]
    #[arg(long)]
    os: Option<Os>,
    /// Time zone of the VM's clock, such as Europe/Berlin or +01:00 [default: this
    /// computer's for Windows, otherwise UTC]
    #[arg(long, value_name = "ZONE", allow_hyphen_values = true)]
    time_zone: Option<String>,
    /// Provide a USB tablet, an absolute pointer that needs no driver [default: yes]
    #[arg(long, value_name = "yes|no", value_parser = yes_or_no)]
    usb_tablet: Option<bool>,
    /// Machine type [default: the latest that all hosts support]
    #[arg(long, value_name = "TYPE")]
    machine: Option<MachineType>,
    /// Host to create the VM on [default: automatic placement]
    #[arg(long)]
    host: Option<Ref>,
    /// Pool for the VM's volumes [default: the only shared pool, or local storage without one]
    #[arg(long)]
    pool: Option<Ref>,
    /// Use the host's local storage, which has no HA
    #[arg(long, conflicts_with = "pool")]
    local: bool,
    #[command(flatten)]
    wait: Wait,
}

#[derive(Debug, Clone, Copy, clap::ValueEnum)]
enum SourceFirmware {
    Uefi,
    Bios,
}

pub(super) async fn run(client: &Client, import: Import, output: Output) -> Result<(), Failure> {
    let mut request = import.request()?;
    let host = import.host.as_ref();
    let image = image::find_or_upload(client, &import.image, Kind::Ova, host).await?;
    if import.dry_run {
        let mut preview = client.vm_import_preview(&image.name, &request).await;
        if let Some(zone) = time_zone::proposed(&preview) {
            request.time_zone = Some(zone);
            preview = client.vm_import_preview(&image.name, &request).await;
        }
        let preview = preview?;
        let kinds = [names::Kind::Host, names::Kind::Network];
        let names = Names::load(client, output, &kinds).await?;
        return output.object(&preview, details(&preview, &names));
    }
    let mut imported = client.vm_import(&image.name, &request).await;
    if let Some(zone) = time_zone::proposed(&imported) {
        request.time_zone = Some(zone);
        imported = client.vm_import(&image.name, &request).await;
    }
    wait_for_disks(client, &imported?, &import.wait, output).await
}

impl Import {
    fn request(&self) -> Result<VmImport, Failure> {
        let mut networks = BTreeMap::new();
        for map in &self.maps {
            let (source, network) = map.rsplit_once('=').ok_or_else(|| {
                Failure::Usage(format!(
                    "`{map}` is not a mapping such as \"VM Network=lan\""
                ))
            })?;
            networks.insert(source.to_owned(), reference(network)?);
        }
        // The message does not repeat the argument, which may be a password.
        let usage = || Failure::Usage("a property must have the form KEY=VALUE or KEY=FILE".into());
        let mut properties = BTreeMap::new();
        for property in &self.properties {
            let (key, value) = property.split_once('=').ok_or_else(usage)?;
            properties.insert(key.to_owned(), Secret(value.to_owned()));
        }
        for property in &self.property_files {
            let (key, file) = property.split_once('=').ok_or_else(usage)?;
            let value = crate::text::read_file(Path::new(file))?;
            let value = value.trim_end_matches(['\r', '\n']);
            properties.insert(key.to_owned(), Secret(value.to_owned()));
        }
        Ok(VmImport {
            name: self.name.clone(),
            networks,
            network: self.network.clone(),
            memory: self.memory,
            vcpus: self.vcpus,
            bus: self
                .bus
                .map(Into::into)
                .or(self.nvme.then_some(DiskBus::Nvme)),
            os: self.os,
            host: self.host.clone(),
            pool: self.pool.clone(),
            local: self.local,
            source_vm: self.source_vm.clone(),
            configuration: self.configuration.clone(),
            properties,
            firmware: self.firmware.map(|firmware| match firmware {
                SourceFirmware::Uefi => ApplianceFirmware::Efi,
                SourceFirmware::Bios => ApplianceFirmware::Bios,
            }),
            nic_model: self.nic_model.map(Into::into),
            new_identity: self.new_identity,
            machine: self.machine,
            usb_tablet: self.usb_tablet,
            time_zone: self.time_zone.clone(),
            rtc_offset_seconds: None,
            anti_spoofing: self.anti_spoofing,
            no_vmware_tools: self.no_vmware_tools,
        })
    }
}

fn details(preview: &VmImportPreview, names: &Names) -> Details {
    let vm = &preview.vm;
    let secure_boot = matches!(
        vm.boot,
        api::vms::Boot::Firmware {
            secure_boot: true,
            ..
        }
    );
    let disks = vm.disks.iter().zip(&preview.disk_sizes);
    let disks = disks.map(|(disk, mib)| format!("{}, {}", size::mib(*mib), word(&disk.bus)));
    let nics = vm.nics.iter();
    let nics = nics.map(|it| {
        format!(
            "{}, {}, {}{}",
            names.of(it.network.0),
            it.mac,
            word(&it.model),
            if it.disconnected {
                ", disconnected"
            } else {
                ""
            }
        )
    });
    let cdroms = vm.cdroms.iter().map(|drive| match drive.image {
        Some(_) => "ISO image from the OVA",
        None => "empty",
    });
    let mut details = Details::of(&vm.name, "none (dry run)");
    details
        .add("Host", names.of(vm.host.0))
        .add("OS type", vm.os.as_str())
        .add("vCPUs", vm.vcpus)
        .each(
            "Nested virtualization",
            vm.nested_virtualization.then_some("yes"),
        )
        .add("Memory", size::mib(vm.memory))
        .add("Firmware", word(&vm.firmware))
        .add("Secure Boot", yes_no(secure_boot))
        .add("TPM", yes_no(vm.tpm))
        .add("Clock", utc_offset(vm.rtc_offset_seconds))
        .each("UUID", (vm.uuid != vm.id.0).then_some(vm.uuid))
        .each("Disk", disks)
        .each("NIC", nics)
        .each("CD-ROM", cdroms)
        .add("OVF properties", yes_no(vm.has_ovf_environment))
        .each("VMware Tools", vm.vmware_tools.then_some("yes"))
        .each("Guestinfo key", &vm.guestinfo_keys)
        .each("Warning", &preview.warnings);
    details
}
