//! Link and power cuts in each phase. A transfer is cut after a number of bytes. Local phases
//! cannot be paused, so their cut falls within or shortly after them.

use super::*;

#[derive(Debug, Clone, Copy, PartialEq)]
enum Outage {
    Link,
    MainPower,
    DrPower,
}

macro_rules! test_each_outage {
    ($($scenario:ident),*) => {$(
        mod $scenario {
            #[test]
            fn link_cuts() {
                super::$scenario(super::Outage::Link);
            }

            #[test]
            fn power_cuts_at_main() {
                super::$scenario(super::Outage::MainPower);
            }

            #[test]
            fn power_cuts_at_dr() {
                super::$scenario(super::Outage::DrPower);
            }
        }
    )*};
}

test_each_outage!(
    replication_survives,
    planned_failover_survives,
    recovery_survives
);

impl Outage {
    /// Cuts the links, and reboots the affected site. The links stay cut.
    #[track_caller]
    fn begin(self, main: &mut Site, dr: &mut Site, phase: &str) {
        println!("outage {self:?} during {phase}");
        main.link.cut();
        dr.link.cut();
        let site = match self {
            Self::Link => return main.wait_for_contact(false),
            Self::MainPower => main,
            Self::DrPower => dr,
        };
        site.cut_power(0);
        site.power_on();
    }
}

/// Restores the links, and waits until each site has read the other's status.
#[track_caller]
fn reconnect(main: &Site, dr: &Site) {
    for site in [main, dr] {
        site.wait_for_contact(false);
    }
    restore_links(main, dr);
    for site in [main, dr] {
        site.wait_for_contact(true);
    }
}

fn restore_links(main: &Site, dr: &Site) {
    main.link.restore();
    dr.link.restore();
}

fn replication_survives(outage: Outage) {
    let Sites { main, dr } = &mut Sites::start(1, 1);
    let first = main.create_vm("web", "", "");
    pair(main, dr, "");
    dr.link.cut_after(10 * MIB);
    main.ok("site protect dr --vm web --no-wait");
    wait("a partial transfer", || dr.link.is_cut());
    outage.begin(main, dr, "the first copy");
    dr.prints(1, "recovery failover main --yes", "web");
    reconnect(main, dr);
    main.ok("site sync dr");

    main.guest("web").change(0);
    dr.link.cut_after(MIB);
    main.ok("site sync dr --no-wait");
    wait("a partial transfer", || dr.link.is_cut());
    // The guest overwrites data that is being sent.
    let second = main.guest("web").change(0);
    outage.begin(main, dr, "an incremental copy");
    dr.assert_recovers(&first);
    reconnect(main, dr);
    main.ok("site sync dr");

    // `dr` receives the data, but cannot read the status that offers it.
    let third = main.guest("web").change(2);
    let previous = dr.replica("web").unwrap().point_at;
    main.link.cut();
    let before = dr.link.bytes();
    main.ok("site sync dr --no-wait");
    wait("a complete transfer", || {
        dr.link.bytes() > before + 2 * MIB && main.replica("web").unwrap().task.is_none()
    });
    outage.begin(main, dr, "the offer of a point");
    assert_eq!(main.replica("web").unwrap().point_at, previous);
    dr.assert_recovers(&second);
    restore_links(main, dr);

    wait("the new point", || {
        dr.replica("web").unwrap().point_at > previous
    });
    outage.begin(main, dr, "the update of the standby");
    dr.recovery("failover main --unplanned --yes");
    dr.guest("web").assert_holds(&third);
}

fn planned_failover_survives(outage: Outage) {
    let Sites { main, dr } = &mut Sites::protecting_web();
    main.guest("web").change(0);
    dr.link.cut_after(MIB);
    dr.begin_recovery("failover main --planned --yes");
    wait("a partial transfer", || dr.link.is_cut());
    outage.begin(main, dr, "the copy before the shutdown");
    main.ignore_shutdowns(true);
    restore_links(main, dr);

    let last = main.guest_in("web", VmPhase::Stopping).change(2);
    outage.begin(main, dr, "the shutdown");
    if outage != Outage::MainPower {
        main.ok("vm power-off web");
    }
    main.spawn("vm start web").exits(1);
    dr.link.cut_after(MIB);
    restore_links(main, dr);

    wait("a partial transfer", || dr.link.is_cut());
    outage.begin(main, dr, "the last copy");
    assert_eq!(dr.replica("web").unwrap().role, ReplicaRole::Standby);
    restore_links(main, dr);

    dr.wait_for_role("web", ReplicaRole::Recovered);
    outage.begin(main, dr, "the start");
    main.spawn("vm start web").exits(1);
    dr.guest("web").assert_holds(&last);
    assert_eq!(dr.wait_for_failover().error, None);
    restore_links(main, dr);
    main.wait_for_role("web", ReplicaRole::FailedOver);
    assert_eq!(main.launches(), u64::from(outage != Outage::MainPower));
}

/// A test, an unplanned failover and a failback.
fn recovery_survives(outage: Outage) {
    let Sites { main, dr } = &mut Sites::protecting_web();
    let (before, replicated) = (dr.inventory(), main.guest("web").contents());
    let unreplicated = main.guest("web").change(0);
    dr.begin_recovery("test main --keep");
    dr.guest("web-test").change(4);
    outage.begin(main, dr, "a test");
    dr.clean_up_test();
    assert_eq!(dr.inventory(), before);

    dr.begin_recovery("failover main --unplanned --yes");
    outage.begin(main, dr, "a failover");
    dr.guest("web").assert_holds(&replicated);
    assert_eq!(dr.wait_for_failover().error, None);
    let at_dr = dr.guest("web").change(2);
    reconnect(main, dr);

    main.wait_for_role("web", ReplicaRole::FailedOver);
    dr.ok("site reprotect main");
    main.link.cut_after(MIB);
    main.begin_recovery("failback dr --yes");
    wait_for("the backup to begin", || {
        main.replica("web")
            .filter(|it| it.task.is_some() || it.saved_backup.is_some())
    });
    outage.begin(main, dr, "the backup of the unreplicated writes");
    restore_links(main, dr);

    wait("a partial transfer", || main.link.is_cut());
    outage.begin(main, dr, "the copy back");
    restore_links(main, dr);
    assert_eq!(main.wait_for_failover().error, None);
    assert_ne!(dr.vm("web").unwrap().phase, VmPhase::Running);
    main.guest("web").assert_holds(&at_dr);
    main.assert_saved(&unreplicated);
}
