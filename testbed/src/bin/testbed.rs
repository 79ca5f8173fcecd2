//! Entry point for `make run`, `make test`, `make bench` and `make qemu`.

use std::process::ExitCode;
use std::time::Duration;

use clap::{Parser, Subcommand, ValueEnum};
use testbed::suite::{Resumption, Selection, Stage, Tier, Verdict};
use testbed::{bench, bochs, demonstration, qemu};

/// The exit status when no test has failed and some are left.
const INCOMPLETE: u8 = 3;

/// Run and test limiquantix appliances in QEMU
#[derive(Parser)]
struct Options {
    #[command(subcommand)]
    what: What,
}

/// Where the demo guest's disk is.
#[derive(Clone, Copy, ValueEnum)]
enum Storage {
    /// The local storage of the guest's host
    Local,
    /// A replicated pool on three or more hosts; the guest's host then loses power
    Replicated,
}

#[derive(Subcommand)]
enum What {
    /// Install the ISO on a blank disk and start a demo guest
    Run {
        /// Exit when the demo is complete
        #[arg(long)]
        headless: bool,
        /// Number of hosts; two or more boot preinstalled, form a cluster and migrate the guest
        #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..=8))]
        hosts: u8,
        /// Storage for the guest's disk
        #[arg(long, value_enum, default_value = "local")]
        storage: Storage,
    },
    /// Run the appliance benchmarks and check their limits
    Bench,
    /// Build and cache the patched QEMU that UEFI guests need under emulation
    Qemu,
    /// Build and cache the patched Bochs that emulates Intel hosts
    Bochs,
    /// Run tests and print a summary
    Test {
        /// Stages to run [default: all; intel only in the proof]
        #[arg(value_enum)]
        stages: Vec<Stage>,
        /// Run the tests whose names contain this text, from either tier
        #[arg(long)]
        only: Option<String>,
        /// Tier to run [default: every test not marked #[ignore]]
        #[arg(long, value_enum)]
        tier: Option<Tier>,
        /// Build and test only this package
        #[arg(long, short)]
        package: Option<String>,
        /// Run only the tests that have no result for their present inputs
        #[arg(long, conflicts_with_all = ["only", "package"])]
        resume: bool,
        /// Stop after this many minutes, and print the tests that are left
        #[arg(long, requires = "resume")]
        minutes: Option<u32>,
        /// Run only these groups of the tier
        #[arg(long, requires = "resume", value_delimiter = ',')]
        group: Vec<String>,
        /// Select the proof's variant [default: derived from the images]
        #[arg(long, requires = "resume")]
        seed: Option<u64>,
    },
}

fn main() -> ExitCode {
    let outcome = match Options::parse().what {
        What::Run {
            headless,
            hosts,
            storage,
        } => match storage {
            Storage::Local => wait_for(demonstration::run_hosts(hosts.into(), headless)),
            Storage::Replicated => wait_for(demonstration::run_replicated(hosts.into(), headless)),
        }
        .map(|()| true),
        What::Bench => wait_for(bench::run()),
        What::Qemu => qemu::build().map(|program| {
            println!("{}", program.display());
            true
        }),
        What::Bochs => bochs::build().map(|program| {
            println!("{}", program.display());
            true
        }),
        What::Test {
            stages,
            only,
            tier,
            package,
            resume,
            minutes,
            group,
            seed,
        } => {
            let is_proof = tier == Some(Tier::Prove) && only.is_none();
            let mut all = vec![Stage::Unit, Stage::Browser, Stage::Kvm, Stage::Testbed];
            all.extend(is_proof.then_some(Stage::Intel));
            let stages = if stages.is_empty() { &all[..] } else { &stages };
            let selection = Selection {
                stages,
                tier,
                only: only.as_deref(),
                package: package.as_deref(),
            };
            if resume || is_proof {
                let resumption = Resumption {
                    budget: minutes.map(|minutes| Duration::from_secs(60) * minutes),
                    groups: &group,
                    seed,
                };
                match selection.resume(resumption) {
                    Ok(Verdict::Incomplete) => return ExitCode::from(INCOMPLETE),
                    verdict => verdict.map(|verdict| verdict == Verdict::Passed),
                }
            } else {
                selection.run()
            }
        }
    };
    match outcome {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("testbed: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn wait_for<T>(work: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()?
        .block_on(work)
}
