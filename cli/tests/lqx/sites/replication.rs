//! Protection of a VM that changes and moves, and the second site's kinds of storage.

use std::time::{Duration, Instant};

use super::*;
use crate::backups::{PASSPHRASE, add_target};

#[test]
fn protection_survives_growth_a_new_disk_and_snapshots() {
    let Sites { main, dr } = &Sites::protecting_web();
    let replicate = |position| {
        let contents = main.guest("web").change(position);
        main.ok("site sync dr");
        dr.wait_for_standby("web");
        contents
    };
    assert_one_change(traffic(main, dr, || replicate(0)).1);

    main.ok("volume resize web-data --size 12M");
    main.guest("web").write(1, 11 * MIB, MIB);
    dr.assert_recovers(&replicate(1));

    main.ok("volume create logs --size 8M");
    main.ok("vm disk add web logs");
    replicate(2);

    main.ok("vm snapshot create web before");
    dr.assert_recovers(&replicate(3));

    main.ok("vm stop web");
    main.ok("vm snapshot revert web before");
    main.ok("vm start web");
    let last = replicate(5);
    dr.recovery("failover main --unplanned --yes");
    dr.guest("web").assert_holds(&last);

    // The first site's VM has a snapshot.
    main.wait_for_role("web", ReplicaRole::FailedOver);
    let at_dr = dr.guest("web").change(6);
    dr.ok("site hand-back main");
    main.recovery("failback dr --reprotect --yes");
    assert!(main.replica("web").unwrap().point_at.is_some());
    assert_eq!(dr.replica("web").unwrap().role, ReplicaRole::Standby);
    main.guest("web").assert_holds(&at_dr);
}

#[test]
fn protection_survives_migration_and_the_loss_of_a_host() {
    let Sites { main, dr } = &mut Sites::start(3, 1);
    main.ok("pool create nas --nfs nas.invalid:/vms");
    main.create_vm("web", "--pool nas", "--host dev-2");
    pair(main, dr, "");
    main.ok("site protect dr --vm web");

    main.guest("web").change(0);
    main.ok("vm migrate web --to dev-3");
    let migrated = main.guest("web").change(2);
    main.ok("site sync dr");
    dr.assert_recovers(&migrated);

    // A restart on another host does not depend on the second site.
    let last = main.guest("web").change(4);
    let lost = main.guest("web").vm.host;
    dr.link.cut();
    main.cut_power(2);
    wait("a restart on another host", || {
        main.vm("web").is_some_and(|vm| vm.host != lost)
    });
    main.guest("web").assert_holds(&last);
    dr.link.restore();
    main.wait_for_contact(true);
    assert_one_change(traffic(main, dr, || main.ok("site sync dr")).1);
    dr.recovery("failover main --unplanned --yes");
    dr.guest("web").assert_holds(&last);
}

#[test]
fn a_project_is_replicated_at_a_limited_rate_to_a_backup_target_and_a_shared_pool() {
    let Sites { main, dr } = &Sites::start(1, 2);
    main.ok("project create shop");
    main.create_vm("web", "--project shop", "");
    main.ok("vm create other --memory 64M");
    add_target(dr, PASSPHRASE, 0);
    dr.ok("project create rescue");
    dr.ok("pool create archive --nfs nas.invalid:/archive");
    dr.ok("pool create nas --nfs nas.invalid:/vms");
    pair(main, dr, "--target vault");
    dr.ok("recovery set main --map-pool '*=nas' --map-project shop=rescue");

    main.prints(2, "site protect dr --in-project shop --rpo 4", "5 to");
    let began = Instant::now();
    main.ok("site protect dr --in-project shop --rpo 30 --keep 3 --bandwidth 2M");
    assert!(began.elapsed() >= Duration::from_secs(16 / 2));
    let standby = dr.wait_for_standby("web");
    assert_eq!((standby.rpo_minutes, standby.keep_points), (30, 3));
    assert_eq!(dr.names("site status"), ["web"]);
    let snapshots = format!(
        "cluster/exports/backups/vault/sites/{}/snapshots",
        standby.site
    );
    assert_eq!(std::fs::read_dir(dr.file(&snapshots)).unwrap().count(), 1);
    dr.prints(1, "backup target delete vault", "main");

    let last = main.guest("web").change(0);
    main.ok("site sync dr");
    dr.recovery("failover main --unplanned --yes");
    dr.guest("web").assert_holds(&last);
    assert_eq!(dr.names("--project rescue vm list"), ["web"]);
    let pool = dr.json("pool show nas");
    for disk in dr.guest("web").vm.disks {
        assert_eq!(
            dr.json(&format!("volume show {}", disk.volume))["pool"],
            pool["id"]
        );
    }
}

#[test]
fn a_site_receives_more_than_its_quota_because_growth_starts_prunes() {
    let Sites { main, dr } = &Sites::start(1, 1);
    main.ok("vm create web --memory 64M --disk-size 2M --start");
    pair(main, dr, "--quota 20M --lock-hours 0");
    main.ok("site protect dr --vm web --rpo 5m --keep 1");
    // The first deletion is always followed by a prune.
    for _ in 0..14 {
        main.guest("web").write(0, 0, 2 * MIB);
        main.ok("site sync dr");
        dr.wait_for_standby("web");
    }
    let last = main.guest("web").read(0, 2 * MIB);
    dr.recovery("failover main --unplanned --yes");
    assert!(dr.guest("web").read(0, 2 * MIB) == last);
}

#[test]
fn scattered_writes_cross_the_link_as_blocks() {
    const DISK_BYTES: usize = 48 * MIB;
    let Sites { main, dr } = &Sites::start(1, 1);
    main.ok("vm create web --memory 64M --disk-size 48M --start");
    let guest = main.guest("web");
    guest.write(0, 0, DISK_BYTES);
    pair(main, dr, "");
    main.ok("site protect dr --vm web");
    for offset in (0..DISK_BYTES).step_by(100 * 4096) {
        guest.write(0, offset, 4096);
    }
    let (_, bytes) = traffic(main, dr, || main.ok("site sync dr"));
    println!("{bytes} of {DISK_BYTES} bytes crossed the link");
    assert!(bytes <= DISK_BYTES / 50);
    // The failover shuts this guest down.
    let written = guest.read(0, DISK_BYTES);
    dr.recovery("failover main --unplanned --yes");
    assert!(dr.guest("web").read(0, DISK_BYTES) == written);
}

#[test]
fn the_files_of_a_recovery_point_are_read_like_those_of_a_backup() {
    let Sites { dr, .. } = &Sites::protecting_web();
    let point = dr.points("web")[0].id;
    let read = format!("backup restore-file {point} /simulated-root/etc/hosts -");
    dr.prints(0, &read, "A simulated file");
}
