//! `lqx trash`.

use std::io::IsTerminal;

use api::client::Client;
use api::names::{Name, Ref};
use api::projects::ObjectKind;
use api::trash::{
    PURGE_MAX, TrashEmpty, TrashEntry, TrashRestore, TrashRestored, TrashSettingsUpdate,
};
use clap::{Args, Subcommand};
use serde_json::json;

use crate::args::{Wait, interval_minutes};
use crate::failure::Failure;
use crate::names::{Kind, Names};
use crate::output::{Details, Format, Output, joined, note, table, time, word};
use crate::{size, terminal, waiting};

const HEADERS: [&str; 9] = [
    "name", "kind", "size", "volumes", "deleted", "by", "expires", "id", "message",
];

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// List the deleted objects that can be restored
    List,
    /// Restore deleted objects, with the deleted volumes and images that they need
    Restore(Restore),
    /// Permanently delete entries, or the whole trash; requires the `destroy` action
    Empty(Empty),
    /// Show or change how long deletions and reverts can be undone
    ///
    /// Present entries keep their expiry. Shortening a period requires the `destroy` action.
    Settings {
        /// How long deleted objects stay in the trash, such as 12h or 7d; 0 makes deletions final
        #[arg(long, value_name = "TIME", value_parser = hours)]
        keep: Option<u32>,
        /// How long a revert or a restore in place can be undone; 0 makes them final
        #[arg(long, value_name = "TIME", value_parser = hours)]
        undo: Option<u32>,
    },
}

#[derive(Debug, Args)]
#[command(after_help = "Examples:
  lqx trash restore web db
  lqx trash restore vm/web --name web-old --network isolated")]
pub(super) struct Restore {
    /// ID, NAME, KIND/NAME or PROJECT/NAME
    #[arg(required = true, value_name = "ENTRY")]
    entries: Vec<String>,
    /// New name [default: the former name, with `-restored` if that is taken]
    #[arg(long)]
    name: Option<Name>,
    /// Network for the NICs whose network was deleted and has no successor of its name
    #[arg(long)]
    network: Option<Ref>,
    /// Remove those NICs instead
    #[arg(long, conflicts_with = "network")]
    drop_nics: bool,
}

#[derive(Debug, Args)]
pub(super) struct Empty {
    /// ID, NAME, KIND/NAME or PROJECT/NAME [default: all that `lqx trash list` shows]
    #[arg(value_name = "ENTRY")]
    entries: Vec<String>,
    /// Delete all entries; without a terminal, that needs this option or --yes
    #[arg(long, conflicts_with = "entries")]
    all: bool,
    /// Do not ask for confirmation on a terminal
    #[arg(long, short)]
    yes: bool,
    #[command(flatten)]
    wait: Wait,
}

fn hours(text: &str) -> Result<u32, String> {
    let minutes = interval_minutes(text).ok().or((text == "0").then_some(0));
    let hours = minutes.filter(|it| it.is_multiple_of(60)).map(|it| it / 60);
    hours.ok_or_else(|| "expected whole hours or days, such as 12h or 7d, or 0".to_owned())
}

pub(super) async fn run(client: &Client, command: Command, output: Output) -> Result<(), Failure> {
    match command {
        Command::List => {
            let trash = Trash::load(client).await?;
            output.list(&trash.entries, &HEADERS, |entry| trash.row(entry))
        }
        Command::Restore(options) => restore(client, options, output).await,
        Command::Empty(options) => empty(client, options, output).await,
        Command::Settings { keep, undo } => {
            let update = TrashSettingsUpdate {
                retention_hours: keep,
                undo_hours: undo,
            };
            let settings = match keep.or(undo) {
                Some(_) => client.trash_settings_update(&update).await?,
                None => client.trash_settings_get().await?,
            };
            let period = |hours: u32| match hours {
                _ if !settings.available => "final until all hosts run 0.7.0 or later".to_owned(),
                0 => "final".to_owned(),
                _ if hours.is_multiple_of(24) => format!("can be undone for {} d", hours / 24),
                _ => format!("can be undone for {hours} h"),
            };
            let mut details = Details::default();
            details
                .add("Deletions", period(settings.retention_hours))
                .add("Reverts", period(settings.undo_hours));
            output.object(&settings, details)
        }
    }
}

