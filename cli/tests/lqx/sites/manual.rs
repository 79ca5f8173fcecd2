//! Follows the pages of the manual that need two clusters, and compares the guests' data.

use std::fs;

use api::vms::VmPhase;

use super::fixture::{Sites, wait};
use super::recovery::time_between_points;
use crate::backups::{PASSPHRASE, REPOSITORY, add_target};
use crate::lab::Lab;
use crate::reader::Reader;

#[test]
fn the_commands_of_the_site_recovery_page_work() {
    let mut reader = Reader::open("docs/operating/site-recovery.md");
    reader.vms = &["db", "web"];
    reader.meanwhile = start_agents;
    fail_over_and_back(&mut reader);
    separate_the_sites(&mut reader);
    reader.finish();
}

fn fail_over_and_back(reader: &mut Reader) {
    let sites = &mut paired(reader);
    follow(reader, "Adjust the plan", sites);
    let replicated = sites.main.guest("web").contents();
    sites.main.guest("web").change(0);
    sites.main.cut_power(0);
    follow(reader, "Fail over", sites);
    sites.dr.guest("web").assert_holds(&replicated);

    let at_dr = sites.dr.guest("web").change(2);
    sites.main.power_on();
    follow(reader, "Fail back", sites);
    sites.main.guest("web").assert_holds(&at_dr);

    let good = sites.main.guest("web").change(4);
    follow(reader, "Planned failover", sites);
    sites.dr.guest("web").assert_holds(&good);
    follow(reader, "Fail back", sites);

    sites.main.ok("site sync dr");
    reader.fill("TIME", &time_between_points());
    sites.main.guest("web").change(6);
    sites.main.ok("site sync dr");
    follow(reader, "Recover from an attack or bad data", sites);
    sites.main.cut_power(0);
    wait("the disks to be copied", || {
        let volumes = sites.dr.json("volume list");
        volumes
            .as_array()
            .unwrap()
            .iter()
            .all(|it| it["copy"].is_null())
    });
    follow(reader, "Give up a lost site", sites);
    sites.dr.guest("web").assert_holds(&good);
}

fn separate_the_sites(reader: &mut Reader) {
    let sites = &mut paired(reader);
    let contents = sites.main.guest("web").change(0);
    sites.dr.cut_power(0);
    sites.main.cut_power(0);
    sites.main.power_on();
    follow(reader, "Start VMs while the recovery site is down", sites);
    sites.dr.power_on();
    sites.main.wait_for_contact(true);
    sites.dr.wait_for_contact(true);

    follow(reader, "Move a VM permanently", sites);
    follow(reader, "Stop replicating", sites);
    sites.dr.guest("web").assert_holds(&contents);
    assert_eq!(sites.main.names("vm list"), ["db"]);
    assert_eq!(sites.dr.names("vm list"), ["web"]);
}

fn paired(reader: &mut Reader) -> Sites {
    let sites = Sites::start(1, 1);
    for site in [&sites.main, &sites.dr] {
        site.ok("network create lan --subnet 10.1.0.0/24");
    }
    sites.dr.ok("network create dr-lan --subnet 10.2.0.0/24");
    sites.dr.ok("pool create nas --nfs nas.invalid:/vms");
    for vm in reader.vms {
        sites.main.create_vm(vm, "", "--tag prod --network lan");
    }
    follow(reader, "Set up and test", &sites);
    sites
}

fn follow(reader: &mut Reader, heading: &str, sites: &Sites) {
    reader.follow_at(heading, &[("main", &*sites.main), ("dr", &*sites.dr)]);
}

fn start_agents(lab: &Lab) {
    let client = lab.cluster.client(0).unwrap();
    let vms = lab.runtime.block_on(client.vm_list()).unwrap().items;
    for vm in vms.iter().filter(|vm| vm.phase == VmPhase::Running) {
        lab.cluster.hosts[0].launcher().unwrap().gets_agent(vm.id);
    }
}

#[test]
fn the_commands_of_the_restore_page_work() {
    let mut reader = Reader::open("docs/operating/restore.md");
    let Sites { main, dr } = &Sites::start(1, 1);
    main.ok("network create lan --subnet 10.1.0.0/24");
    main.ok("vm create rescue --memory 64M --disk-size 1M --start");
    let saved = main.create_vm("web", "", "--network lan");
    add_target(main, PASSPHRASE, 0);
    main.ok("backup create web");
    reader.fill("BACKUP", &main.names("backup list")[0]);
    main.guest("web").change(0);
    for (heading, vm) in [
        ("In place", "web"),
        ("As a new VM", "web-copy"),
        ("Instant restore", "web-now"),
    ] {
        reader.follow(heading, main);
        main.guest(vm).assert_holds(&saved);
    }
    reader.follow("Single disks and files", main);

    dr.ok("network create office --subnet 10.1.0.0/24");
    fs::create_dir_all(dr.file(REPOSITORY)).unwrap();
    fs::rename(main.file(REPOSITORY), dr.file(REPOSITORY)).unwrap();
    reader.fill("nas.example.org:/srv/backups", "nas.invalid:/vault");
    reader.follow("On a new cluster", dr);
    dr.guest("web").assert_holds(&saved);
    reader.finish();
}
