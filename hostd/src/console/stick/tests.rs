//! Tests of the choice of USB volumes.

use super::*;

#[test]
fn only_unused_usb_disks_are_offered() {
    let folder = tempfile::tempdir().unwrap();
    let roots = Roots::below(folder.path());
    let class = roots.sys.join("class/block");
    fs::create_dir_all(&class).unwrap();
    let devices = "ata1/sda usb1/sdb usb1/sdb/sdb1 usb1/sdb/sdb2 usb1/sdc usb1/sdc/sdc1 usb2/sdd";
    for device in devices.split(' ') {
        let path = roots.sys.join("devices").join(device);
        fs::create_dir_all(&path).unwrap();
        fs::write(path.join("size"), "2048").unwrap();
        fs::write(path.join("partition"), &device[device.len() - 1..]).unwrap();
        std::os::unix::fs::symlink(&path, class.join(path.file_name().unwrap())).unwrap();
    }
    // The host has booted from `sdb`, whose EFI system partition is not mounted.
    fs::create_dir_all(&roots.proc).unwrap();
    fs::write(roots.proc.join("mounts"), "/dev/sdb2 /state ext4").unwrap();
    let names: Vec<_> = list(&roots).into_iter().map(|it| it.name).collect();
    assert_eq!(names, ["sdc1", "sdd"]);
}
