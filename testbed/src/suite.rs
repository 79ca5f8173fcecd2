//! Runs the test suite in stages with cargo-nextest and prints one summary.
//!
//! The name of a test binary selects its [`Stage`]. `.config/nextest.toml` defines the scheduling
//! and the contents of the short [`Tier`].

mod ledger;
mod report;
mod resume;

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clap::ValueEnum;
use rustix::process::{Pid, Signal, kill_process};
use serde::Deserialize;

pub use self::report::Totals;
use self::report::{Outcome, TestResult};
use self::resume::Batch;
pub use self::resume::Verdict;
use crate::artifacts::{repository, sibling_program};

/// A group of tests with the same prerequisites.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Stage {
    /// Tests that need neither KVM nor an appliance.
    #[value(name = "native", alias = "unit")]
    Unit,
    /// Tests that need `/dev/kvm`.
    Kvm,
    /// Tests that boot appliances.
    #[value(name = "appliance", alias = "testbed")]
    Testbed,
    /// Tests of the dashboard against the development cluster.
    Browser,
}

impl Stage {
    fn of_binary(name: &str) -> Self {
        match name {
            "kvm" => Self::Kvm,
            "appliance" => Self::Testbed,
            _ => Self::Unit,
        }
    }

    fn name(self) -> &'static str {
        match self {
            Self::Unit => "native",
            Self::Kvm => "kvm",
            Self::Browser => "browser",
            Self::Testbed => "appliance",
        }
    }
}

/// How much of each stage runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Tier {
    /// The tests that CI runs.
    Short,
    /// Every test, including those marked `#[ignore]`, except the measurements.
    Full,
    /// The measurements, whose names contain `figures_`.
    Measurements,
}

/// The tests to run.
#[derive(Debug, Clone, Copy)]
pub struct Selection<'a> {
    /// The stages, in order.
    pub stages: &'a [Stage],
    /// `None` selects every test that is not marked `#[ignore]`.
    pub tier: Option<Tier>,
    /// Selects the tests whose names contain this text, from either tier.
    pub only: Option<&'a str>,
    /// Builds and tests this package instead of the workspace.
    pub package: Option<&'a str>,
}

/// Runs the stages and returns whether all tests passed. `only` filters tests by name.
pub fn run(stages: &[Stage], only: Option<&str>) -> Result<bool> {
    let selection = Selection {
        stages,
        tier: None,
        only,
        package: None,
    };
    selection.run()
}

