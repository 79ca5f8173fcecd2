//! Recovery plans: mappings, the start order, tests and planned failovers.

use api::cloud_init::{CloudInit, CloudInitInterface};
use api::ids::*;
use api::names::Ref;
use api::recovery_plans::RecoveryKind::{Failback, Failover, PlannedFailover, Test};
use api::recovery_plans::RecoveryPhase::*;
use api::recovery_plans::*;
use api::sites::{ProtectionRule, ReplicaRole, ReplicaSelection, SiteUpdate};
use api::tasks::{TaskKind, TaskPhase};
use api::units::Mib;
use api::vms::VmPhase;
use hostd_state::jobs::sites::*;
use hostd_state::records::sites::*;
use hostd_state::{Command, Report, VmReport};

use crate::common::*;
use crate::site_standby::{SITE, change, contents, paired, settle};

/// The VMs of the other site in start order, each with the last byte of its addresses.
const SOURCES: [(VmId, &str, u8); 2] = [(DB, "db", 10), (WEB, "web", 11)];

/// The other site obeys each request, and sends a new point of each VM on its network `prod`.
fn exchange(world: &mut World) {
    let revision = world.state.revision();
    let vms = SOURCES.map(|(key, text, byte)| {
        let standby = world.state.replicas().find(|it| it.key == key);
        let answers = standby.and_then(|it| it.receiving.request);
        let is_up = answers.is_none_or(|it| !it.is_final);
        ReplicaStatus {
            key,
            name: name(text),
            project: name("default"),
            pools: Vec::new(),
            role: if is_up {
                ReplicaRole::Source
            } else {
                ReplicaRole::HandingOver
            },
            epoch: 0,
            rpo_minutes: 15,
            keep_points: 24,
            is_up,
            is_sending: false,
            is_rewound: false,
            point: Some(PointStatus {
                snapshot: format!("{revision:062x}{byte:02x}"),
                taken_at: world.at,
                sent_bytes: 100,
                answers,
            }),
            rejected: None,
            request: None,
            problem: None,
        }
    });
    let status = SiteStatus {
        is_pruning: false,
        level: None,
        vms: vms.to_vec(),
    };
    change(
        world,
        SiteChange::Status {
            site: SITE,
            asked_revision: revision,
            status,
        },
    );
    for (key, text, byte) in SOURCES {
        let mut contents = Box::new(contents(&[64]));
        let config = &mut contents.config;
        (config.name, config.uuid) = (name(text), Some(key.0));
        config.nics[0].network = by_name("prod");
        config.nics[0].mac = Some(format!("52:54:00:00:00:{byte}"));
        let interface = CloudInitInterface {
            address: Some(format!("10.1.0.{byte}/24")),
            ..CloudInitInterface::default()
        };
        config.cloud_init = Some(Box::new(CloudInit {
            interfaces: vec![interface],
            ..CloudInit::default()
        }));
        let (vm, snapshot) = (standby(world, key).vm, format!("{revision:062x}{byte:02x}"));
        change(
            world,
            SiteChange::Accept {
                vm,
                snapshot,
                contents,
            },
        );
    }
    settle(world);
}

fn standby(world: &World, key: VmId) -> &ReplicaRecord {
    world.state.replicas().find(|it| it.key == key).unwrap()
}

fn plan(world: &World) -> &PlanRecord {
    world.state.recovery_plan_ref(&by_name("main")).unwrap()
}

fn edit(world: &World, edit: impl FnOnce(&mut RecoveryPlanSpec)) -> Command {
    let mut spec = Box::new(plan(world).spec.clone());
    edit(&mut spec);
    let change = Box::new(SiteChange::PlanUpdate {
        plan: plan(world).id,
        spec,
    });
    Command::Site { change }
}

fn run(world: &World, kind: RecoveryKind, request: RecoveryStart) -> Command {
    let plan = plan(world).id;
    let change = Box::new(SiteChange::Run {
        plan,
        kind,
        request,
    });
    Command::Site { change }
}

fn begin(world: &mut World, kind: RecoveryKind) -> TaskId {
    let command = run(world, kind, RecoveryStart::default());
    world.ok(command).outcome.task.unwrap()
}

/// The report of the failover, or else of the test.
fn report(world: &World) -> &RecoveryRun {
    let plan = plan(world);
    &plan
        .failover
        .as_ref()
        .or(plan.test.as_ref())
        .unwrap()
        .report
}

fn phases(world: &World) -> Vec<RecoveryPhase> {
    report(world).vms.iter().map(|it| it.phase).collect()
}

fn wait(world: &mut World, seconds: u64) {
    change(world, SiteChange::Tick);
    for _ in 0..seconds {
        world.at.0 += 1000;
        change(world, SiteChange::Tick);
    }
}

