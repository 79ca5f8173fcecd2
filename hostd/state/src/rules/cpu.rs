//! CPU compatibility: which hosts can continue a guest that has already booted.
//!
//! A guest reads its CPU's properties once and relies on them until it reboots. Each host reports a
//! [`HostCpu`], a booting VM records a [`CpuProfile`], and [`State::cpu_compatible`] compares them.
//! Hosts can report only from cluster level 3, so nothing here changes a decision at a lower level.

use api::hosts::{CpuRegister, CpuWord};
use api::ids::HostId;
use api::vms::CpuModel;

use crate::records::cpu::{CpuProfile, HostCpu};
use crate::records::{HostRecord, Refused, State, VmRecord};

/// The widest physical address that the VMM shows a booting guest.
pub const PHYSICAL_BITS_MAX: u8 = 46;
/// The VMM treats TSC rates this close as equal.
pub const TSC_TOLERANCE_PPM: u64 = 250;
/// The VMM's tolerance for a guest that was not offered an invariant TSC.
pub const VARIABLE_TSC_TOLERANCE_PPM: u64 = 50_000;
/// RSBA and RRSBA: the bits of `IA32_ARCH_CAPABILITIES` that report a vulnerability. All other bits
/// report an immunity or a control.
pub const ARCH_VULNERABILITIES: u64 = 1 << 2 | 1 << 19;

/// Address space for PCI windows, in MiB.
const PCI_WINDOWS_MIB: u64 = 32 << 10;
const INVARIANT_TSC: CpuWord = CpuWord {
    leaf: 0x8000_0007,
    subleaf: 0,
    register: CpuRegister::Edx,
    bits: 1 << 8,
};

impl State {
    /// Checks that a running or suspended VM can continue on `host` without a reboot.
    ///
    /// A VM without a recorded profile is assumed to rely on all that its model has on its current
    /// host. If a host has not reported its CPU, the check is left to the destination's VMM.
    ///
    /// # Errors
    /// The first incompatibility, with a remedy.
    pub fn cpu_compatible(&self, vm: &VmRecord, host: &HostRecord) -> Result<(), Refused> {
        let Some(destination) = host.cpu.as_ref().filter(|_| host.id != vm.host) else {
            return Ok(());
        };
        let source = self.host(vm.host).and_then(|host| host.cpu.as_ref());
        let recorded = vm.cpu_profile.clone();
        let Some(mut guest) = recorded.or_else(|| Some(source?.profile_for(vm))) else {
            return Ok(());
        };
        // A guest that moved to a host with nearly the same TSC rate now runs at that host's rate.
        if let Some(source) = source.filter(|source| source.keeps_tsc_rate(&guest)) {
            guest.tsc_khz = source.profile.tsc_khz;
        }
        match destination.mismatch(&guest) {
            None => Ok(()),
            Some((reason, remedy)) => Err(Refused::invalid(
                format!(
                    "the CPU of host `{}` is incompatible with VM `{}`: {reason}",
                    host.name, vm.name
                ),
                remedy,
            )),
        }
    }
}

/// Whether the host has reported support for nested virtualization.
pub(crate) fn can_nest(host: &HostRecord) -> bool {
    (host.cpu.as_ref()).is_some_and(|cpu| !cpu.profile.nested_features.is_empty())
}

/// Refuses a VM with nested virtualization on a host that does not support it.
pub(crate) fn check_nesting(state: &State, vm: &VmRecord, host: HostId) -> Result<(), Refused> {
    match state.host(host) {
        Some(host) if vm.nested_virtualization && !can_nest(host) => Err(Refused::invalid(
            format!(
                "host `{}` does not support nested virtualization, which VM `{}` uses",
                host.name, vm.name
            ),
            "choose another host, or turn off the VM's nested virtualization",
        )),
        _ => Ok(()),
    }
}

/// The profile of a VM that boots now. Address width and immunities are reduced to what all hosts
/// that could otherwise take the guest have in common.
pub(crate) fn at_boot(state: &State, vm: &VmRecord) -> Option<CpuProfile> {
    let mut guest = state.host(vm.host)?.cpu.as_ref()?.profile_for(vm);
    guest.physical_bits = guest.physical_bits.min(PHYSICAL_BITS_MAX);
    // A VM with PCI passthrough cannot migrate, and may need the address space for large BARs.
    if !vm.passthrough.is_empty() {
        return Some(guest);
    }
    // Twice the memory leaves room for the holes and alignment that firmware adds.
    let memory = vm.memory_max.unwrap_or(vm.memory).0;
    let needed_mib = memory.saturating_mul(2).saturating_add(PCI_WINDOWS_MIB);
    for other in state.compute_hosts().filter_map(|host| host.cpu.as_ref()) {
        let other = &other.profile;
        let bits = other.physical_bits.min(guest.physical_bits);
        if other.vendor == guest.vendor
            && first_missing(&other.features, &guest.features).is_none()
            && first_missing(&other.nested_features, &guest.nested_features).is_none()
            && (1 << bits) >> 20 >= needed_mib
        {
            guest.physical_bits = bits;
            guest.arch_capabilities = baseline(guest.arch_capabilities, other.arch_capabilities);
        }
    }
    Some(guest)
}

