//! What a guest made for Hyper-V finds: the interface that KVM implements of it, so that Windows waits, tells time and sends
//! interrupts as it does at home.
//!
//! A guest is either told of this or of KVM's own interface, never of both. Leaves and bits are those of Microsoft's Hypervisor
//! Top-Level Functional Specification ("TLFS"), sections 2.4 and 7; which of them KVM has, `Documentation/virt/kvm/api.rst`.
//!
//! Not told of: nested Hyper-V, VMBus (no messages, no events).

use kvm_bindings::{
    CpuId, KVM_CAP_HYPERV, KVM_CAP_HYPERV_ENFORCE_CPUID, KVM_CAP_HYPERV_SEND_IPI,
    KVM_CAP_HYPERV_SPIN, KVM_CAP_HYPERV_SYNIC2, KVM_CAP_HYPERV_TIME, KVM_CAP_HYPERV_TLBFLUSH,
    KVM_CAP_HYPERV_VAPIC, KVM_CAP_HYPERV_VP_INDEX, kvm_cpuid_entry2, kvm_enable_cap,
};
use kvm_ioctls::{Kvm, VcpuFd};

use super::vcpu_state::{VcpuStateError, get_msrs};
use crate::config::MachineType;
use crate::control::GuestCrash;

/// Where hypervisors introduce themselves.
const LEAVES: std::ops::RangeInclusive<u32> = 0x4000_0000..=0x4000_ffff;
/// "Microsoft Hv" in EBX, ECX, EDX.
const VENDOR: [u32; 3] = [0x7263_694d, 0x666f_736f, 0x7648_2074];
/// "Hv#1": the interface of the specification.
const INTERFACE: u32 = 0x3123_7648;
/// The version told: build in EAX, major and minor in EBX. Those of Windows Server 2016, the first with all of the below.
const VERSION: [u32; 2] = [14393, 10 << 16];
/// Leaf 3, EAX, what the partition may use: the runtime of a vCPU, the reference counter, the synthetic interrupt controller, its
/// timers, the APIC by registers, hypercalls, the index of a vCPU, the reference TSC page, the frequencies.
const PRIVILEGES: u32 = 1 | 1 << 1 | 1 << 2 | 1 << 3 | 1 << 4 | 1 << 5 | 1 << 6 | 1 << 9 | 1 << 11;
/// Leaf 3, EDX: the frequencies, timers that interrupt directly.
const FEATURES: u32 = 1 << 8 | 1 << 19;
/// Leaf 3, EDX, from `q35-lqx-2` on: dynamic partitioning, without which Windows ignores hot-added
/// processors, and hypercall input in XMM registers.
const FEATURES_2: u32 = 1 << 3 | 1 << 4;
/// Leaf 3, EDX, from `q35-lqx-4` on: the crash registers.
const FEATURES_4: u32 = 1 << 10;
/// `HV_X64_MSR_CRASH_P0` to `P4`.
const CRASH_PARAMETERS: [u32; 5] = [
    0x4000_0100,
    0x4000_0101,
    0x4000_0102,
    0x4000_0103,
    0x4000_0104,
];
/// Leaf 4, EAX: the APIC by registers, which exit even where the processor virtualizes the APIC.
const APIC_REGISTERS: u32 = 1 << 3;
/// Leaf 4, EAX, what is better done so: remote TLB flushes by hypercall, the APIC by registers, time without watchdogs for slow
/// clocks, no automatic end of interrupt, interrupts to several processors by hypercall, sparse sets of processors.
const RECOMMENDED: u32 = 1 << 2 | 1 << 3 | 1 << 5 | 1 << 9 | 1 << 10 | 1 << 11;
/// Leaf 4, EBX: how often to try a spin lock before telling the hypervisor.
const SPINS: u32 = 0x1fff;
/// Leaf 5: most virtual and logical processors.
const PROCESSORS_MAX: u32 = 64;

