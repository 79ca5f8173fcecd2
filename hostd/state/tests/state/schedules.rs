//! Snapshot and power schedules, and the expiry of snapshots.

use api::access::SubjectKind;
use api::ids::*;
use api::schedules::Schedule;
use api::units::Millis;
use api::users::{Role, Secret, TokenKind, UserUpdate};
use api::vms::{VmCreate, VmExit, VmPhase};
use api::{ErrorCode, FaultCode};
use hostd_state::apply::snapshot;
use hostd_state::jobs::schedules::ScheduleChange;
use hostd_state::records::access::{GrantRecord, GrantScope};
use hostd_state::records::backups::ZoneRules;
use hostd_state::records::vms::snapshots::SnapshotAct::{Revert, Take};
use hostd_state::transitions::access::AccessChange;
use hostd_state::{Command, Meta, Report, VmReport};
use serde_json::{Value, from_value, json};
use uuid::Uuid;

use crate::common::*;

const FIRST: ScheduleId = ScheduleId(Uuid::from_u128(200));
const SECOND: ScheduleId = ScheduleId(Uuid::from_u128(201));
const BOB: UserId = UserId(Uuid::from_u128(202));
const MINUTE: u64 = 60_000;
const HOUR: u64 = 60 * MINUTE;
const DAY: u64 = 24 * HOUR;
/// Midnight UTC on 28 March and 31 October 2027. Berlin changes its clocks an hour later.
const SPRING: u64 = 1_806_192_000_000;
const AUTUMN: u64 = 1_824_940_800_000;
const NOON: u64 = SPRING - 10 * DAY + 12 * HOUR;

/// `web` has a disk and is running.
fn world_at(time: u64) -> World {
    let mut world = World::furnished();
    world.at = Millis(time);
    world.ok(raise());
    world.volume(ROOT, "root");
    let disks = vec![disk("root")];
    world.ok(create(
        WEB,
        VmCreate {
            disks,
            ..vm_spec("web", 256)
        },
    ));
    let start = world.start(WEB);
    world.ok(start);
    world.ok(observed(WEB, 1, VmReport::Running));
    world
}

/// By default, the schedule acts on all VMs at 20:00.
fn save(id: ScheduleId, is_new: bool, action: &str, settings: Value) -> Command {
    let mut spec = json!({
        "name": "plan", "action": action, "selection": {"all": true},
        "timing": {"daily": {"hour": 20, "minute": 0}},
    });
    for (field, value) in settings.as_object().unwrap() {
        spec[field] = value.clone();
    }
    let zone = spec["time_zone"].as_str().map(|name| ZoneRules {
        name: name.to_owned(),
        initial: 60,
        changes: vec![(Millis(SPRING + HOUR), 120), (Millis(AUTUMN + HOUR), 60)],
    });
    let (spec, project) = (from_value(spec).unwrap(), None);
    Command::from(ScheduleChange::Save {
        id,
        is_new,
        spec: Box::new(spec),
        zone,
        project,
    })
}

fn keeping(count: u16) -> Value {
    json!({"retention": {"keep_last": count}})
}

fn view(world: &World) -> Schedule {
    (world.state).schedule_view(world.state.schedule(FIRST).unwrap(), world.at)
}

fn cause(world: &World) -> String {
    view(world).condition.unwrap().cause
}

fn report(world: &mut World, report: Report) {
    let task = world.vm(WEB).snapshots.work.as_ref().unwrap().task;
    world.ok(Command::VmSnapshotObserved {
        vm: WEB,
        task,
        report,
        held: false,
    });
}

/// Does what the coordinator and the VM's host would do now.
fn settle(world: &mut World) {
    for _ in 0..50 {
        let now = world.at;
        let active = world
            .state
            .schedules()
            .filter(|_| world.state.runs_schedules().is_ok());
        let due = active.filter_map(|it| Some((it.id, it.due(now)?))).next();
        if world.vm(WEB).snapshots.work.is_some() {
            report(world, Report::Ready);
        } else if world.state.has_schedule_work(now) {
            world.ok(ScheduleChange::Advance.into());
        } else if let Some((id, date)) = due {
            world.ok(ScheduleChange::Due {
                id,
                date,
                zone: None,
            }
            .into());
        } else {
            return;
        }
    }
    panic!("the schedules never come to rest");
}

