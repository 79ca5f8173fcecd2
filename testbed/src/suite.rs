//! Runs the test suite in stages with cargo-nextest and prints one summary.
//!
//! The name of a test binary selects its [`Stage`], and the `table` declares each test's [`Tier`]
//! and prerequisites. Every run records its results, and a resumed run starts only the tests that
//! have none for their present `inputs`.

mod inputs;
mod intel;
mod ledger;
mod listing;
mod modules;
mod prerequisites;
mod proof;
mod recorder;
mod report;
mod resume;
mod schedule;
mod table;
#[cfg(test)]
mod tier_tests;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};
use std::rc::Rc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clap::ValueEnum;
use rustix::process::{Pid, Signal, kill_process};

use self::listing::{Binary, Test};
use self::prerequisites::Environment;
use self::recorder::Recorder;
pub use self::report::Totals;
use self::report::{Outcome, TestResult};
pub use self::resume::{Resumption, Verdict};
use self::table::{SmallestTier, Table};
use crate::artifacts::{repository, sibling_program};

/// The test builds of the programs that the browser tests start.
const BROWSER_PROGRAMS: [(&str, &str); 2] = [("LQX_HOSTD_DEV", "hostd-dev"), ("LQX_BIN", "lqx")];

/// Tells native tests where the lists of the whole workspace's build are; see [`nextest`].
const BUILD_VARIABLE: &str = "LQX_NEXTEST_BUILD";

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
    /// Tests on Intel CPUs that Bochs emulates.
    Intel,
}

impl Stage {
    fn of_binary(name: &str) -> Self {
        match name {
            "kvm" => Self::Kvm,
            "appliance" => Self::Testbed,
            _ => Self::Unit,
        }
    }

    /// How long the stage's short tier should take on two cores. Time never fails a test.
    fn budget(self) -> Option<Duration> {
        match self {
            Self::Unit => Some(Duration::from_mins(8)),
            Self::Browser => Some(Duration::from_mins(3)),
            Self::Kvm => Some(Duration::from_mins(4)),
            Self::Testbed => Some(Duration::from_mins(7)),
            Self::Intel => None,
        }
    }

    fn name(self) -> &'static str {
        match self {
            Self::Unit => "native",
            Self::Kvm => "kvm",
            Self::Intel => "intel",
            Self::Browser => "browser",
            Self::Testbed => "appliance",
        }
    }
}

