//! The firmware that guests run: OVMF with its variable templates, and SeaBIOS.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use boot_trust::variables::{Store, enroll_2023};
use x509_parser::pem::parse_x509_pem;

use super::ovmf_pvscsi::PvscsiFirmware;
use super::seabios;
use crate::tree::Tree;

/// Debian's OVMF.
pub(super) const CODE: &str = "usr/share/OVMF/OVMF_CODE_4M.fd";
/// Files that are copied unchanged.
const FILES: [&str; 3] = [
    CODE,
    "usr/share/OVMF/OVMF_VARS_4M.fd",
    "usr/share/seabios/vgabios-stdvga.bin",
];
/// Debian's template has only Microsoft's 2011 certificates.
const SECURE_TEMPLATE: &str = "usr/share/OVMF/OVMF_VARS_4M.ms.fd";
const CERTIFICATE_FOLDER: &str = "usr/lib/python3/dist-packages/virt/firmware/certs/microsoft.com";
const CERTIFICATES: [&str; 4] = [
    "ms-kek-2023.pem",
    "windows-2023.pem",
    "ms-uefi-2023.pem",
    "ms-uefi-rom-2023.pem",
];

/// Adds the firmware from the packages unpacked in `root`.
pub(super) fn add(
    tree: &mut Tree,
    root: &Path,
    pvscsi: &PvscsiFirmware,
    bios: &Path,
) -> Result<()> {
    tree.file(seabios::FILE, 0o644, bios)?;
    tree.file("usr/share/OVMF/OVMF_CODE_4M.pvscsi.fd", 0o644, &pvscsi.code)?;
    tree.file("usr/share/OVMF/OVMF_CODE_4M.lqx4.fd", 0o644, &pvscsi.lqx4)?;
    tree.file("usr/share/OVMF/License.txt", 0o644, &pvscsi.licence)?;
    for file in FILES {
        let from = fs::canonicalize(root.join(file))
            .with_context(|| format!("no package in debian.lock provides /{file}"))?;
        tree.file(file, 0o644, &from)?;
    }
    let read = |name: &&str| -> Result<Vec<u8>> {
        let path = root.join(CERTIFICATE_FOLDER).join(name);
        let context = || format!("reading {}", path.display());
        let text = fs::read(&path).with_context(context)?;
        let (_, pem) = parse_x509_pem(&text).ok().with_context(context)?;
        Ok(pem.contents)
    };
    let certificates = CERTIFICATES.iter().map(read).collect::<Result<Vec<_>>>()?;
    let mut template = fs::read(root.join(SECURE_TEMPLATE))?;
    enroll_2023(&mut template, &certificates).context("enrolling the 2023 certificates")?;
    let enrolled = Store::parse(&template)?.certificates();
    ensure!(
        certificates.iter().all(|it| enrolled.contains(it)),
        "{SECURE_TEMPLATE} lacks a 2011 certificate, so its successor was not enrolled"
    );
    tree.bytes(SECURE_TEMPLATE, 0o644, template)
}
