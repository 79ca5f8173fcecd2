//! Reads the health of local disks with `smartctl`.

use std::io;
use std::time::Duration;

use api::health::{DiskHealth, DiskStatus};
use hostd_sys::tasks::spawn_blocking;
use hostd_sys::{engines, process};
use serde_json::Value;

use super::{Roots, kernel_log};
use crate::storage::driver::disks;

const ANSWER_WITHIN: Duration = Duration::from_secs(30);
const WEAR_WARNING_PERCENT: u64 = 90;
const ATA_REALLOCATED_SECTORS: u64 = 5;
const ATA_PENDING_SECTORS: u64 = 197;
const NVME_TEMPERATURE_WARNING: u64 = 1 << 1;
/// The Critical Warning field of the NVMe health log, from bit 0.
const NVME_WARNINGS: [&str; 5] = [
    "few spare blocks are left",
    "the temperature is out of range",
    "reliability is degraded",
    "the medium is read-only",
    "the power-loss protection has failed",
];

/// One disk's assessment, and the output of `smartctl` that it is based on.
#[derive(Debug, Clone)]
pub(crate) struct Reading {
    pub(crate) health: DiskHealth,
    pub(crate) output: String,
}

/// Reads one disk after the other. Disks in standby are not woken.
pub(crate) async fn read_all(roots: &Roots) -> io::Result<Vec<Reading>> {
    let listed = roots.clone();
    let local = spawn_blocking(move || disks::list(&listed)).await?;
    let mut readings = Vec::new();
    for block in local.into_iter().map(|it| it.block) {
        let has_smart = block.name.starts_with("sd") || block.name.starts_with("nvme");
        if has_smart && block.san.is_none() {
            let disk = DiskHealth {
                name: block.name,
                model: block.model,
                serial: block.serial,
                ..DiskHealth::default()
            };
            readings.push(read(disk, &block.path.to_string_lossy(), "auto").await);
        }
    }
    // Linux shows only the volumes of a MegaRAID or PERC controller, and not their disks.
    if roots.sys.join("module/megaraid_sas").exists() {
        let scan: Value = serde_json::from_str(&smartctl(&["--scan"]).await?)?;
        for device in items(&scan["devices"]) {
            if let (Some(path), Some(kind)) = (device["name"].as_str(), device["type"].as_str())
                && kind.starts_with("megaraid,")
            {
                let disk = DiskHealth {
                    name: format!("{}:{kind}", path.trim_start_matches("/dev/")),
                    ..DiskHealth::default()
                };
                readings.push(read(disk, path, kind).await);
            }
        }
    }
    Ok(readings)
}

async fn read(mut health: DiskHealth, path: &str, kind: &str) -> Reading {
    let device = format!("--device={kind}");
    let mut arguments = vec!["--info", "--health", "--attributes", "--log=devstat"];
    arguments.extend(["--nocheck=standby", &device, path]);
    let (output, report) = match smartctl(&arguments).await {
        Ok(output) => {
            let report = serde_json::from_str::<Value>(&output).map_err(io::Error::from);
            (output, report)
        }
        Err(error) => (String::new(), Err(error)),
    };
    match report {
        Ok(report) => assess(&mut health, &report),
        Err(error) => health.problems.push(format!("smartctl failed: {error}")),
    }
    Reading { health, output }
}

