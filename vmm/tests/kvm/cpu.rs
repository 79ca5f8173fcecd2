//! What a real Linux finds its processor to be.
//!
//! Needs `/dev/kvm` and, by environment, a kernel and a folder of modules beside a static busybox, as `devices.rs` does.

use std::collections::BTreeSet;

use vmm::arch::x86_64::cpu_model::{FeatureWord, Register, offered};
use vmm::arch::x86_64::host_cpu::HostCpu;
use vmm::arch::x86_64::kvm_tables::KvmTables;
use vmm::arch::x86_64::vcpu_state::{VcpuState, msr_indexes};
use vmm::config::{CpuModel, MachineType};
use vmm::control::ExitReason;

use crate::guest::code::Code;
use crate::guest::shell::{Shell, archive_of, modules};
use crate::guest::{Guest, Spec, kernels, kvm, programs};

/// Linux's names of what a level requires beyond the one below it.
const V2: [&str; 6] = ["pni", "ssse3", "cx16", "sse4_1", "sse4_2", "popcnt"];
const V3: [&str; 7] = ["avx", "avx2", "bmi1", "bmi2", "f16c", "fma", "movbe"];
const V4: [&str; 5] = ["avx512f", "avx512dq", "avx512cd", "avx512bw", "avx512vl"];

/// Starts a Linux with what is changed; or the reason to skip on standard error.
fn start(change: impl FnOnce(&mut Spec)) -> Option<Guest> {
    let kernel = kernels().into_iter().next()?;
    let mut spec = Spec::linux(&kernel, modules(&[])?);
    change(&mut spec);
    Some(Guest::start(kvm()?, spec))
}

/// The XSAVE state component of protection keys.
const PKRU: u32 = 1 << 9;

/// Boots Debian 13's kernel, checks its features, and keeps values in its registers through a
/// signal and a live upgrade.
fn assert_model_works(cpu: CpuModel, xcr0: u32, shown: &[&str], hidden: &[&str]) {
    let newer = |name| std::env::var(format!("LQX_TEST_NEWER_{name}"));
    let (Ok(kernel), Ok(folder)) = (newer("KERNEL"), newer("MODULES")) else {
        return eprintln!("SKIP: LQX_TEST_NEWER_KERNEL or LQX_TEST_NEWER_MODULES is not set");
    };
    let files = [("keep".to_owned(), programs::keep_registers())];
    let Some(initrd) = archive_of(&folder, &[], &files) else {
        return;
    };
    let spec = Spec {
        cpu,
        ..Spec::linux(&kernel, initrd)
    };
    let mut shell = Shell::of(Guest::start(kvm().unwrap(), spec));
    let flags = shell.run("grep -m1 ^flags /proc/cpuinfo");
    let flags: BTreeSet<&str> = flags.split_whitespace().collect();
    for flag in shown {
        assert!(flags.contains(flag), "no {flag} in {flags:?}");
    }
    for flag in hidden.iter().chain(&["vmx", "svm"]) {
        assert!(!flags.contains(flag), "{flag} in {flags:?}");
    }
    assert_eq!(flags.contains("pku"), xcr0 & PKRU != 0, "{flags:?}");
    assert_eq!(
        shell.run("trap 'echo caught' USR1; kill -USR1 $$"),
        "caught"
    );
    let enabled = shell.run("/keep >/xcr0 & until [ -s /xcr0 ]; do :; done; od -An -tx4 /xcr0");
    assert_eq!(enabled, format!("{xcr0:08x}"));
    let mut shell = Shell::awake(shell.guest.hand_over());
    // The program has the only vCPU to itself during the sleep.
    let status = shell.run("sleep 0.1; kill $!; wait $!; echo $?");
    assert!(status.ends_with("143"), "lost state component {status}");
    assert_eq!(shell.run("dmesg | grep -A20 'WARNING: CPU'"), "");
    shell.power_off();
}

/// The XSAVE state components that KVM supports, or the reason to skip on standard error.
fn host_components() -> Option<u32> {
    let (host, _) = HostCpu::probe_with_tsc(kvm()?).unwrap();
    let words = host.guest_features(&CpuModel::Host).unwrap();
    let components = words.iter().find(|it| is_components(it)).map(|it| it.bits);
    components.filter(|bits| bits & PKRU != 0).or_else(|| {
        eprintln!("SKIP: the host has no protection keys; `make qemu` gives emulated hosts them");
        None
    })
}

