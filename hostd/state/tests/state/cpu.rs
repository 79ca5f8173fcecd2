//! Placement keeps a booted guest away from hosts whose CPU cannot continue it.

use api::hosts::{CpuRegister, CpuWord};
use api::ids::HostId;
use api::units::Millis;
use api::vms::{CpuModel, VmCreate, VmExit, VmPhase, VmUpdate};
use expect_test::expect;
use hostd_state::apply::level::needs;
use hostd_state::records::cpu::{CpuProfile, HostCpu, ModelFeatures};
use hostd_state::{Command, Feature, Meta, VmReport};

use crate::common::three::{self, BETA, GAMMA};
use crate::common::*;

fn ice_lake(change: impl FnOnce(&mut CpuProfile)) -> HostCpu {
    let words = [
        (7, CpuRegister::Ebx, 0xf1bf_27eb),
        (0x8000_0007, CpuRegister::Edx, 0x100),
    ];
    let word = |(leaf, register, bits)| CpuWord {
        leaf,
        subleaf: 0,
        register,
        bits,
    };
    let mut profile = CpuProfile {
        vendor: "GenuineIntel".into(),
        features: words.map(word).into(),
        arch_capabilities: 0x0c02_a0eb,
        physical_bits: 46,
        tsc_khz: 2_900_000,
        nested_features: Vec::new(),
    };
    change(&mut profile);
    HostCpu {
        profile,
        tsc_scaling: false,
        vmware_tools: false,
        models: Vec::new(),
    }
}

fn report(world: &mut World, host: HostId, cpu: HostCpu) {
    world.ok(Command::HostCpu { host, cpu });
}

/// `web` runs on the first host, and booted after these reports.
fn booted<const N: usize>(reports: [(HostId, HostCpu); N]) -> World {
    let mut world = three::world();
    world.ok(raise());
    for (host, cpu) in reports {
        report(&mut world, host, cpu);
    }
    three::runs(&mut world, WEB, three::on_disks("web", &["root"]));
    world
}

fn verdict(world: &World) -> Result<(), String> {
    let beta = world.state.host(BETA).unwrap();
    let verdict = world.state.cpu_compatible(world.vm(WEB), beta);
    verdict.map_err(|refused| refused.message)
}

