//! Records each result under the inputs that its test had when the run began.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use anyhow::{Result, ensure};

use super::inputs::{Inputs, Locations};
use super::ledger::{Entry, Ledger};
use super::listing::Test;
use super::prerequisites::Environment;
use super::report::{Outcome, TestResult};
use super::{Stage, programs, proof};
use crate::artifacts::{dist_directory, repository};
use crate::{qemu, verifier};

pub(super) struct Recorder {
    ledger: Ledger,
    /// By the test's name.
    inputs: BTreeMap<String, String>,
    /// When each built file that the run uses was modified.
    built: BTreeMap<PathBuf, Option<SystemTime>>,
}

impl Recorder {
    pub(super) fn open() -> Result<Self> {
        let directory = std::env::var_os("LQX_RESULTS").map(PathBuf::from);
        let directory = directory.unwrap_or_else(|| repository().join("target/test-results"));
        Ok(Self {
            ledger: Ledger::open(&directory)?,
            inputs: BTreeMap::new(),
            built: BTreeMap::new(),
        })
    }

    /// Must precede the tests. The source may be edited afterwards, but nothing may be rebuilt.
    pub(super) fn read_inputs<'a>(
        &mut self,
        tests: impl Iterator<Item = &'a Test>,
        environment: &Environment,
    ) -> Result<()> {
        let mut inputs = Inputs::new(locations(environment)?)?;
        for test in tests {
            self.inputs.insert(test.to_string(), inputs.of(test)?);
            for file in built_files(test) {
                self.built.entry(file).or_insert_with_key(|it| modified(it));
            }
        }
        Ok(())
    }

    /// A number that changes with the images.
    pub(super) fn seed(&self) -> Result<u64> {
        let digest = Inputs::new(locations(&Environment::new())?)?.of_images("")?;
        Ok(u64::from_str_radix(&digest[..4], 16)?)
    }

    pub(super) fn entry(&self, test: &Test) -> Option<&Entry> {
        let name = test.to_string();
        self.ledger.entry(&name, self.inputs.get(&name)?)
    }

    /// How long the test is expected to take at least.
    pub(super) fn duration(&self, test: &Test) -> Duration {
        self.ledger.duration(&test.to_string())
    }

    /// Records the results of a batch that has taken `elapsed`.
    pub(super) fn record(
        &mut self,
        batch: &[Test],
        results: &[TestResult],
        elapsed: Duration,
    ) -> Result<()> {
        for file in batch.iter().flat_map(built_files) {
            let is_same = self.built.get(&file) == Some(&modified(&file));
            ensure!(is_same, "{} was rebuilt during the run", file.display());
        }
        let results = match batch {
            [suite] if suite.stage == Stage::Browser => &[as_one(suite, results, elapsed)],
            _ => results,
        };
        let sum: Duration = results.iter().map(|it| it.time).sum();
        let scale = elapsed.div_duration_f64(sum.max(Duration::from_millis(1)));
        let entries = results.iter().filter_map(|result| {
            Some(Entry {
                inputs: self.inputs.get(&result.name)?.clone(),
                share: result.time.mul_f64(scale),
                result: result.clone(),
            })
        });
        self.ledger.record(entries.collect())
    }

    #[cfg(test)]
    pub(super) fn with_inputs(ledger: Ledger, tests: &[Test], inputs: &str) -> Self {
        let inputs = tests.iter().map(|it| (it.to_string(), inputs.to_owned()));
        Self {
            ledger,
            inputs: inputs.collect(),
            built: BTreeMap::new(),
        }
    }
}

/// The browser tests cannot be listed in advance, so they have one result.
fn as_one(suite: &Test, results: &[TestResult], time: Duration) -> TestResult {
    let failed = results.iter().filter(|it| it.outcome.is_failure());
    let failed = Vec::from_iter(failed.map(|it| it.name.as_str()));
    let mut outcomes = results.iter().map(|it| it.outcome.clone());
    let outcome = match (&failed[..], results) {
        (_, []) => Outcome::Interrupted,
        ([], _) => (outcomes.find(|it| *it != Outcome::Passed)).unwrap_or(Outcome::Passed),
        _ => Outcome::Failed(failed.join("\n")),
    };
    TestResult {
        name: suite.to_string(),
        time,
        outcome,
    }
}

fn locations(environment: &Environment) -> Result<Locations> {
    Ok(Locations {
        repository: repository().canonicalize()?,
        dist: dist_directory(),
        programs: programs()?,
        qemu: qemu::program(),
        verifier: verifier::kernel().ok(),
        older: environment.get("LQX_OLDER").map(PathBuf::from),
        proof_seed: environment.get(proof::SEED_VARIABLE).cloned(),
    })
}

fn built_files(test: &Test) -> Vec<PathBuf> {
    let mut files = test.binary.programs.clone();
    if matches!(test.stage, Stage::Kvm | Stage::Testbed | Stage::Intel) {
        files.push(dist_directory().join("manifest.json"));
    }
    if test.stage == Stage::Testbed {
        files.extend(verifier::kernel().ok());
    }
    files
}

fn modified(file: &Path) -> Option<SystemTime> {
    file.metadata().and_then(|it| it.modified()).ok()
}
