//! The Intel stage: the tests that the table lists for Intel hosts, on Bochs.
//!
//! A boot costs as much as twenty quick tests, so the tests of one host share it, without nextest.

use std::path::Path;
use std::rc::Rc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};

use super::Stage;
use super::listing::{Binary, Test};
use super::report::{self, Outcome, TestResult};
use super::table::{Declaration, SmallestTier, Table};
use crate::bochs::host::Host;
use crate::bochs::{Cpu, appliance};

/// Precedes a host's name in the ID of a test's binary.
pub(super) const PREFIX: &str = "intel::";
/// The binary whose tests the hosts run.
pub(super) const BINARY: &str = "vmm::kvm";
/// The host that runs the product instead of a test binary.
const APPLIANCE: &str = "appliance";
/// Ends a test that hangs. Emulated time, which the tests' own limits count, can be much slower.
const CPU_TIME_MAX: Duration = Duration::from_secs(600);

/// Derives the stage's tests from the VMM's KVM tests among `built`.
pub(super) fn tests(table: &Table, built: &[Test], is_proof: bool) -> Result<Vec<Test>> {
    let built = Vec::from_iter(built.iter().filter(|it| it.binary.id == BINARY));
    let binary = &built.first().context("no KVM tests of the VMM")?.binary;
    let test = |host: &str, name: &str, is_in_tier| Test {
        stage: Stage::Intel,
        binary: Rc::new(Binary {
            id: format!("{PREFIX}{host}"),
            directory: binary.directory.clone(),
            programs: binary.programs.clone(),
        }),
        name: name.to_owned(),
        is_in_tier,
        // The stage is a group of its own.
        declared: Declaration {
            group: None,
            ..table.declaration(BINARY, name)
        },
    };
    let mut tests = Vec::new();
    for host in table.binaries().filter_map(|it| it.strip_prefix(PREFIX)) {
        for Test { name, .. } in &built {
            let is_in_tier = match table.declaration(&format!("{PREFIX}{host}"), name).tier {
                Some(SmallestTier::Short | SmallestTier::Prove) => true,
                Some(SmallestTier::Full) => !is_proof,
                Some(SmallestTier::None) | None => continue,
            };
            tests.push(test(host, name, is_in_tier));
        }
    }
    tests.push(test(
        APPLIANCE,
        "the_appliance_boots_and_runs_a_vm",
        !is_proof,
    ));
    Ok(tests)
}

/// Whether a test boots the appliance's image.
pub(super) fn is_appliance(test: &Test) -> bool {
    test.binary.id.strip_prefix(PREFIX) == Some(APPLIANCE)
}

/// The settings of a run.
pub(super) struct Run {
    /// The number of hosts that run at once.
    pub(super) threads: usize,
    /// Tests that have not started by then have no result.
    pub(super) deadline: Option<Instant>,
    pub(super) shows_output: bool,
}

impl Run {
    pub(super) fn batch(&self, batch: &[Test]) -> Vec<TestResult> {
        let hosts = batch.chunk_by(|a, b| a.binary.id == b.binary.id);
        let hosts = Vec::from_iter(hosts.map(|tests| {
            let names = Vec::from_iter(tests.iter().map(|it| it.name.as_str()));
            (&*tests[0].binary, names)
        }));
        let next = AtomicUsize::new(0);
        let work = || {
            let mut results = Vec::new();
            while let Some((binary, names)) = hosts.get(next.fetch_add(1, Ordering::Relaxed))
                && !self.is_over()
            {
                results.extend(self.on_host(binary, names));
            }
            results
        };
        thread::scope(|scope| {
            let workers = Vec::from_iter((0..self.threads.max(1)).map(|_| scope.spawn(work)));
            let results = workers.into_iter().map(|it| it.join());
            (results.flat_map(|it| it.expect("workers report errors as results"))).collect()
        })
    }

    fn is_over(&self) -> bool {
        self.deadline.is_some_and(|it| Instant::now() >= it)
    }

    fn on_host(&self, binary: &Binary, names: &[&str]) -> Vec<TestResult> {
        let started = Instant::now();
        let outcomes = match binary.id.trim_start_matches(PREFIX) {
            APPLIANCE => appliance::boots_and_runs_a_vm(Cpu::IceLake)
                .map(|()| vec![(Outcome::Passed, started.elapsed())]),
            cpus => self.on_each_cpu(cpus, &binary.programs[0], names),
        };
        let outcomes = outcomes.unwrap_or_else(|error| {
            vec![(Outcome::Failed(format!("{error:#}")), Duration::ZERO); names.len()]
        });
        let result = |(name, (outcome, time))| TestResult {
            name: format!("{} {name}", binary.id),
            time,
            outcome,
        };
        names.iter().zip(outcomes).map(result).collect()
    }