fn live(world: &mut World, ms: u64) {
    for _ in 0..ms / MINUTE {
        world.pass(1);
        settle(world);
    }
}

fn jump(world: &mut World, to: u64) {
    world.at = Millis(to);
    settle(world);
    world.ok(Command::HostHeard { host: HOST });
    settle(world);
}

fn run(world: &mut World, id: ScheduleId) {
    world.ok(ScheduleChange::Run { id }.into());
    settle(world);
}

fn take(world: &mut World, text: &str, seconds: u64) {
    let spec = from_value(json!({"name": text, "expire_seconds": seconds})).unwrap();
    let task = world.task();
    world.ok(ScheduleChange::Take {
        vm: WEB,
        task,
        spec,
    }
    .into());
    settle(world);
}

fn expire(world: &mut World, text: &str, seconds: u32) {
    let name = name(text);
    world.ok(ScheduleChange::Expire {
        vm: WEB,
        name,
        seconds,
    }
    .into());
}

fn names(world: &World) -> Vec<String> {
    Vec::from_iter((world.vm(WEB).snapshots.view().iter()).map(|it| it.name.to_string()))
}

fn is_running(world: &World) -> bool {
    world.vm(WEB).phase == VmPhase::Running
}

fn as_user(
    world: &mut World,
    user: UserId,
    token: Option<TokenId>,
    command: Command,
) -> Option<ErrorCode> {
    let meta = Meta {
        by: Some(user),
        token,
        ..Meta::host(world.at)
    };
    world.apply_with(meta, command).err().map(|it| it.code)
}

fn set_role(world: &mut World, role: Role) {
    let update = UserUpdate {
        role: Some(role),
        ..UserUpdate::default()
    };
    world.ok(Command::UserUpdate { user: BOB, update });
}

#[test]
fn a_vm_is_stopped_and_started_at_the_set_times_and_a_run_applies_once() {
    let mut world = world_at(NOON);
    world.ok(save(FIRST, true, "stop", json!({})));
    let morning = json!({"name": "morning", "timing": {"daily": {"hour": 7, "minute": 0}}});
    world.ok(save(SECOND, true, "start", morning));
    let date = view(&world).next_run_at.unwrap();
    let due = Command::from(ScheduleChange::Due {
        id: FIRST,
        date,
        zone: None,
    });
    live(&mut world, 8 * HOUR - MINUTE);
    assert!(world.refused(due.clone()).contains("is not due") && is_running(&world));
    live(&mut world, MINUTE);
    let task = world.state.task(world.vm(WEB).tasks[0]).unwrap();
    assert_eq!(task.user.as_deref(), Some("schedule plan"));
    // A new leader proposes the same run.
    assert!(world.refused(due).contains("is not due"));
    world.ok(observed(WEB, 1, VmReport::Ended(VmExit::GuestPowerOff)));
    live(&mut world, 11 * HOUR);
    assert_eq!(world.vm(WEB).phase, VmPhase::Starting);
    let bytes = snapshot::encode(&world.state).unwrap();
    assert_eq!(snapshot::decode(&bytes).unwrap(), world.state);
}

#[test]
fn no_jump_and_no_outage_powers_off_a_vm_and_the_schedule_resumes_later() {
    let evening = NOON + 8 * HOUR;
    // The last two land shortly before a later run.
    let ahead = [
        evening,
        evening + MINUTE,
        evening + HOUR,
        evening - HOUR,
        evening + 900 * DAY,
    ];
    let others = [
        NOON - 3 * HOUR,
        evening - 30 * DAY - 600_000,
        evening + DAY - 600_000,
    ];
    for action in ["stop", "reboot"] {
        for to in ahead.into_iter().chain(others) {
            let mut world = world_at(NOON);
            world.ok(save(FIRST, true, action, json!({})));
            jump(&mut world, to);
            // Saving the schedule under another name does not vouch for the clock.
            world.ok(save(FIRST, false, action, json!({"name": "renamed"})));
            live(&mut world, 11 * HOUR + 30 * MINUTE);
            assert!(is_running(&world), "{to}");
            assert!(
                cause(&world).starts_with("the last run was skipped"),
                "{to}"
            );
            live(&mut world, DAY + HOUR);
            assert_eq!(world.vm(WEB).phase, VmPhase::Stopping, "{to}");
        }
    }
}