impl Selection<'_> {
    /// Builds and runs the tests, and returns whether all passed.
    pub fn run(&self) -> Result<bool> {
        let mut totals = Totals::default();
        let started = Instant::now();
        let listing = self.build()?;
        totals.add_time("build", started.elapsed());
        let mut any_selected = false;
        for &stage in self.stages {
            let (selected, excluded) = listing.count(stage, self.only);
            if self.effective_tier() != Some(Tier::Measurements) {
                totals.add_excluded(excluded);
            }
            let runs_browser = stage == Stage::Browser
                && self.package.is_none()
                && self.tier != Some(Tier::Measurements)
                && self.only.is_none_or(|only| only == "dashboard");
            if selected == 0 && !runs_browser {
                continue;
            }
            any_selected = true;
            match stage {
                Stage::Browser => println!("== browser stage"),
                _ => println!("== {} stage: {selected} tests", stage.name()),
            }
            let started = Instant::now();
            match self.run_stage(stage, None, selected, None) {
                Ok(results) => results.into_iter().flatten().for_each(|it| totals.add(it)),
                Err(error) => {
                    totals.add_failure(&format!("{} stage", stage.name()), &format!("{error:#}"));
                }
            }
            totals.add_time(stage.name(), started.elapsed());
        }
        ensure!(any_selected, "no test matches the selection");
        println!("{totals}");
        Ok(totals.failed() == 0)
    }

    fn effective_tier(&self) -> Option<Tier> {
        match self.tier {
            Some(Tier::Measurements) => self.tier,
            tier => self.only.map(|_| Tier::Full).or(tier),
        }
    }

    fn profile(&self) -> &'static str {
        match self.effective_tier() {
            Some(Tier::Short) => "short",
            Some(Tier::Measurements) => "measurements",
            // A measurement can still be selected by its name.
            Some(Tier::Full) if !self.only.is_some_and(|it| it.contains("figures_")) => "full",
            Some(Tier::Full) | None => "default",
        }
    }

    /// Where nextest writes its report.
    fn junit_path(&self) -> PathBuf {
        repository().join(format!("target/nextest/{}/junit.xml", self.profile()))
    }

    /// A nextest command that compiles exactly as `cargo tests` does.
    fn nextest(&self, subcommand: &str) -> Command {
        let mut command = Command::new(std::env::var_os("CARGO").unwrap_or("cargo".into()));
        command
            .args(["nextest", subcommand, "--profile", self.profile()])
            .args(["--release", "--config", ".cargo/tests.toml", "--locked"])
            .current_dir(repository())
            .stdin(Stdio::null());
        match self.package {
            Some(package) => command.args(["--package", package]),
            None => command.arg("--workspace"),
        };
        for stage in self.stages {
            match stage {
                Stage::Unit => command.arg("--tests"),
                // Building these tests also builds `hostd-dev` and `lqx`.
                Stage::Browser if self.package.is_none() => {
                    command.args(["--test", "dev_cluster", "--test", "lqx"])
                }
                Stage::Browser => continue,
                _ => command.args(["--test", stage.name()]),
            };
        }
        if self
            .effective_tier()
            .is_some_and(|tier| tier != Tier::Short)
        {
            command.args(["--run-ignored", "all"]);
        }
        command
    }

    /// Builds the test binaries and lists their tests.
    fn build(&self) -> Result<Listing> {
        let output = self
            .nextest("list")
            .args(["--message-format", "json"])
            .stderr(Stdio::inherit())
            .output()
            .context("starting cargo")?;
        ensure!(
            output.status.success(),
            "building the tests with cargo-nextest failed ({})",
            output.status
        );
        serde_json::from_slice(&output.stdout).context("parsing nextest's list of tests")
    }

    /// Runs a stage, or one batch of it. Returns `None` if `deadline` interrupted the tests.
    fn run_stage(
        &self,
        stage: Stage,
        batch: Option<&Batch>,
        expected: usize,
        deadline: Option<Instant>,
    ) -> Result<Option<Vec<TestResult>>> {
        let mut command = self.nextest("run");
        command.args(["--cargo-quiet", "--final-status-level", "none"]);
        let binaries = match stage {
            Stage::Browser if self.effective_tier() == Some(Tier::Full) => {
                return run_browser("test:full", deadline);
            }
            Stage::Browser => return run_browser("test", deadline),
            Stage::Unit => {
                command.args(["--status-level", "slow"]);
                command.arg(format!("--test-threads={}", native_threads()));
                "not (binary(=kvm) | binary(=appliance))"
            }
            Stage::Kvm => {
                let runner = sibling_program("kvm-runner")?;
                command.env("CARGO_TARGET_X86_64_UNKNOWN_LINUX_GNU_RUNNER", runner);
                "binary(=kvm)"
            }
            Stage::Testbed => {
                let program = std::env::current_exe()?;
                command.env("LQX_LAB_REQUIRED", "1");
                command.env("LQX_BINARIES", program.parent().unwrap_or(Path::new(".")));
                "binary(=appliance)"
            }
        };
        if let Some(batch) = batch {
            command
                .arg("-E")
                .arg(format!("binary_id(={})", batch.binary));
            command.args(["--", "--exact"]).args(&batch.tests);
        } else {
            command.args(["-E", binaries]);
            if self.only.is_some() || self.tier == Some(Tier::Measurements) {
                command.args(["--success-output", "immediate", "--"]);
                command.args(self.only);
            }
        }
        let written = self.junit_path();
        let results = run_reporting(command, &written, deadline)?;
        if let Some(ran) = results.as_ref().map(Vec::len) {
            let kept = format!("target/nextest/{}.xml", stage.name());
            fs::rename(&written, repository().join(kept))?;
            ensure!(ran == expected, "{ran} of {expected} tests ran");
        }
        Ok(results)
    }
}

/// Runs a test runner that writes the JUnit file `report`. Returns `None` if `deadline` passed.
fn run_reporting(
    mut runner: Command,
    report: &Path,
    deadline: Option<Instant>,
) -> Result<Option<Vec<TestResult>>> {
    if report.exists() {
        fs::remove_file(report).context("removing the previous report")?;
    }
    let Some(status) = run_until(&mut runner, deadline)? else {
        return Ok(None);
    };
    let xml = fs::read_to_string(report)
        .with_context(|| format!("the test runner wrote no report ({status})"))?;
    let results = report::parse(&xml)?;
    ensure!(!results.is_empty(), "no test ran ({status})");
    let any_failed = (results.iter()).any(|it| matches!(it.outcome, Outcome::Failed(_)));
    ensure!(
        status.success() || any_failed,
        "the test runner failed ({status})"
    );
    Ok(Some(results))
}

