//! The source of a replicated VM: sending, the start hold, the handover and the reversal.

mod trashed;

use api::FaultCode;
use api::ids::{ProjectId, SiteId, TaskId};
use api::names::Ref;
use api::sites::{ProtectionRule, ReplicaRole, ReplicaSelection, SiteUpdate};
use api::users::Secret;
use api::vms::{VmExit, VmPhase, VmUpdate};
use hostd_state::jobs::backups::{BackupChange, JobReport, JobResult};
use hostd_state::jobs::sites::{NewSite, SiteChange};
use hostd_state::records::backups::{Stored, Work};
use hostd_state::records::sites::{
    PointRequest, ReplicaRecord, ReplicaStatus, SiteAccess, SiteStatus,
};
use hostd_state::records::vms::Want;
use hostd_state::{Command, Meta, VmReport};
use uuid::Uuid;

use crate::common::*;

const SITE: SiteId = SiteId(Uuid::from_u128(90));
const FINAL: Option<PointRequest> = Some(PointRequest {
    run: TaskId(Uuid::from_u128(91)),
    is_final: true,
});

fn command(change: SiteChange) -> Command {
    let change = Box::new(change);
    Command::Site { change }
}

fn backup_command(change: BackupChange) -> Command {
    let change = Box::new(change);
    Command::Backup { change }
}

/// VM `web` runs, and the other site has accepted its first point.
fn protected() -> World {
    protected_with(Vec::new())
}

fn protected_with(nics: Vec<api::vms::NicSpec>) -> World {
    let mut world = three::world();
    world.ok(raise());
    let spec = api::vms::VmCreate {
        nics,
        ..three::on_disks("web", &["data"])
    };
    three::runs(&mut world, WEB, spec);
    let (site, task, secret) = (SITE, world.task(), Secret("secret".into()));
    let spec = r#"{"name": "dr", "local_addresses": ["main.example:443"]}"#;
    world.ok(command(SiteChange::Create(Box::new(NewSite {
        site,
        task,
        host: HOST,
        spec: serde_json::from_str(spec).unwrap(),
        token_hash: "code".into(),
        local_token: secret.clone(),
        passphrase: secret.clone(),
    }))));
    end_job(&mut world, None);
    let peer = SiteAccess {
        addresses: vec!["dr.example:443".into()],
        fingerprint: "ab".repeat(32),
        token: secret.clone(),
        repository: "outbound".into(),
        passphrase: secret,
    };
    let token_hash = "token".into();
    world.ok(command(SiteChange::Pair {
        site,
        peer,
        token_hash,
    }));
    let rule = ProtectionRule {
        vms: vec![Ref::Id(WEB.0)],
        ..ProtectionRule::default()
    };
    let update = SiteUpdate {
        rules: Some(vec![rule]),
        ..SiteUpdate::default()
    };
    world.ok(command(SiteChange::Update { site, update }));
    answer(&mut world, |_| ());
    end_job(&mut world, None);
    answer(&mut world, |_| ());
    world
}

/// Runs the next job, which succeeds or fails with the given code.
fn end_job(world: &mut World, failure: Option<FaultCode>) -> TaskId {
    let job = world.state.next_backup_job(HOST).unwrap().clone();
    let (task, next) = (job.task, world.task());
    let result = match job.work {
        Work::Scan { .. } => JobResult::Scanned {
            repository: "inbound".into(),
            missing: Vec::new(),
            ignored: 0,
        },
        Work::Backup { backup, .. } => JobResult::BackedUp(Box::new(Stored {
            snapshot: format!("{:064x}", backup.0.as_u128()),
            contents: world
                .state
                .backup_contents(world.vm(WEB), world.at)
                .unwrap()
                .0,
            checkpoint: Some("checkpoint".into()),
            stats: None,
        })),
        _ => JobResult::Done,
    };
    let end = match failure {
        Some(code) => JobReport::Failed(fault(code)),
        None => JobReport::Succeeded { result, next },
    };
    for report in [JobReport::Started(HOST), end] {
        world.ok(backup_command(BackupChange::Report { task, report }));
    }
    tick(world, 0);
    task
}

fn tick(world: &mut World, minutes: u64) {
    world.at.0 += minutes * 60_000;
    world.ok(command(SiteChange::Tick));
}

/// The status of a standby that has accepted the offered point, changed by `edit`.
fn peer_status(world: &World, edit: fn(&mut ReplicaStatus)) -> Command {
    let mut status = world.state.site_status(SITE);
    status.vms[0].role = ReplicaRole::Standby;
    edit(&mut status.vms[0]);
    let (site, asked_revision) = (SITE, world.state.revision());
    command(SiteChange::Status {
        site,
        asked_revision,
        status,
    })
}

