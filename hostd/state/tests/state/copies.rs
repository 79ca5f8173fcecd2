//! Images on hosts that they were not uploaded to.

use api::FaultCode;
use api::failover::OnHostLoss;
use api::ids::HostId;
use api::images::ImagePhase;
use api::tasks::TaskPhase;
use api::units::Percent;
use expect_test::expect;
use hostd_state::records::images::ImageCopy;
use hostd_state::{Command, Report};
use uuid::Uuid;

use crate::common::*;

const BETA: HostId = HostId(Uuid::from_u128(77));
const GAMMA: HostId = HostId(Uuid::from_u128(78));

/// Two hosts; the images are on the first, `web` is to boot from them on the second.
fn apart() -> World {
    let mut world = World::furnished();
    world.joined(BETA, "beta");
    let lan = Command::NetworkObserved {
        network: LAN,
        host: Some(BETA),
        report: Report::Ready,
    };
    world.ok(lan);
    let mut spec = vm_spec("web", 64);
    spec.host = Some(by_name("beta"));
    world.ok(create(WEB, spec));
    world
}

fn copied(report: Report) -> Vec<Command> {
    let copied = |image| Command::ImageCopied {
        image,
        host: BETA,
        report: report.clone(),
    };
    [KERNEL, INITRD].map(copied).into()
}

#[test]
fn a_start_shows_the_progress_of_the_image_copy_and_waits_for_it() {
    let mut world = apart();
    world.ok(raise());
    let start = world.start(WEB);
    let task = world.ok(start).outcome.task.unwrap();
    let reports = [
        Report::Progress(Percent(40)),
        Report::Failed(fault(FaultCode::ImageNotCopied)),
    ];
    for command in reports.into_iter().flat_map(copied) {
        world.ok(command);
    }
    let waiting = world.state.task(task).unwrap();
    assert_eq!(
        (&waiting.phase, waiting.progress),
        (&TaskPhase::Running, Percent(40))
    );
    expect![
        "image `kernel` is being copied to the VM's host; the last attempt failed: it did not work"
    ]
    .assert_eq(&world.state.image_wait(world.vm(WEB)).unwrap().cause);
    for ready in copied(Report::Ready) {
        world.ok(ready);
    }
    assert!(!world.state.awaits_image(world.vm(WEB)));
    world.ok(observed(WEB, 1, hostd_state::VmReport::Running));
    assert_eq!(world.state.task(task).unwrap().phase, TaskPhase::Succeeded);
}

#[test]
fn a_start_fails_if_its_host_cannot_store_the_image() {
    let mut world = apart();
    world.ok(raise());
    let start = world.start(WEB);
    let task = world.ok(start).outcome.task.unwrap();
    for full in copied(Report::Failed(fault(FaultCode::NoSpace))) {
        world.ok(full);
    }
    let TaskPhase::Failed { error } = &world.state.task(task).unwrap().phase else {
        panic!("the start still waits");
    };
    expect!["image `kernel` could not be copied to the VM's host: it did not work"]
        .assert_eq(&error.message);
    assert!(!world.vm(WEB).is_up());
}

#[test]
fn a_vm_waits_for_its_images_to_come_to_its_host() {
    let mut world = apart();
    let image = |world: &World| world.state.image(KERNEL).unwrap().clone();
    assert_eq!(image(&world).copies[&BETA], ImageCopy::Wanted);
    let start = world.start(WEB);
    let waits = expect![
        "not_ready: image `kernel` is still being copied to the VM's host | try again shortly"
    ];
    waits.assert_eq(&world.refused(start.clone()));
    for failed in copied(Report::Failed(fault(FaultCode::ImageNotCopied))) {
        world.ok(failed.clone());
        assert!(world.ok(failed).changes.is_empty(), "it is no news");
    }
    waits.assert_eq(&world.refused(start.clone()));
    for ready in copied(Report::Ready) {
        world.ok(ready);
    }
    assert_eq!(image(&world).phase_on(BETA), Some(ImagePhase::Ready));
    world.ok(start);
}

#[test]
fn an_image_is_deleted_when_no_host_has_it_any_more() {
    let mut world = apart();
    let delete = world.vm_delete(WEB);
    world.ok(delete);
    world.ok(Command::VmRemoved { vm: WEB });
    let task = world.task();
    world.ok(Command::ImageDelete {
        image: KERNEL,
        task,
    });
    let gone = |host| Command::ImageRemoved {
        image: KERNEL,
        host: Some(host),
    };
    for _ in 0..2 {
        world.ok(gone(HOST));
        assert_eq!(world.state.task(task).unwrap().phase, TaskPhase::Running);
    }
    world.ok(gone(BETA));
    assert!(world.state.image(KERNEL).is_none());
    assert_eq!(world.state.task(task).unwrap().phase, TaskPhase::Succeeded);
}

