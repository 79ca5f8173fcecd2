//! VMs leave a host in maintenance by themselves, or stay and say why; none of them is lost or stopped.

use api::FaultCode;
use api::ids::{HostId, PoolId, VmId, VolumeId};
use api::names::Ref;
use api::pools::{PoolCreate, PoolKind};
use api::units::Millis;
use api::vms::{VmCreate, VmExit, VmPhase};
use expect_test::expect;
use hostd_state::{Command, Fault, Report, VmReport};
use uuid::Uuid;

use crate::common::*;

const BETA: HostId = HostId(Uuid::from_u128(21));
const GAMMA: HostId = HostId(Uuid::from_u128(22));
const NAS: PoolId = PoolId(Uuid::from_u128(23));

fn maintenance(host: HostId, on: bool) -> Command {
    Command::HostMaintenance { host, on }
}

/// Three hosts that have a pool.
fn three_hosts() -> World {
    let mut world = World::furnished();
    world.joined(BETA, "beta");
    world.joined(GAMMA, "gamma");
    let task = world.task();
    let kind = PoolKind::Nfs {
        server: "nas".into(),
        export: "/vms".into(),
    };
    let name = name("nas");
    let spec = PoolCreate { name, kind };
    let pool = NAS;
    world.ok(Command::PoolCreate { pool, task, spec });
    for host in [HOST, BETA, GAMMA] {
        let report = Report::Ready;
        world.ok(Command::PoolObserved { pool, host, report });
    }
    world
}

/// A VM that runs on a host; its disk is in the pool.
fn runs(world: &mut World, host: HostId, vm: VmId, text: &str, memory: u64) {
    let volume = VolumeId(vm.0);
    let mut create_disk = world.volume_create(volume, text, 64);
    if let Command::VolumeCreate { spec, .. } = &mut create_disk {
        spec.pool = Some(by_name("nas"));
    }
    world.ok(create_disk);
    let report = Report::Ready;
    world.ok(Command::VolumeObserved { volume, report });
    let spec = VmCreate {
        disks: vec![disk(text)],
        ..vm_spec(text, memory)
    };
    starts(world, host, vm, spec);
}

fn starts(world: &mut World, host: HostId, vm: VmId, spec: VmCreate) {
    let host = Some(Ref::Id(host.0));
    world.ok(create(vm, VmCreate { host, ..spec }));
    fetched(world);
    let start = world.start(vm);
    world.ok(start);
    world.ok(observed(vm, 1, VmReport::Running));
}

/// All hosts have fetched the images that they are to have.
fn fetched(world: &mut World) {
    for host in [BETA, GAMMA] {
        for image in [KERNEL, INITRD] {
            let report = Report::Ready;
            world.ok(Command::ImageCopied {
                image,
                host,
                report,
            });
        }
    }
}

fn saved(generation: u64, vm: VmId) -> Command {
    observed(vm, generation, VmReport::Ended(VmExit::Suspended))
}

/// Where a VM is, in which phase, and as which generation.
fn place(world: &World, vm: VmId) -> (HostId, VmPhase, u64) {
    let vm = world.vm(vm);
    (vm.host, vm.phase, vm.generation)
}

/// What a host says of the VMs that have not left it: name, code and cause.
fn staying(world: &World, host: HostId) -> Vec<String> {
    let view = world.state.host_view(world.state.host(host).unwrap());
    let staying = view.maintenance.unwrap().staying.into_iter();
    let told = staying.map(|vm| (vm.name, vm.condition));
    told.map(|(name, why)| format!("{name}: {}: {}", why.code, why.cause))
        .collect()
}

