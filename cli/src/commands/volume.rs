//! `lqx volume`.

use api::FaultCode;
use api::client::Client;
use api::costs::PlannedRequest;
use api::endpoints;
use api::folders::VolumeKind;
use api::names::{Name, Ref};
use api::projects::ObjectKind;
use api::units::Mib;
use api::volumes::{Cloning, Volume, VolumeCreate, VolumeMove, VolumePhase, VolumeUpdate};
use clap::{ArgGroup, Args, Subcommand};

use super::deletion::{Deletion, Request};
use super::dry_run;
use super::image;
use crate::args::Wait;
use crate::failure::Failure;
use crate::names::{Kind, Names};
use crate::output::{Details, Output, cause, joined, time, word, yes_no};
use crate::waiting::{created, deleted, finish};
use crate::{progress, size};

/// The objects that a volume refers to.
fn related(volume: &Volume) -> Vec<(Kind, uuid::Uuid)> {
    let mut all = vec![
        (Kind::Project, volume.project.0),
        (Kind::Host, volume.host.0),
    ];
    all.extend(volume.pool.map(|it| (Kind::Pool, it.0)));
    let vms = volume
        .attached_to
        .into_iter()
        .chain(volume.created_for)
        .chain(volume.retained_by);
    all.extend(vms.map(|it| (Kind::Vm, it.0)));
    all.extend(volume.from_image.map(|it| (Kind::Image, it.0)));
    all
}

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// List volumes
    List,
    /// Show a volume
    Show {
        /// Volume name or ID
        volume: Ref,
    },
    /// Create an empty volume, or a volume from a disk image
    Create(Create),
    /// Rename a volume, even while it is in use
    Rename {
        /// Volume name or ID
        volume: Ref,
        /// New name
        name: Name,
    },
    /// Use an incomplete or possibly outdated volume as it is
    ///
    /// Read the volume's condition first. Blocks that were never copied read as zeroes.
    Accept {
        /// Volume name or ID
        volume: Ref,
    },
    /// Enlarge a volume, even while it is in use
    ///
    /// The file system of a shared folder grows automatically. On a disk, extend the partitions and
    /// file systems from within the guest. A guest sees the new size of a SATA disk only after its
    /// VM restarts. Volumes cannot shrink.
    #[command(visible_alias = "grow")]
    Resize {
        /// Volume name or ID
        volume: Ref,
        /// New total size, such as 40G
        #[arg(long, value_parser = size::parse)]
        size: Mib,
        #[command(flatten)]
        wait: Wait,
    },
    /// Move a volume to another pool, or change its encryption, even while it is in use
    ///
    /// Without --pool or --local, the volume is rewritten in its current pool. Snapshots cannot
    /// change their encryption.
    Move(Move),
    /// Export a volume as a qcow2 or raw image
    ///
    /// A VM that writes to the volume must be stopped; starting it makes the export fail. The file
    /// appears only when it is complete.
    Export(super::export::ExportVolume),
    /// Move a detached volume to the trash
    Delete {
        /// Volume name or ID
        volume: Ref,
        #[command(flatten)]
        deletion: Deletion,
        #[command(flatten)]
        wait: Wait,
    },
}

#[derive(Debug, Args)]
#[command(after_help = "Examples:
  lqx volume create data --size 100G --pool shared
  lqx volume create root --from-image debian.qcow2 --size 20G")]
