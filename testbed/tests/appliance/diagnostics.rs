//! A host with bad disks, a nearly full state partition and a kernel panic reports all of them.

use std::fs::{self, File};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use api::client::Client;
use api::health::DiskStatus;
use testbed::cluster::form;
use testbed::expect::{eventually, secs};
use testbed::lab::{BOOT, Lab, lab_test};
use testbed::lqx::Lqx;

use crate::steps::{Progress, reply, save_logs, shown};

const PANIC: &str = "Kernel panic - not syncing";

/// QEMU's arguments for the firmware's crash store and three more disks: a healthy SATA disk, an
/// NVMe disk whose reliability is degraded, and a virtio disk that fails every read.
fn devices(lab: &Lab) -> Result<Vec<String>> {
    let disk = |name: &str| -> Result<String> {
        let path = lab.file(&format!("{name}.raw"));
        File::create(&path)?.set_len(16 << 20)?;
        Ok(path.display().to_string())
    };
    let (sata, nvme, broken) = (disk("sata")?, disk("nvme")?, disk("broken")?);
    let erst = lab.file("erst.bin").display().to_string();
    let fails = "file.driver=blkdebug,file.inject-error.0.event=read_aio";
    let arguments = [
        "-object",
        &format!("memory-backend-file,id=erst,mem-path={erst},size=64K,share=on"),
        "-device",
        "acpi-erst,memdev=erst",
        "-drive",
        &format!("if=none,id=sata,format=raw,file={sata}"),
        "-device",
        "ide-hd,bus=ide.0,drive=sata,serial=lab-sata",
        "-drive",
        &format!("if=none,id=nvme,format=raw,file={nvme}"),
        "-device",
        "nvme,drive=nvme,serial=lab-nvme,smart_critical_warning=4",
        "-drive",
        &format!("if=none,id=broken,format=raw,{fails},file.image.filename={broken}"),
        "-device",
        "virtio-blk-pci,drive=broken,serial=lab-broken",
    ];
    Ok(arguments.map(str::to_owned).to_vec())
}

/// Waits until the alerts, the log and the metrics each contain their text.
async fn reports(api: &Client, [alert, log, metric]: [&str; 3]) -> Result<()> {
    eventually(&format!("`{alert}` is reported"), secs(120), async || {
        let alerts = api.alert_list().await?.items;
        let has_alert = alerts.iter().any(|it| it.kind == alert);
        ensure!(has_alert, "alerts: {alerts:?}");
        let lines = api.system_logs(None).await?.items;
        let is_logged = lines.iter().any(|it| it.message.contains(log));
        ensure!(is_logged, "the log lacks `{log}`");
        let metrics = api.metrics_get().await?;
        ensure!(metrics.contains(metric), "the metrics lack `{metric}`");
        Ok(Some(()))
    })
    .await
}

async fn disks_report_their_health(api: &Client, host: &str) -> Result<()> {
    let metric = r#"lqx_disk_healthy{disk="nvme0n1"} 0"#;
    reports(api, ["disk_failing", "disk is failing", metric]).await?;
    let disks = api.host_health_get(host).await?.disks;
    let found: Vec<_> = disks.iter().map(|it| (&*it.serial, it.status)).collect();
    let expected = [
        ("lab-nvme", DiskStatus::Failing),
        ("lab-sata", DiskStatus::Healthy),
    ];
    ensure!(found == expected, "{disks:?}");
    Ok(())
}

async fn state_partition_fills(lab: &mut Lab, api: &Client) -> Result<()> {
    const ALERT: &str = "state_partition_nearly_full";
    lab.appliance()?.agent()?.fill("/state/filler", 100)?;
    let log = "the state partition is nearly full";
    reports(api, [ALERT, log, "lqx_host_state_free_bytes "]).await?;
    lab.appliance()?.agent()?.remove("/state/filler")?;
    eventually("the alert ends", secs(60), async || {
        let alerts = api.alert_list().await?.items;
        Ok(alerts.iter().all(|it| it.kind != ALERT).then_some(()))
    })
    .await
}