/// Two standbys, and a plan that maps their network and starts `db` first.
fn world() -> World {
    world_with_quota(Mib(1024))
}

fn edit_site(world: &mut World, edit: impl FnOnce(&mut SiteUpdate)) {
    let mut update = SiteUpdate::default();
    edit(&mut update);
    change(world, SiteChange::Update { site: SITE, update });
}

fn world_with_quota(quota: Mib) -> World {
    let mut world = paired(World::furnished());
    edit_site(&mut world, |it| it.quota = Some(quota));
    exchange(&mut world);
    let vms = vec![Ref::Id(standby(&world, DB).vm.0)];
    world.ok(edit(&world, |spec| {
        spec.start_order = vec![RecoveryGroup { vms }];
        spec.networks.insert("PROD".into(), Ref::Id(LAN.0));
        spec.addresses
            .insert("10.1.0.0/24".into(), "10.77.0.0/24".into());
    }));
    world
}

/// Runs a test until the agent of `db` has answered and `web` is running.
fn testing(request: RecoveryStart) -> (World, RunRecord) {
    testing_in(world(), request)
}

fn testing_in(mut world: World, request: RecoveryStart) -> (World, RunRecord) {
    world.ok(run(&world, Test, request));
    settle(&mut world);
    let test = plan(&world).test.clone().unwrap();
    assert_eq!(phases(&world), [Waiting, Waiting]);
    world.ok(Command::NetworkObserved {
        network: test.networks[0],
        host: Some(HOST),
        report: Report::Ready,
    });
    let [db, web] = [0, 1].map(|index: usize| test.report.vms[index].test_vm.unwrap());
    assert_eq!(world.vm(web).nics[0].network, test.networks[0]);
    world.ok(observed(db, 1, VmReport::Running));
    world.ok(observed(db, 1, VmReport::AgentAnswered));
    world.ok(observed(web, 1, VmReport::Running));
    (world, test)
}

fn confirm_cleanup(world: &mut World, test: &RunRecord) {
    for vm in test.report.vms.iter().filter_map(|it| it.test_vm) {
        world.ok(observed(vm, 1, died()));
        world.ok(Command::VmRemoved { vm });
    }
    for &volume in &test.volumes {
        world.ok(Command::VolumeRemoved { volume });
    }
    let (network, host) = (test.networks[0], Some(HOST));
    world.ok(Command::NetworkRemoved { network, host });
    assert!(!plan(world).test.as_ref().unwrap().report.needs_cleanup);
}

#[test]
fn a_failover_maps_addresses_and_starts_the_groups_in_order() {
    let mut world = world();
    let [db, web] = [DB, WEB].map(|key| standby(&world, key).vm);
    let task = begin(&mut world, Failover);
    assert_eq!(standby(&world, WEB).role, ReplicaRole::Recovered);
    assert_eq!(world.vm(web).nics[0].network, LAN);
    let seed = world.vm(web).cloud_init_status().unwrap();
    assert_eq!(seed.interfaces[0].address.as_deref(), Some("10.77.0.11/24"));

    world.ok(observed(db, 1, VmReport::Running));
    assert_eq!(world.vm(web).phase, VmPhase::Stopped);
    assert_eq!(world.state.agents_unheard(HOST), [(db, 1)]);
    world.ok(observed(db, 1, VmReport::AgentAnswered));
    world.ok(observed(web, 1, VmReport::Running));
    let view = world.state.task_view(world.state.task(task).unwrap());
    assert_eq!(
        (view.kind, view.phase),
        (TaskKind::RecoveryRun, TaskPhase::Succeeded)
    );
    let entry = world.state.timeline().find(|it| it.task == Some(task));
    assert_eq!(entry.unwrap().title, "Recovery plan completed");
}

#[test]
fn a_run_that_cannot_succeed_is_refused_with_its_cause() {
    let mut world = world();
    world.ok(edit(&world, |spec| spec.networks.clear()));
    assert_eq!(
        world.state.recovery_plan_view(plan(&world)).problems.len(),
        2
    );
    let early = Some(api::units::Millis(1));
    for (kind, at, cause) in [
        (Failover, None, "network `prod` has no mapping"),
        (PlannedFailover, None, "network `prod` has no mapping"),
        (PlannedFailover, early, "`at` applies only"),
        (Test, early, "no recovery point at or before"),
        (Failback, None, "no VM that was failed over"),
    ] {
        let request = RecoveryStart {
            at,
            ..RecoveryStart::default()
        };
        let refusal = world.refused(run(&world, kind, request));
        assert!(refusal.contains(cause), "{refusal}");
    }
}

