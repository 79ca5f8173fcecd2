//! `lqx vm disk`, `lqx vm nic`, `lqx vm pci` and `lqx vm cdrom`.

use api::client::Client;
use api::costs::PlannedRequest;
use api::names::Ref;
use api::pci::{PciAddress, PciSpec};
use api::vms::{CdromSpec, DiskUpdate, NicUpdate};
use clap::{Args, Subcommand};

use super::device_syntax::{self, DISK_HELP, LIMIT_HELP, NIC_HELP, disk_options, nic_options};
use super::operation::Target;
use super::{hardware, identity};
use crate::commands::{dry_run, image};
use crate::failure::Failure;
use crate::limits;
use crate::names::{Kind, Names};
use crate::output::{Output, joined};

const LIMITING: [&str; 2] = ["updating limits", "limits updated"];

#[derive(Debug, Subcommand)]
pub(crate) enum Disk {
    /// List a VM's disks
    List {
        /// VM name or ID
        vm: Ref,
    },
    /// Attach an existing volume
    #[command(visible_alias = "attach", after_help = format!("{DISK_HELP}\n\n{LIMIT_HELP}"))]
    Add {
        #[command(flatten)]
        target: Target,
        /// Volume and options (syntax below)
        disk: String,
    },
    /// Set a disk's I/O limits
    #[command(after_help = LIMIT_HELP)]
    Limit {
        #[command(flatten)]
        target: Target,
        /// Volume name or ID
        volume: Ref,
        /// New limits as LIMIT=VALUE; omitted limits are removed
        limits: Vec<String>,
    },
    /// Move a disk of a stopped VM to another bus, keeping the boot order
    SetBus(hardware::SetBus),
    /// Set the vendor, product, serial number or WWN of a stopped VM's disk
    SetIdentity(identity::SetIdentity),
    /// Detach a disk and keep its volume
    #[command(visible_alias = "detach")]
    Remove {
        #[command(flatten)]
        target: Target,
        /// Volume name or ID
        volume: Ref,
        /// Detach without the guest's cooperation; unwritten data is lost
        #[arg(long)]
        force: bool,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum Nic {
    /// List a VM's network adapters
    List {
        /// VM name or ID
        vm: Ref,
    },
    /// Show or set a network adapter's security groups and anti-spoofing
    Security(super::nic_security::Security),
    /// Attach a network adapter
    #[command(visible_alias = "attach", after_help = format!("{NIC_HELP}\n\n{LIMIT_HELP}"))]
    Add {
        #[command(flatten)]
        target: Target,
        /// Network and options (syntax below)
        nic: String,
    },
    /// Unplug a network adapter's cable: the guest sees no link, and no traffic passes
    Disconnect(Link),
    /// Plug a disconnected network adapter's cable back in
    Connect(Link),
    /// Connect a network adapter to another network
    Move {
        #[command(flatten)]
        target: Target,
        /// MAC address of the adapter
        mac: String,
        /// Network name or ID
        network: Ref,
    },
    /// Set a network adapter's traffic limits
    #[command(after_help = LIMIT_HELP)]
    Limit {
        #[command(flatten)]
        target: Target,
        /// MAC address of the adapter
        mac: String,
        /// New limits as receive.LIMIT=VALUE or transmit.LIMIT=VALUE; omitted limits are removed
        limits: Vec<String>,
    },
    /// Change the model of a stopped VM's network adapter, keeping its MAC address
    SetModel(hardware::SetModel),
    /// Set the ACPI index and label after which a stopped VM names a network adapter
    SetName(identity::SetName),
    /// Detach a network adapter
    #[command(visible_alias = "detach")]
    Remove {
        #[command(flatten)]
        target: Target,
        /// MAC address of the adapter
        mac: String,
        /// Detach without the guest's cooperation
        #[arg(long)]
        force: bool,
    },
}

#[derive(Debug, Args)]
pub(crate) struct Link {
    #[command(flatten)]
    target: Target,
    /// MAC address of the adapter; optional if the VM has only one
    mac: Option<String>,
}

impl Link {
    async fn set(self, client: &Client, disconnected: bool, output: Output) -> Result<(), Failure> {
        let (vm, mut change) = (&self.target.vm, NicUpdate::default());
        let mac = match self.mac {
            Some(mac) => mac,
            None => match &client.vm_get(vm).await?.nics[..] {
                [only] => only.mac.clone(),
                [] => return Err(Failure::Ended(format!("VM {vm} has no NICs"))),
                all => {
                    let macs = joined(all.iter().map(|it| &it.mac));
                    return Err(Failure::Usage(format!(
                        "specify one of the VM's NICs: {macs}"
                    )));
                }
            },
        };
        change.disconnected = Some(disconnected);
        let accepted = client.vm_nic_update(vm, &mac, &change).await?;
        let words = match disconnected {
            true => ["disconnecting NIC", "NIC disconnected"],
            false => ["connecting NIC", "NIC connected"],
        };
        self.target.finish(client, accepted, words, output).await
    }
}

#[derive(Debug, Subcommand)]
pub(crate) enum Pci {
    /// List a VM's passthrough devices
    List {
        /// VM name or ID
        vm: Ref,
    },
    /// Pass a host PCI device through to a VM
    #[command(visible_alias = "attach")]
    Add {
        #[command(flatten)]
        target: Target,
        /// Host PCI address from `lqx host show`, such as 0000:03:00.0
        address: PciAddress,
    },
    /// Detach a passthrough device
    #[command(visible_alias = "detach")]
    Remove {
        #[command(flatten)]
        target: Target,
        /// Host PCI address
        address: PciAddress,
        /// Detach without the guest's cooperation
        #[arg(long)]
        force: bool,
    },
}

#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  lqx vm cdrom web 0 debian.iso\n  lqx vm cdrom web 0 --eject")]
pub(crate) struct Cdrom {
    /// VM name or ID
    vm: Ref,
    /// Drive number, starting at 0
    drive: u8,
    /// ISO to insert: an image name, or a file to upload
    #[arg(required_unless_present = "eject")]
    image: Option<String>,
    /// Eject the current ISO
    #[arg(long, conflicts_with = "image")]
    eject: bool,
}

pub(super) async fn disk(client: &Client, command: Disk, output: Output) -> Result<(), Failure> {
    let (accepted, target, words) = match command {
        Disk::List { vm } => {
            let disks = client.vm_get(&vm).await?.disks;
            let names = Names::load(client, output, &[Kind::Volume]).await?;
            return output.list(&disks, &["volume", "size", "options"], |disk| {
                vec![
                    names.of(disk.volume.0),
                    names.size(disk.volume),
                    disk_options(disk),
                ]
            });
        }
        Disk::SetBus(options) => return hardware::set_bus(client, options, output).await,
        Disk::SetIdentity(options) => return identity::set_identity(client, options, output).await,
        Disk::Add { target, disk } => {
            let disk = device_syntax::disk(&disk)?;
            let planned = PlannedRequest::new("vm_disk_add", &[("vm", &target.vm)]);
            dry_run::confirm_losses(client, dry_run::with_body(planned, &disk)).await?;
            let accepted = client.vm_disk_add(&target.vm, &disk).await?;
            (accepted, target, ["attaching disk", "disk attached"])
        }
        Disk::Limit {
            target,
            volume,
            limits,
        } => {
            let limits = limits::only(limits::of_disk(limits::words(&limits))?)?;
            let accepted = client
                .vm_disk_update(&target.vm, &volume, &DiskUpdate { limits })
                .await?;
            (accepted, target, LIMITING)
        }
        Disk::Remove {
            target,
            volume,
            force,
        } => {
            let accepted = client.vm_disk_remove(&target.vm, &volume, force).await?;
            (accepted, target, ["detaching disk", "disk detached"])
        }
    };
    target.finish(client, accepted, words, output).await
}

pub(super) async fn nic(client: &Client, command: Nic, output: Output) -> Result<(), Failure> {
    let (accepted, target, words) = match command {
        Nic::List { vm } => {
            let nics = client.vm_get(&vm).await?.nics;
            let names = Names::load(client, output, &[Kind::Network]).await?;
            return output.list(&nics, &["mac", "network", "address", "options"], |nic| {
                vec![
                    nic.mac.clone(),
                    names.of(nic.network.0),
                    nic.address
                        .clone()
                        .or(nic.assigned_address.clone())
                        .unwrap_or_default(),
                    nic_options(nic),
                ]
            });
        }
        Nic::Security(args) => return super::nic_security::run(client, args, output).await,
        Nic::Disconnect(link) => return link.set(client, true, output).await,
        Nic::Connect(link) => return link.set(client, false, output).await,
        Nic::SetModel(options) => return hardware::set_model(client, options, output).await,
        Nic::SetName(options) => return identity::set_name(client, options, output).await,
        Nic::Add { target, nic } => {
            let accepted = client
                .vm_nic_add(&target.vm, &device_syntax::nic(&nic)?)
                .await?;
            (accepted, target, ["attaching NIC", "NIC attached"])
        }
        Nic::Move {
            target,
            mac,
            network,
        } => {
            let request = api::networks::NicNetworkSet { network };
            let accepted = client
                .vm_nic_network_set(&target.vm, &mac, &request)
                .await?;
            (accepted, target, ["moving NIC", "NIC moved"])
        }
        Nic::Limit {
            target,
            mac,
            limits,
        } => {
            let limits = limits::only(limits::of_nic(limits::words(&limits))?)?;
            let accepted = client
                .vm_nic_update(
                    &target.vm,
                    &mac,
                    &NicUpdate {
                        limits: Some(limits),
                        ..NicUpdate::default()
                    },
                )
                .await?;
            (accepted, target, LIMITING)
        }
        Nic::Remove { target, mac, force } => {
            let accepted = client.vm_nic_remove(&target.vm, &mac, force).await?;
            (accepted, target, ["detaching NIC", "NIC detached"])
        }
    };
    target.finish(client, accepted, words, output).await
}

pub(super) async fn pci(client: &Client, command: Pci, output: Output) -> Result<(), Failure> {
    let (accepted, target, words) = match command {
        Pci::List { vm } => {
            let devices = client.vm_get(&vm).await?.passthrough;
            return output.list(&devices, &["address"], |device| vec![device.to_string()]);
        }
        Pci::Add { target, address } => {
            let accepted = client.vm_pci_add(&target.vm, &PciSpec { address }).await?;
            (accepted, target, ["attaching device", "device attached"])
        }
        Pci::Remove {
            target,
            address,
            force,
        } => {
            let accepted = client.vm_pci_remove(&target.vm, &address, force).await?;
            (accepted, target, ["detaching device", "device detached"])
        }
    };
    target.finish(client, accepted, words, output).await
}

pub(super) async fn cdrom(client: &Client, options: Cdrom, output: Output) -> Result<(), Failure> {
    let vm = client.vm_get(&options.vm).await?;
    let drive = options.drive;
    let (image, done) = match &options.image {
        Some(text) => {
            let host = Ref::Id(vm.host.0);
            let image = image::find_or_upload(client, text, image::Kind::Iso, Some(&host)).await?;
            (
                Some(Ref::Id(image.id.0)),
                format!("{} inserted into CD-ROM {drive}", image.name),
            )
        }
        None => (None, format!("CD-ROM {drive} ejected")),
    };
    let vm = client
        .vm_medium_set(&vm.name, drive, &CdromSpec { image })
        .await?;
    output.object(&vm, format!("VM {}: {done}", vm.name))
}