fn answer(world: &mut World, edit: fn(&mut ReplicaStatus)) {
    world.ok(peer_status(world, edit));
}

fn take_over(peer: &mut ReplicaStatus) {
    (peer.role, peer.epoch) = (ReplicaRole::Recovered, 1);
}

fn replica(world: &World) -> &ReplicaRecord {
    world.state.replica(WEB).unwrap()
}

fn guest_stops(world: &mut World) {
    let report = VmReport::Ended(VmExit::GuestPowerOff);
    world.ok(observed(WEB, world.vm(WEB).generation, report));
    tick(world, 0);
}

fn reboot_host(world: &mut World) {
    let (host, boot_id) = (HOST, "boot-2".into());
    world.ok(Command::HostBooted { host, boot_id });
}

fn all(force: bool) -> ReplicaSelection {
    let vms = Vec::new();
    ReplicaSelection { vms, force }
}

fn reprotect(world: &mut World) {
    let (site, selection) = (SITE, all(false));
    world.ok(command(SiteChange::Reprotect { site, selection }));
}

/// The VM has shut down, and has offered its final point.
fn handed_over() -> World {
    let mut world = protected();
    answer(&mut world, |it| it.request = FINAL);
    assert_eq!(world.vm(WEB).phase, VmPhase::Stopping);
    assert_eq!(replica(&world).job, None);
    guest_stops(&mut world);
    end_job(&mut world, None);
    assert_eq!(answered(&world), FINAL);
    world
}

fn answered(world: &World) -> Option<PointRequest> {
    replica(world).sending.offered.as_ref().unwrap().answers
}

#[test]
fn points_are_sent_ahead_of_the_objective_and_repeated_after_failures() {
    let mut world = protected();
    tick(&mut world, 11);
    assert_eq!(replica(&world).job, None);
    tick(&mut world, 1);
    let interrupted = end_job(&mut world, Some(FaultCode::WrongPhase));
    let failed = end_job(&mut world, Some(FaultCode::WrongPhase));
    assert!(replica(&world).job.is_none() && replica(&world).condition.is_some());
    tick(&mut world, 1);
    let sent = end_job(&mut world, None);
    let is_listed = [interrupted, failed, sent].map(|it| world.state.task(it).is_some());
    assert_eq!(is_listed, [false, true, false]);
    assert_eq!(world.state.backups().count(), 1);

    tick(&mut world, 20);
    assert_eq!(replica(&world).job, None, "the offer is unanswered");
    answer(&mut world, |it| {
        it.rejected = it.point.take().map(|point| point.snapshot)
    });
    assert_eq!(world.state.backups().count(), 0, "no parent remains");
    tick(&mut world, 1);
    assert!(replica(&world).job.is_some());
}

#[test]
fn after_an_outage_only_a_newer_status_lets_a_vm_start() {
    let mut world = protected();
    let stale = peer_status(&world, |_| ());
    reboot_host(&mut world);
    world.ok(stale);
    assert_eq!(world.vm(WEB).want(), Want::Nothing);
    let condition = world.state.vm_view(world.vm(WEB)).condition;
    assert_eq!(condition.unwrap().code, FaultCode::AwaitsSite);
    let remedy = world.state.vm_view(world.vm(WEB)).remedy.unwrap();
    assert_eq!(remedy.operation, "site_allow_start");
    assert!(remedy.text.ends_with("does not run there, allow the start"));
    answer(&mut world, |_| ());
    assert_eq!(world.vm(WEB).want(), Want::Up { generation: 2 });

    world.state.found(HOST, &Meta::host(world.at)).unwrap();
    assert!(world.vm(WEB).awaits_site);
}

#[test]
fn a_failed_over_vm_stays_down_and_becomes_a_standby_after_a_verified_backup() {
    let mut world = protected();
    reboot_host(&mut world);
    answer(&mut world, take_over);
    assert!(matches!(world.vm(WEB).want(), Want::Down { .. }));
    guest_stops(&mut world);
    let start = world.start(WEB);
    assert!(
        world
            .refused(start)
            .contains("was failed over to site `dr`")
    );
    assert!(
        world
            .state
            .timeline()
            .any(|it| it.message == "failed over to site `dr`")
    );

    reprotect(&mut world);
    end_job(&mut world, None);
    end_job(&mut world, Some(FaultCode::ChecksumMismatch));
    tick(&mut world, 1);
    end_job(&mut world, None);
    assert_eq!(replica(&world).role, ReplicaRole::Saving);
    end_job(&mut world, None);
    let saved = world
        .state
        .backup(replica(&world).saved_backup.unwrap())
        .unwrap();
    assert!(saved.protected && saved.verified_at.is_some());
    let held = world.state.volume(three::DATA).unwrap().held_backup();
    assert_eq!(held.unwrap().backup, saved.id);

    let edit = update(WEB, VmUpdate::default());
    for request in [world.start(WEB), world.vm_delete(WEB), edit] {
        assert!(world.refused(request).contains("is a standby for site"));
    }
}

