//! The host's CPU as KVM describes it: what a booting guest sees, and which saved guests can resume.
//!
//! Only [`HostCpu::probe`] and [`HostCpu::probe_with_tsc`] call KVM. Everything else is a function
//! of the probed tables, so the tests can cover CPUs that the build machine does not have.

use std::fs::File;
use std::io;
use std::os::fd::IntoRawFd;

use kvm_bindings::{CpuId, kvm_cpuid_entry2};
use kvm_ioctls::Kvm;

use super::cpu_model::{self, CpuModelError, FeatureWord};
use super::cpuid::{self, VcpuIdentity};
use super::kvm_tables::KvmTables;
use super::vcpu_state::VcpuStateError;
use super::{cpu_dependencies, msrs, nested};
use crate::config::{CpuModel, MachineType};
use crate::fds;

/// The widest physical address a booting guest sees. OVMF puts its 64-bit PCI window at the top of
/// the address space, and older Linux guests cannot map a window above 46 bits.
pub const PHYSICAL_BITS_MAX: u8 = 46;
/// TSC rates this close count as equal. The value is KVM's default `tsc_tolerance_ppm`.
pub const TSC_TOLERANCE_PPM: u64 = 250;
/// The tolerance for a guest that was not offered an invariant TSC and so keeps time with the
/// paravirtual clock. Nested and emulated hosts offer none, and calibrate their TSC imprecisely.
pub const VARIABLE_TSC_TOLERANCE_PPM: u64 = 50_000;
/// RSBA and RRSBA: the bits of `IA32_ARCH_CAPABILITIES` that report a vulnerability. All other bits
/// report an immunity or a control.
pub const ARCH_VULNERABILITIES: u64 = 1 << 2 | 1 << 19;

/// Immunities, each with the bit which says that VERW mitigates the same flaw: MMIO stale data and
/// FB_CLEAR, RFDS_NO and RFDS_CLEAR. An immune host counts as having the mitigation, so that a
/// baseline of immune and mitigated hosts does not turn the guest's mitigation off.
const IMPLIED_MITIGATIONS: [(u64, u64); 2] = [(0b111 << 13, 1 << 17), (1 << 27, 1 << 28)];
/// CPUID 7.0 EDX.
const HAS_ARCH_CAPABILITIES: u32 = 1 << 29;
/// CPUID 7.0 ECX: five-level paging.
const LA57: u32 = 1 << 16;
/// CPUID 0xd.1 EAX.
const XSAVEC: u32 = 1 << 1;
const XSAVES: u32 = 1 << 3;
/// CPUID 0x8000_0007 EDX.
const INVARIANT_TSC: u32 = 1 << 8;

/// What KVM can give a guest on this host.
#[derive(Debug, Clone)]
pub struct HostCpu {
    cpuid: CpuId,
    arch_capabilities: u64,
    nested: Vec<FeatureWord>,
    /// Whether KVM emulates the TSC-deadline timer.
    pub tsc_deadline: bool,
    /// Whether the hardware can run a guest's TSC at another rate than the host's.
    pub tsc_scaling: bool,
}

impl HostCpu {
    /// Reads KVM's tables.
    ///
    /// # Errors
    /// KVM refused a request.
    pub fn probe(kvm: &Kvm) -> Result<Self, kvm_ioctls::Error> {
        KvmTables::query(kvm).map(|tables| Self::from_tables(&tables))
    }

    fn from_tables(tables: &KvmTables) -> Self {
        let cpuid = tables.cpuid();
        Self {
            nested: nested::features(tables, &cpuid),
            cpuid,
            arch_capabilities: tables.feature_msr(msrs::ARCH_CAPABILITIES),
            tsc_deadline: tables.tsc_deadline,
            tsc_scaling: tables.tsc_scaling,
        }
    }

    /// Also returns the TSC rate in kHz, which takes a temporary VM. `kvm` is `/dev/kvm`.
    ///
    /// # Errors
    /// The file is not KVM, or KVM refused a request.
    pub fn probe_with_tsc(kvm: File) -> io::Result<(Self, u32)> {
        let kvm = fds::take_kvm(kvm.into_raw_fd()).map_err(|error| error.source)?;
        let vm = loop {
            match kvm.create_vm() {
                Err(errno) if errno.errno() == libc::EINTR => {}
                other => break other?,
            }
        };
        Ok((Self::probe(&kvm)?, vm.create_vcpu(0)?.get_tsc_khz()?))
    }

