//! Guests that hang, and what their VMs' specs say of that.

use crate::common::*;
use api::failover::OnHang;
use api::vms::{VmExit, VmPhase, VmUpdate};
use hostd_state::{VmReport, Want};

fn code(world: &World) -> Option<String> {
    let condition = world.vm(WEB).condition.clone();
    condition.map(|condition| condition.code.to_string())
}

#[test]
fn a_guest_that_hangs_is_told_of_until_it_goes_on() {
    let mut world = World::with_web_running();
    world.ok(observed(WEB, 1, VmReport::GuestHangs));
    let vm = world.vm(WEB);
    assert_eq!((vm.phase, vm.is_given_up()), (VmPhase::Running, false));
    assert_eq!(code(&world).as_deref(), Some("guest_hangs"));
    world.ok(observed(WEB, 1, VmReport::GuestGoesOn));
    assert_eq!(code(&world), None);

    // Why it is silent is known.
    world.ok(observed(WEB, 1, VmReport::Panicked));
    world.ok(observed(WEB, 1, VmReport::GuestHangs));
    assert_eq!(code(&world).as_deref(), Some("guest_panicked"));

    // Whoever ends it by hand has not restarted it.
    let mut world = World::with_web_running();
    world.ok(observed(WEB, 1, VmReport::GuestHangs));
    world.ok(observed(WEB, 1, VmReport::Ended(VmExit::Stopped)));
    let vm = world.vm(WEB);
    assert_eq!(vm.phase, VmPhase::Stopped);
    assert_eq!(vm.last_exit, Some(VmExit::Stopped));
}

#[test]
fn one_that_shall_be_restarted_is_ended_first_and_not_more_often_than_others_that_crash() {
    let mut world = World::with_web_running();
    let change = VmUpdate {
        on_hang: Some(OnHang::Restart),
        ..VmUpdate::default()
    };
    // It may be said while the guest hangs already.
    world.ok(observed(WEB, 1, VmReport::GuestHangs));
    world.ok(update(WEB, change));
    for generation in 1..=6 {
        world.ok(observed(WEB, generation, VmReport::Running));
        // Of an earlier run: it says nothing of this one.
        world.ok(observed(WEB, generation - 1, VmReport::GuestHangs));
        assert_eq!(world.vm(WEB).is_given_up(), generation == 1);
        world.ok(observed(WEB, generation, VmReport::GuestHangs));
        let vm = world.vm(WEB);
        assert!(vm.is_given_up());
        assert_eq!(vm.want(), Want::Up { generation }, "its process lives");
        world.ok(observed(WEB, generation, VmReport::Ended(VmExit::Stopped)));
        let vm = world.vm(WEB);
        assert_eq!(vm.last_exit, Some(VmExit::GuestHang));
        let again = generation < 6;
        let phase = if again {
            VmPhase::Starting
        } else {
            VmPhase::Failed
        };
        assert_eq!(vm.phase, phase, "{generation}");
        assert_eq!(vm.generation, generation + u64::from(again));
    }
    assert_eq!(code(&world).as_deref(), Some("guest_hangs"));
}
