//! Images without a backing file on devices that somebody else extends.

use std::fs::{File, Permissions};
use std::io;
use std::os::unix::fs::{FileExt, PermissionsExt};

use super::Access;
use super::qcow2::{self, Format, OpenQcow2Error, Writer};

const MIB: u64 = 1 << 20;

/// An empty image of 16 MiB on a stand-in for a device of 1 MiB.
fn device() -> File {
    let file = tempfile::tempfile().unwrap();
    qcow2::create(&file, 16 * MIB, None).unwrap();
    file.set_len(MIB).unwrap();
    file.set_permissions(Permissions::from_mode(0o1600))
        .unwrap();
    file
}

fn open(device: &File, base: File) -> Result<u64, OpenQcow2Error> {
    let top = device.try_clone().unwrap().into();
    let disk = qcow2::open(top, Access::ReadOnly, vec![(base.into(), Format::Raw)])?;
    Ok(disk.size())
}

#[test]
fn only_an_empty_base_may_lie_below_an_image_without_a_backing_file() {
    let (device, base) = (device(), tempfile::tempfile().unwrap());
    assert_eq!(open(&device, base.try_clone().unwrap()).unwrap(), 16 * MIB);
    base.write_all_at(&[1; 4096], 0).unwrap();
    let refused = open(&device, base);
    assert!(matches!(
        refused,
        Err(OpenQcow2Error::BackingUnexpected { depth: 0 })
    ));
}

#[test]
fn an_image_waits_for_its_device_and_is_refused_on_a_shorter_one() {
    let (device, data) = (device(), vec![7; 2 * MIB as usize]);
    let mut writer = Writer::open(device.try_clone().unwrap().into()).unwrap();
    let full = writer.write(0, &data).unwrap_err();
    assert_eq!(full.kind(), io::ErrorKind::StorageFull);
    assert_eq!(device.metadata().unwrap().len(), MIB);
    device.set_len(4 * MIB).unwrap();
    writer.write(0, &data).unwrap();
    writer.flush().unwrap();
    drop(writer);
    assert!(open(&device, tempfile::tempfile().unwrap()).is_ok());

    // As on a host that has missed the extension.
    device.set_len(MIB).unwrap();
    let refused = open(&device, tempfile::tempfile().unwrap()).unwrap_err();
    assert_eq!(refused.into_io().kind(), io::ErrorKind::UnexpectedEof);
}
