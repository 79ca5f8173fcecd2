//! Blue screens and stopped devices reach the VM's condition and its timeline.

use hostd::vms::Incidents;

use super::*;

const STOP: &str = "stop code 0x0000007B (0x1, 0x2, 0x3, 0x4)";

async fn running() -> World {
    let world = World::new();
    world.settle().await;
    world.start();
    world.settle().await;
    world
}

fn report(world: &World, crash: Option<&str>, device: Option<&str>) {
    let incidents = Incidents {
        crash: crash.map(str::to_owned),
        stopped_device: device.map(str::to_owned),
        ..Incidents::default()
    };
    world.hands.launcher.set_incidents(world.vm, incidents);
}

fn condition(world: &World) -> Option<(String, String)> {
    let read = |state: &State| state.vm(world.vm).unwrap().condition.clone();
    world
        .agreed
        .read(read)
        .map(|it| (it.code.to_string(), it.cause))
}

/// The kinds of the timeline's entries that contain `text`.
fn events(world: &World, text: &str) -> Vec<String> {
    world.agreed.read(|state| {
        let state = serde_json::to_value(state).unwrap();
        let mut found = Vec::new();
        let mut todo = vec![&state["history"]];
        while let Some(value) = todo.pop() {
            if value["message"]
                .as_str()
                .is_some_and(|it| it.contains(text))
            {
                found.push(value["kind"].as_str().unwrap().to_owned());
            }
            todo.extend(value.as_array().into_iter().flatten());
            todo.extend(value.as_object().into_iter().flat_map(|it| it.values()));
        }
        found
    })
}

#[tokio::test]
async fn a_blue_screen_is_recorded_once_and_the_guest_keeps_running_for_its_dump() {
    let world = running().await;
    report(&world, Some(STOP), None);
    world.settle().await;
    assert_eq!(world.process(), Some((1, Phase::Running)));
    let (code, cause) = condition(&world).unwrap();
    assert_eq!((&*code, cause.contains(STOP)), ("guest_crashed", true));
    assert_eq!(events(&world, STOP), ["guest_crashed"]);

    let exit = Phase::Ended(VmExit::GuestPanic);
    world.hands.launcher.becomes(world.vm, exit);
    world.settle().await;
    assert_eq!(world.phase(), VmPhase::Failed);
    let (code, cause) = condition(&world).unwrap();
    assert_eq!((&*code, cause.contains(STOP)), ("guest_panicked", true));
}

#[tokio::test]
async fn a_blue_screen_is_recorded_even_if_the_guest_has_already_rebooted() {
    let world = running().await;
    report(&world, Some(STOP), None);
    let exit = Phase::Ended(VmExit::GuestReset);
    world.hands.launcher.becomes(world.vm, exit);
    world.settle().await;
    assert_eq!(world.process(), Some((2, Phase::Running)));
    assert_eq!(condition(&world), None);
    assert_eq!(events(&world, STOP), ["guest_crashed"]);
}

#[tokio::test]
async fn a_stopped_device_is_a_condition_until_it_works_again() {
    let world = running().await;
    for _ in 0..2 {
        report(&world, None, Some("`nic0`: the queue is broken"));
        world.settle().await;
        let (code, cause) = condition(&world).unwrap();
        assert_eq!((&*code, cause.contains("`nic0`")), ("device_stopped", true));
        report(&world, None, None);
        world.settle().await;
        assert_eq!(condition(&world), None);
    }
    assert_eq!(events(&world, "`nic0`"), ["vm_problem", "vm_problem"]);
}

#[tokio::test]
async fn a_dump_that_fills_the_pool_shows_why_the_vm_is_paused() {
    let world = running().await;
    report(&world, Some(STOP), None);
    world.settle().await;
    world
        .hands
        .launcher
        .wait_for_disk(world.vm, hostd_state::VmReport::NoRoom);
    world.settle().await;
    assert_eq!(condition(&world).unwrap().0, "no_room");
}

#[tokio::test]
async fn a_running_guest_gets_new_guestinfo_and_its_erasures_and_freezes_are_recorded() {
    let world = World::new();
    let (vm, host, launcher) = (world.vm, world.host, &world.hands.launcher);
    world.settle().await;
    let profile = serde_json::json!({
        "vendor": "", "features": [], "arch_capabilities": 0, "physical_bits": 46, "tsc_khz": 1,
    });
    let set = |value: &str| {
        let update = serde_json::json!({"vm": vm, "update": {"set": {"a": value}}});
        serde_json::json!({"command": "edit", "change": {"guestinfo": update}})
    };
    let apply = |command| _ = world.agreed.apply(serde_json::from_value(command).unwrap());
    let cpu = serde_json::json!({"profile": profile, "tsc_scaling": true, "models": [], "vmware_tools": true});
    apply(serde_json::json!({"command": "host_cpu", "host": host, "cpu": cpu}));
    apply(
        serde_json::json!({"command": "vm_update", "vm": vm, "update": {"vmware_tools": true}, "macs": []}),
    );
    apply(set("first"));
    world.start();
    let seen = async || {
        world.settle().await;
        launcher.platform(vm).unwrap().tools.unwrap()
    };
    assert_eq!(seen().await.guestinfo["a"].0, "first");
    apply(set("second"));
    let tools = seen().await;
    assert_eq!(tools.guestinfo["a"].0, "second");

    let incidents = Incidents {
        erased: Some((tools.version, vec!["a".to_owned()])),
        may_be_frozen: true,
        ..Incidents::default()
    };
    launcher.set_incidents(vm, incidents);
    assert_eq!(seen().await.guestinfo["a"].0, "");
    let is_frozen = || (world.agreed).read(|state| state.vm(vm).unwrap().frozen_since.is_some());
    assert!(is_frozen());
    launcher.set_incidents(vm, Default::default());
    world.settle().await;
    assert!(!is_frozen());
}