/// Runs `command`, and interrupts it at `deadline` so that it ends its own children.
fn run_until(command: &mut Command, deadline: Option<Instant>) -> Result<Option<ExitStatus>> {
    let mut child =
        (command.spawn()).with_context(|| format!("starting {:?}", command.get_program()))?;
    while let Some(deadline) = deadline
        && child.try_wait()?.is_none()
    {
        if Instant::now() >= deadline {
            kill_process(Pid::from_child(&child), Signal::INT)?;
            child.wait()?;
            return Ok(None);
        }
        std::thread::sleep(Duration::from_millis(50));
    }
    Ok(Some(child.wait()?))
}

/// Many native tests mostly wait for timers, so one test per CPU would leave CPUs idle.
fn native_threads() -> usize {
    let requested = std::env::var("NEXTEST_TEST_THREADS").ok();
    let requested = requested.and_then(|threads| threads.parse().ok());
    requested.unwrap_or_else(|| std::thread::available_parallelism().map_or(1, usize::from) + 1)
}

fn run_browser(script: &str, deadline: Option<Instant>) -> Result<Option<Vec<TestResult>>> {
    let programs = repository().join("target/tests/x86_64-unknown-linux-gnu/release");
    let report = repository().join("target/nextest/browser.xml");
    let mut command = crate::browser::playwright(script);
    command
        .arg("--reporter=list,junit")
        .env("PLAYWRIGHT_JUNIT_OUTPUT_FILE", &report)
        .env("PLAYWRIGHT_JUNIT_STRIP_ANSI", "1")
        .env("LQX_HOSTD_DEV", programs.join("hostd-dev"))
        .env("LQX_BIN", programs.join("lqx"));
    run_reporting(command, &report, deadline)
}

/// The output of `cargo nextest list`.
#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
struct Listing {
    rust_suites: BTreeMap<String, Binary>,
}

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
struct Binary {
    binary_name: String,
    testcases: BTreeMap<String, serde_json::Value>,
}

impl Listing {
    /// The names of a stage's tests in the tier, by the ID of their binary.
    fn selected(&self, stage: Stage) -> Vec<(&str, Vec<&str>)> {
        let binaries = self.rust_suites.iter();
        binaries
            .filter(|(_, binary)| Stage::of_binary(&binary.binary_name) == stage)
            .map(|(id, binary)| {
                let tests = binary.testcases.iter();
                let tests = tests.filter(|(_, test)| test["filter-match"]["status"] == "matches");
                (id.as_str(), tests.map(|(name, _)| name.as_str()).collect())
            })
            .collect()
    }

    /// Counts a stage's tests that match `only`: those in the tier, and those outside it.
    fn count(&self, stage: Stage, only: Option<&str>) -> (usize, usize) {
        let (selected, excluded): (Vec<_>, Vec<_>) = self
            .rust_suites
            .values()
            .filter(|binary| Stage::of_binary(&binary.binary_name) == stage)
            .flat_map(|binary| &binary.testcases)
            .filter(|(name, _)| only.is_none_or(|only| name.contains(only)))
            .partition(|(_, test)| test["filter-match"]["status"] == "matches");
        (selected.len(), excluded.len())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn tests_are_counted_by_stage_tier_and_name() {
        let binary = |name| {
            json!({"binary-name": name, "testcases": {
                "disk::reads": {"filter-match": {"status": "matches"}},
                "net::soak": {"filter-match": {"status": "mismatch", "reason": "ignored"}},
            }})
        };
        let listing = json!({"rust-suites": {
            "vmm::kvm": binary("kvm"),
            "hostd::kvm": binary("kvm"),
            "testbed::bin/kvm-runner": binary("kvm-runner"),
            "testbed::appliance": binary("appliance"),
        }});
        let listing: Listing = serde_json::from_value(listing).unwrap();
        assert_eq!(listing.count(Stage::Kvm, None), (2, 2));
        assert_eq!(listing.count(Stage::Unit, None), (1, 1));
        assert_eq!(listing.count(Stage::Testbed, Some("disk")), (1, 0));
    }

    #[test]
    fn a_deadline_interrupts_only_a_runner_that_is_still_running() {
        let sleep = |seconds, limit| {
            let deadline = Instant::now() + Duration::from_millis(limit);
            run_until(Command::new("sleep").arg(seconds), Some(deadline)).unwrap()
        };
        assert_eq!(sleep("20", 0), None);
        assert!(sleep("0", 60_000).unwrap().success());
    }

    #[test]
    fn released_stage_names_are_accepted() {
        assert_eq!(Stage::from_str("unit", false), Ok(Stage::Unit));
        assert_eq!(Stage::from_str("testbed", false), Ok(Stage::Testbed));
    }
}