#[test]
fn a_shutdown_does_not_wait_long_for_an_unreachable_host() {
    let mut world = world_at(NOON);
    world.ok(save(FIRST, true, "stop", json!({})));
    world.ok(Command::HostSilent { host: HOST });
    run(&mut world, FIRST);
    assert_eq!(view(&world).waiting_vms, [WEB]);
    jump(&mut world, NOON + 6 * MINUTE);
    assert!(is_running(&world) && view(&world).waiting_vms.is_empty());
    assert!(cause(&world).contains("skipped VM `web`"));
}

#[test]
fn daylight_saving_neither_drops_nor_repeats_a_run() {
    let night =
        json!({"time_zone": "Europe/Berlin", "timing": {"daily": {"hour": 2, "minute": 30}}});
    // 02:30 is skipped in spring, and happens twice in autumn.
    for (day, run_at) in [(SPRING, 90 * MINUTE), (AUTUMN, 30 * MINUTE)] {
        let mut world = world_at(day - 2 * HOUR);
        world.ok(save(FIRST, true, "stop", night.clone()));
        live(&mut world, 6 * HOUR);
        let schedule = view(&world);
        assert_eq!(
            schedule.last_run_at.unwrap().0 / MINUTE * MINUTE,
            day + run_at
        );
        assert!(schedule.next_run_at.unwrap().0 > day + 23 * HOUR && !is_running(&world));
    }
}

#[test]
fn a_snapshot_expires_by_elapsed_time_and_others_stay() {
    let mut world = world_at(NOON);
    world.ok(patch(WEB, json!({"deletion_protection": true})));
    world.done(Take, "manual");
    for text in ["brief", "kept", "extended"] {
        take(&mut world, text, 3600);
    }
    expire(&mut world, "kept", 0);
    expire(&mut world, "extended", 7200);
    for to in [NOON + 3650 * DAY, NOON - 100 * DAY] {
        jump(&mut world, to);
    }
    live(&mut world, 55 * MINUTE);
    assert_eq!(names(&world), ["manual", "brief", "kept", "extended"]);
    live(&mut world, 6 * MINUTE);
    assert_eq!(names(&world), ["manual", "kept", "extended"]);
    live(&mut world, HOUR);
    assert_eq!(names(&world), ["manual", "kept"]);
    assert!(
        !world.state.is_due(Millis(world.at.0 + DAY)),
        "the ticks end"
    );
}

#[test]
fn a_lifetime_is_not_shortened_by_the_time_before_it_began() {
    let mut world = world_at(NOON);
    world.at.0 += DAY;
    take(&mut world, "brief", 100);
    live(&mut world, MINUTE);
    assert_eq!(names(&world), ["brief"]);
}

#[test]
fn the_expiry_of_a_fork_keeps_its_branches_and_a_failed_deletion_is_repeated_later() {
    let mut world = world_at(NOON);
    let kill = world.kill(WEB);
    world.ok(kill);
    world.ok(observed(WEB, 1, VmReport::Ended(VmExit::GuestPowerOff)));
    take(&mut world, "fork", 60);
    world.done(Take, "side");
    world.done(Revert, "fork");
    take(&mut world, "tip", 600);
    live(&mut world, 3 * MINUTE);
    assert_eq!(names(&world), ["side", "tip"]);
    world.pass(10);
    world.ok(ScheduleChange::Advance.into());
    report(&mut world, Report::Failed(fault(FaultCode::parse("io"))));
    assert!(!world.state.has_schedule_work(world.at));
    live(&mut world, 59 * MINUTE);
    assert_eq!(names(&world), ["side", "tip"]);
    live(&mut world, 2 * MINUTE);
    assert_eq!(names(&world), ["side"]);
}