    /// The vendor string, such as `GenuineIntel`.
    pub fn vendor(&self) -> String {
        let leaf = leaf(&self.cpuid, 0);
        let bytes = [leaf.ebx, leaf.edx, leaf.ecx].map(u32::to_le_bytes);
        String::from_utf8_lossy(bytes.as_flattened()).into_owned()
    }

    /// The physical address width.
    pub fn physical_bits(&self) -> u8 {
        cpuid::physical_bits(&self.cpuid)
    }

    /// The host's `IA32_ARCH_CAPABILITIES`; 0 on AMD, which has no such register.
    pub fn arch_capabilities(&self) -> u64 {
        if self.is_amd() {
            return 0;
        }
        let own = self.arch_capabilities;
        IMPLIED_MITIGATIONS
            .into_iter()
            .filter(|(immunity, _)| own & immunity == *immunity)
            .fold(own, |all, (_, mitigation)| all | mitigation)
    }

    /// The CPUID of a booting guest, before [`cpuid::filter`] adds each vCPU's identity.
    ///
    /// # Errors
    /// The host lacks a feature that the model requires.
    pub fn guest_cpuid(
        &self,
        model: &CpuModel,
        machine: MachineType,
    ) -> Result<CpuId, CpuModelError> {
        cpu_model::check(&self.cpuid, model)?;
        let mut guest = self.cpuid.clone();
        cpu_model::apply(&mut guest, model);
        if machine < MachineType::Q35Lqx4 {
            if cpu_model::level(model).is_some() {
                cpu_model::change(&mut guest, cpu_model::XSAVE, |bits| bits & !XSAVES);
            }
        } else if model.is_nested() {
            self.hide_from_hypervisors(&mut guest);
        }
        let mut physical = self.physical_bits().min(PHYSICAL_BITS_MAX);
        if let Some((physical_bits, _)) = model.limits() {
            physical = physical.min(physical_bits);
        }
        let linear = if leaf(&guest, 7).ecx & LA57 == 0 {
            48
        } else {
            57
        };
        for entry in guest.as_mut_slice() {
            match (entry.function, entry.index) {
                // KVM emulates this Intel register everywhere, but Windows crashes with it on AMD.
                (7, 0) if self.is_amd() => entry.edx &= !HAS_ARCH_CAPABILITIES,
                (0x8000_0008, _) => entry.eax = linear << 8 | u32::from(physical),
                _ => {}
            }
        }
        Ok(guest)
    }

    /// The feature bits that a guest of `model` sees.
    ///
    /// # Errors
    /// The host lacks a feature that the model requires.
    pub fn guest_features(&self, model: &CpuModel) -> Result<Vec<FeatureWord>, CpuModelError> {
        let guest = self.filtered(self.guest_cpuid(model, MachineType::Q35Lqx5)?);
        Ok(cpu_model::all_words(&guest))
    }

    /// The further feature bits of a guest with nested virtualization; empty if KVM cannot nest.
    /// Each VMX capability MSR appears as the leaf with its number.
    pub fn nested_features(&self) -> Vec<FeatureWord> {
        self.nested.clone()
    }

    /// Adds VMX or SVM to a vCPU's table.
    pub(crate) fn expose_nesting(&self, table: &mut CpuId) {
        nested::expose(table, &self.cpuid);
    }

    /// Corrects the CPUID of a guest that an earlier version booted.
    pub(super) fn correct_saved(&self, saved: &mut CpuId) {
        cpu_dependencies::add_missing_components(saved, &self.cpuid);
    }

