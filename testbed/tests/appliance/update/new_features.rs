//! This version's features after an update: with a release's backups, and with its clients.

use std::fs;

use anyhow::{Context, Result, ensure};
use api::client::Client;
use api::hosts::Host;
use image::tool::{run, tool};
use serde_json::{Value, json};
use testbed::lab::Lab;
use testbed::lqx::Lqx;

use super::automation::Automation;
use super::released::{back_up, in_time};

const REPORT: &str = "written before the update\n";

/// Backs up a stopped VM whose disk has a file system, and returns the backup's ID.
pub fn back_up_files(lab: &Lab, released: &Lqx, options: &str) -> Result<String> {
    let (tree, disk) = (lab.file("files"), lab.file("files.raw"));
    fs::create_dir(&tree)?;
    fs::write(tree.join("report.txt"), REPORT)?;
    let mut format = tool("mke2fs");
    run(format
        .args(["-q", "-t", "ext4", "-d"])
        .args([&tree, &disk])
        .arg("8M"))?;
    let create = format!("vm create files --memory 64M --image {}", disk.display());
    released.ends(0, &format!("{create}{options}"))?;
    back_up(released, "files")
}

pub fn check_files(lab: &Lab, current: &Lqx, backup: &str) -> Result<()> {
    let listing = current.ends(0, &format!("backup files {backup} /disk0"))?;
    ensure!(listing.contains("report.txt"), "{listing}");
    let file = lab.file("report.txt");
    let restore = format!("backup restore-file {backup} /disk0/report.txt");
    current.ends(0, &format!("{restore} {}", file.display()))?;
    ensure!(fs::read_to_string(file)? == REPORT);
    Ok(())
}

/// Gives Terraform's VM the machine type that the release does not know, and settings that its
/// configuration omits.
async fn add_new_devices(current: &Lqx) -> Result<()> {
    for line in [
        "vm kill tofu",
        "vm upgrade-machine tofu",
        "vm set tofu --vmware-tools yes --ignore-unknown-msrs yes --serial VMware-42",
        "vm disk set-bus tofu tofu-small lsi-sas --scsi 0:3",
        "vm disk set-identity tofu tofu-small --vendor VMware",
        "network create lab --subnet 10.77.0.0/24",
        "vm nic add tofu lab,model=e1000,acpi_index=1,disconnected=yes",
    ] {
        in_time(current, line).await?;
    }
    in_time(current, "vm start tofu").await.map(drop)
}

/// Checks that `client` has left everything that [`add_new_devices`] set.
async fn expect_new_devices(api: &Client, client: &str) -> Result<()> {
    let vm = serde_json::to_value(api.vm_get("tofu").await?)?;
    let small = json!(api.volume_get("tofu-small").await?.id);
    let mut disks = vm["disks"].as_array().into_iter().flatten();
    let disk = disks.find(|it| it["volume"] == small).context("no disk")?;
    let nic = &vm["nics"][0];
    let expected: [(&Value, Value); 11] = [
        (&vm["phase"], json!("running")),
        (&vm["machine"], json!("q35-lqx-5")),
        (&vm["vmware_tools"], json!(true)),
        (&vm["ignore_unknown_msrs"], json!(true)),
        (&vm["serial"], json!("VMware-42")),
        (&disk["bus"], json!("lsi-sas")),
        (&disk["scsi_address"]["target"], json!(3)),
        (&disk["vendor"], json!("VMware")),
        (&nic["model"], json!("e1000")),
        (&nic["acpi_index"], json!(1)),
        (&nic["disconnected"], json!(true)),
    ];
    for (found, value) in expected {
        ensure!(*found == value, "{client} has not kept {value}: {vm}");
    }
    Ok(())
}

/// Each client of the release reads and changes a VM with new devices, and keeps them.
pub async fn check_clients(
    api: &Client,
    [released, current]: [&Lqx; 2],
    automation: &Automation,
    host: &Host,
) -> Result<()> {
    automation.check_terraform_state(api, host).await?;
    add_new_devices(current).await?;
    expect_new_devices(api, "the current lqx").await?;
    automation.add_disk_with_terraform().await?;
    expect_new_devices(api, "Terraform").await?;
    automation.reorder_disks_with_ansible().await?;
    expect_new_devices(api, "Ansible").await?;
    automation.set_notes_with_python("python").await?;
    ensure!(json!(api.vm_get("tofu").await?)["notes"] == "python");
    expect_new_devices(api, "the Python client").await?;
    for line in [
        "vm list",
        "vm show tofu",
        "vm nic list tofu",
        "vm disk limit tofu tofu-small operations_per_second=500",
        "vm kill tofu",
        "vm set tofu --memory 96M",
        "vm start tofu",
    ] {
        released.ends(0, line)?;
    }
    expect_new_devices(api, "lqx").await?;
    automation.destroy().await
}