#[test]
fn each_incompatibility_is_named() {
    let mut world = booted([(HOST, ice_lake(|_| ()))]);
    let mut reasons = String::new();
    for cpu in [
        ice_lake(|cpu| cpu.vendor = "AuthenticAMD".into()),
        ice_lake(|cpu| cpu.features[0].bits = 0xd19f_67eb),
        ice_lake(|cpu| cpu.physical_bits = 39),
        ice_lake(|cpu| cpu.arch_capabilities = 0x0c0a_a0cb),
        ice_lake(|cpu| cpu.tsc_khz = 2_890_000),
    ] {
        report(&mut world, BETA, cpu);
        reasons += &(verdict(&world).unwrap_err() + "\n");
    }
    expect![[r#"
        the CPU of host `beta` is incompatible with VM `web`: the guest booted on GenuineIntel, and the host is AuthenticAMD
        the CPU of host `beta` is incompatible with VM `web`: the host lacks features that the guest sees (CPUID 0x7.0 EBX, bits 21, 29)
        the CPU of host `beta` is incompatible with VM `web`: the guest uses 46-bit physical addresses, and the host has 39 bits
        the CPU of host `beta` is incompatible with VM `web`: the guest relies on protection from CPU vulnerabilities that the host lacks (IA32_ARCH_CAPABILITIES bits 5, 19)
        the CPU of host `beta` is incompatible with VM `web`: the guest's TSC runs at 2900000 kHz, and the host cannot scale its own 2890000 kHz
    "#]].assert_eq(&reasons);
    let mut scaling = ice_lake(|cpu| cpu.tsc_khz = 2_000_000);
    scaling.tsc_scaling = true;
    for cpu in [scaling, ice_lake(|cpu| cpu.tsc_khz += 500)] {
        report(&mut world, BETA, cpu);
        assert_eq!(verdict(&world), Ok(()));
    }
}

#[test]
fn a_booting_vm_adopts_the_baseline_of_hosts_of_its_vendor() {
    let older = ice_lake(|cpu| (cpu.physical_bits, cpu.arch_capabilities) = (39, 0x0c0a_a0cb));
    let amd = ice_lake(|cpu| (cpu.vendor, cpu.arch_capabilities) = ("AuthenticAMD".into(), 0));
    let world = booted([
        (HOST, ice_lake(|_| ())),
        (BETA, older.clone()),
        (GAMMA, amd),
    ]);
    assert_eq!(world.vm(WEB).cpu_profile, Some(older.profile));
    assert_eq!(verdict(&world), Ok(()));
}

#[test]
fn only_the_features_of_the_cpu_model_count() {
    let older = ice_lake(|cpu| cpu.features[0].bits = 0x001c_27eb);
    let features = older.profile.features.clone();
    let mut newer = ice_lake(|_| ());
    newer.models.push(ModelFeatures {
        model: CpuModel::V3,
        features: features.clone(),
    });
    let mut world = booted([]);
    report(&mut world, HOST, newer);
    report(&mut world, BETA, older);
    let mut vm = world.vm(WEB).clone();
    vm.cpu_features = features;
    let accepted = [CpuModel::V3, CpuModel::Cluster, CpuModel::Host].map(|model| {
        vm.cpu = model;
        world
            .state
            .cpu_compatible(&vm, world.state.host(BETA).unwrap())
            .is_ok()
    });
    assert_eq!(accepted, [true, true, false]);
}

#[test]
fn hosts_without_an_invariant_tsc_may_calibrate_differently() {
    let emulated = |khz| ice_lake(|cpu| (cpu.features[1].bits, cpu.tsc_khz) = (0, khz));
    let mut world = booted([(HOST, emulated(2_445_000)), (BETA, emulated(2_470_000))]);
    assert_eq!(verdict(&world), Ok(()));
    report(&mut world, BETA, emulated(3_000_000));
    assert!(verdict(&world).is_err());
}

#[test]
fn a_vm_without_a_profile_is_assumed_to_use_the_full_width_of_its_host() {
    let wide = ice_lake(|cpu| cpu.physical_bits = 52);
    let mut old = booted([]);
    report(&mut old, HOST, wide.clone());
    report(&mut old, BETA, ice_lake(|_| ()));
    assert!(verdict(&old).unwrap_err().contains("52-bit"));
    let mut new = booted([(HOST, wide)]);
    report(&mut new, BETA, ice_lake(|_| ()));
    assert_eq!(verdict(&new), Ok(()));
}

#[test]
fn saved_state_binds_a_vm_to_compatible_hosts_until_it_is_discarded() {
    let amd = ice_lake(|cpu| cpu.vendor = "AuthenticAMD".into());
    let mut world = booted([(HOST, ice_lake(|_| ())), (BETA, amd)]);
    let fits = |world: &World| {
        world
            .state
            .can_run_on(world.vm(WEB), world.state.host(BETA).unwrap())
            .is_ok()
    };
    assert!(fits(&world), "a failover boots the guest");
    let refused = world.state.migration_verdict(WEB, BETA).unwrap_err();
    assert!(refused.message.contains("AuthenticAMD"), "{refused:?}");
    let suspend = world.suspend(WEB);
    world.ok(suspend);
    world.ok(observed(WEB, 1, VmReport::Ended(VmExit::Suspended)));
    assert!(!fits(&world));
    let kill = world.kill(WEB);
    world.ok(kill);
    assert!(fits(&world));
}

#[test]
fn maintenance_does_not_pause_a_guest_that_no_host_can_continue() {
    let amd = ice_lake(|cpu| cpu.vendor = "AuthenticAMD".into());
    let mut world = booted([(HOST, ice_lake(|_| ())), (BETA, amd.clone()), (GAMMA, amd)]);
    world.ok(Command::HostMaintenance {
        host: HOST,
        on: true,
    });
    assert_eq!(world.vm(WEB).phase, VmPhase::Running);
    let view = world.state.host_view(world.state.host(HOST).unwrap());
    let cause = &view.maintenance.unwrap().staying[0].condition.cause;
    assert!(cause.contains("AuthenticAMD"), "{cause}");
}

#[test]
fn registration_works_at_every_level_and_keeps_the_report() {
    let (meta, cpu) = (Meta::host(Millis(1)), ice_lake(|_| ()));
    let mut world = booted([(HOST, cpu.clone())]);
    let register = register(HOST, "alpha", 4096);
    assert_eq!(needs(&meta, &register), Some(1));
    world.ok(register);
    assert_eq!(world.state.host(HOST).unwrap().cpu.as_ref(), Some(&cpu));
    assert_eq!(
        needs(&meta, &Command::HostCpu { host: HOST, cpu }),
        Some(Feature::CpuReports.level())
    );
}

/// A CPU with these bits in one VMX capability MSR.
pub(crate) fn nesting(bits: u32) -> HostCpu {
    ice_lake(|cpu| {
        cpu.nested_features.push(CpuWord {
            leaf: 0x48b,
            subleaf: 0,
            register: CpuRegister::Edx,
            bits,
        })
    })
}

fn nested_web() -> VmCreate {
    VmCreate {
        nested_virtualization: true,
        ..three::on_disks("web", &["root"])
    }
}

fn set_nesting(on: bool) -> Command {
    update(
        WEB,
        VmUpdate {
            nested_virtualization: Some(on),
            ..VmUpdate::default()
        },
    )
}

#[test]
fn a_nested_vm_is_placed_and_started_only_on_a_host_that_can_nest() {
    let mut world = three::world();
    world.ok(raise());
    let spec = VmCreate {
        host: None,
        ..nested_web()
    };
    let reason = "does not support nested virtualization";
    assert!(world.refused(create(WEB, spec.clone())).contains(reason));
    report(&mut world, HOST, ice_lake(|_| ()));
    report(&mut world, GAMMA, nesting(1));
    world.ok(create(WEB, spec));
    assert_eq!(world.vm(WEB).host, GAMMA);

    report(&mut world, GAMMA, ice_lake(|_| ()));
    let start = world.start(WEB);
    let refusal = world.refused(start);
    assert!(refusal.contains(reason), "{refusal}");
    world.ok(set_nesting(false));
    assert!(world.refused(set_nesting(true)).contains(reason));
}

#[test]
fn a_nested_guest_moves_only_to_a_host_with_all_features_that_it_booted_with() {
    let mut world = three::world();
    world.ok(raise());
    report(&mut world, HOST, nesting(0b011));
    three::runs(&mut world, WEB, nested_web());
    assert!(world.refused(set_nesting(false)).starts_with("wrong_phase"));
    // What the source host offers later does not count.
    report(&mut world, HOST, nesting(0b1111));
    let fits = |world: &World| {
        let beta = world.state.host(BETA).unwrap();
        world.state.can_run_on(world.vm(WEB), beta).is_ok()
    };
    for (cpu, can_fail_over, reason) in [
        (
            ice_lake(|_| ()),
            false,
            "does not support nested virtualization",
        ),
        (
            nesting(0b101),
            true,
            "that the guest sees (0x48b.0 EDX, bit 1)",
        ),
    ] {
        report(&mut world, BETA, cpu);
        assert_eq!(fits(&world), can_fail_over);
        let refused = world.state.migration_verdict(WEB, BETA).unwrap_err();
        assert!(refused.message.contains(reason), "{refused:?}");
    }
    let suspend = world.suspend(WEB);
    world.ok(suspend);
    world.ok(observed(WEB, 1, VmReport::Ended(VmExit::Suspended)));
    assert!(!fits(&world));
    report(&mut world, BETA, nesting(0b111));
    assert!(fits(&world));
}

#[test]
fn nesting_concerns_neither_other_guests_nor_older_hosts() {
    let world = booted([(HOST, nesting(1)), (BETA, ice_lake(|_| ()))]);
    assert_eq!(verdict(&world), Ok(()));
    assert!(
        !serde_json::to_string(world.vm(WEB))
            .unwrap()
            .contains("nested")
    );
    let told = Command::HostCpu {
        host: HOST,
        cpu: nesting(1),
    };
    let levels = [told, set_nesting(true)].map(|it| needs(&Meta::host(Millis(1)), &it));
    assert_eq!(levels, [Some(5); 2]);
}
