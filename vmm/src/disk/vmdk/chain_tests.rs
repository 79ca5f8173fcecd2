//! Snapshot chains, compared with a model and with `qemu-img`.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use proptest::prelude::*;

use super::sample::DeltaFormat::{self, SeSparse, VmfsSparse};
use super::sample::EsxiDisk;
use super::{VmdkChain, VmdkChainError, VmdkFiles, VmdkRange};
use crate::disk::content::tests::{Hand, all, read_through};
use crate::disk::content::{Medium, Parts};

const MIB: u64 = 1 << 20;

/// Files in memory that count their reads.
#[derive(Default)]
struct Folder {
    files: BTreeMap<String, Vec<u8>>,
    reads: Arc<AtomicUsize>,
}

struct Counted(Vec<u8>, Arc<AtomicUsize>);

impl Medium for Counted {
    fn length(&self) -> u64 {
        self.0.length()
    }

    fn read(&self, at: u64, into: &mut [u8]) -> io::Result<()> {
        self.1.fetch_add(1, Ordering::Relaxed);
        Medium::read(&self.0, at, into)
    }
}

impl VmdkFiles for Folder {
    fn open(&mut self, path: &str) -> io::Result<Parts> {
        let bytes = self.files.get(path).ok_or(io::ErrorKind::NotFound)?;
        Ok(Parts::new(Counted(bytes.clone(), self.reads.clone())))
    }
}

impl Folder {
    fn new(disk: &EsxiDisk, base: &[u8]) -> Self {
        let mut folder = Self::default();
        folder.files.extend(disk.files());
        folder.files.insert(disk.flat_name(), base.to_vec());
        folder
    }

    fn file(&mut self, name: &str) -> &mut Vec<u8> {
        self.files.get_mut(name).unwrap()
    }

    fn replace(&mut self, name: &str, from: &str, to: &str) {
        let text = String::from_utf8(self.file(name).clone()).unwrap();
        assert!(text.contains(from), "{from}");
        *self.file(name) = text.replace(from, to).into_bytes();
    }
}

/// Bytes in which every sector is different and none is zero.
fn pattern(seed: u8, length: u64) -> Vec<u8> {
    let mut bytes = vec![seed | 0x80; length as usize];
    for (number, sector) in (0_u32..).zip(bytes.chunks_mut(512)) {
        sector[..4].copy_from_slice(&number.to_le_bytes());
    }
    bytes
}

/// Runs a QEMU tool in `folder`. Returns false if it is not installed.
fn qemu(folder: &Path, program: &str, arguments: &[&str]) -> bool {
    let mut command = Command::new(program);
    match command.args(arguments).current_dir(folder).output() {
        Ok(done) => assert!(done.status.success(), "{arguments:?}: {done:?}"),
        Err(error) => {
            println!("SKIP: {program} does not run: {error}");
            return false;
        }
    }
    true
}

#[test]
fn esxi_chains_read_as_written_and_as_qemu_img_reads_them() {
    let size = 35 * MIB + 4096;
    let base = pattern(0, size);
    // More than 4,096 grains, so that both parts of an SEsparse grain index are used.
    let (large, small) = (pattern(1, 17 * MIB), pattern(2, 8192));
    for [older, newer] in [[VmfsSparse, SeSparse], [SeSparse, VmfsSparse]] {
        let mut disk = EsxiDisk::new("web", size);
        disk.snapshot(older, &[(15 * MIB, &large), (0, &small)]);
        disk.snapshot(older, &[]);
        let writes: [(u64, &[u8]); 4] = [
            (size - 8192, &small),
            (16 * MIB - 4096, &small),
            (4096, &[0; 16384]),
            (20 * MIB, &[0; 8192]),
        ];
        disk.snapshot(newer, &writes);
        disk.snapshot(VmfsSparse, &[(2 * MIB - 512, &small[..1024])]);
        let mut expected = base.clone();
        disk.apply(&mut expected);

        let mut folder = Folder::new(&disk, &base);
        let chain = VmdkChain::open(&mut folder, &disk.top()).unwrap();
        assert_eq!(chain.links().len(), 5);
        assert_eq!(chain.links()[4].cid, Some(0x0a0a_0a00));
        assert_eq!(chain.links()[4].files[1], (disk.flat_name(), size));
        std::thread::scope(|scope| {
            for at in [1, 16 * MIB as usize - 5000, size as usize - 10_000] {
                let (chain, expected) = (&chain, &expected);
                scope.spawn(move || {
                    let mut bytes = [0xee; 10_000];
                    chain.read_at(at as u64, &mut bytes).unwrap();
                    assert!(bytes == expected[at..][..10_000], "at {at}");
                });
            }
        });
        assert!(chain.read_at(size - 1, &mut [0; 2]).is_err());
        assert!(all(chain.into_content().as_mut()).0 == expected);

        let directory = tempfile::tempdir().unwrap();
        for (name, bytes) in &folder.files {
            std::fs::write(directory.path().join(name), bytes).unwrap();
        }
        let convert = ["convert", "-f", "vmdk", "-O", "raw", &disk.top(), "raw"];
        if qemu(directory.path(), "qemu-img", &convert) {
            assert!(std::fs::read(directory.path().join("raw")).unwrap() == expected);
        }
    }
}

