//! `lqx vm create`, including the upload of its media and the creation of its boot disk.

use std::time::Duration;

use api::ErrorCode;
use api::client::Client;
use api::endpoints;
use api::names::{NAME_LEN_MAX, Name, Ref};
use api::templates::TemplateDeploy;
use api::units::Mib;
use api::vms::{BootDevice, BootSpec, CdromSpec, MachineType, Vm, VmCreate, VmMove, VmUpdate};
use api::volumes::{Cloning, VolumeCreate};
use clap::builder::ArgPredicate;
use clap::{Arg, ArgGroup, Args};

use super::device_syntax::{self, DISK_HELP, LIMIT_HELP, NIC_HELP};
use super::settings::{AVAILABILITY, Current, DEVICES, PLACEMENT, Settings};
use super::{cloud_init, template, windows};
use crate::args::{Wait, yes_or_no};
use crate::commands::image::{self, Kind};
use crate::failure::Failure;
use crate::output::{Output, note};
use crate::{size, waiting};

const STORAGE: &str = "Storage and network";
pub(super) const BOOT: &str = "Boot";
const TEMPLATE: &str = "Template";
/// `--timeout` does not apply to copying an image, because giving up would discard the copy.
const COPY_WITHIN: Duration = Duration::from_secs(24 * 3600);
const CLEAN_UP_WITHIN: Duration = Duration::from_secs(60);

const EXAMPLES: &str = "Examples:
  lqx vm create web --memory 2G --cdrom debian.iso --disk-size 20G --network lan --start
  lqx vm create db --image debian.qcow2 --disk-size 40G --pool shared --network lan
  lqx vm create web --template debian --ssh-key id.pub --user-data web.yaml --count 10
  lqx vm create \"File Server\" --os windows_server --memory 8G --disk system --disk data";

#[derive(Debug, Args)]
#[command(
    after_help = format!("{DISK_HELP}\n\n{NIC_HELP}\n\n{LIMIT_HELP}\n\n{EXAMPLES}"),
    group = ArgGroup::new("boot_disk").args(["disk_size", "image", "template"]).multiple(true),
    mut_arg("os", default("generic")),
    mut_arg("memory", default("512M")),
    mut_arg("vcpus", default("1")),
    mut_arg("on_host_loss", default("restart")),
    mut_arg("on_crash", default("stay")),
    mut_arg("on_panic", default("stay")),
    mut_arg("watchdog", default("none"))
)]
pub(crate) struct Create {
    /// Name of the new VM
    name: Name,
    /// Power on the VM after creating it
    #[arg(long)]
    start: bool,

    /// Deploy a linked clone of this template, whose settings replace the defaults shown here
    #[arg(long, help_heading = TEMPLATE)]
    #[arg(conflicts_with_all = ["image", "cdroms", "disks", "uuid", "boot_order", "secure_boot", "kernel"])]
    template: Option<Ref>,
    /// Deploy this many VMs, named NAME-1, NAME-2 and so on; static addresses count up
    #[arg(long, value_name = "N", requires = "template", help_heading = TEMPLATE)]
    count: Option<u32>,
    /// Number in the name of the first VM
    #[arg(long, value_name = "N", requires = "template", help_heading = TEMPLATE)]
    first_number: Option<u32>,
    /// Copy the template's disks instead of linking to them
    #[arg(long, requires = "template", help_heading = TEMPLATE)]
    full: bool,

    /// Provide a cloud-init seed [default: yes with --template or any cloud-init option]
    #[arg(long, value_name = "yes|no", value_parser = yes_or_no, help_heading = cloud_init::HEADING)]
    #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "yes")]
    cloud_init: Option<bool>,
    #[command(flatten)]
    seed: cloud_init::Options,
    #[command(flatten)]
    windows: windows::Options,

    /// Create a boot disk of this size, such as 20G, as the volume NAME-disk0
    #[arg(long, value_name = "SIZE", value_parser = disk_size, help_heading = STORAGE)]
    disk_size: Option<Mib>,
    /// Create the boot disk from a disk image: an image name, or a file to upload
    #[arg(long, help_heading = STORAGE)]
    image: Option<String>,
    /// Pool for the boot disk [default: the only shared pool, or local storage without one]
    #[arg(long, requires = "boot_disk", help_heading = STORAGE)]
    pool: Option<Ref>,
    /// Use the host's local storage, which has no HA
    #[arg(long, conflicts_with = "pool", requires = "boot_disk", help_heading = STORAGE)]
    local: bool,
    /// Encrypt the boot disk, and with it the VM's saved memory, UEFI variables and TPM state
    #[arg(long, requires = "boot_disk", conflicts_with = "template", help_heading = STORAGE)]
    encrypted: bool,
    /// Add a CD-ROM drive, empty or with an ISO: an image name, or a file to upload (repeatable)
    #[arg(long = "cdrom", value_name = "IMAGE", help_heading = STORAGE)]
    #[arg(num_args = 0..=1, default_missing_value = "")]
    cdroms: Vec<String>,
    /// Attach an existing volume (repeatable; syntax below)
    #[arg(long = "disk", value_name = "DISK", help_heading = STORAGE)]
    disks: Vec<String>,
    /// Add a network adapter (repeatable; syntax below)
    #[arg(long = "network", value_name = "NIC", help_heading = STORAGE)]
    networks: Vec<String>,