fn is_components(word: &FeatureWord) -> bool {
    (word.function, word.index) == (0xd, 0)
}

#[test]
#[ignore = "boots Linux"]
fn every_model_is_consistent_v2() {
    if kvm().is_some() {
        assert_model_works(CpuModel::V2, 0, &V2, &[&V3[..], &V4].concat());
    }
}

#[test]
#[ignore = "boots Linux"]
fn every_model_is_consistent_v3() {
    if host_components().is_some() {
        assert_model_works(CpuModel::V3, 0x7, &V3, &V4);
    }
}

#[test]
#[ignore = "boots Linux"]
fn every_model_is_consistent_v4_or_refused() {
    const AVX512: u32 = 0xe0;
    let Some(components) = host_components() else {
        return;
    };
    if components & AVX512 == AVX512 {
        return assert_model_works(CpuModel::V4, 0x2e7, &V4, &[]);
    }
    if let Some(guest) = start(|spec| spec.cpu = CpuModel::V4) {
        let exit = format!("{:?}", guest.wait_end().0);
        assert!(exit.contains("lacks features"), "{exit}");
    }
}

#[test]
#[ignore = "boots Linux"]
fn every_model_is_consistent_host() {
    if let Some(components) = host_components() {
        assert_model_works(CpuModel::Host, components, &V3, &[]);
    }
}

/// The baseline is as 0.3.0 stored it.
#[test]
fn every_model_is_consistent_cluster() {
    let Some(components) = host_components() else {
        return;
    };
    let mut words = offered(kvm().unwrap()).unwrap().words;
    words.iter_mut().find(|it| is_components(it)).unwrap().bits &= !PKRU;
    assert_model_works(CpuModel::Baseline(words), components & 0x2e7, &V3, &[]);
}

#[test]
fn a_guest_that_booted_without_the_state_of_its_protection_keys_gains_it() {
    if host_components().is_none() {
        return;
    }
    let kvm = kvm_ioctls::Kvm::new().unwrap();
    let host = HostCpu::probe(&kvm).unwrap();
    let vm = kvm.create_vm().unwrap();
    vm.create_irq_chip().unwrap();
    let vcpu = vm.create_vcpu(0).unwrap();
    let mut cpuid = host
        .guest_cpuid(&CpuModel::V3, MachineType::Q35Lqx4)
        .unwrap();
    let seven = cpuid.as_mut_slice().iter_mut().find(|it| it.function == 7);
    seven.unwrap().ecx |= 1 << 3;
    vcpu.set_cpuid2(&cpuid).unwrap();

    let offset = std::arch::x86_64::__cpuid_count(0xd, 9).ebx as usize;
    let mut state = serde_json::to_value(VcpuState::of(&vcpu, &[]).unwrap()).unwrap();
    // The second byte of XSTATE_BV, and PKRU.
    state["xsave"][513] = (PKRU >> 8).into();
    state["xsave"][offset] = 0x5c.into();
    let state: VcpuState = serde_json::from_value(state).unwrap();
    let pkru = || vcpu.get_xsave().unwrap().region[offset / 4];
    state.put(&vcpu).unwrap();
    assert_eq!(pkru(), 0, "KVM saves PKRU without the correction");
    state.put_on(&vcpu, &host).unwrap();
    assert_eq!(pkru(), 0x5c);
}

#[test]
fn a_guest_sees_a_given_baseline_and_a_host_without_it_refuses() {
    const SSE4_2: u32 = 1 << 20;
    let Some(kvm) = kvm() else { return };
    let mut words = offered(kvm).unwrap().words;
    let basic = |word: &&mut FeatureWord| (word.function, word.register) == (1, Register::Ecx);
    words.iter_mut().find(basic).unwrap().bits &= !SSE4_2;
    let Some(guest) = start(|spec| spec.cpu = CpuModel::Baseline(words.clone())) else {
        return;
    };
    let mut shell = Shell::of(guest);
    let flags = shell.run("grep -m1 ^flags /proc/cpuinfo");
    let flags: BTreeSet<&str> = flags.split_whitespace().collect();
    assert!(
        flags.contains("sse4_1") && flags.contains("popcnt"),
        "{flags:?}"
    );
    assert!(!flags.contains("sse4_2"), "{flags:?}");
    shell.power_off();

    // No processor has all of these 32.
    words.iter_mut().find(basic).unwrap().bits = !0;
    let guest = start(|spec| spec.cpu = CpuModel::Baseline(words)).unwrap();
    let ExitReason::Error { message } = guest.wait_end().0 else {
        panic!("it runs");
    };
    assert!(message.contains("lacks features"), "{message}");
}

