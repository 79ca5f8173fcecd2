//! `lqx cluster scheduled-backup`.

use std::path::PathBuf;
use std::time::Duration;

use api::client::Client;
use api::configuration_backups::{
    ConfigurationBackup, ConfigurationBackupSet, ConfigurationSource,
};
use api::names::Ref;
use api::users::Secret;
use clap::{Args, Subcommand};
use serde_json::json;

use super::target::Location;
use super::{LongWait, target_or_default};
use crate::args::interval_minutes;
use crate::commands::host::join::NewHost;
use crate::config::Profile;
use crate::download;
use crate::failure::Failure;
use crate::names::{Kind, Names};
use crate::output::{Details, Output, joined, note, time};
use crate::terminal::PASSPHRASE;

/// The host reads all snapshot files or the whole index before it replies.
const REPLY_WITHIN: Duration = Duration::from_secs(1800);

#[derive(Debug, Subcommand)]
pub(in crate::commands) enum Command {
    /// Show the schedule and its last backup
    Show,
    /// Create or change the schedule, and back up now
    Set {
        /// Backup target [default: the only target]
        #[arg(long)]
        target: Option<Ref>,
        /// Interval, such as 4h [default: 1d]
        #[arg(long, value_name = "INTERVAL", value_parser = interval_minutes)]
        every: Option<u32>,
        /// Number of backups to keep [default: 14]
        #[arg(long, value_name = "N")]
        keep: Option<u16>,
        /// Read a new passphrase for the backups from standard input
        #[arg(long)]
        passphrase_stdin: bool,
        #[command(flatten)]
        wait: LongWait,
    },
    /// Back up now
    Run(LongWait),
    /// End the schedule; its backups are kept
    Disable,
    /// List the configuration backups in a repository, through a newly installed host
    List(Box<Source>),
    /// Save a backup from a repository as a file for `lqx cluster restore`
    Fetch {
        /// Snapshot ID from the list
        #[arg(value_name = "ID")]
        snapshot: String,
        /// File to create
        file: PathBuf,
        #[command(flatten)]
        source: Box<Source>,
    },
}

#[derive(Debug, Args)]
pub(in crate::commands) struct Source {
    #[command(flatten)]
    host: NewHost,
    #[command(flatten)]
    location: Location,
    /// Read the target's passphrase from standard input instead of LQX_PASSPHRASE or a prompt
    #[arg(long)]
    passphrase_stdin: bool,
}

impl Source {
    async fn connect(self) -> Result<(Client, ConfigurationSource), Failure> {
        let missing = || Failure::Usage("specify --nfs or --s3".to_owned());
        let location = self.location.parse(None)?.ok_or_else(missing)?;
        let client = self.host.client().await?.with_reply_within(REPLY_WITHIN);
        let passphrase = Secret(PASSPHRASE.read(self.passphrase_stdin)?);
        let mut source = ConfigurationSource::new(location, passphrase);
        source.setup_token = Some(Secret(self.host.setup_token));
        Ok((client, source))
    }
}

pub(in crate::commands) async fn run(
    profile: Profile<'_>,
    command: Command,
    output: Output,
) -> Result<(), Failure> {
    match command {
        Command::Show => show(&profile.client()?, output).await,
        Command::Set {
            mut target,
            every,
            keep,
            passphrase_stdin,
            wait,
        } => {
            let (client, mut set) = (profile.client()?, ConfigurationBackupSet::default());
            let is_new = client.configuration_backup_get().await?.target.is_none();
            if is_new {
                target = Some(target_or_default(&client, target).await?);
            }
            if is_new || passphrase_stdin {
                set.passphrase = Some(Secret(PASSPHRASE.read_new(passphrase_stdin)?));
                note("a restore needs this passphrase and the target's: store both elsewhere");
            }
            (set.target, set.interval_minutes, set.keep) = (target, every, keep);
            let started = client.configuration_backup_set(&set).await?;
            finish(&client, &started, &wait, output).await
        }
        Command::Run(wait) => {
            let client = profile.client()?;
            let started = client.configuration_backup_run().await?;
            finish(&client, &started, &wait, output).await
        }
        Command::Disable => {
            let client = profile.client()?;
            client.configuration_backup_disable().await?;
            show(&client, output).await
        }
        Command::List(source) => {
            let (client, source) = source.connect().await?;
            let stored = client.system_backup_list(&source).await?.items;
            output.list(&stored, &["snapshot", "time", "revision", "hosts"], |it| {
                let (id, revision) = (it.snapshot.clone(), it.revision.to_string());
                vec![id, time(it.created_at), revision, joined(&it.hosts)]
            })
        }
        Command::Fetch {
            snapshot,
            file,
            source,
        } => {
            let (client, mut source) = source.connect().await?;
            source.snapshot = Some(snapshot);
            let bytes = download::save(client.system_backup_fetch(&source).await?, &file).await?;
            let text = format!("backup saved to {}", file.display());
            output.object(&json!({ "file": file, "bytes": bytes }), text)
        }
    }
}

async fn finish(
    client: &Client,
    started: &ConfigurationBackup,
    wait: &LongWait,
    output: Output,
) -> Result<(), Failure> {
    if let Some(task) = started.task {
        let doing = "backing up the configuration";
        wait.finish(client, task, doing, String::new()).await?;
    }
    show(client, output).await
}

async fn show(client: &Client, output: Output) -> Result<(), Failure> {
    let status = client.configuration_backup_get().await?;
    let Some(target) = status.target else {
        return output.object(&status, "no configuration backups are scheduled");
    };
    let names = Names::load(client, output, &[Kind::BackupTarget]).await?;
    let mut details = Details::default();
    details
        .add("Target", names.of(target.0))
        .conditions(&status.condition)
        .add("Interval", format!("{} min", status.interval_minutes))
        .add("Keep", status.keep)
        .each("Last backup", status.saved_at.map(time))
        .each("restic snapshot", status.snapshots.last())
        .each("Task", status.task);
    output.object(&status, details)
}
