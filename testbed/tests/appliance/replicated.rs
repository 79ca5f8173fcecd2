//! A replicated pool on three appliances. Each test is a list of steps on one [`Fixture`].

use anyhow::{Result, anyhow};
use testbed::expect::secs;
use testbed::lab::lab_test_within;

use self::fixture::{Fixture, POOL};
use crate::pool_contract;

pub mod ceph;
mod diagnostics;
mod faults;
pub mod figures;
mod fixture;
pub mod journal;
mod lifecycle;
mod outages;

/// Names the steps to run instead of a test's own, separated by commas.
const STEPS_VARIABLE: &str = "LQX_REPLICATED_STEPS";
/// All steps, in the order in which they run.
const STEPS: [&str; 12] = [
    "refusals",
    "daemons",
    "migration",
    "host-loss",
    "power-loss",
    "shutdown",
    "recovery",
    "contract",
    "full",
    "hang",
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
            Err(error) => {
                fixture.say(&format!("FAILED: {error:#}"));
                diagnostics::report(&mut fixture).await;
            }
        }
        outcome
    })
}

async fn run_steps(fixture: &mut Fixture<'_>, steps: &[&str]) -> Result<()> {
    let has = |step: &str| steps.contains(&step);
    if has("refusals") {
        lifecycle::refusals(fixture).await?;
    }
    lifecycle::create(fixture).await?;
    if has("daemons") {
        let journal = fixture.take_journal().await?;
        fixture.journal = Some(journal);
        lifecycle::daemons(fixture).await?;
    }
    if has("migration") {
        outages::migration(fixture).await?;
    }
    if has("host-loss") {
        outages::host_loss(fixture).await?;
    }
    if has("power-loss") {
        outages::power_loss(fixture).await?;
    }
    if has("shutdown") {
        outages::shutdown(fixture).await?;
    }
    if has("recovery") {
        outages::recovery(fixture).await?;
    }
    if has("contract") {
        fixture.say("step contract");
        fixture.remove_vm().await?;
        Box::pin(pool_contract::check(&fixture.host, Some(POOL))).await?;
    }
    if has("full") || has("hang") {
        faults::run(fixture, has("full"), has("hang")).await?;
    }
    if has("figures") {
        figures::measure(fixture).await?;
    }
    if has("deletion") {
        lifecycle::delete(fixture).await?;
    }
    Ok(())
}

#[test]
#[ignore = "on request: `make testbed ONLY=replicated::`"]
fn survives_the_loss_of_a_host_and_of_all_power() -> Result<()> {
    let steps = "daemons,migration,host-loss,power-loss,shutdown";
    run("replicated_outages", steps)
}

#[test]
#[ignore = "on request: `make testbed ONLY=replicated::`"]
fn passes_the_contract() -> Result<()> {
    run("replicated_contract", "refusals,contract,deletion")
}

#[test]
#[ignore = "on request: `make testbed ONLY=replicated::`"]
fn fills_up_and_hangs() -> Result<()> {
    run("replicated_faults", "full,hang")
}

#[test]
#[ignore = "on request: `make testbed ONLY=replicated::`"]
fn recovers_from_its_disks() -> Result<()> {
    run("replicated_recovery", "recovery")
}

#[test]
#[ignore = "on request: `make bench ONLY=figures_of_a_replicated_disk`"]
fn figures_of_a_replicated_disk() -> Result<()> {
    run("replicated_figures", "figures")
}
