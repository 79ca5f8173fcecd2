//! `lqx project`.

use api::client::Client;
use api::costs::PlannedRequest;
use api::names::{Name, Ref};
use api::projects::{ObjectKind, ObjectRef, Project, ProjectMove, ProjectSpec, Quota, SharingSet};
use api::units::Mib;
use clap::{Args, Subcommand, ValueEnum};
use serde_json::json;

use crate::failure::Failure;
use crate::output::{Details, Output};
use crate::size;

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// List projects with their usage and quotas
    List,
    /// Show a project
    Show {
        /// Project name or ID
        name: Ref,
    },
    /// Create a project
    #[command(after_help = "Example:
  lqx project create shop --vcpus 32 --memory 128G --storage 2T")]
    Create {
        /// Name of the new project
        name: Name,
        #[command(flatten)]
        settings: Settings,
    },
    /// Change a project's name, description or quota
    Set {
        /// Project name or ID
        name: Ref,
        /// New name
        #[arg(long = "name", value_name = "NAME")]
        new_name: Option<Name>,
        #[command(flatten)]
        settings: Settings,
    },
    /// Set whether a project's new volumes must be encrypted
    Encryption {
        /// Project name or ID
        name: Ref,
        /// New policy
        policy: super::encryption::Policy,
    },
    /// Move objects into a project, all or none
    ///
    /// Names are resolved in --project. A VM takes its volumes and backups along. Its networks, images and
    /// security groups must move with it or be shared.
    #[command(after_help = "Example:
  lqx project move shop --vm web --vm db --network app")]
    #[command(override_usage = "lqx project move [OPTIONS] <TO>")]
    Move {
        /// Destination project
        to: Ref,
        #[command(flatten)]
        objects: Objects,
    },
    /// Let every project see and use an image, template or network
    Share(Shared),
    /// Stop sharing an image, template or network
    Unshare(Shared),
    /// Delete an empty project, and purge its trash
    Delete {
        /// Project name or ID
        name: Ref,
        #[command(flatten)]
        confirm: super::dry_run::Confirm,
    },
}

#[derive(Debug, Args)]
pub(super) struct Settings {
    /// Free text
    #[arg(long, value_name = "TEXT")]
    description: Option<String>,
    /// Quota on the vCPUs of all VMs, or `unlimited`
    #[arg(long, value_name = "COUNT", value_parser = count_limit)]
    vcpus: Option<Limit>,
    /// Quota on the memory of all VMs, or `unlimited`
    #[arg(long, value_name = "SIZE", value_parser = size_limit)]
    memory: Option<Limit>,
    /// Quota on the size of all volumes and images, or `unlimited`
    #[arg(long, value_name = "SIZE", value_parser = size_limit)]
    storage: Option<Limit>,
    /// Quota on floating IPs; with `unlimited`, only cluster administrators can allocate them
    #[arg(long, value_name = "COUNT", value_parser = count_limit)]
    floating_ips: Option<Limit>,
}

#[derive(Debug, Args)]
#[group(required = true)]
pub(super) struct Objects {
    /// VM to move; repeatable, like the other options
    #[arg(long)]
    vm: Vec<Ref>,
    /// Volume to move
    #[arg(long)]
    volume: Vec<Ref>,
    /// Image to move
    #[arg(long)]
    image: Vec<Ref>,
    /// Template to move
    #[arg(long)]
    template: Vec<Ref>,
    /// Network to move
    #[arg(long)]
    network: Vec<Ref>,
    /// Security group to move
    #[arg(long, value_name = "GROUP")]
    security_group: Vec<Ref>,
    /// Router to move, with its floating IPs
    #[arg(long)]
    router: Vec<Ref>,
    /// Backup of a deleted VM to move
    #[arg(long)]
    backup: Vec<Ref>,
}

