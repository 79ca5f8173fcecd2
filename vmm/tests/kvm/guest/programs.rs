//! Small Linux programs for guests, assembled into this binary as data.
#![allow(unsafe_code)] // UNSAFETY: only `global_asm!` assembles code without a further tool.

use super::initramfs::executable;

const BYTES: usize = 512;

std::arch::global_asm!(include_str!("programs.s"), bytes = const BYTES);

// SAFETY: `programs.s` defines each symbol as `BYTES` read-only bytes.
unsafe extern "C" {
    safe static LQX_KEEP_REGISTERS: [u8; BYTES];
    safe static LQX_HYPERVISOR: [u8; BYTES];
}

/// Fills a register of each enabled state component, and writes XCR0 to standard output as four
/// bytes. Then it spins until a register changes, and exits with that component's number.
pub fn keep_registers() -> Vec<u8> {
    executable(&LQX_KEEP_REGISTERS)
}

/// Runs a KVM guest from its reset vector, and exits when that guest does. Standard input, which
/// must be writable, becomes the 8 KiB of memory below 4 GiB.
pub fn hypervisor() -> Vec<u8> {
    executable(&LQX_HYPERVISOR)
}