#[test]
fn a_test_cleans_up_and_requires_an_agent_only_with_a_timeout() {
    for (boot_timeout_seconds, result) in [(None, Up), (Some(60), Failed)] {
        let (mut world, test) = testing(RecoveryStart {
            boot_timeout_seconds,
            ..RecoveryStart::default()
        });
        for volume in &test.volumes {
            let task = world.state.tasks().find(|it| it.object == volume.0);
            assert_eq!(task.unwrap().parent, Some(test.report.task));
        }
        wait(&mut world, 60);
        assert_eq!(phases(&world), [Up, result]);
        assert!(world.state.has_recovery_runs());
        confirm_cleanup(&mut world, &test);
        assert!(!world.state.has_recovery_runs());
        assert_eq!(report(&world).error.is_some(), result == Failed);
        assert_eq!(standby(&world, WEB).role, ReplicaRole::Standby);
    }
}

#[test]
fn a_failover_first_removes_a_test_of_its_vms() {
    let (mut world, test) = testing(RecoveryStart::default());
    begin(&mut world, Failover);
    assert_eq!(phases(&world), [Preparing, Preparing]);
    confirm_cleanup(&mut world, &test);
    assert_eq!(phases(&world), [Starting, Waiting]);
}

/// A planned failover in which `web` has sent its final point, and `db` is asked for it.
fn handing_over() -> (World, TaskId) {
    let mut world = world();
    let task = begin(&mut world, PlannedFailover);
    exchange(&mut world);
    assert_eq!(phases(&world), [Syncing, ShuttingDown]);
    exchange(&mut world);
    assert_eq!(phases(&world), [ShuttingDown, Preparing]);
    assert_eq!(standby(&world, WEB).role, ReplicaRole::Standby);
    (world, task)
}

#[test]
fn a_planned_failover_activates_all_vms_at_their_final_points() {
    let (mut world, _) = handing_over();
    exchange(&mut world);
    assert_eq!(phases(&world), [Starting, Waiting]);
    for replica in world.state.replicas() {
        let point = replica.receiving.recovered_from.as_ref().unwrap();
        assert!(point.answers.unwrap().is_final);
    }
}

#[test]
fn a_planned_failover_that_fails_returns_all_vms_to_their_sources() {
    for cause in ["cancelled", "did not shut down", "left for guests"] {
        let (mut world, task) = handing_over();
        match cause {
            "cancelled" => drop(world.ok(Command::TaskCancel { task })),
            "did not shut down" => wait(&mut world, 300),
            _ => {
                // The host has memory for only one of the VMs.
                world.ok(register(
                    HOST,
                    "alpha",
                    600 + contents(&[64]).config.memory.0,
                ));
                exchange(&mut world);
            }
        }
        let error = report(&world).error.as_ref().unwrap();
        assert!(error.contains(cause), "{error}");
        let entry = world.state.timeline().find(|it| it.task == Some(task));
        let title = &entry.unwrap().title;
        assert!(title.starts_with("Fail over (planned) "), "{title}");
        for vm in world.state.site_status(SITE).vms {
            assert_eq!((vm.role, vm.request), (ReplicaRole::Standby, None));
        }
    }
}

#[test]
fn an_unplanned_failover_supersedes_a_planned_one() {
    let (mut world, planned) = handing_over();
    begin(&mut world, Failover);
    assert!(world.state.task(planned).unwrap().ended_at.is_some());
    assert_eq!(phases(&world), [Starting, Waiting]);
}

#[test]
fn a_cancelled_test_counts_as_failed_only_if_a_vm_had_failed() {
    for has_failed in [false, true] {
        let (mut world, test) = testing(RecoveryStart {
            boot_timeout_seconds: Some(60),
            ..RecoveryStart::default()
        });
        wait(&mut world, if has_failed { 60 } else { 1 });
        world.ok(Command::TaskCancel {
            task: test.report.task,
        });
        assert!(report(&world).error.is_some());
        assert_eq!(plan(&world).test_failure().is_some(), has_failed);
    }
}

#[test]
fn a_test_fails_if_a_failover_would_lack_a_mapping() {
    let (mut world, _) = testing(RecoveryStart::default());
    world.ok(edit(&world, |spec| spec.networks.clear()));
    wait(&mut world, 60);
    assert_eq!(phases(&world), [Failed, Failed]);
    let message = report(&world).vms[0].message.as_ref().unwrap();
    assert!(message.contains("`prod` has no mapping"), "{message}");
}

