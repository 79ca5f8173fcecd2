//! `lqx import`: VMs from vCenter and ESXi. `lqx vm import` imports an OVA.
//!
//! Names, folders and messages come from the source, so all output goes through `output`.

mod check;
mod create;
mod cutover;
mod mappings;
mod plan;
mod snapshot;
mod source;
mod status;
pub(super) mod time_zone;
mod watch;

use clap::Subcommand;

use crate::config::Profile;
use crate::failure::Failure;
use crate::output::Output;
use crate::terminal::confirm;

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Manage the vCenter servers and ESXi hosts to import from
    #[command(subcommand)]
    Source(source::Command),
    /// Plan, start and roll back the import of VMs
    #[command(subcommand)]
    Plan(plan::Command),
    /// Track the snapshots that imports take on their sources
    #[command(subcommand)]
    Snapshot(snapshot::Command),
}

pub(super) async fn run(
    profile: Profile<'_>,
    command: Command,
    output: Output,
) -> Result<(), Failure> {
    let client = profile.client()?;
    match command {
        Command::Source(command) => source::run(&client, command, output).await,
        Command::Plan(command) => plan::run(&client, profile.1, command, output).await,
        Command::Snapshot(command) => snapshot::run(&client, command, output).await,
    }
}
