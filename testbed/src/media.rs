//! Disks and media of test machines: copies, blanks, seeds.

use std::fs::{self, File};
use std::io::{Read, Seek, SeekFrom, Write};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, bail};
use regex::bytes::Regex;
use rustix::fs::SeekFrom as Holes;
use sha2::{Digest, Sha256};

use crate::needs;

/// A blank disk of `bytes`, taking no space until written.
pub fn blank(path: &Path, bytes: u64) -> Result<()> {
    let file = File::create(path).with_context(|| format!("creating {}", path.display()))?;
    file.set_len(bytes)?;
    Ok(())
}

/// Copies a disk; holes stay holes.
pub fn copy(from: &Path, to: &Path) -> Result<()> {
    let mut source = File::open(from).with_context(|| format!("opening {}", from.display()))?;
    let mut target = File::create(to).with_context(|| format!("creating {}", to.display()))?;
    target.set_len(source.metadata()?.len())?;
    for data in written(&source)? {
        source.seek(SeekFrom::Start(data.start))?;
        target.seek(SeekFrom::Start(data.start))?;
        std::io::copy(
            &mut Read::by_ref(&mut source).take(data.end - data.start),
            &mut target,
        )
        .with_context(|| format!("copying to {}", to.display()))?;
    }
    Ok(())
}

/// Of what is on a disk, and where. Most of it is holes, which would take minutes to read.
pub fn digest(path: &Path) -> Result<Vec<u8>> {
    let disk = File::open(path).with_context(|| format!("opening {}", path.display()))?;
    let (mut hash, mut page) = (Sha256::new(), [0; 4096]);
    for data in written(&disk)? {
        for at in data.step_by(page.len()) {
            disk.read_exact_at(&mut page, at)?;
            if page != [0; 4096] {
                hash.update(at.to_le_bytes());
                hash.update(page);
            }
        }
    }
    Ok(hash.finalize().to_vec())
}

/// Whether `text` is anywhere on a disk.
pub fn contains(path: &Path, text: &str) -> Result<bool> {
    let disk = File::open(path).with_context(|| format!("opening {}", path.display()))?;
    Ok(!find(&disk, &Regex::new(&regex::escape(text))?)?.is_empty())
}

/// The offset and the bytes of each match on a disk. The pattern must match at most 4 KiB.
pub fn find(disk: &File, pattern: &Regex) -> Result<Vec<(u64, Vec<u8>)>> {
    const CHUNK: usize = 4 << 20;
    // Chunks overlap, so that a match can cross their boundary.
    let (mut buffer, mut found) = (vec![0; CHUNK + 4096], Vec::new());
    for data in written(disk)? {
        for at in data.clone().step_by(CHUNK) {
            let len = buffer.len().min(usize::try_from(data.end - at)?);
            disk.read_exact_at(&mut buffer[..len], at)?;
            let matches = pattern.find_iter(&buffer[..len]);
            let own = matches.filter(|it| it.start() < CHUNK);
            found.extend(own.map(|it| (at + it.start() as u64, it.as_bytes().to_vec())));
        }
    }
    Ok(found)
}

/// Where a file is no hole.
fn written(file: &File) -> Result<Vec<Range<u64>>> {
    let (mut found, mut at) = (Vec::new(), 0);
    while let Ok(data) = rustix::fs::seek(file, Holes::Data(at)) {
        at = rustix::fs::seek(file, Holes::Hole(data))?;
        found.push(data..at);
    }
    Ok(found)
}

