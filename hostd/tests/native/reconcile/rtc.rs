//! The offset to which a guest sets its clock is stored, and its next process starts with it.

use super::*;

#[tokio::test]
async fn the_clock_that_a_guest_sets_survives_a_reset() {
    let world = World::new();
    let (vm, launcher) = (world.vm, &world.hands.launcher);
    let update = serde_json::json!({"machine": "q35-lqx-2", "rtc_offset_seconds": 3600});
    let (update, macs) = (serde_json::from_value(update).unwrap(), vec![]);
    world.agreed.apply(Command::VmUpdate { vm, update, macs });
    world.settle().await;
    world.start();
    world.settle().await;
    let platform = launcher.platform(vm).unwrap();
    assert_eq!(platform.machine, vmm::config::MachineType::Q35Lqx2);
    assert_eq!(platform.rtc_offset_seconds, 3600);

    for (set, stored) in [(3602, 3600), (7200, 7200)] {
        launcher.set_rtc(vm, set);
        world.settle().await;
        let offset = |state: &State| state.vm(vm).unwrap().rtc_offset_seconds;
        assert_eq!(world.agreed.read(offset), stored);
    }
    // No round sees this value while the process runs.
    launcher.set_rtc(vm, -500);
    launcher.becomes(vm, hostd_vms::Phase::Ended(api::vms::VmExit::GuestReset));
    world.settle().await;
    assert_eq!(launcher.launches(), 2);
    assert_eq!(launcher.platform(vm).unwrap().rtc_offset_seconds, -500);
}
