//! All that KVM knows of a vCPU, taken from one and put into another.
//!
//! The order of both is KVM's (`Documentation/virt/kvm/api.rst`; what its code says where that is silent):
//! - `KVM_GET_MP_STATE` takes in pending start-up interrupts, which changes what the others give, so it is first; what waits to be
//!   injected (`KVM_GET_VCPU_EVENTS`) is last.
//! - The features come before what depends on them, the special registers before the local APIC, whose mode they set, that before
//!   the MSRs, of which the TSC deadline means something only in its timer's mode, and the registers, which clear a pending
//!   exception, before the events.
//! - While a guest hypervisor runs its own guest, the registers are that guest's. The nested state
//!   follows the special registers, which enable SVM, and the hypervisor's local APIC. It precedes
//!   the MSRs and events, which KVM applies to whichever of the two is running.
#![allow(unsafe_code)] // UNSAFETY: `KVM_SET_XSAVE` reads as many bytes as KVM thinks right; `kvm-ioctls` has no `KVM_GET_SREGS2`.

use std::io;

use kvm_bindings::{
    CpuId, KVM_MAX_CPUID_ENTRIES, KVM_SREGS2_FLAGS_PDPTRS_VALID, Msrs, kvm_cpuid_entry2,
    kvm_debugregs, kvm_lapic_state, kvm_mp_state, kvm_regs, kvm_sregs, kvm_sregs2, kvm_vcpu_events,
    kvm_xcrs, kvm_xsave,
};
use kvm_ioctls::{Kvm, VcpuFd};
use serde::{Deserialize, Serialize};
use vmm_sys_util::ioctl::ioctl_with_mut_ref;

use super::cpu_model::{self, CpuModelError};
use super::host_cpu::{self, HostCpu, TSC_TOLERANCE_PPM};
use super::msrs::{DEBUG_CONTROL, entry, is_guest_state};
use super::nested::NestedState;
use crate::save::moment::Moment;

/// The special registers and more (Linux 5.14).
pub(crate) const KVM_GET_SREGS2: u32 = 0x8140_aecc;
const KVM_SET_SREGS2: u32 = 0x4140_aecd;
const _: () = assert!(size_of::<kvm_sregs2>() == 0x140);

const TSC: u32 = 0x10;
const TSC_DEADLINE: u32 = 0x6e0;
const KERNEL_GS_BASE: u32 = 0xc000_0102;
/// MTRRs (Intel SDM 4, table 2-2): the default, the fixed ones, and the variable ones, of which KVM has eight pairs.
const MTRRS: [std::ops::RangeInclusive<u32>; 6] = [
    0x2ff..=0x2ff,
    0x250..=0x250,
    0x258..=0x259,
    0x268..=0x26f,
    0x200..=0x20f,
    // The page attributes that go with them.
    0x277..=0x277,
];
/// Hyper-V's: those of KVM's list, and its synthetic interrupt controller with its timers (TLFS §11.11, §12.5), which are not in it.
const HYPERV: std::ops::RangeInclusive<u32> = 0x4000_0000..=0x4000_0fff;
const HYPERV_SYNTHETIC: [std::ops::RangeInclusive<u32>; 4] = [
    0x4000_0080..=0x4000_0080,
    0x4000_0082..=0x4000_0083,
    0x4000_0090..=0x4000_009f,
    0x4000_00b0..=0x4000_00b7,
];
/// Counters of Hyper-V's that follow from the clock, and a register whose writing resets the machine.
const HYPERV_DERIVED: [u32; 5] = [
    0x4000_0003,
    0x4000_0010,
    0x4000_0020,
    0x4000_0022,
    0x4000_0023,
];
/// PAT and BNDCFGS. A guest hypervisor may share them with its guest, but KVM writes them only to
/// the VMCS of whichever is running.
const IN_EACH_VMCS: [u32; 2] = [0x277, 0xd90];
/// Most that KVM takes at once (`MAX_IO_MSRS`).
const MSRS_AT_ONCE: usize = 200;