#[test]
fn linux_takes_its_time_and_its_timer_from_hyper_v_where_that_is_all_it_finds() {
    let Some(guest) = start(|spec| {
        spec.hyperv = true;
        spec.vcpus = 2;
    }) else {
        return;
    };
    let mut shell = Shell::of(guest);
    let said = shell.run("dmesg | grep -i -e hypervisor -e hyper-v -e kvm");
    assert!(
        said.contains("Hypervisor detected: Microsoft Hyper-V"),
        "{said}"
    );
    assert!(!said.contains("kvm-clock"), "{said}");
    let clock = shell.run("cat /sys/devices/system/clocksource/clocksource0/current_clocksource");
    assert!(clock.starts_with("hyperv_clocksource"), "{clock}");
    // Each of its processors is interrupted by a synthetic timer, and no longer by the APIC's.
    let counts = |shell: &mut Shell, name: &str| -> Vec<u64> {
        let line = shell.run(&format!("grep {name}: /proc/interrupts"));
        let words = line.split_whitespace().skip(1);
        words.map_while(|word| word.parse().ok()).collect()
    };
    let before = counts(&mut shell, "HVS");
    shell.run("for cpu in 0 1; do taskset $((cpu + 1)) sleep 0.2; done");
    let after = counts(&mut shell, "HVS");
    assert_eq!(before.len(), 2, "{before:?}");
    for (before, after) in before.iter().zip(&after) {
        assert!(after > before, "{before} {after}");
    }
    println!("{said}\n{clock}, synthetic timer interrupts {before:?} then {after:?}");
    assert_eq!(shell.power_off(), ExitReason::GuestPowerOff);
}

#[test]
fn a_vcpu_with_pae_paging_goes_on_with_the_roots_that_it_had_loaded() {
    if kvm().is_none() {
        return;
    }
    let kvm = kvm_ioctls::Kvm::new().unwrap();
    let vm = kvm.create_vm().unwrap();
    vm.create_irq_chip().unwrap();
    let vcpu = vm.create_vcpu(0).unwrap();
    let features = kvm
        .get_supported_cpuid(kvm_bindings::KVM_MAX_CPUID_ENTRIES)
        .unwrap();
    vcpu.set_cpuid2(&features).unwrap();
    let mut sregs = vcpu.get_sregs().unwrap();
    (sregs.cr0, sregs.cr4) = (0x8000_0011, 0x20);
    vcpu.set_sregs(&sregs).unwrap();
    let state = || serde_json::to_value(VcpuState::of(&vcpu, &[]).unwrap()).unwrap();
    // There is no memory that they could be read from.
    let mut was = state();
    was["pdptrs"] = serde_json::json!([0x1001, 0x2001, 0, 0x4001]);
    serde_json::from_value::<VcpuState>(was.clone())
        .unwrap()
        .put(&vcpu)
        .unwrap();
    assert_eq!(state()["pdptrs"], was["pdptrs"]);
}

#[test]
fn a_guest_sees_the_address_width_of_its_baseline() {
    let Some(guest) = start(|spec| {
        spec.cpu = CpuModel::Limited {
            model: Box::new(CpuModel::V2),
            physical_bits: 38,
            arch_capabilities: 0,
        };
    }) else {
        return;
    };
    let mut shell = Shell::of(guest);
    let info = shell.run("cat /proc/cpuinfo");
    assert!(info.contains("38 bits physical"), "{info}");
    assert_eq!(
        info.contains("arch_capabilities"),
        info.contains("GenuineIntel"),
        "{info}"
    );
    shell.power_off();
}

