//! Runs the tests of a tier that have no result for their inputs, and reports the whole tier.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use super::listing::Test;
use super::recorder::Recorder;
use super::report::{Outcome, minutes};
use super::table::Table;
use super::{Selection, Stage, Tier, Totals, prerequisites, proof};

/// The summary names the remaining tests of a group if there are at most this many.
const NAMED_MAX: usize = 120;

/// Where the tier stands after a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// Every test has passed. Outside the proof, a test may also have been skipped.
    Passed,
    /// A test has failed, in this run or an earlier run.
    Failed,
    /// No test has failed, and some have not run yet.
    Incomplete,
}

/// Limits for a resumed run.
#[derive(Debug, Clone, Copy, Default)]
pub struct Resumption<'a> {
    /// The time after which the run ends, including the build.
    pub budget: Option<Duration>,
    /// Runs and reports only these groups, unless it is empty.
    pub groups: &'a [String],
    /// Selects the proof's variant. The default follows from the images, so a resumed run keeps it.
    pub seed: Option<u64>,
}

/// Tests whose duration is reported together.
#[derive(Debug)]
pub(super) struct Group {
    pub(super) name: String,
    pub(super) tests: Vec<Test>,
}

impl Selection<'_> {
    /// Runs the tests that have no result, and prints all results and what is left.
    pub fn resume(&self, resumption: Resumption<'_>) -> Result<Verdict> {
        let deadline = resumption.budget.map(|budget| Instant::now() + budget);
        let table = Table::read()?;
        let tests = self.build(&table)?;
        let mut recorder = Recorder::open()?;
        let mut groups = self.stage_groups(&tests);
        let mut environment = prerequisites::Environment::new();
        if self.tier == Some(Tier::Prove) {
            let seed = resumption.seed.map_or_else(|| recorder.seed(), Ok)?;
            groups.extend(proof::groups(&table.groups, &tests, seed)?);
            environment.insert(proof::SEED_VARIABLE.to_owned(), seed.to_string());
        }
        let names = Vec::from_iter(groups.iter().map(|group| group.name.clone()));
        for wanted in resumption.groups {
            ensure!(names.contains(wanted), "`{wanted}` is not in {names:?}");
        }
        groups.retain(|it| resumption.groups.is_empty() || resumption.groups.contains(&it.name));
        let selected = groups.iter().flat_map(|group| &group.tests);
        environment.extend(prerequisites::provide(selected.clone())?);
        recorder.read_inputs(selected, &environment)?;
        let mut totals = Totals::default();
        for group in &groups {
            for mut batch in due_batches(group, &recorder) {
                let now = Instant::now();
                batch.retain(|test| deadline.is_none_or(|it| now + recorder.duration(test) < it));
                if batch.is_empty() {
                    continue;
                }
                println!("== {}: {} tests", group.name, batch.len());
                // A runner that fails is not recorded, and does not hold up the other batches.
                match self.run_batch(&batch, &environment, deadline) {
                    Ok(results) => recorder.record(&batch, &results, now.elapsed())?,
                    Err(error) => totals.add_failure(&group.name, &format!("{error:#}")),
                }
            }
        }
        let may_skip = self.tier != Some(Tier::Prove);
        let (text, verdict) = summarize(&groups, &recorder, totals, may_skip);
        println!("{text}");
        Ok(verdict)
    }

    /// One group for each stage of the tier.
    fn stage_groups(&self, tests: &[Test]) -> Vec<Group> {
        let of_stage = |stage: &Stage| {
            let tests = tests
                .iter()
                .filter(|it| it.stage == *stage && it.is_in_tier);
            Group {
                name: stage.name().to_owned(),
                tests: tests.cloned().collect(),
            }
        };
        let mut groups = Vec::from_iter(self.stages.iter().map(of_stage));
        groups.retain(|group| !group.tests.is_empty());
        groups
    }
}

/// Splits the tests without a final result into batches of one stage. Each batch is recorded when it
/// ends, and nextest runs its tests in parallel as far as they allow it.
fn due_batches(group: &Group, recorder: &Recorder) -> Vec<Vec<Test>> {
    // A skipped test runs again, because its prerequisites may have been installed since.
    let is_due = |test: &&Test| {
        let entry = recorder.entry(test);
        entry.is_none_or(|it| matches!(it.result.outcome, Outcome::Skipped(_)))
    };
    let due = Vec::from_iter(group.tests.iter().filter(is_due).cloned());
    let stages = due.chunk_by(|a, b| a.stage == b.stage);
    let batches = stages.flat_map(|tests| {
        tests.chunks(match tests[0].stage {
            Stage::Unit | Stage::Browser | Stage::Intel => usize::MAX,
            Stage::Kvm => 100,
            Stage::Testbed => 12,
        })
    });
    batches.map(<[Test]>::to_vec).collect()
}

