//! Machines and images whose install could not boot.

use std::os::unix::fs::MetadataExt as _;

use super::*;
use crate::host::efivars::{self, GLOBAL};

#[tokio::test]
async fn nothing_is_written_if_the_result_could_not_boot() {
    let machine = FakeMachine::new();
    let disk = machine.disk("sda", DISK_LEN_MIN, "S-1");
    let uki = uki::fake("0.1.0", 10_000);
    let assert_refused = async |uki: &[u8], cause: &str| {
        let mut environment = machine.environment();
        environment.cmdline.uki = Some(fetch::tests::serve("200 OK", uki.to_vec()).await);
        let outcome = Installer::new(environment)
            .start(request("sda", Some("sda")))
            .await;
        let error = outcome.unwrap_err();
        assert!(error.message.contains(cause), "{error:?}");
        assert_eq!(fs::metadata(&disk).unwrap().blocks(), 0);
    };
    assert_refused(&uki[..5000], "truncated").await;

    let efi = machine.roots.sys.join("firmware/efi");
    fs::create_dir(efi.join("efivars")).unwrap();
    efivars::write(&machine.roots, "SecureBoot", GLOBAL, &[1]).unwrap();
    assert_refused(&uki, "the system image would not boot").await;

    fs::write(efi.join("fw_platform_size"), "32").unwrap();
    assert_refused(&uki, "UEFI mode").await;
    fs::remove_dir_all(efi).unwrap();
    assert_refused(&uki, "UEFI mode").await;

    let mut environment = machine.environment();
    environment.cmdline = Cmdline::parse("lqx.allow_bios=1");
    bootable::check_firmware(&environment).unwrap();
}
