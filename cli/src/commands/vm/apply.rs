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
    let mut request = parse(&text::read_file(&options.file)?)
        .map_err(|reason| text::unusable(&options.file, reason))?;
    request.dry_run |= options.dry_run;
    request.allow_restart |= options.allow_restart;
    let applied = client.vm_apply(vm, &request).await?;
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

fn parse(json: &str) -> Result<VmApply, String> {
    // serde would read a list as a struct.
    if !json.trim_start().starts_with('{') {
        return Err("expected a JSON object".to_owned());
    }
    serde_json::from_str(json).map_err(|error| {
        let text = error.to_string();
        // Text in the wrong place can be a secret, such as user data in place of `cloud_init`.
        match text.rsplit_once(", expected ") {
            Some((found, expected)) if found.starts_with("invalid type: string") => {
                format!("invalid type: string, expected {expected}")
            }
            _ => text,
        }
    })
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_malformed_file_is_refused_without_quoting_its_text() {
        let error = parse(r#"{"cloud_init": "password: hunter2"}"#).unwrap_err();
        assert!(error.starts_with("invalid type: string, expected struct CloudInit at line 1"));
        assert_eq!(parse("[]").unwrap_err(), "expected a JSON object");
    }
}
