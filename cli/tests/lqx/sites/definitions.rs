//! What a plan and a restore report, and what returns from a site that lacks a VM's objects.

use super::*;

#[test]
fn substitutions_are_listed_and_do_not_return_with_a_failback() {
    let Sites { main, dr } = &Sites::start(1, 1);
    for site in [main, dr] {
        site.ok("volume create data --size 1M");
        site.ok("security-group create locked");
    }
    main.ok("network create lan --subnet 10.77.0.0/24");
    main.ok("resource-pool create gold");
    main.ok("vm create web --memory 64M --disk data --network lan --resource-pool gold");
    main.ok("vm create gone --memory 64M");
    dr.ok("vm create web --memory 64M");
    pair(main, dr, "");
    main.ok("site protect dr --vm web --vm gone");
    dr.wait_for_standby("web-standby");
    dr.prints(0, "vm list", "standby for site main");
    dr.wait_for_alert("recovery_plan_problem");
    main.wait_for_alert("replication_failed");

    main.ok("vm delete gone");
    wait("the deletion", || {
        dr.replica("gone").unwrap().peer_role.is_none()
    });
    dr.ok("network create rescue --subnet 10.88.0.0/24");
    let text = dr.ok("recovery set main --map-network lan=rescue --map-network lna=rescue");
    for expected in [
        "`lna` is mapped",
        "`gold` is omitted",
        "`web` is taken",
        "has deleted it",
    ] {
        assert!(text.contains(expected), "{text}");
    }

    let before = main.vm("web").unwrap();
    assert_eq!(dr.recovery("failover main --planned --yes").vms.len(), 1);
    dr.ok("site reprotect main");
    dr.ok("vm nic security web-standby --group locked");
    dr.ok("network set rescue --name renamed");
    main.recovery("failback dr --yes");
    main.ok("site reprotect dr");
    dr.ok("site reprotect main web-standby");
    let after = main.vm("web").unwrap();
    assert_eq!(
        (&after.disks, after.resource_pool),
        (&before.disks, before.resource_pool)
    );
    assert_eq!(after.nics[0].network, before.nics[0].network);
    assert_eq!(after.nics[0].security.groups.len(), 1);
    assert_eq!(main.names("volume list"), ["data"]);
    assert_eq!(dr.wait_for_standby("web-standby").saved_backup, None);
    assert_eq!(main.replica("web").unwrap().saved_backup, None);

    let point = dr.points("web-standby")[0].id;
    let restore = format!("backup restore {point} --name copy --map lan=renamed");
    dr.ok("security-group set locked --name other");
    dr.prints(1, &restore, "--map-group");
    let restore = format!("{restore} --map-group locked=other");
    dr.prints(
        0,
        &format!("{restore} --dry-run"),
        "the resource pool is omitted",
    );
    dr.ok(&restore);
    assert_eq!(
        dr.json("vm show copy")["nics"][0]["security"]["groups"][0],
        dr.json("security-group show other")["id"]
    );
}