#[test]
fn vms_leave_one_after_the_other_and_go_on_from_where_they_were() {
    let mut world = three_hosts();
    runs(&mut world, HOST, WEB, "web", 256);
    runs(&mut world, HOST, DB, "db", 256);
    // What was fetched ahead has to be fetched again.
    for host in [BETA, GAMMA] {
        for image in [KERNEL, INITRD] {
            let report = Report::Failed(fault(FaultCode::ImageNotCopied));
            world.ok(Command::ImageCopied {
                image,
                host,
                report,
            });
        }
    }
    world.ok(maintenance(HOST, true));
    // Its guest does not stand while its images are copied.
    assert_eq!(place(&world, WEB), (HOST, VmPhase::Running, 1));
    fetched(&mut world);
    assert_eq!(place(&world, WEB), (HOST, VmPhase::Suspending, 1));
    assert_eq!(place(&world, DB), (HOST, VmPhase::Running, 1));

    world.ok(saved(1, WEB));
    let (host, phase, generation) = place(&world, WEB);
    assert_ne!(host, HOST);
    assert_eq!((phase, generation), (VmPhase::Starting, 2));
    assert_eq!(world.vm(WEB).on_disk, Some(1));
    assert_eq!(place(&world, DB), (HOST, VmPhase::Running, 1));
    assert_eq!(
        staying(&world, HOST),
        [
            "web: leaving_host: the VM is paused while it is evacuated from a host in maintenance mode",
            "db: waits_to_leave: the VM is waiting for other evacuations, or for its images to be copied",
        ]
    );
    world.ok(observed(WEB, 2, VmReport::Running));
    fetched(&mut world);
    assert_eq!(place(&world, DB), (HOST, VmPhase::Suspending, 1));
    world.ok(saved(1, DB));
    world.ok(observed(DB, 2, VmReport::Running));
    assert_eq!(staying(&world, HOST), [""; 0]);

    let places = [WEB, DB].map(|vm| place(&world, vm));
    world.ok(maintenance(HOST, false));
    assert_eq!([WEB, DB].map(|vm| place(&world, vm)), places);
}

#[test]
fn a_vm_that_can_not_be_saved_runs_on_and_leaves_when_it_is_rebooted() {
    let mut world = three_hosts();
    runs(&mut world, HOST, WEB, "web", 256);
    runs(&mut world, HOST, DB, "db", 256);
    world.ok(maintenance(HOST, true));
    fetched(&mut world);
    let unsavable = VmReport::NotSuspended(Fault::new(
        FaultCode::NotSavable,
        "a TPM can not be saved",
        "n",
    ));
    world.ok(observed(WEB, 1, unsavable.clone()));
    assert_eq!(place(&world, WEB), (HOST, VmPhase::Running, 1));
    assert_eq!(place(&world, DB), (HOST, VmPhase::Suspending, 1));
    world.ok(saved(1, DB));
    world.ok(observed(DB, 2, VmReport::Running));
    let why = ["web: could_not_leave: a TPM can not be saved"];
    assert_eq!(staying(&world, HOST), why);
    assert_eq!(place(&world, WEB), (HOST, VmPhase::Running, 1));

    // Who asks again has it tried again.
    world.ok(maintenance(HOST, true));
    fetched(&mut world);
    assert_eq!(place(&world, WEB), (HOST, VmPhase::Suspending, 1));
    world.ok(observed(WEB, 1, unsavable));
    let reboot = world.reboot(WEB);
    world.ok(reboot);
    world.ok(observed(WEB, 1, VmReport::Ended(VmExit::GuestPowerOff)));
    let (host, phase, generation) = place(&world, WEB);
    assert_ne!(host, HOST);
    assert_eq!((phase, generation), (VmPhase::Starting, 2));
    assert_eq!(staying(&world, HOST), [""; 0]);
}

