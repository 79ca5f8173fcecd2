//! Round trips of folders, and forged archives.

use std::collections::BTreeMap;
use std::os::unix::fs::{FileExt, symlink};
use std::process::Command;
use std::time::Duration;

use super::*;

const SIZE: u64 = 64 << 20;

fn packed(root: &Path) -> Vec<u8> {
    let mut archive = Vec::new();
    pack(root, SIZE, &mut archive).unwrap();
    archive
}

/// The attributes and contents of each entry. Of a large file, only the first 4 MiB.
fn listing(root: &Path) -> BTreeMap<PathBuf, (String, Vec<u8>)> {
    let (mut all, mut pending) = (BTreeMap::new(), vec![root.to_owned()]);
    while let Some(path) = pending.pop() {
        let (it, mut data) = (path.symlink_metadata().unwrap(), Vec::new());
        if it.is_dir() {
            pending.extend(fs::read_dir(&path).unwrap().map(|it| it.unwrap().path()));
        } else if it.is_symlink() {
            data.extend(fs::read_link(&path).unwrap().as_os_str().as_bytes());
        } else if it.is_file() {
            let mut start = File::open(&path).unwrap().take(4 << 20);
            start.read_to_end(&mut data).unwrap();
        }
        let size = it.is_file().then(|| (it.len(), it.nlink()));
        let attributes = (it.mode(), it.uid(), it.gid(), it.modified().unwrap(), size);
        let name = path.strip_prefix(root).unwrap().to_owned();
        all.insert(name, (format!("{attributes:?}"), data));
    }
    all
}

#[test]
fn a_folder_returns_with_its_attributes_links_and_holes() {
    let [outside, folder, restored, extracted] = [(); 4].map(|()| tempfile::tempdir().unwrap());
    fs::write(outside.path().join("secret"), "host secret").unwrap();
    let root = folder.path();
    let deep = root.join("d".repeat(96)).join("..e".repeat(60));
    fs::create_dir_all(&deep).unwrap();
    let odd = deep.join(OsStr::from_bytes(b"line\nbreak \xff"));
    fs::write(&odd, "data").unwrap();
    fs::hard_link(&odd, root.join("twin")).unwrap();
    // Only root can give a file away.
    lchown(&odd, Some(3_000_000), Some(77)).ok();
    fs::set_permissions(&odd, Permissions::from_mode(0o6751)).unwrap();
    symlink(outside.path(), root.join("escape")).unwrap();
    symlink("a//./b/".repeat(30), root.join("dangling")).unwrap();
    rustix::fs::mknodat(CWD, root.join("pipe"), FileType::Fifo, Mode::RWXU, 0).unwrap();
    let sparse = File::create(root.join("sparse")).unwrap();
    for number in 1..40 {
        sparse.write_all_at(b"island", number << 16).unwrap();
    }
    sparse.set_len(1 << 40).unwrap();
    let empty = File::create(root.join("empty")).unwrap();
    (empty.set_modified(SystemTime::UNIX_EPOCH - Duration::from_millis(1500))).unwrap();
    fs::set_permissions(root, Permissions::from_mode(0o1777)).unwrap();

    let archive = packed(root);
    assert!(archive.len() < 4 << 20);
    assert!(!archive.windows(11).any(|it| it == b"host secret"));
    unpack(&mut &archive[..], restored.path()).unwrap();
    assert!(listing(restored.path()) == listing(root));
    assert!(restored.path().join("sparse").metadata().unwrap().blocks() < 8192);

    let file = outside.path().join("folder.tar");
    fs::write(&file, archive).unwrap();
    let mut tar = Command::new("tar");
    let tar = tar.arg("-xpf").arg(file).arg("-C").arg(extracted.path());
    assert!(tar.status().unwrap().success());
    let data = |root| Vec::from_iter(listing(root).into_iter().map(|(name, it)| (name, it.1)));
    assert!(data(extracted.path()) == data(root));
}

/// Calls a function when the archive has received the header of a file with this name.
struct Racing<F>(Vec<u8>, &'static [u8], F);

impl<F: FnMut()> Write for Racing<F> {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        if data.starts_with(self.1) {
            self.2();
        }
        self.0.write(data)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[test]
fn a_file_that_changes_during_the_backup_keeps_the_archive_valid() {
    for (length, expected) in [(2, b"ab\0\0"), (9000, b"abcd")] {
        let [folder, restored] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let path = folder.path().join("log");
        fs::write(&path, "abcd").unwrap();
        let file = File::options().write(true).open(path).unwrap();
        let mut output = Racing(Vec::new(), b"./log\0", || file.set_len(length).unwrap());
        pack(folder.path(), SIZE, &mut output).unwrap();
        unpack(&mut &output.0[..], restored.path()).unwrap();
        assert_eq!(fs::read(restored.path().join("log")).unwrap(), expected);
    }
}

#[test]
fn a_folder_that_no_restore_could_write_fails_the_backup() {
    let folder = tempfile::tempdir().unwrap();
    fs::create_dir_all(folder.path().join("d/".repeat(DEPTH_MAX))).unwrap();
    packed(folder.path());
    fs::create_dir(folder.path().join("d/".repeat(DEPTH_MAX + 1))).unwrap();
    let error = pack(folder.path(), SIZE, &mut io::sink()).unwrap_err();
    assert!(error.to_string().contains("256 levels"), "{error}");
}

#[test]
fn a_forged_archive_writes_nothing_outside_the_folder() {
    let parent = tempfile::tempdir().unwrap();
    let victim = parent.path().join("victim");
    fs::write(&victim, "intact").unwrap();
    let metadata = victim.metadata().unwrap();
    let before = listing(&victim);
    for (number, (kind, name, target)) in [
        (EntryType::Regular, "../victim", ""),
        (EntryType::Regular, victim.to_str().unwrap(), ""),
        (EntryType::Regular, "up/victim", ""),
        (EntryType::Fifo, "up/victim", ""),
        (EntryType::Directory, "up/", ""),
        (EntryType::Link, "twin", "up/victim"),
    ]
    .into_iter()
    .enumerate()
    {
        let mut archive = Vec::new();
        let mut packer = Packer {
            archive: Builder::new(&mut archive),
            links: HashMap::new(),
            links_bytes: 0,
            bytes_left: SIZE,
        };
        for (kind, name, target) in [(EntryType::Symlink, "up", ".."), (kind, name, target)] {
            let header = packer.header(kind, Path::new(name), target.as_bytes(), &metadata);
            let mut header = header.unwrap();
            header.set_cksum();
            packer.archive.append(&header, io::empty()).unwrap();
        }
        drop(packer);
        let root = parent.path().join(number.to_string());
        fs::create_dir(&root).unwrap();
        assert!(unpack(&mut &archive[..], &root).is_err(), "{name}");
        assert!(root.join("up").is_symlink());
        assert_eq!(listing(&victim), before);
    }
}