pub(super) struct Create {
    /// Name of the new volume
    name: Name,
    /// Size, such as 512M or 1.5T [default: the size of the image]
    #[arg(long, value_parser = size::parse, required_unless_present = "from")]
    size: Option<Mib>,
    /// Copy the contents of this disk image
    #[arg(long = "from-image", aliases = ["from", "image"], value_name = "IMAGE")]
    from: Option<Ref>,
    /// Create a linked clone that stores only changes; the image then cannot be deleted
    #[arg(long, requires = "from")]
    linked: bool,
    /// Create a shared folder that VMs on the same host mount with virtiofs
    #[arg(long, conflicts_with_all = ["from", "pool"])]
    folder: bool,
    /// Encrypt the volume, even if its pool and project do not require that
    #[arg(long, conflicts_with = "folder")]
    encrypted: bool,
    /// Pool to store the volume in [default: the only shared pool, or local storage without one]
    #[arg(long)]
    pool: Option<Ref>,
    /// Use the host's local storage, which has no HA
    #[arg(long, conflicts_with = "pool")]
    local: bool,
    /// Host to create the volume on [default: automatic placement]
    #[arg(long)]
    host: Option<Ref>,
    #[command(flatten)]
    wait: Wait,
}

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("change").required(true).multiple(true)
    .args(["pool", "local", "cancel", "encrypt", "decrypt", "rekey"]))]
#[command(override_usage = "lqx volume move <OPTIONS> <VOLUME>")]
pub(super) struct Move {
    /// Volume name or ID
    volume: Ref,
    /// Pool to move the volume to
    #[arg(long, group = "destination")]
    pool: Option<Ref>,
    /// Move the volume to the local storage of its VM's host
    #[arg(long, group = "destination")]
    local: bool,
    /// Cancel the move in progress
    #[arg(long, group = "destination")]
    cancel: bool,
    /// Encrypt the volume
    #[arg(long, group = "key", conflicts_with = "cancel")]
    encrypt: bool,
    /// Decrypt the volume
    #[arg(long, group = "key", conflicts_with = "cancel")]
    decrypt: bool,
    /// Rewrite an encrypted volume with a new key
    #[arg(long, group = "key", conflicts_with = "cancel")]
    rekey: bool,
    /// Delete the VM snapshots that cannot move with the volume, once it has moved
    #[arg(long, conflicts_with = "cancel")]
    drop_snapshots: bool,
    /// Only check the move; exit with status 1 if it would be refused
    #[arg(long, conflicts_with = "cancel")]
    dry_run: bool,
    #[command(flatten)]
    wait: Wait,
}

pub(super) async fn run(client: &Client, command: Command, output: Output) -> Result<(), Failure> {
    match command {
        Command::List => {
            let volumes = client.volume_list().await?.items;
            let names = Names::lookup(client, output, volumes.iter().flat_map(related)).await?;
            let headers = [
                "name",
                "state",
                "size",
                "used",
                "kind",
                "encrypted",
                "location",
                "vm",
                "linked to",
                "message",
            ];
            output.list(&volumes, &headers, |volume| {
                let base = volume
                    .from_image
                    .filter(|_| volume.cloning == Cloning::Linked && !volume.flattened);
                vec![
                    names.qualified(volume.project, &volume.name),
                    word(&volume.phase),
                    size::mib(volume.size),
                    volume.used_bytes.map(size::bytes).unwrap_or_default(),
                    word(&volume.kind),
                    yes_no(volume.encrypted).to_owned(),
                    location(volume, &names),
                    volume
                        .attached_to
                        .map(|vm| names.of(vm.0))
                        .unwrap_or_default(),
                    base.map(|image| names.of(image.0)).unwrap_or_default(),
                    message(volume),
                ]
            })
        }
        Command::Show { volume } => {
            let volume = client.volume_get(&volume).await?;
            let names = Names::lookup(client, output, related(&volume)).await?;
            output.object(&volume, details(&volume, &names))
        }
        Command::Create(options) => create(client, options, output).await,
        Command::Rename { volume, name } => {
            let request = VolumeUpdate {
                name: Some(name),
                ..VolumeUpdate::default()
            };
            let renamed = client.volume_update(&volume, &request).await?.object;
            output.object(
                &renamed,
                format!("volume {volume} renamed to {}", renamed.name),
            )
        }
        Command::Accept { volume } => {
            let before = client.volume_get(&volume).await?;
            let outcome = match before.phase {
                VolumePhase::Ready if before.copy.is_none() => {
                    "is already ready; nothing to accept"
                }
                _ => "accepted",
            };
            let request = VolumeUpdate {
                accept_incomplete: true,
                ..VolumeUpdate::default()
            };
            let accepted = client.volume_update(&volume, &request).await?.object;
            output.object(&accepted, format!("volume {volume} {outcome}"))
        }
        Command::Resize { volume, size, wait } => {
            let request = VolumeUpdate {
                revision: None,
                size,
                name: None,
                accept_incomplete: false,
            };
            let accepted = client.volume_update(&volume, &request).await?;
            let name = &accepted.object.name;
            let doing = format!("resizing volume {name}");
            finish(client, accepted.task, &wait, &doing).await?;
            let done = format!("volume {name} resized to {}", size::mib(size));
            let mut outcome = wait.outcome(&doing, done);
            if accepted.object.resize_needs_restart {
                outcome +=
                    "; it is a SATA disk, so restart the VM for the guest to see the new size";
            }
            output.object(&accepted.object, outcome)
        }
        Command::Move(options) => move_volume(client, options, output).await,
        Command::Export(options) => super::export::volume(client, options, output).await,
        Command::Delete {
            volume,
            deletion,
            wait,
        } => {
            let request = Request::new(&endpoints::volume_delete, ObjectKind::Volume, &volume);
            let Some(deletion) = deletion.confirm(client, request, output).await? else {
                return Ok(());
            };
            let removal = deletion.send().await?;
            deletion.note_outcome(removal.id, removal.restorable_until);
            let what = format!("volume {volume}");
            output.object(&removal, deleted(client, removal.task, &wait, &what).await?)
        }
    }
}

