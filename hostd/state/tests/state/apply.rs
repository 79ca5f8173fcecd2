//! Applying a desired configuration to a stopped or running VM.

mod links;
mod pending;
mod protection;

use api::FaultCode;
use api::ids::{ImageId, NetworkId, ProjectId, TaskId, VolumeId};
use api::images::ImageKind;
use api::names::Ref;
use api::projects::ObjectKind;
use api::tasks::TaskPhase;
use api::vms::{VmExit, VmPhase};
use api::volumes::VolumePhase;
use expect_test::expect;
use hostd_state::apply::{invariants, snapshot};
use hostd_state::jobs::shutdown::ShutdownChange;
use hostd_state::records::access::{ObjectId, Restrictions};
use hostd_state::records::vms::changes::{PlugDevice, PlugHow, VmChange};
use hostd_state::records::vms::machine::ObservedDevice;
use hostd_state::transitions::projects::ProjectChange;
use hostd_state::transitions::sdn::SdnChange;
use hostd_state::transitions::vms::apply::Request;
use hostd_state::{Command, Meta, Report, VmReport};
use proptest::prelude::*;
use serde_json::{Value, from_value, json};
use uuid::Uuid;

use crate::common::*;

const VOLUMES: [&str; 4] = ["os", "data", "logs", "new"];
const DMZ: NetworkId = NetworkId(Uuid::from_u128(50));

fn volume_id(text: &str) -> VolumeId {
    let index = VOLUMES.iter().position(|it| *it == text).unwrap();
    VolumeId(Uuid::from_u128(60 + index as u128))
}

/// The stopped VM `web` boots from `os`, which was created for it. It also has the volume `data`,
/// and a NIC on `lan` with a static address.
fn world() -> World {
    let mut world = World::furnished();
    world.ok(raise());
    let network = world.network_create(DMZ, "dmz", "10.88.0.0/24");
    world.ok(network);
    world.ok(Command::NetworkObserved {
        network: DMZ,
        host: Some(HOST),
        report: Report::Ready,
    });
    let spec = json!({
        "name": "web", "memory": 256, "memory_max": 512, "vcpus": 1, "vcpus_max": 2,
        "boot": {"firmware": {}}, "nics": [{"network": "lan"}],
        "cloud_init": {"interfaces": [{"address": "10.77.0.9/24"}], "user_data": "#!/bin/sh"},
    });
    world.ok(create(WEB, from_value(spec).unwrap()));
    for text in VOLUMES {
        let volume = volume_id(text);
        let mut command = world.volume_create(volume, text, 64);
        if let Command::VolumeCreate { spec, .. } = &mut command {
            spec.for_vm = (text == "os").then_some(Ref::Id(WEB.0));
        }
        world.ok(command);
        let report = Report::Ready;
        world.ok(Command::VolumeObserved { volume, report });
    }
    let boot = json!({"firmware": {"order": [{"disk": 0}, {"nic": 0}]}});
    let spec = json!({"disks": disks(&["os", "data"]), "settings": {"boot": boot}});
    apply(&mut world, spec);
    world
}

fn running() -> World {
    let mut world = world();
    let start = world.start(WEB);
    world.ok(start);
    world.ok(observed(WEB, 1, VmReport::Running));
    world
}

fn disks(names: &[&str]) -> Value {
    names.iter().map(|it| json!({"volume": it})).collect()
}

fn nics(names: &[&str]) -> Value {
    names.iter().map(|it| json!({"network": it})).collect()
}

fn request(world: &mut World, spec: Value) -> Request {
    let task = world.task();
    let mac = |index| format!("52:4c:51:00:{:02x}:{index:02x}", world.tasks & 0xff);
    Request {
        vm: WEB,
        task,
        spec: from_value(spec).unwrap(),
        macs: (0..16).map(mac).collect(),
    }
}

fn apply(world: &mut World, spec: Value) -> Option<TaskId> {
    let command = request(world, spec).command();
    world.ok(command).outcome.task
}