    /// The MSRs to write to every new vCPU, however the guest boots.
    pub fn initial_msrs(&self, model: &CpuModel) -> Vec<(u32, u64)> {
        // OVMF leaves fast strings off. Linux 6.1 then drops ERMS but keeps FSRM, a combination
        // in which its memmove overwrites memory.
        let mut list = vec![(msrs::MISC_ENABLE, msrs::MISC_ENABLE_AT_BOOT)];
        if !self.is_amd() {
            let own = self.arch_capabilities();
            let shown = match model.limits() {
                Some((_, limit)) => (own & limit) | ((own | limit) & ARCH_VULNERABILITIES),
                None => own,
            };
            list.push((msrs::ARCH_CAPABILITIES, shown));
            // KVM's default describes the host's LBR and PEBS formats; guests have no PMU.
            list.push((msrs::PERF_CAPABILITIES, 0));
        }
        list
    }

    /// Checks a saved guest's CPUID against the hardware. The CPU model plays no part: earlier
    /// versions showed guests bits and address widths that the same model now hides.
    pub(super) fn check_saved(&self, saved: &CpuId) -> Result<(), VcpuStateError> {
        let mut possible = self.filtered(self.cpuid.clone());
        self.expose_nesting(&mut possible);
        cpu_model::check_shown(&possible, saved)?;
        let (guest, host) = (cpuid::physical_bits(saved), self.physical_bits());
        if guest > host {
            return Err(VcpuStateError::AddressWidth { guest, host });
        }
        Ok(())
    }

    /// Whether the TSC must be scaled for a saved guest whose TSC ran at `khz`.
    ///
    /// Trying `KVM_SET_TSC_KHZ` is no test: without hardware scaling KVM accepts a faster rate and
    /// advances the guest's TSC in jumps.
    pub(super) fn must_scale_tsc(
        &self,
        saved: &CpuId,
        khz: u32,
        host_khz: u32,
    ) -> Result<bool, VcpuStateError> {
        let tolerance = match leaf(saved, 0x8000_0007).edx & INVARIANT_TSC {
            0 if !self.tsc_scaling => VARIABLE_TSC_TOLERANCE_PPM,
            _ => TSC_TOLERANCE_PPM,
        };
        match (same_tsc_rate(khz, host_khz, tolerance), self.tsc_scaling) {
            (true, _) => Ok(false),
            (false, true) => Ok(true),
            (false, false) => Err(VcpuStateError::TscRate { khz }),
        }
    }

    /// Whether a guest with this CPUID expects [`msrs::set_tsc_freq_sel`].
    pub(crate) fn needs_tsc_freq_sel(&self, guest: &CpuId) -> bool {
        self.is_amd() && leaf(guest, 0x8000_0007).edx & INVARIANT_TSC != 0
    }

    pub(crate) fn is_amd(&self) -> bool {
        matches!(self.vendor().as_str(), "AuthenticAMD" | "HygonGenuine")
    }

    /// Removes combinations that no real CPU has, and on which Hyper-V does not boot.
    fn hide_from_hypervisors(&self, guest: &mut CpuId) {
        // Hyper-V takes five-level paging to imply five-level EPT, which `nested` hides.
        if !self.is_amd() {
            cpu_model::change(guest, cpu_model::MORE_C, |bits| bits & !LA57);
        }
        cpu_model::change(guest, cpu_model::XSAVE, |bits| match bits & XSAVES {
            0 => bits & !XSAVEC,
            _ => bits,
        });
    }

    /// The table as one vCPU of a multiprocessor guest sees it.
    fn filtered(&self, mut table: CpuId) -> CpuId {
        let vcpu = VcpuIdentity {
            id: 0,
            vcpus: 2,
            tsc_deadline: self.tsc_deadline,
        };
        cpuid::filter(&mut table, vcpu);
        table
    }
}

pub(super) fn same_tsc_rate(guest_khz: u32, host_khz: u32, tolerance_ppm: u64) -> bool {
    u64::from(host_khz.abs_diff(guest_khz)) * 1_000_000 <= u64::from(guest_khz) * tolerance_ppm
}

/// Subleaf 0 of a leaf; all zero if the table lacks it.
fn leaf(table: &CpuId, function: u32) -> kvm_cpuid_entry2 {
    let mut entries = table.as_slice().iter().copied();
    entries
        .find(|entry| (entry.function, entry.index) == (function, 0))
        .unwrap_or_default()
}

#[cfg(test)]
mod fixture_tests;
#[cfg(test)]
mod tests;
