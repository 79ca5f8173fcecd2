//! A seed whose disk misses the deadline of a probe.

use rustix::fs::{CWD, Mode, mkfifoat};

use super::*;

/// A machine whose disk `sda` has just answered late, and is skipped until the next probe.
fn machine_with_slow_disk() -> Option<FakeMachine> {
    if !have(&MAKERS) || !have(&MEDIUM_MAKERS) {
        return None;
    }
    let machine = FakeMachine::new();
    machine.medium("sr0", "0.1.0");
    // Opening a FIFO blocks until it has a writer.
    let node = machine.roots.dev.join("sda");
    mkfifoat(CWD, &node, Mode::RWXU).unwrap();
    machine.disk("sda", DISK_LEN_MIN, "S-1");
    machine.installer().inner.candidates();
    drop(fs::File::options().write(true).open(&node).unwrap());
    fs::remove_file(&node).unwrap();
    sparse(&node, DISK_LEN_MIN);
    assert_eq!(probe::unresponsive(&machine.roots), ["sda (S-1)"]);
    Some(machine)
}

fn seed(disk: &str) -> Seed {
    Seed::parse(&format!("install.disk = '{disk}'"), "test").unwrap()
}

fn assert_blank(machine: &FakeMachine, disk: &str) {
    let disk = Device::open(&machine.roots.dev.join(disk)).unwrap();
    assert_eq!(Content::of(&disk, 512), Content::Blank);
}

#[tokio::test]
async fn a_seed_waits_for_its_disk_to_respond() {
    let Some(machine) = machine_with_slow_disk() else {
        return;
    };
    let installer = machine.installer();
    installer.unattended(seed("S-1")).await.unwrap();
    assert_eq!(*installer.watch().borrow(), InstallPhase::Done);
}

#[tokio::test]
async fn a_key_press_ends_the_wait_of_a_seed() {
    let Some(machine) = machine_with_slow_disk() else {
        return;
    };
    let installer = machine.installer();
    let typing = async {
        loop {
            installer.cancel_seed_search();
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    let error = tokio::select! {
        seeded = installer.unattended(seed("S-1")) => seeded.unwrap_err(),
        never = typing => never,
    };
    assert!(error.message.contains("does not respond"), "{error:?}");
    assert_blank(&machine, "sda");
}

#[tokio::test]
async fn a_slow_disk_that_vanishes_keeps_a_seed_from_other_disks() {
    let Some(machine) = machine_with_slow_disk() else {
        return;
    };
    // It may have held the finished install, under the name that the seed gives.
    fs::remove_file(machine.roots.dev.join("sda")).unwrap();
    machine.disk("sdb", DISK_LEN_MIN, "S-2");
    // The second seed starts after the probe has given up on the disk.
    for _ in 0..2 {
        let error = machine.installer().unattended(seed("sdb")).await;
        let error = error.unwrap_err();
        assert!(error.message.contains("finished install"), "{error:?}");
        assert_blank(&machine, "sdb");
    }
    machine.installer().unattended(seed("S-2")).await.unwrap();
}
