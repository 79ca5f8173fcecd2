//! The contents of source disks, and their comparison with imported volumes.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail, ensure};
use image::tool::{run, tool};
use sha2::{Digest, Sha256};
use testbed::lab::hexadecimal;
use testbed::mbr_debian::PARTITION;
use vmm::disk::content::{DeltaFormat, EsxiDisk};

pub const MIB: usize = 1 << 20;
const SECTOR: usize = 512;

pub type Checksums = BTreeMap<PathBuf, String>;

/// Bytes in which every sector differs from all others, also from those of other seeds.
pub fn pattern(seed: u8, length: usize) -> Vec<u8> {
    let mut bytes = vec![seed; length];
    for (number, sector) in bytes.chunks_mut(SECTOR).enumerate() {
        sector[..8].copy_from_slice(&(number as u64).to_le_bytes());
    }
    bytes
}

/// A boot disk, extended with a pattern.
pub fn extended(image: &Path, seed: u8, length: usize) -> Result<Vec<u8>> {
    let (boot, mut bytes) = (fs::read(image)?, pattern(seed, length));
    bytes[..boot.len()].copy_from_slice(&boot);
    Ok(bytes)
}

/// Writes the files of a disk with two snapshots. Returns the disk's current content.
pub fn write_chain(directory: &Path, name: &str, formats: [DeltaFormat; 2]) -> Result<Vec<u8>> {
    let mut content = pattern(10, 20 * MIB);
    let (older, newer, zeroes) = (pattern(11, 3 << 16), pattern(12, 8192), vec![0; 1 << 17]);
    let mut disk = EsxiDisk::new(name, content.len() as u64);
    disk.snapshot(formats[0], &[(4096, &older), (17 << 20, &older)]);
    disk.snapshot(
        formats[1],
        &[(8192, &newer), (3 << 20, &newer), (17 << 20, &zeroes)],
    );
    fs::write(directory.join(disk.flat_name()), &content)?;
    for (file, bytes) in disk.files() {
        fs::write(directory.join(file), bytes)?;
    }
    disk.apply(&mut content);
    Ok(content)
}

/// The descriptors that [`write_chain`] writes, newest first.
pub fn descriptors(name: &str) -> [String; 3] {
    ["-000002", "-000001", ""].map(|link| format!("{name}{link}.vmdk"))
}

pub fn sha256(bytes: &[u8]) -> String {
    hexadecimal(&Sha256::digest(bytes))
}

/// The checksums of all files below a directory.
pub fn checksums(directory: &Path) -> Result<Checksums> {
    let mut all = Checksums::new();
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let (kind, path) = (entry.file_type()?, entry.path());
        if kind.is_dir() {
            all.extend(checksums(&path)?);
        } else if kind.is_file() {
            let checksum = sha256(&fs::read(&path)?);
            all.insert(path, checksum);
        }
    }
    Ok(all)
}

/// Compares a volume with its source. A volume is padded with zeroes to whole MiB.
pub fn compare(found: &[u8], expected: &[u8]) -> Result<()> {
    let length = expected.len().next_multiple_of(MIB);
    ensure!(found.len() == length, "{} bytes, not {length}", found.len());
    let (found, padding) = found.split_at(expected.len());
    ensure!(padding.iter().all(|byte| *byte == 0), "data in the padding");
    let sectors = found.chunks(SECTOR).zip(expected.chunks(SECTOR));
    let mut wrong = sectors.enumerate().filter(|(_, pair)| pair.0 != pair.1);
    let Some((number, (found, expected))) = wrong.next() else {
        return Ok(());
    };
    bail!(
        "{} sectors differ; the first, at byte {}, begins with {:02x?} instead of {:02x?}",
        1 + wrong.count(),
        number * SECTOR,
        &found[..16],
        &expected[..16]
    )
}

/// Compares a boot disk whose guest has written to its file system. All bytes outside the file
/// system and all files of the source must match, and the file system must be consistent.
pub fn compare_boot_disk(mut found: Vec<u8>, expected: &[u8], work: &Path) -> Result<()> {
    let imported = unpack(&found, &work.join("imported"))?;
    let original = unpack(expected, &work.join("original"))?;
    ensure!(original.contains_key(Path::new("vmlinuz")), "{original:?}");
    for (path, checksum) in &original {
        let is_intact = imported.get(path) == Some(checksum);
        ensure!(is_intact, "{} differs or is missing", path.display());
    }
    found[PARTITION].copy_from_slice(&expected[PARTITION]);
    compare(&found, expected).context("outside the file system")
}

/// Checks a boot disk's file system. Returns the checksums of its files by their relative paths.
fn unpack(disk: &[u8], root: &Path) -> Result<Checksums> {
    let image = root.with_extension("ext4");
    fs::write(
        &image,
        disk.get(PARTITION).context("the disk is too short")?,
    )?;
    let check = tool("e2fsck").arg("-fn").arg(&image).output()?;
    let report = String::from_utf8_lossy(&check.stdout);
    ensure!(check.status.success(), "{}: {report}", image.display());
    fs::create_dir_all(root)?;
    run(tool("debugfs")
        .current_dir(root)
        .args(["-R", "rdump / ."])
        .arg(image.canonicalize()?))?;
    let mut files = Checksums::new();
    for (path, checksum) in checksums(root)? {
        files.insert(path.strip_prefix(root)?.to_owned(), checksum);
    }
    Ok(files)
}