async fn panic_and_boot(lab: &mut Lab) -> Result<()> {
    let appliance = lab.appliance()?;
    appliance.agent()?.stand()?;
    let monitor = appliance.machine.qmp();
    monitor.call("inject-nmi", serde_json::json!({}))?;
    // The kernel prints this line after it has written to pstore.
    let serial = appliance.machine.serial();
    serial.wait_for("end Kernel panic", secs(60))?;
    appliance.machine.cut_power()?;
    appliance.switch_on()?;
    appliance.ready(BOOT).await
}

/// The header of QEMU's ERST store counts the records that have not been deleted.
fn stored_records(lab: &Lab) -> Result<u32> {
    const RECORD_COUNT_AT: usize = 20;
    let store = fs::read(lab.file("erst.bin"))?;
    let count = store[RECORD_COUNT_AT..].first_chunk();
    Ok(u32::from_le_bytes(*count.context("the store is empty")?))
}

fn bundle_has_the_evidence(lab: &mut Lab) -> Result<()> {
    let lqx = Lqx::find(lab)?;
    lqx.login(lab, 0)?;
    let bundle = lab.file("support.tar");
    lqx.ends(0, &format!("support-bundle {}", bundle.display()))?;
    let read = |pattern: &str| -> Result<String> {
        let script = r#"tar xOf "$0" --wildcards 'hosts/*' | tar xzOf - --wildcards "$1""#;
        let mut command = Command::new("sh");
        command.args(["-c", script]).arg(&bundle).arg(pattern);
        let output = command.output()?;
        let errors = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "{pattern}: {errors}");
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    };
    let missing = read("*/missing.txt")?;
    ensure!(missing.is_empty(), "the bundle lacks {missing}");
    for (pattern, expected) in [
        ("*/crashes/*", PANIC),
        ("*/kernel.log", "Linux version"),
        ("*/machine.txt", "MemTotal"),
        ("*/smart/nvme0n1.json", "critical_warning"),
    ] {
        let text = read(pattern)?;
        ensure!(
            text.contains(expected),
            "{pattern} lacks `{expected}`: {text}"
        );
    }
    let (all, access) = (read("*")?, &lab.appliance()?.access);
    for secret in [&*access.password, &*access.token, "PRIVATE KEY"] {
        ensure!(!all.contains(secret), "the bundle contains `{secret}`");
    }
    Ok(())
}

async fn steps(lab: &mut Lab, progress: &Progress, host: &str) -> Result<()> {
    let api = lab.appliance()?.api.clone();
    progress.say("the kernel's read errors are reported");
    let (log, metric) = ("I/O error, dev vd", "lqx_host_kernel_warnings_total ");
    reports(&api, ["host_kernel_error", log, metric]).await?;
    progress.say("SMART finds the failing disk");
    disks_report_their_health(&api, host).await?;
    progress.say("the state partition fills");
    state_partition_fills(lab, &api).await?;

    progress.say("the kernel panics");
    ensure!(api.host_health_get(host).await?.last_crash.is_none());
    panic_and_boot(lab).await?;
    progress.say("the host is back, and reports the panic");
    let metric = "lqx_host_last_crash_timestamp_seconds ";
    reports(&api, ["host_crashed", PANIC, metric]).await?;
    let left = stored_records(lab)?;
    ensure!(left == 0, "the firmware still has {left} records");
    disks_report_their_health(&api, host).await?;
    progress.say("the support bundle has the evidence");
    bundle_has_the_evidence(lab)
}

#[test]
#[ignore = "on request: `make testbed ONLY=diagnostics`"]
fn a_host_reports_its_disks_its_kernel_and_its_last_panic() -> Result<()> {
    lab_test("diagnostics", async |lab| {
        let progress = Progress::new(lab)?;
        progress.say("booting");
        lab.open_network(1)?;
        let machines = lab.machines_at(0..1, &devices(lab)?)?;
        let host = form(lab, machines).await?.remove(0).id.to_string();
        let outcome = steps(lab, &progress, &host).await;
        match &outcome {
            Ok(()) => progress.say("passed"),
            Err(error) => {
                progress.say(&format!("failed: {error:#}"));
                let api = lab.appliance()?.api.clone();
                progress.say(&shown("health", reply(api.host_health_get(&host)).await));
                progress.say(&shown("alerts", reply(api.alert_list()).await));
                save_logs(lab).await;
            }
        }
        outcome
    })
}
