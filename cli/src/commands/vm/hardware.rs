//! `lqx vm upgrade-machine`, `lqx vm disk set-bus` and `lqx vm nic set-model`. Each prints the
//! command that undoes it.

use api::client::Client;
use api::names::Ref;
use api::vms::{
    DiskBus, DiskBusSet, MachineType, NicModel, NicModelSet, ScsiAddress, Vm, VmUpdate,
};
use clap::Args;

use crate::args::choices;
use crate::failure::Failure;
use crate::output::{Output, note, word};

choices!(Bus => DiskBus { Virtio, Scsi, Nvme, Sata, Pvscsi, LsiSas, Lsi, });
choices!(Model => NicModel { Virtio, E1000e, Vmxnet3, E1000, });

#[derive(Debug, Args)]
pub(crate) struct UpgradeMachine {
    /// VM name or ID
    vm: Ref,
    /// Machine type: q35-lqx-1 to q35-lqx-5; an older type undoes an upgrade
    #[arg(long, value_name = "TYPE", default_value = MachineType::LATEST.as_str())]
    to: MachineType,
}

#[derive(Debug, Args)]
pub(crate) struct SetBus {
    /// VM name or ID
    vm: Ref,
    /// Volume name or ID
    volume: Ref,
    /// New bus; the guest needs its driver to boot from the disk
    bus: Bus,
    /// Address on pvscsi, lsi-sas or lsi, such as 0:1 [default: the previous address, or a free one]
    #[arg(long, value_name = "CONTROLLER:TARGET")]
    scsi: Option<ScsiAddress>,
    /// Number of virtio queues [default: unchanged, if the bus has queues]
    #[arg(long, value_name = "N")]
    queues: Option<u8>,
    /// Physical sector size that the guest sees, in bytes [default: unchanged]
    #[arg(long, value_name = "512|4096")]
    physical_sector_size: Option<u16>,
    /// Store the change for the next start
    #[arg(long)]
    next_start: bool,
}

#[derive(Debug, Args)]
pub(crate) struct SetModel {
    /// VM name or ID
    vm: Ref,
    /// MAC address of the adapter
    mac: String,
    /// New model
    model: Model,
    /// Number of queue pairs [default: unchanged, if the model has queues]
    #[arg(long, value_name = "N")]
    queues: Option<u8>,
    /// Store the change for the next start
    #[arg(long)]
    next_start: bool,
}

pub(super) async fn upgrade_machine(
    client: &Client,
    options: UpgradeMachine,
    output: Output,
) -> Result<(), Failure> {
    let before = client.vm_get(&options.vm).await?;
    let update = VmUpdate {
        machine: Some(options.to),
        ..VmUpdate::default()
    };
    let vm = client.vm_update(before.id, &update).await?;
    let (name, to) = (&vm.name, options.to.as_str());
    let mut text = match vm.next_machine {
        Some(_) => format!("VM {name} changes to machine type {to} at its next boot"),
        None => format!("VM {name} has machine type {to}"),
    };
    let from = before.next_machine.unwrap_or(before.machine);
    if from != to {
        let name = quoted(name.as_str());
        text += &format!("\nTo undo: lqx vm upgrade-machine {name} --to {from}");
    }
    output.object(&vm, text)
}

pub(super) async fn set_bus(
    client: &Client,
    options: SetBus,
    output: Output,
) -> Result<(), Failure> {
    let before = client.vm_get(&options.vm).await?;
    let volume = client.volume_get(&options.volume).await?;
    let request = DiskBusSet {
        bus: options.bus.into(),
        scsi_address: options.scsi,
        physical_sector_size: options.physical_sector_size,
        queues: options.queues,
    };
    if options.next_start {
        let stored = client.vm_pending_disk_set(before.id, volume.id, &request);
        return super::pending::report(&stored.await?, output);
    }
    let accepted = client.vm_disk_bus_set(before.id, volume.id, &request);
    let vm = accepted.await?.object;
    let disk_of = |vm: &Vm| vm.disks.iter().find(|it| it.volume == volume.id).cloned();
    let mut text = format!(
        "VM {}: disk {} is on {}",
        vm.name,
        volume.name,
        word(&request.bus)
    );
    if let (Some(old), Some(new)) = (disk_of(&before), disk_of(&vm))
        && old != new
    {
        let (name, volume) = (quoted(vm.name.as_str()), quoted(volume.name.as_str()));
        let bus = word(&old.bus);
        text += &format!("\nTo undo: lqx vm disk set-bus {name} {volume} {bus}");
        if let Some(address) = old.address().filter(|it| Some(*it) != new.scsi_address) {
            text += &format!(" --scsi {address}");
        }
        text += &queues_flag(&vm, old.bus.has_queues(), old.queues, new.queues);
        if let Some(bytes) = old.physical_sector_size
            && old.physical_sector_size != new.physical_sector_size
        {
            text += &format!(" --physical-sector-size {bytes}");
        }
    }
    warn(&vm);
    output.object(&vm, text)
}

