//! `lqx image`, and the uploads that `lqx vm create` and `lqx vm import` start.

mod detect;
mod pull;
mod resume;
mod source;

use std::path::{Path, PathBuf};

use api::ErrorCode;
use api::appliances::Appliance;
use api::appliances::vmware::check_folder;
use api::client::Client;
use api::endpoints;
use api::images::{Image, ImageCreate, ImageFormat, ImageKind, ImagePhase, ImageUpdate};
use api::names::{Name, Ref};
use api::projects::ObjectKind;
use api::units::Mib;
use clap::{Args, Subcommand};
use serde_json::json;
use sha2::{Digest, Sha256};
use tokio::io::AsyncReadExt;

use self::source::Source;
use super::deletion::{Deletion, Request};
use crate::args::{Wait, choices};
use crate::failure::Failure;
use crate::names::{self, Names};
use crate::output::{Details, Output, cause, note, time, word};
use crate::waiting::{bytes_bar, deleted};
use crate::{download, size};

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// List images
    List,
    /// Show an image
    Show {
        /// Image name or ID
        image: Ref,
    },
    /// Upload a file; the host verifies its size and SHA-256 checksum
    ///
    /// An interrupted upload resumes, also when you repeat the command within 24 hours.
    #[command(aliases = ["create", "add"])]
    Upload(Upload),
    /// Have a host download an image from a URL (administrators only)
    Pull(pull::Pull),
    /// Download an image to a new file
    Download {
        /// Image name or ID
        image: Ref,
        /// File to create
        file: PathBuf,
    },
    /// Rename an image
    Rename {
        /// Image name or ID
        image: Ref,
        /// New name
        name: Name,
    },
    /// Move an unused image to the trash
    Delete {
        /// Image name or ID
        image: Ref,
        #[command(flatten)]
        deletion: Deletion,
        #[command(flatten)]
        wait: Wait,
    },
}

#[derive(Debug, Args)]
#[command(after_help = "Examples:
  lqx image upload debian.iso
  lqx image upload noble-cloudimg.img --kind disk --format qcow2 --name ubuntu")]
pub(super) struct Upload {
    /// File to upload; an .ovf, .vmx or .vmdk file is sent with the files that it references
    file: PathBuf,
    /// Kind of image [default: from the file extension]
    #[arg(long)]
    kind: Option<Kind>,
    /// Format of a disk image [default: detected from the content]
    #[arg(long)]
    format: Option<DiskFormat>,
    /// Name of the image [default: the file name in lower case]
    #[arg(long)]
    name: Option<Name>,
    /// Host to store the image on [default: automatic placement]
    #[arg(long)]
    host: Option<Ref>,
}

choices!(Kind => ImageKind {
    /// CD or DVD image
    Iso,
    /// Disk image
    Disk,
    /// Exported VM, for `lqx vm import`
    Ova,
    /// Linux kernel (bzImage or ELF)
    Kernel,
    /// Initial RAM file system
    Initrd,
});

choices!(DiskFormat => ImageFormat {
    /// Byte-for-byte copy of a disk
    Raw,
    /// QEMU image without a backing file
    Qcow2,
    /// VMware image, with any snapshots
    Vmdk,
    /// Hyper-V image without a parent
    Vhdx,
    /// Fixed or dynamic VHD image
    Vhd,
    /// VirtualBox image without a parent
    Vdi,
    /// Detect the format on the host
    Auto,
});