#[derive(Debug, Args)]
pub(super) struct Shared {
    /// Type of the object
    kind: SharedKind,
    /// Name or ID of the object
    object: Ref,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum SharedKind {
    Image,
    Template,
    Network,
}

/// `None` is unlimited.
#[derive(Debug, Clone, Copy)]
struct Limit(Option<u64>);

const UNLIMITED: &str = "unlimited";

fn count_limit(text: &str) -> Result<Limit, String> {
    let count = (text != UNLIMITED).then(|| text.parse()).transpose();
    count
        .map(Limit)
        .map_err(|_| format!("expected a whole number or `{UNLIMITED}`"))
}

fn size_limit(text: &str) -> Result<Limit, String> {
    let size = (text != UNLIMITED).then(|| size::parse(text)).transpose()?;
    Ok(Limit(size.map(|size| size.0)))
}

impl Settings {
    fn spec(self, name: Name, description: String, old: Quota) -> ProjectSpec {
        let count = |new: Option<Limit>, old| new.map_or(old, |limit| limit.0);
        let size = |new: Option<Limit>, old| new.map_or(old, |limit| limit.0.map(Mib));
        ProjectSpec {
            name,
            description: self.description.unwrap_or(description),
            quota: Quota {
                vcpus: count(self.vcpus, old.vcpus),
                memory_mib: size(self.memory, old.memory_mib),
                storage_mib: size(self.storage, old.storage_mib),
                floating_ips: count(self.floating_ips, old.floating_ips),
            },
            revision: None,
        }
    }
}

impl Objects {
    fn request(self) -> ProjectMove {
        let lists = [
            (ObjectKind::Vm, self.vm),
            (ObjectKind::Volume, self.volume),
            (ObjectKind::Image, self.image),
            (ObjectKind::Template, self.template),
            (ObjectKind::Network, self.network),
            (ObjectKind::SecurityGroup, self.security_group),
            (ObjectKind::Router, self.router),
            (ObjectKind::Backup, self.backup),
        ];
        let objects = lists.into_iter().flat_map(|(kind, list)| {
            (list.into_iter()).map(move |object| ObjectRef { kind, object })
        });
        ProjectMove {
            objects: objects.collect(),
        }
    }
}

pub(super) async fn run(client: &Client, command: Command, output: Output) -> Result<(), Failure> {
    match command {
        Command::List => {
            let projects = client.project_list().await?.items;
            let headers = ["name", "vms", "vcpus", "memory", "storage", "floating ips"];
            output.list(&projects, &headers, |project| {
                let name = std::iter::once(project.name.to_string());
                name.chain(usage(project)).collect()
            })
        }
        Command::Show { name } => {
            let project = client.project_get(&name).await?;
            let mut details = Details::of(&project.name, project.id);
            details.add("Description", &project.description);
            let labels = ["VMs", "vCPUs", "Memory", "Storage", "Floating IPs"];
            for (label, value) in labels.into_iter().zip(usage(&project)) {
                details.add(label, value);
            }
            let trash = Some(Mib(project.usage.trash_mib)).filter(|it| it.0 > 0);
            details.each("Trash", trash.map(size::mib)).each(
                "Encryption",
                project.encryption_required.then_some("required"),
            );
            output.object(&project, details)
        }
        Command::Create { name, settings } => {
            let spec = settings.spec(name, String::new(), Quota::default());
            let project = client.project_create(&spec).await?;
            output.object(&project, format!("project {} created", project.name))
        }
        Command::Set {
            name,
            new_name,
            settings,
        } => {
            let old = client.project_get(&name).await?;
            let spec = settings.spec(new_name.unwrap_or(old.name), old.description, old.quota);
            let project = client.project_update(old.id, &spec).await?;
            output.object(&project, format!("project {} updated", project.name))
        }
        Command::Encryption { name, policy } => {
            client
                .project_encryption_set(&name, &policy.request())
                .await?;
            policy.print(&format!("project {name}"), output)
        }
        Command::Move { to, objects } => {
            let project = client.project_move(&to, &objects.request()).await?;
            output.object(&project, format!("moved to project {}", project.name))
        }
        Command::Share(object) => share(client, object, true, output).await,
        Command::Unshare(object) => share(client, object, false, output).await,
        Command::Delete { name, confirm } => {
            let planned = PlannedRequest::new("project_delete", &[("project", &name)]);
            if !confirm.removal(client, planned, output).await? {
                return Ok(());
            }
            client.project_delete(&name).await?;
            let text = format!("project {name} deleted");
            output.object(&json!({ "project": name }), text)
        }
    }
}

async fn share(
    client: &Client,
    Shared { kind, object }: Shared,
    shared: bool,
    output: Output,
) -> Result<(), Failure> {
    let request = SharingSet { shared };
    match kind {
        SharedKind::Image => client.image_sharing_set(&object, &request).await?,
        SharedKind::Template => client.template_sharing_set(&object, &request).await?,
        SharedKind::Network => client.network_sharing_set(&object, &request).await?,
    }
    let state = if shared { "now" } else { "no longer" };
    output.object(&request, format!("{object} is {state} shared"))
}

/// The number of VMs, then each resource as `USED` or `USED of QUOTA`.
fn usage(Project { usage, quota, .. }: &Project) -> [String; 5] {
    let of = |used: String, limit: Option<String>| match limit {
        Some(limit) => format!("{used} of {limit}"),
        None => used,
    };
    let count =
        |used: u64, limit: Option<u64>| of(used.to_string(), limit.map(|it| it.to_string()));
    let size = |used, limit: Option<Mib>| of(size::mib(Mib(used)), limit.map(size::mib));
    [
        usage.vms.to_string(),
        count(usage.vcpus, quota.vcpus),
        size(usage.memory_mib, quota.memory_mib),
        size(usage.storage_mib, quota.storage_mib),
        count(usage.floating_ips, quota.floating_ips),
    ]
}
