//! Checks the table of conflicts, and generates its page in the manual.

use expect_test::expect_file;
use hostd_state::apply::level::LEVEL;
use hostd_state::rules::conflicts::{Activity, Operation, Verdict};

use crate::common::*;

const PAGE: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/../../docs/operating/conflicts.md"
);

fn label(activity: Activity) -> &'static str {
    match activity {
        Activity::Stopped => "stopped",
        Activity::Failed => "failed",
        Activity::Starting => "starting",
        Activity::Running => "running",
        Activity::Paused => "paused",
        Activity::Stopping => "stopping",
        Activity::Suspending => "suspending",
        Activity::Suspended => "suspended",
        Activity::Deleting => "being deleted",
        Activity::Trashed => "in the trash",
        Activity::ShuttingDown => "stopping, except for a reboot",
        Activity::PoweringOff => "powering off",
        Activity::Reconfiguration => "reconfiguration",
        Activity::HotPlug => "hot-plug",
        Activity::HostMove => "move to another host",
        Activity::Migration => "live migration",
        Activity::DiskMove => "move of any disk",
        Activity::SnapshotTask => "snapshot task",
        Activity::HardwareRevert => "revert that changes hardware",
        Activity::HasSnapshots => "has snapshots",
        Activity::Capture => "copy to a template",
        Activity::Cloning => "clone of the current disks",
        Activity::Backup => "running backup",
        Activity::BackupJob => "queued or running backup",
        Activity::Restore => "restore",
        Activity::IncompleteDisk => "any disk incomplete",
        Activity::HandingOver => "being failed over",
        Activity::FailedOver => "failed over",
        Activity::BecomingStandby => "becoming a standby",
        Activity::Standby => "standby",
        Activity::Creation => "volume creation",
        Activity::Failure => "volume failed",
        Activity::Deletion => "volume deletion",
        Activity::Resize => "volume resize",
        Activity::Task => "any volume task",
        Activity::CloneSource => "volume being cloned",
        Activity::Move => "volume move",
        Activity::MoveCleanup => "volume move cleanup",
        Activity::RestoreTarget => "volume restore",
        Activity::Incomplete => "volume incomplete",
        Activity::Unchecked => "volume unchecked",
    }
}

#[test]
fn generated_page_shows_the_table() {
    let mut table =
        "| Operation | State or activity | Outcome | Why |\n|---|---|---|---|\n".to_owned();
    for (operation, title) in Operation::ALL {
        let cells: Vec<_> = operation.cells(LEVEL).collect();
        let mut title = format!("**{title}** ");
        for group in cells.chunk_by(|a, b| (a.1.verdict, a.1.reason) == (b.1.verdict, b.1.reason)) {
            let labels: Vec<_> = group.iter().map(|it| label(it.0)).collect();
            let (labels, rule) = (labels.join(", "), group[0].1);
            table += &format!(
                "| {title}| {labels} | {:?} | {} |\n",
                rule.verdict, rule.reason
            );
            title.clear();
        }
    }
    let page = std::fs::read_to_string(PAGE).unwrap();
    let (introduction, _) = page.split_once("| Operation |").unwrap();
    expect_file![PAGE].assert_eq(&format!("{introduction}{table}"));
}

#[test]
fn a_cell_changes_with_the_cluster_level() {
    let verdicts = |level| {
        let cells = Operation::CloneCurrent.cells(level);
        let running = cells.filter(|it| it.0 == Activity::Running);
        running.map(|it| it.1.verdict).collect::<Vec<_>>()
    };
    assert_eq!(verdicts(3), [Verdict::Refused]);
    assert_eq!(verdicts(4), [Verdict::Proceeds]);
}

#[test]
fn a_backup_of_a_starting_vm_is_accepted_and_waits() {
    let mut world = World::with_web();
    world
        .state
        .ready_for(Operation::BackUp, world.vm(WEB))
        .unwrap();
    let start = world.start(WEB);
    world.ok(start);
    let (state, vm) = (&world.state, world.vm(WEB));
    state.permits(Operation::BackUp, vm).unwrap();
    let cause = state.ready_for(Operation::BackUp, vm).unwrap_err();
    assert_eq!(cause.message, "VM `web` is starting");
}

#[test]
fn a_starting_vm_can_only_be_stopped_or_change_its_medium() {
    use Operation::{ChangeMedium, Kill, Plug, Reboot, Stop, Update};

    let mut world = World::with_web();
    let allowed = |world: &World| {
        [Stop, Kill, Reboot, ChangeMedium, Update, Plug]
            .map(|it| world.state.permits(it, world.vm(WEB)).is_ok())
    };
    assert_eq!(allowed(&world), [false, false, false, true, true, true]);
    let start = world.start(WEB);
    world.ok(start);
    assert_eq!(allowed(&world), [true, true, false, true, false, false]);
}
