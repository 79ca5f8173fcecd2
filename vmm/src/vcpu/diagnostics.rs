//! Handles the exits that show a guest in trouble, and records why.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, PoisonError};

use kvm_bindings::{kvm_regs, kvm_sregs};
use kvm_ioctls::VcpuFd;
use vm_memory::{Bytes, GuestAddress};

use crate::arch::x86_64::hyperv;
use crate::control::GuestCrash;
use crate::crash::CrashRecord;
use crate::memory::GuestMemory;
use crate::metrics::{Counter, Registry};
use crate::report::chain;

/// Keeps a guest from filling the log by scanning all MSRs.
const LOGGED_MSRS_MAX: usize = 64;
/// The length of the longest instruction.
const INSTRUCTION_BYTES: u64 = 15;
/// The address of the first instruction after a reset.
const RESET_VECTOR: u64 = 0xffff_fff0;

/// Shared by all vCPUs of a VM.
pub(crate) struct Diagnostics {
    crash: CrashRecord,
    memory: Arc<GuestMemory>,
    ignores_unknown_msrs: bool,
    logged_msrs: Mutex<BTreeSet<u32>>,
    unknown_msr_accesses: Counter,
}

impl Diagnostics {
    pub(crate) fn new(
        crash: CrashRecord,
        memory: Arc<GuestMemory>,
        ignores_unknown_msrs: bool,
        metrics: &Registry,
    ) -> Self {
        Self {
            crash,
            memory,
            ignores_unknown_msrs,
            logged_msrs: Mutex::default(),
            unknown_msr_accesses: metrics.counter("unknown_msr_accesses_total"),
        }
    }

    /// Records a read of an unknown MSR, or a write of a value. Returns whether it must fault.
    pub(super) fn unknown_msr(&self, index: u32, written: Option<u64>) -> bool {
        self.unknown_msr_accesses.count();
        if let Some(line) = self.unknown_msr_line(index, written) {
            eprintln!("vmm: {line}");
        }
        !self.ignores_unknown_msrs
    }

    /// The log line for an access, if it is the first to that register and within the limit.
    fn unknown_msr_line(&self, index: u32, written: Option<u64>) -> Option<String> {
        let mut logged = self
            .logged_msrs
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        if logged.len() == LOGGED_MSRS_MAX || !logged.insert(index) {
            return None;
        }
        let access = written.map_or("read".to_owned(), |value| format!("wrote {value:#x} to"));
        let outcome = match self.ignores_unknown_msrs {
            true => "ignored",
            false => "#GP injected",
        };
        let last = match logged.len() {
            LOGGED_MSRS_MAX => "; further MSRs are not logged",
            _ => "",
        };
        Some(format!(
            "the guest {access} unknown MSR {index:#x} ({outcome}){last}"
        ))
    }

    /// Records the stop code in Hyper-V's crash registers.
    pub(super) fn hyperv_crash(&self, vcpu: &VcpuFd) {
        let crash = hyperv::read_crash(vcpu).unwrap_or_else(|error| {
            if self.crash.get().is_none() {
                eprintln!("vmm: could not read the stop code: {}", chain(&error));
            }
            GuestCrash::default()
        });
        self.crash.report(crash);
    }

    /// Logs the registers of a vCPU that cannot continue. Returns `what` with the instruction.
    pub(super) fn fault(&self, index: usize, what: &str, vcpu: &VcpuFd) -> String {
        let (summary, registers) = match (vcpu.get_regs(), vcpu.get_sregs()) {
            (Ok(regs), Ok(sregs)) => {
                let address = match sregs.cs.l {
                    0 => sregs.cs.base.wrapping_add(regs.rip) & 0xffff_ffff,
                    _ => regs.rip,
                };
                let code = self.instruction(vcpu, address);
                match address {
                    // KVM resets an AMD vCPU at a triple fault, before the VMM can read it.
                    RESET_VECTOR => (
                        format!("{what} with the vCPU in its reset state"),
                        String::new(),
                    ),
                    _ => (
                        format!("{what} at {address:#x} [{code}]"),
                        format_registers(&regs, &sregs),
                    ),
                }
            }
            (Err(error), _) | (_, Err(error)) => (
                format!("{what}; could not read the registers: {error}"),
                String::new(),
            ),
        };
        eprintln!("{registers}vmm: vCPU {index}: {summary}");
        summary
    }

    /// The bytes at a linear address, as far as they are mapped to RAM.
    fn instruction(&self, vcpu: &VcpuFd, address: u64) -> String {
        let bytes = (0..INSTRUCTION_BYTES).map_while(|offset| {
            let found = vcpu.translate_gva(address.wrapping_add(offset)).ok();
            let physical = found.filter(|it| it.valid != 0)?.physical_address;
            let byte: u8 = self.memory.read_obj(GuestAddress(physical)).ok()?;
            Some(format!("{byte:02x}"))
        });
        Vec::from_iter(bytes).join(" ")
    }
}

fn format_registers(regs: &kvm_regs, sregs: &kvm_sregs) -> String {
    let kvm_sregs {
        cs,
        ss,
        gdt,
        idt,
        cr0,
        cr2,
        cr3,
        cr4,
        efer,
        ..
    } = sregs;
    format!(
        "vmm: {regs:x?}\n\
         vmm: cr0 {cr0:x}, cr2 {cr2:x}, cr3 {cr3:x}, cr4 {cr4:x}, efer {efer:x}, \
         gdt {:x}+{:x}, idt {:x}+{:x}\n\
         vmm: cs {cs:x?}\n\
         vmm: ss {ss:x?}\n",
        gdt.base, gdt.limit, idt.base, idt.limit,
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_unknown_msr_is_logged_once_up_to_a_limit() {
        let crash = CrashRecord::new(None).unwrap();
        let ram = crate::machine::RamRange {
            start: 0,
            size: 1 << 20,
        };
        let memory = Arc::new(crate::memory::create(&[ram]).unwrap());
        let diagnostics = Diagnostics::new(crash, memory, false, &Registry::default());
        let first = diagnostics.unknown_msr_line(0x1a2, Some(5)).unwrap();
        assert_eq!(
            first,
            "the guest wrote 0x5 to unknown MSR 0x1a2 (#GP injected)"
        );
        assert_eq!(diagnostics.unknown_msr_line(0x1a2, None), None);
        let lines = (0..1000).filter_map(|index| diagnostics.unknown_msr_line(index, None));
        let lines = Vec::from_iter(lines);
        assert_eq!(lines.len(), LOGGED_MSRS_MAX - 1);
        assert!(
            lines
                .last()
                .unwrap()
                .ends_with("further MSRs are not logged")
        );
    }
}