fn summarize(
    groups: &[Group],
    recorder: &Recorder,
    mut totals: Totals,
    may_skip: bool,
) -> (String, Verdict) {
    let (mut text, mut left, mut total) = (String::new(), 0, Duration::ZERO);
    for group in groups {
        let (mut time, mut missing) = (Duration::ZERO, Vec::new());
        for test in &group.tests {
            let Some(entry) = recorder.entry(test) else {
                missing.push(test);
                continue;
            };
            time += entry.share;
            let result = entry.result.clone();
            totals.add(if may_skip { result } else { result.required() });
        }
        totals.add_time(&group.name, time, None);
        (left, total) = (left + missing.len(), total + time);
        if !missing.is_empty() {
            text += &format!("== Left in {}: {} tests\n", group.name, missing.len());
        }
        for test in missing.iter().filter(|_| missing.len() <= NAMED_MAX) {
            text += &match recorder.duration(test) {
                Duration::ZERO => format!("{test}\n"),
                time => format!("{test} (at least {})\n", minutes(time).trim()),
            };
        }
    }
    totals.add_time("total", total, None);
    let verdict = match (totals.failed(), left) {
        (0, 0) => Verdict::Passed,
        (0, _) => Verdict::Incomplete,
        _ => Verdict::Failed,
    };
    (format!("{text}{totals}, {left} left"), verdict)
}

#[cfg(test)]
pub(super) mod tests {
    use std::rc::Rc;

    use expect_test::expect;

    use super::super::ledger::Ledger;
    use super::super::ledger::tests::entry;
    use super::super::listing::Binary;
    use super::*;

    pub fn test(name: &str) -> Test {
        let binary = Binary {
            id: "lab".to_owned(),
            directory: "testbed".into(),
            programs: Vec::new(),
        };
        Test {
            stage: Stage::Testbed,
            binary: Rc::new(binary),
            name: name.to_owned(),
            is_in_tier: true,
            declared: Default::default(),
        }
    }

    fn group(names: &[&str]) -> Group {
        Group {
            name: "pools".to_owned(),
            tests: names.iter().copied().map(test).collect(),
        }
    }

    const ALL: [&str; 6] = ["changed", "failed", "long", "new", "passed", "skipped"];

    fn recorder() -> Recorder {
        let mut ledger = Ledger::open(tempfile::tempdir().unwrap().path()).unwrap();
        let failed = || Outcome::Failed("lost a write".to_owned());
        let entries = vec![
            entry("lab changed", "old", 2, failed()),
            entry("lab failed", "now", 4, failed()),
            entry("lab long", "now", 1250, Outcome::Interrupted),
            entry("lab passed", "now", 120, Outcome::Passed),
            entry("lab skipped", "now", 0, Outcome::Skipped("no Ceph".into())),
        ];
        ledger.record(entries).unwrap();
        Recorder::with_inputs(ledger, &group(&ALL).tests, "now")
    }

    #[test]
    fn only_tests_without_a_final_result_for_their_inputs_run() {
        let due = due_batches(&group(&ALL), &recorder());
        assert_eq!(due, [group(&["changed", "long", "new", "skipped"]).tests]);
    }

    #[test]
    fn the_summary_covers_earlier_runs_and_a_skip_fails_the_proof() {
        let summary = |names: &[&str], may_skip| {
            summarize(&[group(names)], &recorder(), Totals::default(), may_skip)
        };
        assert_eq!(summary(&["passed", "skipped"], true).1, Verdict::Passed);
        assert_eq!(summary(&["passed", "skipped"], false).1, Verdict::Failed);
        assert_eq!(summary(&["passed", "new"], false).1, Verdict::Incomplete);
        expect![[r#"
            == Left in pools: 3 tests
            lab changed
            lab long (at least 20 min 50 s)
            lab new
            == Last output of lab failed
            lost a write
            == Last output of lab skipped
            a prerequisite is missing: no Ceph
            == Slowest tests
              120.0 s  lab passed
                4.0 s  lab failed
                0.0 s  lab skipped
            == Stage times
              1 min  2 s  pools
              1 min  2 s  total
            == Results
            FAILED lab failed
            FAILED lab skipped
            1 passed, 2 failed, 0 skipped, 3 left"#]]
        .assert_eq(&summary(&ALL, false).0);
    }
}
