//! The dry run of an import plan.

use api::FaultCode;
use api::projects::{ProjectSpec, Quota};
use hostd_state::records::space::{Measurement, Storage};
use hostd_state::transitions::projects::ProjectChange;

use super::*;

fn preview(world: &World, spec: &ImportPlanCreate, vms: &[ImportSourceVm]) -> ImportPlanPreview {
    world
        .state
        .import_preview(HOST, spec, vms, &Inspections::new())
        .unwrap()
}

/// Asserts that each VM is blocked for the given reason, or not at all if that is empty.
#[track_caller]
fn assert_blocked(preview: &ImportPlanPreview, reasons: &[&str]) {
    assert_eq!(preview.vms.len(), reasons.len());
    for (vm, reason) in preview.vms.iter().zip(reasons) {
        let blocking = vm.blocking.join("\n");
        let is_expected = blocking.contains(reason) && blocking.is_empty() == reason.is_empty();
        assert!(is_expected, "{}: {blocking}", vm.source_id);
    }
}

#[test]
fn vms_are_selected_by_name_folder_and_pattern() {
    let mut vms: Vec<_> = (0..6).map(source_vm).collect();
    vms[1].template = true;
    for vm in &mut vms[3..] {
        vm.folder = "/DC/vm/Production".into();
    }
    let mut spec = spec(ImportMode::Copy);
    spec.selection = ImportSelection {
        vms: vec!["app5".into(), "vm-0".into()],
        folders: vec!["Prod".into(), "Lab".into()],
        patterns: vec!["A*4".into()],
        exclude: vec!["app2".into()],
    };
    let preview = preview(&world(), &spec, &vms);
    let ids: Vec<_> = preview.vms.iter().map(|vm| &*vm.source_id).collect();
    assert_eq!(ids, ["vm-5", "vm-0", "vm-4"]);
    assert_eq!(preview.warnings, ["the folder `Lab` selects no VM"]);

    vms[4].name = "app5".into();
    let refused = world()
        .state
        .import_preview(HOST, &spec, &vms, &Inspections::new())
        .unwrap_err();
    assert_eq!(refused.message, "the source has several VMs named `app5`");
}

#[test]
fn unsupported_features_and_conflicts_are_reported_for_each_vm() {
    let mut vms: Vec<_> = (0..7).map(source_vm).collect();
    vms[1].disks[0].native_4k = true;
    vms[2].disks[0].backing = ImportSourceBacking::RawDevice;
    vms[3].disks[0].encrypted = true;
    vms[4].passthrough = vec!["GPU".into()];
    vms[5].nics[0].mac = source_vm(0).nics[0].mac.clone();
    let (world, mut spec) = (world(), spec(ImportMode::Copy));
    spec.mappings.names = [("app6".to_owned(), name("APP0"))].into();
    let preview = preview(&world, &spec, &vms);
    let reasons = [
        "",
        "4096-byte",
        "raw device",
        "encrypted",
        "passthrough",
        "",
        "already exists",
    ];
    assert_blocked(&preview, &reasons);
    assert!(preview.fits);
    let mac = "NIC 0: MAC address 00:50:56:00:00:00";
    assert!(preview.vms[0].kept.iter().any(|it| it == mac));
    assert!(
        preview.vms[5]
            .changed
            .contains(&format!("{mac} is replaced, because it is in use"))
    );

    let refused = world
        .state
        .import_plan_vms(HOST, &spec, &vms, &Inspections::new())
        .unwrap_err();
    assert!(refused.message.starts_with("5 of 7 VMs cannot be imported"));
    spec.skip_blocked = true;
    assert_eq!(
        world
            .state
            .import_plan_vms(HOST, &spec, &vms, &Inspections::new())
            .unwrap()
            .len(),
        2
    );
}

#[test]
fn link_state_and_inventory_are_kept_from_level_7_and_reported_before() {
    let mut vm = source_vm(0);
    vm.disconnected_nics = vec![0];
    vm.details.tags = vec!["folder:Prod".into()];
    vm.details.affinity.apart = Some(name("dcs"));
    let mut old = World::furnished();
    old.ok(Command::LevelRaise { level: 6 });
    old.ok(add_source());
    let (vms, spec) = ([vm], spec(ImportMode::Copy));
    let before = preview(&old, &spec, &vms).vms[0].changed.concat();
    let after = preview(&world(), &spec, &vms).vms.remove(0);
    let (warnings, after) = (after.changed.concat(), after.kept.concat());
    assert!(before.contains("NIC 0 becomes connected"), "{before}");
    assert!(warnings.contains("NIC 0 stays disconnected"), "{warnings}");
    for text in ["the tags `folder:Prod`", "the anti-affinity group `dcs`"] {
        assert!(before.contains(text) && after.contains(text), "{text}");
    }

    let vms = old
        .state
        .import_plan_vms(HOST, &spec, &vms, &Inspections::new());
    let (plan, spec, vms) = (PLAN, Box::new(spec), vms.unwrap());
    let create = import(ImportChange::PlanCreate {
        plan,
        spec,
        vms,
        zone: None,
    });
    old.state.understood(&Meta::default(), &create).unwrap();
}

