//! Guests on encrypted volumes write markers, go through each storage operation, and leave neither
//! a marker nor a key on any medium. Each test is a list of steps on one kind of pool.
//!
//! A failed step fails the test, but the later steps still run, with a new guest.

use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, bail, ensure};
use testbed::expect::secs;
use testbed::lab::lab_test_within;

use self::fixture::{Fixture, Hosts, Storage};
use crate::steps;

mod copies;
mod fixture;
mod guest;
mod hosts;
pub mod keys;
mod operations;
mod search;
mod uefi;

/// Names the steps to run instead of a test's own, separated by commas.
const STEPS_VARIABLE: &str = "LQX_ENCRYPTION_STEPS";
/// The steps in the order in which they run. `rekey` comes first, so that the others use a volume
/// under its second stored ID. `rotation` precedes the copies, which would share its key.
const STEPS: [&str; 17] = [
    "rekey",
    "snapshot",
    "suspend",
    "rotation",
    "clone",
    "template",
    "export",
    "import",
    "backup",
    "decrypt",
    "encrypt",
    "uefi",
    "migration",
    "local-migration",
    "failover",
    "power",
    "keys",
];
/// The steps whose code differs between all kinds of pool.
const EVERY_POOL: &str = "rekey,snapshot,rotation,clone,decrypt,keys";
/// The steps for two hosts and a witness.
const CLUSTER: &str = "rekey,rotation,migration,failover,power,keys";
const STEP_LIMIT: Duration = secs(480);

fn run(name: &str, storage: Storage, hosts: Hosts, own: &str) -> Result<()> {
    let steps = steps::select(STEPS_VARIABLE, own, &STEPS)?;
    lab_test_within(name, secs(3 * 3600), async |lab| {
        let mut fixture = Box::pin(Fixture::boot(lab, storage, hosts)).await?;
        if attempt(&mut fixture, "create").await {
            for step in steps.iter().copied() {
                attempt(&mut fixture, step).await;
            }
        }
        let failures = fixture.failures.join("\n");
        ensure!(failures.is_empty(), "{failures}");
        fixture.say("all steps passed");
        Ok(())
    })
}

/// Runs a step and searches the media. Returns whether the step ran to its end.
async fn attempt(fixture: &mut Fixture<'_>, step: &'static str) -> bool {
    fixture.step = step;
    fixture.say(&format!("step {step}"));
    let started = Instant::now();
    let outcome = tokio::time::timeout(STEP_LIMIT, Box::pin(perform(fixture, step))).await;
    let outcome = outcome.unwrap_or_else(|_| Err(anyhow!("timed out")));
    if let Err(error) = &outcome {
        fixture.fail(&format!("{error:#}"));
        fixture.report_and_reset().await;
    }
    if let Err(error) = fixture.search_for_secrets() {
        fixture.fail(&format!("could not search the media: {error:#}"));
    }
    fixture.say(&format!("step {step} took {:.0?}", started.elapsed()));
    outcome.is_ok()
}

async fn perform(fixture: &mut Fixture<'_>, step: &str) -> Result<()> {
    match step {
        "create" => Box::pin(operations::create(fixture)).await,
        "rekey" => Box::pin(operations::rekey(fixture)).await,
        "snapshot" => Box::pin(operations::snapshot(fixture)).await,
        "suspend" => Box::pin(operations::suspend(fixture)).await,
        "rotation" => Box::pin(keys::rotation(fixture)).await,
        "clone" => Box::pin(copies::clone(fixture)).await,
        "template" => Box::pin(copies::template(fixture)).await,
        "export" => Box::pin(copies::export(fixture)).await,
        "import" => Box::pin(copies::import(fixture)).await,
        "backup" => Box::pin(copies::backup(fixture)).await,
        "decrypt" => Box::pin(operations::decrypt(fixture)).await,
        "encrypt" => Box::pin(operations::encrypt(fixture)).await,
        "uefi" => Box::pin(uefi::variables(fixture)).await,
        "migration" => Box::pin(hosts::migration(fixture)).await,
        "local-migration" => Box::pin(hosts::local_migration(fixture)).await,
        "failover" => Box::pin(hosts::failover(fixture)).await,
        "power" => Box::pin(hosts::power_loss(fixture)).await,
        "keys" => Box::pin(keys::stay_secret(fixture)).await,
        _ => bail!("unknown step"),
    }
}

#[test]
#[ignore = "on request: `make prove GROUP=encryption`"]
fn nfs_reveals_nothing() -> Result<()> {
    let own = format!("{EVERY_POOL},suspend,template,export,import,backup,encrypt,uefi");
    run("encryption_nfs", Storage::Nfs, Hosts::One, &own)
}

#[test]
#[ignore = "boots a SAN"]
fn a_shared_lun_reveals_nothing() -> Result<()> {
    let own = format!("{EVERY_POOL},template,export,backup,encrypt");
    run("encryption_lun", Storage::SharedLun, Hosts::One, &own)
}

#[test]
#[ignore = "on request: `make prove GROUP=encryption`"]
fn lvm_reveals_nothing() -> Result<()> {
    let own = format!("{EVERY_POOL},export,import");
    run("encryption_lvm", Storage::Lvm, Hosts::One, &own)
}

#[test]
#[ignore = "on request: `make testbed ONLY=encryption::ceph`"]
fn ceph_reveals_nothing() -> Result<()> {
    run("encryption_ceph", Storage::Ceph, Hosts::One, EVERY_POOL)
}

#[test]
#[ignore = "boots two hosts and a witness"]
fn a_cluster_on_nfs_reveals_nothing() -> Result<()> {
    let own = format!("{CLUSTER},local-migration");
    run("encryption_cluster", Storage::Nfs, Hosts::Cluster, &own)
}

#[test]
#[ignore = "boots a SAN, two hosts and a witness"]
fn a_cluster_on_a_shared_lun_reveals_nothing() -> Result<()> {
    let name = "encryption_lun_cluster";
    run(name, Storage::SharedLun, Hosts::Cluster, CLUSTER)
}
