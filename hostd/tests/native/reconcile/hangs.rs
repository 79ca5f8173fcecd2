//! Guests that hang.

use api::failover::OnHang;

use super::*;

impl World {
    fn condition(&self) -> Option<String> {
        let condition = |state: &State| state.vm(self.vm)?.condition.clone();
        Some(self.agreed.read(condition)?.code.to_string())
    }
}

#[tokio::test]
async fn a_guest_that_hangs_is_told_of_and_restarted_if_it_shall() {
    let world = World::new();
    world.settle().await;
    world.start();
    world.settle().await;
    let hangs = |hangs| world.hands.launcher.hangs(world.vm, hangs);
    hangs(true);
    world.settle().await;
    assert_eq!(world.condition().as_deref(), Some("guest_hangs"));
    assert_eq!(world.process(), Some((1, Phase::Running)));
    hangs(false);
    world.settle().await;
    assert_eq!(world.condition(), None);

    world.agreed.apply(Command::VmUpdate {
        vm: world.vm,
        update: VmUpdate {
            on_hang: Some(OnHang::Restart),
            ..VmUpdate::default()
        },
        macs: vec![],
    });
    world.settle().await;
    assert_eq!(world.process(), Some((1, Phase::Running)));
    hangs(true);
    world.settle().await;
    assert_eq!(world.process(), Some((2, Phase::Running)));
    assert_eq!(world.condition(), None);
    let exit = |state: &State| state.vm(world.vm).unwrap().last_exit.clone();
    assert_eq!(world.agreed.read(exit), Some(VmExit::GuestHang));
}
