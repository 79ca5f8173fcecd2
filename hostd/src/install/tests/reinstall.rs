//! An installed machine boots the installer again; UEFI boot entries.

use super::*;
use crate::host::discover::Discovered;
use crate::host::efivars::{self, GLOBAL, LOADER};

const PXE_ENTRY: &[u8] = b"\x01\0\0\0\x04\0P\0X\0E\0\0\0\x7f\xff\x04\0";

impl FakeMachine {
    /// A UEFI machine with a PXE boot entry, installed on `sda` by a seed.
    async fn installed() -> Option<Self> {
        if !have(&MAKERS) || !have(&MEDIUM_MAKERS) {
            return None;
        }
        let machine = Self::new();
        fs::create_dir_all(machine.roots.sys.join("firmware/efi/efivars")).unwrap();
        machine.set_variable("Boot0000", PXE_ENTRY);
        machine.set_variable("BootOrder", &[0, 0]);
        machine.medium("sr0", "0.1.0");
        machine.disk("sda", DISK_LEN_MIN, "S-1");
        machine.apply_seed("sda", Some("sda")).await.unwrap();
        Some(machine)
    }

    async fn apply_seed(&self, disk: &str, erase: Option<&str>) -> Result<(), ApiError> {
        let erase = erase.map_or(String::new(), |erase| format!("erase = '{erase}'"));
        let seed = Seed::parse(&format!("[install]\ndisk = '{disk}'\n{erase}"), "test");
        self.installer().unattended(seed.unwrap()).await
    }

    fn table(&self, disk: &str) -> Option<Table> {
        Table::read(&Device::open(&self.roots.dev.join(disk)).unwrap(), 512)
    }

    fn variable(&self, name: &str) -> Vec<u8> {
        efivars::read(&self.roots, name, GLOBAL).unwrap()
    }

    fn set_variable(&self, name: &str, value: &[u8]) {
        efivars::write(&self.roots, name, GLOBAL, value).unwrap();
    }

    /// Checks that `BootNext` leads to this disk, and resets the variable.
    fn assert_boots(&self, disk: &str) {
        let entry = self.variable(&format!("Boot{:04X}", self.variable("BootNext")[0]));
        let esp = self.table(disk).unwrap().only(TYPE_ESP).unwrap().id;
        assert!(entry.windows(16).any(|bytes| bytes == esp.to_bytes_le()));
        self.set_variable("BootNext", &[0, 0]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_seed_boots_a_finished_install_instead_of_erasing_it() {
    let Some(machine) = FakeMachine::installed().await else {
        return;
    };
    machine.assert_boots("sda");
    assert_eq!(machine.variable("BootOrder"), [1, 0, 0, 0]);
    machine.set_variable("BootOrder", &[0, 0, 1, 0]);
    let modified = || {
        fs::metadata(machine.roots.dev.join("sda"))
            .unwrap()
            .modified()
            .unwrap()
    };
    let before = (machine.table("sda"), modified());
    let other_id = Uuid::from_u128(1).to_string();
    for erase in [Some("sda"), Some("S-1"), Some(other_id.as_str()), None] {
        machine.apply_seed("sda", erase).await.unwrap();
        assert_eq!((machine.table("sda"), modified()), before, "{erase:?}");
        machine.assert_boots("sda");
    }
    assert_eq!(machine.variable("BootOrder"), [0, 0, 1, 0]);
    assert_eq!(machine.variable("Boot0000"), PXE_ENTRY);

    fs::remove_dir_all(machine.roots.sys.join("firmware")).unwrap();
    let error = machine.apply_seed("sda", Some("sda")).await.unwrap_err();
    assert_eq!(error.code, ErrorCode::ConsentRequired);
    assert_eq!((machine.table("sda"), modified()), before);
    assert!(error.hint.contains(&before.0.unwrap().disk.to_string()));
}

#[tokio::test(start_paused = true)]
async fn a_seed_that_names_the_install_id_reinstalls_once() {
    let Some(machine) = FakeMachine::installed().await else {
        return;
    };
    let id = || machine.table("sda").unwrap().disk.to_string();
    let first = id();
    machine.apply_seed("sda", Some(&first)).await.unwrap();
    let second = id();
    assert_ne!(second, first);
    machine.assert_boots("sda");
    assert_eq!(machine.variable("BootOrder"), [1, 0, 0, 0], "entry reused");
    machine.apply_seed("sda", Some(&first)).await.unwrap();
    assert_eq!(id(), second);

    // The console and the API still accept the disk's name.
    let manual = InstallRequest {
        dry_run: true,
        ..request("sda", Some("sda"))
    };
    machine.installer().start(manual).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_second_disk_is_installed_only_when_named_by_serial_number() {
    let Some(machine) = FakeMachine::installed().await else {
        return;
    };
    machine.assert_boots("sda");
    machine.disk("sdb", DISK_LEN_MIN, "S-2");
    machine.apply_seed("sdb", Some("sdb")).await.unwrap();
    assert_eq!(machine.table("sdb"), None);
    machine.assert_boots("sda");
    machine.apply_seed("S-2", None).await.unwrap();
    machine.assert_boots("sdb");
    assert_eq!(machine.variable("BootOrder"), [2, 0, 1, 0, 0, 0]);
}

#[test]
fn a_host_whose_boot_disk_is_missing_does_not_enter_the_installer() {
    let machine = FakeMachine::new();
    let discover = || discover::discover(&machine.roots, &Cmdline::default());
    // A medium that only the firmware can see.
    machine.booted_from(Uuid::from_u128(1));
    assert!(matches!(discover(), Discovered::Install { .. }));
    let entry: Vec<u8> = "limiquantix_0.1.0.efi\0"
        .bytes()
        .flat_map(|byte| [byte, 0])
        .collect();
    efivars::write(&machine.roots, "LoaderEntrySelected", LOADER, &entry).unwrap();
    assert!(matches!(discover(), Discovered::Rescue { .. }));
}

#[tokio::test(start_paused = true)]
async fn a_seed_stores_allowed_kernel_settings_even_if_its_disk_is_missing() {
    let machine = FakeMachine::new();
    fs::create_dir_all(machine.roots.sys.join("firmware/efi/efivars")).unwrap();
    for (setting, code) in [
        ("iommu=pt", ErrorCode::NotFound),
        ("lockdown=none", ErrorCode::Invalid),
    ] {
        let text = format!("[install]\ndisk = 'sda'\n[kernel]\nsettings = ['{setting}']");
        let seed = Seed::parse(&text, "test").unwrap();
        let error = machine.installer().unattended(seed).await.unwrap_err();
        assert_eq!(error.code, code, "{error:?}");
        assert_eq!(kernel_settings::get(&machine.roots), ["iommu=pt"]);
    }
}
