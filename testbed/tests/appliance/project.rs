//! Busy guests of two projects compete for the CPUs of one host.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use api::client::Client;
use api::ids::VmId;
use api::names::Ref;
use api::resource_pools::{CpuAllocation, ResourcePoolSpec};
use api::units::Mib;
use serde_json::{from_value, json};
use testbed::expect::{eventually, secs};
use testbed::guest::{GuestConsole, demonstration, start};
use testbed::lab::{Appliance, INITRD, KERNEL, lab_test_within};

use crate::survival::daemon;

const CGROUPS: &str = "/sys/fs/cgroup/lqx/vms";
/// Long enough for the host to measure demand twice and apply the result.
const SETTLE: Duration = Duration::from_secs(6);
const WINDOW: Duration = Duration::from_secs(20);
/// The permitted relative error of a share.
const TOLERANCE: f64 = 0.05;

/// The CPUs that each VM uses during one window, by the host kernel's accounting.
async fn usage<const N: usize>(host: &mut Appliance, vms: [VmId; N]) -> Result<[f64; N]> {
    let mut sample = || -> Result<(f64, [f64; N])> {
        let agent = host.agent()?;
        let mut number = |path: &str, column: usize| -> Result<f64> {
            let text = agent.read(path)?;
            let word = text.split_whitespace().nth(column);
            Ok(word.with_context(|| format!("{path}: {text}"))?.parse()?)
        };
        let mut seconds = [0.0; N];
        for (vm, seconds) in vms.iter().zip(&mut seconds) {
            // The first line is `usage_usec N`.
            *seconds = number(&format!("{CGROUPS}/{vm}/cpu.stat"), 1)? / 1e6;
        }
        Ok((number("/proc/uptime", 0)?, seconds))
    };
    tokio::time::sleep(SETTLE).await;
    let (began, before) = sample()?;
    tokio::time::sleep(WINDOW).await;
    let (ended, after) = sample()?;
    Ok(std::array::from_fn(|vm| {
        (after[vm] - before[vm]) / (ended - began)
    }))
}

fn check_ratio(what: &str, gold: f64, bronze: f64, expected: f64) -> Result<()> {
    let (ratio, error) = (gold / bronze, gold / bronze / expected - 1.0);
    println!(
        "{what}: gold {gold:.3} CPUs, bronze {bronze:.3} CPUs, ratio {ratio:.3} for {expected} ({:+.1}%)",
        error * 100.0
    );
    ensure!(error.abs() <= TOLERANCE, "{what}: the ratio is {ratio}");
    Ok(())
}

fn check_limit(what: &str, used: f64, limit: f64) -> Result<()> {
    println!("{what}: {used:.3} CPUs under a limit of {limit}");
    let expected = limit * 0.8..=limit * (1.0 + TOLERANCE);
    ensure!(expected.contains(&used), "{what}: {used} CPUs");
    Ok(())
}

async fn set_cpu(api: &Client, pool: &str, change: impl FnOnce(&mut CpuAllocation)) -> Result<()> {
    let mut spec = api.resource_pool_get(pool).await?.to_spec();
    change(&mut spec.cpu);
    api.resource_pool_update(pool, &spec).await?;
    Ok(())
}

#[test]
#[ignore = "a measurement of several minutes: `make test-full ONLY=project`"]
fn competing_guests_get_their_shares_reservations_and_limits() -> Result<()> {
    let name = "competing_guests_get_their_shares_reservations_and_limits";
    lab_test_within(name, secs(1800), async |lab| {
        let host = lab.prepared().await?;
        let api = host.api.clone();
        let cpus = api.host_list().await?.items[0].inventory.cpus;
        for (pool, shares) in [("gold", 6000), ("bronze", 2000)] {
            api.project_create(&from_value(json!({"name": pool}))?)
                .await?;
            let mut spec = ResourcePoolSpec::new(pool.parse()?);
            spec.project = Some(pool.parse()?);
            (spec.cpu.shares, spec.memory.reservation) = (shares, Mib(128));
            api.resource_pool_create(&spec).await?;
        }
        for image in [KERNEL, INITRD] {
            let sharing = from_value(json!({"shared": true}))?;
            api.image_sharing_set(image, &sharing).await?;
        }
        // Each guest can use the whole host.
        let mut guests = Vec::new();
        for (name, project) in [
            ("gold-1", "gold"),
            ("bronze-1", "bronze"),
            ("bronze-2", "bronze"),
        ] {
            let mut spec = demonstration(name)?;
            spec.vcpus = cpus.try_into()?;
            let in_project = api.clone().with_project(project.parse::<Ref>()?);
            let vm = start(&in_project, &spec).await?.id;
            let mut console = GuestConsole::open(&api, vm).await?;
            console.ready(secs(300)).await?;
            guests.push((vm, console));
        }
        let vms = [guests[0].0, guests[1].0, guests[2].0];
        let spin = format!("for i in $(seq {cpus}); do (while :; do :; done) & done; true");
        for (_, console) in &mut guests[..2] {
            console.run(&spin, secs(120)).await?;
        }
        let [gold, busy, idle] = usage(host, vms).await?;
        check_ratio("double overload", gold, busy + idle, 3.0)?;
        let protected = host
            .agent()?
            .read(&format!("{CGROUPS}/{}/memory.min", vms[0]))?;
        ensure!(protected.trim() == "134217728", "{protected}");

        // A second busy VM gains nothing for its pool.
        guests[2].1.run(&spin, secs(120)).await?;
        let [gold, first, second] = usage(host, vms).await?;
        check_ratio("triple overload", gold, first + second, 3.0)?;

        set_cpu(&api, "bronze", |cpu| {
            cpu.reservation_millicores = u64::from(cpus) * 600;
        })
        .await?;
        let [gold, first, second] = usage(host, vms).await?;
        check_ratio("60% reserved for bronze", gold, first + second, 0.4 / 0.6)?;

        set_cpu(&api, "bronze", |cpu| cpu.reservation_millicores = 0).await?;
        set_cpu(&api, "gold", |cpu| cpu.limit_millicores = Some(300)).await?;
        let [gold, first, second] = usage(host, vms).await?;
        check_limit("limit", gold, 0.3)?;
        ensure!(first + second > gold, "bronze did not get the rest");

        // A new daemon adopts the VMs, and a live upgrade replaces a VM's process. The limits are
        // low, because an emulated host uses up to a third of its CPU itself.
        let old = daemon(host)?;
        host.agent()?.kill(old)?;
        eventually("init restarts the daemon", secs(120), async || {
            Ok(daemon(host).ok().filter(|new| *new != old))
        })
        .await?;
        host.ready(secs(120)).await?;
        set_cpu(&api, "gold", |cpu| cpu.limit_millicores = Some(200)).await?;
        eventually("the live upgrade succeeds", secs(180), async || {
            Ok(Some(api.vm_renew(vms[0]).await?))
        })
        .await?;
        let [gold, ..] = usage(host, vms).await?;
        check_limit("limit after a restart and a live upgrade", gold, 0.2)
    })
}
