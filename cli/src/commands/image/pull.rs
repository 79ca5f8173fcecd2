//! `lqx image pull`.

use std::path::{Path, PathBuf};

use api::client::Client;
use api::image_transfers::{Checksum, ImagePull};
use api::images::ImageFormat;
use api::names::{Name, Ref};
use api::users::Secret;
use clap::Args;

use super::detect::kind_of_download;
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
    /// HTTP or HTTPS URL; may contain a user name and password
    url: String,
    /// SHA-256 or SHA-512 of the file, in hexadecimal
    #[arg(long, value_name = "DIGEST")]
    checksum: Checksum,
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
        checksum: pull.checksum.to_string(),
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
