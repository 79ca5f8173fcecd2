//! Guests on tables shaped like Linux 6.1's `KVM_GET_SUPPORTED_CPUID` on server CPUs.
//!
//! The tables are not recordings. Their feature words are those that KVM guests see on these CPUs;
//! as in KVM's own list, the topology leaves have one empty subleaf and AMD has ARCH_CAPABILITIES.

use kvm_bindings::KVM_CPUID_FLAG_SIGNIFCANT_INDEX;

use super::cpu_model::{BASIC_C, MORE_B, MORE_C, MORE_D, STATES, SVM_D, change, value};
use super::*;

const INTEL: [u32; 3] = [0x756e_6547, 0x6c65_746e, 0x4965_6e69];
const AMD: [u32; 3] = [0x6874_7541, 0x444d_4163, 0x6974_6e65];

fn host(
    vendor: [u32; 3],
    last: u32,
    seven: [u32; 4],
    states: u32,
    widths: u32,
    arch_capabilities: u64,
) -> HostCpu {
    let mut leaves = vec![
        (0, [last, vendor[0], vendor[1], vendor[2]]),
        (1, [0, 0x800, 0x76fa_3203, 0x078b_fbff]),
        (7, seven),
        (0xb, [0; 4]),
        (0xd, [states, 0x240, 0xa88, 0]),
        (0x8000_0007, [0, 0, 0, INVARIANT_TSC]),
    ];
    if last >= 0x1f {
        leaves.push((0x1f, [0; 4]));
    }
    if vendor == AMD {
        leaves.push((0x8000_0001, [0, 0, 0x00c0_03f7, 0x2fd3_fbff]));
        leaves.push((0x8000_0008, [widths, 0x1302_d205, 0x7000, 0]));
        leaves.push((0x8000_000a, [1, 8, 0, 0x1001_947b]));
        leaves.push((0x8000_0021, [0x265, 0, 0, 0]));
    } else {
        leaves.push((0x8000_0001, [0, 0, 0x121, 0x2c10_0800]));
        leaves.push((0x8000_0008, [widths, 0x0100_d000, 0, 0]));
    }
    let entries = leaves
        .into_iter()
        .map(|(function, [eax, ebx, ecx, edx])| kvm_cpuid_entry2 {
            function,
            eax,
            ebx,
            ecx,
            edx,
            ..Default::default()
        });
    HostCpu {
        cpuid: CpuId::from_entries(&entries.collect::<Vec<_>>()).unwrap(),
        arch_capabilities,
        nested: Vec::new(),
        tsc_deadline: true,
        tsc_scaling: true,
    }
}

fn cascade_lake() -> HostCpu {
    let seven = [0, 0xd19f_67eb, 0x80c, 0xac00_0400];
    host(INTEL, 0x16, seven, 0x2ff, 0x302e, 0x0c0a_a0eb)
}

fn ice_lake() -> HostCpu {
    let seven = [0, 0xf1bf_27eb, 0x0041_5f4e, 0xac00_0410];
    host(INTEL, 0x1b, seven, 0x2e7, 0x392e, 0x0c02_a0eb)
}

fn sapphire_rapids() -> HostCpu {
    let seven = [0, 0xf1bf_27eb, 0x1b41_5f4e, 0xafc1_4410];
    host(INTEL, 0x1f, seven, 0x2e7, 0x3934, 0x4000_0000_0c08_e0eb)
}

fn milan() -> HostCpu {
    let seven = [0, 0x219c_05ab, 0x0040_060c, 0xac00_0000];
    host(AMD, 0x10, seven, 0x207, 0x3030, 0x0c00_0069)
}

fn genoa() -> HostCpu {
    let seven = [0, 0xf1bf_07ab, 0x0041_5f4e, 0xac00_0010];
    host(AMD, 0x10, seven, 0x2e7, 0x3934, 0x0c00_0069)
}

fn all() -> [HostCpu; 5] {
    [
        cascade_lake(),
        ice_lake(),
        sapphire_rapids(),
        milan(),
        genoa(),
    ]
}

fn booted(host: &HostCpu, model: &CpuModel) -> CpuId {
    host.filtered(host.guest_cpuid(model, MachineType::Q35Lqx4).unwrap())
}

fn limited(physical_bits: u8, arch_capabilities: u64) -> CpuModel {
    CpuModel::Limited {
        model: Box::new(CpuModel::V3),
        physical_bits,
        arch_capabilities,
    }
}

fn msr(host: &HostCpu, model: &CpuModel, index: u32) -> Option<u64> {
    let mut list = host.initial_msrs(model).into_iter();
    list.find(|msr| msr.0 == index).map(|msr| msr.1)
}

