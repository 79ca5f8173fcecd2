//! `lqx support-bundle`.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};

use api::client::Client;
use api::units::Millis;
use clap::Args;
use serde_json::json;

use crate::failure::Failure;
use crate::output::{Output, note, time};
use crate::{download, size};

#[derive(Debug, Args)]
pub(super) struct SupportBundle {
    /// Tar archive to create [default: support-TIME.tar]
    file: Option<PathBuf>,
}

pub(super) async fn run(
    client: &Client,
    options: SupportBundle,
    output: Output,
) -> Result<(), Failure> {
    let dated = || {
        format!(
            "support-{}.tar",
            time(Millis::now()).replace([':', '-'], "")
        )
    };
    let file = options.file.unwrap_or_else(|| dated().into());
    download::check_new(&file)?;
    let bundle = client.support_bundle_get().await?;
    let bytes = download::save(bundle, &file).await?;
    let missing = missing(&file).map_err(Failure::reading(&file))?;
    let missing: Vec<_> = missing.lines().collect();
    for part in &missing {
        note(&format!("warning: the bundle lacks {part}"));
    }
    let (name, size) = (file.display(), size::bytes(bytes));
    let text = format!("support bundle saved to {name} ({size})");
    output.object(
        &json!({ "file": file, "bytes": bytes, "missing": missing }),
        text,
    )
}

/// The bundle's list of the hosts that it lacks, with the reasons.
fn missing(file: &Path) -> io::Result<String> {
    let mut archive = tar::Archive::new(File::open(file)?);
    for entry in archive.entries()? {
        let entry = entry?;
        if *entry.path_bytes() == *b"missing.txt" {
            return io::read_to_string(entry);
        }
    }
    Err(io::Error::other("the archive is incomplete"))
}
