//! The link, a host or the source fails in each phase of a warm copy whose guest keeps writing.

use anyhow::{Result, ensure};
use api::import_plans::{ImportPhase, ImportStage};
use hostd_vsphere::simulator::{Faults, Filesystem};
use serde_json::json;

use super::fixture::{Fixture, NFS, STALL_BYTES, VMFS};
use super::waits::passes;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Failure {
    /// All connections close, and new ones fail.
    Link,
    /// The host that leads the cluster and writes the copy stops, and boots again.
    Host,
    /// vCenter restarts and loses its sessions, and the source VM is reset.
    Source,
}

#[tokio::test]
async fn a_warm_copy_of_files_survives_a_link_failure_in_each_phase() -> Result<()> {
    fail_in_each_phase(NFS, Failure::Link).await
}

#[tokio::test]
async fn a_warm_copy_of_files_survives_a_host_failure_in_each_phase() -> Result<()> {
    fail_in_each_phase(NFS, Failure::Host).await
}

#[tokio::test]
async fn a_warm_copy_of_files_survives_a_source_failure_in_each_phase() -> Result<()> {
    fail_in_each_phase(NFS, Failure::Source).await
}

#[tokio::test]
async fn a_warm_copy_by_export_survives_a_link_failure_in_each_phase() -> Result<()> {
    fail_in_each_phase(VMFS, Failure::Link).await
}

#[tokio::test]
async fn a_warm_copy_by_export_survives_a_host_failure_in_each_phase() -> Result<()> {
    fail_in_each_phase(VMFS, Failure::Host).await
}

#[tokio::test]
async fn a_warm_copy_by_export_survives_a_source_failure_in_each_phase() -> Result<()> {
    fail_in_each_phase(VMFS, Failure::Source).await
}

/// The first disk is on `datastore`. One disk is copied to an NFS pool, and one to an LVM pool.
async fn fail_in_each_phase(datastore: &str, failure: Failure) -> Result<()> {
    let Some(mut it) = Fixture::start(1).await? else {
        return Ok(());
    };
    it.add_pools().await?;
    let has_delta_passes = datastore == NFS;
    // The two disks have different delta formats.
    let (filesystem, pools) = match has_delta_passes {
        true => (Filesystem::NfsSeSparse, ["nas", "thin"]),
        false => (Filesystem::Vmfs5, ["thin", "nas"]),
    };
    it.vcenter.add_datastore("second", filesystem)?;
    let id = it.add_busy_vm("db", &[datastore, "second"], 6)?;
    let stall: fn(&mut Faults) = |faults| faults.stall_after_bytes = STALL_BYTES;
    let hold: fn(&mut Faults) = |faults| faults.hold_tasks = true;

    it.set_faults(stall)?;
    let mappings = json!({"pool": pools[0], "datastores": {"second": pools[1]}});
    it.start_warm(json!({"mappings": mappings})).await?;
    assert_eq!(
        it.stalled("db").await?.stage,
        Some(ImportStage::InitialCopy)
    );
    it.write_mib(&id, 1)?;
    inject(&mut it, &id, failure, stall).await?;

    if has_delta_passes {
        it.set_faults(hold)?;
        assert_eq!(passes(&it.held("db").await?), 1);
        inject(&mut it, &id, failure, hold).await?;

        it.set_faults(stall)?;
        assert_eq!(it.stalled("db").await?.stage, Some(ImportStage::CatchingUp));
        inject(&mut it, &id, failure, stall).await?;
    }
    it.set_faults(|_| {})?;
    it.ready("db").await?;
    assert!(it.vcenter.is_on(&id)?);

    it.hold_shutdown("db").await?;
    inject(&mut it, &id, failure, |faults| {
        faults.ignore_shutdown = true
    })
    .await?;
    let vm = it.stall_final_pass("db", &id).await?;
    assert_eq!(vm.stage, Some(ImportStage::CuttingOver));
    inject(&mut it, &id, failure, stall).await?;

    // The VM runs before the snapshots are removed.
    it.set_faults(hold)?;
    it.imported("db", &id).await?;
    it.held("db").await?;
    inject(&mut it, &id, failure, hold).await?;
    it.set_faults(|_| {})?;
    it.cleaned_up(&id, &[]).await?;
    it.compare_with_source(0, "db", &id).await?;

    let source = it.vcenter.stats()?;
    assert!(source.snapshots_max <= 3, "{source:?}");
    assert_eq!(source.export_requests == 0, has_delta_passes, "{source:?}");
    it.check_secrecy()
}