/// The bits of `word` that `words` have.
fn common_bits(words: &[CpuWord], word: &CpuWord) -> u32 {
    let key = |word: &CpuWord| (word.leaf, word.subleaf, word.register);
    let own = words.iter().find(|own| key(own) == key(word));
    own.map_or(0, |own| own.bits & word.bits)
}

/// The first features of `guest` that `host` does not have.
fn first_missing(host: &[CpuWord], guest: &[CpuWord]) -> Option<CpuWord> {
    let missing = |word: &CpuWord| CpuWord {
        bits: word.bits & !common_bits(host, word),
        ..*word
    };
    guest.iter().map(missing).find(|word| word.bits != 0)
}

impl HostCpu {
    /// This host's profile, with the features of the VM's CPU model only.
    fn profile_for(&self, vm: &VmRecord) -> CpuProfile {
        let level = self.models.iter().find(|level| level.model == vm.cpu);
        let words = match level {
            Some(level) => &level.features,
            None if vm.cpu == CpuModel::Cluster => &vm.cpu_features,
            None => &self.profile.features,
        };
        let shown = |word: &CpuWord| CpuWord {
            bits: common_bits(&self.profile.features, word),
            ..*word
        };
        CpuProfile {
            features: words.iter().map(shown).collect(),
            nested_features: match vm.nested_virtualization {
                true => self.profile.nested_features.clone(),
                false => Vec::new(),
            },
            ..self.profile.clone()
        }
    }

    /// Whether the VMM would run the guest at this host's own TSC rate.
    fn keeps_tsc_rate(&self, guest: &CpuProfile) -> bool {
        let ppm = match common_bits(&guest.features, &INVARIANT_TSC) {
            0 if !self.tsc_scaling => VARIABLE_TSC_TOLERANCE_PPM,
            _ => TSC_TOLERANCE_PPM,
        };
        let difference = self.profile.tsc_khz.abs_diff(guest.tsc_khz);
        u64::from(difference) * 1_000_000 <= u64::from(guest.tsc_khz) * ppm
    }

    /// Why the guest cannot continue here, and the remedy.
    fn mismatch(&self, guest: &CpuProfile) -> Option<(String, &'static str)> {
        const MOVE_STOPPED: &str = "choose another host, or stop the VM and then move it";
        const RESTART: &str =
            "restart the VM so that it adopts the cluster's CPU baseline, or choose another host";
        let host = &self.profile;
        if host.vendor != guest.vendor {
            let reason = format!(
                "the guest booted on {}, and the host is {}",
                guest.vendor, host.vendor
            );
            return Some((reason, MOVE_STOPPED));
        }
        if let Some(word) = first_missing(&host.features, &guest.features) {
            let reason = format!(
                "the host lacks features that the guest sees (CPUID {})",
                describe(&word)
            );
            return Some((
                reason,
                "stop the VM and set its CPU model to `cluster`, or choose another host",
            ));
        }
        if let Some(word) = first_missing(&host.nested_features, &guest.nested_features) {
            let reason = format!(
                "the host lacks nested virtualization features that the guest sees ({})",
                describe(&word)
            );
            return Some((reason, MOVE_STOPPED));
        }
        if host.physical_bits < guest.physical_bits {
            let reason = format!(
                "the guest uses {}-bit physical addresses, and the host has {} bits",
                guest.physical_bits, host.physical_bits
            );
            return Some((reason, RESTART));
        }
        let broken =
            guest.arch_capabilities ^ baseline(guest.arch_capabilities, host.arch_capabilities);
        if broken != 0 {
            let reason = format!(
                "the guest relies on protection from CPU vulnerabilities that the host lacks \
                 (IA32_ARCH_CAPABILITIES {})",
                bit_list(broken)
            );
            return Some((reason, RESTART));
        }
        if !self.tsc_scaling && !self.keeps_tsc_rate(guest) {
            let reason = format!(
                "the guest's TSC runs at {} kHz, and the host cannot scale its own {} kHz",
                guest.tsc_khz, host.tsc_khz
            );
            return Some((reason, MOVE_STOPPED));
        }
        None
    }
}

/// The `IA32_ARCH_CAPABILITIES` value that is true of both CPUs.
fn baseline(a: u64, b: u64) -> u64 {
    (a & b) | ((a | b) & ARCH_VULNERABILITIES)
}

fn describe(word: &CpuWord) -> String {
    let register = format!("{:?}", word.register).to_uppercase();
    let bits = bit_list(word.bits.into());
    format!("{:#x}.{} {register}, {bits}", word.leaf, word.subleaf)
}

fn bit_list(mask: u64) -> String {
    let bits = (0..64).filter(|bit| mask & (1 << bit) != 0);
    let bits: Vec<_> = bits.map(|bit: u32| bit.to_string()).collect();
    let noun = if bits.len() == 1 { "bit" } else { "bits" };
    format!("{noun} {}", bits.join(", "))
}
