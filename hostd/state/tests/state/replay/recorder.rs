//! Makes activities overlap: interrupts each sequence of a corpus with commands from the others.

use std::collections::{BTreeMap, BTreeSet};

use api::tasks::TaskPhase;
use api::units::Millis;
use hostd_state::apply::level::needs;
use hostd_state::{Command, Meta, State};
use hostd_testing::Random;
use serde_json::Value;
use uuid::Uuid;

use super::Player;
use super::corpus::Sequence;
use crate::common::any;

const COMMANDS_PER_BRANCH: usize = 10;

/// A command of the corpus.
struct Entry {
    meta: Meta,
    json: String,
    /// The lowest level at which hosts propose it.
    level: u32,
    raises_to: Option<u32>,
    /// Its kind, if it was accepted.
    kind: Option<String>,
    /// The IDs and names in it, with their kinds. The kind of a new ID is `new`.
    references: Vec<(&'static str, String)>,
    /// How attractive the state after it is for a branch.
    weight: usize,
}

pub struct Recorder {
    trunks: Vec<(String, Vec<Entry>)>,
}

impl Recorder {
    pub fn new(corpus: Vec<Sequence>) -> Self {
        let trunks = corpus.into_iter().map(|it| (it.name, analyse(it.commands)));
        Self {
            trunks: trunks.collect(),
        }
    }

    /// Records every trunk at `level`, and `branches` variations in total. The level is the seed.
    pub fn record(&self, level: u32, branches: usize) -> String {
        let is_known = |entry: &&Entry| entry.level <= level;
        let mut kinds: BTreeMap<&str, Vec<&Entry>> = BTreeMap::new();
        let (mut trunks, mut seen) = (Vec::new(), BTreeSet::new());
        for (name, entries) in &self.trunks {
            let trunk: Vec<&Entry> = entries.iter().filter(is_known).collect();
            for entry in trunk.iter().copied().filter(|it| it.raises_to.is_none()) {
                if let Some(kind) = &entry.kind {
                    kinds.entry(kind.as_str()).or_default().push(entry);
                }
            }
            if seen.insert(trunk.iter().map(|it| it.json.clone()).collect::<Vec<_>>()) {
                trunks.push((name, trunk));
            }
        }
        let mut session = Session {
            random: Random(level.into()),
            ..Session::default()
        };
        for (kind, entries) in &kinds {
            let is_operation = (kind.starts_with("vm_") || kind.starts_with("volume_"))
                && !kind.contains("observed");
            let weight = if is_operation { 5 } else { 1 };
            session
                .donors
                .extend(std::iter::repeat_n(&entries[..], weight));
        }
        for (index, (name, trunk)) in trunks.iter().enumerate() {
            session.play(&format!("start\t{name}"));
            session.trunk(trunk, level, (branches + index) / trunks.len());
        }
        session.recording
    }
}

#[derive(Default)]
struct Session<'a> {
    player: Player,
    recording: String,
    random: Random,
    /// The commands that branches borrow, grouped by kind.
    donors: Vec<&'a [&'a Entry]>,
}

