//! Runs the test suite in stages with cargo-nextest and prints one summary.
//!
//! The name of a test binary selects its [`Stage`]. `.config/nextest.toml` defines the scheduling
//! and the contents of the short [`Tier`].

mod report;

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use clap::ValueEnum;
use serde::Deserialize;

pub use self::report::Totals;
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
    /// Every test, including those marked `#[ignore]`.
    Full,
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
            totals.add_excluded(excluded);
            let runs_browser = stage == Stage::Browser
                && self.package.is_none()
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
            if let Err(error) = self.run_stage(stage, selected, &mut totals) {
                totals.add_failure(&format!("{} stage", stage.name()), &format!("{error:#}"));
            }
            totals.add_time(stage.name(), started.elapsed());
        }
        ensure!(any_selected, "no test matches the selection");
        println!("{totals}");
        Ok(totals.failed() == 0)
    }

    fn effective_tier(&self) -> Option<Tier> {
        self.only.map(|_| Tier::Full).or(self.tier)
    }

    fn profile(&self) -> &'static str {
        match self.effective_tier() {
            Some(Tier::Short) => "short",
            Some(Tier::Full) | None => "default",
        }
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
        if self.effective_tier() == Some(Tier::Full) {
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

    fn run_stage(&self, stage: Stage, expected: usize, totals: &mut Totals) -> Result<()> {
        let mut command = self.nextest("run");
        command.args(["--cargo-quiet", "--final-status-level", "none"]);
        match stage {
            Stage::Unit => command
                .args(["-E", "not (binary(=kvm) | binary(=appliance))"])
                .args(["--status-level", "slow"])
                .arg(format!("--test-threads={}", native_threads())),
            Stage::Browser => return run_browser(totals),
            Stage::Kvm => command.args(["-E", "binary(=kvm)"]).env(
                "CARGO_TARGET_X86_64_UNKNOWN_LINUX_GNU_RUNNER",
                sibling_program("kvm-runner")?,
            ),
            Stage::Testbed => {
                let program = std::env::current_exe()?;
                command
                    .args(["-E", "binary(=appliance)"])
                    .env("LQX_LAB_REQUIRED", "1")
                    .env("LQX_BINARIES", program.parent().unwrap_or(Path::new(".")))
            }
        };
        if let Some(only) = self.only {
            command.args(["--success-output", "immediate", "--", only]);
        }
        let reports = repository().join("target/nextest");
        let written = reports.join(self.profile()).join("junit.xml");
        if written.exists() {
            fs::remove_file(&written).context("removing the previous report")?;
        }
        let status = command.status().context("starting cargo")?;
        let report = reports.join(format!("{}.xml", stage.name()));
        fs::rename(&written, &report)
            .with_context(|| format!("nextest wrote no report ({status})"))?;
        let failed_before = totals.failed();
        let ran = totals.add_report(&fs::read_to_string(&report)?)?;
        ensure!(ran == expected, "{ran} of {expected} tests ran ({status})");
        ensure!(
            status.success() || totals.failed() > failed_before,
            "nextest failed ({status})"
        );
        Ok(())
    }
}

/// Many native tests mostly wait for timers, so one test per CPU would leave CPUs idle.
fn native_threads() -> usize {
    let requested = std::env::var("NEXTEST_TEST_THREADS").ok();
    let requested = requested.and_then(|threads| threads.parse().ok());
    requested.unwrap_or_else(|| std::thread::available_parallelism().map_or(1, usize::from) + 1)
}

fn run_browser(totals: &mut Totals) -> Result<()> {
    let programs = repository().join("target/tests/x86_64-unknown-linux-gnu/release");
    let report = repository().join("target/nextest/browser.xml");
    if report.exists() {
        fs::remove_file(&report).context("removing the previous report")?;
    }
    let status = crate::browser::playwright("test")
        .arg("--reporter=list,junit")
        .env("PLAYWRIGHT_JUNIT_OUTPUT_FILE", &report)
        .env("PLAYWRIGHT_JUNIT_STRIP_ANSI", "1")
        .env("LQX_HOSTD_DEV", programs.join("hostd-dev"))
        .env("LQX_BIN", programs.join("lqx"))
        .status()
        .context("starting npm")?;
    let xml = fs::read_to_string(&report)
        .with_context(|| format!("Playwright wrote no report ({status})"))?;
    let failed_before = totals.failed();
    ensure!(totals.add_report(&xml)? > 0, "no test ran ({status})");
    ensure!(
        status.success() || totals.failed() > failed_before,
        "Playwright failed ({status})"
    );
    Ok(())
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
    fn released_stage_names_are_accepted() {
        assert_eq!(Stage::from_str("unit", false), Ok(Stage::Unit));
        assert_eq!(Stage::from_str("testbed", false), Ok(Stage::Testbed));
    }
}
