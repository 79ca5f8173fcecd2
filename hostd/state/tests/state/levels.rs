//! Hosts of different versions: what commands hold is listed, and what is decided stays decided.
// A test that cannot go on says so by panicking.

use std::fs;
use std::path::Path;

use crate::common::any;
use crate::replay::{self, Player};
use api::units::Millis;
use expect_test::expect;
use hostd_state::apply::level::{LEVEL, needs};
use hostd_state::apply::snapshot::{self, SnapshotError};
use hostd_state::{Command, Meta, State};
use proptest::prelude::*;
use serde_json::Value;
use sha2::{Digest, Sha256};

proptest! {
    #![proptest_config(ProptestConfig { cases: 200, ..ProptestConfig::default() })]

    #[test]
    fn whatever_is_asked_for_is_in_the_lists(log in any::sequence()) {
        for (meta, command) in log {
            prop_assert!(needs(&meta, &command).is_some(), "{command:?}");
        }
    }
}

/// The paths at which a command says nothing, and says so.
fn nothings(value: &Value, path: &str, found: &mut Vec<String>) {
    match value {
        Value::Null => found.push(path.to_owned()),
        Value::Array(values) => values.iter().for_each(|value| nothings(value, path, found)),
        Value::Object(fields) => {
            for (name, value) in fields {
                nothings(value, &format!("{path}.{name}"), found);
            }
        }
        _ => {}
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 200, ..ProptestConfig::default() })]

    /// An older host would not understand the field, and refuse what it could do.
    #[test]
    fn a_new_field_that_says_nothing_is_not_there(log in any::sequence()) {
        for (_, command) in log {
            let value = serde_json::to_value(&command).unwrap();
            let mut found = Vec::new();
            nothings(&value, value["command"].as_str().unwrap(), &mut found);
            for path in found {
                let first = include_str!("../../src/apply/levels/1.txt");
                prop_assert!(first.lines().any(|line| line == path), "{path}");
            }
        }
    }
}

#[test]
fn what_is_new_waits_until_all_hosts_know_it() {
    let meta = Meta::host(Millis(1));
    let old = Command::AuditNote;
    let new = Command::LevelRaise { level: LEVEL };
    let mut state = State::default();
    assert_eq!((state.level(), needs(&meta, &new)), (1, Some(2)));
    state.understood(&meta, &old).unwrap();
    assert_eq!(
        state.understood(&meta, &new).unwrap_err().code,
        api::ErrorCode::NotReady
    );
    state.apply(1, &meta, &new).unwrap();
    state.understood(&meta, &new).unwrap();
    // It never falls.
    state
        .apply(2, &meta, &Command::LevelRaise { level: 1 })
        .unwrap();
    assert_eq!(state.level(), LEVEL);
}

#[test]
fn a_state_of_a_later_version_is_refused() {
    let mut state = State::default();
    let raise = Command::LevelRaise { level: LEVEL + 1 };
    state.apply(1, &Meta::host(Millis(1)), &raise).unwrap();
    let bytes = snapshot::encode(&state).unwrap();
    assert!(matches!(
        snapshot::decode(&bytes),
        Err(SnapshotError::Level(level)) if level == LEVEL + 1
    ));
}

/// Some sequences of commands as they were asked for at the first level: a line each, with an empty one between two sequences.
fn first_log() -> String {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/levels/1.jsonl");
    fs::read_to_string(path).unwrap()
}

