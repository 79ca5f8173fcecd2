//! A machine whose disks, media and sysfs are files in a temporary directory.

use super::*;

/// A machine made of files: `/sys`, `/dev`, `/proc`.
pub(super) struct FakeMachine {
    pub(super) folder: TempDir,
    pub(super) roots: Roots,
}

impl FakeMachine {
    pub(super) fn new() -> Self {
        let folder = TempDir::new().unwrap();
        let roots = Roots::below(folder.path());
        for part in [
            "sys/class/block",
            "sys/class/net",
            "sys/firmware/efi",
            "dev",
            "proc/sys/kernel/random",
        ] {
            fs::create_dir_all(folder.path().join(part)).unwrap();
        }
        fs::write(roots.proc.join("sys/kernel/random/uuid"), "abcdef01-2345\n").unwrap();
        Self { folder, roots }
    }

    /// A disk; its node.
    pub(super) fn disk(&self, name: &str, len: u64, serial: &str) -> PathBuf {
        let node = self.roots.dev.join(name);
        if !node.exists() {
            sparse(&node, len);
        }
        let sys = self.roots.sys.join("class/block").join(name);
        fs::create_dir_all(sys.join("queue")).unwrap();
        fs::write(sys.join("size"), format!("{}\n", len / 512)).unwrap();
        fs::write(sys.join("ro"), "0\n").unwrap();
        fs::write(sys.join("removable"), "0\n").unwrap();
        fs::write(sys.join("serial"), format!("{serial}\n")).unwrap();
        fs::write(sys.join("queue/logical_block_size"), "512\n").unwrap();
        node
    }

    /// A disk whose node is this file.
    pub(super) fn disk_from(&self, name: &str, image: &Path) {
        fs::copy(image, self.roots.dev.join(name)).unwrap();
        let len = fs::metadata(image).unwrap().len();
        self.disk(name, len, name);
    }

    pub(super) fn booted_from(&self, partition: Uuid) {
        let folder = self.roots.sys.join("firmware/efi/efivars");
        fs::create_dir_all(&folder).unwrap();
        let mut bytes = vec![6, 0, 0, 0];
        let text = partition.to_string().to_uppercase();
        bytes.extend(text.encode_utf16().chain([0]).flat_map(u16::to_le_bytes));
        let vendor = crate::host::efivars::LOADER;
        fs::write(folder.join(format!("LoaderDevicePartUUID-{vendor}")), bytes).unwrap();
    }

    pub(super) fn installer(&self) -> Installer {
        Installer::new(self.environment())
    }

    pub(super) fn environment(&self) -> Environment {
        let loader = self.folder.path().join("systemd-bootx64.efi");
        fs::write(&loader, LOADER_BYTES).unwrap();
        Environment {
            roots: self.roots.clone(),
            version: "0.1.0".into(),
            cmdline: Cmdline::default(),
            loader,
            keys: Vec::new(),
            management: None,
            scratch: self.folder.path().join("scratch"),
            power: Power::Pretend,
        }
    }

    /// The installer medium, as `image` makes it: an ISO with a FAT image in it.
    pub(super) fn medium(&self, name: &str, version: &str) -> Vec<u8> {
        let at = self.folder.path().join("medium");
        let _ = fs::remove_dir_all(&at);
        fs::create_dir_all(&at).unwrap();
        let uki = uki::fake(version, 3_000_000);
        let file = at.join("uki");
        fs::write(&file, &uki).unwrap();
        let image = at.join("efi.img");
        sparse(&image, 8 << 20);
        run("mkfs.vfat", &["-n", "LQX_BOOT", image.to_str().unwrap()]);
        let image = image.to_str().unwrap();
        run("mmd", &["-i", image, "::/EFI", "::/EFI/BOOT"]);
        run(
            "mcopy",
            &[
                "-i",
                image,
                file.to_str().unwrap(),
                "::/EFI/BOOT/BOOTX64.EFI",
            ],
        );
        let iso = at.join("iso");
        run(
            "xorriso",
            &[
                "-as",
                "mkisofs",
                "-quiet",
                "-V",
                "LQX",
                "-J",
                "-R",
                "-o",
                iso.to_str().unwrap(),
                image,
            ],
        );
        self.disk_from(name, &iso);
        uki
    }
}
