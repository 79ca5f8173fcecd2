//! Checks, before the first write, that this machine can boot the installed system.

use api::{ApiError, ErrorCode};
use boot_trust::authenticode::{self, SignatureError};

use super::Environment;
use crate::host::partitions::ReadOnly;
use crate::host::read_at::ReadAt;
use crate::host::trust::Trust;
use crate::host::uki::Uki;
use crate::host::update::{UpdateError, check_databases};
use crate::host::{Roots, text};
use crate::report::chain;

/// Whether 64-bit UEFI firmware started this system.
pub(super) fn is_uefi(roots: &Roots) -> bool {
    let efi = roots.sys.join("firmware/efi");
    efi.exists() && text(efi.join("fw_platform_size")) != "32"
}

pub(super) fn check_firmware(environment: &Environment) -> Result<(), ApiError> {
    if is_uefi(&environment.roots) || environment.cmdline.allow_bios {
        return Ok(());
    }
    Err(ApiError::new(
        ErrorCode::Invalid,
        "this machine did not boot in 64-bit UEFI mode",
        "nothing was written; turn off legacy BIOS mode (CSM) in the firmware setup",
    ))
}

/// Refuses an EFI program that is damaged, or that Secure Boot would not start.
pub(super) fn check_program(
    environment: &Environment,
    name: &str,
    file: &dyn ReadAt,
) -> Result<(), ApiError> {
    verify(environment, file).map_err(|error| {
        let hint = match error {
            UpdateError::NotEnrolled => "enroll db.cer in the firmware setup",
            _ => "replace the medium or the file on the boot server",
        };
        let message = format!("the {name} would not boot: {}", chain(&error));
        ApiError::new(ErrorCode::Invalid, message, hint)
    })
}

fn verify(environment: &Environment, file: &dyn ReadAt) -> Result<(), UpdateError> {
    use SignatureError::{NotPe, Unsigned, Untrusted};
    if Uki::of(file).is_some_and(|uki| file.len() < uki.len) {
        return Err(SignatureError::Truncated.into());
    }
    let is_enforced = Trust::of_machine(&environment.roots).secure_boot;
    let mut reader = ReadOnly { disk: file, at: 0 };
    match authenticode::verify_with_digest(&mut reader, &environment.keys) {
        Ok(verified) if is_enforced => check_databases(&environment.roots, &verified),
        // Without Secure Boot, a signature is only a checksum.
        Err(NotPe | Unsigned | Untrusted) if !is_enforced => Ok(()),
        other => Ok(other.map(drop)?),
    }
}
