//! The recorded results: a file of JSON lines, each with the digest of what its test depended on.

use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::io::Write;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};

use super::report::{Outcome, TestResult};

/// Beyond twice this many entries, the older ones are dropped unless they are failures.
const ENTRIES_KEPT: usize = 20_000;

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Entry {
    pub(super) result: TestResult,
    /// See [`super::inputs`].
    pub(super) inputs: String,
    /// The test's part of its batch's wall time. Tests run in parallel, so this can be less than
    /// the test's own time.
    pub(super) share: Duration,
}

#[derive(Debug)]
pub(super) struct Ledger {
    file: File,
    /// By the test's name and inputs.
    entries: BTreeMap<(String, String), Entry>,
    /// The last known duration of each test, with any inputs.
    durations: BTreeMap<String, Duration>,
}

impl Ledger {
    /// Opens the results in `directory`. Several runs may append to them at once.
    pub(super) fn open(directory: &Path) -> Result<Self> {
        fs::create_dir_all(directory)?;
        let path = directory.join("results.jsonl");
        let open = || OpenOptions::new().append(true).create(true).open(&path);
        open().with_context(|| format!("opening {}", path.display()))?;
        // A line that a crash has cut short is ignored, so its test runs again.
        let bytes = fs::read(&path)?;
        let lines = bytes.split(|byte| *byte == b'\n');
        let mut entries = Vec::from_iter(lines.filter_map(|it| serde_json::from_slice(it).ok()));
        if entries.len() > 2 * ENTRIES_KEPT {
            let recent = entries.split_off(entries.len() - ENTRIES_KEPT);
            entries.retain(|it: &Entry| it.result.outcome.is_failure());
            entries.extend(recent);
            let mut shorter = tempfile::NamedTempFile::new_in(directory)?;
            append(shorter.as_file_mut(), &entries)?;
            shorter.persist(&path)?;
        }
        let mut ledger = Self {
            file: open()?,
            entries: BTreeMap::new(),
            durations: BTreeMap::new(),
        };
        entries.into_iter().for_each(|it| ledger.merge(it));
        Ok(ledger)
    }

    /// Stores `entries` durably.
    pub(super) fn record(&mut self, entries: Vec<Entry>) -> Result<()> {
        append(&mut self.file, &entries).context("recording test results")?;
        entries.into_iter().for_each(|it| self.merge(it));
        Ok(())
    }

    /// The entry that counts for a test, unless the test has not finished with these inputs.
    pub(super) fn entry(&self, name: &str, inputs: &str) -> Option<&Entry> {
        self.entries.get(&(name.to_owned(), inputs.to_owned()))
    }

    /// How long the test is expected to take at least.
    pub(super) fn duration(&self, name: &str) -> Duration {
        self.durations.get(name).copied().unwrap_or_default()
    }

    /// A failure is final for its inputs: a rerun that passes only shows that the test is flaky.
    fn merge(&mut self, entry: Entry) {
        let result = &entry.result;
        let known = self.durations.entry(result.name.clone()).or_default();
        match result.outcome {
            Outcome::Passed => *known = result.time,
            Outcome::Interrupted => return *known = result.time.max(*known),
            Outcome::Failed(_) | Outcome::Skipped(_) => {}
        }
        let key = (result.name.clone(), entry.inputs.clone());
        let is_final = match self.entries.get(&key).map(|it| &it.result.outcome) {
            Some(Outcome::Failed(_)) => true,
            Some(Outcome::Passed) => matches!(result.outcome, Outcome::Skipped(_)),
            _ => false,
        };
        if !is_final {
            self.entries.insert(key, entry);
        }
    }
}

fn append(file: &mut File, entries: &[Entry]) -> Result<()> {
    // The leading line break ends a line that a crash has cut short.
    let mut lines = b"\n".to_vec();
    for entry in entries {
        serde_json::to_writer(&mut lines, entry)?;
        lines.push(b'\n');
    }
    file.write_all(&lines)?;
    Ok(file.sync_data()?)
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub fn entry(name: &str, inputs: &str, seconds: u64, outcome: Outcome) -> Entry {
        let time = Duration::from_secs(seconds);
        Entry {
            result: TestResult {
                name: name.to_owned(),
                time,
                outcome,
            },
            inputs: inputs.to_owned(),
            share: time / 2,
        }
    }

    fn outcome(ledger: &Ledger, name: &str, inputs: &str) -> Option<Outcome> {
        Some(ledger.entry(name, inputs)?.result.outcome.clone())
    }

    #[test]
    fn results_survive_a_crash_and_a_rerun_does_not_hide_a_failure() {
        let directory = tempfile::tempdir().unwrap();
        let open = || Ledger::open(directory.path()).unwrap();
        let failed = Outcome::Failed("lost a write".to_owned());
        let mut ledger = open();
        let first = [("a", Outcome::Passed), ("b", failed.clone())];
        let first = first.map(|(name, outcome)| entry(name, "one", 1, outcome));
        ledger.record(first.into()).unwrap();
        ledger.file.write_all(br#"{"result":{"name":"c"#).unwrap();

        let again = ["d", "b"].map(|name| entry(name, "one", 1, Outcome::Passed));
        open().record(again.into()).unwrap();
        let outcomes = ["a", "b", "c", "d"].map(|it| outcome(&open(), it, "one"));
        let passed = || Some(Outcome::Passed);
        assert_eq!(outcomes, [passed(), Some(failed), None, passed()]);
    }

    #[test]
    fn other_inputs_keep_only_the_durations() {
        let directory = tempfile::tempdir().unwrap();
        let mut ledger = Ledger::open(directory.path()).unwrap();
        let entries = vec![
            entry("a", "old", 90, Outcome::Passed),
            entry("b", "old", 600, Outcome::Interrupted),
            entry("b", "old", 30, Outcome::Interrupted),
            entry("c", "old", 5, Outcome::Failed(String::new())),
        ];
        ledger.record(entries).unwrap();
        for (name, inputs) in [("a", "new"), ("b", "old"), ("c", "new")] {
            assert_eq!(outcome(&ledger, name, inputs), None);
        }
        let seconds = ["a", "b", "c"].map(|name| ledger.duration(name).as_secs());
        assert_eq!(seconds, [90, 600, 0]);
    }

    #[test]
    fn a_long_ledger_loses_its_old_passes_but_no_failure() {
        let directory = tempfile::tempdir().unwrap();
        let open = || Ledger::open(directory.path()).unwrap();
        let mut entries = vec![entry("a", "0", 1, Outcome::Failed(String::new()))];
        let passes = 1..=2 * ENTRIES_KEPT;
        entries.extend(passes.map(|it| entry("a", &it.to_string(), 1, Outcome::Passed)));
        append(&mut open().file, &entries).unwrap();
        let later = entry("b", "0", 1, Outcome::Passed);
        open().record(vec![later]).unwrap();
        let ledger = open();
        let found = [("a", "0"), ("a", "1"), ("a", "40000"), ("b", "0")];
        let found = found.map(|(name, inputs)| ledger.entry(name, inputs).is_some());
        assert_eq!(found, [true, false, true, true]);
    }
}
