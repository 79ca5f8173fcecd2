//! The summary of a test run, assembled from nextest's JUnit reports.
//!
//! A test whose prerequisites are missing passes as far as nextest can tell. Such a test prints
//! `SKIP: reason` or `skipped NAME: reason`, and is counted as skipped here.

use std::fmt;
use std::time::Duration;

use anyhow::{Context, Result};
use regex::Regex;
use serde::{Deserialize, Serialize};

/// How many lines of each output stream of a failed test the summary repeats.
const TAIL_LINES: usize = 60;
/// How many of the slowest tests the summary lists.
const SLOWEST: usize = 10;

/// The result of one test.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct TestResult {
    /// The binary's ID and the test's name.
    pub(super) name: String,
    pub(super) time: Duration,
    pub(super) outcome: Outcome,
}

impl TestResult {
    /// Turns a skip into a failure.
    pub(super) fn required(mut self) -> Self {
        if let Outcome::Skipped(reason) = &self.outcome {
            self.outcome = Outcome::Failed(format!("a prerequisite is missing: {reason}"));
        }
        self
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Outcome {
    Passed,
    /// With the end of the test's output.
    Failed(String),
    /// With the reason.
    Skipped(String),
    /// The time budget ended the test.
    Interrupted,
}

impl Outcome {
    pub(super) fn is_failure(&self) -> bool {
        matches!(self, Self::Failed(_))
    }
}

/// The results of a test run.
#[derive(Debug, Default)]
pub struct Totals {
    passed: usize,
    /// Tests outside the selected tier.
    excluded: usize,
    /// Test name and reason.
    skipped: Vec<(String, String)>,
    /// Test name and the end of its output.
    failures: Vec<(String, String)>,
    test_times: Vec<(Duration, String)>,
    /// Name, time and budget.
    stage_times: Vec<(String, Duration, Option<Duration>)>,
}

impl Totals {
    pub(super) fn failed(&self) -> usize {
        self.failures.len()
    }

    pub(super) fn add_time(&mut self, stage: &str, time: Duration, budget: Option<Duration>) {
        self.stage_times.push((stage.to_owned(), time, budget));
    }

    pub(super) fn add_excluded(&mut self, count: usize) {
        self.excluded += count;
    }

    pub(super) fn add_failure(&mut self, name: &str, output: &str) {
        self.failures.push((name.to_owned(), output.to_owned()));
    }

    pub(super) fn add(&mut self, result: TestResult) {
        match result.outcome {
            Outcome::Passed => self.passed += 1,
            Outcome::Failed(output) => self.add_failure(&result.name, &output),
            Outcome::Skipped(reason) => self.skipped.push((result.name.clone(), reason)),
            Outcome::Interrupted => return,
        }
        let entry = (result.time, result.name);
        let position = self.test_times.partition_point(|other| *other > entry);
        self.test_times.insert(position, entry);
    }
}

/// The results of the tests that ran according to a JUnit report.
pub(super) fn parse(xml: &str) -> Result<Vec<TestResult>> {
    // With one test thread, libtest prints the test's name in front of its first line.
    let skip = Regex::new(r"(?m)^(?:test \S+ \.\.\. )?(?:SKIP|skipped)(?: \S+)?: (.+)$")?;
    let report = roxmltree::Document::parse(xml).context("parsing the JUnit report")?;
    let mut results = Vec::new();
    for test in report.descendants() {
        let child = |tag: &str| test.children().find(|node| node.has_tag_name(tag));
        if !test.has_tag_name("testcase") || child("skipped").is_some() {
            continue;
        }
        let attribute = |key: &str| {
            test.attribute(key)
                .with_context(|| format!("a test in the JUnit report has no {key}"))
        };
        let streams = ["system-out", "system-err"]
            .map(|tag| child(tag).and_then(|node| node.text()).unwrap_or_default());
        let outcome = if let Some(failure) = child("failure").or(child("error")) {
            let kind = failure.attribute("type").unwrap_or_default();
            Outcome::Failed(format!("{}\n{kind}", streams.map(tail).join("\n")))
        } else if let Some(found) = streams.iter().find_map(|text| skip.captures(text)) {
            Outcome::Skipped(found[1].to_owned())
        } else {
            Outcome::Passed
        };
        results.push(TestResult {
            name: format!("{} {}", attribute("classname")?, attribute("name")?),
            time: Duration::try_from_secs_f64(attribute("time")?.parse()?)?,
            outcome,
        });
    }
    Ok(results)
}

pub(super) fn minutes(time: Duration) -> String {
    format!("{:3} min {:2} s", time.as_secs() / 60, time.as_secs() % 60)
}

pub(super) fn tail(text: &str) -> String {
    let lines: Vec<&str> = text.lines().collect();
    lines[lines.len().saturating_sub(TAIL_LINES)..].join("\n")
}

impl fmt::Display for Totals {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (name, output) in &self.failures {
            writeln!(f, "== Last output of {name}\n{}", output.trim())?;
        }
        writeln!(f, "== Slowest tests")?;
        for (time, name) in self.test_times.iter().take(SLOWEST) {
            writeln!(f, "{:7.1} s  {name}", time.as_secs_f64())?;
        }
        writeln!(f, "== Stage times")?;
        for (stage, time, budget) in &self.stage_times {
            write!(f, "{}  {stage}", minutes(*time))?;
            if let Some(budget) = budget {
                let verdict = if time > budget { "OVER" } else { "within" };
                write!(f, ", {verdict} its budget of {} min", budget.as_secs() / 60)?;
            }
            writeln!(f)?;
        }
        writeln!(f, "== Results")?;
        for (name, reason) in &self.skipped {
            writeln!(f, "skipped {name}: {reason}")?;
        }
        if self.excluded > 0 {
            let count = self.excluded;
            writeln!(
                f,
                "skipped {count} long tests: `make prove` and `make test-full` run them"
            )?;
        }
        for (name, _) in &self.failures {
            writeln!(f, "FAILED {name}")?;
        }
        let (passed, failed) = (self.passed, self.failed());
        let skipped = self.skipped.len() + self.excluded;
        write!(f, "{passed} passed, {failed} failed, {skipped} skipped")
    }
}

#[cfg(test)]
mod tests {
    use expect_test::expect;

