//! `lqx image pull`.

use std::path::{Path, PathBuf};

use api::client::Client;
use api::image_transfers::{Checksum, ImagePull};
use api::images::{Image, ImageFormat, ImagePhase};
use api::names::{Name, Ref};
use api::users::Secret;
use clap::Args;

use super::detect::{kind_of_download, name_of};
use super::{DiskFormat, Kind};
use crate::args::{Wait, seconds};
use crate::commands::certificate::read_pem;
use crate::failure::Failure;
use crate::output::Output;
use crate::size;
use crate::waiting::finish;

#[derive(Debug, Args)]
#[command(after_help = "Example:
    lqx image pull https://mirror.example.com/debian.qcow2 --checksum sha512:DIGEST")]
pub(crate) struct Pull {
    /// HTTP or HTTPS URL, which may contain a user name and password, or nfs://SERVER/PATH
    url: String,
    /// SHA-256 or SHA-512 of the file, in hexadecimal; required except for NFS
    #[arg(long, value_name = "DIGEST")]
    checksum: Option<Checksum>,
    /// Kind of image [default: from the file extension]
    #[arg(long)]
    kind: Option<Kind>,
    /// Format of a disk image [default: detected from the content]
    #[arg(long)]
    format: Option<DiskFormat>,
    /// Name of the image [default: the file name in lower case]
    #[arg(long)]
    name: Option<Name>,
    /// PEM certificates to trust instead of the public certificate authorities
    #[arg(long, value_name = "FILE")]
    ca: Option<PathBuf>,
    /// Host that downloads and stores the image [default: automatic placement]
    #[arg(long)]
    host: Option<Ref>,
    /// Return as soon as the request is accepted
    #[arg(long)]
    no_wait: bool,
    /// Maximum time to wait; the download continues after a timeout
    #[arg(long, default_value = "86400", value_name = "SECONDS", value_parser = seconds)]
    timeout: std::time::Duration,
}

pub(super) async fn run(client: &Client, pull: Pull, output: Output) -> Result<(), Failure> {
    if pull.checksum.is_none() && !pull.url.starts_with("nfs://") {
        let message = "a download needs --checksum, with the file's SHA-256 or SHA-512";
        return Err(Failure::Usage(message.to_owned()));
    }
    let file = file_name(&pull.url).to_lowercase();
    let name = pull.name.or_else(|| file.parse().ok()).ok_or_else(|| {
        Failure::Usage("the URL does not end in a usable name; specify --name".to_owned())
    })?;
    let kind = pull.kind.or(pull.format.map(|_| Kind::Disk));
    let kind = kind
        .or_else(|| kind_of_download(Path::new(&file)))
        .ok_or_else(|| {
            let advice = "specify --kind, or --format for a disk image";
            Failure::Usage(format!(
                "cannot tell the kind of image from the URL; {advice}"
            ))
        })?;
    let format = match (pull.format, kind) {
        (Some(format), _) => format.into(),
        (None, Kind::Disk) => ImageFormat::Auto,
        (None, _) => ImageFormat::Raw,
    };
    let request = ImagePull {
        name,
        kind: kind.into(),
        format,
        url: Secret(pull.url),
        checksum: pull.checksum.map(|it| it.to_string()).unwrap_or_default(),
        ca_certificate: pull.ca.as_deref().map(read_pem).transpose()?,
        host: pull.host,
    };
    let accepted = client.image_pull(&request).await?;
    let wait = Wait {
        no_wait: pull.no_wait,
        timeout: pull.timeout,
    };
    let doing = format!("downloading image {}", request.name);
    finish(client, accepted.task, &wait, &doing).await?;
    let image = client.image_get(accepted.object.id).await?;
    let size = size::bytes(image.size_bytes);
    let done = format!("image {} downloaded ({size})", image.name);
    output.object(&image, wait.outcome(&doing, done))
}

/// Has a host copy a file from an NFS export, and waits for the image.
pub(super) async fn from_nfs(
    client: &Client,
    url: &str,
    kind: Kind,
    host: Option<&Ref>,
) -> Result<Image, Failure> {
    let name = name_of(Path::new(url))?;
    // The source may have changed since an earlier copy, so that is never used implicitly.
    let existing = super::find(client, &Ref::Name(name.clone())).await?;
    if existing.is_some_and(|image| image.phase == ImagePhase::Ready) {
        return Err(Failure::Ended(format!(
            "image `{name}` already exists; specify that name to use it, or delete the image to \
             copy the files again"
        )));
    }
    let doing = format!("copying image {name}");
    let request = ImagePull {
        name,
        kind: kind.into(),
        format: match kind {
            Kind::Disk => ImageFormat::Auto,
            _ => ImageFormat::Raw,
        },
        url: Secret(url.to_owned()),
        checksum: String::new(),
        ca_certificate: None,
        host: host.cloned(),
    };
    let accepted = client.image_pull(&request).await?;
    let wait = Wait {
        no_wait: false,
        timeout: std::time::Duration::from_secs(86_400),
    };
    finish(client, accepted.task, &wait, &doing).await?;
    Ok(client.image_get(accepted.object.id).await?)
}

/// The last segment of a URL's path. Never a part of the credentials or the query.
fn file_name(url: &str) -> &str {
    let url = url.split(['?', '#']).next().unwrap_or_default();
    let rest = url.split_once("://").map_or("", |(_, rest)| rest);
    rest.rsplit_once('/').map_or("", |(_, name)| name)
}

#[cfg(test)]
mod tests {
    use super::file_name;

    #[test]
    fn the_default_name_comes_from_the_path_alone() {
        assert_eq!(file_name("https://me:pw@host/a/b.iso?key=x/y#z"), "b.iso");
        assert_eq!(file_name("https://me:pw@host"), "");
    }
}