fn edit(table: &mut CpuId, function: u32) -> &mut kvm_cpuid_entry2 {
    let mut entries = table.as_mut_slice().iter_mut();
    entries.find(|entry| entry.function == function).unwrap()
}

#[test]
fn six_vcpus_are_cores_of_one_socket() {
    for host in all() {
        let mut table = host
            .guest_cpuid(&CpuModel::V3, MachineType::Q35Lqx4)
            .unwrap();
        cpuid::filter(
            &mut table,
            VcpuIdentity {
                id: 5,
                vcpus: 6,
                tsc_deadline: true,
            },
        );
        for function in [0xb, 0x1f] {
            let levels: Vec<_> = table
                .as_slice()
                .iter()
                .filter(|entry| entry.function == function)
                .inspect(|entry| assert_eq!(entry.flags, KVM_CPUID_FLAG_SIGNIFCANT_INDEX))
                .map(|entry| (entry.eax, entry.ebx, entry.ecx, entry.edx))
                .collect();
            if function <= leaf(&table, 0).eax {
                assert_eq!(levels, [(0, 1, 0x100, 5), (3, 6, 0x201, 5), (0, 0, 2, 5)]);
            } else {
                assert_eq!(levels, []);
            }
        }
    }
}

#[test]
fn every_vcpu_starts_with_fast_strings_and_without_pmu_formats() {
    for host in all() {
        assert_eq!(msr(&host, &CpuModel::Host, 0x1a0).unwrap() & 1, 1);
    }
    assert_eq!(msr(&ice_lake(), &CpuModel::V4, 0x345), Some(0));
}

#[test]
fn only_intel_guests_see_arch_capabilities() {
    for host in all() {
        // A stored cluster baseline has the bit on AMD too, and must still boot.
        let cluster = CpuModel::Baseline(cpu_model::words(&host.cpuid));
        for model in [CpuModel::V2, CpuModel::V3, CpuModel::Host, cluster] {
            let shown = leaf(&booted(&host, &model), 7).edx & HAS_ARCH_CAPABILITIES != 0;
            assert_eq!(shown, host.vendor() == "GenuineIntel", "{model:?}");
        }
    }
}

#[test]
fn the_address_width_is_capped_and_a_narrower_host_refuses() {
    let widths = |model| leaf(&booted(&genoa(), &model), 0x8000_0008).eax;
    assert_eq!(widths(CpuModel::Host), 57 << 8 | 46);
    assert_eq!(widths(CpuModel::V3), 48 << 8 | 46);
    assert_eq!(widths(limited(52, 0)), 48 << 8 | 46);
    let mut desktop = ice_lake();
    edit(&mut desktop.cpuid, 0x8000_0008).eax = 0x3027;
    assert!(matches!(
        desktop.check_saved(&booted(&ice_lake(), &CpuModel::V3)),
        Err(VcpuStateError::AddressWidth {
            guest: 46,
            host: 39
        })
    ));
    desktop
        .check_saved(&booted(&ice_lake(), &limited(39, 0)))
        .unwrap();
}

#[test]
fn a_cluster_model_moves_between_generations_but_not_vendors() {
    let common = CpuModel::Baseline(cpu_model::words(&cascade_lake().cpuid));
    let guest = booted(&sapphire_rapids(), &common);
    let accepted = all().map(|host| host.check_saved(&guest).is_ok());
    assert_eq!(accepted, [true, true, true, false, false]);
    let guest = booted(&genoa(), &CpuModel::Host);
    assert!(milan().check_saved(&guest).is_err());
}

#[test]
fn a_guest_saved_with_the_full_width_and_arch_capabilities_still_resumes() {
    for host in all() {
        let mut saved = host.cpuid.clone();
        cpu_model::apply(&mut saved, &CpuModel::V3);
        assert_ne!(leaf(&saved, 7).edx & HAS_ARCH_CAPABILITIES, 0);
        host.check_saved(&host.filtered(saved)).unwrap();
    }
}

#[test]
fn a_guest_is_promised_only_the_immunities_of_both_host_and_baseline() {
    const FBSDP_NO: u64 = 1 << 14;
    const FB_CLEAR: u64 = 1 << 17;
    const RRSBA: u64 = 1 << 19;
    for (host, other) in [
        (sapphire_rapids(), ice_lake()),
        (ice_lake(), sapphire_rapids()),
    ] {
        let shown = msr(&host, &limited(46, other.arch_capabilities()), 0x10a).unwrap();
        assert_eq!(shown & (FBSDP_NO | FB_CLEAR | RRSBA), FB_CLEAR | RRSBA);
    }
}

