//! Follows the manual's procedures for lost hosts.

use hostd_dev::DevHost;
use hostd_testing::eventually;

use crate::backups::{PASSPHRASE, add_target};
use crate::lab::Lab;
use crate::reader::Reader;

#[test]
fn the_commands_of_the_recovery_page_work() {
    let mut reader = Reader::open("docs/operating/recover.md");
    lose_all_hosts(&mut reader);
    lose_one_host(&mut reader);
    lose_the_quorum(&mut reader);
    reader.finish();
}

fn lose_all_hosts(reader: &mut Reader) {
    let mut lab = Lab::start(1);
    lab.ok("encryption init cluster.keys");
    lab.ok("pool create nas --nfs nas.invalid:/vms");
    lab.ok("vm create web --disk-size 1M --pool nas --encrypted --start");
    lab.ok("vm create db --disk-size 1M --local --host dev-1");
    add_target(&lab, PASSPHRASE, 0);
    lab.ok("backup schedule create nightly --tags prod --at 02:00 --keep-last 7 --paused");
    reader.follow("Back up the configuration", &lab);
    reader.follow("Test a backup", &lab);

    // The configuration backup knows neither of these.
    lab.ok("vm create app --disk-size 1M --pool nas --start");
    lab.ok("backup create db");
    let id = |line: &str| lab.json(line)["id"].as_str().unwrap().to_owned();
    let (pool, disk) = (id("pool show nas"), id("volume show app-disk0"));
    let definition = lab.file(&format!("cluster/exports/{pool}/definitions/{disk}.json"));
    assert!(eventually(|| definition.exists()));
    let schedule = lab.json("cluster scheduled-backup show");
    reader.fill("ID", schedule["snapshots"][0].as_str().unwrap());
    cut_power(&mut lab, 0);

    let root = lab.file("cluster");
    let starting = DevHost::start(&root, "spare", None);
    let spare = lab.runtime.block_on(starting).unwrap();
    let token = || lab.runtime.block_on(spare.setup_token()).ok().flatten();
    assert!(eventually(|| token().is_some()));
    reader.fill("v0bz-txkg-d6wp-5ck2", &token().unwrap().0);
    reader.fill("192.0.2.9", &spare.address.to_string());
    reader.fill("nas.example.org:/srv/backups", "nas.invalid:/vault");
    reader.follow("All hosts are lost", &lab);
    reader.follow("Complete the recovery", &lab);
    assert_eq!(lab.names("vm list"), ["app", "db", "web"]);
    assert_eq!(lab.json("vm show web")["phase"], "running");
    lab.prints(0, "cluster restore-report", "no restore");
}

fn lose_one_host(reader: &mut Reader) {
    let mut lab = Lab::start(3);
    lab.ok("pool create nas --nfs nas.invalid:/vms");
    lab.ok("volume create data --size 1M --local --host dev-2");
    lab.ok("vm create web --disk-size 1M --pool nas --disk data --host dev-2");
    lab.ok("vm snapshot create web before");
    cut_power(&mut lab, 1);
    reader.fill("beta", "dev-2");
    reader.follow("A host has failed permanently", &lab);
    assert_eq!(lab.names("host list"), ["dev-1", "dev-3"]);
    assert_eq!(lab.json("vm show web")["phase"], "running");
    reader.follow("A host or its disk is compromised", &lab);
}

fn lose_the_quorum(reader: &mut Reader) {
    let mut lab = Lab::start(3);
    lab.ok("vm create web --disk-size 1M --host dev-1 --start");
    cut_power(&mut lab, 1);
    cut_power(&mut lab, 2);
    reader.fill("192.0.2.7", &lab.cluster.hosts[0].address.to_string());
    reader.fill("beta,gamma", "dev-2,dev-3");
    reader.follow("Quorum is lost permanently", &lab);
    assert_eq!(lab.names("host list"), ["dev-1"]);
    assert_eq!(lab.json("vm show web")["phase"], "running");
}

fn cut_power(lab: &mut Lab, host: usize) {
    let cutting = lab.cluster.hosts[host].cut_power();
    lab.runtime.block_on(cutting).unwrap();
}
