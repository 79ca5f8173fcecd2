//! The command sequences that recordings start from: generated, or captured from other tests.

use std::cell::Cell;
use std::path::Path;
use std::{env, fs, thread};

use hostd_state::{Command, Meta, State};
use proptest::strategy::{Strategy, ValueTree};
use proptest::test_runner::TestRunner;

use crate::common::any;

/// Keeps property tests and long simulations from dominating the corpus.
const LOGS_PER_TEST: usize = 3;
const COMMANDS_PER_LOG: usize = 200;

#[derive(Clone)]
pub struct Sequence {
    pub name: String,
    pub commands: Vec<(Meta, Command)>,
}

/// The commands of a test. They are saved in the directory `LQX_CAPTURE`, if that is set.
#[derive(Clone, Default)]
pub struct Log(pub Vec<(Meta, Command)>);

impl Drop for Log {
    fn drop(&mut self) {
        thread_local!(static SAVED: Cell<usize> = const { Cell::new(0) });
        let is_wanted = !self.0.is_empty() && SAVED.get() < LOGS_PER_TEST;
        let Some(directory) = env::var_os("LQX_CAPTURE").filter(|_| is_wanted) else {
            return;
        };
        let mut text = String::new();
        for (meta, command) in self.0.iter().take(COMMANDS_PER_LOG) {
            text += &serde_json::to_string(&(meta.term, meta, command)).unwrap();
            text += "\n";
        }
        let (test, number) = (thread::current(), SAVED.replace(SAVED.get() + 1));
        let name = format!("{}.{number}", test.name().unwrap_or("unnamed"));
        fs::write(Path::new(&directory).join(name), text).unwrap();
    }
}

/// Skips the commands that tests build to be invalid in ways that no log entry can be.
fn parse(name: String, text: &str) -> Sequence {
    let entries = text.lines().filter_map(|line| {
        let (term, meta, command): (u64, Meta, Command) =
            api::json::from_slice(line.as_bytes()).ok()?;
        Some((Meta { term, ..meta }, command))
    });
    let commands = entries.collect();
    Sequence { name, commands }
}

/// The logs in `LQX_CAPTURE`, without those that another one starts with.
pub fn captured() -> Vec<Sequence> {
    let directory = env::var_os("LQX_CAPTURE").expect("LQX_CAPTURE is set");
    let mut logs = Vec::new();
    for file in fs::read_dir(directory).unwrap().map(Result::unwrap) {
        let name = file.file_name().into_string().unwrap();
        logs.push((fs::read_to_string(file.path()).unwrap(), name));
    }
    logs.sort();
    logs.reverse();
    logs.dedup_by(|shorter, longer| longer.0.starts_with(shorter.0.as_str()));
    logs.into_iter()
        .map(|(text, name)| parse(name, &text))
        .collect()
}

/// The same random sequences in every run.
pub fn generated(count: usize) -> Vec<Sequence> {
    let (mut runner, strategy) = (TestRunner::deterministic(), any::sequence());
    let generate = |number: usize| {
        let mut commands = strategy.new_tree(&mut runner).unwrap().current();
        let mut state = State::default();
        for (meta, command) in &mut commands {
            *command = any::at(&state, command.clone());
            let _ = state.apply(state.revision() + 1, meta, command);
        }
        let name = format!("generated.{number}");
        Sequence { name, commands }
    };
    (0..count).map(generate).collect()
}