    #[command(flatten)]
    settings: Settings,
    /// Provide a virtual TPM 2.0 [default: yes for windows11 and windows_server]
    #[arg(long, value_name = "yes|no", value_parser = yes_or_no, help_heading = DEVICES)]
    #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "yes")]
    tpm: Option<bool>,
    /// Machine type: q35-lqx-1 to q35-lqx-5 [default: the latest that all hosts support]
    #[arg(long, value_name = "TYPE", help_heading = DEVICES)]
    machine: Option<MachineType>,
    /// SMBIOS UUID; set it to preserve an imported VM's identity
    #[arg(long, help_heading = DEVICES)]
    #[arg(value_parser = crate::args::uuid)]
    uuid: Option<uuid::Uuid>,
    /// Host to create the VM on [default: automatic placement]
    #[arg(long, help_heading = PLACEMENT)]
    host: Option<Ref>,
    /// Start the VM when its host boots
    #[arg(long, help_heading = AVAILABILITY)]
    autostart: bool,

    /// Devices to boot from first, such as cdrom0,disk0 [default: disks, CD-ROMs, NICs]
    #[arg(long, value_name = "DEVICE,...", value_delimiter = ',', value_parser = boot_device)]
    #[arg(conflicts_with = "kernel", help_heading = BOOT)]
    boot_order: Vec<BootDevice>,
    /// Enable UEFI Secure Boot with Microsoft's keys
    #[arg(long, conflicts_with = "kernel", help_heading = BOOT)]
    secure_boot: bool,
    /// Boot this kernel image directly, without firmware
    #[arg(long, value_name = "IMAGE", help_heading = BOOT)]
    kernel: Option<Ref>,
    /// Initramfs image for --kernel
    #[arg(long, value_name = "IMAGE", requires = "kernel", help_heading = BOOT)]
    initrd: Option<Ref>,
    /// Command line for --kernel
    #[arg(long, value_name = "TEXT", default_value = "console=ttyS0")]
    #[arg(requires = "kernel", help_heading = BOOT)]
    cmdline: String,

    #[command(flatten)]
    wait: Wait,
}

/// Sets a default that does not apply with `--template`.
fn default(value: &'static str) -> impl FnOnce(Arg) -> Arg {
    move |arg| {
        arg.default_value(value)
            .default_value_if("template", ArgPredicate::IsPresent, None)
    }
}

/// Other tools read a plain disk size as GiB, so a unit is required.
pub(super) fn disk_size(text: &str) -> Result<Mib, String> {
    match text.trim().parse::<u64>() {
        Ok(number) => Err(format!("`{number}` needs a unit, as in {number}G")),
        Err(_) => size::parse(text),
    }
}

pub(super) fn boot_device(text: &str) -> Result<BootDevice, &'static str> {
    let number = |kind| text.strip_prefix(kind)?.parse().ok();
    (number("disk").map(BootDevice::Disk))
        .or_else(|| number("nic").map(BootDevice::Nic))
        .or_else(|| number("cdrom").map(BootDevice::Cdrom))
        .ok_or("expected a device such as disk0, cdrom0 or nic1")
}