pub(super) async fn run(client: &Client, command: Command, output: Output) -> Result<(), Failure> {
    match command {
        Command::List => {
            let images = client.image_list().await?.items;
            let names = Names::load(client, output, &[names::Kind::Project]).await?;
            let headers = [
                "name", "kind", "format", "state", "size", "sha256", "message",
            ];
            output.list(&images, &headers, |image| {
                vec![
                    names.qualified(image.project, &image.name),
                    word(&image.kind),
                    word(&image.format),
                    word(&image.phase),
                    size::bytes(image.size_bytes),
                    image.sha256.chars().take(12).collect(),
                    cause(&image.condition),
                ]
            })
        }
        Command::Show { image } => {
            let image = client.image_get(&image).await?;
            let names = Names::load(client, output, &[names::Kind::Host]).await?;
            output.object(&image, details(&image, &names))
        }
        Command::Upload(upload) => {
            let (request, source) = upload.inspect().await?;
            let image = resume::upload(client, &request, &source).await?;
            output.object(&image, uploaded(&image))
        }
        Command::Pull(options) => pull::run(client, options, output).await,
        Command::Download { image, file } => {
            let bytes = download::save(client.image_download(&image).await?, &file).await?;
            let text = format!(
                "image {image} saved to {} ({})",
                file.display(),
                size::bytes(bytes)
            );
            output.object(&json!({ "file": file, "bytes": bytes }), text)
        }
        Command::Rename { image, name } => {
            let request = ImageUpdate {
                revision: None,
                name: Some(name),
            };
            let renamed = client.image_update(&image, &request).await?;
            output.object(
                &renamed,
                format!("image {image} renamed to {}", renamed.name),
            )
        }
        Command::Delete {
            image,
            deletion,
            wait,
        } => {
            let request = Request::new(&endpoints::image_delete, ObjectKind::Image, &image);
            let Some(deletion) = deletion.confirm(client, request, output).await? else {
                return Ok(());
            };
            let removal = deletion.send().await?;
            deletion.note_outcome(removal.id, removal.restorable_until);
            let what = format!("image {image}");
            output.object(&removal, deleted(client, removal.task, &wait, &what).await?)
        }
    }
}

/// The size of the smallest volume that holds a disk image.
pub(super) fn disk_size(image: &Image) -> Mib {
    Mib(image
        .virtual_bytes
        .unwrap_or(image.size_bytes)
        .div_ceil(1 << 20))
}

/// Resolves a local file, which is uploaded unless it already was, or else an image name or ID.
/// A file on an NFS export is copied by a host.
pub(super) async fn find_or_upload(
    client: &Client,
    text: &str,
    kind: Kind,
    host: Option<&Ref>,
) -> Result<Image, Failure> {
    if text.starts_with("nfs://") {
        return pull::from_nfs(client, text, kind, host).await;
    }
    let file = Path::new(text);
    if !file.is_file() {
        if let Ok(reference) = text.parse::<Ref>()
            && let Some(image) = find(client, &reference).await?
        {
            return Ok(image);
        }
        return Err(Failure::Ended(format!(
            "`{text}` is neither an uploaded image (`lqx image list`) nor a local file"
        )));
    }
    let name = detect::name_of(file)?;
    let existing = find(client, &Ref::Name(name.clone())).await?;
    if let Some(image) = existing.filter(|image| image.phase == ImagePhase::Ready) {
        // The image's format applies, because detection can refuse a file that `--format` allowed.
        let source = source_of(file, image.kind, image.format)?;
        if sha256(&source, file, &name).await? == image.sha256 {
            return Ok(image);
        }
        return Err(Failure::Ended(format!(
            "image `{name}` already exists and differs from the file `{text}`; to use the file, \
             delete the image, or upload the file with `lqx image upload --name NAME` and give \
             that name; to use the image, give its ID, {}",
            image.id
        )));
    }
    let upload = Upload {
        file: file.to_owned(),
        // An extension that agrees with the kind also determines the format.
        kind: (detect::kind_of(file) != Some(kind)).then_some(kind),
        format: None,
        name: Some(name),
        host: host.cloned(),
    };
    let (request, source) = upload.inspect().await?;
    let image = resume::upload(client, &request, &source).await?;
    note(&uploaded(&image));
    Ok(image)
}

async fn find(client: &Client, image: &Ref) -> Result<Option<Image>, Failure> {
    match client.image_get(image).await {
        Err(error) if error.code() == Some(ErrorCode::NotFound) => Ok(None),
        other => Ok(Some(other?)),
    }
}

