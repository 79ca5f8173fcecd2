//! A shared-LUN pool on the lab's SAN. Each test is a list of steps on one [`Fixture`].
//!
//! A failed step fails the test. The later steps still run if the fixture can be reset, because
//! booting a cluster takes longer than most steps.

use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, bail, ensure};
use testbed::expect::secs;
use testbed::lab::lab_test_within;

use self::crashes::Operation;
use self::fixture::{Fixture, POOL};
use crate::{pool_contract, steps};

mod arrays;
mod crashes;
mod diagnostics;
mod failover;
mod faults;
mod figures;
pub(crate) mod fixture;
mod guest;
mod lifecycle;
mod metadata;
mod recovery;

/// Names the steps to run instead of a test's own, separated by commas.
const STEPS_VARIABLE: &str = "LQX_SHARED_LUN_STEPS";
/// The steps for one host, in the order in which they run.
const ONE_HOST: [&str; 20] = [
    "refusals",
    "reuse",
    "smoke",
    "paths",
    "growth",
    "stock",
    "full",
    "hang",
    "moves",
    "contract",
    "named-ports",
    "split",
    "nvme",
    "sectors",
    "adapter",
    "throughput",
    "extensions",
    "snapshots",
    "starts",
    "recovery",
];
/// Those of them that only measure.
const FIGURES: [&str; 4] = ["throughput", "extensions", "snapshots", "starts"];
/// The steps for three hosts, in the order in which they run.
const THREE_HOSTS: [&str; 11] = [
    "migration",
    "tpm",
    "host-loss",
    "partition",
    "isolation",
    "crash-create",
    "crash-extend",
    "crash-snapshot",
    "crash-delete",
    "no-quorum",
    "no-reservations",
];