/// Causes a failure and repairs it. The fault `gate` keeps the import in its phase meanwhile.
async fn inject(it: &mut Fixture, id: &str, failure: Failure, gate: fn(&mut Faults)) -> Result<()> {
    println!("injecting a failure: {failure:?}");
    if failure == Failure::Host {
        it.cluster.hosts[0].stop();
        it.vcenter.expire_leases()?;
        return it.restart_host().await;
    }
    it.set_faults(|faults| {
        gate(faults);
        faults.outage = true;
    })?;
    it.eventually(async || {
        let vms = it.api.import_plan_get("move").await?.vms;
        let snapshots = it.api.import_snapshot_list().await?.items;
        let removals = snapshots.iter().filter_map(|it| it.condition.as_ref());
        let mut problems = vms[0].condition.iter().chain(removals);
        let is_shown = problems.any(|it| it.code.concerns_import_source());
        ensure!(is_shown, "the outage is not shown");
        Ok(())
    })
    .await?;
    if failure == Failure::Source {
        it.vcenter.restart(false)?;
        if it.vcenter.is_on(id)? && it.vcenter.stats()?.running_tasks == 0 {
            it.vcenter.set_power(id, false)?;
            it.vcenter.set_power(id, true)?;
            it.start_writer(id)?;
        }
    }
    // An abandoned lease would block the VM for five minutes.
    it.vcenter.expire_leases()?;
    it.set_faults(gate)
}

#[tokio::test]
async fn full_and_delta_passes_resume_at_their_checkpoints() -> Result<()> {
    let Some(mut it) = Fixture::start(1).await? else {
        return Ok(());
    };
    it.vcenter.add_datastore("large", Filesystem::NfsSeSparse)?;
    let id = it.add_busy_vm("db", &["large"], 40)?;
    let limit = json!({"bandwidth_mib_per_second": 1});
    it.start_warm(limit.clone()).await?;
    for (completed, whole) in [(0_u32, 40_u64 << 20), (1, 32 << 20)] {
        it.until("db", "a checkpoint", |vm, _| {
            let pass = vm.passes.and_then(|it| it.current).unwrap_or_default();
            passes(vm) == completed && pass.copied_bytes >= 4 << 20
        })
        .await?;
        it.cluster.hosts[0].stop();
        if completed == 0 {
            it.vcenter.write_random(&id, 0, 8 << 20, 32 << 20)?;
        }
        // The next pass cannot begin.
        it.set_faults(|faults| faults.hold_tasks = true)?;
        let before = it.vcenter.stats()?.file_bytes;
        it.restart_host().await?;
        it.lift_limit().await?;
        assert_eq!(passes(&it.held("db").await?), completed + 1);
        let read = it.vcenter.stats()?.file_bytes - before;
        assert!(read < whole, "read {read} of {whole} bytes again");
        it.update_plan(limit.clone()).await?;
        it.set_faults(|_| {})?;
    }
    it.cut_over(json!({})).await?;
    it.imported("db", &id).await
}

#[tokio::test]
async fn a_new_leader_adopts_the_snapshot_that_the_old_one_requested() -> Result<()> {
    let Some(mut it) = Fixture::start(3).await? else {
        return Ok(());
    };
    let (leader, target) = it.use_follower().await?;
    let id = it.add_busy_vm("db", &[NFS], 4)?;
    it.set_faults(|faults| faults.hold_tasks = true)?;
    let host = &it.cluster.hosts[target].name;
    it.start_warm(json!({"mappings": {"host": host}})).await?;
    it.cut_over(json!({})).await?;
    it.held("db").await?;
    it.cluster.hosts[leader].stop();
    it.set_faults(|_| {})?;

    let done = it.reach("db", ImportPhase::Done, None).await?;
    it.compare_with_source(target, "db", &id).await?;
    let created = it.vcenter.stats()?.calls_of("CreateSnapshot_Task");
    assert_eq!(created, u64::from(passes(&done)));
    it.cleaned_up(&id, &[]).await
}