/// The exit status is ignored: it is also nonzero when a disk was read and is failing.
async fn smartctl(arguments: &[&str]) -> io::Result<String> {
    let mut command = engines::command("smartctl")?;
    command.arg("--json").args(arguments);
    let running = process::spawn_captured(command).await?.wait_with_output();
    let output = tokio::time::timeout(ANSWER_WITHIN, running).await??;
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

fn items(array: &Value) -> &[Value] {
    array.as_array().map_or(&[], Vec::as_slice)
}

fn assess(disk: &mut DiskHealth, report: &Value) {
    let text = |value: &Value| value.as_str().map(kernel_log::shortened);
    let nvme = &report["nvme_smart_health_information_log"];
    let attributes = items(&report["ata_smart_attributes"]["table"]);
    let attribute = |id: u64| attributes.iter().find(|it| it["id"] == id);
    let raw = |attribute: &Value| attribute["raw"]["value"].as_u64();

    if let Some(model) = text(&report["model_name"]).or(text(&report["scsi_model_name"])) {
        disk.model = model;
    }
    if let Some(serial) = text(&report["serial_number"]) {
        disk.serial = serial;
    }
    disk.temperature_celsius = report["temperature"]["current"].as_i64();
    disk.power_on_hours = report["power_on_time"]["hours"].as_u64();
    disk.wear_percent = (nvme["percentage_used"].as_u64())
        .or(report["scsi_percentage_used_endurance_indicator"].as_u64())
        .or(ata_wear(report));
    disk.media_errors = (nvme["media_errors"].as_u64())
        .or(report["scsi_grown_defect_list"].as_u64())
        .or(attribute(ATA_REALLOCATED_SECTORS).and_then(raw));

    let problems = &mut disk.problems;
    let warnings = nvme["critical_warning"].as_u64().unwrap_or(0);
    for (bit, problem) in NVME_WARNINGS.into_iter().enumerate() {
        if warnings & (1 << bit) != 0 {
            problems.push(problem.to_owned());
        }
    }
    let passed = report["smart_status"]["passed"].as_bool();
    if passed == Some(false) && problems.is_empty() {
        problems.push("the disk predicts its own failure".to_owned());
    }
    // Some vendors use this attribute for another count, and `smartctl` then renames it.
    let pending = attribute(ATA_PENDING_SECTORS).filter(|it| {
        it["name"] == "Current_Pending_Sector" || it["name"] == "Pending_Sector_Count"
    });
    if let Some(count @ 1..) = pending.and_then(raw) {
        problems.push(format!("unreadable sectors: {count}"));
    }
    if let Some(percent @ WEAR_WARNING_PERCENT..) = disk.wear_percent {
        problems.push(format!("{percent}% of the rated endurance is used"));
    }
    disk.status = match passed {
        Some(false) if warnings != NVME_TEMPERATURE_WARNING => DiskStatus::Failing,
        _ if !problems.is_empty() => DiskStatus::Warning,
        Some(_) => DiskStatus::Healthy,
        None => {
            let reason = text(&report["smartctl"]["messages"][0]["string"]);
            problems.push(reason.unwrap_or_else(|| "the disk has no SMART data".to_owned()));
            DiskStatus::Unknown
        }
    };
}

/// Uses the standard Device Statistics log, because the attributes for wear differ by vendor.
fn ata_wear(report: &Value) -> Option<u64> {
    let pages = items(&report["ata_device_statistics"]["pages"]);
    let mut entries = pages.iter().flat_map(|page| items(&page["table"]));
    entries.find(|it| it["name"] == "Percentage Used Endurance Indicator")?["value"].as_u64()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn assessed(report: Value) -> DiskHealth {
        let mut disk = DiskHealth::default();
        assess(&mut disk, &report);
        disk
    }

    #[test]
    fn an_nvme_disk_fails_on_any_critical_warning_but_its_temperature() {
        let disk = |warning: u8, used: u8| {
            assessed(json!({
                "smart_status": {"passed": warning == 0},
                "nvme_smart_health_information_log":
                    {"critical_warning": warning, "percentage_used": used, "media_errors": 3},
            }))
        };
        assert_eq!(disk(0, 89).status, DiskStatus::Healthy);
        assert_eq!(disk(0, 89).media_errors, Some(3));
        assert_eq!(disk(0, 90).status, DiskStatus::Warning);
        assert_eq!(disk(2, 0).status, DiskStatus::Warning);
        assert_eq!(disk(6, 0).status, DiskStatus::Failing);
        assert_eq!(disk(4, 0).problems, ["reliability is degraded"]);
    }

    #[test]
    fn a_sata_disk_reports_unreadable_sectors_and_wear() {
        let wear = json!({"name": "Percentage Used Endurance Indicator", "value": 12});
        let disk = assessed(json!({
            "smart_status": {"passed": true},
            "ata_smart_attributes": {"table": [
                {"id": 5, "name": "Reallocated_Sector_Ct", "raw": {"value": 8}},
                {"id": 197, "name": "Current_Pending_Sector", "raw": {"value": 2}},
            ]},
            "ata_device_statistics": {"pages": [{"number": 1}, {"table": [wear]}]},
        }));
        assert_eq!(disk.status, DiskStatus::Warning);
        assert_eq!(disk.problems, ["unreadable sectors: 2"]);
        assert_eq!((disk.wear_percent, disk.media_errors), (Some(12), Some(8)));
        let failed = assessed(json!({"smart_status": {"passed": false}}));
        assert_eq!(failed.status, DiskStatus::Failing);
    }

    #[test]
    fn a_disk_without_an_answer_is_not_called_healthy() {
        let disk = assessed(json!({"smartctl": {"messages": [{"string": "Unknown USB bridge"}]}}));
        assert_eq!(disk.status, DiskStatus::Unknown);
        assert_eq!(disk.problems, ["Unknown USB bridge"]);
    }
}
