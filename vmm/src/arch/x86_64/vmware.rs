//! The CPUID leaves that VMware Tools require, and the protection of all guests from the side
//! effects of KVM's `enable_vmware_backdoor`.

use kvm_bindings::{
    CpuId, KVM_CAP_PMU_CAPABILITY, KVM_PMU_CAP_DISABLE, kvm_cpuid_entry2, kvm_enable_cap,
};
use kvm_ioctls::{Kvm, VmFd};

const FIRST_LEAF: u32 = 0x4000_0000;
/// Guests and KVM look for further hypervisor signatures at multiples of this distance.
const DISTANCE: u32 = 0x100;

/// Puts VMware's signature first, as systemd and Tools require. KVM's leaves move behind it, where
/// Linux still finds and prefers them. Returns `None` if the table is full.
///
/// There is no leaf 0x40000010, because it could make Tools use a hypercall instead of the port.
pub(crate) fn add_signature(cpuid: &mut CpuId) -> Option<()> {
    for entry in cpuid.as_mut_slice() {
        if entry.function == FIRST_LEAF {
            entry.eax += DISTANCE;
        }
        if (FIRST_LEAF..FIRST_LEAF + DISTANCE).contains(&entry.function) {
            entry.function += DISTANCE;
        }
    }
    let [ebx, ecx, edx] = [*b"VMwa", *b"reVM", *b"ware"].map(u32::from_le_bytes);
    let signature = kvm_cpuid_entry2 {
        function: FIRST_LEAF,
        eax: FIRST_LEAF,
        ebx,
        ecx,
        edx,
        ..Default::default()
    };
    cpuid.push(signature).ok()
}

/// Disables the virtual PMU, so that `RDPMC` always faults. With the backdoor, any process in an
/// AMD guest could use it to read the host's TSC and uptime. Call this before creating vCPUs.
pub(crate) fn disable_pmu(kvm: &Kvm, vm: &VmFd) -> Result<(), kvm_ioctls::Error> {
    // KVM does not offer the capability if it has no virtual PMU at all.
    if kvm.check_extension_raw(KVM_CAP_PMU_CAPABILITY.into()) <= 0 {
        return Ok(());
    }
    vm.enable_cap(&kvm_enable_cap {
        cap: KVM_CAP_PMU_CAPABILITY,
        args: [KVM_PMU_CAP_DISABLE.into(), 0, 0, 0],
        ..Default::default()
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::arch::x86_64::smbios;
    use crate::config::{Boot, MachineType, ToolsConfig, VmmConfig};
    use crate::machine::MachinePlan;

    fn plan(change: impl Fn(&mut VmmConfig)) -> MachinePlan {
        let boot = Boot::Kernel {
            kernel_fd: 10,
            initrd_fd: None,
            cmdline: String::new(),
        };
        let mut config = VmmConfig::least(boot, [3, 4, 5, 6]);
        change(&mut config);
        MachinePlan::new(config).unwrap()
    }

    #[test]
    fn the_leaves_of_kvm_move_behind_the_signature() {
        let leaves = [(1, 5), (0x4000_0000, 0x4000_0001), (0x4000_0001, 7)];
        let entries = leaves.map(|(function, eax)| kvm_cpuid_entry2 {
            function,
            eax,
            ..Default::default()
        });
        let mut cpuid = CpuId::from_entries(&entries).unwrap();
        add_signature(&mut cpuid).unwrap();
        let leaves = Vec::from_iter(cpuid.as_slice().iter().map(|it| (it.function, it.eax)));
        let moved = [(0x4000_0100, 0x4000_0101), (0x4000_0101, 7)];
        assert_eq!(
            leaves,
            [(1, 5), moved[0], moved[1], (FIRST_LEAF, FIRST_LEAF)]
        );
    }

    #[test]
    fn only_older_machines_on_hosts_without_the_backdoor_keep_their_pmu() {
        assert!(plan(|config| config.machine = MachineType::Q35Lqx3).has_pmu());
        assert!(!plan(|config| config.machine = MachineType::Q35Lqx4).has_pmu());
        assert!(!plan(|config| config.vmware_backdoor = true).has_pmu());
        assert!(!plan(|config| config.vmware_tools = Some(ToolsConfig::new(7))).has_pmu());
    }

    #[test]
    fn the_product_names_vmware_unless_the_vm_has_hyper_v_or_its_own_name() {
        let names_vmware = |hyperv, name: Option<&str>| {
            let tables = smbios::tables(&plan(|config| {
                (config.hyperv, config.vmware_tools) = (hyperv, Some(ToolsConfig::new(7)));
                (config.smbios).extend(name.map(|it| ("product_name".into(), it.into())));
            }));
            String::from_utf8_lossy(&tables).contains("VMware")
        };
        assert!(names_vmware(false, None));
        assert!(!names_vmware(true, None));
        assert!(!names_vmware(false, Some("Router")));
    }
}