fn refused(world: &mut World, spec: Value) -> String {
    let command = request(world, spec).command();
    world.refused(command)
}

/// One line per change. `!` marks a restart, and `X` the loss of data.
fn changes(world: &mut World, spec: Value) -> String {
    let request = request(world, spec);
    let preview = world
        .state
        .clone()
        .preview_apply(&Meta::host(world.at), &request);
    let line = |it: api::vms::VmDifference| {
        let restart = if it.needs_restart { "! " } else { "" };
        let loss = if it.destroys_data { "X " } else { "" };
        format!("{restart}{loss}{}\n", it.description)
    };
    preview.unwrap().changes.into_iter().map(line).collect()
}

/// The parts of the VM that a configuration sets.
fn shape(world: &World) -> String {
    let vm = world.vm(WEB);
    let volume = |it: &api::vms::Disk| world.state.volume(it.volume).unwrap().name.to_string();
    let seed = vm.cloud_init_status().unwrap();
    let nic = |(index, nic): (usize, &api::vms::Nic)| {
        let address = seed.interfaces.get(index).and_then(|it| it.address.clone());
        let network = &world.state.network(nic.network).unwrap().name;
        format!("{network}={}", address.as_deref().unwrap_or("dhcp"))
    };
    format!(
        "{} vCPUs, {}, [{}], [{}], {}, notes {:?}",
        vm.vcpus,
        vm.memory,
        Vec::from_iter(vm.disks.iter().map(volume)).join(" "),
        Vec::from_iter(vm.nics.iter().enumerate().map(nic)).join(" "),
        json!(vm.boot)["firmware"]["order"],
        vm.notes,
    )
}

/// Plays the host until the task ends. The hot-plug steps with the numbers in `failing` fail.
fn finish(world: &mut World, task: TaskId, failing: &[usize]) -> Result<(), String> {
    for number in 0..100 {
        match &world.state.task(task).unwrap().phase {
            TaskPhase::Running => {}
            TaskPhase::Succeeded => return Ok(()),
            TaskPhase::Failed { error } => return Err(error.message.clone()),
        }
        // A new leader continues from a snapshot.
        world.state = snapshot::decode(&snapshot::encode(&world.state).unwrap()).unwrap();
        let vm = world.vm(WEB).clone();
        let generation = vm.generation;
        let Some(plug) = vm.plugs.first() else {
            let report = match vm.phase {
                VmPhase::Stopping => VmReport::Ended(VmExit::GuestPowerOff),
                _ => VmReport::Running,
            };
            world.ok(observed(WEB, generation, report));
            continue;
        };
        let fault = failing
            .contains(&number)
            .then(|| fault(FaultCode::NotPlugged));
        let key = match &plug.device {
            PlugDevice::Disk(volume) => Some(format!("disk.{}", volume.0)),
            PlugDevice::Nic(mac) => Some(format!("nic.{}", mac.replace(':', "-"))),
            _ => None,
        };
        if let Some(key) = key.filter(|_| plug.how == PlugHow::Add && fault.is_none()) {
            let (removable, port) = (true, None);
            let device = ObservedDevice {
                key,
                removable,
                port,
            };
            world.ok(observed(WEB, generation, VmReport::Devices(vec![device])));
        }
        let (vm, task) = (WEB, plug.task);
        world.ok(Command::VmPlugged {
            vm,
            generation,
            task,
            fault,
        });
    }
    panic!("the task does not end");
}