#[test]
fn nothing_expires_or_runs_until_a_restore_is_confirmed() {
    let mut world = world_at(NOON);
    take(&mut world, "brief", 60);
    world.ok(save(FIRST, true, "stop", json!({})));
    world.state.found(HOST, &Meta::host(world.at)).unwrap();
    live(&mut world, 9 * HOUR);
    let review = world.state.restore_report();
    assert_eq!(review.schedules, [name("plan")]);
    assert_eq!(review.expiring_snapshots, ["web/brief"]);
    for change in [ScheduleChange::Advance, ScheduleChange::Run { id: FIRST }] {
        assert!(world.refused(change.into()).contains("not confirmed"));
    }
    world.ok(Command::RestoreConfirm);
    settle(&mut world);
    assert!(names(&world).is_empty() && is_running(&world));
    assert!(cause(&world).contains("its time was missed"));
}

#[test]
fn retention_deletes_only_the_snapshots_of_its_own_schedule() {
    let mut world = world_at(NOON);
    world.done(Take, "plan-20200101-000000");
    world.ok(save(FIRST, true, "snapshot", keeping(2)));
    live(&mut world, DAY);
    expire(&mut world, "plan-20270318-200000", 0);
    live(&mut world, 2 * DAY);
    let renamed = json!({"name": "new", "retention": {"keep_last": 2}});
    world.ok(save(FIRST, false, "snapshot", renamed));
    live(&mut world, DAY);
    let kept = [
        "plan-20200101-000000",
        "plan-20270318-200000",
        "plan-20270320-200000",
        "new-20270321-200000",
    ];
    assert_eq!(names(&world), kept);

    world.ok(ScheduleChange::Delete { id: FIRST }.into());
    let recreated = json!({"name": "new", "retention": {"keep_last": 1}});
    world.ok(save(SECOND, true, "snapshot", recreated));
    live(&mut world, 2 * DAY);
    assert_eq!(
        names(&world),
        [&kept[..], &["new-20270323-200000"]].concat()
    );
}

#[test]
fn a_failed_snapshot_is_reported_and_a_wrong_date_never_displaces_the_newest() {
    let mut world = world_at(NOON);
    world.ok(save(FIRST, true, "snapshot", keeping(1)));
    run(&mut world, FIRST);
    let first = names(&world);
    world.ok(ScheduleChange::Run { id: FIRST }.into());
    report(&mut world, Report::Failed(fault(FaultCode::parse("io"))));
    settle(&mut world);
    assert!(names(&world) == first && cause(&world).contains("it did not work"));
    jump(&mut world, NOON - 10 * DAY);
    assert_eq!(names(&world), ["plan-20270308-120000"]);
}

#[test]
fn schedules_leave_room_in_the_chain() {
    let mut world = world_at(NOON);
    assert!(
        world
            .refused(save(FIRST, true, "snapshot", json!({})))
            .contains("needs a retention")
    );
    assert!(
        world
            .refused(save(FIRST, true, "snapshot", keeping(11)))
            .contains("no room")
    );
    let most = json!({"retention": {"keep_daily": 7, "keep_weekly": 4}});
    world.ok(save(FIRST, true, "snapshot", most));
    let other = json!({"name": "other", "retention": {"keep_last": 1}});
    assert!(
        world
            .refused(save(SECOND, true, "snapshot", other))
            .contains("schedules of VM `web`")
    );

    world.ok(save(FIRST, false, "snapshot", keeping(10)));
    world.done(Take, "one");
    world.done(Take, "two");
    (0..15).for_each(|_| run(&mut world, FIRST));
    assert_eq!((names(&world).len(), view(&world).condition), (12, None));
    world.done(Take, "three");
    run(&mut world, FIRST);
    assert!(cause(&world).contains("no room"));
    world.done(Take, "last");
}

