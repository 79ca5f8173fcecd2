//! `lqx vm`: the command list. Larger commands have their own modules.

mod addresses;
mod apply;
mod apply_file;
mod backup_export;
mod bulk;
mod clear;
mod cloud_init;
mod connect;
mod console;
mod copy;
mod crash;
mod create;
mod delete;
mod device_syntax;
mod devices;
mod diagnose;
mod display;
mod exec;
mod files;
mod firmware_state;
mod guest;
mod guestinfo;
mod hardware;
mod identity;
mod import;
mod list;
mod live_upgrade;
pub(super) mod migrate;
pub(super) mod nic_security;
mod operation;
mod pending;
mod power;
pub(super) mod revert;
pub(super) mod risks;
mod selection;
mod set;
mod setting_list;
mod settings;
mod show;
mod snapshot;
pub(super) mod template;
mod windows;

use api::client::Client;
use api::names::{Name, Ref};
use api::units::Mib;
use api::vms::{MemoryTarget, VmUpdate};
use clap::Subcommand;

use crate::failure::Failure;
use crate::output::Output;
use crate::size;

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// List VMs
    List(show::List),
    /// Show a VM's state, settings and devices
    Show {
        /// VM name or ID
        vm: Ref,
    },
    /// Explain why a VM is slow, or confirm that the platform is not the cause
    Diagnose(diagnose::Diagnose),
    /// Create a VM
    Create(Box<create::Create>),
    /// Import a VM from an OVA or OVF export
    Import(Box<import::Import>),
    /// Export a stopped VM as an OVA
    ///
    /// Starting the VM or changing its disks makes the export fail. The file appears only when it
    /// is complete.
    Export(super::export::ExportVm),
    /// Serve a VM's disks and changed blocks over NBD, for backup products
    #[command(subcommand)]
    BackupExport(backup_export::Command),
    /// Clone a running or stopped VM or a snapshot, with full copies of its disks
    Clone(copy::CloneVm),
    /// Change a VM's settings
    #[command(aliases = ["edit", "update"])]
    Set(Box<set::Set>),
    /// List the settings of VMs, disks and NICs, with their limits and when they can change
    Settings,
    /// Bring a VM to the configuration in a JSON file, with all changes or none
    ///
    /// Whatever the file omits keeps its value. `disks` and `nics` list all devices, in order.
    /// The file can also be the edited output of `lqx vm show VM -o json`.
    Apply(apply::Apply),
    /// Discard the changes that are stored for a VM's next start
    DiscardPending {
        /// VM name or ID
        vm: Ref,
    },
    /// Rename a VM
    Rename {
        /// VM name or ID
        vm: Ref,
        /// New name
        name: Name,
    },
    /// Move a stopped VM and its snapshots to the trash
    Delete(delete::Delete),
    #[command(flatten)]
    Power(power::Command),
    /// Live-migrate a running VM and its local disks to another host
    Migrate(migrate::Migrate),
    /// Move a powered-off VM and its local disks to another host
    Move(migrate::Move),
    /// Select the UEFI variables and TPM state of a VM that has several
    FirmwareState(firmware_state::Select),
    /// Upgrade running VMs to their host's VMM version, with a brief pause
    #[command(visible_alias = "renew")]
    LiveUpgrade(live_upgrade::LiveUpgrade),
    /// Change a VM's machine type; a running VM gets it at its next boot
    UpgradeMachine(hardware::UpgradeMachine),
    /// Start, stop, migrate, tag or snapshot several VMs
    #[command(subcommand)]
    Bulk(bulk::Bulk),
    /// Manage snapshots
    #[command(subcommand)]
    Snapshot(snapshot::Command),
    /// Undo the latest revert or restore in place; a running VM is restarted
    Undo(revert::Undo),
    /// Attach, detach and limit disks (supports hot-plug)
    #[command(subcommand)]
    Disk(devices::Disk),
    /// Attach, detach and limit network adapters (supports hot-plug)
    #[command(subcommand)]
    Nic(devices::Nic),
    /// Attach and detach PCI passthrough devices (supports hot-plug)
    #[command(subcommand)]
    Pci(devices::Pci),
    /// Insert or eject an ISO image
    Cdrom(devices::Cdrom),
    /// Show, change or remove cloud-init settings
    #[command(subcommand)]
    CloudInit(cloud_init::Command),
    /// List, set or remove the values that a guest reads through VMware Tools
    #[command(subcommand)]
    Guestinfo(guestinfo::Command),
    /// Show or delete the answer file of a Windows VM
    #[command(subcommand)]
    AnswerFile(windows::Command),
    /// Reclaim memory from a running guest with the balloon driver
    #[command(visible_alias = "memory")]
    Balloon {
        /// VM name or ID
        vm: Ref,
        /// Memory that the guest keeps, such as 2G; the VM's full size deflates the balloon
        #[arg(value_name = "SIZE", value_parser = size::parse)]
        keep: Mib,
    },
    /// Attach to the serial console; press Ctrl-] to detach
    Console(console::Console),
    /// Serve the graphical console to a local VNC viewer
    #[command(visible_alias = "vnc")]
    Display(display::Display),
    /// Save the graphical console as a PNG file
    Screenshot(display::Screenshot),
    /// Connect standard input and output to a vsock port in the guest
    Connect(connect::Connect),
    /// Show the OS, addresses, memory and file system usage that the guest agent reports
    Agent {
        /// VM name or ID
        vm: Ref,
    },
    /// Run a program in the guest and exit with its status
    Exec(exec::Exec),
    /// Copy a file to or from the guest
    Cp(files::Cp),
    #[command(flatten)]
    Guest(guest::Command),
    #[command(flatten)]
    Crash(crash::Command),
}