#[test]
fn a_copy_outlives_the_host_that_the_image_was_uploaded_to() {
    let mut world = apart();
    for ready in copied(Report::Ready) {
        world.ok(ready);
    }
    world.ok(Command::HostSilent { host: HOST });
    let remove = |force| Command::HostRemove { host: HOST, force };
    let refused = world.refused(remove(false));
    assert!(
        refused.contains("`alpha` has image `debian` |"),
        "{refused}"
    );
    world.ok(remove(true));
    let kernel = world.state.image(KERNEL).unwrap();
    assert_eq!((kernel.host, kernel.phase), (BETA, ImagePhase::Ready));
    assert!(world.state.image(DISK_IMAGE).is_none());
    let start = world.start(WEB);
    world.ok(start);
}

#[test]
fn what_was_not_copied_in_time_is_lost_and_says_so() {
    let mut world = apart();
    world.ok(Command::HostSilent { host: HOST });
    world.ok(Command::HostRemove {
        host: HOST,
        force: true,
    });
    let kernel = world.state.image(KERNEL).unwrap();
    assert_eq!(kernel.phase, ImagePhase::Failed);
    assert_eq!(
        kernel.condition.as_ref().unwrap().code,
        FaultCode::ImageLost
    );
}

#[test]
fn among_equal_hosts_one_that_has_the_images_is_taken() {
    let mut world = World::furnished();
    world.joined(BETA, "beta");
    for (vm, text, expected) in [(WEB, "web", HOST), (DB, "db", BETA)] {
        world.ok(Command::VmCreate {
            vm,
            host: BETA,
            spec: vm_spec(text, 64),
            macs: vec![],
        });
        assert_eq!(world.vm(vm).host, expected, "{text}");
    }
}

/// Who has, or is to have, a copy of the kernel beside the first host.
fn others(world: &World) -> Vec<HostId> {
    let kernel = world.state.image(KERNEL).unwrap();
    kernel.copies.keys().copied().collect()
}

#[test]
fn what_a_vm_would_be_started_elsewhere_with_is_on_one_host_more() {
    let mut world = World::with_web();
    world.joined(BETA, "beta");
    assert_eq!(others(&world), [], "nobody could start it elsewhere");
    world.joined(GAMMA, "gamma");
    let [next] = others(&world)[..] else {
        panic!("{:?}", others(&world))
    };
    assert!(
        world
            .state
            .image(INITRD)
            .unwrap()
            .copies
            .contains_key(&next)
    );
    assert!(world.state.image(DISK_IMAGE).unwrap().copies.is_empty());
    let come_and_go = |world: &mut World| {
        for host in [next, HOST, BETA, GAMMA] {
            world.ok(Command::HostSilent { host });
            world.ok(Command::HostHeard { host });
        }
        assert_eq!(others(world), [next], "that causes no copies");
        // Longer than it counts how often a host was lost.
        world.at.0 += 2 * 3600 * 1000;
    };
    come_and_go(&mut world);
    for image in [KERNEL, INITRD] {
        world.ok(Command::ImageCopied {
            image,
            host: next,
            report: Report::Ready,
        });
    }
    come_and_go(&mut world);

    // Its host dies for good.
    world.ok(Command::HostSilent { host: HOST });
    world.ok(Command::HostRemove {
        host: HOST,
        force: true,
    });
    let kernel = world.state.image(KERNEL).unwrap();
    assert_eq!((kernel.host, kernel.phase), (next, ImagePhase::Ready));
    let start = world.start(WEB);
    world.ok(start);
}

#[test]
fn a_host_whose_disk_cannot_take_a_copy_leaves_it_to_the_next_one() {
    let mut world = World::with_web();
    world.joined(BETA, "beta");
    world.joined(GAMMA, "gamma");
    let first = others(&world);
    let failed = |host, code| Command::ImageCopied {
        image: KERNEL,
        host,
        report: Report::Failed(fault(FaultCode::parse(code))),
    };
    world.ok(failed(first[0], "image_not_copied"));
    assert_eq!(others(&world), first, "it is the network, and tried again");
    world.ok(failed(first[0], "no_space"));
    assert_eq!(others(&world), [BETA, GAMMA]);
}

#[test]
fn an_image_is_copied_ahead_only_for_vms_that_would_be_started_elsewhere() {
    let mut world = World::furnished();
    world.joined(BETA, "beta");
    world.joined(GAMMA, "gamma");
    let mut spec = vm_spec("web", 64);
    spec.host = Some(by_name("alpha"));
    spec.on_host_loss = OnHostLoss::Stay;
    world.ok(create(WEB, spec));
    assert_eq!(others(&world), []);
    world.ok(update(
        WEB,
        api::vms::VmUpdate {
            on_host_loss: Some(OnHostLoss::Restart),
            ..Default::default()
        },
    ));
    assert_eq!(others(&world).len(), 1);
}
