//! The VMs that a dry run blocks, and imports of unusual ones that it accepts.

use anyhow::{Context as _, Result, ensure};
use api::import_plans::{ImportPhase, ImportVmPreview};
use hostd_vsphere::simulator::{DiskSpec, Filesystem, NicSpec, VSAN_DATASTORE, VmSpec, Workload};
use serde_json::{Value, from_value, json};

use super::fixture::{Fixture, MIB, content};
use crate::TIMEOUT;

async fn preview(it: &Fixture, name: &str, settings: &Value) -> Result<ImportVmPreview> {
    let spec = from_value(Fixture::plan(settings.clone()))?;
    let vms = it.api.import_plan_preview(&spec).await?.vms;
    let vm = vms.into_iter().find(|vm| vm.source_name == name);
    vm.context("the preview lacks the VM")
}

async fn expect_blocker(it: &Fixture, name: &str, settings: &Value, cause: &str) -> Result<()> {
    let vm = preview(it, name, settings).await?;
    ensure!(
        vm.blocking.concat().contains(cause),
        "not `{cause}`: {vm:?}"
    );
    Ok(())
}

fn expect_no_changes(it: &Fixture) -> Result<()> {
    for method in it.vcenter.stats()?.methods {
        let changes = ["_Task", "Export", "Shutdown"].map(|it| method.contains(it));
        ensure!(!changes.contains(&true), "{method} was called");
    }
    Ok(())
}

#[tokio::test]
async fn the_dry_run_blocks_vms_that_a_cutover_would_harm() -> Result<()> {
    let Some(it) = Fixture::start(1).await? else {
        return Ok(());
    };
    let parent = it.add_vm("parent", &content(1, MIB), true)?;
    it.vcenter.create_snapshot(&parent, "base")?;
    let warm = json!({"mode": "warm", "shut_down_sources": true});
    for (name, cause) in [
        ("address", "part of vSphere"),
        ("appliance", "part of vSphere"),
        ("agent", "part of vSphere"),
        ("sectors", "4096-byte"),
        ("independent", "snapshots exclude it"),
        ("no-tools", "VMware Tools"),
        ("clone", "shares a disk file"),
    ] {
        let mut vm = VmSpec {
            powered_on: true,
            disks: vec![DiskSpec::empty(1 << 20)],
            ..VmSpec::new(name)
        };
        match name {
            "address" => vm.addresses = vec!["127.0.0.1".to_owned()],
            "appliance" => vm.annotation = "VMware vCenter Server Appliance".to_owned(),
            "agent" => vm.managed_by = "com.vmware.vim.eam".to_owned(),
            "sectors" => vm.disks[0].native_4k = true,
            "independent" => vm.disks[0].independent = true,
            "no-tools" => vm.no_tools = true,
            _ => vm.linked_clone_of.clone_from(&parent),
        }
        it.vcenter.create_vm(&vm)?;
        expect_blocker(&it, name, &warm, cause).await?;
    }
    expect_no_changes(&it)
}

#[tokio::test]
async fn the_dry_run_names_what_the_plan_lacks() -> Result<()> {
    let Some(it) = Fixture::start(1).await? else {
        return Ok(());
    };
    it.add_vm("web", &content(1, MIB), true)?;
    it.add_busy_vm("vsan", &[VSAN_DATASTORE], 1)?;
    let warm = json!({"mode": "warm", "shut_down_sources": true});
    for name in ["web", "vsan"] {
        let vm = preview(&it, name, &warm).await?;
        assert!(vm.blocking.is_empty(), "{vm:?}");
    }
    expect_blocker(&it, "web", &json!({}), "cannot shut it down").await?;
    for (name, privilege) in [
        ("web", "VirtualMachine.State.CreateSnapshot"),
        ("web", "VirtualMachine.State.RemoveSnapshot"),
        ("web", "VirtualMachine.Interact.PowerOff"),
        ("web", "Datastore.FileManagement"),
        ("vsan", "VApp.Export"),
    ] {
        it.set_faults(|faults| faults.withheld_privileges = vec![privilege.to_owned()])?;
        expect_blocker(&it, name, &warm, privilege).await?;
    }
    expect_no_changes(&it)
}

