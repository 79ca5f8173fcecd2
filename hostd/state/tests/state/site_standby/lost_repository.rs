//! The loss of the host that stores a site's points.

use api::FaultCode;

use super::*;

#[test]
fn the_repository_of_a_lost_host_is_replaced_even_after_a_failure() {
    let mut world = with_standby(&[64]);
    receive(&mut world, 2, &[64]);
    settle(&mut world);
    let first = replica(&world).receiving.points[0].backup;
    world
        .state
        .found(three::BETA, &Meta::host(world.at))
        .unwrap();
    change(&mut world, SiteChange::Tick);
    let site = world.state.site(SITE).unwrap().clone();
    assert_eq!(site.storage, SiteStorage::Host(three::BETA));
    assert!(world.state.backup(first).unwrap().is_missing());
    assert_eq!(world.state.site_status(SITE).vms[0].point, None);

    let task = start(&mut world).task;
    let (code, cause, next) = (FaultCode::Internal, "the disk is full", "retry");
    report(
        &mut world,
        task,
        JobReport::Failed(hostd_state::Fault::new(code, cause, next)),
    );
    world.at.0 += MINUTE_MS;
    settle(&mut world);
    assert!(
        world
            .state
            .backup_target(site.inbound)
            .unwrap()
            .repository
            .is_some()
    );
}

#[test]
fn a_standby_fails_over_to_its_point_after_the_repository_is_lost() {
    let (mut world, host) = (World::furnished(), three::BETA);
    world.joined(host, "beta");
    world.ok(register(host, "beta", 8192));
    world.ok(Command::NetworkObserved {
        network: LAN,
        host: Some(host),
        report: Report::Ready,
    });
    let mut world = paired(world);
    receive(&mut world, 1, &[64]);
    settle(&mut world);
    complete_copies(&mut world);
    world.ok(Command::HostSilent { host: HOST });
    world.ok(Command::HostRemove {
        host: HOST,
        force: true,
    });
    settle(&mut world);
    assert_eq!(world.state.site_status(SITE).vms[0].point, None);
    fail_over(&mut world);
    assert_eq!(world.vm(replica(&world).vm).phase, VmPhase::Starting);
}
