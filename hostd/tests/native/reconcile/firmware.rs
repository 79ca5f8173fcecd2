//! VMs that have variables and a TPM of their own.

use api::FaultCode;

use super::*;

#[tokio::test]
async fn a_vm_with_firmware_needs_no_image_and_what_is_its_own_goes_with_it() {
    let world = World::new();
    let (vm, task) = (world.vm, TaskId::mint);
    let update = VmUpdate {
        boot: Some(BootSpec::Firmware {
            order: vec![],
            secure_boot: false,
        }),
        tpm: Some(true),
        ..VmUpdate::default()
    };
    world.agreed.apply(Command::VmUpdate {
        vm,
        update,
        macs: vec![],
    });
    let image = world.kernel;
    world.agreed.apply(Command::ImageDelete {
        image,
        task: task(),
    });
    world.settle().await;
    assert_eq!(world.files("firmware"), [""; 0]);
    world.start();
    world.settle().await;
    assert_eq!(world.process(), Some((1, Phase::Running)));
    assert!(world.hands.launcher.has_tpm(vm));
    world
        .hands
        .launcher
        .lose_tpm(vm, "the TPM process has exited");
    world.settle().await;
    let condition = |state: &State| state.vm(vm).unwrap().condition.clone();
    let condition = world.agreed.read(condition).unwrap();
    assert_eq!(condition.code, FaultCode::TpmFailed);
    assert!(condition.cause.ends_with("the TPM process has exited"));
    let exit = Phase::Ended(VmExit::GuestPowerOff);
    world.hands.launcher.becomes(vm, exit);
    world.settle().await;
    assert_eq!(world.phase(), VmPhase::Stopped);
    let kept = [format!("{vm}.tpm"), format!("{vm}.vars")];
    assert_eq!(world.files("firmware"), kept, "while it is off");
    world.agreed.apply(Command::VmDelete { vm, task: task() });
    world.settle().await;
    assert_eq!(world.files("firmware"), [""; 0]);
}
