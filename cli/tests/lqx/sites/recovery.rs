//! Plans, tests, unplanned failovers and the return of the first site.

use api::units::Millis;

use super::*;

#[test]
fn a_plan_maps_networks_and_addresses_and_orders_starts_without_the_first_site() {
    let Sites { main, dr } = &mut Sites::start(1, 2);
    main.ok("network create lan --subnet 10.77.0.0/24");
    let web = main.create_vm(
        "web",
        "",
        "--network lan --ip 10.77.0.9/24 --gateway 10.77.0.1",
    );
    let db = main.create_vm("db", "", "--network lan,02:00:00:00:00:07");
    main.ok("network reservation add lan 02:00:00:00:00:07 10.77.0.7");
    let lease = |site: &Site| site.json("vm nic list db")[0]["assigned_address"].clone();
    let mac = main.guest("web").vm.nics[0].mac.clone();
    pair(main, dr, "--storage-host dev-2");
    main.ok("site protect dr --vm web --vm db");
    main.cut_power(0);

    dr.prints(1, "recovery failover main --yes", "`lan`");
    dr.ok("network create rescue --subnet 10.88.0.0/24");
    dr.ok("recovery set main --map-network lan=rescue --map-address 10.77.0.0/24=10.88.0.0/24");
    dr.ok("recovery set main --group db");
    dr.begin_recovery("failover main --yes");
    dr.guest("db").assert_holds(&db);
    dr.wait_for_role("web", ReplicaRole::Recovered);
    assert_eq!(dr.vm("web").unwrap().phase, VmPhase::Stopped);
    dr.guest("db").start_agent();
    let report = dr.wait_for_failover();
    assert_eq!(report.error, None);
    assert!(report.vms[0].agent_at.unwrap() <= report.vms[1].running_at.unwrap());

    dr.guest("web").assert_holds(&web);
    let vm = dr.json("vm show web");
    assert_eq!(
        vm["nics"][0]["network"],
        dr.json("network show rescue")["id"]
    );
    assert_eq!(vm["nics"][0]["mac"], mac);
    assert_eq!(lease(dr), "10.88.0.7");
    assert_eq!(vm["cloud_init"]["interfaces"][0]["address"], "10.88.0.9/24");
    assert_eq!(vm["cloud_init"]["interfaces"][0]["gateway"], "10.88.0.1");

    // Failback restores the original settings without a reverse mapping.
    main.power_on();
    main.wait_for_role("web", ReplicaRole::FailedOver);
    dr.ok("site reprotect main");
    main.recovery("failback dr --yes");
    main.guest("web").assert_holds(&web);
    main.guest("db").assert_holds(&db);
    let vm = main.json("vm show web");
    assert_eq!(
        vm["nics"][0]["network"],
        main.json("network show lan")["id"]
    );
    assert_eq!(vm["cloud_init"]["interfaces"][0]["address"], "10.77.0.9/24");
    assert_eq!(lease(main), "10.77.0.7");
}

/// A value for `--at` that separates existing points from future ones.
pub(super) fn time_between_points() -> String {
    let second = Millis::now().0 / 1000 + 1;
    wait("that second to pass", || Millis::now().0 / 1000 > second);
    let time = time::OffsetDateTime::from_unix_timestamp(second as i64).unwrap();
    let (hour, minute, second) = time.to_hms();
    format!("{}T{hour:02}:{minute:02}:{second:02}Z", time.date())
}

#[test]
fn replication_continues_during_a_test_and_a_failover_can_use_an_earlier_point() {
    let Sites { main, dr } = &Sites::protecting_web();
    let before = dr.inventory();
    for line in [
        "vm start web",
        "vm delete web --volumes",
        "vm set web --vcpus 2",
    ] {
        dr.prints(1, line, "standby");
    }
    dr.prints(1, "recovery test main --boot-timeout 1", "agent");
    assert_eq!(dr.inventory(), before);

    dr.recovery("test main --keep --boot-timeout 0");
    dr.guest("web-test")
        .assert_holds(&main.guest("web").contents());
    let in_test = dr.guest("web-test").change(0);
    let earlier = main.guest("web").change(2);
    main.ok("site sync dr");
    let time = time_between_points();
    main.guest("web").change(4);
    main.ok("site sync dr");
    dr.wait_for_standby("web");
    dr.guest("web-test").assert_holds(&in_test);
    dr.clean_up_test();
    assert_eq!(dr.inventory(), before);

    dr.prints(
        1,
        "recovery failover main --at 2001-01-01T00:00Z --yes",
        "web",
    );
    dr.prints(2, "recovery failover main", "--yes");
    // The first site shuts its guest down after a failover, which would end the alert.
    main.ignore_shutdowns(true);
    let report = dr.recovery(&format!("failover main --at {time} --yes"));
    assert_eq!(report.vms[0].point, Some(dr.points("web")[1].id));
    dr.guest("web").assert_holds(&earlier);
    main.wait_for_alert("replication_split_brain");
}

#[test]
fn a_returning_site_holds_its_vm_and_failback_saves_its_unreplicated_writes() {
    let Sites { main, dr } = &mut Sites::protecting_web();
    let replicated = main.guest("web").contents();
    let unreplicated = main.guest("web").change(0);
    dr.link.cut_after(MIB);
    main.ok("site sync dr --no-wait");
    wait("a partial transfer", || dr.link.is_cut());
    main.cut_power(0);
    dr.wait_for_contact(false);
    assert_eq!(dr.launches(), 0, "a failover needs a command");
    dr.recovery("failover main --unplanned --yes");
    dr.guest("web").assert_holds(&replicated);
    let at_dr = dr.guest("web").change(2);

    main.power_on();
    main.wait_for_alert("replication_start_held");
    assert!(main.replica("web").unwrap().start_held);
    dr.link.restore();
    main.wait_for_role("web", ReplicaRole::FailedOver);
    main.wait_for_phase("web", VmPhase::Stopped);
    main.spawn("vm start web").exits(1);
    main.spawn("site sync dr web").exits(1);
    assert_eq!(main.launches(), 0);
    assert_eq!(dr.points("web").len(), 1);

    let (_, bytes) = traffic(main, dr, || {
        dr.ok("site reprotect main");
        main.recovery("failback dr --yes")
    });
    // The 2 MiB written at `dr`, and the 3 MiB that `main` had overwritten.
    assert!(
        (5 * MIB..7 * MIB).contains(&bytes),
        "{bytes} bytes were sent"
    );
    main.guest("web").assert_holds(&at_dr);
    main.assert_saved(&unreplicated);

    let protected_again = main.guest("web").change(4);
    dr.wait_for_role("web", ReplicaRole::FailedOver);
    dr.ok("site reprotect main");
    main.ok("site reprotect dr");
    main.ok("site sync dr");
    dr.assert_recovers(&protected_again);

    // Without the link, only an administrator can end the hold.
    dr.link.cut();
    main.cut_power(0);
    main.power_on();
    assert!(main.replica("web").unwrap().start_held);
    main.ok("site allow-start dr web --yes");
    main.guest("web").assert_holds(&protected_again);
}
