//! `lqx vm set`.

use api::ErrorCode;
use api::client::{Client, ClientError};
use api::names::Name;
use api::vms::{Boot, BootDevice, BootSpec, MemorySet, VcpusSet, VmPhase, VmUpdate};
use clap::Args;

use super::clear::Optional;
use super::create::{BOOT, boot_device};
use super::operation::Target;
use super::pending;
use super::settings::{AVAILABILITY, Current, DEVICES, Settings};
use crate::args::yes_or_no;
use crate::failure::Failure;
use crate::output::Output;
use crate::waiting::finish;

#[derive(Debug, Args)]
#[command(after_help = "\
Omitted settings are kept. An empty value, as in --zone=, clears a list, a rule or the notes.

Hardware changes require a stopped VM or --next-start, except for --memory and --vcpus on their own.
The name, notes, tags, placement rules and restart policies can change while the VM runs.
`lqx vm settings` shows when each change applies.

Examples:
  lqx vm set web --memory 4G --vcpus 4
  lqx vm set web --boot-order cdrom0,disk0 --next-start
  lqx vm set web --tag env:prod --notes \"Owner: web team\"
  lqx vm set DC01 --anti-affinity domain-controllers")]
pub(crate) struct Set {
    /// New name
    #[arg(long)]
    name: Option<Name>,
    #[command(flatten)]
    pub(super) settings: Settings,
    /// Remove a tag (repeatable)
    #[arg(long, value_name = "TAG", value_delimiter = ',', value_parser = Name::tag)]
    untag: Vec<Name>,
    /// Reset a setting to its default (repeatable)
    #[arg(long, value_name = "SETTING", value_delimiter = ',')]
    clear: Vec<Optional>,
    /// Store the settings that cannot change now for the next start
    #[arg(long)]
    next_start: bool,
    /// Provide a virtual TPM 2.0; its state is kept until the VM is deleted
    #[arg(long, value_name = "yes|no", value_parser = yes_or_no, help_heading = DEVICES)]
    tpm: Option<bool>,
    /// Move a device to another PCI slot, as in nic0=12 (repeatable)
    #[arg(long = "pci-slot", value_name = "DEVICE=SLOT", value_delimiter = ',')]
    #[arg(value_parser = pci_slot, help_heading = DEVICES)]
    pci_slots: Vec<(String, u8)>,
    /// Set the slot number by which the guest names a NIC or controller, as in nic0=192 for ens192
    /// or pvscsi0=160; an empty number removes it (repeatable)
    #[arg(
        long = "slot-number",
        value_name = "DEVICE=NUMBER",
        value_delimiter = ','
    )]
    #[arg(value_parser = slot_number, help_heading = DEVICES)]
    slot_numbers: Vec<(String, Option<u16>)>,
    /// Start the VM when its host boots
    #[arg(long, value_name = "yes|no", value_parser = yes_or_no, help_heading = AVAILABILITY)]
    autostart: Option<bool>,
    /// Devices to boot from first, such as cdrom0,disk0
    #[arg(long, value_name = "DEVICE,...", value_delimiter = ',', value_parser = boot_device)]
    #[arg(help_heading = BOOT)]
    boot_order: Option<Vec<BootDevice>>,
    /// Enable UEFI Secure Boot with Microsoft's keys
    #[arg(long, value_name = "yes|no", value_parser = yes_or_no, help_heading = BOOT)]
    secure_boot: Option<bool>,
    #[command(flatten)]
    target: Target,
}

fn pci_slot(text: &str) -> Result<(String, u8), &'static str> {
    let parts = text.split_once('=');
    let parsed = parts.and_then(|(device, slot)| Some((device.to_owned(), slot.parse().ok()?)));
    parsed.ok_or("expected a device and a decimal slot number, such as nic0=12")
}

fn slot_number(text: &str) -> Result<(String, Option<u16>), &'static str> {
    let usage = "expected a device and a decimal slot number, such as nic0=192";
    match text.split_once('=').ok_or(usage)? {
        (device, "") => Ok((device.to_owned(), None)),
        (device, number) => Ok((device.to_owned(), Some(number.parse().or(Err(usage))?))),
    }
}

impl Set {
    /// The new boot settings, if a flag changes them.
    fn boot(&self, current: &Boot) -> Result<Option<BootSpec>, Failure> {
        let cleared = self.clear.contains(&Optional::BootOrder).then(Vec::new);
        let new_order = self.boot_order.clone().or(cleared);
        if new_order.is_none() && self.secure_boot.is_none() {
            return Ok(None);
        }
        let Boot::Firmware { order, secure_boot } = current else {
            return Err(Failure::Usage(
                "--boot-order and --secure-boot do not apply to a VM that boots a kernel directly"
                    .to_owned(),
            ));
        };
        Ok(Some(BootSpec::Firmware {
            order: new_order.unwrap_or_else(|| order.clone()),
            secure_boot: self.secure_boot.unwrap_or(*secure_boot),
        }))
    }
}