/// KVM did not tell or take something.
#[derive(Debug, thiserror::Error)]
pub enum VcpuStateError {
    /// A request failed.
    #[error("KVM failed to {what} of a vCPU")]
    Kvm {
        /// What it was to do.
        what: &'static str,
        /// Its answer.
        source: io::Error,
    },
    /// A register cannot be what it was.
    #[error("the model-specific register {index:#x} cannot be {value:#x} on this host")]
    Msr {
        /// Which.
        index: u32,
        /// Its value.
        value: u64,
    },
    /// A list is too long.
    #[error("a vCPU has more registers or features than KVM supports")]
    List,
    /// The processor is another one.
    #[error(transparent)]
    Cpu(#[from] CpuModelError),
    /// The guest measures time by a clock that this host cannot give it.
    #[error("this host does not support the guest's TSC frequency of {khz} kHz")]
    TscRate {
        /// Its rate.
        khz: u32,
    },
    /// The guest may have placed devices at addresses that this host cannot reach.
    #[error("the guest uses {guest}-bit physical addresses, and this host has {host} bits")]
    AddressWidth {
        /// The width that the guest saw.
        guest: u8,
        /// The host's width.
        host: u8,
    },
    /// The saved state of nested virtualization does not parse.
    #[error("the saved state of nested virtualization is damaged")]
    NestedState,
}

pub(super) fn refused(what: &'static str) -> impl Fn(kvm_ioctls::Error) -> VcpuStateError {
    move |errno| VcpuStateError::Kvm {
        what,
        source: errno.into(),
    }
}

/// Which model-specific registers a guest can have changed.
///
/// # Errors
/// KVM does not list them.
pub fn msr_indexes(kvm: &Kvm, hyperv: bool) -> Result<Vec<u32>, kvm_ioctls::Error> {
    let list = kvm.get_msr_index_list()?;
    let known = list.as_slice().iter().copied();
    let mut all: Vec<u32> = known
        .filter(|index| is_guest_state(*index))
        .filter(|index| !HYPERV.contains(index) || hyperv && !HYPERV_DERIVED.contains(index))
        .collect();
    let synthetic = hyperv.then_some(HYPERV_SYNTHETIC).into_iter().flatten();
    let unlisted = MTRRS.into_iter().chain(synthetic).flatten();
    for index in unlisted.chain([DEBUG_CONTROL]) {
        if !all.contains(&index) {
            all.push(index);
        }
    }
    // It counts on the counter.
    all.sort_by_key(|index| *index == TSC_DEADLINE);
    Ok(all)
}

/// What never changes while a vCPU runs. A migration transfers it before the pause.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct CpuIdentity {
    cpuid: Vec<kvm_cpuid_entry2>,
    tsc_khz: u32,
}

impl CpuIdentity {
    /// Reads it from a vCPU that is not running.
    pub(crate) fn of(vcpu: &VcpuFd) -> Result<Self, VcpuStateError> {
        let cpuid = vcpu
            .get_cpuid2(KVM_MAX_CPUID_ENTRIES)
            .map_err(refused("get the CPUID"))?;
        Ok(Self {
            cpuid: cpuid.as_slice().to_vec(),
            tsc_khz: tsc_khz(vcpu)?,
        })
    }

    /// Gives it to a new vCPU of `host`, if the host suits it.
    pub(crate) fn put_on(&self, vcpu: &VcpuFd, host: &HostCpu) -> Result<(), VcpuStateError> {
        let mut cpuid = CpuId::from_entries(&self.cpuid).map_err(|_| VcpuStateError::List)?;
        host.correct_saved(&mut cpuid);
        if let Err(error) = host.check_saved(&cpuid) {
            // Some KVM implementations give every vCPU features that they do not list as supported.
            let own = vcpu
                .get_cpuid2(KVM_MAX_CPUID_ENTRIES)
                .map_err(refused("read the CPUID"))?;
            let is_addressable = super::cpuid::physical_bits(&cpuid) <= host.physical_bits();
            if !is_addressable || cpu_model::check_shown(&own, &cpuid).is_err() {
                return Err(error);
            }
        }
        let scale_tsc = host.must_scale_tsc(&cpuid, self.tsc_khz, tsc_khz(vcpu)?)?;
        write_identity(vcpu, &cpuid, scale_tsc.then_some(self.tsc_khz))
    }
}

