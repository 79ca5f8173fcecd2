//! Changes that are stored for a VM's next start.

use api::ids::UserId;
use api::users::Role;
use hostd_state::transitions::edits::Edit;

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
    for invalid in [
        json!({"vcpus": 0, "notes": "lost"}),
        json!({"disks": []}),
        json!({"slot_numbers": {"nic.x": 3}}),
    ] {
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

fn detach(world: &mut World, volume: &str) {
    let (vm, task, volume, force) = (WEB, world.task(), by_name(volume), false);
    let change = VmChange::RemoveDisk { volume, force };
    world.ok(Command::VmPlug { vm, task, change });
    finish(world, task, &[]).unwrap();
}

fn reboot(world: &mut World) {
    report(world, VmReport::Ended(VmExit::GuestReset));
    report(world, VmReport::Running);
}

/// One line for each pending change, as the API describes it.
fn described(world: &World) -> String {
    let line = |it: api::vms::VmPendingChange| {
        let user = it
            .user
            .map(|user| format!(" by {user}"))
            .unwrap_or_default();
        format!("{}: {} -> {}{user}\n", it.label, it.old, it.new)
    };
    let changes = world.state.vm_view(world.vm(WEB)).pending_changes;
    changes.into_iter().map(line).collect()
}

#[test]
fn a_boot_order_follows_its_disks() {
    let mut world = running();
    let order = json!([{"disk": 1}, {"disk": 0}, {"nic": 0}]);
    world.ok(store(json!({"boot": {"firmware": {"order": order}}})));
    detach(&mut world, "os");
    assert!(
        !described(&world).contains("disk os"),
        "{}",
        described(&world)
    );
    reboot(&mut world);
    let order = json!([{"disk": 0}, {"nic": 0}]);
    assert_eq!(
        json!(world.vm(WEB).boot),
        json!({"firmware": {"order": order}})
    );
    assert_eq!(pending(&world), json!({}));
}

#[test]
fn only_the_requested_part_of_a_setting_is_stored() {
    let mut world = running();
    let mut boot = json!(world.vm(WEB).boot);
    boot["firmware"]["secure_boot"] = json!(true);
    world.ok(store(json!({"boot": boot})));
    assert_eq!(pending(&world), json!({"boot": boot}));
    detach(&mut world, "os");
    assert_eq!(described(&world), "Boot: secure boot: no -> yes\n");
    reboot(&mut world);
    let expected = json!({"firmware": {"order": [{"nic": 0}], "secure_boot": true}});
    assert_eq!(json!(world.vm(WEB).boot), expected);
}

#[test]
fn changes_are_described_with_their_old_and_new_values() {
    let mut world = running();
    let mac = world.vm(WEB).nics[0].mac.clone();
    world.ok(store(json!({
        "memory": 1536, "clear": ["memory_max"], "ovf_environment": "hunter2", "cdroms": [{}],
        "boot": {"firmware": {"order": [{"disk": 1}]}}, "slot_numbers": {"nic0": 192},
    })));
    world.ok(change(
        json!({"disk": {"volume": "data", "to": {"bus": "nvme"}}}),
    ));
    world.ok(change(
        json!({"nic": {"mac": mac, "to": {"model": "vmxnet3", "queues": 2}}}),
    ));
    expect![[r#"
        Boot: order: disk os, nic MAC -> disk data
        CD-ROM drives: none -> no image
        Memory: 256 MiB -> 1.5 GiB
        Memory hot-add limit: 512 MiB -> default
        OVF environment: none -> ***
        Slot numbers: nic MAC: default -> 192
        Disk data: Bus: virtio -> nvme
        NIC MAC: Model: virtio -> vmxnet3
        NIC MAC: Queues: default -> 2
    "#]]
    .assert_eq(&described(&world).replace(&mac, "MAC"));
    assert!(!format!("{:?}", world.vm(WEB)).contains("hunter2"));
}

#[test]
fn storing_a_devices_present_type_discards_its_change() {
    let mut world = running();
    let mac = world.vm(WEB).nics[0].mac.clone();
    for (bus, model, count) in [("nvme", "e1000e", 2), ("virtio", "virtio", 0)] {
        world.ok(change(
            json!({"disk": {"volume": "data", "to": {"bus": bus}}}),
        ));
        world.ok(change(json!({"nic": {"mac": mac, "to": {"model": model}}})));
        assert_eq!(pending(&world).as_object().unwrap().len(), count);
    }
}

#[test]
fn a_later_request_supersedes_a_pending_value() {
    let mut world = running();
    world.ok(store(
        json!({"vsock": true, "tpm": true, "vcpus": 2, "memory": 512}),
    ));
    world.ok(change(
        json!({"disk": {"volume": "data", "to": {"bus": "nvme"}}}),
    ));
    let spec = json!({
        "settings": {"vsock": false},
        "disks": [{"volume": "os"}, {"volume": "data", "bus": "virtio"}],
    });
    assert!(changes(&mut world, spec.clone()).starts_with("discard the pending change of `vsock`"));
    let task = apply(&mut world, spec.clone()).unwrap();
    finish(&mut world, task, &[]).unwrap();
    assert_eq!(apply(&mut world, spec), None);
    let (vm, task, change) = (WEB, world.task(), VmChange::Memory(api::units::Mib(384)));
    world.ok(Command::VmPlug { vm, task, change });
    finish(&mut world, task, &[]).unwrap();
    assert_eq!(pending(&world), json!({"tpm": true, "vcpus": 2}));
}

#[test]
fn requests_fail_alone_and_may_depend_on_later_ones() {
    let mut world = running();
    world.ok(store(json!({"vcpus": 4, "vcpus_max": 4})));
    world.ok(store(json!({"vcpus_max": 8})));
    let refusal = world.refused(store(json!({"vcpus_max": 2})));
    assert!(
        refusal.contains("an earlier pending change would fail"),
        "{refusal}"
    );
    world.ok(store(json!({"memory": 500_000, "clear": ["memory_max"]})));
    reboot(&mut world);
    assert_eq!((world.vm(WEB).vcpus, world.vm(WEB).vcpus_max), (4, Some(8)));
    assert_eq!(
        pending(&world),
        json!({"memory": 500_000, "memory_max": null})
    );
}

const ADA: UserId = UserId(Uuid::from_u128(110));
const BOB: UserId = UserId(Uuid::from_u128(111));

/// A running VM whose administrator `ada` has requested CPU pinning, and whose operator `bob` has
/// then requested a vsock device without the right to host resources.
fn two_authors() -> World {
    let (mut world, restricted) = tenant();
    let admin = Meta {
        restrictions: Restrictions::default(),
        ..restricted.clone()
    };
    for (user, text, meta, settings) in [
        (ADA, "ada", admin, json!({"backing": {"cpus": "0"}})),
        (
            BOB,
            "bob",
            restricted,
            json!({"backing": {"cpus": "0"}, "vsock": true}),
        ),
    ] {
        world.ok(with_role(viewer(user, text), Role::Admin));
        let by = Some(user);
        world
            .apply_with(Meta { by, ..meta }, store(settings))
            .unwrap();
    }
    world
}

fn with_role(mut creation: Command, new: Role) -> Command {
    if let Command::UserCreate { role, .. } = &mut creation {
        *role = new;
    }
    creation
}

#[test]
fn each_change_is_checked_against_its_own_author() {
    let mut world = two_authors();
    expect![[r#"
        Pinning and huge pages: cpus: default -> 0 by ada
        vsock: no -> yes by bob
    "#]]
    .assert_eq(&described(&world));
    reboot(&mut world);
    assert!(world.vm(WEB).vsock && world.vm(WEB).backing.cpus.is_some());

    let mut world = two_authors();
    let update = from_value(json!({"role": "viewer"})).unwrap();
    world.ok(Command::UserUpdate { user: ADA, update });
    reboot(&mut world);
    assert!(world.vm(WEB).vsock && world.vm(WEB).backing.cpus.is_none());
    let warnings = world.state.vm_view(world.vm(WEB)).warnings.concat();
    assert!(
        warnings.contains("user `ada` may no longer configure"),
        "{warnings}"
    );
}

#[test]
fn a_deleted_users_changes_are_dropped_with_a_timeline_entry() {
    let mut world = two_authors();
    world.ok(Command::UserDelete { user: ADA });
    assert_eq!(pending(&world), json!({"vsock": true}));
    let entry = world
        .state
        .timeline()
        .find(|it| it.kind == "vm_pending_discarded")
        .unwrap();
    assert_eq!(entry.subject.as_ref().unwrap().id, WEB.0);
    expect![
        "user `ada` was deleted before these changes were applied: Pinning and huge pages: cpus"
    ]
    .assert_eq(&entry.message);
}

#[test]
fn an_update_of_the_cluster_splits_the_changes_of_level_6() {
    let mut world = World::furnished();
    world.ok(Command::LevelRaise { level: 6 });
    world.volume(ROOT, "root");
    let boot = json!({"firmware": {"order": [{"disk": 0}]}});
    let spec =
        json!({"name": "web", "memory": 256, "vcpus": 1, "boot": boot, "disks": disks(&["root"])});
    world.ok(create(WEB, from_value(spec).unwrap()));
    let start = world.start(WEB);
    world.ok(start);
    report(&mut world, VmReport::Running);
    let secure = json!({"firmware": {"order": [{"disk": 0}], "secure_boot": true}});
    world.ok(store(json!({"boot": secure, "vcpus": 2})));
    let before = (pending(&world), described(&world));
    world.ok(raise());
    assert_eq!((pending(&world), described(&world)), before);
    detach(&mut world, "root");
    reboot(&mut world);
    let vm = world.vm(WEB);
    assert_eq!(
        json!([vm.boot, vm.vcpus]),
        json!([{"firmware": {"secure_boot": true}}, 2])
    );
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

#[test]
fn a_user_who_repeats_a_whole_value_becomes_its_author() {
    let mut world = two_authors();
    let meta = Meta {
        by: Some(ADA),
        ..Meta::host(world.at)
    };
    world
        .apply_with(meta, store(json!({"vsock": true})))
        .unwrap();
    assert!(
        described(&world).ends_with("no -> yes by ada\n"),
        "{}",
        described(&world)
    );
}

/// A hot-plugged vCPU and disk, with a setting, a bus and a model that need a restart.
fn now_and_later(world: &World) -> Value {
    let mac = world.vm(WEB).nics[0].mac.as_str();
    json!({
        "settings": {"vcpus": 2, "notes": "now"},
        "disks": disks(&["os", "data", "new"]),
        "next_start": {
            "settings": {"tpm": true},
            "disks": {"data": {"bus": "nvme"}},
            "nics": {mac: {"model": "e1000e"}},
        },
    })
}

fn later_hardware(world: &World) -> Value {
    let vm = world.vm(WEB);
    json!([vm.tpm, vm.disks[1].bus, vm.nics[0].model])
}

#[test]
fn one_apply_hot_plugs_and_stores_changes_for_the_next_start() {
    let mut world = running();
    let (spec, before) = (now_and_later(&world), later_hardware(&world));
    let task = apply(&mut world, spec).unwrap();
    assert_eq!(pending(&world), json!({}));
    finish(&mut world, task, &[]).unwrap();
    let vm = world.vm(WEB);
    assert_eq!((vm.vcpus, vm.disks.len(), &*vm.notes), (2, 3, "now"));
    assert_eq!(later_hardware(&world), before);
    report(&mut world, VmReport::Ended(VmExit::GuestReset));
    assert_eq!(later_hardware(&world), json!([true, "nvme", "e1000e"]));
}

#[test]
fn a_stopped_vm_gets_the_changes_for_its_next_start_at_once() {
    let mut world = world();
    let spec = now_and_later(&world);
    apply(&mut world, spec);
    assert_eq!(later_hardware(&world), json!([true, "nvme", "e1000e"]));
    assert_eq!(pending(&world), json!({}));
}

#[test]
fn neither_half_of_an_apply_is_kept_if_the_other_fails() {
    let mut world = running();
    let (spec, before) = (now_and_later(&world), shape(&world));
    for (part, value) in [
        ("/next_start/settings", json!({"vcpus": 0})),
        ("/settings", json!({"vsock": true})),
        ("/next_start/disks", json!({"logs": {"bus": "nvme"}})),
    ] {
        let mut invalid = spec.clone();
        *invalid.pointer_mut(part).unwrap() = value;
        refused(&mut world, invalid);
    }
    let mut with_restart = spec.clone();
    with_restart["allow_restart"] = true.into();
    assert!(refused(&mut world, with_restart).contains("cannot be combined"));

    let task = apply(&mut world, spec).unwrap();
    finish(&mut world, task, &[1]).unwrap_err();
    assert_eq!((shape(&world), pending(&world)), (before, json!({})));
}