pub(super) async fn run(client: &Client, options: Create, output: Output) -> Result<(), Failure> {
    if let Some(name) = &options.template {
        let request = options.deployment()?;
        return template::deploy(client, name, &request, options.start, &options.wait, output)
            .await;
    }
    let mut request = options.request()?;
    // Report a mistyped network or pool before a long upload.
    for nic in &request.nics {
        client.network_get(&nic.network).await?;
    }
    for text in options
        .disks
        .iter()
        .filter(|text| size::parse(text).is_ok())
    {
        let volume = client.volume_get(text).await;
        if volume.is_err_and(|error| error.code() == Some(api::ErrorCode::NotFound)) {
            return Err(Failure::Ended(format!(
                "volume `{text}` not found; to create a disk, use --disk-size"
            )));
        }
    }
    if let Some(pool) = &options.pool {
        // The disks of an LVM pool are on one host.
        let host = match client.pool_get(pool).await {
            Err(error) if error.code() == Some(ErrorCode::Forbidden) => {
                let mut pools = client.session_access().await?.pools.into_iter();
                let found =
                    pools.find(|it| [Ref::Id(it.id.0), Ref::Name(it.name.clone())].contains(pool));
                found.and_then(|it| it.host)
            }
            found => found?.kind.host(),
        };
        request.host = request.host.or(host.map(|host| Ref::Id(host.0)));
    }
    for text in &options.cdroms {
        let image = match text.as_str() {
            "" => None,
            text => {
                Some(image::find_or_upload(client, text, Kind::Iso, options.host.as_ref()).await?)
            }
        };
        request.cdroms.push(CdromSpec {
            image: image.map(|image| Ref::Id(image.id.0)),
        });
    }
    let vm = match options.boot_disk(client).await? {
        Some(disk) => create_with_disk(client, request, disk).await?,
        None => client.vm_create(&request).await?,
    };
    super::hardware::warn(&vm);
    super::hardware::warn_of_policies(&vm, !vm.restart_priority.is_normal());
    let created = format!("VM {} created", vm.name);
    if !options.start {
        return output.object(&vm, created);
    }
    let start = async {
        let accepted = client.vm_start(&vm.name).await?;
        let doing = format!("starting VM {}", vm.name);
        waiting::finish(client, accepted.task, &options.wait, &doing).await?;
        Ok::<_, Failure>(accepted.object)
    };
    let vm = start
        .await
        .inspect_err(|_| note(&format!("{created}, but it has not started")))?;
    let text = options.wait.outcome(
        &format!("{created} and starting"),
        format!("{created} and started"),
    );
    output.object(&vm, text)
}

impl Create {
    /// The request without the CD-ROM drives and the new boot disk.
    fn request(&self) -> Result<VmCreate, Failure> {
        let boot = match self.kernel.clone() {
            Some(kernel) => BootSpec::Kernel {
                kernel,
                initrd: self.initrd.clone(),
                cmdline: self.cmdline.clone(),
            },
            None => BootSpec::Firmware {
                order: self.boot_order.clone(),
                secure_boot: self.secure_boot,
            },
        };
        let disks = self.disks.iter().map(|text| device_syntax::disk(text));
        let nics = self.networks.iter().map(|text| device_syntax::nic(text));
        let current = Current {
            vcpus: Some(1),
            ..Current::default()
        };
        let given = self.settings.over(current)?;
        let memory = given.memory.expect("--memory has a default");
        let base = VmCreate {
            tpm: self.tpm,
            uuid: self.uuid,
            cloud_init: self.seed.for_new_vm(self.cloud_init, false)?.map(Box::new),
            host: self.host.clone(),
            autostart: self.autostart,
            machine: self.machine,
            ..VmCreate::new(self.name.clone(), memory, boot)
        };
        let request = base.patched(&given);
        let mut request = request.map_err(|error| Failure::Usage(error.to_string()))?;
        request.disks = disks.collect::<Result<_, _>>()?;
        request.nics = nics.collect::<Result<_, _>>()?;
        Ok(request)
    }

    /// The request for `--template`.
    fn deployment(&self) -> Result<TemplateDeploy, Failure> {
        let windows = self.windows.request(&self.seed)?;
        let mut request = TemplateDeploy {
            name: self.name.clone(),
            count: self.count,
            first_number: self.first_number,
            host: self.host.clone(),
            pool: self.pool.clone(),
            local: self.local,
            cloning: self.full.then_some(Cloning::Full),
            disk_size: self.disk_size,
            cloud_init: match windows {
                Some(_) => None,
                None => self.seed.for_new_vm(self.cloud_init, true)?,
            },
            windows: windows.map(Box::new),
            settings: Default::default(),
        };
        let mut settings = self.settings.over(Current::default())?;
        (settings.nics, settings.tpm) = (template::nics(&self.networks)?, self.tpm);
        (settings.machine, settings.autostart) = (self.machine, self.autostart.then_some(true));
        request.settings = settings;
        Ok(request)
    }