#[tokio::test]
async fn port_groups_with_the_same_name_are_mapped_by_their_ids() -> Result<()> {
    let Some(it) = Fixture::start(1).await? else {
        return Ok(());
    };
    it.add_network().await?;
    let spec = json!({"name": "dmz", "kind": {"isolated": {"subnet": "10.9.0.0/24"}}});
    let dmz = it.api.network_create(&from_value(spec)?).await?;
    it.api.task_wait(dmz.task, TIMEOUT).await?;
    let mut by_id = json!({});
    for (name, mac) in [("lan", "00:50:56:aa:bb:01"), ("dmz", "00:50:56:aa:bb:02")] {
        let group = it.vcenter.add_port_group("Servers")?;
        it.vcenter.create_vm(&VmSpec {
            disks: vec![DiskSpec::empty(1 << 20)],
            nics: vec![NicSpec::vmxnet3(mac, &group)],
            ..VmSpec::new(name)
        })?;
        by_id[group] = json!(name);
    }
    let by_name = json!({"mappings": {"networks": {"Servers": "lan"}}});
    expect_blocker(&it, "dmz", &by_name, "several networks").await?;
    it.start_plan(json!({"mappings": {"networks": by_id}}))
        .await?;
    for name in ["lan", "dmz"] {
        it.reach(name, ImportPhase::Done, None).await?;
        let network = it.api.network_get(name).await?.id;
        assert_eq!(it.api.vm_get(name).await?.nics[0].network, network);
    }
    Ok(())
}

#[tokio::test]
async fn scattered_deltas_on_an_oddly_named_datastore_are_read_in_few_requests() -> Result<()> {
    let Some(it) = Fixture::start(1).await? else {
        return Ok(());
    };
    it.vcenter.rename_datacenter("R+D & QA")?;
    it.vcenter.add_datastore("ssd+hdd", Filesystem::Vmfs6)?;
    let id = it.add_busy_vm("db", &["ssd+hdd"], 16)?;
    for (seed, name) in [(1, "older"), (2, "newer")] {
        it.vcenter.create_snapshot(&id, name)?;
        it.vcenter.scatter(&id, &Workload::new(seed), 500)?;
    }
    it.vcenter.set_power(&id, false)?;
    // Only the URLs of vCenter contain the datacenter.
    it.set_faults(|faults| faults.host_outage = true)?;
    it.start_plan(json!({"start_after_copy": true})).await?;
    it.imported("db", &id).await?;
    let source = it.vcenter.stats()?;
    assert!(
        source.file_requests < 200 && source.export_requests == 0,
        "{source:?}"
    );
    Ok(())
}

#[tokio::test]
async fn a_plan_brings_the_inventory_and_reports_the_other_settings() -> Result<()> {
    let Some(it) = Fixture::start(1).await? else {
        return Ok(());
    };
    it.add_network().await?;
    let pair = |name: &str, value: &str| [name.to_owned(), value.to_owned()];
    let mac = "00:50:56:00:00:07";
    it.vcenter.create_vm(&VmSpec {
        folder: "Shop/Web".to_owned(),
        disks: vec![DiskSpec::empty(1 << 20)],
        nics: vec![NicSpec::vmxnet3(mac, hostd_vsphere::simulator::NETWORK)],
        settings: vec![
            pair("guestinfo.userdata", "hunter2"),
            pair("vendor.key", "hunter3"),
            pair("disk.EnableUUID", "TRUE"),
            pair("smbios.assetTag", "A-17"),
        ],
        tags: vec![pair("Backup", "Daily")],
        attributes: vec![pair("Owner", "ops")],
        apart: "Web servers".to_owned(),
        restart_priority: "highest".to_owned(),
        ..VmSpec::new("web")
    })?;
    let settings =
        json!({"mappings": {"network": "lan"}, "anti_spoofing": false, "new_identity": true});
    let spec = from_value(Fixture::plan(settings))?;
    let preview = it.api.import_plan_preview(&spec).await?;
    let (changed, all) = (&preview.vms[0].changed, format!("{preview:?}"));
    let unknown = "unknown settings, which are not imported: vendor.key";
    ensure!(changed.iter().any(|it| it == unknown), "{all}");
    ensure!(
        all.contains("the guestinfo keys `userdata`") && !all.contains("hunter"),
        "{all}"
    );
    ensure!(
        preview.vms[0].warnings.is_empty() && preview.port_groups.len() == 1,
        "{all}"
    );

    it.api.import_plan_create(&spec).await?;
    it.api
        .import_plan_start(spec.name.as_str(), &Default::default())
        .await?;
    it.reach("web", ImportPhase::Done, None).await?;
    let vm = serde_json::to_value(it.api.vm_get("web").await?)?;
    assert_eq!(
        vm["tags"],
        json!(["folder:Shop/Web", "Backup:Daily", "Owner=ops"])
    );
    assert_eq!(vm["affinity"]["apart"], "Web servers");
    assert_eq!(vm["vmware_tools"], true);
    assert_eq!(vm["guestinfo_keys"], json!(["userdata"]));
    assert_eq!(vm["restart_priority"], "high");
    assert_ne!(vm["nics"][0]["security"]["anti_spoofing"], true);
    assert_ne!(vm["nics"][0]["mac"], mac);
    assert_eq!(vm["smbios"]["chassis_asset_tag"], "A-17");
    assert_eq!(vm["disks"][0]["wwn"].as_str().map(str::len), Some(32));
    it.check_secrecy()
}
