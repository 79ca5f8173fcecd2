//! Debian's SeaBIOS 1.16.2 with two corrections to its LSI driver, `src/hw/mpt-scsi.c`.
//!
//! The corrections replace instructions in place, because a rebuild would move code. A guest runs
//! a copy of the BIOS in its RAM, but gets the ROM of whichever host resumes it. When it reboots
//! through the BIOS, `qemu_reboot` copies that ROM over itself while it runs. The ROMs of all
//! releases must therefore have the same layout.

use std::fs;
use std::path::PathBuf;

use anyhow::{Context, Result, ensure};

use super::packages::PackageSet;
use crate::cache;
use crate::digest::{self, Inputs};
use crate::paths::Paths;

/// The BIOS in Debian's package and in the image.
pub(super) const FILE: &str = "usr/share/seabios/bios-256k.bin";
/// The notice of our changes in the SBOM.
pub(crate) const NOTICE: &str = "bios-256k.bin has two corrections to its LSI driver, which \
    image/src/base/seabios.rs applies.";
/// That file in `seabios` 1.16.2-1.
const ORIGINAL_SHA256: &str = "2da2018c7555e50b660a84a273a14a79cb87b9070fe6a90e9f151a53e357f7e6";
/// File offsets in the 16-bit code of `mpt_scsi_cmd`, and the instructions that replace six bytes.
const PATCHES: [(usize, [u8; 6]); 2] = [
    // GCC clears the request on the stack with `rep stos`, but ES names another segment unless the
    // PM timer was just read. With a stable KVM clock, each command zeroed 56 bytes above 1 MiB.
    // `mov ecx, 14` becomes `push ss; pop es; mov cx, 14; nop`.
    (0x3_f8ed, [0x16, 0x07, 0xb9, 0x0e, 0x00, 0x90]),
    // After an error, the driver gives the controller the offset of `reply_msg` instead of its
    // address, `MAKE_FLATPTR(SEG_LOW, reply_msg)`. The next error overwrote that offset in memory.
    // `mov eax, 0xf45c` becomes `mov eax, 0xe8c5c`.
    (0x3_fa12, [0x66, 0xb8, 0x5c, 0x8c, 0x0e, 0x00]),
];

/// Returns the corrected BIOS, in the user's cache.
pub fn prepare(paths: &Paths) -> Result<PathBuf> {
    let host = PackageSet::HOST.unpack(paths)?;
    let inputs = Inputs::default()
        .value("packages", &host.digest)
        .value("recipe", include_str!("seabios.rs"))
        .finish();
    let entry = cache::entry(&paths.user_cache().join("seabios"), "lsi", &inputs);
    cache::ensure(&entry, |dir| {
        let bios = patch(fs::read(host.root.join(FILE))?)?;
        Ok(fs::write(dir.join("bios.bin"), bios)?)
    })
    .with_context(|| format!("correcting /{FILE}"))?;
    Ok(entry.join("bios.bin"))
}

fn patch(mut bios: Vec<u8>) -> Result<Vec<u8>> {
    let sha256 = digest::of_bytes(&bios);
    ensure!(
        sha256 == ORIGINAL_SHA256,
        "the file has SHA-256 {sha256}, but the corrections and running guests need the layout of \
         seabios 1.16.2-1; pin that version in debian.lock"
    );
    for (offset, code) in PATCHES {
        bios[offset..][..code.len()].copy_from_slice(&code);
    }
    Ok(bios)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_build_of_the_bios_is_refused() {
        let error = patch(vec![0; 256 << 10]).unwrap_err().to_string();
        assert!(error.contains("seabios 1.16.2-1"), "{error}");
    }
}
