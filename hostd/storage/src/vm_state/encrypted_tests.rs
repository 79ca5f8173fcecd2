//! A VM's files through encryption, key rotation and a cluster restore.

use std::fs;
use std::os::unix::fs::FileExt;
use std::path::Path;

use api::FaultCode;
use api::ids::VmId;
use vmm::crypt::{CryptFile, Key};

use super::tpm_format;
use super::vm_key::VmHome;
use crate::file::{FileVolumes, open_unlocked};
use crate::keyring::{ClusterKey, Keyring};
use crate::point_in_time::FirmwareState;

const MARKER: &[u8] = b"a secret of the guest";

fn plaintext() -> FirmwareState {
    let mut variables = MARKER.repeat(512);
    variables[40..44].copy_from_slice(b"_FVH");
    FirmwareState {
        uefi_variables: Some(variables),
        tpm_state: Some(tpm_format::plain(MARKER)),
    }
}

fn new_vm(data: &Path) -> VmHome {
    VmHome {
        files: FileVolumes::open_pool(data).unwrap(),
        vm: VmId::mint(),
        snapshots: vec![1],
        label: None,
        may_rewrap: true,
        keyring: Keyring::default(),
    }
}

fn set_key(home: &mut VmHome, cluster_key: u8, key: &Key) {
    let cluster_key = ClusterKey::new(&[cluster_key; 32]);
    home.label = Some(cluster_key.wrap(key));
    home.keyring.insert(cluster_key);
}

fn files_with_marker(path: &Path) -> usize {
    if let Ok(entries) = fs::read_dir(path) {
        return entries
            .map(|it| files_with_marker(&it.unwrap().path()))
            .sum();
    }
    let bytes = fs::read(path).unwrap();
    usize::from(bytes.windows(MARKER.len()).any(|it| it == MARKER))
}

fn incoming_keys(home: &VmHome) -> [Option<Key>; 2] {
    [
        home.incoming_firmware(false, open_unlocked).unwrap().key,
        home.incoming_tpm(open_unlocked).unwrap().key,
    ]
}

#[test]
fn a_vm_that_is_encrypted_live_keeps_its_plain_files_until_the_next_start() {
    let (data, key) = (tempfile::tempdir().unwrap(), Key::generate().unwrap());
    let mut home = new_vm(data.path());
    home.write_firmware(false, plaintext()).unwrap();
    home.files.firmware.keep(home.vm, 1).unwrap();
    let running = (home.open_firmware(false).unwrap(), home.open_tpm().unwrap());

    set_key(&mut home, 1, &key);
    assert_eq!(
        home.open_firmware(false).unwrap_err().code,
        FaultCode::VolumeInUse
    );
    assert_eq!(incoming_keys(&home), [None, None]);
    assert!(home.read_firmware(Some(false), true).unwrap() == plaintext());
    assert_eq!(files_with_marker(data.path()), 4);
    drop(running);

    let (opened, mut start) = (home.open_firmware(false).unwrap(), [0; MARKER.len()]);
    let variables = CryptFile::new(opened.variables, opened.key);
    variables.read_exact_at(&mut start, 0).unwrap();
    assert_eq!(&start[..], MARKER);
    assert_eq!(home.open_tpm().unwrap().key.as_ref(), Some(&key));
    assert_eq!(incoming_keys(&home), [Some(key.clone()), Some(key)]);
    assert_eq!(files_with_marker(data.path()), 0);
    home.files.firmware.restore(home.vm, 1).unwrap();
    assert!(home.read_firmware(Some(false), true).unwrap() == plaintext());

    let mut clone = new_vm(data.path());
    set_key(&mut clone, 1, &Key::generate().unwrap());
    clone
        .inherit_variables(home.variables(Some(1)).unwrap())
        .unwrap();
    let inherited = clone.read_firmware(Some(false), false).unwrap();
    assert!(inherited.uefi_variables == plaintext().uefi_variables);
    assert_eq!(files_with_marker(data.path()), 0);
}

#[test]
fn the_label_follows_a_rotation_and_another_key_changes_nothing() {
    let (data, key) = (tempfile::tempdir().unwrap(), Key::generate().unwrap());
    let mut home = new_vm(data.path());
    set_key(&mut home, 1, &key);
    home.write_firmware(false, plaintext()).unwrap();
    assert_eq!(files_with_marker(data.path()), 0);
    set_key(&mut home, 2, &key);
    assert_eq!(home.refresh_label().unwrap(), None);

    // A restored cluster state has no key for the VM, and then allocates a new one.
    let rotated = home.label.take();
    for _ in 0..2 {
        assert_eq!(
            home.open_firmware(false).unwrap_err().code,
            FaultCode::KeyUnavailable
        );
        assert_eq!(home.refresh_label().unwrap(), rotated);
        set_key(&mut home, 1, &Key::generate().unwrap());
    }
    fs::remove_file(home.label_path()).unwrap();
    assert_eq!(
        home.open_firmware(false).unwrap_err().code,
        FaultCode::WrongKey
    );
    assert_eq!(home.open_tpm().unwrap_err().code, FaultCode::WrongKey);
    assert!(!home.label_path().exists());
    fs::write(home.label_path(), "damaged").unwrap();
    assert_eq!(home.refresh_label().unwrap_err().code, FaultCode::WrongKey);

    fs::remove_file(home.label_path()).unwrap();
    home.label = rotated;
    assert!(home.read_firmware(Some(false), true).unwrap() == plaintext());
}