/// How much of each stage runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Tier {
    /// The short tier's checks of generated files and of the layout.
    Check,
    /// The tests that CI runs.
    Short,
    /// The short tier, its slow variants, and each mechanism once on appliances.
    Prove,
    /// Every test, including those marked `#[ignore]`, except the two kinds below.
    Full,
    /// The tests with high repeat counts, whose names contain `soak_`.
    Soak,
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
        let mut tests = self.build(&Table::read()?)?;
        tests.retain(|test| self.stages.contains(&test.stage));
        tests.retain(|test| self.only.is_none_or(|only| test.name.contains(only)));
        let (selected, excluded): (Vec<_>, Vec<_>) =
            tests.into_iter().partition(|it| it.is_in_tier);
        ensure!(!selected.is_empty(), "no test matches the selection");
        if !matches!(
            self.tier,
            Some(Tier::Check | Tier::Measurements | Tier::Soak)
        ) {
            totals.add_excluded(excluded.len());
        }
        let environment = prerequisites::provide(selected.iter())?;
        let may_skip = std::env::var_os("LQX_NO_SKIPS").is_none();
        let mut recorder = Recorder::open()?;
        recorder.read_inputs(selected.iter(), &environment)?;
        totals.add_time("build", started.elapsed(), None);
        for &stage in self.stages {
            let batch = Vec::from_iter(selected.iter().filter(|it| it.stage == stage).cloned());
            match (stage, batch.len()) {
                (_, 0) => continue,
                (Stage::Browser, _) => println!("== browser stage"),
                (_, count) => println!("== {} stage: {count} tests", stage.name()),
            }
            let started = Instant::now();
            match self.run_batch(&batch, &environment, None) {
                Ok(results) => {
                    if let Err(error) = recorder.record(&batch, &results, started.elapsed()) {
                        println!("the results are not recorded: {error:#}");
                    }
                    for result in results {
                        totals.add(if may_skip { result } else { result.required() });
                    }
                }
                Err(error) => {
                    totals.add_failure(&format!("{} stage", stage.name()), &format!("{error:#}"));
                }
            }
            let is_short = self.effective_tier() == Some(Tier::Short);
            let budget = stage.budget().filter(|_| is_short);
            totals.add_time(stage.name(), started.elapsed(), budget);
        }
        println!("{totals}");
        Ok(totals.failed() == 0)
    }

    fn effective_tier(&self) -> Option<Tier> {
        match self.tier {
            Some(Tier::Measurements | Tier::Soak) => self.tier,
            tier => self.only.map(|_| Tier::Full).or(tier),
        }
    }

    /// The nextest profile whose filter preselects the tier.
    fn profile(&self) -> &'static str {
        let names = |kind| self.only.is_some_and(|only| only.contains(kind));
        match self.effective_tier() {
            Some(Tier::Check) => "check",
            Some(Tier::Measurements) => "measurements",
            Some(Tier::Soak) => "soak",
            // A measurement or a soak test can still be selected by its name.
            Some(Tier::Full) if !names("figures_") && !names("soak_") => "full",
            Some(Tier::Short | Tier::Prove | Tier::Full) | None => "default",
        }
    }

    /// Builds the test binaries exactly as `cargo tests` does, and lists their tests.
    fn build(&self, table: &Table) -> Result<Vec<Test>> {
        let mut build = cargo(&["nextest", "list", "--list-type", "binaries-only"]);
        build.args(["--release", "--config", ".cargo/tests.toml", "--locked"]);
        match self.package {
            Some(package) => build.args(["--package", package]),
            None => build.arg("--workspace"),
        };
        for stage in self.stages {
            match stage {
                Stage::Unit => build.arg("--tests"),
                // Building these tests also builds `hostd-dev` and `lqx`.
                Stage::Browser if self.package.is_none() => {
                    build.args(["--test", "dev_cluster", "--test", "lqx"])
                }
                Stage::Browser => continue,
                Stage::Intel => build.args(["--test", "kvm"]),
                _ => build.args(["--test", stage.name()]),
            };
        }
        let binaries = output(build.args(["--message-format", "json"]));
        let binaries = binaries.context("building the tests with cargo-nextest")?;
        let mut metadata = cargo(&["metadata", "--format-version=1", "--no-deps"]);
        let metadata = output(metadata.args(["--config", ".cargo/tests.toml"]))?;
        fs::create_dir_all(repository().join("target/nextest"))?;
        fs::write(self.file("binaries.json"), binaries)?;
        fs::write(self.file("cargo.json"), metadata)?;

        let mut tests = self.list(table, &self.file(""))?;
        for test in tests.iter_mut().filter(|it| it.is_in_tier) {
            test.is_in_tier = prerequisites::is_applicable(test)?;
            if !test.is_in_tier {
                println!("== {test} runs only with LQX_ACCEL=tcg");
            }
        }
        if self.stages.contains(&Stage::Intel) {
            let is_proof = self.effective_tier() == Some(Tier::Prove);
            tests.extend(intel::tests(table, &tests, is_proof)?);
        }
        Ok(tests)
    }

    /// Lists the tests of a finished build, and checks the table against them.
    fn list(&self, table: &Table, build: &Path) -> Result<Vec<Test>> {
        let mut list = nextest("list", build);
        list.args(["--profile", self.profile(), "--message-format", "json"]);
        if !matches!(
            self.effective_tier(),
            None | Some(Tier::Check | Tier::Short | Tier::Prove)
        ) {
            list.args(["--run-ignored", "all"]);
        }
        let mut tests = listing::parse(&output(&mut list)?, table)?;
        tests.extend(browser_suites(table));
        table.check(
            &tests,
            self.package.is_none() && self.stages.contains(&Stage::Unit),
        )?;
        tests.retain(|it| it.stage != Stage::Browser || self.browser_suite() == Some(&it.name));
        if matches!(self.effective_tier(), Some(Tier::Short | Tier::Prove)) {
            for test in &mut tests {
                test.is_in_tier &= matches!(test.declared.tier, None | Some(SmallestTier::Short));
            }
        }
        Ok(tests)
    }

    /// The name of the selected one of the [`browser_suites`].
    fn browser_suite(&self) -> Option<&str> {
        let name = match self.effective_tier() {
            Some(Tier::Check | Tier::Measurements | Tier::Soak) => return None,
            Some(Tier::Full) => "dashboard::full",
            _ => "dashboard::short",
        };
        (self.package.is_none() && self.only.is_none_or(|it| it == "dashboard")).then_some(name)
    }

    fn file(&self, name: &str) -> PathBuf {
        repository().join(format!("target/nextest/{}-{name}", self.profile()))
    }

    /// Runs tests of one stage. After `deadline`, those that have not started have no result.
    fn run_batch(
        &self,
        batch: &[Test],
        environment: &Environment,
        deadline: Option<Instant>,
    ) -> Result<Vec<TestResult>> {
        let (mut results, mut permitted) = (Vec::new(), Vec::new());
        for test in batch {
            match prerequisites::skip(test, prerequisites::is_root()) {
                Some(result) => results.push(result),
                None => permitted.push(test.clone()),
            }
        }
        if !permitted.is_empty() {
            results.extend(self.execute(&permitted, environment, deadline)?);
        }
        Ok(results)
    }

    fn execute(
        &self,
        batch: &[Test],
        environment: &Environment,
        deadline: Option<Instant>,
    ) -> Result<Vec<TestResult>> {
        let stage = batch.first().context("no tests")?.stage;
        let schedule = self.file("schedule.toml");
        fs::write(&schedule, schedule::configuration(batch))?;
        let mut command = nextest("run", &self.file(""));
        command.envs(environment);
        command.arg(format!("--tool-config-file=testbed:{}", schedule.display()));
        command.args(["--run-ignored", "all", "--final-status-level", "none"]);
        match stage {
            Stage::Browser if self.effective_tier() == Some(Tier::Full) => {
                return run_browser("test:full", environment, deadline);
            }
            Stage::Browser => return run_browser("test", environment, deadline),
            Stage::Intel => {
                let run = intel::Run {
                    threads: requested_threads().unwrap_or_else(cpus),
                    deadline,
                    shows_output: self.only.is_some(),
                };
                return Ok(run.batch(batch));
            }
            Stage::Unit => {
                command.args(["--status-level", "slow"]);
                command.arg(format!("--test-threads={}", native_threads()));
                if self.package.is_none() {
                    command.env(BUILD_VARIABLE, self.file(""));
                }
            }
            Stage::Kvm => {
                let runner = sibling_program("kvm-runner")?;
                command.env("CARGO_TARGET_X86_64_UNKNOWN_LINUX_GNU_RUNNER", runner);
            }
            Stage::Testbed => {
                command.env("LQX_LAB_REQUIRED", "1");
                command.env("LQX_BINARIES", programs()?);
                // The unit of `threads-required` is half a CPU here.
                let cpus = requested_threads().unwrap_or_else(cpus);
                command.arg(format!("--test-threads={}", 2 * cpus));
            }
        }
        for test in batch {
            command.args(["-E", &test.filter()]);
        }
        if self.only.is_some() || self.tier == Some(Tier::Measurements) {
            command.args(["--success-output", "immediate"]);
        }
        let written = repository().join("target/nextest/default/junit.xml");
        let (results, is_complete) = run_reporting(command, &written, deadline)?;
        if is_complete {
            let kept = format!("target/nextest/{}.xml", stage.name());
            fs::rename(&written, repository().join(kept))?;
            let (ran, expected) = (results.len(), batch.len());
            ensure!(ran == expected, "{ran} of {expected} tests ran");
        }
        Ok(results)
    }
}