async fn restore(client: &Client, options: Restore, output: Output) -> Result<(), Failure> {
    let trash = Trash::load(client).await?;
    let mut entries = trash.select(&options.entries)?;
    if options.name.is_some() && entries.len() > 1 {
        return Err(Failure::Usage("--name needs a single entry".to_owned()));
    }
    // An entry that an earlier one has brought back would no longer be found.
    entries.sort_by_key(|it| (it.kind != ObjectKind::Image, it.kind != ObjectKind::Volume));
    let request = TrashRestore {
        name: options.name,
        network: options.network,
        drop_nics: options.drop_nics,
    };
    let (mut restored, mut failure) = (Vec::new(), None);
    for entry in &entries {
        match client.trash_restore(entry.id, &request).await {
            Ok(object) => restored.push(object),
            Err(error) if entries.len() == 1 => return Err(error.into()),
            Err(error) => {
                let noun = entry.kind.noun();
                note(&format!("could not restore {noun} {}: {error}", entry.name));
                failure = Some(error);
            }
        }
    }
    let lines = restored.iter().map(|it: &TrashRestored| {
        let others = (it.also_restored.iter()).flat_map(|other| ["\n  with ", other.as_str()]);
        let notes = it.notes.iter().flat_map(|note| ["\n  ", note.as_str()]);
        let notes = String::from_iter(others.chain(notes));
        format!("{} {} restored{notes}", it.kind.noun(), it.name)
    });
    output.object(&restored, Vec::from_iter(lines).join("\n"))?;
    failure.map_or(Ok(()), |error| Err(error.into()))
}

async fn empty(client: &Client, options: Empty, output: Output) -> Result<(), Failure> {
    let on_terminal = std::io::stdin().is_terminal();
    if options.entries.is_empty() && !(on_terminal || options.all || options.yes) {
        let text = "name the entries to delete, or use --all to empty the whole trash";
        return Err(Failure::Usage(text.to_owned()));
    }
    let trash = Trash::load(client).await?;
    let entries = match options.entries.is_empty() {
        true => trash.entries.iter().collect(),
        false => trash.select(&options.entries)?,
    };
    if on_terminal && !entries.is_empty() && !options.yes {
        note(&trash.table(&entries));
        terminal::confirm(false, "Permanently delete these objects and their data?")?;
    }
    let (ids, mut tasks) = (Vec::from_iter(entries.iter().map(|it| it.id)), Vec::new());
    for part in ids.chunks(PURGE_MAX) {
        let entries = part.to_vec();
        tasks.push(client.trash_empty(&TrashEmpty { entries }).await?.task);
    }
    let doing = "emptying the trash";
    for task in &tasks {
        waiting::finish(client, *task, &options.wait, doing).await?;
    }
    let purged = |it: &&TrashEntry| format!("{} {} permanently deleted", it.kind.noun(), it.name);
    let text = match &Vec::from_iter(entries.iter().map(purged))[..] {
        [] => "the trash is empty".to_owned(),
        lines => options.wait.outcome(doing, lines.join("\n")),
    };
    output.object(&json!({ "entries": ids, "tasks": tasks }), text)
}

/// The entries that the caller sees, with the names of their projects.
struct Trash {
    entries: Vec<TrashEntry>,
    projects: Names,
}

impl Trash {
    async fn load(client: &Client) -> Result<Self, Failure> {
        let entries = client.trash_list().await?.items;
        let projects = entries.iter().map(|it| (Kind::Project, it.project.0));
        // References can name a project in every output format.
        let projects = Names::lookup(client, Output(Format::Table), projects).await?;
        Ok(Self { entries, projects })
    }

    /// Resolves each reference to one entry. Fails before anything has changed.
    fn select(&self, references: &[String]) -> Result<Vec<&TrashEntry>, Failure> {
        let mut selected = Vec::new();
        for text in references {
            let matching = self.entries.iter().filter(|it| self.matches(it, text));
            match Vec::from_iter(matching).as_slice() {
                [] => return Err(Failure::not_found("trash entry", text)),
                [entry] if selected.contains(entry) => {}
                [entry] => selected.push(*entry),
                several => {
                    let choices = self.table(several);
                    let text = format!("`{text}` matches several entries; use an ID:\n{choices}");
                    return Err(Failure::Usage(text));
                }
            }
        }
        Ok(selected)
    }

    fn matches(&self, entry: &TrashEntry, text: &str) -> bool {
        let (scope, object) = text.split_once('/').unwrap_or(("", text));
        let scopes = [word(&entry.kind), self.projects.of(entry.project.0)];
        let is_object = match object.parse::<Ref>() {
            Ok(Ref::Id(id)) => id == entry.id,
            Ok(Ref::Name(name)) => name == entry.name,
            Err(_) => false,
        };
        let is_scope = |it: &String| it.to_lowercase() == scope.to_lowercase();
        is_object && (scope.is_empty() || scopes.iter().any(is_scope))
    }

    fn table(&self, entries: &[&TrashEntry]) -> String {
        let rows = entries.iter().map(|entry| self.row(entry));
        table(&HEADERS, rows.collect()).trim_end().to_owned()
    }

    fn row(&self, entry: &TrashEntry) -> Vec<String> {
        vec![
            self.projects.qualified(entry.project, &entry.name),
            word(&entry.kind),
            size::bytes(entry.size_bytes),
            joined(&entry.volumes),
            time(entry.deleted_at),
            joined(&entry.deleted_by),
            time(entry.expires_at),
            entry.id.to_string(),
            entry.held.clone().unwrap_or_default(),
        ]
    }
}
