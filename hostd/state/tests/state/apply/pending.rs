//! Changes that are stored for a VM's next start.

use hostd_state::edits::Edit;

use super::*;

fn change(change: Value) -> Command {
    let (vm, change) = (WEB, from_value(change).unwrap());
    let change = Box::new(Edit::VmPending { vm, change });
    Command::Edit { change }
}

fn store(settings: Value) -> Command {
    change(json!({"settings": settings}))
}

fn pending(world: &World) -> Value {
    json!(world.state.vm_view(world.vm(WEB)).pending)
}

fn report(world: &mut World, report: VmReport) {
    // A new leader continues from a snapshot.
    world.state = snapshot::decode(&snapshot::encode(&world.state).unwrap()).unwrap();
    world.ok(observed(WEB, world.vm(WEB).generation, report));
}

/// Reboots the guest, which must start unchanged, and returns the VM's warning.
fn failure(world: &mut World) -> String {
    let before = (shape(world), pending(world));
    report(world, VmReport::Ended(VmExit::GuestReset));
    assert_eq!(world.vm(WEB).phase, VmPhase::Starting);
    report(world, VmReport::Running);
    assert_eq!((shape(world), pending(world)), before);
    world.state.vm_view(world.vm(WEB)).warnings.concat()
}

#[test]
fn changes_accumulate_and_can_be_discarded() {
    let mut world = running();
    world.refused(update(WEB, from_value(json!({"tpm": true})).unwrap()));
    world.ok(store(
        json!({"tpm": true, "notes": "now", "clear": ["vcpus_max"]}),
    ));
    world.ok(store(json!({"ovf_environment": "<Environment/>"})));
    assert_eq!((world.vm(WEB).tpm, &*world.vm(WEB).notes), (false, "now"));
    world.ok(store(json!({"tpm": false})));
    for invalid in [json!({"vcpus": 0, "notes": "lost"}), json!({"disks": []})] {
        world.refused(store(invalid));
    }
    assert_eq!(world.vm(WEB).notes, "now");
    assert_eq!(
        pending(&world),
        json!({"vcpus_max": null, "ovf_environment": "***"})
    );
    world.ok(change(json!("discard")));
    report(&mut world, VmReport::Ended(VmExit::GuestReset));
    assert_eq!(world.vm(WEB).vcpus_max, Some(2));
}

#[test]
fn a_power_off_or_reboot_applies_them() {
    for (reboots, exit, phase) in [
        (false, VmExit::GuestPowerOff, VmPhase::Stopped),
        (false, VmExit::GuestReset, VmPhase::Starting),
        (true, VmExit::GuestPowerOff, VmPhase::Starting),
    ] {
        let mut world = running();
        let mac = world.vm(WEB).nics[0].mac.clone();
        world.ok(store(json!({"memory": 640, "clear": ["memory_max"]})));
        world.ok(change(
            json!({"disk": {"volume": "data", "to": {"bus": "nvme"}}}),
        ));
        world.ok(change(
            json!({"nic": {"mac": mac, "to": {"model": "e1000e"}}}),
        ));
        if reboots {
            let reboot = world.reboot(WEB);
            world.ok(reboot);
        }
        report(&mut world, VmReport::Ended(exit));
        let vm = world.vm(WEB);
        let hardware = json!([vm.memory, vm.disks[1].bus, vm.nics[0].model]);
        assert_eq!(hardware, json!([640, "nvme", "e1000e"]));
        assert_eq!((vm.phase, pending(&world)), (phase, json!({})));
    }
}

#[test]
fn a_recovery_or_resume_keeps_the_present_settings() {
    let mut world = running();
    world.ok(store(json!({"tpm": true, "on_crash": "restart"})));
    for failure in [died(), VmReport::Ended(VmExit::HostDown)] {
        report(&mut world, failure);
        report(&mut world, VmReport::Running);
    }
    let suspend = world.suspend(WEB);
    world.ok(suspend);
    report(&mut world, VmReport::Ended(VmExit::Suspended));
    world.ok(store(json!({"vsock": true})));
    let start = world.start(WEB);
    world.ok(start);
    report(&mut world, VmReport::Running);
    assert_eq!((world.vm(WEB).generation, world.vm(WEB).tpm), (4, false));
    assert_eq!(pending(&world), json!({"tpm": true, "vsock": true}));
}