pub(super) async fn run(client: &Client, command: Command, output: Output) -> Result<(), Failure> {
    match command {
        Command::List(options) => show::list(client, options, output).await,
        Command::Bulk(command) => bulk::run(client, command, output).await,
        Command::Show { vm } => show::run(client, &vm, output).await,
        Command::Diagnose(options) => diagnose::run(client, options, output).await,
        Command::Create(options) => create::run(client, *options, output).await,
        Command::Import(options) => import::run(client, *options, output).await,
        Command::Export(options) => super::export::vm(client, options, output).await,
        Command::BackupExport(command) => backup_export::run(client, command, output).await,
        Command::Clone(options) => copy::clone(client, options, output).await,
        Command::Set(options) => set::run(client, *options, output).await,
        Command::Settings => setting_list::run(client, output).await,
        Command::Apply(options) => apply::run(client, options, output).await,
        Command::DiscardPending { vm } => {
            let vm = client.vm_pending_discard(&vm).await?;
            output.object(&vm, format!("VM {} has no pending changes", vm.name))
        }
        Command::Rename { vm, name } => {
            let update = VmUpdate {
                name: Some(name),
                ..VmUpdate::default()
            };
            let renamed = client.vm_update(&vm, &update).await?;
            output.object(&renamed, format!("VM {vm} renamed to {}", renamed.name))
        }
        Command::Delete(options) => delete::run(client, options, output).await,
        Command::Power(command) => power::run(client, command, output).await,
        Command::Migrate(options) => migrate::run(client, options, output).await,
        Command::Move(options) => migrate::move_stopped(client, options, output).await,
        Command::FirmwareState(options) => firmware_state::run(client, options, output).await,
        Command::LiveUpgrade(options) => live_upgrade::run(client, options, output).await,
        Command::UpgradeMachine(options) => {
            hardware::upgrade_machine(client, options, output).await
        }
        Command::Snapshot(command) => snapshot::run(client, command, output).await,
        Command::Undo(options) => revert::undo(client, options, output).await,
        Command::Disk(command) => devices::disk(client, command, output).await,
        Command::Nic(command) => devices::nic(client, command, output).await,
        Command::Pci(command) => devices::pci(client, command, output).await,
        Command::Cdrom(options) => devices::cdrom(client, options, output).await,
        Command::CloudInit(command) => cloud_init::run(client, command, output).await,
        Command::Guestinfo(command) => guestinfo::run(client, command, output).await,
        Command::AnswerFile(command) => windows::run(client, command, output).await,
        Command::Balloon { vm, keep } => {
            let target = MemoryTarget { memory: keep };
            client.vm_memory_target_set(&vm, &target).await?;
            output.object(
                &target,
                format!("VM {vm}: memory target set to {}", size::mib(keep)),
            )
        }
        Command::Console(options) => console::run(client, options).await,
        Command::Display(options) => display::run(client, options).await,
        Command::Screenshot(options) => display::screenshot(client, options).await,
        Command::Connect(options) => connect::run(client, options).await,
        Command::Agent { vm } => show::agent(client, &vm, output).await,
        Command::Exec(options) => exec::run(client, options, output).await,
        Command::Cp(options) => files::run(client, options, output).await,
        Command::Guest(command) => guest::run(client, command, output).await,
        Command::Crash(command) => crash::run(client, command, output).await,
    }
}
