//! A copy of Debian's OVMF with EDK II's PVSCSI driver, which Debian does not enable.
//!
//! Only the driver is compiled. It is added to the DXE volume, whose contents Secure Boot trusts.
//! An option ROM would be trusted too, but would change the saved state of the controller.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use uuid::Uuid;

use super::packages::PackageSet;
use super::source::SourcePackage;
use super::{PackageRecord, firmware_volume, guest_firmware};
use crate::cache;
use crate::digest::{self, Inputs};
use crate::paths::Paths;
use crate::tool::{run, tool};

const VERSION: &str = "2022.11";
/// Debian's patches do not change the driver, and their archive leaves the mirrors at each update.
const SOURCE: SourcePackage = SourcePackage {
    pool: "pool/main/e/edk2",
    original: (
        "edk2_2022.11.orig.tar.xz",
        "64257dd8a2778c969b8a869cd3b6eda2db2a346bfcf24dc729859745968f1fd6",
    ),
    debian: None,
};
/// `FILE_GUID` in `PvScsiDxe.inf`.
const DRIVER_GUID: Uuid = Uuid::from_u128(0x30346b14_1580_4781_879d_ba0c55ae9bb2);
/// The driver as Debian 12's toolchain builds it. Guests measure it into PCR 0.
const DRIVER_SHA256: &str = "0bb1ea2348e0d5d556cee760602c3d87e79413f13a0f0f5cb0ae86e05da5504d";
const MAIN: &str = include_str!("pvscsi_driver.c");
/// A file of the driver, a text in it, and its replacement.
const PATCHES: [(&str, &str, &str); 2] = [
    // The driver has one request in flight. Reading 128 KiB at a time instead of 8 KiB saves most
    // round trips to the storage.
    ("PvScsi.h", "Data[0x2000]", "Data[0x20000]"),
    ("PvScsi.c", "&PvScsiGetNextTargetLun", "&GetNextDisk"),
];
const COMPILE: &str = "-c driver.c -I. -IMdePkg/Include -IMdePkg/Include/X64 \
    -IMdePkg/Library/BaseLib -IOvmfPkg/Include -Os -std=gnu17 -march=x86-64 -mgeneral-regs-only \
    -mno-red-zone -ffreestanding -fwhole-program -fpie -fshort-wchar -fno-strict-aliasing \
    -fno-stack-protector -fcf-protection=none -fno-asynchronous-unwind-tables -fno-ident";
/// Subsystem 11 is a boot service driver.
const LINK: &str = "-m i386pep --subsystem 11 --entry Entry --image-base 0 \
    --enable-reloc-section --no-insert-timestamp --strip-all -o driver.efi driver.o";

/// The built files, in the user's cache.
#[derive(Debug)]
pub struct PvscsiFirmware {
    /// The replacement for `OVMF_CODE_4M.fd`.
    pub code: PathBuf,
    /// EDK II's licence.
    pub licence: PathBuf,
}

/// Builds the firmware unless it is cached.
pub fn prepare(paths: &Paths) -> Result<PvscsiFirmware> {
    let host = PackageSet::HOST.unpack(paths)?;
    let inputs = Inputs::default()
        .value("packages", &host.digest)
        .value("main", MAIN)
        .value("recipe", include_str!("ovmf_pvscsi.rs"))
        .value("volume", include_str!("firmware_volume.rs"))
        .finish();
    let entry = cache::entry(&paths.user_cache().join("ovmf"), "pvscsi", &inputs);
    let files = |dir: &Path| PvscsiFirmware {
        code: dir.join("code.fd"),
        licence: dir.join("License.txt"),
    };
    cache::ensure(&entry, |dir| {
        let source = dir.join("source");
        SOURCE.unpack(&source)?;
        let stock = fs::read(host.root.join(guest_firmware::CODE))?;
        let code = firmware_volume::add_driver(stock, DRIVER_GUID, &compile(&source)?)?;
        fs::write(files(dir).code, code)?;
        fs::copy(source.join("License.txt"), files(dir).licence)?;
        Ok(fs::remove_dir_all(source)?)
    })
    .context("adding the PVSCSI driver to OVMF")?;
    Ok(files(&entry))
}

/// The driver's source, for the manifest and the SBOM.
pub(super) fn record() -> PackageRecord {
    PackageRecord {
        name: "edk2".to_owned(),
        version: VERSION.to_owned(),
        sha256: SOURCE.original.1.to_owned(),
    }
}

fn compile(source: &Path) -> Result<Vec<u8>> {
    for (name, old, new) in PATCHES {
        let path = source.join("OvmfPkg/PvScsiDxe").join(name);
        let text = fs::read_to_string(&path)?;
        ensure!(text.contains(old), "{name} has no `{old}`");
        fs::write(path, text.replace(old, new))?;
    }
    fs::write(source.join("driver.c"), MAIN)?;
    for (program, arguments) in [("gcc", COMPILE), ("ld", LINK)] {
        run(tool(program)
            .args(arguments.split_whitespace())
            .current_dir(source))?;
    }
    let driver = fs::read(source.join("driver.efi"))?;
    let sha256 = digest::of_bytes(&driver);
    if sha256 != DRIVER_SHA256 {
        eprintln!(
            "warning: this toolchain builds a different PVSCSI driver (SHA-256 {sha256}); \
             guests that boot from PVSCSI get another PCR 0 than with a Debian 12 build"
        );
    }
    Ok(driver)
}