fn write_identity(
    vcpu: &VcpuFd,
    cpuid: &CpuId,
    scale_to_khz: Option<u32>,
) -> Result<(), VcpuStateError> {
    vcpu.set_cpuid2(cpuid).map_err(refused("set the CPUID"))?;
    scale_to_khz.map_or(Ok(()), |khz| {
        vcpu.set_tsc_khz(khz)
            .map_err(|_| VcpuStateError::TscRate { khz })
    })
}

/// Omits the trailing zeros, usually three quarters of it, from a migration stream. Every release
/// pads a short area with zeros.
fn serialize_xsave<S: serde::Serializer>(xsave: &kvm_xsave, to: S) -> Result<S::Ok, S::Error> {
    if to.is_human_readable() {
        return xsave.serialize(to);
    }
    let last = xsave.region.iter().rposition(|word| *word != 0);
    let words = &xsave.region[..last.map_or(0, |last| last + 1)];
    let bytes: Vec<_> = words.iter().map(|word| word.to_ne_bytes()).collect();
    to.serialize_bytes(bytes.as_flattened())
}

/// A vCPU that stands.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct VcpuState {
    cpuid: Vec<kvm_cpuid_entry2>,
    mp_state: kvm_mp_state,
    regs: kvm_regs,
    sregs: kvm_sregs,
    /// With PAE paging: the roots of the page tables as the processor has loaded them, whatever memory says by now (Intel SDM 3A §4.4.1).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pdptrs: Option<[u64; 4]>,
    #[serde(serialize_with = "serialize_xsave")]
    xsave: kvm_xsave,
    xcrs: kvm_xcrs,
    debug_regs: kvm_debugregs,
    lapic: kvm_lapic_state,
    msrs: Vec<(u32, u64)>,
    events: kvm_vcpu_events,
    tsc_khz: u32,
    /// When the counter was what `msrs` says.
    tsc_at: Moment,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    nested: Option<NestedState>,
}

impl VcpuState {
    /// Takes it, with these model-specific registers.
    ///
    /// # Errors
    /// KVM does not tell all.
    pub fn of(vcpu: &VcpuFd, msrs: &[u32]) -> Result<Self, VcpuStateError> {
        let state = Self::without_cpuid(vcpu, msrs)?;
        let cpuid = CpuIdentity::of(vcpu)?.cpuid;
        Ok(Self { cpuid, ..state })
    }

    /// Like [`Self::of`], for a vCPU that has received its [`CpuIdentity`].
    pub(crate) fn without_cpuid(vcpu: &VcpuFd, msrs: &[u32]) -> Result<Self, VcpuStateError> {
        let mp_state = vcpu.get_mp_state().map_err(refused("get the MP state"))?;
        let regs = vcpu.get_regs().map_err(refused("get the registers"))?;
        let sregs = vcpu
            .get_sregs()
            .map_err(refused("get the special registers"))?;
        let more = sregs2(vcpu, KVM_GET_SREGS2, kvm_sregs2::default())?;
        let pdptrs =
            (more.flags & u64::from(KVM_SREGS2_FLAGS_PDPTRS_VALID) != 0).then_some(more.pdptrs);
        let xsave = vcpu.get_xsave().map_err(refused("get the FPU state"))?;
        let xcrs = vcpu
            .get_xcrs()
            .map_err(refused("get the extended control registers"))?;
        let debug_regs = vcpu
            .get_debug_regs()
            .map_err(refused("get the debug registers"))?;
        let mut lapic = vcpu.get_lapic().map_err(refused("get the local APIC"))?;
        raise_expired(&mut lapic);
        let (mut msrs, tsc_at) = (get_msrs(vcpu, msrs)?, Moment::now());
        let now = msrs.iter().find(|(index, _)| *index == TSC);
        let now = now.map(|(_, value)| *value);
        for (index, value) in &mut msrs {
            // A deadline that passed while the vCPU stood is gone from here, and its interrupt nowhere yet. One that is now comes
            // at once; to a guest that had none it is an interrupt too many.
            if (*index, *value) == (TSC_DEADLINE, 0) {
                *value = now.unwrap_or(0);
            }
        }
        let tsc_khz = tsc_khz(vcpu)?;
        let events = vcpu
            .get_vcpu_events()
            .map_err(refused("get the pending events"))?;
        Ok(Self {
            cpuid: Vec::new(),
            mp_state,
            regs,
            sregs,
            pdptrs,
            xsave,
            xcrs,
            debug_regs,
            lapic,
            msrs,
            events,
            tsc_khz,
            tsc_at,
            nested: None,
        })
    }

