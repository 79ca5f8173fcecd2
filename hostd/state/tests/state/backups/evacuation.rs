//! Evacuations wait for running backups, and a backup whose VM moves anyway starts again.

use api::FaultCode;
use api::migration::{MigrationProgress, VmMigrate};
use api::units::Millis;
use hostd_state::apply::level::LEVEL;
use hostd_state::rules::balancing::automatic_move;
use hostd_state::transitions::vms::migration::MigrationReport;

use super::*;
use crate::balancing::simulation::Simulation;

const LIMIT_MS: u64 = 30 * 60 * 1000;
const WAITING: &str = "the evacuation is waiting for the VM's backup to target `vault`";

/// VM `db` runs on the first host and is being backed up. A NIC rules out live migration.
fn backing_up(level: u32, nics: Vec<NicSpec>) -> (World, BackupId, Job) {
    let mut world = world_at_level(level);
    let spec = VmCreate {
        nics,
        ..three::on_disks("db", &["root"])
    };
    three::runs(&mut world, DB, spec);
    let backup = queue(&mut world, "db");
    let job = start(&mut world);
    (world, backup, job)
}

fn maintenance(world: &mut World, on: bool) {
    world.ok(Command::HostMaintenance { host: HOST, on });
}

fn is_moving(world: &World, vm: VmId) -> bool {
    world.vm(vm).migrations.active.is_some() || world.vm(vm).leaving.is_some()
}

fn causes(world: &World) -> Vec<String> {
    let host = world.state.host_view(world.state.host(HOST).unwrap());
    let staying = host.maintenance.unwrap().staying.into_iter();
    staying.map(|vm| vm.condition.cause).collect()
}

#[test]
fn an_evacuation_waits_until_the_backup_has_ended() {
    for nics in [vec![], vec![nic("lan")]] {
        let (mut world, backup, job) = backing_up(LEVEL, nics);
        maintenance(&mut world, true);
        assert!(!is_moving(&world, DB));
        assert_eq!(causes(&world), [WAITING]);
        succeed(&mut world, &job);
        assert!(is_moving(&world, DB));
        assert_eq!(phase(&world, backup), Some(VmBackupPhase::Ready));
    }
}

#[test]
fn other_vms_leave_during_the_wait() {
    let (mut world, ..) = backing_up(LEVEL, vec![]);
    three::runs(&mut world, COPY, three::on_disks("other", &[]));
    maintenance(&mut world, true);
    assert!(is_moving(&world, COPY) && !is_moving(&world, DB));
}

#[test]
fn at_the_limit_the_vm_moves_and_its_backup_returns_to_the_queue() {
    for nics in [vec![], vec![nic("lan")]] {
        let (mut world, backup, _) = backing_up(LEVEL, nics);
        let limit = Millis(world.at.0 + LIMIT_MS);
        maintenance(&mut world, true);
        world.at = Millis(limit.0 - 1);
        assert_eq!(world.state.overdue_backup_wait(world.at), None);
        world.ok(change(BackupChange::EndWait { host: HOST }));
        assert!(!is_moving(&world, DB));

        assert_eq!(world.state.overdue_backup_wait(limit), Some(HOST));
        world.ok(change(BackupChange::EndWait { host: HOST }));
        assert!(is_moving(&world, DB));
        assert_eq!(phase(&world, backup), Some(VmBackupPhase::Queued));
        assert_eq!(world.state.next_backup_job(HOST), None);
    }
}

#[test]
fn a_backup_starts_again_wherever_a_migration_leaves_its_vm() {
    let resumed = MigrationReport::Resumed {
        progress: MigrationProgress::default(),
        total_ms: 900,
        downtime_ms: 12,
    };
    for (host, reports) in [
        (BETA, vec![MigrationReport::Received, resumed]),
        (
            HOST,
            vec![MigrationReport::Failed(fault(FaultCode::Unavailable))],
        ),
    ] {
        let (mut world, backup, job) = backing_up(LEVEL, vec![]);
        let spec = VmMigrate {
            to: Some(by_name("beta")),
            ..VmMigrate::default()
        };
        let (vm, task) = (DB, world.task());
        world.ok(Command::VmMigrate { vm, task, spec });
        world.refused(report(
            job.task,
            JobReport::Failed(fault(FaultCode::Unavailable)),
        ));
        for report in reports {
            world.ok(Command::VmMigrationObserved { vm, task, report });
        }
        world.ok(report(job.task, JobReport::Started(host)));
        succeed(&mut world, &job);
        assert_eq!(phase(&world, backup), Some(VmBackupPhase::Ready));
    }
}

#[test]
fn each_maintenance_waits_for_the_backup_of_a_stopped_vm_up_to_the_limit() {
    let mut world = world();
    let backup = queue(&mut world, "web");
    start(&mut world);
    for _ in 0..2 {
        maintenance(&mut world, true);
        assert_eq!(causes(&world), [WAITING]);
        world.at.0 += LIMIT_MS;
        world.ok(change(BackupChange::EndWait { host: HOST }));
        assert!(causes(&world).is_empty());
        assert_eq!(world.state.overdue_backup_wait(world.at), None);
        assert_eq!(phase(&world, backup), Some(VmBackupPhase::Running));
        maintenance(&mut world, false);
    }
}

#[test]
fn a_cluster_with_older_hosts_neither_waits_nor_requeues() {
    let (mut world, backup, _) = backing_up(4, vec![]);
    maintenance(&mut world, true);
    assert!(is_moving(&world, DB));
    assert_eq!(phase(&world, backup), Some(VmBackupPhase::Running));
}

#[test]
fn load_balancing_waits_for_a_backup_that_started_after_its_plan() {
    let mut cluster = Simulation::new();
    cluster.start(HOST, 9.0, |_| ());
    cluster.start(HOST, 9.0, |_| ());
    let plan = cluster.measure(11);
    let world = &mut cluster.world;
    add_target(world);
    finish_all(world);
    queue(world, plan.recommendations[0].name.as_str());
    let job = start(world);
    assert!(automatic_move(&world.state, &plan).is_none());
    succeed(world, &job);
    assert!(automatic_move(&world.state, &plan).is_some());
}

#[test]
fn cancelling_the_backup_ends_the_wait_and_updates_the_host() {
    let mut world = world();
    queue(&mut world, "web");
    let task = start(&mut world).task;
    maintenance(&mut world, true);
    let changes = world.ok(change(BackupChange::Cancel { task })).changes;
    assert!(changes.iter().any(|it| it.id == HOST.0));
    assert!(causes(&world).is_empty());
}