/// A disk as an operating system's installer leaves it: GPT, an EFI system partition, this loader where firmware looks by itself.
pub fn bootable(path: &Path, loader: &Path) -> Result<()> {
    const SECTOR: u64 = 512;
    const START: u64 = 2048;
    let format =
        needs::program("mkfs.vfat").context("mkfs.vfat is not installed (package dosfstools)")?;
    let (folder, copy) = (
        needs::program("mmd").context("mmd is not installed (package mtools)")?,
        needs::program("mcopy").context("mcopy is not installed (package mtools)")?,
    );
    let sectors = fs::metadata(loader)?.len().div_ceil(1 << 20) * 2048 + 4096;
    blank(path, (START + sectors + 2048) * SECTOR)?;
    // Firmware takes no notice of a table without it.
    let last = fs::metadata(path)?.len() / SECTOR - 1;
    gpt::mbr::ProtectiveMBR::with_lb_size(u32::try_from(last)?)
        .overwrite_lba0(&mut File::options().write(true).open(path)?)?;
    let config = gpt::GptConfig::new().writable(true);
    let mut table = config.create(path).context("making a partition table")?;
    let kind = gpt::partition_types::EFI;
    table.add_partition("esp", sectors * SECTOR, kind, 0, Some(START))?;
    table.write()?;
    run(Command::new(format)
        .args(["--offset", &START.to_string()])
        .arg(path)
        .arg((sectors / 2).to_string()))?;
    let at = format!("{}@@{}", path.display(), START * SECTOR);
    run(Command::new(folder).args(["-i", &at, "::EFI", "::EFI/BOOT"]))?;
    run(Command::new(copy)
        .args(["-i", &at])
        .arg(loader)
        .arg("::EFI/BOOT/BOOTX64.EFI"))
}

/// A volume labelled `LQX_SEED` with `seed.toml` on it.
pub fn seed(path: &Path, seed: &str) -> Result<()> {
    seed_bytes(path, seed.as_bytes())
}

/// Like [`seed`], for a file in any encoding.
pub fn seed_bytes(path: &Path, seed: &[u8]) -> Result<()> {
    let format =
        needs::program("mkfs.vfat").context("mkfs.vfat is not installed (package dosfstools)")?;
    let copy = needs::program("mcopy").context("mcopy is not installed (package mtools)")?;
    blank(path, 4 << 20)?;
    run(Command::new(format).args(["-n", "LQX_SEED"]).arg(path))?;
    let file = path.with_extension("seed.toml");
    File::create(&file)?.write_all(seed)?;
    run(Command::new(copy)
        .arg("-i")
        .arg(path)
        .arg(&file)
        .arg("::seed.toml"))?;
    fs::remove_file(&file)?;
    Ok(())
}

/// A compressed qcow2 image of a disk of `mib` MiB, and what is on it: noise, holes and repetition.
pub fn packed(path: &Path, mib: usize) -> Result<Vec<u8>> {
    let tool =
        needs::program("qemu-img").context("qemu-img is not installed (package qemu-utils)")?;
    let mut content = vec![0; mib << 20];
    let mut noise = 1_u32;
    for (number, piece) in content.chunks_mut(64 << 10).enumerate() {
        match number % 4 {
            0 => piece.fill_with(|| {
                noise = noise.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
                (noise >> 24) as u8
            }),
            1 => piece.fill((number % 251) as u8),
            _ => {}
        }
    }
    let raw = path.with_extension("raw");
    fs::write(&raw, &content)?;
    run(Command::new(tool)
        .args(["convert", "-c", "-f", "raw", "-O", "qcow2"])
        .arg(&raw)
        .arg(path))?;
    fs::remove_file(&raw)?;
    Ok(content)
}

/// The GUID of a partitioned disk: for an installed one that is the install's own identity.
pub fn disk_guid(path: &Path) -> Result<uuid::Uuid> {
    let table = gpt::GptConfig::new()
        .open(path)
        .with_context(|| format!("reading the partition table of {}", path.display()))?;
    Ok(*table.guid())
}

fn run(command: &mut Command) -> Result<()> {
    let output = command
        .output()
        .with_context(|| format!("starting {:?}", command.get_program()))?;
    if !output.status.success() {
        bail!("{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use super::*;

    #[test]
    fn a_copied_disk_is_the_same_until_a_hole_is_written_to() {
        let folder = tempfile::tempdir().unwrap();
        let (one, two) = (folder.path().join("one"), folder.path().join("two"));
        blank(&one, 64 << 20).unwrap();
        let mut file = File::options().write(true).open(&one).unwrap();
        file.seek(SeekFrom::Start(32 << 20)).unwrap();
        file.write_all(b"data").unwrap();
        drop(file);
        copy(&one, &two).unwrap();
        assert!(fs::read(&one).unwrap() == fs::read(&two).unwrap());
        assert!(fs::metadata(&two).unwrap().blocks() * 512 < 1 << 20);

        let before = digest(&one).unwrap();
        assert_eq!(digest(&two).unwrap(), before);
        let file = File::options().write(true).open(&two).unwrap();
        file.write_all_at(b"x", 48 << 20).unwrap();
        assert_ne!(digest(&two).unwrap(), before);
    }
}