#[test]
fn a_test_vm_that_cannot_be_deleted_gives_up_its_mac_address() {
    let (mut world, _) = testing(RecoveryStart::default());
    begin(&mut world, Failover);
    wait(&mut world, 60);
    assert_eq!(phases(&world), [Starting, Waiting]);
    assert_eq!(
        world.vm(standby(&world, DB).vm).nics[0].mac,
        "52:54:00:00:00:10"
    );
}

#[test]
fn a_test_fails_if_the_quota_leaves_no_room_for_a_standby() {
    let (mut world, _) = testing_in(world_with_quota(Mib(1)), RecoveryStart::default());
    wait(&mut world, 60);
    assert_eq!(phases(&world), [Failed, Failed]);
    let message = report(&world).vms[0].message.as_ref().unwrap();
    assert!(message.contains("quota"), "{message}");
}

#[test]
fn a_raised_quota_applies_at_once() {
    let mut world = world_with_quota(Mib(1));
    assert_eq!(standby(&world, DB).job, None);
    edit_site(&mut world, |it| it.quota = Some(Mib(1024)));
    assert!(standby(&world, DB).job.is_some());
}

#[test]
fn a_reprotected_vm_follows_the_rule_that_selects_it() {
    let mut world = world();
    let [db, web] = [DB, WEB].map(|key| standby(&world, key).vm);
    begin(&mut world, Failover);
    world.ok(observed(db, 1, VmReport::Running));
    world.ok(observed(db, 1, VmReport::AgentAnswered));
    world.ok(observed(web, 1, VmReport::Running));
    let (site, vms) = (SITE, Vec::new());
    let selection = ReplicaSelection { vms, force: false };
    change(&mut world, SiteChange::Reprotect { site, selection });
    let rule = ProtectionRule {
        vms: vec![Ref::Id(web.0)],
        ..ProtectionRule::default()
    };
    edit_site(&mut world, |it| it.rules = Some(vec![rule]));
    edit_site(&mut world, |it| it.rules = Some(Vec::new()));
    assert!(world.state.replicas().map(|it| it.vm).eq([db]));
}

#[test]
fn a_wrong_clock_neither_shortens_nor_extends_a_wait() {
    let (mut world, _) = handing_over();
    let start = world.at.0;
    for days in [4, 2] {
        world.at.0 = start + days * 86_400_000;
        wait(&mut world, 60);
        assert_eq!(phases(&world), [ShuttingDown, Preparing]);
    }
    wait(&mut world, 180);
    assert!(
        report(&world)
            .error
            .as_ref()
            .unwrap()
            .contains("did not shut down")
    );
}

#[test]
fn handing_back_does_not_let_the_other_site_overwrite_unsent_writes() {
    let mut world = world();
    let task = begin(&mut world, Failover);
    world.ok(Command::TaskCancel { task });
    let (site, selection) = (SITE, ReplicaSelection::default());
    change(&mut world, SiteChange::HandBack { site, selection });
    assert_eq!(standby(&world, WEB).role, ReplicaRole::Source);

    // The other site claims the VMs without a handover.
    let (mut status, asked_revision) = (world.state.site_status(SITE), world.state.revision());
    for vm in &mut status.vms {
        vm.epoch += 1;
    }
    change(
        &mut world,
        SiteChange::Status {
            site,
            asked_revision,
            status,
        },
    );
    wait(&mut world, 2);
    let web = world.state.replica_view(standby(&world, WEB), world.at);
    assert_eq!(
        (web.role, web.handed_back),
        (ReplicaRole::FailedOver, false)
    );
}

#[test]
fn a_missing_mapping_is_one_cause_with_a_remedy() {
    let mut world = world();
    world.ok(edit(&world, |spec| spec.networks.clear()));
    let causes = world.state.recovery_plan_view(plan(&world)).causes;
    assert_eq!((causes.len(), causes[0].vms.len()), (1, 2));
    let remedy = causes[0].remedy.as_ref().unwrap();
    assert_eq!(remedy.operation, "recovery_plan_update");
    assert!(remedy.text.contains("`prod`") && !remedy.text.contains("lqx"));
    let web = world.state.replica_view(standby(&world, WEB), world.at);
    assert_eq!(web.uses["networks"], [name("prod")]);
}

#[test]
fn a_cancelled_test_keeps_the_time_of_the_last_successful_one() {
    let (mut world, test) = testing(RecoveryStart::default());
    wait(&mut world, 60);
    confirm_cleanup(&mut world, &test);
    let passed_at = report(&world).ended_at.unwrap();
    let task = begin(&mut world, Test);
    world.ok(Command::TaskCancel { task });
    let view = world.state.recovery_plan_view(plan(&world));
    assert!(view.test.unwrap().cancelled);
    assert_eq!(view.test_passed_at, Some(passed_at));
}