/// Hosts of the first level decide like this. If it is different now, a cluster with such hosts in it falls apart: their states are not the same
/// any more. Decide so from the next level on only ([`State::level`]). As long as no release is out, a mistake may also be mended for all.
#[test]
fn at_the_first_level_all_is_decided_as_ever() {
    let mut digest = Sha256::new();
    let (mut taken, mut refused) = (0, 0);
    for sequence in first_log().split("\n\n") {
        let mut state = State::default();
        for (revision, line) in (1..).zip(sequence.lines()) {
            let (meta, command): (Meta, Command) = serde_json::from_str(line).unwrap();
            match state.apply(revision, &meta, &command) {
                Ok(_) => taken += 1,
                Err(_) => refused += 1,
            }
        }
        digest.update(snapshot::encode(&state).unwrap());
    }
    let told = format!("{taken} taken, {refused} refused, {:x}", digest.finalize());
    expect![
        "289 taken, 293 refused, 41ce7df4d917cd645ebc31c8f5073b9cc8ee6ba17aae2fdd6cb720e29fa7f682"
    ]
    .assert_eq(&told);
}

/// Blanks human-readable text, on which no decision may depend.
fn strip_prose(value: &mut Value) {
    match value {
        Value::Array(values) => values.iter_mut().for_each(strip_prose),
        Value::Object(fields) => {
            for (name, value) in fields {
                match (name.as_str(), value) {
                    ("cause" | "next" | "message" | "hint", Value::String(text)) => text.clear(),
                    (_, value) => strip_prose(value),
                }
            }
        }
        _ => {}
    }
}

/// Rewording a stored message changes the digest above. Nothing may change this one, which covers
/// the result of every command and the state after it.
#[test]
fn level_1_decisions_do_not_depend_on_wording() {
    let mut digest = Sha256::new();
    for sequence in first_log().split("\n\n") {
        let mut state = State::default();
        for (revision, line) in (1..).zip(sequence.lines()) {
            let (meta, command): (Meta, Command) = serde_json::from_str(line).unwrap();
            let result = state.apply(revision, &meta, &command);
            let mut step = serde_json::json!([result.map(|applied| applied.outcome), state]);
            strip_prose(&mut step);
            step.sort_all_objects();
            digest.update(step.to_string());
        }
    }
    assert_eq!(
        format!("{:x}", digest.finalize()),
        "5aa64fc74e1ad997e859d2d8bb68c14253d259116dacb1fcf869773db82eda03"
    );
}

/// Replays an excerpt of a recording. The digest covers changes and states, but not their wording.
fn digest_of(recording: &str) -> String {
    let (mut player, mut digest) = (Player::default(), Sha256::new());
    for (number, instruction, recorded) in replay::lines(recording) {
        if instruction == "hash" {
            let mut state = serde_json::to_value(&player.state).unwrap();
            strip_prose(&mut state);
            state.sort_all_objects();
            digest.update(state.to_string());
        } else if let Some((code, details)) = player.play(instruction).split_once(' ') {
            assert_eq!(code, recorded, "line {number}: {instruction}: {details}");
            if code == "ok" {
                digest.update(details);
            }
        }
    }
    format!("{:x}", digest.finalize())
}

/// A changed decision would split a cluster with older hosts. Make it depend on a new `Feature`.
#[test]
fn the_decisions_of_released_levels_are_frozen() {
    let recordings = [
        include_str!("../levels/2.tsv"),
        include_str!("../levels/3.tsv"),
        include_str!("../levels/4.tsv"),
        include_str!("../levels/5.tsv"),
        include_str!("../levels/6.tsv"),
        include_str!("../levels/7.tsv"),
    ];
    let frozen = [
        "80bf726d0cc26d21f6041f203a7257151e243554130e480a8f288525ba86ea9f",
        "f1b8a6710fb3550074af241f81c3e6eed107305c13838a6454bee6adc4b1cbda",
        "86b8edaa1294f56a786d5dfc3d8b6286c74f487b0d824d78c5d6435ab1115be8",
        "011e1aa14037ee608730fc535b8a80760a218bb2f8567616bca348738cdb1d18",
        "0af99fe1b7ea5648be15d10c87571f5022a50904b3161de9ce6f277fdba2bc7f",
        "3be4f2dbe778cb9b0631730c7f1dae050fd0fa1c562ccb6b3e5047a847e145e1",
    ];
    assert_eq!(recordings.map(digest_of), frozen);
}