#[test]
fn a_vm_restarts_unchanged_if_its_host_lacks_the_memory() {
    let mut world = running();
    world.ok(store(json!({"memory": 500_000, "clear": ["memory_max"]})));
    assert!(failure(&mut world).contains("left for guests"));
    world.ok(store(json!({"memory": 640})));
    report(&mut world, VmReport::Ended(VmExit::GuestReset));
    assert_eq!(world.vm(WEB).memory.0, 640);
}

#[test]
fn an_image_is_stored_by_id_and_its_deletion_is_reported() {
    let mut world = running();
    let name = world.state.image(KERNEL).unwrap().name.clone();
    world.ok(store(
        json!({"boot": {"kernel": {"kernel": name, "cmdline": ""}}}),
    ));
    assert_eq!(pending(&world)["boot"]["kernel"]["kernel"], json!(KERNEL));
    let (image, task) = (KERNEL, world.task());
    world.ok(Command::ImageDelete { image, task });
    assert!(failure(&mut world).contains("image"));
}

#[test]
fn a_boot_order_never_passes_to_another_disk() {
    let mut world = running();
    world.ok(store(
        json!({"boot": {"firmware": {"order": [{"disk": 0}]}}}),
    ));
    let (vm, task, volume, force) = (WEB, world.task(), by_name("os"), false);
    let change = VmChange::RemoveDisk { volume, force };
    world.ok(Command::VmPlug { vm, task, change });
    finish(&mut world, task, &[]).unwrap();
    assert!(failure(&mut world).contains("disks or NICs have changed"));
}

#[test]
fn quotas_and_restrictions_cover_them() {
    let (mut world, meta) = tenant();
    let spec = from_value(json!({"name": "shop", "quota": {"vcpus": 2}})).unwrap();
    let id = meta.project.unwrap();
    let change = ProjectChange::Update { id, spec };
    world.ok(Command::Project { change });
    for (settings, expected) in [
        (json!({"backing": {"cpus": "0"}}), "pinning CPUs"),
        (json!({"resource_pool": "gold"}), "choosing a resource pool"),
        (json!({"vcpus": 3, "vcpus_max": 3}), "quota of 2 vCPUs"),
    ] {
        let refused = world.apply_with(meta.clone(), store(settings)).unwrap_err();
        assert!(refused.message.contains(expected), "{refused}");
    }
    world.apply_with(meta, store(json!({"vcpus": 2}))).unwrap();
    report(&mut world, VmReport::Ended(VmExit::GuestReset));
    assert_eq!(world.vm(WEB).vcpus, 2);
}

#[test]
fn a_pending_drive_does_not_bring_back_an_ejected_disc() {
    let mut world = running();
    let image = ImageId(Uuid::from_u128(70));
    let create = world.image_create(image, "setup", ImageKind::Iso);
    world.ok(create);
    world.ok(Command::ImageObserved {
        image,
        report: Report::Ready,
        virtual_bytes: None,
    });
    world.ok(store(json!({"cdroms": [{"image": "setup"}]})));
    report(&mut world, VmReport::Ended(VmExit::GuestReset));
    report(&mut world, VmReport::Running);
    world.ok(store(json!({"cdroms": [{"image": "setup"}, {}]})));
    let (vm, drive, spec) = (WEB, 0, from_value(json!({})).unwrap());
    world.ok(Command::VmMediumSet { vm, drive, spec });
    report(&mut world, VmReport::Ended(VmExit::GuestReset));
    let discs = Vec::from_iter(world.vm(WEB).cdroms.iter().map(|it| it.image));
    assert_eq!(discs, [None, None]);
}
