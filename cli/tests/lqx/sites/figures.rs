//! Failover time and replication traffic. Traffic is the TCP payload in both directions.

use std::time::Instant;

use super::*;

/// The size of the full disk whose traffic is measured.
const DISK_MIB: usize = 500;

/// The disks are sparse: each holds 16 MiB, spread over its whole size.
#[test]
#[ignore = "a benchmark"]
fn figures_failover_time_by_disk_size() {
    const RUNS: usize = 5;
    const SIZES_GIB: [usize; 2] = [1, 100];
    let Sites { main, dr } = &mut Sites::start(1, 1);
    main.ok("host overcommit dev-1 10000");
    dr.ok("host overcommit dev-1 10000");
    let mut vms = Vec::new();
    // The sizes alternate, so that other load affects both alike.
    for (number, gib) in SIZES_GIB.repeat(RUNS).into_iter().enumerate() {
        let name = format!("vm-{number}");
        main.ok(&format!(
            "vm create {name} --memory 64M --disk-size {gib}G --tag prod --start"
        ));
        let guest = main.guest(&name);
        for part in 0..16 {
            guest.write(0, part * gib * 64 * MIB, MIB);
        }
        vms.push((name, guest.read(0, MIB)));
    }
    pair(main, dr, "");
    main.ok("site protect dr --tag prod");
    for (name, _) in &vms {
        dr.wait_for_standby(name);
    }
    main.cut_power(0);

    let mut times = [Vec::new(), Vec::new()];
    for (number, (name, start)) in vms.iter().enumerate() {
        // The report's time is not rounded up to the polling interval of `lqx`.
        let began = api::units::Millis::now();
        let report = dr.recovery(&format!("failover main --vm {name} --yes"));
        times[number % 2].push(report.vms[0].running_at.unwrap().0 - began.0);
        assert!(dr.guest(name).read(0, MIB) == *start);
    }
    for (gib, mut times) in SIZES_GIB.into_iter().zip(times) {
        times.sort();
        println!(
            "{gib} GiB: running after {} ms, the median of {times:?}",
            times[RUNS / 2]
        );
    }
}

fn protecting_a_full_disk() -> Sites {
    let sites = Sites::start(1, 1);
    let Sites { main, dr } = &sites;
    main.ok(&format!(
        "vm create web --memory 64M --disk-size {DISK_MIB}M --start"
    ));
    main.guest("web").write(0, 0, DISK_MIB * MIB);
    pair(main, dr, "");
    measure(&sites, "first copy", || main.ok("site protect dr --vm web"));
    dr.wait_for_standby("web");
    sites
}

/// Prints the traffic of `work`, and returns it as a percentage of the disk.
fn measure(sites: &Sites, what: &str, work: impl FnOnce() -> String) -> f64 {
    let began = Instant::now();
    let (_, bytes) = traffic(&sites.main, &sites.dr, work);
    let (percent, time) = (
        100.0 * bytes as f64 / (DISK_MIB * MIB) as f64,
        began.elapsed(),
    );
    println!("{what}: {bytes} bytes, {percent:.2} % of {DISK_MIB} MiB, in {time:.1?}");
    percent
}

#[test]
#[ignore = "a benchmark"]
fn figures_traffic_after_one_percent_changed() {
    let sites = protecting_a_full_disk();
    let Sites { main, dr } = &sites;
    let change = |site: &Site, offset: usize| {
        let guest = site.guest("web");
        for position in (0..DISK_MIB).step_by(100) {
            guest.write(0, position * MIB + offset, MIB);
        }
    };
    change(main, 0);
    let replication = measure(&sites, "aligned runs", || main.ok("site sync dr"));
    change(main, 10 * MIB + 4096);
    measure(&sites, "unaligned runs", || main.ok("site sync dr"));

    dr.recovery("failover main --planned --yes");
    main.wait_for_role("web", ReplicaRole::FailedOver);
    change(dr, 20 * MIB);
    let expected = dr.guest("web").read(0, DISK_MIB * MIB);
    let failback = measure(&sites, "failback of aligned runs", || {
        dr.ok("site reprotect main");
        main.ok("recovery failback dr --yes")
    });
    assert!(main.guest("web").read(0, DISK_MIB * MIB) == expected);
    assert!(replication <= 2.0 && failback <= 2.0);
}

#[test]
#[ignore = "a benchmark"]
fn figures_traffic_after_scattered_writes() {
    let sites = protecting_a_full_disk();
    let Sites { main, dr } = &sites;
    let (guest, blocks) = (main.guest("web"), DISK_MIB * MIB / 4096);
    // The last count is 1 % of the disk.
    for count in [10, 100, blocks / 100] {
        for index in 0..count {
            guest.write(0, index * blocks / count * 4096, 4096);
        }
        let what = format!("{count} evenly spread writes of 4 KiB");
        assert!(measure(&sites, &what, || main.ok("site sync dr")) <= 2.0);
    }
    let written = guest.read(0, DISK_MIB * MIB);
    dr.recovery("failover main --unplanned --yes");
    assert!(dr.guest("web").read(0, DISK_MIB * MIB) == written);
}
