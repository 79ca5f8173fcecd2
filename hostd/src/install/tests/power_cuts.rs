//! A power cut at every write of an install.

use super::*;

/// A disk whose power is cut at a given write: that write and all later ones fail, and of what was not flushed,
/// sectors chosen by a seed are as they were before.
pub(super) struct CutDisk {
    real: RealDisk,
    left: RefCell<usize>,
    pending: RefCell<Vec<(u64, Vec<u8>)>>,
    seed: u64,
}

impl CutDisk {
    pub(super) fn open(path: &Path, writes: usize, seed: u64) -> Self {
        Self {
            real: RealDisk::open(path, 512).unwrap(),
            left: RefCell::new(writes),
            pending: RefCell::default(),
            seed,
        }
    }

    fn spend(&self) -> io::Result<()> {
        let mut left = self.left.borrow_mut();
        if *left == 0 {
            return Err(io::Error::other("power cut"));
        }
        *left -= 1;
        Ok(())
    }

    /// What the medium has after the cut.
    pub(super) fn tear(&self) {
        let mut random = hostd_testing::Random(self.seed);
        for (offset, before) in self.pending.borrow().iter().rev() {
            for (index, sector) in before.chunks(512).enumerate() {
                if random.once_in(2) {
                    self.real
                        .write_at(offset + index as u64 * 512, sector)
                        .unwrap();
                }
            }
        }
    }
}

impl ReadAt for CutDisk {
    fn len(&self) -> u64 {
        self.real.len()
    }

    fn read_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<()> {
        self.real.read_at(offset, buf)
    }
}

impl Disk for CutDisk {
    fn path(&self) -> &Path {
        self.real.path()
    }

    fn sector(&self) -> u64 {
        512
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        // The write during which the power goes may be half done.
        let before = self.real.read_vec(offset, bytes.len())?;
        self.pending.borrow_mut().push((offset, before));
        self.real.write_at(offset, bytes)?;
        self.spend()
    }

    fn sync(&self) -> io::Result<()> {
        self.spend()?;
        self.pending.borrow_mut().clear();
        Ok(())
    }

    fn read_back(&self) -> io::Result<Box<dyn ReadAt + '_>> {
        Ok(Box::new(crate::host::read_at::Device::open(self.path())?))
    }

    fn run(&self, program: &str, arguments: &[String]) -> io::Result<Output> {
        self.spend()?;
        Command::new(program).args(arguments).output()
    }
}

#[test]
fn a_power_cut_at_any_write_leaves_a_disk_that_does_not_start_and_installs_without_consent() {
    if !have(&MAKERS) {
        return;
    }
    let folder = TempDir::new().unwrap();
    let path = folder.path().join("disk");
    let uki = uki::fake("0.1.0", 300_000);
    let mut cut_in = Vec::new();
    // Each write of the table, then every fourth: the files are written one like the other.
    for writes in (0..20).chain((20..).step_by(4)) {
        sparse(&path, DISK_LEN_MIN);
        let disk = CutDisk::open(&path, writes, writes as u64 * 77 + 1);
        let first = plan(DISK_LEN_MIN, 512, "0.1.0");
        let Err((step, why)) = install(&disk, &first, &uki, folder.path()) else {
            break;
        };
        assert!(why.contains("power cut"), "{why}");
        disk.tear();
        drop(disk);
        let content = Content::of(&Device::open(&path).unwrap(), 512);
        match firmware_finds(&path, 512) {
            Found::DoesNotStart => {
                assert!(content.is_blank(), "write {writes}, {step:?}: {content}");
            }
            // The boot file is there but its mark is not off yet: whole all the same, and no longer blank.
            Found::Starts => {
                assert_eq!(step, InstallStep::Activate, "write {writes}");
                assert_whole(&path, &first, &uki);
                assert!(!content.is_blank(), "write {writes}");
            }
        }
        // A first cut in each step: the next try succeeds.
        if cut_in.last() != Some(&step) {
            cut_in.push(step);
            let again = plan(DISK_LEN_MIN, 512, "0.1.0");
            let disk = RealDisk::open(&path, 512).unwrap();
            install(&disk, &again, &uki, folder.path()).unwrap();
            assert_whole(&path, &again, &uki);
        }
    }
    assert_eq!(
        cut_in,
        [
            InstallStep::Partition,
            InstallStep::Format,
            InstallStep::Copy,
            InstallStep::Configure,
            InstallStep::Activate
        ]
    );
}

#[test]
fn a_power_cut_while_replacing_an_install_never_mixes_the_two() {
    if !have(&MAKERS) {
        return;
    }
    let folder = TempDir::new().unwrap();
    let golden = folder.path().join("old");
    sparse(&golden, DISK_LEN_MIN);
    let old_uki = uki::fake("0.0.9", 200_000);
    let old = plan(DISK_LEN_MIN, 512, "0.0.9");
    install(
        &RealDisk::open(&golden, 512).unwrap(),
        &old,
        &old_uki,
        folder.path(),
    )
    .unwrap();
    let uki = uki::fake("0.1.0", 300_000);
    let path = folder.path().join("disk");
    for writes in 0.. {
        run(
            "cp",
            &[
                "--sparse=always",
                golden.to_str().unwrap(),
                path.to_str().unwrap(),
            ],
        );
        let disk = CutDisk::open(&path, writes, writes as u64 + 5);
        let new = plan(DISK_LEN_MIN, 512, "0.1.0");
        let ended = install(&disk, &new, &uki, folder.path());
        if ended.is_ok() {
            assert_whole(&path, &new, &uki);
            break;
        }
        disk.tear();
        if firmware_finds(&path, 512) == Found::Starts {
            let disk = Device::open(&path).unwrap();
            let table = Table::read(&disk, 512).unwrap();
            if table.disk == old.table.disk {
                assert!(
                    file_on_esp(&path, &old, &old.slot).unwrap() == old_uki,
                    "write {writes}"
                );
            } else {
                assert_whole(&path, &new, &uki);
            }
        }
        // From the first write to the table on it is the same sequence as on a blank disk.
        if matches!(ended, Err((InstallStep::Copy, _))) {
            break;
        }
    }
}

#[test]
fn a_power_cut_while_starting_over_needs_no_consent_either() {
    if !have(&MAKERS) {
        return;
    }
    let folder = TempDir::new().unwrap();
    let uki = uki::fake("0.1.0", 100_000);
    let golden = folder.path().join("cut");
    sparse(&golden, DISK_LEN_MIN);
    // Somewhere in Copy.
    let disk = CutDisk::open(&golden, 40, 3);
    let ended = install(
        &disk,
        &plan(DISK_LEN_MIN, 512, "0.1.0"),
        &uki,
        folder.path(),
    );
    assert_eq!(ended.unwrap_err().0, InstallStep::Copy);
    disk.tear();
    let path = folder.path().join("disk");
    for writes in 0.. {
        run(
            "cp",
            &[
                "--sparse=always",
                golden.to_str().unwrap(),
                path.to_str().unwrap(),
            ],
        );
        let disk = CutDisk::open(&path, writes, writes as u64 + 11);
        let ended = install(
            &disk,
            &plan(DISK_LEN_MIN, 512, "0.1.0"),
            &uki,
            folder.path(),
        );
        disk.tear();
        let content = Content::of(&Device::open(&path).unwrap(), 512);
        assert!(content.is_blank(), "write {writes}: {content}");
        assert_eq!(
            firmware_finds(&path, 512),
            Found::DoesNotStart,
            "write {writes}"
        );
        if ended.unwrap_err().0 != InstallStep::Partition {
            break;
        }
    }
}
