//! Starts a tiny machine with KVM. The presence of `/dev/kvm` proves nothing: some hosts create a
//! VM but never run its code, and others offer their guests no virtualization.

use std::fs;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail};

use super::Accelerator;
use crate::{process, qemu};

/// Reports whether its CPU has VMX or SVM.
const FIRMWARE: &[&[u8]] = &[
    &[0x66, 0xb8, 1, 0, 0, 0, 0x0f, 0xa2],    // mov eax, 1; cpuid
    &[0x83, 0xe1, 0x20, 0x89, 0xce],          // and cx, VMX; mov si, cx
    &[0x66, 0xb8, 1, 0, 0, 0x80, 0x0f, 0xa2], // mov eax, 0x80000001; cpuid
    &[0x83, 0xe1, 0x04, 0x09, 0xf1],          // and cx, SVM; or cx, si
    &[0x0f, 0x95, 0xc0, 0x0c, 0x10],          // setnz al; or al, 0x10
    &[0xe6, 0xf4, 0xf4],                      // out 0xf4, al; hlt
];
const STATUS_NOT_NESTED: i32 = 33;
const STATUS_NESTED: i32 = 35;

/// Succeeds if the QEMU of `command` runs a machine with nested virtualization within `limit`.
pub(super) fn nested_kvm(mut command: Command, limit: Duration) -> Result<()> {
    command.args(Accelerator::Kvm.arguments());
    let _firmware = qemu::with_firmware(&mut command, FIRMWARE.concat())?;
    let errors = tempfile::NamedTempFile::new()?;
    command.stdin(Stdio::null()).stdout(Stdio::null());
    command.stderr(errors.reopen()?);
    let mut child = process::spawn(command)?;
    let status = process::wait_or_kill(&mut child, limit)?
        .with_context(|| format!("a test machine did not finish within {limit:?}"))?;
    let message = fs::read_to_string(&errors)?.trim().replace('\n', "; ");
    match status.code() {
        Some(STATUS_NESTED) => Ok(()),
        Some(STATUS_NOT_NESTED) => {
            bail!("nested virtualization is off; load kvm_intel or kvm_amd with nested=1")
        }
        _ if message.contains("Permission denied") => bail!("{message}; join the group `kvm`"),
        _ => bail!("a test machine failed ({status}): {message}"),
    }
}