#[test]
fn amd_guests_see_the_tsa_mitigation_and_keep_their_immunity() {
    assert_ne!(
        leaf(&booted(&milan(), &CpuModel::V2), 0x8000_0021).eax & 1 << 5,
        0
    );
    let mut immune = genoa();
    edit(&mut immune.cpuid, 0x8000_0021).ecx = 0b110;
    let guest = booted(&immune, &CpuModel::V3);
    immune.check_saved(&guest).unwrap();
    assert!(genoa().check_saved(&guest).is_err());
}

#[test]
fn another_tsc_rate_needs_hardware_scaling() {
    let fixed = HostCpu {
        tsc_scaling: false,
        ..ice_lake()
    };
    let mut guest = booted(&fixed, &CpuModel::V3);
    let verdicts = |host: &HostCpu, guest: &CpuId| {
        [2_000_400, 2_020_000, 1_980_000, 2_600_000]
            .map(|khz| host.must_scale_tsc(guest, khz, 2_000_000).ok())
    };
    let (keep, scale) = (Some(false), Some(true));
    assert_eq!(verdicts(&ice_lake(), &guest), [keep, scale, scale, scale]);
    assert_eq!(verdicts(&fixed, &guest), [keep, None, None, None]);
    edit(&mut guest, 0x8000_0007).edx = 0;
    assert_eq!(verdicts(&fixed, &guest), [keep, keep, keep, None]);
}

#[test]
fn msrs_that_describe_the_host_are_not_guest_state() {
    // PERF_CAPABILITIES, PEBS_ENABLE, VMX_BASIC, VMX_PROCBASED_CTLS2, AMD's nested TSC ratio.
    for index in [0x345, 0x3f1, 0x480, 0x48b, 0xc000_0104] {
        assert!(!msrs::is_guest_state(index), "{index:#x}");
    }
    // TSC, SPEC_CTRL, SYSENTER_EIP, PAT, TSC_DEADLINE, kvmclock, LSTAR, TSC_AUX.
    for index in [
        0x10,
        0x48,
        0x176,
        0x277,
        0x6e0,
        0x4b56_4d01,
        0xc000_0082,
        0xc000_0103,
    ] {
        assert!(msrs::is_guest_state(index), "{index:#x}");
    }
}

/// Sapphire Rapids with its tile leaves, and with these bits in leaf 7.1.
fn with_tiles(eax: u32, edx: u32) -> HostCpu {
    let mut host = sapphire_rapids();
    for (function, index, eax, ebx, edx) in [
        (7, 1, eax, 0, edx),
        (0x1d, 0, 1, 0, 0),
        (0x1d, 1, 0x0400_2000, 0x0008_0040, 0),
        (0x1e, 0, 0, 0x4010, 0),
    ] {
        let entry = kvm_cpuid_entry2 {
            function,
            index,
            eax,
            ebx,
            edx,
            ..Default::default()
        };
        host.cpuid.push(entry).unwrap();
    }
    host
}

#[test]
fn amx_is_hidden_at_boot_and_not_required_on_restore() {
    let host = with_tiles(1 << 21 | 1 << 4, 1 << 8);
    let earlier = booted(&host, &CpuModel::Host);
    let mut guest = earlier.clone();
    cpu_dependencies::hide_incomplete(&mut guest);
    assert_eq!(leaf(&guest, 7).edx, 0xac81_4410);
    for entry in guest.as_slice() {
        let registers = [entry.eax, entry.ebx, entry.ecx, entry.edx];
        match (entry.function, entry.index) {
            (7, 1) => assert_eq!(registers, [1 << 4, 0, 0, 0]),
            (0x1d | 0x1e, _) => assert_eq!(registers, [0; 4]),
            _ => {}
        }
    }
    host.check_saved(&earlier).unwrap();
    let without = HostCpu {
        cpuid: guest,
        ..host
    };
    without.check_saved(&earlier).unwrap();
}

#[test]
fn a_guest_that_saw_leaf_7_1_edx_needs_it_on_restore() {
    // PREFETCHI.
    let (newer, older) = (with_tiles(0, 1 << 14), with_tiles(0, 0));
    let guest = booted(&newer, &CpuModel::Host);
    newer.check_saved(&guest).unwrap();
    let error = older.check_saved(&guest).unwrap_err().to_string();
    assert!(error.contains("0x7.1 Edx bits 0x4000"), "{error}");
    older.check_saved(&booted(&newer, &CpuModel::V4)).unwrap();
}

const PKU: u32 = 1 << 3;
const PKRU: u32 = 1 << 9;

