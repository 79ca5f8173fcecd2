//! Prepares a VM's firmware for launch: opens its code, and updates Secure Boot certificates.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;

use boot_trust::variables::{self, Store};
use hostd_storage::FirmwareFiles;
use hostd_storage::firmware::SECURE_TEMPLATE;
use vmm::crypt::CryptFile;

use crate::plan::PlannedBoot;

/// SeaBIOS in the host image. Resumed guests also get this ROM, so its layout must never change.
const BIOS: &str = "/usr/share/seabios/bios-256k.bin";
const VGA_BIOS: &str = "/usr/share/seabios/vgabios-stdvga.bin";

/// Opens the UEFI code that replaces the default, if the VM needs it.
///
/// The variants differ from Debian's OVMF only in the compressed volume, which a guest reads once
/// at power-on, so a running or saved guest can continue with any of them.
pub(crate) fn open_uefi(boot: &PlannedBoot) -> io::Result<Option<File>> {
    let PlannedBoot::Firmware { code, .. } = boot else {
        return Ok(None);
    };
    let open = |variant| File::open(format!("/usr/share/OVMF/OVMF_CODE_4M.{variant}.fd"));
    code.variant().map(open).transpose()
}

/// Opens the BIOS and the video BIOS.
pub(crate) fn open_bios() -> io::Result<[File; 2]> {
    Ok([File::open(BIOS)?, File::open(VGA_BIOS)?])
}

/// Adds the certificates that new VMs get to the locked variable store of a VM that is not running.
pub(crate) fn enroll_certificates(files: &FirmwareFiles) -> io::Result<()> {
    let file = CryptFile::new(&files.variables, files.key.clone());
    enroll_from(&fs::read(SECURE_TEMPLATE)?, &file)
}

fn enroll_from(template: &[u8], file: &CryptFile<&File>) -> io::Result<()> {
    let mut current = vec![0; template.len()];
    file.read_exact_at(&mut current, 0)?;
    let certificates = Store::parse(template).map(|store| store.certificates());
    let writes = certificates.and_then(|all| variables::enroll_2023(&mut current, &all));
    for write in writes.map_err(io::Error::other)? {
        file.write_all_at(&write.bytes, write.offset as u64)?;
        file.file().sync_data()?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Uses the store of Debian's `ovmf` package. Subjects stand in for the new certificates.
    #[test]
    fn an_older_vm_gets_the_certificates_of_the_template() {
        let old = fs::read(SECURE_TEMPLATE).unwrap();
        let subjects = [
            "Microsoft Corporation KEK 2K CA 2023",
            "Windows UEFI CA 2023",
            "Microsoft UEFI CA 2023",
            "Microsoft Option ROM UEFI CA 2023",
        ];
        let mut template = old.clone();
        variables::enroll_2023(&mut template, &subjects.map(Vec::from)).unwrap();
        let file = tempfile::NamedTempFile::new().unwrap();
        let boot_order = b"the record behind the variables";
        fs::write(&file, [&old[..], boot_order].concat()).unwrap();

        enroll_from(&template, &CryptFile::new(file.as_file(), None)).unwrap();
        let new = fs::read(&file).unwrap();
        assert!(new == [&template[..], boot_order].concat());
        let text = String::from_utf8_lossy(&new);
        assert!(subjects.iter().all(|subject| text.contains(subject)));
    }
}