    /// Boots one disk on each CPU of `a-to-b`. A test must pass on all of them.
    fn on_each_cpu(
        &self,
        cpus: &str,
        program: &Path,
        names: &[&str],
    ) -> Result<Vec<(Outcome, Duration)>> {
        let host = Host::new(program)?;
        let mut totals = vec![(Outcome::Passed, Duration::ZERO); names.len()];
        for cpu in cpus.split("-to-") {
            let mut outcomes = Vec::new();
            while outcomes.len() < names.len() && !self.is_over() {
                outcomes.extend(self.in_one_boot(&host, cpu.parse()?, &names[outcomes.len()..])?);
            }
            totals.truncate(outcomes.len());
            for (total, (outcome, time)) in totals.iter_mut().zip(outcomes) {
                if total.0 == Outcome::Passed {
                    *total = (outcome, total.1 + time);
                }
            }
        }
        Ok(totals)
    }

    /// Runs tests up to the first that hangs or crashes the host. The times are CPU times.
    fn in_one_boot(
        &self,
        host: &Host,
        cpu: Cpu,
        names: &[&str],
    ) -> Result<Vec<(Outcome, Duration)>> {
        let options = ["--exact", "--include-ignored", "--nocapture"];
        let arguments =
            |name| Vec::from_iter(options.iter().chain([name]).map(|it| (*it).to_owned()));
        let mut jobs = host.boot(cpu, &Vec::from_iter(names.iter().map(arguments)))?;
        let mut outcomes = Vec::new();
        for name in names {
            let (started, mut output) = (jobs.cpu_time(), Vec::new());
            let status = jobs.wait(&mut output, CPU_TIME_MAX, self.deadline);
            let time = jobs.cpu_time().saturating_sub(started);
            let output = String::from_utf8_lossy(&output);
            let outcome = match &status {
                Ok(Some(status)) => judge(*status, &output),
                Ok(None) if self.is_over() => Outcome::Interrupted,
                Ok(None) => failure(&output, "timed out"),
                Err(error) => failure(&output, &format!("{error:#}")),
            };
            let label = match outcome {
                Outcome::Passed => "PASS",
                Outcome::Interrupted => "STOP",
                Outcome::Failed(_) | Outcome::Skipped(_) => "FAIL",
            };
            println!("{label:>12} [{:8.1}s] {cpu:?} {name}", time.as_secs_f64());
            if self.shows_output || outcome.is_failure() {
                println!("{output}");
            }
            outcomes.push((outcome, time));
            if !matches!(status, Ok(Some(_))) {
                break;
            }
        }
        Ok(outcomes)
    }
}

/// The stage provides the prerequisites of its tests, so a skip is a failure.
fn judge(status: i32, output: &str) -> Outcome {
    let summary = output.lines().rfind(|it| it.starts_with("test result: "));
    if status != 0 {
        failure(output, &format!("exit status {status}"))
    } else if output.contains("SKIP") {
        failure(output, "the test skipped itself")
    } else if !summary.is_some_and(|it| it.contains("ok. 1 passed;")) {
        failure(output, "the test did not run")
    } else {
        Outcome::Passed
    }
}

fn failure(output: &str, cause: &str) -> Outcome {
    Outcome::Failed(format!("{}\n{cause}", report::tail(output)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_test_that_ran_to_its_end_passes() {
        let passed = "test result: ok. 1 passed; 0 failed";
        assert_eq!(judge(0, passed), Outcome::Passed);
        for (status, output) in [
            (137, passed),
            (0, &format!("test a ... SKIP: no kernel\n{passed}")),
            (0, "test result: ok. 0 passed; 0 failed"),
            (0, "running 1 test"),
        ] {
            assert!(judge(status, output).is_failure(), "{output}");
        }
    }

    #[test]
    fn the_proof_runs_a_part_and_a_renamed_test_is_an_error() {
        let built = ["a::quick", "a::slow", "a::unfit", "b::other"].map(|name| {
            let mut test = super::super::resume::tests::test(name);
            Rc::get_mut(&mut test.binary).unwrap().id = "vmm::kvm".to_owned();
            test
        });
        let rows = "['intel::skylake']
            'a::'.tier = 'prove'
            'a::s'.tier = 'full'
            'a::u'.tier = 'none'";
        let table = Table::parse(rows).unwrap();
        let selected = |is_proof| {
            let all = tests(&table, &built, is_proof).unwrap();
            Vec::from_iter(all.iter().filter(|it| it.is_in_tier).map(Test::to_string))
        };
        let expected = [
            "intel::skylake a::quick",
            "intel::skylake a::slow",
            "intel::appliance the_appliance_boots_and_runs_a_vm",
        ];
        assert_eq!(selected(false), expected);
        assert_eq!(selected(true), expected[..1]);
        assert!(table.check(&built, false).is_ok());
        assert!(table.check(&built[..2], false).is_err());
    }
}