async fn create(client: &Client, options: Create, output: Output) -> Result<(), Failure> {
    let size = match (options.size, &options.from) {
        (Some(size), _) => size,
        (None, Some(from)) => image::disk_size(&client.image_get(from).await?),
        (None, None) => return Err(Failure::Usage("specify --size".to_owned())),
    };
    let what = format!("volume {}", options.name);
    let request = VolumeCreate {
        from_image: options.from,
        cloning: match options.linked {
            true => Cloning::Linked,
            false => Cloning::Full,
        },
        host: options.host,
        pool: options.pool,
        local: options.local,
        kind: match options.folder {
            true => VolumeKind::Folder,
            false => VolumeKind::Disk,
        },
        encrypted: options.encrypted,
        ..VolumeCreate::empty(options.name, size)
    };
    let accepted = client.volume_create(&request).await?;
    let text = created(client, accepted.task, &options.wait, &what).await?;
    output.object(&accepted.object, text)
}

async fn move_volume(client: &Client, options: Move, output: Output) -> Result<(), Failure> {
    if options.cancel {
        let task = client.volume_get(&options.volume).await?.move_task;
        let volume = client.volume_move_cancel(&options.volume).await?;
        if let Some(task) = task {
            // The task fails as cancelled once the second copy is removed.
            match crate::waiting::finish(client, task, &options.wait, "cancelling the move").await {
                Err(Failure::Client(api::client::ClientError::TaskFailed(_))) => {}
                result => result?,
            }
        }
        return output.object(&volume, format!("move of volume {} cancelled", volume.name));
    }
    let (pool, to) = match options.pool {
        Some(pool) => (Some(pool.clone()), format!("pool {pool}")),
        None if options.local => (None, "local storage".to_owned()),
        None => current_pool(client, &options.volume, output).await?,
    };
    let request = VolumeMove {
        pool,
        drop_snapshots: options.drop_snapshots,
        encrypted: (options.encrypt || options.decrypt).then_some(options.encrypt),
        rekey: options.rekey,
    };
    let (action, doing, done, preposition) = match request.encrypted {
        Some(true) => ("be encrypted", "encrypting", "encrypted", "in"),
        Some(false) => ("be decrypted", "decrypting", "decrypted", "in"),
        None if request.rekey => ("be rekeyed", "rekeying", "rekeyed", "in"),
        None => ("move", "moving", "moved", "to"),
    };
    let place = format!("{preposition} {to}");
    if options.dry_run {
        let action = format!("{action} {place}");
        return preview_move(client, &options.volume, &request, &action, output).await;
    }
    let accepted = client.volume_move(&options.volume, &request).await?;
    let doing = format!("{doing} volume {} {place}", accepted.object.name);
    finish(client, accepted.task, &options.wait, &doing).await?;
    let volume = client.volume_get(&accepted.object.id).await?;
    let mut done = format!("volume {} {done} {place}", volume.name);
    if let Some(vm) = volume.attached_to
        && let Some(condition) = client.vm_get(vm).await?.condition
        && condition.code == FaultCode::FirmwareStateNotMoved
    {
        done = format!("{done}, but {}: {}", condition.cause, condition.next);
    }
    output.object(&volume, options.wait.outcome(&doing, done))
}

