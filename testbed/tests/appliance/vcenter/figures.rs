//! Measures the downtime of a cutover, and the memory and space that a copy takes.
//!
//! The copy rate is measured on the development cluster, where `curl` runs on the same terms.

use std::os::unix::fs::MetadataExt;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use api::import_plans::ImportPhase;
use api::space::{OVERCOMMIT_PERCENT_MAX, OvercommitSet};
use api::vms::VmPhase;
use hostd_vsphere::simulator::{DiskSpec, VmSpec};
use serde_json::json;
use testbed::expect::{eventually, secs};
use tokio::time::sleep;

use super::disks::{MIB, pattern};
use super::fixture::{COPY, Fixture, POOL, SOON};

const ROUNDS: usize = 5;
const SPARSE_MIB: usize = 512;
const DATA_MIB: usize = 64;

/// The time from the source's power-off until our VM runs, for a small and a large disk.
pub async fn downtime(it: &mut Fixture<'_>) -> Result<()> {
    // The large disk exceeds the appliance's storage, but almost none of it is copied.
    let limit = OvercommitSet {
        percent: Some(OVERCOMMIT_PERCENT_MAX),
    };
    for host in it.api.host_list().await?.items {
        it.api.host_overcommit_set(host.id, &limit).await?;
    }
    // The first start of a VM on a host takes longer than the others.
    cut_over(it, "warm-up", 1).await?;
    let (mut small, mut large) = (Vec::new(), Vec::new());
    for round in 0..ROUNDS {
        small.push(cut_over(it, &format!("small-{round}"), 1).await?);
        large.push(cut_over(it, &format!("large-{round}"), 100).await?);
    }
    small.sort();
    large.sort();
    let ratio = large[ROUNDS / 2].as_secs_f64() / small[ROUNDS / 2].as_secs_f64();
    let accelerator = it.lab.appliance()?.machine.accelerator();
    it.say(&format!(
        "source off to VM running ({accelerator}): 1 GiB {small:.2?}, 100 GiB {large:.2?}; \
         ratio of the medians {ratio:.2} (target: at most 1.2)"
    ));
    Ok(())
}

async fn cut_over(it: &mut Fixture<'_>, name: &str, gib: u64) -> Result<Duration> {
    let id = it.vcenter.create_vm(&VmSpec {
        powered_on: true,
        disks: vec![DiskSpec::empty(gib << 30)],
        ..VmSpec::new(name)
    })?;
    let settings = json!({"mode": "instant", "bandwidth_mib_per_second": 1});
    it.create_plan(name, settings).await?;
    let requested = Instant::now();
    let source_off = async {
        while it.vcenter.is_on(&id)? {
            ensure!(requested.elapsed() < SOON, "the source still runs");
            sleep(Duration::from_millis(10)).await;
        }
        anyhow::Ok(Instant::now())
    };
    let ((), off) = tokio::try_join!(it.start_plan(), source_off)?;
    loop {
        let phase = it.api.vm_get(name).await.map(|vm| vm.phase);
        if matches!(phase, Ok(VmPhase::Running)) {
            break;
        }
        ensure!(off.elapsed() < SOON, "the VM does not run: {phase:?}");
        sleep(Duration::from_millis(100)).await;
    }
    let downtime = off.elapsed();
    it.is_copying(name, &format!("{name} runs after {downtime:.2?}"))
        .await?;
    it.roll_back(json!({"delete_vms": true})).await?;
    it.reach(name, ImportPhase::RolledBack, SOON).await?;
    Ok(downtime)
}

fn resident_mib(it: &mut Fixture<'_>, pid: i32) -> Result<u64> {
    let agent = it.lab.appliance()?.agent()?;
    let status = agent.read(&format!("/proc/{pid}/status"))?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    let kib = line.context("no VmRSS")?.trim_end_matches("kB").trim();
    Ok(kib.parse::<u64>()? / 1024)
}

/// Copies a mostly empty flat disk to local storage and to the NFS pool.
pub async fn sparse(it: &mut Fixture<'_>) -> Result<()> {
    it.add_pool().await?;
    // With the data at the end, a measurement that includes it is a final one.
    let mut content = vec![0; (SPARSE_MIB - DATA_MIB) * MIB];
    content.extend_from_slice(&pattern(40, DATA_MIB * MIB));
    let agent = it.lab.appliance()?.agent()?;
    let daemons = agent.processes_with("hostd daemon")?;
    let pid = daemons.first().context("no daemon")?.pid;
    for (name, pool) in [("sparse-local", None), ("sparse-nfs", Some(POOL))] {
        it.vcenter.create_vm(&VmSpec {
            disks: vec![it.flat_disk(name, &content)?],
            ..VmSpec::new(name)
        })?;
        let settings = json!({"mappings": {"pool": pool}});
        it.create_plan(name, settings).await?;
        let before = resident_mib(it, pid)?;
        let (started, mut peak) = (Instant::now(), before);
        it.start_plan().await?;
        while it.entry(name).await?.phase.is_active() && started.elapsed() < COPY {
            peak = peak.max(resident_mib(it, pid)?);
            sleep(Duration::from_millis(500)).await;
        }
        it.reach(name, ImportPhase::Done, secs(1)).await?;
        let elapsed = started.elapsed();
        let allocated = eventually("the volume is measured", SOON, async || {
            let volume = it.volume(name, 0).await?;
            if volume.pool.is_some() {
                return Ok(Some(it.pool_file(&volume).metadata()?.blocks() * 512));
            }
            let data = (DATA_MIB * MIB) as u64;
            Ok(volume.used_bytes.filter(|used| *used >= data * 9 / 10))
        })
        .await?;
        it.say(&format!(
            "{name}: {SPARSE_MIB} MiB with {DATA_MIB} MiB of data in {elapsed:.1?}, {} MiB \
             allocated; the daemon grew from {before} to {peak} MiB (target: by at most 128)",
            allocated >> 20
        ));
        it.compare(name, 0, &content).await?;
    }
    Ok(())
}
