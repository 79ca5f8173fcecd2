//! A replicated pool on three appliances. Each test is a list of steps on one [`Fixture`].

use anyhow::{Result, anyhow, bail};
use testbed::expect::secs;
use testbed::lab::lab_test_within;

use self::fixture::{Fixture, POOL};
use crate::pool_contract;

pub mod ceph;
mod diagnostics;
mod encryption;
mod faults;
pub mod figures;
mod fixture;
mod lifecycle;
mod outages;
mod update;

/// Names the steps to run instead of a test's own, separated by commas.
const STEPS_VARIABLE: &str = "LQX_REPLICATED_STEPS";
/// All steps, in the order in which they run.
const STEPS: [&str; 15] = [
    "encryption",
    "refusals",
    "daemons",
    "migration",
    "host-loss",
    "power-loss",
    "shutdown",
    "recovery",
    "contract",
    "full",
    "full-failover",
    "hang",
    "update",
    "figures",
    "deletion",
];
const LIMIT_SECONDS: u64 = 5400;

fn run(name: &str, own_steps: &str) -> Result<()> {
    let steps = crate::steps::select(STEPS_VARIABLE, own_steps, &STEPS)?;
    // The inner limit expires first, so that a timeout also prints the pool's diagnostics.
    lab_test_within(name, secs(LIMIT_SECONDS + 1800), async |lab| {
        let mut fixture = Fixture::boot(lab, steps.contains(&"contract")).await?;
        let work = Box::pin(run_steps(&mut fixture, &steps));
        let outcome = tokio::time::timeout(secs(LIMIT_SECONDS), work).await;
        let outcome = outcome.unwrap_or_else(|_| Err(anyhow!("the steps timed out")));
        match &outcome {
            Ok(()) => {
                fixture.say("all steps passed");
                diagnostics::save_logs(&mut fixture).await;
            }
            Err(_) => {
                diagnostics::report(&mut fixture).await;
            }
        }
        outcome
    })
}

async fn run_steps(fixture: &mut Fixture<'_>, steps: &[&str]) -> Result<()> {
    let mut steps = steps.to_vec();
    let before = steps.partition_point(|step| matches!(*step, "encryption" | "refusals"));
    steps.insert(before, "create");
    let progress = fixture.progress.clone();
    for step in steps {
        progress.step(step, perform(fixture, step)).await?;
    }
    Ok(())
}

async fn perform(fixture: &mut Fixture<'_>, step: &str) -> Result<()> {
    match step {
        "encryption" => encryption::enable(fixture),
        "refusals" => lifecycle::refusals(fixture).await,
        "create" => lifecycle::create(fixture).await,
        "daemons" => {
            fixture.journal = Some(fixture.take_journal().await?);
            lifecycle::daemons(fixture).await
        }
        "migration" => outages::migration(fixture).await,
        "host-loss" => outages::host_loss(fixture).await,
        "power-loss" => outages::power_loss(fixture).await,
        "shutdown" => outages::shutdown(fixture).await,
        "recovery" => outages::recovery(fixture).await,
        "contract" => {
            fixture.remove_vm().await?;
            Box::pin(pool_contract::check(&fixture.host, Some(POOL))).await
        }
        "full" => faults::fills_up(fixture).await,
        "full-failover" => outages::host_loss_while_full(fixture).await,
        "hang" => faults::hangs(fixture).await,
        "update" => Box::pin(update::live(fixture)).await,
        "figures" => figures::measure(fixture).await,
        "deletion" => lifecycle::delete(fixture).await,
        _ => bail!("unknown step"),
    }
}

#[test]
#[ignore = "needs 10 GiB of memory"]
fn survives_the_loss_of_a_host_and_of_all_power() -> Result<()> {
    let steps = "daemons,migration,host-loss,power-loss";
    run("replicated_outages", steps)
}

#[test]
#[ignore = "needs 10 GiB of memory"]
fn a_full_pool_pauses_its_guest_until_space_is_freed() -> Result<()> {
    run("replicated_full", "full")
}

#[test]
#[ignore = "needs 10 GiB of memory"]
fn a_vm_fails_over_in_a_full_pool() -> Result<()> {
    run("replicated_full_failover", "full-failover")
}

#[test]
#[ignore = "needs 10 GiB of memory"]
fn passes_the_contract_and_recovers_from_its_disks() -> Result<()> {
    let steps = "refusals,shutdown,recovery,contract,hang,deletion";
    run("replicated_contract", steps)
}

#[test]
#[ignore = "needs 10 GiB of memory"]
fn encrypted_disks_are_recovered_with_the_recovery_key() -> Result<()> {
    run("replicated_encrypted", "encryption,recovery")
}

#[test]
#[ignore = "needs 10 GiB of memory"]
fn a_guest_writes_through_a_live_update() -> Result<()> {
    run("replicated_update", "update")
}

#[test]
#[ignore = "on request: `make bench ONLY=figures_of_a_replicated_disk`"]
fn figures_of_a_replicated_disk() -> Result<()> {
    run("replicated_figures", "figures")
}