    /// Adds the state of the same vCPU's virtualization extensions.
    pub(crate) fn add_nested(&mut self, vcpu: &VcpuFd) -> Result<(), VcpuStateError> {
        self.nested = Some(NestedState::of(vcpu)?);
        Ok(())
    }

    /// Restores into a new vCPU, checking only against the features that the vCPU has so far.
    /// Prefer [`Self::put_on`] for state that may come from another host.
    ///
    /// # Errors
    /// The vCPU lacks a feature, or KVM refused the state.
    pub fn put(&self, vcpu: &VcpuFd) -> Result<(), VcpuStateError> {
        let own = vcpu
            .get_cpuid2(KVM_MAX_CPUID_ENTRIES)
            .map_err(refused("get the CPUID"))?;
        let cpuid = CpuId::from_entries(&self.cpuid).map_err(|_| VcpuStateError::List)?;
        cpu_model::check_shown(&own, &cpuid)?;
        let is_same = host_cpu::same_tsc_rate(self.tsc_khz, tsc_khz(vcpu)?, TSC_TOLERANCE_PPM);
        write_identity(vcpu, &cpuid, (!is_same).then_some(self.tsc_khz))?;
        self.put_registers(vcpu)
    }

    /// Restores into a new vCPU of `host`. The TSC advances by the time since the save.
    ///
    /// # Errors
    /// The host's features, address width or TSC rate do not suit the guest, or KVM refused the
    /// state.
    pub fn put_on(&self, vcpu: &VcpuFd, host: &HostCpu) -> Result<(), VcpuStateError> {
        let identity = CpuIdentity {
            cpuid: self.cpuid.clone(),
            tsc_khz: self.tsc_khz,
        };
        identity.put_on(vcpu, host)?;
        self.put_registers(vcpu)
    }

    /// Restores into a new vCPU that has its [`CpuIdentity`].
    pub(crate) fn put_registers(&self, vcpu: &VcpuFd) -> Result<(), VcpuStateError> {
        vcpu.set_sregs(&self.sregs)
            .map_err(refused("set the special registers"))?;
        if let Some(pdptrs) = self.pdptrs {
            let rest = sregs2(vcpu, KVM_GET_SREGS2, kvm_sregs2::default())?;
            sregs2(vcpu, KVM_SET_SREGS2, kvm_sregs2 { pdptrs, ..rest })?;
        }
        vcpu.set_regs(&self.regs)
            .map_err(refused("set the registers"))?;
        // SAFETY: KVM reads 4096 bytes, which is what `kvm_xsave` has, unless this process has asked for states that need more
        // (`arch_prctl`, ARCH_REQ_XCOMP_GUEST_PERM), which it never does.
        unsafe { vcpu.set_xsave(&self.xsave) }.map_err(refused("set the FPU state"))?;
        // A processor without XSAVE has none, and KVM refuses even that.
        if self.xcrs.nr_xcrs > 0 {
            vcpu.set_xcrs(&self.xcrs)
                .map_err(refused("set the extended control registers"))?;
        }
        vcpu.set_lapic(&self.lapic)
            .map_err(refused("set the local APIC"))?;
        if let Some(nested) = &self.nested {
            let mut shared = self.msrs.clone();
            shared.retain(|(index, _)| IN_EACH_VMCS.contains(index));
            set_msrs(vcpu, &shared)?;
            nested.put(vcpu)?;
        }
        set_msrs(vcpu, &self.msrs_now())?;
        vcpu.set_debug_regs(&self.debug_regs)
            .map_err(refused("set the debug registers"))?;
        vcpu.set_vcpu_events(&self.events)
            .map_err(refused("set the pending events"))?;
        vcpu.set_mp_state(self.mp_state)
            .map_err(refused("set the MP state"))
    }