#[test]
fn a_schedule_stops_while_its_owner_lacks_the_right() {
    let mut world = world_at(NOON);
    world.ok(viewer(BOB, "bob"));
    let create = save(FIRST, true, "snapshot", keeping(2));
    assert_eq!(
        as_user(&mut world, BOB, None, create.clone()),
        Some(ErrorCode::Forbidden)
    );
    set_role(&mut world, Role::Operator);
    assert_eq!(as_user(&mut world, BOB, None, create), None);
    live(&mut world, 2 * DAY);
    let before = names(&world);
    set_role(&mut world, Role::Viewer);
    // An administrator's change does not lend the schedule any rights.
    let fewer = save(FIRST, false, "snapshot", keeping(1));
    assert_eq!(as_user(&mut world, ANNA, None, fewer), None);
    live(&mut world, DAY);
    assert_eq!((names(&world), before.len()), (before, 2));
    assert_eq!(
        cause(&world),
        "it has stopped, because its owner lacks `vm_snapshot`"
    );

    world.ok(Command::UserDelete { user: BOB });
    let taken = json!({"take_over": true, "retention": {"keep_last": 1}});
    assert_eq!(
        as_user(
            &mut world,
            ANNA,
            None,
            save(FIRST, false, "snapshot", taken)
        ),
        None
    );
    live(&mut world, DAY);
    assert_eq!(names(&world), ["plan-20270321-200000"]);
}

#[test]
fn a_schedule_has_no_more_rights_than_the_token_that_saved_it() {
    let mut world = world_at(NOON);
    let [strong, weak] = [(203, Role::Operator), (204, Role::Viewer)].map(|(id, role)| {
        let token = TokenId(Uuid::from_u128(id));
        world.ok(Command::TokenCreate {
            token,
            kind: TokenKind::Api,
            name: name("ci"),
            user: ANNA,
            role,
            hash: Secret(id.to_string()),
            expires_at: Millis(NOON + 30 * DAY),
        });
        token
    });
    assert_eq!(
        as_user(
            &mut world,
            ANNA,
            Some(strong),
            save(FIRST, true, "stop", json!({}))
        ),
        None
    );
    let run = ScheduleChange::Run { id: FIRST }.into();
    assert_eq!(
        as_user(&mut world, ANNA, Some(weak), run),
        Some(ErrorCode::Forbidden)
    );
    world.ok(Command::TokenRevoke { token: strong });
    live(&mut world, DAY);
    assert!(is_running(&world) && cause(&world).contains("lacks `vm_power`"));
}

#[test]
fn a_member_sees_only_own_schedules_and_selects_only_own_vms() {
    let mut world = world_at(NOON);
    world.ok(vm_create(DB, "db", 64));
    world.ok(viewer(BOB, "bob"));
    set_role(&mut world, Role::None);
    let grant = GrantRecord {
        id: GrantId(Uuid::from_u128(205)),
        subject_kind: SubjectKind::User,
        subject: BOB.0,
        role: world.state.role_ref(&by_name("operator")).unwrap().id,
        scope: GrantScope::Vm(DB),
    };
    world.ok(Command::Access {
        change: AccessChange::Grant { grant },
    });
    assert_eq!(
        as_user(
            &mut world,
            ANNA,
            None,
            save(SECOND, true, "start", json!({}))
        ),
        None
    );
    let foreign = save(FIRST, true, "stop", json!({"selection": {"vms": [WEB]}}));
    for command in [foreign, ScheduleChange::Delete { id: SECOND }.into()] {
        assert_eq!(
            as_user(&mut world, BOB, None, command),
            Some(ErrorCode::NotFound)
        );
    }
    assert_eq!(
        as_user(&mut world, BOB, None, save(FIRST, true, "stop", json!({}))),
        None
    );
    let schedule = view(&world);
    assert_eq!(
        (schedule.selected_vms, schedule.spec.selection.all),
        (vec![DB], false)
    );
    run(&mut world, FIRST);
    assert!(is_running(&world));
}