#[test]
fn a_running_vm_that_was_failed_over_is_disconnected_and_then_asked_to_shut_down() {
    let mut world = protected_with(vec![nic("lan"), nic("lan")]);
    answer(&mut world, take_over);
    for _ in 0..2 {
        let vm = world.vm(WEB);
        assert_eq!(vm.phase, VmPhase::Running);
        let (generation, task) = (vm.generation, vm.plugs[0].task);
        world.ok(Command::VmPlugged {
            vm: WEB,
            generation,
            task,
            fault: None,
        });
        tick(&mut world, 0);
    }
    let vm = world.vm(WEB);
    assert!(vm.nics.iter().all(|it| it.disconnected));
    let deadline = api::units::Millis(u64::MAX);
    assert_eq!(vm.stop, Some(hostd_state::StopMode::Graceful { deadline }));
}

#[test]
fn a_planned_failover_leaves_nothing_to_keep_unless_the_copy_changes() {
    for is_edited in [false, true] {
        let mut world = handed_over();
        answer(&mut world, take_over);
        if is_edited {
            world.ok(update(WEB, VmUpdate::default()));
        }
        reprotect(&mut world);
        end_job(&mut world, None);
        assert_eq!(world.state.backups().any(|it| it.protected), is_edited);
        assert_eq!(replica(&world).role == ReplicaRole::Saving, is_edited);
    }
}

#[test]
fn a_vm_at_its_original_site_cannot_be_handed_back() {
    let (site, selection) = (SITE, all(false));
    let refusal = protected().refused(command(SiteChange::HandBack { site, selection }));
    assert!(refusal.contains("recovered here"), "{refusal}");
}

#[test]
fn an_abandoned_handover_restarts_a_guest_that_shuts_down_late() {
    let mut world = protected();
    answer(&mut world, |it| it.request = FINAL);
    answer(&mut world, |_| ());
    assert_eq!(world.vm(WEB).phase, VmPhase::Running);
    guest_stops(&mut world);
    assert_eq!(world.vm(WEB).want(), Want::Up { generation: 2 });
}

#[test]
fn only_force_ends_a_handover_without_the_other_site() {
    let mut world = handed_over();
    tick(&mut world, 600);
    let allow = |selection| {
        command(SiteChange::AllowStart {
            site: SITE,
            selection,
        })
    };
    assert!(world.refused(allow(all(false))).contains("--force"));
    world.ok(allow(all(true)));
    world.ok(observed(WEB, 2, VmReport::Running));
    answer(&mut world, |it| it.request = FINAL);
    end_job(&mut world, None);
    assert_eq!(answered(&world), None);
    answer(&mut world, take_over);
    assert!(!replica(&world).sending.is_clean);
    assert_eq!(world.vm(WEB).phase, VmPhase::Stopping);

    let release = |selection| {
        command(SiteChange::Release {
            site: SITE,
            selection,
        })
    };
    assert!(world.refused(release(all(false))).contains("both sites"));
    world.ok(release(all(true)));
    assert!(world.state.replica(WEB).is_none() && !world.vm(WEB).awaits_site);
}

#[test]
fn a_status_reaches_no_unprotected_vm_and_deletes_no_standby() {
    let mut world = protected();
    let malformed = peer_status(&world, |it| it.problem = Some("\x1b[2J".into()));
    assert!(world.refused(malformed).contains("malformed"));
    world.ok(vm_create(DB, "db", 256));
    answer(&mut world, |it| {
        (it.key, it.role, it.keep_points) = (DB, ReplicaRole::Source, 0)
    });
    world.ok(command(SiteChange::Status {
        site: SITE,
        asked_revision: world.state.revision(),
        status: SiteStatus::default(),
    }));
    let standby = world.state.replicas().find(|it| it.key == DB).unwrap();
    assert_ne!(standby.vm, DB);
    assert_eq!(standby.keep_points, 1);
}

#[test]
fn backup_requests_cannot_remove_the_targets_of_a_site() {
    let mut world = protected();
    let site = world.state.site(SITE).unwrap();
    for target in [site.inbound, site.outbound] {
        let delete = backup_command(BackupChange::TargetDelete { target });
        assert!(world.refused(delete).contains("reserved for replication"));
    }
}