    fn msrs_now(&self) -> Vec<(u32, u64)> {
        let passed = self.tsc_at.elapsed().as_nanos();
        let ticks = passed * u128::from(self.tsc_khz) / 1_000_000;
        let mut msrs = self.msrs.clone();
        // Earlier versions saved every register that KVM lists.
        msrs.retain(|(index, _)| is_guest_state(*index));
        // An AMD host without LBR virtualization logs every write to this register.
        msrs.retain(|msr| *msr != (DEBUG_CONTROL, 0));
        for (index, value) in &mut msrs {
            if *index == TSC {
                *value = value.wrapping_add(ticks as u64);
            }
        }
        msrs
    }
}

fn tsc_khz(vcpu: &VcpuFd) -> Result<u32, VcpuStateError> {
    vcpu.get_tsc_khz().map_err(refused("report the TSC rate"))
}

/// Gets or sets them.
fn sregs2(
    vcpu: &VcpuFd,
    request: u32,
    mut sregs: kvm_sregs2,
) -> Result<kvm_sregs2, VcpuStateError> {
    // SAFETY: either request reads or writes one `kvm_sregs2`, which outlives the call.
    match unsafe { ioctl_with_mut_ref(vcpu, request.into(), &mut sregs) } {
        0 => Ok(sregs),
        _ => Err(refused("get or set the page table roots")(
            kvm_ioctls::Error::last(),
        )),
    }
}

/// What a debugger wants to know of a vCPU that stands.
#[derive(Debug, Default)]
pub struct Registers {
    /// Those of every program.
    pub general: kvm_regs,
    /// Segments and control registers.
    pub special: kvm_sregs,
    /// Where a kernel keeps its own of this processor while a program runs.
    pub kernel_gs_base: u64,
}

impl Registers {
    /// Takes them.
    ///
    /// # Errors
    /// KVM does not tell.
    pub fn of(vcpu: &VcpuFd) -> Result<Self, VcpuStateError> {
        let msrs = get_msrs(vcpu, &[KERNEL_GS_BASE])?;
        Ok(Self {
            general: vcpu.get_regs().map_err(refused("get the registers"))?,
            special: vcpu
                .get_sregs()
                .map_err(refused("get the special registers"))?,
            kernel_gs_base: msrs.first().map_or(0, |(_, value)| *value),
        })
    }
}

/// A timer of one shot that has run out while the vCPU stood has left no trace of its interrupt. It is raised; to a guest that has
/// had it already it is one too many (registers: Intel SDM 3A, table 11-1).
fn raise_expired(lapic: &mut kvm_lapic_state) {
    const REQUESTS: usize = 0x200;
    const TIMER: usize = 0x320;
    const INITIAL: usize = 0x380;
    const CURRENT: usize = 0x390;
    const MASKED: u32 = 1 << 16;
    const NOT_ONE_SHOT: u32 = 0b11 << 17;
    let read = |lapic: &kvm_lapic_state, at: usize| {
        let byte = |at: usize| lapic.regs[at] as u8;
        u32::from_le_bytes([byte(at), byte(at + 1), byte(at + 2), byte(at + 3)])
    };
    let timer = read(lapic, TIMER);
    let ran = read(lapic, INITIAL) != 0 && read(lapic, CURRENT) == 0;
    let vector = (timer & 0xff) as usize;
    if ran && timer & (MASKED | NOT_ONE_SHOT) == 0 && vector >= 16 {
        // 32 requests in each register, 16 bytes apart.
        let at = REQUESTS + vector / 32 * 16 + vector % 32 / 8;
        lapic.regs[at] |= (1u8 << (vector % 8)) as std::ffi::c_char;
    }
}

