//! Checks every CPU model on the real processors in `vmm/tests/cpus/`.

use std::collections::BTreeMap;
use std::fmt::Write;

use expect_test::expect;

use super::cpu_model::{BASIC_C, EXTENDED_C, MORE_C, MORE_D, Register, XSAVE, change, value};
use super::*;

fn hosts() -> BTreeMap<String, HostCpu> {
    let folder = std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/cpus")).unwrap();
    let hosts = folder.filter_map(|entry| {
        let path = entry.unwrap().path();
        let name = path.file_name()?.to_str()?.strip_suffix(".json")?;
        let tables = serde_json::from_slice(&std::fs::read(&path).unwrap()).unwrap();
        Some((name.to_owned(), HostCpu::from_tables(&tables)))
    });
    hosts.collect()
}

/// The `cluster` model of two hosts.
fn baseline(first: &HostCpu, second: &HostCpu) -> CpuModel {
    let mut words = cpu_model::words(&first.cpuid);
    for word in &mut words {
        word.bits &= value(&second.cpuid, (word.function, word.index, word.register));
    }
    CpuModel::Limited {
        model: Box::new(CpuModel::Baseline(words)),
        physical_bits: first.physical_bits().min(second.physical_bits()),
        arch_capabilities: first.arch_capabilities() & second.arch_capabilities(),
    }
}

fn models(cluster: CpuModel) -> [(&'static str, CpuModel); 5] {
    [
        ("v2", CpuModel::V2),
        ("v3", CpuModel::V3),
        ("v4", CpuModel::V4),
        ("cluster", cluster),
        ("host", CpuModel::Host),
    ]
}

/// What a vCPU sees at boot, or `None` if the host does not offer the model.
fn boot(host: &HostCpu, model: &CpuModel, is_nested: bool) -> Option<CpuId> {
    let nested = CpuModel::Nested(Box::new(model.clone()));
    let model = if is_nested { &nested } else { model };
    let mut guest = host.guest_cpuid(model, MachineType::Q35Lqx4).ok()?;
    cpu_dependencies::hide_incomplete(&mut guest);
    let mut guest = host.filtered(guest);
    if is_nested {
        host.expose_nesting(&mut guest);
    }
    Some(guest)
}

/// Calls `check` with a label, the host, whether the guest is nested, and the guest's CPUID.
fn for_each_guest(check: impl Fn(&str, &HostCpu, bool, &CpuId)) {
    for (name, host) in hosts() {
        for (model_name, model) in models(baseline(&host, &host)) {
            for is_nested in [false, true] {
                let label = format!("{name}, {model_name}, nested: {is_nested}");
                match boot(&host, &model, is_nested) {
                    Some(guest) => check(&label, &host, is_nested, &guest),
                    None => assert_eq!(model, CpuModel::V4, "{label}"),
                }
            }
        }
    }
}

#[test]
fn only_a_nested_guest_sees_vmx_or_svm() {
    for_each_guest(|label, host, is_nested, guest| {
        let shown = value(guest, BASIC_C) & 1 << 5 | value(guest, EXTENDED_C) & 1 << 2;
        let can_nest = !host.nested_features().is_empty();
        assert_eq!(shown != 0, is_nested && can_nest, "{label}");
    });
}

#[test]
fn five_level_paging_is_hidden_with_five_level_ept() {
    for_each_guest(|label, host, is_nested, guest| {
        let has_la57 = value(guest, MORE_C) & LA57 != 0;
        let is_possible = value(&host.cpuid, MORE_C) & LA57 != 0 && (host.is_amd() || !is_nested);
        assert_eq!(
            has_la57,
            is_possible && label.contains(", host,"),
            "{label}"
        );
        let linear_bits = leaf(guest, 0x8000_0008).eax >> 8;
        assert_eq!(linear_bits, if has_la57 { 57 } else { 48 }, "{label}");
    });
}

#[test]
fn xsavec_comes_with_xsaves() {
    for_each_guest(|label, host, _, guest| {
        let shown = value(guest, XSAVE);
        if value(&host.cpuid, XSAVE) & XSAVES != 0 {
            assert_eq!(shown & XSAVEC != 0, shown & XSAVES != 0, "{label}");
        }
    });
}

#[test]
fn a_nested_guest_loses_xsavec_if_its_host_or_stored_baseline_lacks_xsaves() {
    let host = &hosts()["ice-lake"];
    let mut without = host.clone();
    change(&mut without.cpuid, XSAVE, |bits| bits & !XSAVES);
    for (host, model) in [(&without, CpuModel::Host), (host, baseline(host, &without))] {
        let shown = |is_nested| value(&boot(host, &model, is_nested).unwrap(), XSAVE);
        assert_eq!([shown(false), shown(true)], [0b111, 0b101]);
    }
}

#[test]
fn released_machine_types_keep_their_features() {
    let host = &hosts()["ice-lake"];
    let shown = |model, word| {
        let nested = CpuModel::Nested(Box::new(model));
        let guest = host.guest_cpuid(&nested, MachineType::Q35Lqx3);
        value(&guest.unwrap(), word)
    };
    assert_eq!(shown(CpuModel::V4, XSAVE), 0b111);
    assert_ne!(shown(CpuModel::Host, MORE_C) & LA57, 0);
}

#[test]
fn no_guest_sees_a_part_of_amx_or_cet() {
    for_each_guest(|label, _, _, guest| {
        let amx_and_ibt = value(guest, MORE_D) & (1 << 20 | 1 << 22 | 1 << 24 | 1 << 25);
        let shadow_stacks = value(guest, MORE_C) & 1 << 7;
        let supervisor_states = value(guest, (0xd, 1, Register::Ecx));
        assert_eq!(
            [amx_and_ibt, shadow_stacks, supervisor_states],
            [0; 3],
            "{label}"
        );
    });
}

#[test]
fn every_state_component_fits_the_reported_xsave_size() {
    for_each_guest(|label, _, _, guest| {
        let sizes = leaf(guest, 0xd);
        for component in (2..32).filter(|bit| sizes.eax & 1 << bit != 0) {
            let [size, offset] =
                [Register::Eax, Register::Ebx].map(|it| value(guest, (0xd, component, it)));
            assert!(size > 0 && offset + size <= sizes.ecx, "{label}");
        }
        // `KVM_GET_XSAVE` returns one page.
        assert!(sizes.ecx <= 4096, "{label}");
    });
}

/// The models whose guests can migrate. Nesting makes no difference in the fixtures' CPUID.
fn migratable(source: &HostCpu, destination: &HostCpu) -> Vec<&'static str> {
    let [plain, nested] = [false, true].map(|is_nested| {
        let models = models(baseline(source, destination)).into_iter();
        let accepted = models.filter(|(_, model)| {
            let guest = boot(source, model, is_nested);
            guest.is_some_and(|guest| destination.check_saved(&guest).is_ok())
        });
        Vec::from_iter(accepted.map(|(name, _)| name))
    });
    assert_eq!(plain, nested);
    plain
}

