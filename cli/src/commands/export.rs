//! `lqx vm export`, `lqx volume export` and `lqx host exports`.

use std::path::{Path, PathBuf};
use std::time::Duration;

use api::client::{Client, ClientError};
use api::exports::{Export, ExportFormat, ExportPhase, VolumeExport};
use api::ids::ExportId;
use api::names::Ref;
use clap::Args;
use serde_json::json;

use crate::args::choices;
use crate::failure::Failure;
use crate::output::{Output, note, word};
use crate::waiting::{bytes_bar, percent_bar};
use crate::{download, size};

const POLL_EVERY: Duration = Duration::from_millis(200);

#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  lqx vm export web web.ova")]
pub(super) struct ExportVm {
    /// VM name or ID
    vm: Ref,
    /// OVA file to create
    file: PathBuf,
}

#[derive(Debug, Args)]
#[command(after_help = "Examples:
  lqx volume export data data.qcow2
  lqx volume export data data.img --format raw")]
pub(super) struct ExportVolume {
    /// Volume name or ID
    volume: Ref,
    /// File to create
    file: PathBuf,
    /// File format [default: from the extension, .qcow2 or .raw]
    #[arg(long)]
    format: Option<FileFormat>,
}

choices!(FileFormat => ExportFormat {
    /// QEMU image; transfers only the data in use
    Qcow2,
    /// Byte-for-byte copy, saved as a sparse file
    Raw,
});

pub(super) async fn vm(client: &Client, options: ExportVm, output: Output) -> Result<(), Failure> {
    download::check_new(&options.file)?;
    let export = client.vm_export(&options.vm).await?;
    let what = format!("VM {}", options.vm);
    save(client, &export, &what, &options.file, output).await
}

pub(super) async fn volume(
    client: &Client,
    options: ExportVolume,
    output: Output,
) -> Result<(), Failure> {
    let extension = options.file.extension().unwrap_or_default();
    let format = match (options.format, extension.to_ascii_lowercase().to_str()) {
        (Some(format), _) => format.into(),
        (None, Some("qcow2")) => ExportFormat::Qcow2,
        (None, Some("raw")) => ExportFormat::Raw,
        (None, _) => return Err(Failure::Usage("specify --format qcow2 or raw".to_owned())),
    };
    download::check_new(&options.file)?;
    let request = VolumeExport { format };
    let export = client.volume_export(&options.volume, &request).await?;
    let what = format!("volume {}", options.volume);
    save(client, &export, &what, &options.file, output).await
}

pub(super) async fn of_host(
    client: &Client,
    host: &Ref,
    cancel: Option<ExportId>,
    output: Output,
) -> Result<(), Failure> {
    if let Some(id) = cancel {
        client.export_delete(host, id).await?;
        return output.object(&json!({ "id": id }), format!("export {id} canceled"));
    }
    let exports = client.export_list(host).await?.items;
    output.list(&exports, &["id", "file", "state", "size"], |export| {
        vec![
            export.id.to_string(),
            export.file_name.clone(),
            word(&export.phase),
            export.size_bytes.map(size::bytes).unwrap_or_default(),
        ]
    })
}

async fn save(
    client: &Client,
    export: &Export,
    what: &str,
    file: &Path,
    output: Output,
) -> Result<(), Failure> {
    for warning in &export.warnings {
        note(&format!("warning: {warning}"));
    }
    let saved = tokio::select! {
        saved = receive(client, export, what, file) => saved,
        Ok(()) = tokio::signal::ctrl_c() => Err(Failure::Ended("export canceled".to_owned())),
    };
    let bytes = match saved {
        Ok(bytes) => bytes,
        Err(failure) => return Err(abandon(client, export, failure).await),
    };
    let (path, size) = (file.display(), size::bytes(bytes));
    output.object(
        &json!({ "file": file, "bytes": bytes, "warnings": export.warnings }),
        format!("{what} exported to {path} ({size})"),
    )
}

async fn receive(
    client: &Client,
    export: &Export,
    what: &str,
    file: &Path,
) -> Result<u64, Failure> {
    let bar = percent_bar(&format!("reading {what}"));
    let size_bytes = loop {
        let now = client.export_get(export.host, export.id).await?;
        bar.set_position(now.progress.0.into());
        match now.phase {
            ExportPhase::Preparing => tokio::time::sleep(POLL_EVERY).await,
            // The download of a failed export returns its error.
            _ => break now.size_bytes.unwrap_or(0),
        }
    };
    bar.finish_and_clear();
    let content = client.export_download(export.host, export.id).await?;
    let bar = bytes_bar(size_bytes, &format!("exporting {what}"));
    let saved = download::save_with_progress(content, file, &bar).await;
    bar.finish_and_clear();
    saved
}

/// Frees the export, and returns the host's reason if the host broke off the download.
async fn abandon(client: &Client, export: &Export, failure: Failure) -> Failure {
    let client = client.clone().with_reply_within(Duration::from_secs(5));
    if matches!(failure, Failure::Client(ClientError::Broken(_)))
        && let Ok(now) = client.export_get(export.host, export.id).await
        && let Some(error) = now.error
    {
        return ClientError::TaskFailed(error).into();
    }
    // An export that cannot be reached expires.
    let _ = client.export_delete(export.host, export.id).await;
    failure
}
