//! `lqx import snapshot`.

use api::client::Client;
use api::import_sources::ImportSnapshotAbandon;
use clap::Subcommand;

use crate::failure::Failure;
use crate::names::{Kind, Names};
use crate::output::{Output, cause, joined, note, time};

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// List the snapshots that imports have on their sources
    List,
    /// Stop trying to remove snapshots, for example from a server that no longer exists
    Abandon {
        /// Names of snapshots that no import needs
        #[arg(value_name = "SNAPSHOT", required = true)]
        names: Vec<String>,
        /// Do not ask for confirmation
        #[arg(long)]
        yes: bool,
    },
}

pub(super) async fn run(client: &Client, command: Command, output: Output) -> Result<(), Failure> {
    match command {
        Command::List => list(client, output).await,
        Command::Abandon { names, yes } => {
            note("An abandoned snapshot stays on its source and can grow until you delete it.");
            super::confirm(yes, "Abandon?")?;
            let request = ImportSnapshotAbandon { names };
            client.import_snapshot_abandon(&request).await?;
            output.object(&request, format!("abandoned: {}", joined(&request.names)))
        }
    }
}

async fn list(client: &Client, output: Output) -> Result<(), Failure> {
    let list = client.import_snapshot_list().await?;
    let names = Names::load(client, output, &[Kind::ImportSource]).await?;
    let headers = ["name", "source", "source vm", "state", "created", "message"];
    output.list(&list.items, &headers, |snapshot| {
        let state = match (snapshot.created_at, snapshot.released_at) {
            (_, Some(_)) => "removing",
            (Some(_), None) => "in_use",
            (None, None) => "creating",
        };
        vec![
            snapshot.name.clone(),
            names.of(snapshot.source.0),
            snapshot.source_name.clone(),
            state.to_owned(),
            snapshot.created_at.map(time).unwrap_or_default(),
            cause(&snapshot.condition),
        ]
    })
}
