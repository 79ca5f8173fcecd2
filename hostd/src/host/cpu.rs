//! The report of this host's CPU, from which the cluster decides where a booted guest can move.

use std::io;

use api::hosts::{CpuRegister, CpuWord};
use api::vms::CpuModel;
use hostd_state::records::cpu::{CpuProfile, HostCpu, ModelFeatures};
use hostd_state::rules::cpu as rules;
use vmm::arch::x86_64::cpu_model::{FeatureWord, Register};
use vmm::arch::x86_64::host_cpu;
use vmm::config;

use super::{Roots, inventory};

// Placement predicts the VMM's decisions, and neither crate depends on the other.
const _: () = {
    assert!(rules::PHYSICAL_BITS_MAX == host_cpu::PHYSICAL_BITS_MAX);
    assert!(rules::TSC_TOLERANCE_PPM == host_cpu::TSC_TOLERANCE_PPM);
    assert!(rules::VARIABLE_TSC_TOLERANCE_PPM == host_cpu::VARIABLE_TSC_TOLERANCE_PPM);
    assert!(rules::ARCH_VULNERABILITIES == host_cpu::ARCH_VULNERABILITIES);
};

/// Probes KVM. Blocks while a temporary VM is created.
///
/// # Errors
/// The host has no working KVM.
pub fn report(roots: &Roots) -> io::Result<HostCpu> {
    let (cpu, tsc_khz) = host_cpu::HostCpu::probe_with_tsc(inventory::open_kvm(roots)?)?;
    let levels = [
        (CpuModel::V2, config::CpuModel::V2),
        (CpuModel::V3, config::CpuModel::V3),
        (CpuModel::V4, config::CpuModel::V4),
    ];
    let offered = levels.into_iter().filter_map(|(model, level)| {
        let features = words(cpu.guest_features(&level).ok()?);
        Some(ModelFeatures { model, features })
    });
    let all = cpu.guest_features(&config::CpuModel::Host);
    Ok(HostCpu {
        profile: CpuProfile {
            vendor: cpu.vendor(),
            features: words(all.map_err(io::Error::other)?),
            arch_capabilities: cpu.arch_capabilities(),
            physical_bits: cpu.physical_bits(),
            tsc_khz,
            nested_features: words(cpu.nested_features()),
        },
        tsc_scaling: cpu.tsc_scaling,
        vmware_tools: hostd_vms::tools::is_supported(roots),
        models: offered.collect(),
    })
}

/// Converts the VMM's feature words to the API's.
pub(super) fn words(words: Vec<FeatureWord>) -> Vec<CpuWord> {
    let words = words.into_iter().map(|word| CpuWord {
        leaf: word.function,
        subleaf: word.index,
        register: match word.register {
            Register::Eax => CpuRegister::Eax,
            Register::Ebx => CpuRegister::Ebx,
            Register::Ecx => CpuRegister::Ecx,
            Register::Edx => CpuRegister::Edx,
        },
        bits: word.bits,
    });
    words.collect()
}