/// A nextest command for the binaries of [`Selection::build`], whose lists have the prefix
/// `build`. It never compiles, so the source can be edited during a run.
fn nextest(subcommand: &str, build: &Path) -> Command {
    let mut command = cargo(&["nextest", subcommand]);
    let build = build.display();
    command.arg(format!("--binaries-metadata={build}binaries.json"));
    command.arg(format!("--cargo-metadata={build}cargo.json"));
    command
}

fn cargo(arguments: &[&str]) -> Command {
    let mut command = Command::new(std::env::var_os("CARGO").unwrap_or("cargo".into()));
    command.args(arguments).current_dir(repository());
    command.stdin(Stdio::null());
    command
}

fn output(command: &mut Command) -> Result<Vec<u8>> {
    let output = command.stderr(Stdio::inherit()).output();
    let output = output.context("starting cargo")?;
    ensure!(output.status.success(), "cargo failed ({})", output.status);
    Ok(output.stdout)
}

/// The directory of the programs that belong to the images: `LQX_BINARIES`, else this program's.
fn programs() -> Result<PathBuf> {
    if let Some(directory) = std::env::var_os("LQX_BINARIES") {
        return Ok(directory.into());
    }
    let program = std::env::current_exe()?;
    Ok(program.parent().unwrap_or(Path::new(".")).to_owned())
}

