//! Measures a plain copy against `curl` from the same simulator.

use std::fs::{self, File};
use std::time::Instant;

use anyhow::{Context as _, Result};
use api::import_plans::ImportPhase;
use hostd_vsphere::simulator::{DATASTORES, Faults, PASSWORD, USER};
use serde_json::json;

use super::fixture::{Fixture, MIB, content};
use crate::support::curl;

const DISK_MIB: usize = 1024;

/// A size from the status of this process, which contains the daemon.
fn memory_mib(key: &str) -> Result<u64> {
    let status = fs::read_to_string("/proc/self/status")?;
    let line = status.lines().find_map(|line| line.strip_prefix(key));
    let kib = line.context("no such size")?.trim_end_matches("kB").trim();
    Ok(kib.parse::<u64>()? / 1024)
}

/// Downloads the disk to a file and syncs it, as a copy does. Returns MiB per second.
fn curl_rate(it: &Fixture) -> Result<f64> {
    let directory = tempfile::tempdir()?;
    let file = directory.path().join("disk").display().to_string();
    let (port, datastore) = (it.vcenter.port(), DATASTORES[0]);
    let url =
        format!("https://127.0.0.1:{port}/folder/big/big-flat.vmdk?dcPath=DC0&dsName={datastore}");
    let (user, started) = (format!("{USER}:{PASSWORD}"), Instant::now());
    curl(&["--insecure", "--fail", "-u", &user, "-o", &file, &url])?;
    File::open(&file)?.sync_all()?;
    let seconds = started.elapsed().as_secs_f64();
    assert_eq!(fs::metadata(&file)?.len(), (DISK_MIB * MIB) as u64);
    Ok(DISK_MIB as f64 / seconds)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "on request: `make bench ONLY=figures_of_a_vcenter`"]
async fn figures_of_a_vcenter_copy() -> Result<()> {
    for (link, bytes_per_second) in [("1 Gbit/s", 125_000_000), ("unlimited", 0)] {
        let Some(it) = Fixture::start(1).await? else {
            return Ok(());
        };
        it.add_vm("big", &content(1, DISK_MIB * MIB), false)?;
        // The source's dirty pages must not slow down the first measurement.
        let directory = it.vcenter.directory(DATASTORES[0], "big")?;
        File::open(directory.join("big-flat.vmdk"))?.sync_all()?;
        it.vcenter.set_faults(&Faults {
            bytes_per_second,
            ..Faults::default()
        })?;
        let reference = curl_rate(&it)?;

        // Resets VmHWM, the peak of resident memory.
        fs::write("/proc/self/clear_refs", "5")?;
        let before = memory_mib("VmRSS:")?;
        it.start_plan(json!({})).await?;
        let done = it.reach("big", ImportPhase::Done, None).await?;
        let growth = memory_mib("VmHWM:")?.saturating_sub(before);
        let (start, end) = done.created_at.zip(done.finished_at).context("no times")?;
        let rate = DISK_MIB as f64 * 1000.0 / (end.0 - start.0) as f64;
        println!(
            "{link} link, {DISK_MIB} MiB, test build: curl {reference:.0} MiB/s, import {rate:.0} \
             MiB/s = {:.0} % (target: 90); memory grew by {growth} MiB (target: at most 128)",
            100.0 * rate / reference
        );
        it.compare(0, "big", &[&content(1, DISK_MIB * MIB)]).await?;
    }
    Ok(())
}