#[test]
fn state_with_the_msrs_of_another_cpu_generation_is_restored() {
    let Some(file) = kvm() else { return };
    let (host, tsc_khz) = HostCpu::probe_with_tsc(file).unwrap();
    let kvm = kvm_ioctls::Kvm::new().unwrap();
    let vm = kvm.create_vm().unwrap();
    vm.create_irq_chip().unwrap();
    let vcpu = vm.create_vcpu(0).unwrap();
    vcpu.set_cpuid2(
        &host
            .guest_cpuid(&CpuModel::V2, MachineType::Q35Lqx4)
            .unwrap(),
    )
    .unwrap();
    assert!(!msr_indexes(&kvm, false).unwrap().contains(&0x345));
    // Earlier versions saved every register that KVM lists, apart from Hyper-V's.
    let mut listed = kvm.get_msr_index_list().unwrap().as_slice().to_vec();
    listed.retain(|index| index >> 16 != 0x4000);
    let saved = serde_json::to_value(VcpuState::of(&vcpu, &listed).unwrap()).unwrap();
    let restore = |msr: (u32, u64), tsc_khz: u32| {
        let mut state = saved.clone();
        state["msrs"]
            .as_array_mut()
            .unwrap()
            .push(serde_json::json!(msr));
        state["tsc_khz"] = tsc_khz.into();
        serde_json::from_value::<VcpuState>(state)
            .unwrap()
            .put_on(&vcpu, &host)
    };
    // PERF_CAPABILITIES, VMX_BASIC, and BNDCFGS unused.
    for msr in [(0x345, 0x32c5), (0x480, 0x00d8_1000_11e5_7ed0), (0xd90, 0)] {
        restore(msr, tsc_khz).unwrap();
    }
    assert!(
        restore((0xd90, !0), tsc_khz).is_err(),
        "guest state was dropped"
    );
    assert_eq!(restore((0xd90, 0), tsc_khz * 2).is_ok(), host.tsc_scaling);
}

#[test]
fn the_raw_tables_hold_what_kvm_reports() {
    let Some(file) = kvm() else { return };
    let tables = serde_json::to_value(KvmTables::read(file).unwrap()).unwrap();
    let kvm = kvm_ioctls::Kvm::new().unwrap();
    let cpuid = kvm.get_supported_cpuid(256).unwrap();
    let kvm_bindings::kvm_cpuid_entry2 {
        eax, ebx, ecx, edx, ..
    } = cpuid.as_slice()[0];
    let first = format!("0 0 0 {eax:x} {ebx:x} {ecx:x} {edx:x}");
    assert_eq!(tables["cpuid"][0], first);
    let rows = |name: &str| tables[name].as_array().unwrap().len();
    assert_eq!(rows("cpuid"), cpuid.as_slice().len());
    assert_eq!(
        rows("msrs"),
        kvm.get_msr_index_list().unwrap().as_slice().len()
    );
    let features = kvm.get_msr_feature_index_list().unwrap();
    assert_eq!(rows("feature_msrs"), features.as_slice().len());
}

#[test]
fn cmci_exists_on_intel_from_the_fourth_machine_type_on_and_survives_an_upgrade() {
    let Some(file) = kvm() else { return };
    let is_intel = HostCpu::probe_with_tsc(file).unwrap().0.vendor() == "GenuineIntel";
    for machine in [MachineType::Q35Lqx3, MachineType::Q35Lqx4] {
        let has_cmci = is_intel && machine == MachineType::Q35Lqx4;
        let mut code = Code::new();
        if has_cmci {
            // x2APIC mode, the interrupt's vector, and the threshold of the last bank.
            code = code.write_msr(0x1b, 0xfee0_0d00).write_msr(0x82f, 0x1_0056);
            code = code.write_msr(0x29f, 1 << 30 | 0x54);
        }
        code = code.print(">").wait_bit(0x3fd, 1).show_msr(0x179, 1);
        if has_cmci {
            code = code.show_msr(0x82f, 0).show_msr(0x29f, 0);
        }
        let spec = Spec {
            machine,
            ..Spec::program(&code.power_off().bzimage())
        };
        let mut guest = Guest::start(kvm().unwrap(), spec);
        guest.wait_output(">");
        let mut guest = guest.hand_over();
        guest.type_in("x");
        let (reason, output) = guest.wait_end();
        assert_eq!(reason, ExitReason::GuestPowerOff);
        let expected = if has_cmci { "\x04VT" } else { "\0" };
        assert_eq!(output.trim_start_matches('>'), expected);
    }
}