#[test]
fn devices_get_the_desired_order_and_keep_their_addresses_and_boot_entries() {
    let mut world = world();
    let (mac, seed) = (
        world.vm(WEB).nics[0].mac.clone(),
        world.vm(WEB).cloud_init_status(),
    );
    let spec = json!({"disks": disks(&["data", "os"]), "nics": nics(&["dmz", "lan"])});
    let task = apply(&mut world, spec.clone()).unwrap();
    assert_eq!(world.state.task(task).unwrap().phase, TaskPhase::Succeeded);
    expect![[r#"1 vCPUs, 256 MiB, [data os], [dmz=dhcp lan=10.77.0.9/24], [{"disk":1},{"nic":1}], notes """#]].assert_eq(&shape(&world));
    assert_eq!(world.vm(WEB).nics[1].mac, mac);
    let instance = world.vm(WEB).cloud_init_status().unwrap().instance_id;
    assert_eq!(instance, seed.unwrap().instance_id);
    assert_eq!(apply(&mut world, spec), None);
}

#[test]
fn only_a_volume_that_was_created_for_the_vm_is_deleted_and_only_on_request() {
    let mut world = world();
    let mut spec = json!({"disks": disks(&["new"])});
    expect![[r#"
        detach volume `os`
        detach volume `data`
        attach volume `new`
    "#]]
    .assert_eq(&changes(&mut world, spec.clone()));
    spec["delete_detached_volumes"] = true.into();
    expect![[r#"
        X detach and delete volume `os`
        detach volume `data`
        attach volume `new`
    "#]]
    .assert_eq(&changes(&mut world, spec.clone()));
    apply(&mut world, spec);
    let is_in_trash = |text| world.state.trash_view(volume_id(text).0).is_some();
    assert_eq!([is_in_trash("os"), is_in_trash("data")], [true, false]);
    let data = world.state.volume(volume_id("data")).unwrap();
    assert_eq!(data.phase, VolumePhase::Ready);
    // The new disk takes the place of the old one in the boot order.
    expect![[r#"1 vCPUs, 256 MiB, [new], [lan=10.77.0.9/24], [{"disk":0},{"nic":0}], notes """#]]
        .assert_eq(&shape(&world));
}

#[test]
fn other_spellings_and_omitted_values_are_no_change() {
    let mut world = running();
    let mac = world.vm(WEB).nics[0].mac.to_uppercase();
    let spec = json!({
        "settings": {"memory": 256, "cpu": world.vm(WEB).cpu, "clear": ["numa_nodes"]},
        "secure_boot": false,
        "disks": disks(&["OS", "data"]),
        "nics": [{"network": "lan", "mac": mac}],
        "cloud_init": {"interfaces": [{"address": "10.77.0.9/24"}, {}], "user_data": "\r\n#!/bin/sh"},
    });
    assert_eq!(changes(&mut world, spec.clone()), "");
    assert_eq!(apply(&mut world, spec), None);
}

#[test]
fn a_dry_run_says_which_changes_need_a_restart() {
    let mut world = running();
    let spec = json!({
        "settings": {"memory": 1024, "memory_max": 1024, "vcpus": 2, "name": "www", "tpm": true},
        "disks": [{"volume": "logs"}, {"volume": "os", "bus": "nvme"}],
        "nics": [{"network": "dmz", "anti_spoofing": false}, {"network": "dmz"}],
        "cloud_init": {"user_data": "#!/bin/secret"},
    });
    expect![[r#"
        ! detach volume `data`
        attach volume `logs`
        ! reconfigure the disk on volume `os`
        ! change the order of the disks
        change the security settings of NIC 52:54:00:00:06:00
        connect NIC 52:54:00:00:06:00 to network `dmz`
        attach a NIC to network `dmz`
        ! change `memory` from 256 to 1024
        ! change `memory_max` from 512 to 1024
        change `name` from "web" to "www"
        ! change `tpm`
        change `vcpus` from 1 to 2
        change the cloud-init settings, which reruns cloud-init at the next boot
    "#]]
    .assert_eq(&changes(&mut world, spec.clone()));
    expect!["wrong_phase: VM `web` must be shut down to detach volume `data` | stop the VM first, or use `--allow-restart` (`allow_restart` in the API)"].assert_eq(&refused(&mut world, spec));
    let suspend = world.suspend(WEB);
    world.ok(suspend);
    world.ok(observed(WEB, 1, VmReport::Ended(VmExit::Suspended)));
    let spec = json!({"settings": {"vcpus": 2, "notes": "x"}, "allow_restart": true});
    expect![[r#"
        change `notes`
        ! change `vcpus` from 1 to 2
    "#]]
    .assert_eq(&changes(&mut world, spec.clone()));
    expect!["wrong_phase: VM `web` is suspended | resume the VM first, or power it off to discard its saved state"].assert_eq(&refused(&mut world, spec));
}

#[test]
fn a_request_that_is_refused_late_changes_nothing() {
    for mut world in [world(), running()] {
        // `World` compares the states.
        let spec = json!({
            "settings": {"notes": "x"}, "disks": disks(&["os", "data", "logs"]),
            "cloud_init": {"hostname": "a b"},
        });
        assert!(refused(&mut world, spec).starts_with("invalid: `a b`"));
    }
}

#[test]
fn a_failed_hot_plug_undoes_the_steps_before_it() {
    let mut world = running();
    let spec = json!({"disks": disks(&["os", "data", "logs", "new"])});
    let task = apply(&mut world, spec).unwrap();
    finish(&mut world, task, &[]).unwrap();
    let before = shape(&world);
    let spec = json!({
        "settings": {"memory": 512, "vcpus": 2, "notes": "x"},
        "disks": disks(&["os", "data", "new"]), "nics": nics(&["lan", "dmz"]),
    });
    for failing in 0..4 {
        let task = apply(&mut world, spec.clone()).unwrap();
        assert!(refused(&mut world, spec.clone()).contains("is being reconfigured"));
        assert_eq!(
            finish(&mut world, task, &[failing]).unwrap_err(),
            "it did not work"
        );
        assert_eq!(shape(&world), before);
    }
    let task = apply(&mut world, spec.clone()).unwrap();
    expect!["it did not work; an earlier change could not be undone: it did not work"]
        .assert_eq(&finish(&mut world, task, &[2, 3]).unwrap_err());
    // The disk returns although the NIC could not be removed.
    assert!(shape(&world).contains("logs"));
    let task = apply(&mut world, spec).unwrap();
    finish(&mut world, task, &[]).unwrap();
    expect![[r#"2 vCPUs, 512 MiB, [os data new], [lan=10.77.0.9/24 dmz=dhcp], [{"disk":0},{"nic":0}], notes "x""#]].assert_eq(&shape(&world));
    assert_eq!(world.vm(WEB).generation, 1);
}

#[test]
fn a_restart_applies_everything_and_also_follows_a_failed_hot_plug() {
    let mut world = running();
    for (order, failing) in [
        (["logs", "os"].as_slice(), None),
        (["logs", "os", "new"].as_slice(), Some(0)),
    ] {
        let generation = world.vm(WEB).generation;
        let spec = json!({"disks": disks(order), "allow_restart": true});
        let task = apply(&mut world, spec.clone()).unwrap();
        finish(&mut world, task, failing.as_slice()).unwrap();
        let vm = world.vm(WEB);
        assert_eq!(
            (vm.phase, vm.generation),
            (VmPhase::Running, generation + 1)
        );
        assert_eq!(changes(&mut world, spec), "");
    }
}

#[test]
fn a_vm_starts_unchanged_if_its_configuration_became_impossible_during_the_shutdown() {
    let mut world = running();
    let before = shape(&world);
    let spec = json!({"disks": disks(&["logs", "os"]), "allow_restart": true});
    let task = apply(&mut world, spec).unwrap();
    let mut rival = vm_spec("db", 64);
    rival.disks = vec![disk("logs")];
    world.ok(create(DB, rival));
    expect!["volume `logs` is attached to VM `db`"]
        .assert_eq(&finish(&mut world, task, &[]).unwrap_err());
    assert_eq!(
        (shape(&world), world.vm(WEB).phase),
        (before, VmPhase::Running)
    );
}

#[test]
fn a_vm_is_not_shut_down_for_a_configuration_that_cannot_start() {
    let mut world = running();
    world.ok(vm_create(DB, "db", 768));
    let start = world.start(DB);
    world.ok(start);
    let spec = json!({"settings": {"memory": 1024, "memory_max": 1024}, "allow_restart": true});
    assert!(refused(&mut world, spec).starts_with("exhausted"));
}

#[test]
fn a_vm_that_is_powered_off_during_its_restart_is_reconfigured_and_stays_off() {
    let mut world = running();
    let spec = json!({"settings": {"tpm": true}, "allow_restart": true});
    let task = apply(&mut world, spec).unwrap();
    let kill = world.kill(WEB);
    world.ok(kill);
    finish(&mut world, task, &[]).unwrap();
    assert_eq!(
        (world.vm(WEB).tpm, world.vm(WEB).phase),
        (true, VmPhase::Stopped)
    );
}

#[test]
fn quotas_and_restrictions_hold_for_changes_that_come_later() {
    let mut world = running();
    let spec = from_value(json!({"name": "default", "quota": {"vcpus": 2}})).unwrap();
    let change = ProjectChange::Update {
        id: ProjectId::DEFAULT,
        spec,
    };
    world.ok(Command::Project { change });
    let meta = Meta {
        by: Some(ANNA),
        restrictions: Restrictions {
            no_host_resources: true,
            ..Restrictions::default()
        },
        ..Meta::host(world.at)
    };
    let ask = |world: &mut World, settings| {
        let request = request(world, json!({"settings": settings, "allow_restart": true}));
        let preview = world.state.clone().preview_apply(&meta, &request).map(drop);
        let applied = world.apply_with(meta.clone(), request.command()).map(drop);
        assert_eq!(preview, applied);
        applied.map_err(|refused| refused.message)
    };
    let pinned = ask(&mut world, json!({"backing": {"cpus": "0"}}));
    assert!(pinned.unwrap_err().starts_with("pinning CPUs"));
    let large = ask(&mut world, json!({"vcpus": 3, "vcpus_max": 3}));
    assert!(large.unwrap_err().contains("has a quota of 2 vCPUs"));
    ask(&mut world, json!({"vcpus": 2, "tpm": true})).unwrap();
    let refused = world.apply_with(meta, vm_create(DB, "db", 64)).unwrap_err();
    assert!(refused.message.contains("it uses 2"), "{refused}");
}

#[test]
fn a_hot_plugged_disk_inherits_the_boot_entry_of_the_one_it_replaces() {
    let mut world = running();
    let boot = json!({"firmware": {"order": [{"disk": 2}]}});
    let spec = |last: &str| {
        let disks = disks(&["os", "data", last]);
        json!({"disks": disks, "settings": {"boot": boot, "pci_slots": {"disk2": 30}}, "allow_restart": true})
    };
    let task = apply(&mut world, spec("logs")).unwrap();
    finish(&mut world, task, &[]).unwrap();
    let generation = world.vm(WEB).generation;
    let task = apply(&mut world, spec("new")).unwrap();
    finish(&mut world, task, &[]).unwrap();
    let vm = world.vm(WEB);
    assert_eq!(vm.generation, generation);
    assert_eq!(json!(vm.boot)["firmware"]["order"], json!([{"disk": 2}]));
}

#[test]
fn a_configuration_is_refused_during_another_hot_plug_operation() {
    let mut world = running();
    let (task, change) = (world.task(), VmChange::AddDisk(disk("logs")));
    world.ok(Command::VmPlug {
        vm: WEB,
        task,
        change,
    });
    let spec = json!({"disks": disks(&["os", "data", "logs", "new"])});
    assert!(refused(&mut world, spec).contains("hot-plug operation in progress"));
}

#[test]
fn a_job_continues_after_a_cluster_shutdown() {
    let mut world = running();
    let spec = json!({"disks": disks(&["os", "data", "logs", "new"])});
    let task = apply(&mut world, spec.clone()).unwrap();
    let request = from_value(json!({})).unwrap();
    let change = ShutdownChange::Begin { request };
    world.ok(Command::Shutdown { change });
    world.ok(observed(WEB, 1, VmReport::Ended(VmExit::GuestPowerOff)));
    let change = ShutdownChange::Cancel;
    world.ok(Command::Shutdown { change });
    finish(&mut world, task, &[]).unwrap();
    assert_eq!(changes(&mut world, spec), "");
}

#[test]
fn a_recovered_cluster_deletes_no_volume_for_a_former_request() {
    let mut world = running();
    let spec =
        json!({"disks": disks(&["data"]), "delete_detached_volumes": true, "allow_restart": true});
    let task = apply(&mut world, spec).unwrap();
    world.state.found(HOST, &Meta::host(world.at)).unwrap();
    assert_eq!(invariants::violations(&world.state), Vec::<String>::new());
    assert!(
        finish(&mut world, task, &[])
            .unwrap_err()
            .contains("recovered")
    );
    world.ok(observed(WEB, 1, VmReport::Ended(VmExit::GuestPowerOff)));
    world.ok(observed(WEB, 2, VmReport::Running));
    assert_eq!(world.vm(WEB).disks[0].volume, volume_id("os"));
}

#[test]
fn a_quota_keeps_room_for_undoing_a_step() {
    let mut world = running();
    let task = apply(&mut world, json!({"settings": {"memory": 512}})).unwrap();
    finish(&mut world, task, &[]).unwrap();
    apply(&mut world, json!({"settings": {"memory": 256, "vcpus": 2}}));
    let task = world.vm(WEB).plugs[0].task;
    world.ok(Command::VmPlugged {
        vm: WEB,
        generation: 1,
        task,
        fault: None,
    });
    assert_eq!(world.vm(WEB).memory_promised().0, 256);
    let projects = world.state.project_views(|_| true);
    assert_eq!(projects[0].usage.memory_mib, 512);
}

/// `web` runs in the project `shop`, which owns `lan` and can use the default project's `dmz`.
fn tenant() -> (World, Meta) {
    let mut world = running();
    let id = ProjectId(Uuid::from_u128(100));
    let object = |kind, id| ObjectId { kind, id };
    let spec = from_value(json!({"name": "shop"})).unwrap();
    let objects = vec![
        object(ObjectKind::Vm, WEB.0),
        object(ObjectKind::Network, LAN.0),
    ];
    let (object, shared) = (object(ObjectKind::Network, DMZ.0), true);
    for change in [
        ProjectChange::Create { id, spec },
        ProjectChange::Share { object, shared },
        ProjectChange::Move { id, objects },
    ] {
        world.ok(Command::Project { change });
    }
    let meta = Meta {
        project: Some(id),
        restrictions: Restrictions {
            no_host_resources: true,
            ..Restrictions::default()
        },
        ..Meta::host(world.at)
    };
    (world, meta)
}

#[test]
fn a_nic_never_reaches_a_shared_network_without_anti_spoofing() {
    let (mut world, meta) = tenant();
    let task = apply(&mut world, json!({"nics": nics(&["lan", "lan"])})).unwrap();
    finish(&mut world, task, &[]).unwrap();
    let spec = json!({
        "disks": [{"volume": "os", "limits": {"bytes_per_second": 1000}}, {"volume": "data"}],
        "nics": nics(&["lan", "dmz"]),
    });
    let request = request(&mut world, spec);
    world.apply_with(meta.clone(), request.command()).unwrap();
    // While the first step is pending, the NIC is still on the project's own network.
    let change = SdnChange::NicSecurity {
        vm: WEB,
        mac: world.vm(WEB).nics[1].mac.clone(),
        spec: from_value(json!({"anti_spoofing": false})).unwrap(),
    };
    world.apply_with(meta, Command::Sdn { change }).unwrap();
    finish(&mut world, request.task, &[]).unwrap();
    let nic = &world.vm(WEB).nics[1];
    assert_eq!((nic.network, nic.security.anti_spoofing), (DMZ, true));
}

#[test]
fn a_job_resolves_names_within_the_grant_of_its_request() {
    let (mut world, mut meta) = tenant();
    let (shared, private) = (ImageId(Uuid::from_u128(70)), ImageId(Uuid::from_u128(71)));
    for (image, project) in [(shared, None), (private, meta.project)] {
        let create = world.image_create(image, "tools", ImageKind::Iso);
        let owner = Meta {
            project,
            ..Meta::host(world.at)
        };
        world.apply_with(owner, create).unwrap();
        world.ok(Command::ImageObserved {
            image,
            report: Report::Ready,
            virtual_bytes: None,
        });
    }
    let object = ObjectId {
        kind: ObjectKind::Image,
        id: shared.0,
    };
    let change = ProjectChange::Share {
        object,
        shared: true,
    };
    world.ok(Command::Project { change });
    meta.restrictions.vm = Some(WEB);
    let spec = json!({"settings": {"cdroms": [{"image": "tools"}]}, "allow_restart": true});
    let request = request(&mut world, spec);
    world.apply_with(meta, request.command()).unwrap();
    finish(&mut world, request.task, &[]).unwrap();
    assert_eq!(world.vm(WEB).cdroms[0].image, Some(shared));
}

fn any_spec() -> impl Strategy<Value = Value> {
    let volumes = prop::sample::subsequence(VOLUMES.to_vec(), 0..=4);
    let volumes = prop_oneof![volumes.clone(), volumes.prop_shuffle()];
    let networks = prop::collection::vec(prop::sample::select(vec!["lan", "dmz"]), 0..3);
    let memory = prop::sample::select(vec![128, 256, 512]);
    let settings = (1..=2, memory, "[ab]", any::<bool>());
    (volumes, networks, settings).prop_map(
        |(volumes, networks, (vcpus, memory, notes, restart))| {
            json!({
                "disks": disks(&volumes), "nics": nics(&networks), "allow_restart": restart,
                "settings": {"vcpus": vcpus, "memory": memory, "notes": notes},
            })
        },
    )
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]

    #[test]
    fn every_apply_makes_all_of_its_changes_or_none(
        is_running in prop::bool::weighted(0.8),
        rounds in prop::collection::vec((any_spec(), 0..8usize), 1..8),
    ) {
        let mut world = if is_running { running() } else { world() };
        for (spec, failing) in rounds {
            let (before, phase) = (shape(&world), world.vm(WEB).phase);
            let command = request(&mut world, spec.clone()).command();
            let succeeded = world.apply(command).is_ok_and(|applied| {
                (applied.outcome.task).is_none_or(|it| finish(&mut world, it, &[failing]).is_ok())
            });
            prop_assert_eq!(world.vm(WEB).phase, phase);
            if !succeeded {
                prop_assert_eq!(shape(&world), before);
                continue;
            }
            let volume = |it: &Value| volume_id(it["volume"].as_str().unwrap());
            let desired = spec["disks"].as_array().unwrap().iter().map(volume);
            prop_assert!(desired.eq(world.vm(WEB).disks.iter().map(|disk| disk.volume)));
            prop_assert_eq!(changes(&mut world, spec), "");
        }
    }
}

#[test]
fn nesting_and_the_sector_size_stay_if_omitted_and_change_with_a_restart() {
    let mut world = world();
    let cpu = crate::cpu::nesting(1);
    world.ok(Command::HostCpu { host: HOST, cpu });
    let spec = |nested: bool, bytes: u16| {
        let disks = json!([{"volume": "os", "physical_sector_size": bytes}]);
        json!({"settings": {"nested_virtualization": nested}, "disks": disks})
    };
    apply(&mut world, spec(true, 512));
    apply(
        &mut world,
        json!({"disks": [{"volume": "os", "bus": "sata"}]}),
    );
    let start = world.start(WEB);
    world.ok(start);
    world.ok(observed(WEB, 1, VmReport::Running));
    assert_eq!(changes(&mut world, spec(true, 512)), "");
    let changes = changes(&mut world, spec(false, 4096));
    assert_eq!(changes.matches('!').count(), 2, "{changes}");
}
