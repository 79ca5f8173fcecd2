//! `lqx vm apply`.

use std::path::PathBuf;

use api::client::Client;
use api::vms::{VmApply, VmDifference};
use clap::Args;

use super::operation::Target;
use crate::failure::Failure;
use crate::output::Output;
use crate::{text, waiting};

#[derive(Debug, Args)]
pub(crate) struct Apply {
    #[command(flatten)]
    target: Target,
    /// JSON file with the desired configuration
    file: PathBuf,
    /// Only show the changes
    #[arg(long)]
    dry_run: bool,
    /// Shut down and start the VM if a change needs that
    #[arg(long)]
    allow_restart: bool,
}

pub(super) async fn run(client: &Client, options: Apply, output: Output) -> Result<(), Failure> {
    let Target { vm, wait } = &options.target;
    let mut request: VmApply = serde_json::from_str(&text::read_file(&options.file)?)
        .map_err(|error| text::unusable(&options.file, error))?;
    request.dry_run |= options.dry_run;
    request.allow_restart |= options.allow_restart;
    let applied = client.vm_apply(vm, &request).await?;
    let name = &applied.vm.name;
    let mut lines = vec![match applied.task {
        Some(task) => {
            let doing = format!("reconfiguring VM {name}");
            waiting::finish(client, task, wait, &doing).await?;
            wait.outcome(&doing, format!("VM {name} reconfigured"))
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