fn run(name: &str, hosts: usize, all: &[&'static str], own: &[&str]) -> Result<()> {
    let steps = steps::select(STEPS_VARIABLE, &own.join(","), all)?;
    // The steps' own limits expire first, so that a timeout also prints the diagnostics.
    lab_test_within(name, secs(4 * 3600), async |lab| {
        let mut fixture = Fixture::boot(lab, hosts, &steps).await?;
        let mut steps = steps.clone();
        steps.insert(usize::from(steps.contains(&"refusals")), "create");
        let mut failed = Vec::new();
        for (number, step) in steps.iter().copied().enumerate() {
            let Err(error) = attempt(&mut fixture, step).await else {
                continue;
            };
            fixture.say(&format!("step {step} FAILED: {error:#}"));
            failed.push(step);
            diagnostics::report(&mut fixture).await;
            let continues = step != "create" && number + 1 < steps.len();
            ensure!(continues, "these steps failed: {failed:?}");
            if let Err(error) = attempt(&mut fixture, "reset").await {
                fixture.say(&format!("the reset FAILED: {error:#}"));
                diagnostics::report(&mut fixture).await;
                bail!("these steps failed, and the later ones did not run: {failed:?}");
            }
        }
        steps::save_logs(fixture.lab).await;
        ensure!(failed.is_empty(), "these steps failed: {failed:?}");
        fixture.say("all steps passed");
        Ok(())
    })
}

fn limit(step: &str) -> Duration {
    match step {
        "refusals" | "create" | "paths" | "reset" => secs(360),
        "contract" | "starts" => secs(1200),
        _ => secs(720),
    }
}

async fn attempt(fixture: &mut Fixture<'_>, step: &str) -> Result<()> {
    fixture.say(&format!("step {step}"));
    let started = Instant::now();
    let outcome = tokio::time::timeout(limit(step), Box::pin(perform(fixture, step))).await;
    outcome.map_err(|_| anyhow!("timed out after {:?}", limit(step)))??;
    fixture.say(&format!("step {step} took {:.0?}", started.elapsed()));
    Ok(())
}

async fn perform(fixture: &mut Fixture<'_>, step: &str) -> Result<()> {
    match step {
        "reset" => fixture.reset().await,
        "refusals" => lifecycle::refusals(fixture).await,
        "create" => lifecycle::create(fixture).await,
        "reuse" => lifecycle::reuse(fixture).await,
        "smoke" => lifecycle::smoke(fixture).await,
        "paths" => faults::paths(fixture).await,
        "growth" => lifecycle::growth(fixture).await,
        "moves" => lifecycle::moves(fixture).await,
        "stock" => recovery::stock_tools(fixture).await,
        "full" => faults::full(fixture).await,
        "hang" => faults::hang(fixture).await,
        "contract" => {
            fixture.remove_all().await?;
            Box::pin(pool_contract::check(&fixture.host, Some(POOL))).await?;
            fixture.has_no_stray_lvs().await
        }
        "named-ports" => arrays::named_ports(fixture).await,
        "split" => arrays::separate_reservations(fixture).await,
        "no-quorum" => faults::no_quorum(fixture).await,
        "nvme" => faults::nvme(fixture).await,
        "recovery" => recovery::second_cluster(fixture).await,
        "adapter" => lifecycle::adapter(fixture).await,
        "sectors" => lifecycle::sectors(fixture).await,
        "extensions" => figures::extensions(fixture).await,
        "throughput" => figures::throughput(fixture).await,
        "snapshots" => figures::snapshots(fixture).await,
        "starts" => figures::starts(fixture).await,
        "migration" => failover::migration(fixture).await,
        "tpm" => failover::tpm(fixture).await,
        "host-loss" => failover::host_loss(fixture).await,
        "partition" => failover::partition(fixture).await,
        "isolation" => failover::isolation(fixture).await,
        "no-reservations" => failover::no_reservations(fixture).await,
        "crash-create" => crashes::crash(fixture, Operation::Create).await,
        "crash-extend" => crashes::crash(fixture, Operation::Extend).await,
        "crash-snapshot" => crashes::crash(fixture, Operation::Snapshot).await,
        "crash-delete" => crashes::crash(fixture, Operation::Delete).await,
        _ => bail!("unknown step"),
    }
}

/// The steps that show each mechanism once. The other tests have the rest.
const CENTRAL: [&str; 12] = [
    "smoke",
    "paths",
    "full",
    "hang",
    "moves",
    "contract",
    "named-ports",
    "split",
    "migration",
    "host-loss",
    "crash-extend",
    "no-quorum",
];

fn own_steps(all: &[&'static str], central: bool) -> Vec<&'static str> {
    let steps = all.iter().copied().filter(|step| !FIGURES.contains(step));
    steps.filter(|it| CENTRAL.contains(it) == central).collect()
}

#[test]
#[ignore = "boots a SAN"]
fn one_host_keeps_its_data_through_faults() -> Result<()> {
    let own = own_steps(&ONE_HOST, true);
    run("shared_lun_one_host", 1, &ONE_HOST, &own)
}

#[test]
#[ignore = "boots a SAN"]
fn one_host_uses_other_luns_and_is_recovered() -> Result<()> {
    let own = own_steps(&ONE_HOST, false);
    run("shared_lun_other_luns", 1, &ONE_HOST, &own)
}

#[test]
#[ignore = "boots a SAN and three hosts"]
fn three_hosts_keep_one_writer() -> Result<()> {
    let own = own_steps(&THREE_HOSTS, true);
    run("shared_lun_three_hosts", 3, &THREE_HOSTS, &own)
}

#[test]
#[ignore = "boots a SAN and three hosts"]
fn three_hosts_survive_partitions_and_crashes() -> Result<()> {
    let own = own_steps(&THREE_HOSTS, false);
    run("shared_lun_crashes", 3, &THREE_HOSTS, &own)
}

#[test]
#[ignore = "on request: `make bench ONLY=figures_of_a_datastore`"]
fn figures_of_a_datastore() -> Result<()> {
    let own = [&["paths"][..], &FIGURES].concat();
    run("shared_lun_figures", 1, &ONE_HOST, &own)
}
