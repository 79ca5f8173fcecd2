//! A disk whose reads block.

use std::fs;

use super::*;

#[test]
fn a_blocked_disk_is_named_and_skipped_until_it_answers() {
    static CONTROLLER: Mutex<()> = Mutex::new(());
    fn read(disk: &Block) -> u64 {
        let _access = (disk.name == "sda").then(|| lock(&CONTROLLER));
        disk.len
    }
    let folder = tempfile::tempdir().unwrap();
    let roots = Roots::below(folder.path());
    for name in ["sda", "sdb"] {
        let disk = roots.sys.join("class/block").join(name);
        fs::create_dir_all(&disk).unwrap();
        fs::write(disk.join("size"), "1").unwrap();
        fs::write(disk.join("serial"), name.to_uppercase()).unwrap();
    }
    let disks = possible_media(&roots);
    let blocked = lock(&CONTROLLER);
    assert_eq!(
        each_within(Duration::from_millis(200), &disks[..1], read),
        [None]
    );
    assert_eq!(unresponsive(&roots), ["sda (SDA)"]);
    assert_eq!(possible_media(&roots), disks[1..]);
    assert_eq!(
        each_within(Duration::from_hours(1), &disks, read),
        [None, Some(512)]
    );

    drop(blocked);
    while !unresponsive(&roots).is_empty() {
        std::thread::sleep(Duration::from_millis(20));
    }
    assert_eq!(each(&disks, read), [Some(512); 2]);
}