#[test]
fn a_hosted_chain_that_qemu_wrote_is_read() {
    let directory = tempfile::tempdir().unwrap();
    let mut expected = pattern(0, 2 * MIB);
    std::fs::write(directory.path().join("old"), &expected).unwrap();
    expected[64 << 10..192 << 10].fill(5);
    for command in [
        "convert -f raw -O vmdk -o subformat=twoGbMaxExtentSparse old a.vmdk",
        "create -f vmdk -b a.vmdk -F vmdk b.vmdk",
    ] {
        let arguments: Vec<_> = command.split(' ').collect();
        if !qemu(directory.path(), "qemu-img", &arguments) {
            return;
        }
    }
    let write = ["-f", "vmdk", "-c", "write -P 5 64k 128k", "b.vmdk"];
    if !qemu(directory.path(), "qemu-io", &write) {
        return;
    }
    let mut folder = Folder::default();
    for name in ["a.vmdk", "a-s001.vmdk", "b.vmdk"] {
        let bytes = std::fs::read(directory.path().join(name)).unwrap();
        folder.files.insert(name.to_owned(), bytes);
    }
    let chain = VmdkChain::open(&mut folder, "b.vmdk").unwrap();
    assert_eq!(chain.links().len(), 2);
    assert!(all(chain.into_content().as_mut()).0 == expected);
}

#[test]
fn fragmented_data_takes_one_read_per_file_and_zeroes_take_none() {
    let (base, block) = (pattern(0, 4 * MIB), pattern(1, 4096));
    let backwards = (0..128).rev().map(|number| (number * 8192, &block[..]));
    let zeroes = vec![0; MIB as usize];
    let writes: Vec<_> = backwards.chain([(2 * MIB, &zeroes[..])]).collect();
    let mut disk = EsxiDisk::new("web", 4 * MIB);
    disk.snapshot(SeSparse, &writes);
    let mut folder = Folder::new(&disk, &base);
    let chain = VmdkChain::open(&mut folder, &disk.top()).unwrap();
    let reads = || folder.reads.swap(0, Ordering::Relaxed);
    reads();

    let range = |zero, length| VmdkRange { zero, length };
    assert_eq!(chain.allocation(0, 4 * MIB).unwrap(), range(false, 2 * MIB));
    assert_eq!(
        chain.allocation(2 * MIB, 2 * MIB).unwrap(),
        range(true, MIB)
    );
    assert_eq!(reads(), 2, "the directory and one table");
    let mut bytes = vec![0xee; MIB as usize];
    chain.read_at(2 * MIB, &mut bytes).unwrap();
    assert!(reads() == 0 && bytes == zeroes);
    chain.read_at(0, &mut bytes).unwrap();
    assert_eq!(reads(), 2, "the delta and the base");
    let mut expected = base;
    disk.apply(&mut expected);
    assert!(bytes == expected[..MIB as usize]);
}

/// The error from opening and reading a changed chain.
fn refusal(format: DeltaFormat, change: impl Fn(&mut Folder)) -> String {
    let mut disk = EsxiDisk::new("web", MIB);
    disk.snapshot(format, &[(0, &[7; 4096])]);
    let mut folder = Folder::new(&disk, &pattern(0, MIB));
    change(&mut folder);
    let chain = VmdkChain::open(&mut folder, &disk.top());
    let read = chain.and_then(|chain| chain.read_at(0, &mut [0; 8192]));
    match read.unwrap_err() {
        VmdkChainError::Image { file, source } => format!("{file}: {source}"),
        other => other.to_string(),
    }
}

