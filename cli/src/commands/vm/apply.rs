//! `lqx vm apply`.

use std::path::PathBuf;

use api::client::Client;
use api::costs::PlannedRequest;
use api::vms::{VmApply, VmDifference};
use clap::Args;

use super::apply_file::ApplyFile;
use super::operation::Target;
use crate::commands::dry_run::{self, Confirm};
use crate::failure::Failure;
use crate::output::{Output, note};
use crate::{text, waiting};

#[derive(Debug, Args)]
pub(crate) struct Apply {
    #[command(flatten)]
    target: Target,
    /// JSON file with the desired configuration, or - for standard input
    file: PathBuf,
    #[command(flatten)]
    confirm: Confirm,
    /// Shut down and start the VM if a change needs that
    #[arg(long)]
    allow_restart: bool,
}

pub(super) async fn run(client: &Client, options: Apply, output: Output) -> Result<(), Failure> {
    let vm = &options.target.vm;
    let unusable = |error| text::unusable(&options.file, error);
    let mut file = ApplyFile::parse(&text::read_file_or_stdin(&options.file)?).map_err(unusable)?;
    if file.is_shown_vm() {
        let ignored = file.reduce(&client.vm_get(vm).await?).map_err(unusable)?;
        if !ignored.is_empty() {
            note(&format!(
                "warning: ignoring read-only fields that differ: {}",
                ignored.join(", ")
            ));
        }
    }
    let mut request = file.request().map_err(unusable)?;
    request.dry_run |= options.confirm.dry_run;
    request.allow_restart |= options.allow_restart;
    // Like the preview, this covers the changes that need a restart.
    let mut real = request.clone();
    real.allow_restart |= std::mem::take(&mut real.dry_run);
    let planned = dry_run::with_body(PlannedRequest::new("vm_apply", &[("vm", vm)]), &real);
    if request.dry_run {
        apply(client, &options.target, &request, output).await?;
        return dry_run::after_preview(client, planned).await;
    }
    match options
        .confirm
        .ask(client, &[planned], None, output)
        .await?
    {
        Some(client) => apply(&client, &options.target, &request, output).await,
        None => Ok(()),
    }
}

async fn apply(
    client: &Client,
    Target { vm, wait }: &Target,
    request: &VmApply,
    output: Output,
) -> Result<(), Failure> {
    let applied = client.vm_apply(vm, request).await?;
    let name = &applied.vm.name;
    let mut lines = vec![match applied.task {
        Some(task) => {
            let doing = format!("reconfiguring VM {name}");
            waiting::finish(client, task, wait, &doing).await?;
            let restarted = match applied.changes.iter().any(|it| it.needs_restart) {
                true => " and restarted",
                false => "",
            };
            wait.outcome(&doing, format!("VM {name} reconfigured{restarted}"))
        }
        None if applied.changes.is_empty() => format!("VM {name} already has this configuration"),
        None => format!("VM {name} would get these changes"),
    }];
    lines.extend(applied.changes.iter().map(line));
    output.object(&applied, lines.join("\n"))
}

fn line(change: &VmDifference) -> String {
    let notes = match (change.needs_restart, change.destroys_data) {
        (true, true) => " (needs a restart, destroys data)",
        (true, false) => " (needs a restart)",
        (false, true) => " (destroys data)",
        (false, false) => "",
    };
    format!("  {}{notes}", change.description)
}