impl Session<'_> {
    fn trunk(&mut self, trunk: &[&Entry], level: u32, branches: usize) {
        let last_raise = trunk.iter().rposition(|it| it.raises_to.is_some());
        if last_raise.is_none() && level > 1 {
            self.raise(&Meta::default(), level);
        }
        let candidates: Vec<usize> = (last_raise.unwrap_or(0)..trunk.len())
            .flat_map(|at| std::iter::repeat_n(at, trunk[at].weight * (at + 1)))
            .collect();
        let points: Vec<usize> = (0..branches)
            .filter_map(|_| self.pick(&candidates))
            .collect();
        for (at, entry) in trunk.iter().enumerate() {
            match entry.raises_to {
                Some(_) if last_raise == Some(at) => self.raise(&entry.meta, level),
                Some(lower) => self.raise(&entry.meta, lower.min(level)),
                None => self.apply(&entry.meta, &entry.json),
            }
            for _ in points.iter().filter(|point| **point == at) {
                self.branch(trunk, at, level);
            }
        }
        self.play("hash");
    }

    /// Continues the trunk after position `at`, with other commands in between.
    fn branch(&mut self, trunk: &[&Entry], at: usize, level: u32) {
        self.play("branch");
        let (mut rest, mut now) = (trunk[at + 1..].iter(), trunk[at].meta.at.0);
        for _ in 0..COMMANDS_PER_BRANCH {
            now += if self.random.below(20) == 0 {
                120_000
            } else {
                10
            };
            let choice = self.random.below(10);
            let next = if choice < 3 { rest.next() } else { None };
            let (entry, json) = match next {
                Some(entry) => {
                    now = now.max(entry.meta.at.0);
                    (*entry, entry.json.clone())
                }
                None => {
                    let kind = self.random.below(self.donors.len());
                    let own = &trunk[trunk.len() / 2..];
                    let donors = if choice == 3 { own } else { self.donors[kind] };
                    let entry = self.pick(donors).unwrap();
                    (
                        entry,
                        self.retarget(entry, level)
                            .unwrap_or_else(|| entry.json.clone()),
                    )
                }
            };
            if entry.raises_to.is_none() {
                self.apply(
                    &Meta {
                        at: Millis(now),
                        ..entry.meta.clone()
                    },
                    &json,
                );
            }
        }
        self.play("hash");
        self.play("return");
    }

    /// Points a command at objects of the current state. `None` if that makes it invalid.
    fn retarget(&mut self, entry: &Entry, level: u32) -> Option<String> {
        let (objects, mut json) = (objects(&self.player.state), entry.json.clone());
        for (kind, old) in &entry.references {
            let alike = objects.iter().filter(|it| it.0 == *kind);
            let new = match self.pick(&alike.collect::<Vec<_>>()) {
                Some((_, existing)) => existing.clone(),
                None if *kind == "new" => {
                    Uuid::from_u64_pair(1, self.random.below(1 << 30) as u64).to_string()
                }
                None => continue,
            };
            json = json.replace(&format!("\"{old}\""), &format!("\"{new}\""));
        }
        let command: Command = api::json::from_slice(json.as_bytes()).ok()?;
        let mut command = any::at(&self.player.state, command);
        if let Command::VmObserved { vm, generation, .. } = &mut command {
            *generation = self.player.state.vm(*vm)?.generation;
        }
        (needs(&entry.meta, &command)? <= level).then(|| serde_json::to_string(&command).unwrap())
    }

    fn raise(&mut self, meta: &Meta, level: u32) {
        self.apply(
            meta,
            &serde_json::to_string(&Command::LevelRaise { level }).unwrap(),
        );
    }

    fn apply(&mut self, meta: &Meta, command: &str) {
        let json = serde_json::to_string(meta).unwrap();
        self.play(&format!("apply\t{}\t{json}\t{command}", meta.term));
    }

    fn play(&mut self, instruction: &str) {
        let result = self.player.play(instruction);
        self.recording += &format!("{instruction}\t{result}\n");
    }

    fn pick<T: Copy>(&mut self, choices: &[T]) -> Option<T> {
        choices
            .get(self.random.below(choices.len().max(1)))
            .copied()
    }
}

/// Runs a sequence to learn what its commands refer to.
fn analyse(commands: Vec<(Meta, Command)>) -> Vec<Entry> {
    let (mut state, mut entries) = (State::default(), Vec::new());
    for (meta, command) in commands {
        let json = serde_json::to_string(&command).unwrap();
        let mut references = objects(&state);
        let applied = state.apply(state.revision() + 1, &meta, &command);
        for change in applied.iter().flat_map(|it| &it.changes) {
            use api::events::Noun::{Task, Vm, Volume};
            let id = change.id.to_string();
            if matches!(change.noun, Task | Vm | Volume) && references.iter().all(|it| it.1 != id) {
                references.push(("new", id));
            }
        }
        references.retain(|it| json.contains(&format!("\"{}\"", it.1)));
        let is_busy = state.tasks().any(|it| it.phase == TaskPhase::Running);
        entries.push(Entry {
            level: needs(&meta, &command).unwrap_or(u32::MAX),
            raises_to: match command {
                Command::LevelRaise { level } => Some(level),
                _ => None,
            },
            kind: applied.is_ok().then(|| kind(&json)),
            weight: match (state.vms().next(), is_busy) {
                (None, _) => 1,
                (Some(_), false) => 4,
                (Some(_), true) => 12,
            },
            meta,
            json,
            references,
        });
    }
    entries
}

/// The name of a command and the variant of its nested enum.
fn kind(json: &str) -> String {
    let command: Value = serde_json::from_str(json).unwrap();
    let nested = ["change", "act", "report"]
        .into_iter()
        .find_map(|key| command.get(key));
    let variant = match nested {
        Some(Value::String(word)) => word.clone(),
        Some(Value::Object(fields)) => fields.keys().map(String::as_str).collect(),
        _ => String::new(),
    };
    format!("{} {variant}", command["command"].as_str().unwrap())
}

/// The IDs and names by which commands can refer to objects, with their kinds.
fn objects(state: &State) -> Vec<(&'static str, String)> {
    let mut all = Vec::new();
    macro_rules! list {
        ($($table:ident),*) => {$(
            for it in state.$table() {
                all.push((stringify!($table), it.id.0.to_string()));
                all.push((concat!(stringify!($table), " by name"), it.name.to_string()));
            }
        )*};
    }
    list!(vms, volumes, hosts, pools, networks);
    let snapshots = state.vms().flat_map(|vm| &vm.snapshots.taken);
    all.extend(snapshots.map(|it| ("snapshots", it.name.to_string())));
    let running = state.tasks().filter(|it| it.phase == TaskPhase::Running);
    all.extend(running.map(|it| ("tasks", it.id.0.to_string())));
    all
}