pub(super) async fn set_model(
    client: &Client,
    options: SetModel,
    output: Output,
) -> Result<(), Failure> {
    let before = client.vm_get(&options.vm).await?;
    let mac = api::spelling::mac(&options.mac).unwrap_or_else(|| options.mac.clone());
    let request = NicModelSet {
        model: options.model.into(),
        queues: options.queues,
    };
    if options.next_start {
        let stored = client.vm_pending_nic_set(before.id, &mac, &request);
        return super::pending::report(&stored.await?, output);
    }
    let accepted = client.vm_nic_model_set(before.id, &mac, &request);
    let vm = accepted.await?.object;
    let nic_of = |vm: &Vm| {
        let nic = vm.nics.iter().find(|it| it.mac == mac)?;
        Some((nic.model, nic.queues))
    };
    let mut text = format!("VM {}: NIC {mac} is {}", vm.name, word(&request.model));
    if let (Some(old), Some(new)) = (nic_of(&before), nic_of(&vm))
        && old != new
    {
        let (name, model) = (quoted(vm.name.as_str()), word(&old.0));
        text += &format!("\nTo undo: lqx vm nic set-model {name} {mac} {model}");
        text += &queues_flag(&vm, old.0.has_queues(), old.1, new.1);
    }
    output.object(&vm, text)
}

/// Prints the warnings about a VM's settings.
pub(super) fn warn(vm: &Vm) {
    for warning in &vm.warnings {
        note(&format!("warning: {warning}"));
    }
}

/// Warns if the VM's placement rules, or the failover that a command asked for, have no effect.
pub(super) fn warn_of_policies(vm: &Vm, asks_failover: bool) {
    let wants_failover = asks_failover && vm.on_host_loss == api::failover::OnHostLoss::Restart;
    if let Some(cause) = vm.unprotected.as_ref().filter(|_| wants_failover) {
        note(&format!(
            "warning: the VM would not restart on another host: {cause}"
        ));
    }
    if let Some(cause) = &vm.misplaced {
        note(&format!(
            "warning: the VM violates a placement rule: {cause}"
        ));
    }
}

/// `UTC`, `UTC+01:00` or `UTC-00:00:30`.
pub(super) fn utc_offset(seconds: i64) -> String {
    let sign = if seconds < 0 { '-' } else { '+' };
    let total = seconds.unsigned_abs();
    let (hours, minutes) = (total / 3600, total / 60 % 60);
    match (total, total % 60) {
        (0, _) => "UTC".to_owned(),
        (_, 0) => format!("UTC{sign}{hours:02}:{minutes:02}"),
        (_, rest) => format!("UTC{sign}{hours:02}:{minutes:02}:{rest:02}"),
    }
}

/// The flag that restores a queue count, if the change has not kept it.
fn queues_flag(vm: &Vm, has_queues: bool, old: Option<u8>, new: Option<u8>) -> String {
    let default = match vm.machine == api::vms::MachineType::Q35Lqx1.as_str() {
        true => 1,
        false => vm.vcpus.min(api::vms::QUEUES_MAX),
    };
    match has_queues && old != new {
        true => format!(" --queues {}", old.unwrap_or(default)),
        false => String::new(),
    }
}

/// A name as one word of a POSIX shell.
fn quoted(name: &str) -> String {
    match (name.chars()).all(|c| c.is_alphanumeric() || "-_.".contains(c)) {
        true => name.to_owned(),
        false => format!("'{}'", name.replace('\'', r"'\''")),
    }
}