#[test]
fn a_port_groups_policy_is_compared_with_the_new_nic() {
    let mut vm = source_vm(0);
    vm.network_ids = vec!["network-7".into()];
    let mut policy = api::appliances::PortGroupPolicy::default();
    (policy.id, policy.forged_transmits, policy.trunk) = ("network-7".into(), true, true);
    let found = Inspection {
        port_groups: vec![policy.clone()],
        ..Inspection::default()
    };
    let (vms, found) = ([vm], Inspections::from([("vm-0".to_owned(), found)]));
    for (anti_spoofing, mentions) in [(None, 2), (Some(true), 2), (Some(false), 0)] {
        let mut spec = spec(ImportMode::Copy);
        spec.anti_spoofing = anti_spoofing;
        let preview = world()
            .state
            .import_preview(HOST, &spec, &vms, &found)
            .unwrap();
        let changed = &preview.vms[0].changed;
        let about = changed.iter().filter(|it| it.contains("anti-spoofing"));
        assert_eq!(about.count(), mentions, "{changed:?}");
        assert!(changed.concat().contains("`lan` is no trunk"));
        assert_eq!(preview.port_groups, std::slice::from_ref(&policy));
    }
}

#[test]
fn windows_with_nested_virtualization_is_reported_as_slow() {
    let mut world = world();
    let cpu = crate::cpu::nesting(1);
    world.ok(Command::HostCpu { host: HOST, cpu });
    let mut vms: Vec<_> = (0..3).map(source_vm).collect();
    (vms[0].os, vms[1].os) = (api::vms::Os::WindowsServer, api::vms::Os::WindowsServer);
    (vms[1].nested_virtualization, vms[2].nested_virtualization) = (true, true);
    let mut spec = spec(ImportMode::Copy);
    spec.time_zone = Some("UTC".into());
    let preview = preview(&world, &spec, &vms);
    let changes = preview.vms.iter().map(|it| it.changed.concat());
    let is_slow = changes.map(|it| it.contains("memory integrity"));
    assert_eq!(Vec::from_iter(is_slow), [false, true, false]);
}

#[test]
fn memory_space_and_quota_must_suffice_for_the_vms_together() {
    let mut vms: Vec<_> = (0..2).map(source_vm).collect();
    for vm in &mut vms {
        (vm.memory, vm.disks[0].size_bytes) = (Mib(1024), 1 << 30);
        vm.nics.clear();
    }
    let second_lacks = |world: &World, spec: &ImportPlanCreate, reason| {
        let preview = preview(world, spec, &vms);
        assert_blocked(&preview, &["", reason]);
        assert!(!preview.fits);
    };
    let (mut world, mut copy) = (world(), spec(ImportMode::Copy));
    second_lacks(&world, &spec(ImportMode::Instant), "left for guests");
    let stopped = preview(&world, &copy, &vms);
    assert!(stopped.fits && stopped.warnings[0].contains("to run all its VMs at once"));

    let id = ProjectId(Uuid::from_u128(92));
    let spec = ProjectSpec {
        name: name("prod"),
        description: String::new(),
        quota: Quota {
            vcpus: Some(1),
            ..Quota::default()
        },
        revision: None,
    };
    let change = ProjectChange::Create { id, spec };
    world.ok(Command::Project { change });
    copy.mappings.folders = [("Prod".to_owned(), by_name("prod"))].into();
    second_lacks(&world, &copy, "project `prod` has a quota of 1 vCPUs");

    copy.mappings.folders.clear();
    let change = StorageChange::Measured {
        overlays: Vec::new(),
        storage: Storage::Local(HOST),
        measurement: Some(Measurement {
            total_bytes: 3 << 29,
            free_bytes: 3 << 29,
            ..Measurement::default()
        }),
        used: Vec::new(),
    };
    world.ok(Command::Storage { change });
    second_lacks(&world, &copy, "available, but");
}

#[test]
fn an_imported_vm_is_recognized_with_and_without_its_plan() {
    let mut world = copying(1);
    copy(&mut world, CopyReport::Completed);
    let again = |world: &World| preview(world, &spec(ImportMode::Copy), &[source_vm(0)]);
    assert_blocked(&again(&world), &["already imported by plan `move`"]);
    world.ok(import(ImportChange::PlanDelete { plan: PLAN }));
    assert_blocked(&again(&world), &["VM `app0` has its UUID and MAC address"]);
}