#[test]
fn an_inconsistent_chain_is_refused_with_the_file_and_the_cause() {
    const TOP: &str = "web-000001.vmdk";
    for (name, from, to, cause) in [
        ("web.vmdk", "CID=0a0a0a00", "CID=0a0a0aff", "CID mismatch"),
        (TOP, "parentCID=0a0a0a00", "", "CID mismatch"),
        (TOP, "parentFileNameHint", "other", "requires a parent"),
        (TOP, "\"web.vmdk", "\"gone.vmdk", "not read `gone.vmdk`"),
        (TOP, "\"web.vmdk", "\"web-000001.vmdk", "has a loop"),
        (TOP, "RW 2048", "RW 4096", "shorter than"),
        (TOP, " SESPARSE", " VMFSSPARSE", "not in the VMFS sparse"),
        ("web.vmdk", " VMFS ", " VMFSRDM ", "raw device mapping"),
        ("web.vmdk", "\"web-flat", "\"vsan://1", "vSAN"),
        (
            "web.vmdk",
            "#DDB",
            "encryption.keySafe = \"x\"",
            "encryption",
        ),
    ] {
        let error = refusal(SeSparse, |folder| folder.replace(name, from, to));
        assert!(error.contains(cause), "{to}: {error}");
    }
    let (se, vmfs) = ("web-000001-sesparse.vmdk", "web-000001-delta.vmdk");
    for (format, name, at, value, cause) in [
        (SeSparse, se, 8, 9, "unknown variant"),
        (SeSparse, se, 512 + 24, 1, "not closed properly"),
        (SeSparse, se, 8 * 512 + 7, 0x20, "bad grain directory entry"),
        (SeSparse, se, 9 * 512 + 7, 0x40, "bad grain table entry"),
        (SeSparse, se, 9 * 512, 1, "past the end"),
        (VmfsSparse, vmfs, 16, 0, "bad grain size"),
        (VmfsSparse, vmfs, 24, 0, "bad grain directory"),
        (VmfsSparse, vmfs, 5 * 512, 2, "bad grain table entry"),
    ] {
        let error = refusal(format, |folder| folder.file(name)[at] = value);
        assert!(error.contains(name) && error.contains(cause), "{error}");
    }
    let error = refusal(SeSparse, |it| it.file("web-flat.vmdk").truncate(512));
    assert!(error.starts_with("web-flat.vmdk"), "{error}");
}

#[test]
fn references_are_relative_to_the_descriptor() {
    let resolve = |referrer, reference| Folder::default().resolve(referrer, reference);
    assert_eq!(resolve("a.vmdk", "b.vmdk"), "b.vmdk");
    assert_eq!(resolve("[ds 1] vm/a.vmdk", "b.vmdk"), "[ds 1] vm/b.vmdk");
    assert_eq!(resolve("[ds 1] a.vmdk", "b.vmdk"), "[ds 1] b.vmdk");
    assert_eq!(resolve("vm/a.vmdk", "/vmfs/b.vmdk"), "/vmfs/b.vmdk");
}

/// Builds a chain from `data` and checks its content; then damages one file and reads it again.
pub(crate) fn hostile_chain(data: &[u8]) {
    const BLOCKS: u64 = 32;
    let mut hand = Hand(data);
    let mut expected = pattern(0, BLOCKS * 4096);
    let mut disk = EsxiDisk::new("web", BLOCKS * 4096);
    for _ in 0..=hand.byte() % 3 {
        let format = [VmfsSparse, SeSparse][usize::from(hand.byte() % 2)];
        let writes: Vec<_> = (0..hand.byte() % 4)
            .map(|_| {
                let at = u64::from(hand.byte()) % (BLOCKS - 1) * 4096;
                (at, [hand.byte() % 4; 8192])
            })
            .collect();
        let writes: Vec<_> = writes.iter().map(|(at, it)| (*at, &it[..])).collect();
        disk.snapshot(format, &writes);
    }
    let mut folder = Folder::new(&disk, &expected);
    disk.apply(&mut expected);
    let chain = VmdkChain::open(&mut folder, &disk.top()).unwrap();
    assert!(all(chain.into_content().as_mut()).0 == expected);

    let victim = usize::from(hand.byte()) % folder.files.len();
    let file = folder.files.values_mut().nth(victim).unwrap();
    hand.reach_into(file, &[0, 96, 160, 512, 4 * 512, 5 * 512, 8 * 512, 9 * 512]);
    file.truncate(file.len() - usize::from(hand.byte() / 192) * 64);
    if let Ok(chain) = VmdkChain::open(&mut folder, &disk.top()) {
        if let Ok(range) = chain.allocation(0, chain.size()) {
            assert!((1..=chain.size()).contains(&range.length));
        }
        read_through(chain.into_content().as_mut());
    }
}

proptest! {
    #[test]
    fn random_chains_are_read_and_damage_causes_no_panic(
        data in prop::collection::vec(any::<u8>(), 64),
    ) {
        hostile_chain(&data);
    }
}