#[test]
fn what_is_bound_to_its_host_stays_and_is_named() {
    let mut world = three_hosts();
    world.volume(ROOT, "root");
    let host = world.state.volume(ROOT).unwrap().host;
    let with_disk = VmCreate {
        disks: vec![disk("root")],
        ..vm_spec("web", 64)
    };
    starts(&mut world, host, WEB, with_disk);
    starts(&mut world, host, DB, vm_spec("db", 64));
    let before = [WEB, DB].map(|vm| place(&world, vm));
    world.ok(maintenance(host, true));
    fetched(&mut world);
    assert_eq!([WEB, DB].map(|vm| place(&world, vm)), before);
    let told = staying(&world, host).join("\n");
    expect![[r#"
        web: bound_to_host: VM `web` is bound to host `alpha`, which has volume `root`
        db: bound_to_host: the VM has no volume, so its state cannot be saved to a shared pool"#]]
    .assert_eq(&told);
}

#[test]
fn who_does_not_go_on_elsewhere_turns_back_and_keeps_its_state() {
    let mut world = three_hosts();
    runs(&mut world, HOST, WEB, "web", 256);
    world.ok(maintenance(HOST, true));
    fetched(&mut world);
    world.ok(saved(1, WEB));
    let failed = || VmReport::LaunchFailed(fault(FaultCode::NotResumed));
    world.ok(observed(WEB, 2, failed()));
    assert_eq!(place(&world, WEB), (HOST, VmPhase::Starting, 3));
    assert_eq!(world.vm(WEB).on_disk, Some(1));
    world.ok(observed(WEB, 3, VmReport::Running));
    let told = staying(&world, HOST).join("\n");
    expect!["web: could_not_leave: host `beta` could not resume the VM: it did not work"]
        .assert_eq(&told);
    assert_eq!(place(&world, WEB), (HOST, VmPhase::Running, 3));

    // Where it does not go on either, somebody has to look at it; its state stays.
    world.ok(maintenance(HOST, true));
    world.ok(saved(3, WEB));
    world.ok(observed(WEB, 4, failed()));
    world.ok(observed(WEB, 5, failed()));
    assert_eq!(place(&world, WEB), (HOST, VmPhase::Suspended, 5));
    assert_eq!(world.vm(WEB).on_disk, Some(3));
}

#[test]
fn a_vm_waits_for_room_and_goes_on_at_home_if_that_is_gone_again() {
    let mut world = three_hosts();
    let other = |n: u128| VmId(Uuid::from_u128(70 + n));
    runs(&mut world, HOST, WEB, "web", 1000);
    runs(&mut world, BETA, other(0), "b", 1000);
    runs(&mut world, GAMMA, other(1), "c", 1000);
    world.ok(maintenance(HOST, true));
    fetched(&mut world);
    assert_eq!(place(&world, WEB), (HOST, VmPhase::Running, 1));
    let told = staying(&world, HOST).join("\n");
    expect!["web: waits_to_leave: no suitable host: `alpha`: host `alpha` is in maintenance mode; `beta`: host `beta` has 520 MiB left for guests, but 1016 MiB is required (1000 MiB plus 16 MiB of overhead); `gamma`: host `gamma` has 520 MiB left for guests, but 1016 MiB is required (1000 MiB plus 16 MiB of overhead)"].assert_eq(&told);

    let kill = world.kill(other(0));
    world.ok(kill);
    world.ok(observed(other(0), 1, VmReport::Ended(VmExit::Stopped)));
    fetched(&mut world);
    assert_eq!(place(&world, WEB), (HOST, VmPhase::Suspending, 1));
    let start = world.start(other(0));
    world.ok(start);
    world.ok(saved(1, WEB));
    assert_eq!(place(&world, WEB), (HOST, VmPhase::Starting, 2));
    assert_eq!(world.vm(WEB).on_disk, Some(1));
    world.ok(observed(WEB, 2, VmReport::Running));
    assert_eq!(place(&world, WEB), (HOST, VmPhase::Running, 2));
}

#[test]
fn who_was_saved_when_the_maintenance_ended_goes_on_where_it_was() {
    let mut world = three_hosts();
    runs(&mut world, HOST, WEB, "web", 256);
    world.ok(maintenance(HOST, true));
    fetched(&mut world);
    world.ok(maintenance(HOST, false));
    world.ok(saved(1, WEB));
    assert_eq!(place(&world, WEB), (HOST, VmPhase::Starting, 2));
    assert_eq!(world.vm(WEB).on_disk, Some(1));
}

#[test]
fn all_hosts_in_a_row_leave_every_vm_running() {
    let mut world = three_hosts();
    let vms: Vec<VmId> = (0..6).map(|n| VmId(Uuid::from_u128(70 + n))).collect();
    for (at, vm) in vms.iter().enumerate() {
        let host = [HOST, BETA, GAMMA][at % 3];
        runs(&mut world, host, *vm, &format!("vm-{at}"), 400);
    }
    world.ok(maintenance(HOST, true));
    world.ok(maintenance(BETA, true));
    assert!(world.apply(maintenance(GAMMA, true)).is_err());
    // Whoever is suspended is saved, and whoever starts comes up.
    for _ in 0..30 {
        fetched(&mut world);
        for vm in &vms {
            let (_, phase, generation) = place(&world, *vm);
            match phase {
                VmPhase::Suspending => drop(world.ok(saved(generation, *vm))),
                VmPhase::Starting => {
                    world.ok(observed(*vm, generation, VmReport::Running));
                }
                _ => {}
            }
        }
    }
    let on_gamma = vms.iter().filter(|vm| world.vm(**vm).host == GAMMA);
    assert_eq!(on_gamma.count(), 3, "more do not fit");
    for vm in vms {
        assert_eq!(world.vm(vm).phase, VmPhase::Running);
    }
}

#[test]
fn a_vm_whose_new_host_is_lost_goes_on_from_its_state_on_another() {
    let mut world = three_hosts();
    runs(&mut world, HOST, WEB, "web", 256);
    world.ok(maintenance(HOST, true));
    fetched(&mut world);
    world.ok(saved(1, WEB));
    let (host, ..) = place(&world, WEB);
    world.ok(Command::HostLost { host, term: 0 });
    let (next, phase, generation) = place(&world, WEB);
    assert!(next != host && next != HOST);
    assert_eq!((phase, generation), (VmPhase::Starting, 3));
    assert_eq!(world.vm(WEB).on_disk, Some(1));

    // One that is lost while it is saved starts as after a power cut.
    let mut world = three_hosts();
    runs(&mut world, HOST, WEB, "web", 256);
    world.ok(maintenance(HOST, true));
    fetched(&mut world);
    world.ok(Command::HostLost {
        host: HOST,
        term: 0,
    });
    assert_eq!(world.vm(WEB).on_disk, None);
    assert_eq!(world.vm(WEB).phase, VmPhase::Starting);
    assert_ne!(world.vm(WEB).host, HOST);
}

#[test]
fn a_kill_ends_a_vm_that_leaves_and_the_next_one_follows() {
    let mut world = three_hosts();
    runs(&mut world, HOST, WEB, "web", 256);
    runs(&mut world, HOST, DB, "db", 256);
    world.ok(maintenance(HOST, true));
    fetched(&mut world);
    let kill = world.kill(WEB);
    world.ok(kill);
    assert_eq!(place(&world, DB), (HOST, VmPhase::Suspending, 1));
    world.ok(observed(WEB, 1, VmReport::Ended(VmExit::Stopped)));
    assert_eq!(place(&world, WEB), (HOST, VmPhase::Stopped, 1));
}

#[test]
fn a_host_that_restarts_in_maintenance_starts_only_what_was_up() {
    let mut world = three_hosts();
    let booted = |boot_id: &str| Command::HostBooted {
        host: HOST,
        boot_id: boot_id.into(),
    };
    let with_host = |text: &str| VmCreate {
        autostart: true,
        ..vm_spec(text, 64)
    };
    starts(&mut world, HOST, WEB, vm_spec("web", 64));
    starts(&mut world, HOST, DB, with_host("db"));
    let stop = world.stop(DB);
    world.ok(stop);
    world.ok(observed(DB, 1, VmReport::Ended(VmExit::GuestPowerOff)));
    world.ok(maintenance(HOST, true));
    world.ok(booted("boot-2"));
    assert_eq!(place(&world, WEB), (HOST, VmPhase::Starting, 2));
    assert_eq!(place(&world, DB), (HOST, VmPhase::Stopped, 1));
    world.ok(maintenance(HOST, false));
    assert_eq!(place(&world, DB), (HOST, VmPhase::Starting, 2));
}

#[test]
fn a_vm_says_that_it_leaves() {
    let mut world = three_hosts();
    runs(&mut world, HOST, WEB, "web", 256);
    world.ok(maintenance(HOST, true));
    fetched(&mut world);
    let told = world.state.vm_view(world.vm(WEB)).condition.unwrap();
    assert_eq!(told.code, FaultCode::LeavingHost);
    assert!(told.since > Millis(1_000_000));
}