/// The destination that keeps a volume where it is, and its description.
async fn current_pool(
    client: &Client,
    volume: &Ref,
    output: Output,
) -> Result<(Option<Ref>, String), Failure> {
    let Some(pool) = client.volume_get(volume).await?.pool else {
        return Ok((None, "local storage".to_owned()));
    };
    let names = Names::lookup(client, output, [(Kind::Pool, pool.0)]).await?;
    Ok((Some(Ref::Id(pool.0)), format!("pool {}", names.of(pool.0))))
}

async fn preview_move(
    client: &Client,
    volume: &Ref,
    request: &VolumeMove,
    action: &str,
    output: Output,
) -> Result<(), Failure> {
    let preview = client.volume_move_preview(volume, request).await?;
    let snapshots = joined(&preview.snapshots_to_drop);
    let mut text = format!("volume {volume} can {action}");
    if preview.becomes_full_copy {
        text += " as a full copy";
    }
    if !snapshots.is_empty() {
        text += &format!(" without these snapshots: {snapshots}");
    }
    output.object(&preview, text)?;
    let planned = PlannedRequest::new("volume_move", &[("volume", volume)]);
    match snapshots.is_empty() || request.drop_snapshots {
        true => dry_run::after_preview(client, dry_run::with_body(planned, request)).await,
        false => Err(Failure::Ended(format!(
            "the move needs --drop-snapshots, which deletes: {snapshots}"
        ))),
    }
}

fn message(volume: &Volume) -> String {
    match (progress::of_volume(volume), &volume.condition) {
        (Some(copy), Some(condition)) => format!("{copy}: {}", condition.cause),
        (copy, condition) => copy.unwrap_or_else(|| cause(condition)),
    }
}

fn location(volume: &Volume, names: &Names) -> String {
    match volume.pool {
        Some(pool) => format!("pool {}", names.of(pool.0)),
        None => format!("local on {}", names.of(volume.host.0)),
    }
}

fn details(volume: &Volume, names: &Names) -> Details {
    let origin = match volume.cloning {
        Cloning::Linked if !volume.flattened => "Linked to",
        Cloning::Full | Cloning::Linked => "Copied from",
    };
    let mut details = Details::of(&volume.name, volume.id);
    details
        .add("State", word(&volume.phase))
        .add("Kind", word(&volume.kind))
        .add("Size", size::mib(volume.size))
        .each("Used", volume.used_bytes.map(size::bytes))
        .each("Content", progress::of_volume(volume))
        .each("Growing to", volume.growing_to.map(size::mib))
        .add("Location", location(volume, names))
        .each("Stored as", volume.stored_as)
        .add("Encrypted", yes_no(volume.encrypted))
        .each("Move task", volume.move_task.map(|task| task.to_string()))
        .each("VM", volume.attached_to.map(|vm| names.of(vm.0)))
        .each(
            "In snapshots of",
            volume.retained_by.map(|vm| names.of(vm.0)),
        )
        .each("Created for", volume.created_for.map(|vm| names.of(vm.0)))
        .each(origin, volume.from_image.map(|image| names.of(image.0)))
        .add("Created", time(volume.created_at))
        .conditions(&volume.condition);
    details
}
