//! `lqx template`, and `lqx vm create --template`.

use api::client::Client;
use api::endpoints;
use api::names::{Name, Ref};
use api::projects::ObjectKind;
use api::templates::{Template, TemplateCreate, TemplateDeploy, TemplateUpdate};
use api::units::Mib;
use api::vms::{BootSpec, NicSpec};
use clap::{ArgGroup, Args, Subcommand};

use super::create::disk_size;
use super::device_syntax::{self, NIC_HELP};
use super::settings::{Current, Settings};
use crate::args::Wait;
use crate::commands::deletion::{Deletion, Request};
use crate::commands::image;
use crate::failure::Failure;
use crate::names::{Kind, Names};
use crate::output::{Details, Output, cause, joined, note, time, word};
use crate::{size, waiting};

const EXAMPLES: &str = "Examples:
  lqx template create debian --image debian.qcow2 --disk-size 20G --memory 2G --network lan
  lqx template create golden --from-vm web
  lqx vm create web --template debian --ssh-key id_ed25519.pub --count 10 --start";

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// List templates
    List,
    /// Show a template
    Show {
        /// Template name or ID
        template: Ref,
    },
    /// Create a template from a disk image, or from a copy of a VM
    Create(Box<CreateTemplate>),
    /// Rename a template
    Rename {
        /// Template name or ID
        template: Ref,
        /// New name
        name: Name,
    },
    /// Move a template to the trash; the VMs that were deployed from it are not affected
    Delete {
        /// Template name or ID
        template: Ref,
        #[command(flatten)]
        deletion: Deletion,
    },
}

#[derive(Debug, Args)]
#[command(
    after_help = format!("{NIC_HELP}\n\n{EXAMPLES}"),
    group = ArgGroup::new("source").required(true)
)]
pub(crate) struct CreateTemplate {
    /// Name of the new template
    name: Name,
    /// Copy the settings and disks of this VM, which is kept and may be running
    #[arg(long, value_name = "VM", group = "source")]
    from_vm: Option<Ref>,
    /// Use a disk image, by default with 1 vCPU and 1G of memory: a name, or a file to upload
    #[arg(long, group = "source")]
    image: Option<String>,
    /// Size of the first disk of deployed VMs [default: the size of the source]
    #[arg(long, value_name = "SIZE", value_parser = disk_size)]
    disk_size: Option<Mib>,
    /// Network adapter, replacing those of the source VM (repeatable; syntax below)
    #[arg(long = "network", value_name = "NIC")]
    networks: Vec<String>,
    /// Boot this kernel image directly, without firmware
    #[arg(long, value_name = "IMAGE")]
    kernel: Option<Ref>,
    /// Initramfs image for --kernel
    #[arg(long, value_name = "IMAGE", requires = "kernel")]
    initrd: Option<Ref>,
    /// Command line for --kernel
    #[arg(
        long,
        value_name = "TEXT",
        default_value = "console=ttyS0",
        requires = "kernel"
    )]
    cmdline: String,
    #[command(flatten)]
    wait: Wait,
    #[command(flatten)]
    settings: Settings,
}

pub(crate) async fn run(client: &Client, command: Command, output: Output) -> Result<(), Failure> {
    match command {
        Command::List => {
            let templates = client.template_list().await?.items;
            let names = Names::load(client, output, &[Kind::Project]).await?;
            let headers = [
                "name", "state", "vcpus", "memory", "disks", "vms", "message",
            ];
            output.list(&templates, &headers, |template| {
                vec![
                    names.qualified(template.project, &template.name),
                    word(&template.phase),
                    template.vcpus.to_string(),
                    size::mib(template.memory),
                    joined(template.disks.iter().map(|disk| size::mib(disk.size))),
                    template.vms.to_string(),
                    cause(&template.condition),
                ]
            })
        }
        Command::Show { template } => {
            let template = client.template_get(&template).await?;
            let names = Names::load(client, output, &[Kind::Image, Kind::Network]).await?;
            output.object(&template, details(&template, &names))
        }
        Command::Create(options) => create(client, *options, output).await,
        Command::Rename { template, name } => {
            let update = TemplateUpdate {
                name: Some(name),
                revision: None,
            };
            let renamed = client.template_update(&template, &update).await?;
            output.object(
                &renamed,
                format!("template {template} renamed to {}", renamed.name),
            )
        }
        Command::Delete { template, deletion } => {
            let request =
                Request::new(&endpoints::template_delete, ObjectKind::Template, &template);
            let Some(deletion) = deletion.confirm(client, request, output).await? else {
                return Ok(());
            };
            let template = client.template_get(&template).await?;
            deletion.send().await?;
            // The reply has no body. The template is deleted, so a failed lookup is not an error.
            let id = template.id.0;
            if !deletion.has_trash {
                deletion.note_outcome(id, None);
            } else if let Ok(trash) = client.trash_list().await {
                let entry = trash.items.iter().find(|it| it.id == id);
                deletion.note_outcome(id, entry.map(|it| it.expires_at));
            }
            output.object(&template, format!("template {} deleted", template.name))
        }
    }
}