fn test_build(program: &str) -> PathBuf {
    repository().join(format!(
        "target/tests/x86_64-unknown-linux-gnu/release/{program}"
    ))
}

/// Runs a test runner that writes the JUnit file `report`. Also returns whether the runner has
/// finished before `deadline`.
fn run_reporting(
    mut runner: Command,
    report: &Path,
    deadline: Option<Instant>,
) -> Result<(Vec<TestResult>, bool)> {
    if report.exists() {
        fs::remove_file(report).context("removing the previous report")?;
    }
    let status = run_until(&mut runner, deadline)?;
    let xml = fs::read_to_string(report);
    let Some(status) = status else {
        // A runner that is interrupted early writes no report.
        let results = xml.map_or(Ok(Vec::new()), |xml| report::parse(&xml))?;
        return Ok((results.into_iter().map(interrupted).collect(), false));
    };
    let xml = xml.with_context(|| format!("the test runner wrote no report ({status})"))?;
    let results = report::parse(&xml)?;
    ensure!(!results.is_empty(), "no test ran ({status})");
    let any_failed = results.iter().any(|it| it.outcome.is_failure());
    ensure!(
        status.success() || any_failed,
        "the test runner failed ({status})"
    );
    Ok((results, true))
}

/// An interruption ends a test by a signal, which nextest reports as an abort.
fn interrupted(mut result: TestResult) -> TestResult {
    if let Outcome::Failed(output) = &result.outcome
        && output
            .lines()
            .last()
            .is_some_and(|it| it.starts_with("test abort"))
    {
        result.outcome = Outcome::Interrupted;
    }
    result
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
    requested_threads().unwrap_or_else(|| cpus() + 1)
}

fn requested_threads() -> Option<usize> {
    std::env::var("NEXTEST_TEST_THREADS").ok()?.parse().ok()
}

fn cpus() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

/// The browser tests of each tier, as one test.
fn browser_suites(table: &Table) -> [Test; 2] {
    let binary = Rc::new(Binary {
        id: "browser".to_owned(),
        directory: repository().join("dashboard"),
        programs: BROWSER_PROGRAMS.map(|(_, name)| test_build(name)).into(),
    });
    ["dashboard::short", "dashboard::full"].map(|name| Test {
        stage: Stage::Browser,
        binary: binary.clone(),
        name: name.to_owned(),
        is_in_tier: true,
        declared: table.declaration(&binary.id, name),
    })
}

/// Returns no results if `deadline` interrupts the tests.
fn run_browser(
    script: &str,
    environment: &Environment,
    deadline: Option<Instant>,
) -> Result<Vec<TestResult>> {
    let report = repository().join("target/nextest/browser.xml");
    let mut command = crate::browser::playwright(script);
    command
        .envs(environment)
        .arg("--reporter=list,junit")
        .env("PLAYWRIGHT_JUNIT_OUTPUT_FILE", &report)
        .env("PLAYWRIGHT_JUNIT_STRIP_ANSI", "1")
        .envs(BROWSER_PROGRAMS.map(|(variable, name)| (variable, test_build(name))));
    let (results, is_complete) = run_reporting(command, &report, deadline)?;
    Ok(if is_complete { results } else { Vec::new() })
}

#[cfg(test)]
mod tests {
    use super::*;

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
