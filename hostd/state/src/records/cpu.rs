//! The CPU features that a host offers, and those that a booted guest relies on.

use api::hosts::CpuWord;
use api::vms::CpuModel;
use serde::{Deserialize, Serialize};

/// The CPU properties that a host offers or a guest relies on.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct CpuProfile {
    /// The CPUID vendor string.
    pub vendor: String,
    /// The CPUID feature bits.
    pub features: Vec<CpuWord>,
    /// `IA32_ARCH_CAPABILITIES`; 0 on AMD.
    pub arch_capabilities: u64,
    /// The physical address width.
    pub physical_bits: u8,
    /// The TSC rate.
    pub tsc_khz: u32,
    /// The further feature bits of nested virtualization, with the VMX capability MSRs as
    /// pseudo-leaves. Empty if the host does not support it, or the guest does not have it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub nested_features: Vec<CpuWord>,
}

/// What a host reports about its CPU.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct HostCpu {
    /// The most that a guest can rely on.
    pub profile: CpuProfile,
    /// Whether the hardware can run a guest's TSC at another rate.
    pub tsc_scaling: bool,
    /// The x86-64 levels that the host offers.
    pub models: Vec<ModelFeatures>,
    /// Whether KVM has `enable_vmware_backdoor=1`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub vmware_tools: bool,
}

/// The features that a CPU model has on one host, the optional ones included.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct ModelFeatures {
    /// The CPU model.
    pub model: CpuModel,
    /// The CPUID feature bits.
    pub features: Vec<CpuWord>,
}