#[test]
fn what_blocks_a_vm_depends_on_the_mode() {
    let mut vms: Vec<_> = (0..7).map(source_vm).collect();
    vms[0].disks[0].backing = ImportSourceBacking::Vsan;
    vms[1].disks[0].independent = true;
    vms[2].infrastructure = Some("an extension manages it".into());
    let mut found = vec![Inspection::default(); 7];
    found[3].missing_privileges = ["VirtualMachine.State.RemoveSnapshot".to_owned()].into();
    found[4].datastores = vec![SourceDatastore::default()];
    found[5].locked_by = Some("sibling".into());
    found[6].unreadable = Some(fault(FaultCode::SourceMissing));
    let found: Inspections = vms.iter().map(|vm| vm.id.clone()).zip(found).collect();
    for (mode, [vsan, independent, privilege, space]) in [
        (ImportMode::Copy, ["", "", "", ""]),
        (ImportMode::Instant, ["vSAN", "", "", ""]),
        (
            ImportMode::Warm,
            ["", "independent", "RemoveSnapshot", "snapshots need"],
        ),
    ] {
        let preview = world()
            .state
            .import_preview(HOST, &spec(mode), &vms, &found)
            .unwrap();
        let reasons = [
            vsan,
            independent,
            "",
            privilege,
            space,
            "sibling",
            "cannot be read",
        ];
        assert_blocked(&preview, &reasons);
        assert_eq!(preview.vms[0].method, Some(ImportMethod::Export));
        assert_eq!(
            preview.vms[3].warnings.is_empty(),
            mode != ImportMode::Instant
        );
    }
}

#[test]
fn a_running_source_blocks_its_cutover_but_not_the_plan() {
    let mut vms = [source_vm(0)];
    (vms[0].power, vms[0].tools_running) = (ImportSourcePower::On, true);
    let (world, mut spec) = (world(), spec(ImportMode::Copy));
    assert_blocked(&preview(&world, &spec, &vms), &["cannot shut it down"]);
    let planned = world
        .state
        .import_plan_vms(HOST, &spec, &vms, &Inspections::new());
    assert_eq!(planned.unwrap(), vms);
    spec.shut_down_sources = true;
    assert_blocked(&preview(&world, &spec, &vms), &[""]);
    vms[0].infrastructure = Some("an extension manages it".into());
    assert_blocked(&preview(&world, &spec, &vms), &["vSphere itself"]);
}

#[test]
fn networks_with_the_same_name_must_be_mapped_by_id() {
    let mut vms = [source_vm(0), source_vm(1)];
    vms[0].network_ids = vec!["network-1".into()];
    vms[1].network_ids = vec!["network-2".into()];
    let (world, mut spec) = (world(), spec(ImportMode::Copy));
    spec.mappings.networks = [("VM Network".to_owned(), by_name("lan"))].into();
    assert_blocked(&preview(&world, &spec, &vms), &["several networks"; 2]);
    spec.mappings
        .networks
        .insert("network-2".into(), by_name("dmz"));
    assert_blocked(&preview(&world, &spec, &vms), &["", "no network `dmz`"]);
}

#[test]
fn a_datastore_keeps_space_to_consolidate_its_deltas() {
    let verdicts = |(free_gib, delta_gib): (u64, u64)| {
        let datastore = SourceDatastore {
            name: "ds1".into(),
            capacity_bytes: 1000 << 30,
            free_bytes: free_gib << 30,
            delta_bytes: delta_gib << 30,
        };
        (
            datastore.admits_copy().is_ok(),
            datastore.sustains_copy().is_ok(),
        )
    };
    let expected = [(true, true), (false, true), (false, false)];
    assert_eq!([(40, 0), (30, 10), (29, 10)].map(verdicts), expected);
}

#[test]
fn a_disk_above_2_tib_gets_a_warning_if_it_may_be_exported() {
    for (mode, needs_export, tib, warns) in [
        (ImportMode::Copy, true, 3, true),
        (ImportMode::Warm, false, 3, true),
        (ImportMode::Copy, true, 2, false),
        (ImportMode::Copy, false, 3, false),
    ] {
        let mut vm = source_vm(0);
        (vm.needs_export, vm.disks[0].size_bytes) = (needs_export, tib << 40);
        vm.power = ImportSourcePower::On;
        let text = preview(&world(), &spec(mode), &[vm]).vms[0]
            .warnings
            .join("\n");
        assert_eq!(text.contains("beyond 2 TiB"), warns, "{mode:?}: {text}");
    }
}