fn details(template: &Template, names: &Names) -> Details {
    let mut details = Details::of(&template.name, template.id);
    details
        .add("State", word(&template.phase))
        .conditions(&template.condition)
        .add("Notes", &template.notes)
        .add("OS type", template.os.as_str())
        .add("vCPUs", template.vcpus)
        .add("Memory", size::mib(template.memory));
    for (number, disk) in template.disks.iter().enumerate() {
        let parts = [names.of(disk.image.0), size::mib(disk.size)];
        details.joined(&format!("Disk {number}"), parts);
    }
    for (number, network) in template.networks.iter().enumerate() {
        details.add(&format!("NIC {number}"), names.of_ref(network));
    }
    details
        .add("Deployed VMs", template.vms)
        .add("Created", time(template.created_at));
    details
}

/// The NICs that replace those of the source, if any were given.
pub(super) fn nics(texts: &[String]) -> Result<Option<Vec<NicSpec>>, Failure> {
    let nics = texts.iter().map(|text| device_syntax::nic(text));
    (!texts.is_empty()).then(|| nics.collect()).transpose()
}

async fn create(client: &Client, options: CreateTemplate, output: Output) -> Result<(), Failure> {
    let mut settings = options.settings.over(Current::default())?;
    settings.nics = nics(&options.networks)?;
    settings.boot = options.kernel.map(|kernel| BootSpec::Kernel {
        kernel,
        initrd: options.initrd,
        cmdline: options.cmdline,
    });
    let image = match &options.image {
        Some(text) => Some(image::find_or_upload(client, text, image::Kind::Disk, None).await?),
        None => None,
    };
    let request = TemplateCreate {
        name: options.name,
        vm: options.from_vm,
        image: image.map(|image| Ref::Id(image.id.0)),
        disk_size: options.disk_size,
        settings,
    };
    let accepted = client.template_create(&request).await?;
    let what = format!("template {}", request.name);
    let text = waiting::created(client, accepted.task, &options.wait, &what).await?;
    output.object(&client.template_get(accepted.object.id).await?, text)
}

/// Deploys VMs, waits for their disks, and starts the VMs if `start` is set.
pub(super) async fn deploy(
    client: &Client,
    template: &Ref,
    request: &TemplateDeploy,
    start: bool,
    wait: &Wait,
    output: Output,
) -> Result<(), Failure> {
    let deployed = client.template_deploy(template, request).await?.vms;
    let what = match &deployed[..] {
        [first, .., last] => format!("VMs {} to {}", first.vm.name, last.vm.name),
        [only] => format!("VM {}", only.vm.name),
        [] => "no VMs".to_owned(),
    };
    for warning in deployed.iter().take(1).flat_map(|new| &new.warnings) {
        note(&format!("warning: {warning}"));
    }
    let finish = async {
        let (mut vms, mut starts) = (Vec::new(), Vec::new());
        for new in &deployed {
            let doing = format!("creating the disks of VM {}", new.vm.name);
            for task in new.tasks.iter().filter(|_| start || !wait.no_wait) {
                waiting::task(client, *task, wait.timeout, &doing).await?;
            }
            if start {
                starts.push((client.vm_start(new.vm.id).await?.task, &new.vm.name));
            }
        }
        for (task, name) in starts {
            waiting::finish(client, task, wait, &format!("starting VM {name}")).await?;
        }
        for new in &deployed {
            vms.push(client.vm_get(new.vm.id).await?);
        }
        Ok::<_, Failure>(vms)
    };
    let state = if start { "started" } else { "ready" };
    let vms = finish
        .await
        .inspect_err(|_| note(&format!("{what} created, but not all {state}")))?;
    let text = match start {
        true => wait.outcome(
            &format!("{what} created and starting"),
            format!("{what} created and started"),
        ),
        false => wait.outcome(&format!("creating {what}"), format!("{what} created")),
    };
    match (request.count, &vms[..]) {
        (None, [vm]) => output.object(vm, text),
        _ => output.object(&vms, text),
    }
}