    /// The volume that `--disk-size` and `--image` ask for.
    async fn boot_disk(&self, client: &Client) -> Result<Option<VolumeCreate>, Failure> {
        let image = match &self.image {
            Some(text) => {
                Some(image::find_or_upload(client, text, Kind::Disk, self.host.as_ref()).await?)
            }
            None => None,
        };
        let Some(size) = self.disk_size.or(image.as_ref().map(image::disk_size)) else {
            return Ok(None);
        };
        let volumes = client.volume_list().await?.items;
        let taken: Vec<_> = volumes.into_iter().map(|volume| volume.name).collect();
        Ok(Some(VolumeCreate {
            from_image: image.map(|image| Ref::Id(image.id.0)),
            pool: self.pool.clone(),
            local: self.local,
            encrypted: self.encrypted,
            ..VolumeCreate::empty(disk_name(&self.name, &taken)?, size)
        }))
    }
}

/// `VM-disk0`, or the next free number: a volume left by an earlier VM is never reused.
fn disk_name(vm: &Name, taken: &[Name]) -> Result<Name, Failure> {
    let mut names = (0..=taken.len()).filter_map(|number| {
        let suffix = format!("-disk{number}");
        let stem: String = vm
            .as_str()
            .chars()
            .take(NAME_LEN_MAX - suffix.len())
            .collect();
        (stem + &suffix).parse().ok()
    });
    names.find(|name| !taken.contains(name)).ok_or_else(|| {
        Failure::Usage(format!(
            "cannot derive a volume name from `{vm}`; create a volume and use --disk"
        ))
    })
}

/// Creates the VM first, so that its placement rules choose the host of the disk; if that host
/// is full, the VM follows its disk to another one. If the disk cannot be added, both are removed
/// again and the command can be repeated.
async fn create_with_disk(
    client: &Client,
    mut request: VmCreate,
    mut disk: VolumeCreate,
) -> Result<Vm, Failure> {
    let boot = request.boot.clone();
    if let BootSpec::Firmware { order, .. } = &mut request.boot {
        // The order may name the disk that does not exist yet.
        order.clear();
    }
    // The protection comes last, so that an incomplete VM can be removed.
    let is_protected = std::mem::take(&mut request.deletion_protection);
    let vm = client.vm_create(&request).await?;
    disk.host = Some(Ref::Id(vm.host.0));
    disk.for_vm = Some(Ref::Id(vm.id.0));
    let mut volume = None;
    let attach = async {
        let mut accepted = client.volume_create(&disk).await;
        let is_full = matches!(&accepted, Err(error) if error.code() == Some(ErrorCode::Exhausted));
        let follows_disk = is_full && request.host.is_none() && disk.pool.is_none();
        if follows_disk {
            disk.host = None;
            accepted = client.volume_create(&disk).await;
        }
        let accepted = accepted?;
        volume = Some(accepted.object.id);
        if follows_disk {
            let host = Some(Ref::Id(accepted.object.host.0));
            let moved = client
                .vm_move(
                    vm.id,
                    &VmMove {
                        host,
                        pool: None,
                        drop_snapshots: false,
                    },
                )
                .await?;
            if let Some(task) = moved.migration_task {
                client.task_wait(task, CLEAN_UP_WITHIN).await?;
            }
        }
        let doing = format!("creating volume {}", disk.name);
        waiting::task(client, accepted.task, COPY_WITHIN, &doing).await?;
        let mut disks = request.disks;
        disks.insert(0, device_syntax::disk(&accepted.object.id.to_string())?);
        let mut update = VmUpdate::default();
        (update.boot, update.disks) = (Some(boot), Some(disks));
        update.deletion_protection = is_protected.then_some(true);
        Ok::<_, Failure>(client.vm_update(vm.id, &update).await?)
    };
    let attached = attach.await;
    if attached.is_err() {
        let clean_up = async {
            let removal = client.discard(&endpoints::vm_delete, vm.id).await?;
            client.task_wait(removal.task, CLEAN_UP_WITHIN).await?;
            if let Some(volume) = volume {
                let removal = client.discard(&endpoints::volume_delete, volume).await?;
                client.task_wait(removal.task, CLEAN_UP_WITHIN).await?;
            }
            Ok::<_, Failure>(())
        };
        if let Err(error) = clean_up.await {
            note(&format!(
                "warning: could not remove the incomplete VM {} or its volume {}: {error}",
                vm.name, disk.name
            ));
        }
    }
    attached
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_boot_disk_gets_a_free_name_that_fits() {
        let name = |text: &str| text.parse::<Name>().unwrap();
        assert_eq!(
            disk_name(&name("Web 01"), &[name("web 01-disk0")])
                .unwrap()
                .as_str(),
            "Web 01-disk1"
        );
        let long = disk_name(&name(&"ü".repeat(NAME_LEN_MAX)), &[]).unwrap();
        assert!(long.as_str().ends_with("ü-disk0"));
    }
}
