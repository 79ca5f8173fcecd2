//! An NFS server stops responding while the host has unwritten data for it.

use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use api::images::{ImageFormat, ImageKind};
use serde_json::{from_value, json};
use testbed::expect::secs;
use testbed::lab::{HostBuilder, Lab, lab_test};
use testbed::{cluster, nfs};
use tokio::time::{sleep, timeout};

const DISK_MIB: usize = 640;
/// The daemon starts `chronyc` once a minute.
const OUTAGE: Duration = secs(80);

fn unwritten_mib(lab: &mut Lab) -> Result<u64> {
    let memory = lab.appliance()?.agent()?.read("/proc/meminfo")?;
    let kib = |name: &str| -> Result<u64> {
        let value = memory.lines().find_map(|line| line.strip_prefix(name));
        let value = value.with_context(|| format!("no {name}"))?;
        Ok(value.trim_end_matches("kB").trim().parse()?)
    };
    Ok((kib("Dirty:")? + kib("Writeback:")?) >> 10)
}

async fn upload_disk(lab: &mut Lab, content: &[u8]) -> Result<()> {
    let (raw, packed) = (lab.file("full.raw"), lab.file("full.qcow2"));
    std::fs::write(&raw, content)?;
    let mut convert = Command::new("qemu-img");
    convert.args(["convert", "-c", "-f", "raw", "-O", "qcow2"]);
    ensure!(convert.args([&raw, &packed]).status()?.success());
    std::fs::remove_file(raw)?;
    (lab.appliance()?)
        .upload_as("full", ImageKind::Disk, ImageFormat::Qcow2, &packed)
        .await
}

#[test]
#[ignore = "needs root"]
fn the_daemon_responds_while_a_copy_waits_for_its_server() -> Result<()> {
    lab_test("nfs_outage", async |lab| {
        // The usual default. Before it reclaims its locks, the host resends all pending writes,
        // which takes longer than the lab's grace period on an emulated link.
        lab.nfs_server()?.set_lease(secs(90))?;
        let export = lab.nfs_server()?.export();
        lab.open_network(1)?;
        let machines = lab.start_hosts_at(0, &[HostBuilder::storage()])?;
        let hosts = cluster::form(lab, machines).await?;
        lab.pause_consoles()?;
        let api = lab.appliance()?.api.clone();
        // A single host runs chrony only if it has a server, which need not respond.
        let options = from_value(json!({"ntp_servers": ["127.0.0.1"]}))?;
        api.host_options_set(hosts[0].id, &options).await?;
        nfs::make_pool(&api, "nas").await?;
        let content = vec![7; DISK_MIB << 20];
        upload_disk(lab, &content).await?;

        let request =
            json!({"name": "copy", "size": DISK_MIB, "from_image": "full", "pool": "nas"});
        let created = api.volume_create(&from_value(request)?).await?;
        let started = Instant::now();
        while unwritten_mib(lab)? < 32 {
            ensure!(started.elapsed() < secs(180), "the copy has not started");
            sleep(Duration::from_millis(100)).await;
        }
        lab.nfs_server()?.freeze(true)?;
        let (frozen, mut most) = (Instant::now(), 0);
        while frozen.elapsed() < OUTAGE {
            most = most.max(unwritten_mib(lab)?);
            let listed = timeout(secs(15), api.host_list()).await;
            listed.with_context(|| format!("no response, with {most} MiB unwritten"))??;
            sleep(secs(1)).await;
        }
        ensure!(most < 300, "{most} MiB were unwritten");
        lab.nfs_server()?.cut_power()?;
        lab.nfs_server()?.switch_on()?;
        let resumed = Instant::now();
        api.task_wait(created.task, secs(300)).await?;
        println!("{most} MiB unwritten; done {:?} later", resumed.elapsed());
        let file = export.join(format!("volumes/{}.raw", created.object.id));
        ensure!(std::fs::read(file)? == content, "the copy differs");
        Ok(())
    })
}
