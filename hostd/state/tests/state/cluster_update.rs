//! The phases of a rolling update.

use api::FaultCode;
use api::cluster_update::HostUpdatePhase::{self, *};
use api::cluster_update::{ClusterUpdateImage, ClusterUpdatePhase, ClusterUpdateStart};
use api::ids::HostId;
use api::tasks::{TaskKind, TaskPhase};
use hostd_state::Command;
use hostd_state::jobs::cluster_update::{UpdateChange, UpdateReport};

use crate::common::three::*;
use crate::common::*;

fn command(change: UpdateChange) -> Command {
    Command::ClusterUpdate { change }
}

fn start(sha256: &str, reboot: bool) -> Command {
    let request = ClusterUpdateStart {
        sha256: sha256.into(),
        reboot,
        ..Default::default()
    };
    command(UpdateChange::Start { request })
}

fn fetched(host: HostId, error: Option<FaultCode>) -> Command {
    command(UpdateChange::Fetched {
        host,
        sha256: "ab".into(),
        reboot_reason: None,
        fault: error.map(fault),
    })
}

/// `gamma` has yet to fetch the image. The order is `beta`, `gamma`, `alpha`.
fn uploaded() -> World {
    let mut world = world();
    world.ok(raise());
    let image = ClusterUpdateImage {
        version: "9".into(),
        sha256: "ab".into(),
    };
    world.ok(command(UpdateChange::Uploaded {
        host: HOST,
        image,
        reboot_reason: None,
    }));
    world.ok(fetched(BETA, None));
    world
}

fn started(reboot: bool) -> World {
    let mut world = uploaded();
    world.ok(fetched(GAMMA, None));
    world.ok(start("ab", reboot));
    world
}

fn report(world: &mut World, host: HostId, phase: HostUpdatePhase, report: UpdateReport) {
    let task = world.newest_task(TaskKind::ClusterUpdate);
    world.ok(command(UpdateChange::Report {
        task,
        host,
        phase,
        report,
    }));
}

fn complete(world: &mut World, host: HostId, phases: &[HostUpdatePhase]) {
    for phase in phases {
        let ready = UpdateReport::Ready {
            boot_id: "boot-1".into(),
            voters: 3,
        };
        report(world, host, *phase, ready);
    }
}

fn passes_trial(world: &mut World, host: HostId, phase: HostUpdatePhase) {
    let mut registration = register(host, "unchanged", 4096);
    if let Command::HostRegister { version, .. } = &mut registration {
        *version = "9".into();
    }
    world.ok(registration);
    report(world, host, phase, UpdateReport::Updated { warning: None });
}

fn cancel(world: &mut World) {
    let task = world.newest_task(TaskKind::ClusterUpdate);
    world.ok(Command::TaskCancel { task });
}

fn phases(world: &World) -> Vec<HostUpdatePhase> {
    world
        .state
        .update_view()
        .hosts
        .iter()
        .map(|it| it.phase)
        .collect()
}

fn in_maintenance(world: &World) -> Vec<HostId> {
    let hosts = world.state.hosts().filter(|it| it.maintenance.is_some());
    hosts.map(|it| it.id).collect()
}

#[test]
fn no_host_begins_until_all_have_the_image() {
    let mut world = uploaded();
    assert!(world.refused(start("cd", false)).starts_with("wrong_phase"));
    world.ok(start("ab", false));
    assert_eq!(phases(&world), [Pending; 3]);
    assert!(
        world
            .refused(command(UpdateChange::Discard))
            .starts_with("in_use")
    );
    world.ok(fetched(GAMMA, Some(FaultCode::Exhausted)));
    assert_eq!(
        world.state.update_view().error.unwrap().code,
        api::ErrorCode::Exhausted
    );
    world.ok(start("ab", false));
    assert!(world.state.update_to_fetch(GAMMA).is_some());
    world.ok(fetched(GAMMA, None));
    assert_eq!(phases(&world), [Preparing, Pending, Pending]);
}