    use super::*;

    #[test]
    fn passes_failures_crashes_and_skips_are_counted() {
        let report = r#"<testsuites><testsuite name="kvm">
            <testcase classname="kvm" name="a" time="0.1">
                <system-out>test a ... skipped a: no image</system-out></testcase>
            <testcase classname="kvm" name="b" time="2.0"><failure type="test failure"/>
                <system-err>SKIP: one part, and then it failed</system-err></testcase>
            <testcase classname="kvm" name="c" time="0.2">
                <system-err>SKIP: no /dev/kvm</system-err></testcase>
            <testcase classname="kvm" name="d" time="61.5">
                <system-out>pages skipped: 4</system-out></testcase>
            <testcase classname="kvm" name="e" time="3.0"><error type="test abort"/>
                <system-err>kvm-runner: the guest died</system-err></testcase>
        </testsuite></testsuites>"#;
        let mut totals = Totals::default();
        let results = parse(report).unwrap();
        assert_eq!(results.len(), 5);
        results.into_iter().for_each(|result| totals.add(result));
        totals.add_excluded(3);
        totals.add_time("kvm", Duration::from_secs(67), Some(Duration::from_mins(1)));
        expect![[r#"
            == Last output of kvm b
            SKIP: one part, and then it failed
            test failure
            == Last output of kvm e
            kvm-runner: the guest died
            test abort
            == Slowest tests
               61.5 s  kvm d
                3.0 s  kvm e
                2.0 s  kvm b
                0.2 s  kvm c
                0.1 s  kvm a
            == Stage times
              1 min  7 s  kvm, OVER its budget of 1 min
            == Results
            skipped kvm a: no image
            skipped kvm c: no /dev/kvm
            skipped 3 long tests: `make prove` and `make test-full` run them
            FAILED kvm b
            FAILED kvm e
            1 passed, 2 failed, 5 skipped"#]]
        .assert_eq(&totals.to_string());
    }

    #[test]
    fn a_truncated_report_is_an_error() {
        assert!(parse("<testsuites><test").is_err());
    }
}