#[test]
fn the_cluster_model_migrates_between_all_processors_of_one_vendor() {
    let (hosts, mut table) = (hosts(), String::new());
    for (from, source) in &hosts {
        for (to, destination) in &hosts {
            let models = migratable(source, destination);
            if source.vendor() == destination.vendor() {
                assert!(models.contains(&"cluster"), "{from} to {to}");
                writeln!(table, "{from} to {to}: {}", models.join(" ")).unwrap();
            } else {
                assert!(models.is_empty(), "{from} to {to}");
            }
        }
    }
    expect![[r#"
        genoa to genoa: v2 v3 v4 cluster host
        genoa to milan: cluster
        granite-rapids to granite-rapids: v2 v3 v4 cluster host
        granite-rapids to ice-lake: cluster
        granite-rapids to sapphire-rapids: cluster
        ice-lake to granite-rapids: v2 v3 v4 cluster host
        ice-lake to ice-lake: v2 v3 v4 cluster host
        ice-lake to sapphire-rapids: v2 v3 v4 cluster host
        milan to genoa: v2 v3 cluster host
        milan to milan: v2 v3 cluster host
        sapphire-rapids to granite-rapids: v2 v3 v4 cluster host
        sapphire-rapids to ice-lake: cluster
        sapphire-rapids to sapphire-rapids: v2 v3 v4 cluster host
    "#]]
    .assert_eq(&table);
}
