//! `lqx pool survey`, and the commands for its findings.

use std::time::{Duration, Instant};

use api::client::Client;
use api::names::{Name, Ref};
use api::pools::Pool;
use api::survey::{FindingKind, FindingSelect, StorageSurvey, SurveyStart};
use clap::Subcommand;

use crate::args::Wait;
use crate::failure::Failure;
use crate::output::{Output, joined, note, word};
use crate::{size, terminal};

const POLL_EVERY: Duration = Duration::from_millis(250);

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Search all storage for unknown data and missing volumes, or check a restored pool
    Survey {
        /// Pool that was restored or has a new address; its VMs must be powered off
        pool: Option<Ref>,
        #[command(flatten)]
        wait: Wait,
    },
    /// List what the last survey has found and changed
    Findings,
    /// Use unknown data as a new volume, or in place of what its volume or VM uses now
    Adopt {
        /// ID of the finding
        id: String,
        /// Name of a new volume [default: recovered-ID]
        #[arg(long)]
        name: Option<Name>,
    },
    /// Permanently delete unknown data
    DeleteData {
        /// ID of the finding
        id: String,
        /// Do not ask for confirmation
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        wait: Wait,
    },
}

pub(super) async fn run(client: &Client, command: Command, output: Output) -> Result<(), Failure> {
    let (mut start, mut select) = (SurveyStart::default(), FindingSelect::default());
    let survey = match command {
        Command::Findings => client.survey_get().await?,
        Command::Survey { pool, wait } => {
            start.pool = pool;
            settled(client, client.survey_start(&start).await?, &wait).await?
        }
        Command::Adopt { id, name } => {
            (select.id, select.name) = (id, name);
            let survey = client.survey_adopt(&select).await?;
            return output.object(&survey, format!("{} adopted", select.id));
        }
        Command::DeleteData { id, yes, wait } => {
            terminal::confirm(yes, &format!("Permanently delete {id}?"))?;
            select.id.clone_from(&id);
            let survey = settled(client, client.survey_delete(&select).await?, &wait).await?;
            return match survey.findings.iter().find(|it| it.id == id) {
                Some(it) if it.deleting => output.object(&survey, format!("deleting {id}")),
                Some(it) => Err(Failure::Ended(it.detail.clone())),
                None => output.object(&survey, format!("{id} deleted")),
            };
        }
    };
    for storage in &survey.pending {
        note(&format!("not surveyed yet: {storage}"));
    }
    let headers = ["kind", "subject", "location", "size", "detail", "id"];
    output.list(&survey.findings, &headers, |it| {
        vec![
            word(&it.kind),
            it.subject.clone(),
            it.location.clone(),
            it.size_bytes.map(size::bytes).unwrap_or_default(),
            it.detail.clone(),
            it.id.clone(),
        ]
    })
}

async fn settled(
    client: &Client,
    mut survey: StorageSurvey,
    wait: &Wait,
) -> Result<StorageSurvey, Failure> {
    let started = Instant::now();
    while !wait.no_wait && (survey.running || survey.findings.iter().any(|it| it.deleting)) {
        if started.elapsed() >= wait.timeout {
            let message = "the hosts have not finished; see `lqx pool findings`";
            return Err(Failure::Timeout(message.to_owned()));
        }
        tokio::time::sleep(POLL_EVERY).await;
        survey = client.survey_get().await?;
    }
    Ok(survey)
}

/// Names the unknown volumes that a pool's deletion leaves behind, and asks on a terminal.
pub(super) async fn confirm_abandoning(
    client: &Client,
    pool: &Pool,
    confirm: super::Confirm,
) -> Result<(), Failure> {
    let findings = client.survey_get().await?.findings;
    let left = findings.iter().filter(|it| {
        let is_volume = matches!(it.kind, FindingKind::UnknownVolume | FindingKind::OtherCopy);
        is_volume && it.pool == Some(pool.id) && !it.deleting
    });
    let names = joined(left.map(|it| &it.subject));
    if names.is_empty() {
        return Ok(());
    }
    note(&format!(
        "warning: pool {} has volumes that the cluster does not use: {names}; see `lqx pool findings`",
        pool.name
    ));
    if confirm.dry_run || confirm.yes {
        return Ok(());
    }
    terminal::confirm_on_terminal("Delete the pool anyway?")
}