pub(super) async fn run(client: &Client, set: Set, output: Output) -> Result<(), Failure> {
    let mut vm = client.vm_get(&set.target.vm).await?;
    if set.next_start {
        // A flag changes one part of these, and must keep the other parts that are pending.
        vm.boot = pending::value(&vm, "boot").unwrap_or(vm.boot);
        vm.backing = pending::value(&vm, "backing").unwrap_or(vm.backing);
        vm.smbios = pending::value(&vm, "smbios").unwrap_or(vm.smbios);
        vm.vcpus = pending::value(&vm, "vcpus").unwrap_or(vm.vcpus);
        vm.slot_numbers = pending::value(&vm, "slot_numbers").unwrap_or(vm.slot_numbers);
    }
    if set.clear.contains(&Optional::Tag) {
        vm.tags.clear();
    }
    if set.clear.contains(&Optional::Smbios) {
        vm.smbios.clear();
    }
    let current = Current {
        affinity: vm.affinity.clone(),
        backing: vm.backing.clone(),
        tags: vm.tags.clone(),
        smbios: vm.smbios.clone(),
        vcpus: Some(vm.vcpus),
    };
    let mut update = set.settings.over(current)?;
    update.boot = set.boot(&vm.boot)?;
    (update.name, update.tpm, update.autostart) = (set.name, set.tpm, set.autostart);
    update.pci_slots = (!set.pci_slots.is_empty()).then(|| set.pci_slots.into_iter().collect());
    for setting in &set.clear {
        setting.clear(&mut update, &vm);
    }
    if !set.untag.is_empty() {
        update
            .tags
            .get_or_insert(vm.tags)
            .retain(|tag| !set.untag.contains(tag));
    }
    if !set.slot_numbers.is_empty() {
        let numbers = update.slot_numbers.get_or_insert(vm.slot_numbers);
        for (device, number) in set.slot_numbers {
            numbers.remove(&device);
            numbers.extend(number.map(|number| (device, number)));
        }
    }
    if update == VmUpdate::default() {
        return Err(Failure::Usage(
            "no changes specified; see `lqx vm set --help`".to_owned(),
        ));
    }
    let mut only_size = VmUpdate::default();
    (only_size.memory, only_size.vcpus) = (update.memory, update.vcpus);
    if update == only_size && !set.next_start {
        return resize(client, &set.target, &update, output).await;
    }
    // These are replaced as a whole: fail rather than overwrite a concurrent change.
    let replaces =
        update.tags.is_some() || update.slot_numbers.is_some() || update.smbios.is_some();
    update.revision = replaces.then_some(vm.revision);
    if set.next_start {
        return pending::report(&client.vm_pending_update(vm.id, &update).await?, output);
    }
    let mut result = client.vm_update(vm.id, &update).await;
    if let Err(ClientError::Refused { error, .. }) = &mut result
        && error.code == ErrorCode::WrongPhase
        && matches!(vm.phase, VmPhase::Running | VmPhase::Paused)
    {
        error.hint += "; --next-start stores hardware changes for the next start";
    }
    let vm = result?;
    super::hardware::warn(&vm);
    let asks_failover = update.on_host_loss.is_some() || update.restart_priority.is_some();
    super::hardware::warn_of_policies(&vm, asks_failover);
    output.object(&vm, format!("VM {} updated", vm.name))
}

/// Uses the hot-plug endpoints, which also work on a stopped VM.
async fn resize(
    client: &Client,
    Target { vm, wait }: &Target,
    update: &VmUpdate,
    output: Output,
) -> Result<(), Failure> {
    let doing = format!("resizing VM {vm}");
    let mut last = None;
    if let Some(vcpus) = update.vcpus {
        let accepted = client.vm_vcpus_set(vm, &VcpusSet { vcpus }).await?;
        finish(client, accepted.task, wait, &doing).await?;
        last = Some(accepted.object);
    }
    if let Some(memory) = update.memory {
        let accepted = client.vm_memory_set(vm, &MemorySet { memory }).await?;
        finish(client, accepted.task, wait, &doing).await?;
        last = Some(accepted.object);
    }
    output.object(&last, wait.outcome(&doing, format!("VM {vm} resized")))
}