#[test]
fn hosts_reboot_in_turn_and_keep_an_administrators_maintenance_mode() {
    let mut world = started(true);
    world.ok(Command::HostMaintenance {
        host: GAMMA,
        on: true,
    });
    complete(&mut world, GAMMA, &[Pending, Preparing]);
    complete(&mut world, BETA, &[Preparing, Preparing]);
    assert_eq!(phases(&world), [Evacuating, Pending, Pending]);
    let evacuation = world.newest_task(TaskKind::HostEvacuate);
    assert_eq!(
        world.child_tasks(world.newest_task(TaskKind::HostUpdate)),
        [evacuation]
    );
    for host in [BETA, GAMMA, HOST] {
        complete(&mut world, host, &[Preparing, Evacuating, Staging, Staged]);
        assert!(in_maintenance(&world).contains(&host));
        passes_trial(&mut world, host, Restarting);
    }
    let task = world.newest_task(TaskKind::ClusterUpdate);
    assert_eq!(world.state.task(task).unwrap().phase, TaskPhase::Succeeded);
    assert_eq!(world.child_tasks(task).len(), 3);
    assert_eq!(in_maintenance(&world), [GAMMA]);
    assert_eq!(world.state.update_image(), None);
}

#[test]
fn no_host_restarts_while_another_is_down_or_after_booting_the_staged_image() {
    let mut world = started(false);
    world.ok(Command::HostSilent { host: GAMMA });
    complete(&mut world, BETA, &[Preparing, Staging, Staged]);
    assert_eq!(phases(&world), [Staged, Pending, Pending]);
    assert_eq!(world.state.update_awaited().unwrap().1.id, GAMMA);
    assert!(in_maintenance(&world).is_empty());
    passes_trial(&mut world, BETA, Staged);
    assert_eq!(phases(&world), [Updated, Preparing, Pending]);
}

#[test]
fn quorum_depends_on_a_host_while_another_voter_is_down() {
    let mut world = uploaded();
    let voters = std::collections::BTreeSet::from([HOST, BETA, GAMMA]);
    assert!(!world.state.quorum_depends_on(BETA, &voters));
    world.ok(Command::HostSilent { host: GAMMA });
    assert!(world.state.quorum_depends_on(BETA, &voters));
    assert!(!world.state.quorum_depends_on(GAMMA, &voters));
}

#[test]
fn a_pause_takes_effect_after_the_current_host() {
    let mut world = started(false);
    complete(&mut world, BETA, &[Preparing]);
    world.ok(command(UpdateChange::Pause { paused: true }));
    complete(&mut world, BETA, &[Staging, Staged]);
    passes_trial(&mut world, BETA, Restarting);
    assert_eq!(phases(&world), [Updated, Pending, Pending]);
    world.ok(command(UpdateChange::Pause { paused: false }));
    assert_eq!(phases(&world), [Updated, Preparing, Pending]);
}

#[test]
fn a_cancellation_ends_an_evacuation_but_waits_for_a_restart() {
    let mut world = started(true);
    complete(&mut world, BETA, &[Preparing]);
    cancel(&mut world);
    assert_eq!(phases(&world), [Failed, Pending, Pending]);
    assert!(in_maintenance(&world).is_empty());

    world.ok(start("ab", true));
    complete(&mut world, BETA, &[Preparing, Evacuating, Staging, Staged]);
    cancel(&mut world);
    assert_eq!(world.state.update_view().phase, ClusterUpdatePhase::Running);
    passes_trial(&mut world, BETA, Restarting);
    assert_eq!(world.state.update_view().phase, ClusterUpdatePhase::Failed);
    assert_eq!(phases(&world), [Updated, Pending, Pending]);
}

#[test]
fn a_failed_restart_stops_the_update_and_only_a_missing_host_stays_in_maintenance() {
    for (code, remaining) in [(FaultCode::ImageUnusable, 0), (FaultCode::Timeout, 1)] {
        let mut world = started(true);
        complete(&mut world, BETA, &[Preparing, Evacuating, Staging, Staged]);
        report(
            &mut world,
            BETA,
            Restarting,
            UpdateReport::Failed { fault: fault(code) },
        );
        assert_eq!(phases(&world), [Failed, Pending, Pending]);
        assert_eq!(in_maintenance(&world).len(), remaining);
        assert_eq!(world.state.update_turn(GAMMA), None);
    }
}