/// Those that KVM knows for this vCPU.
pub(super) fn get_msrs(
    vcpu: &VcpuFd,
    mut indexes: &[u32],
) -> Result<Vec<(u32, u64)>, VcpuStateError> {
    let mut got = Vec::with_capacity(indexes.len());
    while !indexes.is_empty() {
        let some = &indexes[..indexes.len().min(MSRS_AT_ONCE)];
        let entries: Vec<_> = some.iter().map(|index| entry(*index, 0)).collect();
        let mut msrs = Msrs::from_entries(&entries).map_err(|_| VcpuStateError::List)?;
        let count = vcpu
            .get_msrs(&mut msrs)
            .map_err(refused("get the model-specific registers"))?;
        let told = msrs.as_slice().iter().take(count);
        got.extend(told.map(|msr| (msr.index, msr.data)));
        // It stops at one that it does not know.
        let next = if count < some.len() { count + 1 } else { count };
        indexes = &indexes[next..];
    }
    Ok(got)
}

pub(super) fn set_msrs(vcpu: &VcpuFd, mut msrs: &[(u32, u64)]) -> Result<(), VcpuStateError> {
    while !msrs.is_empty() {
        let some = &msrs[..msrs.len().min(MSRS_AT_ONCE)];
        let entries: Vec<_> = some
            .iter()
            .map(|(index, data)| entry(*index, *data))
            .collect();
        let entries = Msrs::from_entries(&entries).map_err(|_| VcpuStateError::List)?;
        let count = vcpu
            .set_msrs(&entries)
            .map_err(refused("set the model-specific registers"))?;
        let Some(&(index, value)) = some.get(count) else {
            msrs = &msrs[some.len()..];
            continue;
        };
        // A refusal is harmless if the register has the value already, or if this host lacks the
        // register and the guest never set it (BNDCFGS after Cascade Lake, for example).
        if get_msrs(vcpu, &[index])?.first().map_or(0, |msr| msr.1) != value {
            return Err(VcpuStateError::Msr { index, value });
        }
        msrs = &msrs[count + 1..];
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lapic(timer: u32, initial: u8, current: u8) -> kvm_lapic_state {
        let mut lapic = kvm_lapic_state { regs: [0; 1024] };
        for (at, byte) in (0x320..).zip(timer.to_le_bytes()) {
            lapic.regs[at] = byte as std::ffi::c_char;
        }
        lapic.regs[0x380] = initial as std::ffi::c_char;
        lapic.regs[0x390] = current as std::ffi::c_char;
        raise_expired(&mut lapic);
        lapic
    }

    #[test]
    fn only_a_timer_that_ran_out_is_raised() {
        let requests = |lapic: &kvm_lapic_state| lapic.regs[0x200..0x280].to_vec();
        let raised = lapic(0xec, 9, 0);
        // Vector 236 is bit 12 of the eighth register.
        assert_eq!(raised.regs[0x271], 1 << 4);
        let count = requests(&raised).iter().filter(|byte| **byte != 0).count();
        assert_eq!(count, 1);
        let (periodic, masked, deadline) = (0xec | 1 << 17, 0xec | 1 << 16, 0xec | 2 << 17);
        for (timer, initial, current) in [
            (0xec, 9, 3),
            (0xec, 0, 0),
            (periodic, 9, 0),
            (masked, 9, 0),
            (deadline, 9, 0),
            (3, 9, 0),
        ] {
            let quiet = lapic(timer, initial, current);
            assert_eq!(requests(&quiet), [0; 128], "{timer:#x} {initial} {current}");
        }
    }
}