fn set_rule(world: &mut World, edit: fn(&mut ProtectionRule)) {
    let mut rule = ProtectionRule::default();
    edit(&mut rule);
    let update = SiteUpdate {
        rules: Some(vec![rule]),
        ..SiteUpdate::default()
    };
    world.ok(command(SiteChange::Update { site: SITE, update }));
}

fn cut_link(world: &mut World) {
    let (site, fault) = (SITE, fault(FaultCode::Unavailable));
    world.ok(command(SiteChange::Unreachable { site, fault }));
}

#[test]
fn rules_select_later_vms_by_project_or_tag_and_set_the_objective() {
    let mut world = protected();
    set_rule(&mut world, |it| {
        (it.projects, it.rpo_minutes) = (vec![Ref::Id(ProjectId::DEFAULT.0)], Some(60));
    });
    let mut spec = vm_spec("db", 256);
    spec.tags = vec![name("prod")];
    world.ok(create(DB, spec));
    tick(&mut world, 47);
    assert_eq!(
        (world.state.replicas().count(), replica(&world).job),
        (2, None)
    );
    tick(&mut world, 1);
    assert!(replica(&world).job.is_some());
    set_rule(&mut world, |it| it.tags = vec![name("prod")]);
    assert!(world.state.replicas().map(|it| it.vm).eq([DB]));
    assert_eq!(world.state.backup_jobs().count(), 0);
}

#[test]
fn the_boot_of_half_of_the_hosts_holds_the_vms_of_the_others() {
    let mut world = protected();
    for (host, is_held) in [(three::BETA, false), (three::GAMMA, true)] {
        let boot_id = "boot-2".into();
        world.ok(Command::HostBooted { host, boot_id });
        assert_eq!(world.vm(WEB).awaits_site, is_held);
    }
    tick(&mut world, 60);
    assert_eq!(replica(&world).job, None);
    let (site, selection) = (SITE, all(false));
    world.ok(command(SiteChange::AllowStart { site, selection }));
    assert!(!world.vm(WEB).awaits_site);
}

#[test]
fn a_start_at_the_end_of_a_partition_is_aborted_even_if_the_rules_have_changed() {
    let mut world = protected();
    cut_link(&mut world);
    guest_stops(&mut world);
    set_rule(&mut world, |it| it.tags = vec![name("other")]);
    let start = world.start(WEB);
    world.ok(start);
    answer(&mut world, take_over);
    world.ok(observed(WEB, 2, VmReport::Running));
    assert!(matches!(world.vm(WEB).want(), Want::Down { .. }));
}

#[test]
fn fencing_keeps_the_memory_of_a_resuming_vm() {
    for (is_held, phase) in [(true, VmPhase::Suspended), (false, VmPhase::Stopping)] {
        let mut world = protected();
        let (suspend, start) = (world.suspend(WEB), world.start(WEB));
        world.ok(suspend);
        world.ok(observed(WEB, 1, VmReport::Ended(VmExit::Suspended)));
        if is_held {
            reboot_host(&mut world);
        }
        world.ok(start);
        answer(&mut world, take_over);
        assert_eq!(world.vm(WEB).on_disk, Some(1));
        world.ok(observed(WEB, 2, VmReport::Running));
        tick(&mut world, 0);
        assert_eq!(world.vm(WEB).phase, phase);
        assert!(world.vm(WEB).awaits_site);
    }
}

#[test]
fn deleting_a_source_ends_its_transfer_and_deletes_no_point() {
    let mut world = protected();
    guest_stops(&mut world);
    tick(&mut world, 15);
    assert!(replica(&world).job.is_some());
    let delete = world.vm_delete(WEB);
    world.ok(delete);
    world.ok(Command::VmRemoved { vm: WEB });
    tick(&mut world, 0);
    assert!(world.state.site_status(SITE).vms.is_empty());
    assert_eq!(world.state.backup_jobs().count(), 0);
}

#[test]
fn a_source_shows_the_problem_of_its_standby() {
    let mut world = protected();
    let shown = |world: &World| world.state.replica_view(replica(world), world.at).condition;
    answer(&mut world, |it| it.problem = Some("full".into()));
    assert_eq!(shown(&world).unwrap().cause, "the other site reports: full");
    answer(&mut world, |_| ());
    assert!(shown(&world).is_none());
}

#[test]
fn a_point_from_a_host_with_a_wrong_clock_does_not_hasten_the_next() {
    let mut world = protected();
    tick(&mut world, 12);
    world.at.0 += 86_400_000;
    end_job(&mut world, None);
    world.at.0 -= 86_400_000;
    answer(&mut world, |_| ());
    tick(&mut world, 11);
    assert_eq!(replica(&world).job, None);
    tick(&mut world, 1);
    assert!(replica(&world).job.is_some());
}
