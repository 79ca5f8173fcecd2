//! Records the decisions of one build and compares another build with them.
//!
//! A recording has one instruction per line, followed by a tab and its result. Sequences branch
//! off a common trunk, so that their set-up runs only once. `docs/testing.md` has the commands.

pub mod corpus;
pub mod recorder;

use std::collections::HashMap;
use std::path::PathBuf;
use std::{env, fs};

use hostd_state::apply::level::LEVEL;
use hostd_state::apply::snapshot;
use hostd_state::rules::can;
use hostd_state::{Command, Meta, State};
use sha2::{Digest, Sha256};

use self::recorder::Recorder;

/// Executes the instructions of a recording.
#[derive(Default)]
pub struct Player {
    pub state: State,
    /// The metadata of the last command.
    pub meta: Meta,
    trunk: State,
    parsed: HashMap<String, Command>,
}

impl Player {
    pub fn play(&mut self, instruction: &str) -> String {
        match instruction.split('\t').collect::<Vec<_>>()[..] {
            ["start", _name] => self.state = State::default(),
            ["branch"] => self.trunk = self.state.clone(),
            ["return"] => self.state = std::mem::take(&mut self.trunk),
            ["hash"] => return format!("{:x}", Sha256::digest(self.dump())),
            ["apply", term, meta, command] => {
                self.meta = api::json::from_slice(meta.as_bytes()).unwrap();
                self.meta.term = term.parse().unwrap();
                return self.apply(command);
            }
            _ => panic!("invalid instruction: {instruction}"),
        }
        String::new()
    }

    fn apply(&mut self, json: &str) -> String {
        let parse = || api::json::from_slice(json.as_bytes()).unwrap();
        let command = self.parsed.entry(json.to_owned()).or_insert_with(parse);
        let revision = self.state.revision() + 1;
        match self.state.apply(revision, &self.meta, command) {
            Ok(applied) => {
                let mut result = format!("ok {:?}", applied.outcome);
                for it in applied.changes {
                    let (id, project) = (it.id.as_u128(), it.project.0.as_u128());
                    result += &format!(", {:?} {:?} {id:x} in {project:x}", it.op, it.noun);
                }
                result
            }
            Err(it) => format!("{:?} {:?} {:?}", it.code, it.message, it.hint),
        }
    }

    /// The state's snapshot, and the actions that the API offers for the first few VMs.
    fn dump(&self) -> Vec<u8> {
        let mut bytes = snapshot::encode(&self.state).unwrap();
        for vm in self.state.vms().take(4) {
            bytes.extend_from_slice(format!("\n{:?}", can::all(&self.state, vm)).as_bytes());
        }
        bytes
    }
}

/// The number, instruction and result of each line.
pub fn lines(recording: &str) -> impl Iterator<Item = (usize, &str, &str)> {
    (1..).zip(recording.lines()).map(|(number, line)| {
        let (instruction, result) = line.rsplit_once('\t').unwrap();
        (number, instruction, result)
    })
}

/// Describes the first difference in each trunk and its branches.
fn differences(recording: &str) -> Vec<String> {
    let mut player = Player::default();
    let (mut trunk, mut found) = (None, Vec::new());
    for (number, instruction, recorded) in lines(recording) {
        trunk = instruction.strip_prefix("start\t").or(trunk);
        let Some(name) = trunk else { continue };
        let result = player.play(instruction);
        if result != recorded {
            found.push(format!(
                "line {number} of {name}: {instruction}\n  recorded: {recorded}\n  replayed: {result}"
            ));
            if instruction == "hash" && found.len() == 1 {
                println!("{}", String::from_utf8_lossy(&player.dump()));
            }
            trunk = None;
        }
    }
    found
}

/// The recording of `level` in the directory `LQX_REPLAY`, if that is set.
pub fn stored(level: u32) -> Option<PathBuf> {
    Some(PathBuf::from(env::var_os("LQX_REPLAY")?).join(format!("{level}.txt")))
}

/// With `LQX_RECORD`, the number of sequences per level, writes the recordings instead.
#[test]
fn a_recording_replays_identically() {
    let only: Option<String> = env::var("LQX_LEVELS").ok();
    let is_chosen = |level: &u32| {
        only.as_ref()
            .is_none_or(|it| it.contains(&level.to_string()))
    };
    let levels = (1..=LEVEL).filter(is_chosen);
    if let Ok(count) = env::var("LQX_RECORD") {
        let recorder = Recorder::new([corpus::captured(), corpus::generated(40)].concat());
        for level in levels {
            let recording = recorder.record(level, count.parse().unwrap());
            fs::write(stored(level).expect("LQX_REPLAY is set"), recording).unwrap();
        }
        return;
    }
    let recorder = Recorder::new(corpus::generated(1));
    let mut different = 0;
    for level in levels {
        let found = differences(&match stored(level) {
            Some(path) => fs::read_to_string(path).unwrap(),
            None => recorder.record(level, 3),
        });
        println!("level {level}: {} differences", found.len());
        found.iter().for_each(|it| println!("{it}"));
        different += found.len();
    }
    assert_eq!(different, 0);
}

#[test]
fn a_replay_detects_a_different_outcome_or_state() {
    let recording = Recorder::new(corpus::generated(1)).record(LEVEL, 3);
    for (from, to) in [("Put Host", "Put Vm"), ("0.1.0", "0.1.1")] {
        assert_eq!(differences(&recording.replace(from, to)).len(), 1, "{from}");
    }
}
