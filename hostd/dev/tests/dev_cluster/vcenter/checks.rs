//! What a source check and a dry run find out about a site.

use std::fs;

use anyhow::{Context as _, Result};
use api::import_checks::ImportCheckResult::{self, Failed, Passed, Skipped, Warning};
use api::import_checks::{ImportCheck, ImportSourceReport};
use api::import_plans::{ImportMethod, ImportVmPreview};
use hostd_vsphere::simulator::{
    DATASTORES, DiskSpec, Filesystem, PASSWORD, USER, VSAN_DATASTORE, VmSpec,
};
use serde_json::{Value, from_value, json};

use super::fixture::Fixture;

fn running(name: &str, datastore: &str) -> VmSpec {
    VmSpec {
        powered_on: true,
        disks: vec![DiskSpec {
            datastore: datastore.to_owned(),
            ..DiskSpec::empty(2 << 20)
        }],
        snapshots: vec!["gold".to_owned()],
        ..VmSpec::new(name)
    }
}

/// Runs a check, and searches its report for names and credentials.
async fn check(it: &Fixture, request: Value) -> Result<ImportSourceReport> {
    let report = it
        .api
        .import_source_check("vc", &from_value(request)?)
        .await?;
    let text = serde_json::to_string(&report)?;
    for private in [USER, &PASSWORD[..6], "127.0.0.1", "payroll"] {
        assert!(!text.contains(private), "{text}");
    }
    Ok(report)
}

#[track_caller]
fn has(checks: &[ImportCheck], code: &str, result: ImportCheckResult) {
    let found = checks.iter().find(|it| it.code == code).map(|it| it.result);
    assert_eq!(found, Some(result), "{code}: {checks:#?}");
}

#[tokio::test]
async fn a_source_check_reports_each_datastore_and_changes_nothing() -> Result<()> {
    let Some(it) = Fixture::start(1).await? else {
        return Ok(());
    };
    it.vcenter.add_datastore("nas+1", Filesystem::Nfs)?;
    it.add_vm_with_snapshots("payroll0")?;
    it.vcenter.create_vm(&running("payroll1", DATASTORES[0]))?;
    it.vcenter.create_vm(&running("payroll2", VSAN_DATASTORE))?;
    let on_nas = it.vcenter.create_vm(&running("payroll3", "nas+1"))?;
    it.vcenter.create_snapshot(&on_nas, "limiquantix-old")?;
    it.set_faults(|faults| faults.withheld_privileges = vec!["VApp.Export".to_owned()])?;

    let report = check(&it, json!({"read_mib": 5})).await?;
    has(&report.checks, "leftover_snapshots", Warning);
    has(&report.checks, "datastore_privileges", Passed);
    let missing = report.privileges.iter().filter(|it| it.missing_on > 0);
    let missing: Vec<_> = missing.map(|it| (&*it.privilege, it.missing_on)).collect();
    assert_eq!(missing, [("VApp.Export", 4)]);
    let [vmfs, empty, vsan, nas] = [0_usize, 1, 2, 3].map(|index| &report.datastores[index]);
    for code in [
        "range_requests",
        "direct_reads",
        "disk_format",
        "throughput",
    ] {
        has(&vmfs.checks, code, Passed);
    }
    has(&vmfs.checks, "frozen_extents", Warning);
    has(&empty.checks, "file_access", Skipped);
    has(&vsan.checks, "file_access", Warning);
    has(&nas.checks, "frozen_extents", Passed);
    has(&nas.checks, "name_escaping", Passed);
    assert_eq!((vmfs.read_bytes, nas.read_bytes), (5 << 20, 2 << 20));
    for method in it.vcenter.stats()?.methods {
        let changes = ["_Task", "Export", "Shutdown"].map(|part| method.contains(part));
        assert!(!changes.contains(&true), "{method}");
    }

    let one = json!({"datastores": [DATASTORES[0], "unknown"], "read_mib": 1});
    it.set_faults(|faults| faults.host_outage = true)?;
    let report = check(&it, one.clone()).await?;
    has(&report.checks, "datastores", Failed);
    has(&report.datastores[0].checks, "direct_reads", Warning);
    it.set_faults(|faults| faults.deny_files = true)?;
    let report = check(&it, one.clone()).await?;
    has(&report.datastores[0].checks, "file_access", Failed);
    it.set_faults(|faults| faults.hold_reads = true)?;
    let report = check(&it, json!({"timeout_seconds": 1})).await?;
    assert!(
        report
            .datastores
            .iter()
            .all(|it| it.bytes_per_second.is_none())
    );
    it.set_faults(|faults| faults.reject_logins = true)?;
    has(&check(&it, one).await?.checks, "login", Failed);
    Ok(())
}

async fn preview(it: &Fixture, name: &str) -> Result<ImportVmPreview> {
    let settings = json!({"mode": "warm", "shut_down_sources": true, "selection": {"vms": [name]}});
    let spec = from_value(Fixture::plan(settings))?;
    let mut preview = it.api.import_plan_preview(&spec).await?;
    preview.vms.pop().context("no VM")
}

async fn is_blocked(it: &Fixture, name: &str, cause: &str) -> Result<()> {
    let vm = preview(it, name).await?;
    assert!(vm.blocking.concat().contains(cause), "{cause}: {vm:?}");
    Ok(())
}

#[tokio::test]
async fn a_dry_run_tries_privileges_files_and_space() -> Result<()> {
    let Some(it) = Fixture::start(1).await? else {
        return Ok(());
    };
    let base = it.vcenter.create_vm(&running("base", DATASTORES[0]))?;
    it.vcenter.create_vm(&VmSpec {
        linked_clone_of: base,
        ..VmSpec::new("clone")
    })?;
    it.vcenter.create_vm(&VmSpec {
        addresses: vec!["127.0.0.1".to_owned()],
        ..running("server", DATASTORES[1])
    })?;
    is_blocked(&it, "server", "the server's address").await?;
    is_blocked(&it, "clone", "running VM `base`").await?;
    it.set_faults(|faults| faults.no_locks = true)?;
    let vm = preview(&it, "clone").await?;
    assert!(vm.blocking.is_empty() && vm.warnings.is_empty(), "{vm:?}");

    it.set_faults(|faults| {
        faults.withheld_privileges = vec!["VirtualMachine.State.RemoveSnapshot".to_owned()];
    })?;
    is_blocked(&it, "base", "State.RemoveSnapshot").await?;
    it.set_faults(|faults| faults.deny_files = true)?;
    is_blocked(&it, "base", "the disks cannot be read").await?;
    it.set_faults(|faults| faults.fail_files = true)?;
    let vm = preview(&it, "base").await?;
    assert!(vm.blocking.is_empty() && !vm.warnings.is_empty(), "{vm:?}");
    assert_eq!(vm.method, Some(ImportMethod::Warm));

    it.set_faults(|_| {})?;
    it.vcenter.set_free_space(DATASTORES[0], 1 << 30)?;
    is_blocked(&it, "base", "snapshots need").await?;
    let directory = it.vcenter.directory(DATASTORES[0], "base")?;
    fs::remove_file(directory.join("base.vmdk"))?;
    assert_eq!(
        preview(&it, "base").await?.method,
        Some(ImportMethod::Export)
    );
    Ok(())
}
