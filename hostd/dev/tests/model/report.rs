//! Collects the differences of all runs, and groups them by step and field.

use std::collections::{BTreeMap, BTreeSet};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Result, ensure};
use serde_json::Value;

use crate::model::ANY;
use crate::steps::{self, Sequence};

/// The result of one run.
#[derive(Default)]
pub struct Outcome {
    /// The steps that applied.
    pub steps: Sequence,
    pub duration: Duration,
    differences: Vec<Difference>,
}

struct Difference {
    /// The steps that led to it.
    steps: Sequence,
    path: String,
    message: String,
}

#[derive(Default)]
pub struct Report {
    runs: usize,
    failed: usize,
    groups: BTreeMap<String, Vec<Difference>>,
}

impl Outcome {
    /// A difference that persists is recorded once.
    pub fn add(&mut self, path: &str, message: String) {
        if !(self.differences.iter()).any(|it| it.path == path && it.message == message) {
            self.differences.push(Difference {
                steps: self.steps.clone(),
                path: path.to_owned(),
                message,
            });
        }
    }

    /// Compares field by field, and fills in the values that the product may choose.
    pub fn compare(&mut self, path: &str, expected: &mut Value, found: &Value) {
        match (expected, found) {
            (expected, _) if expected == found => {}
            (expected, _) if *expected == ANY => *expected = found.clone(),
            (Value::Object(expected), Value::Object(fields)) => {
                for key in BTreeSet::from_iter(expected.keys().chain(fields.keys()).cloned()) {
                    let mut absent = Value::Null;
                    let expected = expected.get_mut(&key).unwrap_or(&mut absent);
                    self.compare(&format!("{path}.{key}"), expected, &found[&key]);
                }
            }
            (Value::Array(expected), Value::Array(found)) if expected.len() == found.len() => {
                for (index, (expected, found)) in expected.iter_mut().zip(found).enumerate() {
                    self.compare(&format!("{path}.{index}"), expected, found);
                }
            }
            (expected, _) => self.compare_whole(path, expected, found),
        }
    }

    pub fn compare_whole(&mut self, path: &str, expected: &Value, found: &Value) {
        if expected != found && !(is_empty(expected) && is_empty(found)) {
            self.add(path, format!("expected {expected}, found {found}"));
        }
    }
}

/// Replies omit such values.
fn is_empty(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Bool(it) => !it,
        Value::Number(it) => it.as_u64() == Some(0),
        Value::String(it) => it.is_empty(),
        Value::Array(it) => it.is_empty(),
        Value::Object(it) => it.is_empty(),
    }
}

impl Report {
    pub fn add(&mut self, outcome: Outcome) {
        let has_failed = !outcome.differences.is_empty();
        let (verdict, seconds) = (
            if has_failed { "FAILED" } else { "ok" },
            outcome.duration.as_secs(),
        );
        println!(
            "{verdict:6} {seconds:3} s  {}",
            steps::print(&outcome.steps)
        );
        if let Some(first) = outcome.differences.first() {
            println!(
                "    step {}, {}: {}",
                first.steps.len(),
                first.path,
                first.message
            );
        }
        self.runs += 1;
        self.failed += usize::from(has_failed);
        for difference in outcome.differences {
            let step = difference.steps.last().map(|it| it.name());
            let field = difference.path.replace(|it: char| it.is_ascii_digit(), "");
            let group = format!("{step:?} {field}");
            self.groups.entry(group).or_default().push(difference);
        }
    }

    /// Prints the shortest example of each group.
    pub fn finish(self) -> Result<ExitCode> {
        let mut examples = BTreeMap::<_, Vec<_>>::new();
        for group in self.groups.values() {
            if let Some(it) = group.iter().min_by_key(|it| it.steps.len()) {
                let line = format!("{}: {} [{}x]", it.path, it.message, group.len());
                let sequence = (it.steps.len(), steps::print(&it.steps));
                examples.entry(sequence).or_default().push(line);
            }
        }
        for ((_, steps), lines) in examples {
            println!("\nLQX_MODEL_STEPS={steps}\n    {}", lines.join("\n    "));
        }
        ensure!(self.runs > 0, "no sequence was selected");
        println!("\n{} of {} sequences failed", self.failed, self.runs);
        Ok(ExitCode::from(u8::from(self.failed > 0)))
    }
}
