//! The follow-up steps of a command leave no work for the next command.

use std::fs;

use hostd_state::apply::level::LEVEL;
use hostd_state::{Command, Meta, State};

use crate::replay::recorder::Recorder;
use crate::replay::{self, Player, corpus};

/// What a command without an effect of its own changes in `state`, at the time of `last`.
fn work_left(state: &State, last: &Meta) -> Option<String> {
    let meta = Meta {
        term: last.term,
        ..Meta::host(last.at)
    };
    let (mut before, mut after) = (state.clone(), state.clone());
    let (revision, idle) = (state.revision() + 1, Command::LevelRaise { level: 1 });
    before.skip(revision);
    after.apply(revision, &meta, &idle).unwrap();
    (before != after).then(|| {
        let [before, after] = [before, after].map(|it| serde_json::to_value(it).unwrap());
        difference("", &before, &after)
    })
}

fn difference(path: &str, old: &serde_json::Value, new: &serde_json::Value) -> String {
    use serde_json::Value::{Array, Object};
    match (old, new) {
        _ if old == new => String::new(),
        (Object(before), Object(after)) => {
            let added = after.keys().filter(|key| !before.contains_key(*key));
            let keys = before.keys().chain(added);
            keys.map(|key| difference(&format!("{path}.{key}"), &old[key], &new[key]))
                .collect()
        }
        (Array(before), Array(after)) => (0..before.len().max(after.len()))
            .map(|at| difference(&format!("{path}.{at}"), &old[at], &new[at]))
            .collect(),
        _ => format!("\n  {path}: {old} -> {new}"),
    }
}

/// Calls `check` after each accepted command at the newest level. It describes the work it finds.
fn check_all(recording: &str, check: fn(&State, &Meta) -> Option<String>) {
    let stored = replay::stored(LEVEL).map(|path| fs::read_to_string(path).unwrap());
    let recording = stored.as_deref().unwrap_or(recording);
    let (mut player, mut trunk, mut found) = (Player::default(), "", Vec::new());
    for (number, instruction, _) in replay::lines(recording).filter(|it| it.1 != "hash") {
        trunk = instruction.strip_prefix("start\t").unwrap_or(trunk);
        if player.play(instruction).starts_with("ok")
            && player.state.level() == LEVEL
            && let Some(work) = check(&player.state, &player.meta)
        {
            found.push(format!("line {number} of {trunk}: {instruction}{work}"));
        }
    }
    assert!(found.is_empty(), "{}", found.join("\n"));
}

/// Sequences with backups, recoveries, imports and other jobs.
fn jobs() -> String {
    include_str!("../levels/5.tsv").replace(r#""level":5"#, &format!(r#""level":{LEVEL}"#))
}

#[test]
fn no_command_leaves_work_behind() {
    let random = Recorder::new(corpus::generated(4)).record(LEVEL, 40);
    check_all(&(random + &jobs()), work_left);
}

#[test]
fn no_host_failure_leaves_work_behind() {
    check_all(&jobs(), |state, last| {
        state.hosts().find_map(|host| {
            let (mut state, silent) = (state.clone(), Command::HostSilent { host: host.id });
            state
                .apply(state.revision() + 1, &Meta::host(last.at), &silent)
                .ok()?;
            work_left(&state, last)
        })
    });
}