impl Upload {
    /// Reads the file to determine its kind, format, size and checksum.
    async fn inspect(&self) -> Result<(ImageCreate, Source), Failure> {
        let unreadable = || Failure::reading(&self.file);
        let name = self.name.clone();
        let name = name.map_or_else(|| detect::name_of(&self.file), Ok)?;
        let source = Source::file(&self.file)?;
        let mut buffer = vec![0; 1 << 20];
        let length = source.open(0).await?.read(&mut buffer).await;
        let header = &buffer[..length.map_err(unreadable())?];
        let mut footer = Vec::new();
        let mut end = source.open(source.len().saturating_sub(512)).await?;
        end.read_to_end(&mut footer).await.map_err(unreadable())?;
        let declared = self.format.map(Into::into);
        let (kind, format) = detect::classify(&self.file, (header, &footer), self.kind, declared)?;
        if declared != Some(ImageFormat::Raw) {
            check_folder(&self.file).map_err(|error| Failure::Ended(error.to_string()))?;
        }
        let source = source_of(&self.file, kind.into(), format)?;
        let request = ImageCreate {
            sha256: sha256(&source, &self.file, &name).await?,
            name,
            kind: kind.into(),
            format,
            size_bytes: source.len(),
            host: self.host.clone(),
        };
        Ok((request, source))
    }
}

fn source_of(file: &Path, kind: ImageKind, format: ImageFormat) -> Result<Source, Failure> {
    match kind == ImageKind::Ova || format != ImageFormat::Raw {
        true => Source::with_references(file),
        false => Source::file(file),
    }
}

async fn sha256(source: &Source, file: &Path, name: &Name) -> Result<String, Failure> {
    let (mut reader, mut buffer) = (source.open(0).await?, vec![0; 1 << 20]);
    let bar = bytes_bar(source.len(), &format!("checksumming {name}"));
    let mut hash = Sha256::new();
    while let length @ 1.. = (reader.read(&mut buffer).await).map_err(Failure::reading(file))? {
        hash.update(&buffer[..length]);
        bar.inc(length as u64);
    }
    bar.finish_and_clear();
    Ok(format!("{:x}", hash.finalize()))
}

fn uploaded(image: &Image) -> String {
    let (size, state) = (size::bytes(image.size_bytes), word(&image.phase));
    format!("image {} uploaded ({size}, {state})", image.name)
}

fn details(image: &Image, names: &Names) -> Details {
    let hosts = std::iter::once(&image.host).chain(&image.copies);
    let mut details = Details::of(&image.name, image.id);
    details
        .add("State", word(&image.phase))
        .add("Kind", word(&image.kind))
        .add("Format", word(&image.format))
        .add("File size", size::bytes(image.size_bytes))
        .each("Disk size", image.virtual_bytes.map(size::bytes));
    for vm in image.appliance.iter().flat_map(Appliance::vms) {
        appliance_details(&mut details, vm);
    }
    details
        .each("Source", image.source_url.as_ref())
        .add("SHA-256", &image.sha256)
        .joined("Stored on", hosts.map(|host| names.of(host.0)))
        .add("Created", time(image.created_at))
        .conditions(&image.condition);
    details
}

fn appliance_details(details: &mut Details, vm: &Appliance) {
    let hardware =
        |vcpus, memory, disks| format!("{vcpus} vCPU, {}, {disks} disk(s)", size::mib(memory));
    let configurations = vm.configurations.iter().map(|it| {
        let default = if it.default { " (default)" } else { "" };
        format!(
            "{}{default}: {}",
            it.id,
            hardware(it.vcpus, it.memory, it.disks.len())
        )
    });
    let properties = vm.properties.iter().filter(|it| it.configurable);
    let properties = properties.map(|it| format!("{}={} ({})", it.key, it.default, it.label));
    let networks: std::collections::BTreeSet<_> = vm.nics.iter().map(|it| &it.network).collect();
    details
        .add(
            "Contains",
            format!(
                "{}: {}",
                vm.name,
                hardware(vm.vcpus, vm.memory, vm.disks.len())
            ),
        )
        .joined("Networks", networks)
        .each("Configuration", configurations)
        .each("Property", properties);
}