fn consistent(host: &HostCpu, model: &CpuModel) -> CpuId {
    let mut guest = booted(host, model);
    cpu_dependencies::hide_incomplete(&mut guest);
    guest
}

#[test]
fn no_level_or_baseline_of_a_real_host_has_an_incomplete_feature() {
    for host in all() {
        let cluster = CpuModel::Baseline(cpu_model::words(&host.cpuid));
        for model in [CpuModel::V2, CpuModel::V3, CpuModel::V4, cluster] {
            if let Ok(reported) = host.guest_features(&model) {
                let shown = cpu_model::all_words(&consistent(&host, &model));
                assert_eq!(shown, reported, "{model:?}");
            }
        }
    }
}

#[test]
fn a_stored_baseline_gains_the_state_of_its_protection_keys() {
    for host in all() {
        let mut without = host.clone();
        change(&mut without.cpuid, STATES, |bits| bits & !PKRU);
        let stored = CpuModel::Baseline(cpu_model::words(&without.cpuid));
        let keys = |host| {
            let guest = consistent(host, &stored);
            (value(&guest, MORE_C) & PKU, value(&guest, STATES) & PKRU)
        };
        assert_eq!((keys(&host), keys(&without)), ((PKU, PKRU), (0, 0)));
    }
}

#[test]
fn a_host_that_lacks_one_feature_shows_none_that_depend_on_it() {
    let without = |word, bit: u32| {
        let mut host = ice_lake();
        change(&mut host.cpuid, word, |bits| bits & !(1 << bit));
        let guest = consistent(&host, &CpuModel::Host);
        [MORE_B, MORE_C, MORE_D, STATES].map(|word| value(&guest, word))
    };
    // Linux turns AVX off to mitigate Gather Data Sampling without microcode.
    assert_eq!(
        without(BASIC_C, 28),
        [0x219c_27cb, 0x41_010c, 0xac00_0410, 0x203]
    );
    // XSAVE; a part of the AVX-512 state; ERMS.
    assert_eq!(
        without(BASIC_C, 26),
        [0x219c_27cb, 0x41_0104, 0xac00_0410, 0]
    );
    assert_eq!(
        without(STATES, 6),
        [0x219c_27eb, 0x41_070c, 0xac00_0410, 0x207]
    );
    assert_eq!(without(MORE_B, 9)[2], 0xac00_0400);
}

#[test]
fn the_host_model_hides_features_whose_registers_are_not_saved() {
    let mut host = sapphire_rapids();
    // Shadow stacks, SGX launch control; processor trace.
    change(&mut host.cpuid, MORE_C, |bits| bits | 1 << 7 | 1 << 30);
    change(&mut host.cpuid, MORE_B, |bits| bits | 1 << 25);
    let seven = leaf(&consistent(&host, &CpuModel::Host), 7);
    assert_eq!((seven.ebx, seven.ecx), (0xf1bf_27eb, 0x1b41_5f4e));
    host.check_saved(&booted(&host, &CpuModel::Host)).unwrap();
}

#[test]
fn a_guest_hypervisor_moves_between_generations_but_needs_its_svm_features() {
    let mut newer = genoa();
    // Virtual NMIs.
    change(&mut newer.cpuid, SVM_D, |bits| bits | 1 << 25);
    let cluster = CpuModel::Baseline(cpu_model::words(&milan().cpuid));
    let mut guest = booted(&newer, &CpuModel::Nested(Box::new(cluster)));
    newer.expose_nesting(&mut guest);
    let mut older = milan();
    older.check_saved(&guest).unwrap();
    change(&mut older.cpuid, SVM_D, |bits| bits & !1);
    let error = older.check_saved(&guest).unwrap_err().to_string();
    assert!(error.contains("0x8000000a.0 Edx bits 0x1"), "{error}");
}

#[test]
fn nesting_keeps_the_limits_of_its_model() {
    let model = CpuModel::Nested(Box::new(limited(39, 0)));
    assert_eq!(cpuid::physical_bits(&booted(&ice_lake(), &model)), 39);
    assert_eq!(msr(&ice_lake(), &model, 0x10a), Some(0));
}

#[test]
fn only_an_amd_guest_with_an_invariant_tsc_needs_tsc_freq_sel() {
    let needs = |host: HostCpu| host.needs_tsc_freq_sel(&booted(&host, &CpuModel::V3));
    assert_eq!(all().map(needs), [false, false, false, true, true]);
    let mut variable = milan();
    edit(&mut variable.cpuid, 0x8000_0007).edx = 0;
    assert!(!needs(variable));
}