/// The host cannot be Hyper-V to a guest.
#[derive(Debug, thiserror::Error)]
pub enum HypervError {
    /// KVM lacks a part; Linux has them all since 5.14.
    #[error("this host's KVM lacks a required Hyper-V enlightenment (capability {0})")]
    Missing(u32),
    /// The leaves do not fit.
    #[error("the CPUID table is full")]
    Full,
    /// KVM did not switch it on.
    #[error("could not enable Hyper-V enlightenments for a vCPU")]
    Enable(#[source] kvm_ioctls::Error),
}

/// Puts the leaves of Hyper-V where those of KVM are.
///
/// # Errors
/// KVM does not do all that they promise.
pub fn replace(kvm: &Kvm, cpuid: &mut CpuId) -> Result<(), HypervError> {
    // Timers that interrupt directly have no capability of their own; they are older than the last of these.
    for capability in [
        KVM_CAP_HYPERV,
        KVM_CAP_HYPERV_VAPIC,
        KVM_CAP_HYPERV_SPIN,
        KVM_CAP_HYPERV_TIME,
        KVM_CAP_HYPERV_SYNIC2,
        KVM_CAP_HYPERV_VP_INDEX,
        KVM_CAP_HYPERV_TLBFLUSH,
        KVM_CAP_HYPERV_SEND_IPI,
        KVM_CAP_HYPERV_ENFORCE_CPUID,
    ] {
        if kvm.check_extension_raw(u64::from(capability)) <= 0 {
            return Err(HypervError::Missing(capability));
        }
    }
    cpuid.retain(|entry| !LEAVES.contains(&entry.function));
    for entry in leaves() {
        cpuid.push(entry).map_err(|_| HypervError::Full)?;
    }
    Ok(())
}

/// Adapts the leaves from [`replace`] to the machine type.
pub(crate) fn adapt(cpuid: &mut CpuId, machine: MachineType, is_amd: bool) {
    if machine == MachineType::Q35Lqx1 {
        return;
    }
    for entry in cpuid.as_mut_slice() {
        match entry.function {
            0x4000_0003 if machine >= MachineType::Q35Lqx4 => entry.edx |= FEATURES_2 | FEATURES_4,
            0x4000_0003 => entry.edx |= FEATURES_2,
            // KVM uses Intel's APICv by default, but not AMD's AVIC. The vendor decides because,
            // unlike the host's settings, it cannot change when the guest migrates.
            0x4000_0004 if !is_amd => entry.eax &= !APIC_REGISTERS,
            _ => {}
        }
    }
}

/// Raises the processor limits of leaf 5 for a VM with more than 64 vCPUs.
pub(crate) fn allow_vcpus(cpuid: &mut CpuId, vcpus: u8) {
    let most = PROCESSORS_MAX.max(vcpus.into());
    for entry in cpuid.as_mut_slice() {
        if entry.function == 0x4000_0005 {
            (entry.eax, entry.ebx) = (most, most);
        }
    }
}

/// Enables what a vCPU's leaves offer. Call it before setting the leaves. Only the first machine type
/// refuses the features that they do not offer: Windows on KVM is tested without that elsewhere.
pub fn enable(vcpu: &VcpuFd, machine: MachineType) -> Result<(), HypervError> {
    let enforce = u64::from(machine == MachineType::Q35Lqx1);
    for (cap, first) in [
        (KVM_CAP_HYPERV_SYNIC2, 0),
        (KVM_CAP_HYPERV_ENFORCE_CPUID, enforce),
    ] {
        let args = [first, 0, 0, 0];
        let wanted = kvm_enable_cap {
            cap,
            args,
            ..Default::default()
        };
        vcpu.enable_cap(&wanted).map_err(HypervError::Enable)?;
    }
    Ok(())
}

/// Reads the crash registers of a vCPU that has signalled a crash.
pub(crate) fn read_crash(vcpu: &VcpuFd) -> Result<GuestCrash, VcpuStateError> {
    let msrs = get_msrs(vcpu, &CRASH_PARAMETERS)?;
    let msrs: [_; 5] = msrs.try_into().map_err(|_| VcpuStateError::List)?;
    let [stop_code, parameters @ ..] = msrs.map(|(_, value)| value);
    Ok(GuestCrash {
        stop_code: Some(stop_code),
        parameters,
    })
}

fn leaves() -> impl Iterator<Item = kvm_cpuid_entry2> {
    let [b, c, d] = VENDOR;
    let registers = [
        [0x4000_0006, b, c, d],
        [INTERFACE, 0, 0, 0],
        [VERSION[0], VERSION[1], 0, 0],
        [PRIVILEGES, 0, 0, FEATURES],
        [RECOMMENDED, SPINS, 0, 0],
        [PROCESSORS_MAX, PROCESSORS_MAX, 0, 0],
        // Nothing of the hardware is told.
        [0; 4],
    ];
    let numbered = (*LEAVES.start()..).zip(registers);
    numbered.map(|(function, [eax, ebx, ecx, edx])| kvm_cpuid_entry2 {
        function,
        eax,
        ebx,
        ecx,
        edx,
        ..Default::default()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn later_machine_types_have_other_features_and_recommendations() {
        for (machine, is_amd, expected) in [
            (MachineType::Q35Lqx1, false, [0x8_0100, 0xe2c]),
            (MachineType::Q35Lqx2, false, [0x8_0118, 0xe24]),
            (MachineType::Q35Lqx2, true, [0x8_0118, 0xe2c]),
            (MachineType::Q35Lqx3, false, [0x8_0118, 0xe24]),
            (MachineType::Q35Lqx4, false, [0x8_0518, 0xe24]),
        ] {
            let mut cpuid = CpuId::from_entries(&leaves().collect::<Vec<_>>()).unwrap();
            adapt(&mut cpuid, machine, is_amd);
            let leaves = cpuid.as_slice();
            assert_eq!([leaves[3].edx, leaves[4].eax], expected);
        }
    }

    #[test]
    fn the_leaves_introduce_themselves_and_end_where_they_say() {
        let leaves: Vec<_> = leaves().collect();
        let name = [leaves[0].ebx, leaves[0].ecx, leaves[0].edx].map(u32::to_le_bytes);
        assert_eq!(name.concat(), b"Microsoft Hv");
        assert_eq!(leaves[1].eax.to_le_bytes(), *b"Hv#1");
        let last = leaves.last().map(|leaf| leaf.function);
        assert_eq!(last, Some(leaves[0].eax));
        let numbers = leaves.iter().map(|leaf| leaf.function);
        assert!(numbers.eq(0x4000_0000..=0x4000_0006));
    }
}
