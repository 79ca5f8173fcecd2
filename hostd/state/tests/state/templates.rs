//! Templates and the settings of seed media.

mod windows;

use api::FaultCode;
use api::cloud_init::{CloudInit, CloudInitInterface};
use api::ids::*;
use api::images::ImagePhase;
use api::security_groups::NicSecuritySpec;
use api::tasks::TaskKind;
use api::templates::{TemplateCreate, TemplateDeploy, TemplatePhase};
use api::users::Secret;
use api::vms::*;
use hostd_state::Command;
use hostd_state::apply::snapshot;
use hostd_state::transitions::sdn::SdnChange;
use hostd_state::transitions::templates::{DeployedIds, TemplateChange};
use serde_json::{from_value, json};
use uuid::Uuid;

use crate::common::three;
use crate::common::*;

const GOLDEN: TemplateId = TemplateId(Uuid::from_u128(70));
const IMAGE: ImageId = ImageId(Uuid::from_u128(71));

fn change(change: TemplateChange) -> Command {
    Command::Template {
        template: GOLDEN,
        change,
    }
}

fn captured() -> Command {
    change(TemplateChange::Captured {
        sha256: vec!["ab".repeat(32)],
        variables: None,
    })
}

fn with_address(address: &str, gateway: Option<&str>) -> CloudInit {
    CloudInit {
        interfaces: vec![CloudInitInterface {
            address: Some(address.to_owned()),
            gateway: gateway.map(str::to_owned),
            ..CloudInitInterface::default()
        }],
        ..CloudInit::default()
    }
}

#[track_caller]
fn assert_refused(world: &mut World, command: Command, reason: &str) {
    let refusal = world.refused(command);
    assert!(refusal.contains(reason), "{refusal}");
}

/// Three hosts, and a template that is being copied from `web`.
fn capturing() -> World {
    capturing_at(raise(), nic("lan"))
}

fn capturing_at(raise: Command, nic: NicSpec) -> World {
    let mut world = three::world();
    world.ok(raise);
    let spec = VmCreate {
        nics: vec![nic],
        ovf_environment: Some(Secret("hunter2".into())),
        ..three::on_disks("web", &["data"])
    };
    world.ok(create(WEB, spec));
    let task = world.task();
    world.ok(change(TemplateChange::Create {
        task,
        host: HOST,
        spec: Box::new(TemplateCreate {
            name: name("golden"),
            vm: Some(by_name("web")),
            image: None,
            disk_size: None,
            settings: VmUpdate::default(),
        }),
        images: vec![IMAGE],
        macs: vec!["52:54:00:70:00:00".into()],
    }));
    world
}

fn deploy(world: &mut World, count: u32, cloud_init: CloudInit) -> Command {
    let ids = |_| {
        let task = world.task();
        DeployedIds {
            vm: VmId(task.0),
            volumes: vec![(VolumeId(task.0), task)],
            macs: vec![format!("52:54:00:71:00:{:02x}", task.0.as_u128() & 0xff)],
        }
    };
    change(TemplateChange::Deploy {
        host: HOST,
        spec: Box::new(TemplateDeploy {
            count: Some(count),
            cloud_init: Some(cloud_init),
            ..TemplateDeploy::new(name("app"))
        }),
        vms: (0..count).map(ids).collect(),
    })
}

fn phase(world: &World) -> TemplatePhase {
    let template = world.state.templates().next().unwrap();
    world.state.template_view(template).phase
}

#[test]
fn the_source_vm_does_not_change_during_the_copy() {
    let mut world = capturing();
    let (task, spec) = (
        world.task(),
        api::volumes::VolumeMove {
            pool: Some(by_name("nas")),
            drop_snapshots: false,
            ..Default::default()
        },
    );
    let move_volume = Command::VolumeMove {
        volume: three::DATA,
        task,
        spec,
    };
    for command in [world.start(WEB), world.vm_delete(WEB), move_volume] {
        assert_refused(&mut world, command, "is being copied to template `golden`");
    }
    for command in [
        deploy(&mut world, 1, CloudInit::default()),
        change(TemplateChange::Delete),
    ] {
        assert_refused(&mut world, command, "still being created");
    }
    let restored = snapshot::decode(&snapshot::encode(&world.state).unwrap()).unwrap();
    assert_eq!(restored, world.state);
    world.ok(captured());
    world.ok(captured());
    assert_eq!(phase(&world), TemplatePhase::Ready);
    let start = world.start(WEB);
    world.ok(start);
}

#[test]
fn a_template_fails_with_the_host_that_has_its_disks() {
    for is_complete in [false, true] {
        let mut world = capturing();
        if is_complete {
            world.ok(captured());
        }
        world.ok(Command::HostSilent { host: HOST });
        world.ok(Command::HostRemove {
            host: HOST,
            force: true,
        });
        assert_eq!(phase(&world), TemplatePhase::Failed);
        world.ok(change(TemplateChange::Delete));
    }
}

#[test]
fn a_deployment_creates_all_vms_or_none() {
    let mut world = capturing();
    world.ok(captured());
    for (count, address, gateway, reason) in [
        (
            3,
            "10.77.0.253/24",
            None,
            "10.77.0.255/24 is not a host address",
        ),
        (
            3,
            "10.77.0.8/24",
            Some("10.77.0.10"),
            "cannot be the gateway",
        ),
        (3, "fd00::fe/120", None, "fewer than 3 addresses"),
        (1, "10.77.0.8", None, "prefix length"),
        (
            1,
            "10.77.0.8/24",
            Some("10.78.0.1"),
            "cannot be the gateway",
        ),
        (0, "10.77.0.8/24", None, "must be 1 to 100"),
    ] {
        let command = deploy(&mut world, count, with_address(address, gateway));
        assert_refused(&mut world, command, reason);
    }
    let config = CloudInit {
        hostname: Some("shop.example.org".into()),
        ..with_address("10.77.0.255/16", None)
    };
    let command = deploy(&mut world, 2, config);
    world.ok(command);
    let second = world.state.vm_ref(&by_name("app-2")).unwrap();
    let status = second.cloud_init_status().unwrap();
    assert_eq!(status.hostname, "shop-2.example.org");
    assert_eq!(
        status.interfaces[0].address.as_deref(),
        Some("10.77.1.0/16")
    );
    assert_eq!(second.ovf_environment, None);

    let config = Some(with_address("10.77.1.0/16", None));
    let duplicate = Command::VmCloudInitSet { vm: WEB, config };
    assert_refused(&mut world, duplicate, "VM `app-2` already has the address");
    assert_refused(
        &mut world,
        change(TemplateChange::Delete),
        "still being deployed",
    );
}

#[test]
fn an_unused_template_takes_its_images_along() {
    let mut world = capturing();
    world.ok(captured());
    let task = world.task();
    assert_refused(
        &mut world,
        Command::ImageDelete { image: IMAGE, task },
        "used by template",
    );
    world.ok(change(TemplateChange::Delete));
    assert_eq!(
        world.state.image(IMAGE).unwrap().phase,
        ImagePhase::Deleting
    );
}

#[test]
fn secrets_appear_in_no_view_and_no_debug_output() {
    let mut world = capturing();
    let config = Some(CloudInit {
        user_data: Some(Secret("#cloud-config\npassword: hunter2".into())),
        ..CloudInit::default()
    });
    let command = Command::VmCloudInitSet { vm: WEB, config };
    world.ok(command.clone());
    let view = world.state.vm_view(world.vm(WEB));
    assert!(view.has_ovf_environment && view.cloud_init.as_ref().unwrap().has_user_data);
    let shown = format!(
        "{command:?} {:?} {}",
        world.state,
        serde_json::to_string(&view).unwrap()
    );
    assert!(!shown.contains("hunter2"));
}

#[test]
fn a_static_address_is_declared_only_on_a_filtered_nic() {
    let mut world = World::furnished();
    world.ok(raise());
    let mut filtered = nic("lan");
    filtered.security = Some(NicSecuritySpec {
        addresses: vec!["10.77.0.99".into()],
        ..NicSecuritySpec::default()
    });
    world.ok(create(
        WEB,
        VmCreate {
            nics: vec![filtered],
            ..vm_spec("web", 256)
        },
    ));
    world.ok(create(
        DB,
        VmCreate {
            nics: vec![nic("lan")],
            ..vm_spec("db", 256)
        },
    ));
    for (vm, address) in [
        (WEB, "10.77.0.5/24"),
        (WEB, "10.77.0.6/24"),
        (DB, "10.77.0.5/24"),
    ] {
        let config = Some(with_address(address, None));
        world.ok(Command::VmCloudInitSet { vm, config });
    }
    assert_eq!(
        world.vm(WEB).nics[0].security.addresses,
        ["10.77.0.99/32", "10.77.0.6/32"]
    );
    assert!(world.vm(DB).nics[0].security.addresses.is_empty());
}

#[test]
fn an_ovf_environment_needs_a_cdrom_drive() {
    let mut world = World::with_web();
    let with_drives = |count| {
        let changes = VmUpdate {
            cdroms: Some(vec![CdromSpec::default(); count]),
            ovf_environment: Some(Secret("<Environment/>".into())),
            ..VmUpdate::default()
        };
        update(WEB, changes)
    };
    assert_refused(
        &mut world,
        with_drives(CDROMS_MAX),
        "at most 4 CD-ROM drives",
    );
    world.ok(with_drives(CDROMS_MAX - 1));
}

#[test]
fn each_deployed_vm_has_its_own_task() {
    let mut world = capturing();
    world.ok(captured());
    let command = deploy(&mut world, 2, CloudInit::default());
    world.ok(command);
    let jobs = world
        .state
        .tasks()
        .filter(|it| it.kind == TaskKind::VmDeploy);
    let children: Vec<_> = jobs.map(|it| world.child_tasks(it.id).len()).collect();
    assert_eq!(children, [1, 1]);
}

#[test]
fn the_network_and_security_group_of_a_template_cannot_be_deleted() {
    for level in [5, 6] {
        let mut world = World::furnished();
        world.ok(Command::LevelRaise { level });
        let sdn = |change| Command::Sdn { change };
        let id = SecurityGroupId(Uuid::from_u128(72));
        let spec = from_value(json!({"name": "web", "rules": []})).unwrap();
        world.ok(sdn(SdnChange::GroupCreate { id, spec }));
        let nic = json!({"network": "lan", "security": {"anti_spoofing": true, "groups": ["web"]}});
        let spec = json!({"name": "golden", "image": "debian", "settings": {"nics": [nic]}});
        let task = world.task();
        world.ok(change(TemplateChange::Create {
            task,
            host: HOST,
            spec: from_value(spec).unwrap(),
            images: Vec::new(),
            macs: vec!["52:54:00:70:00:00".into()],
        }));
        let task = world.task();
        for delete in [
            sdn(SdnChange::GroupDelete { id }),
            Command::NetworkDelete { network: LAN, task },
        ] {
            match level {
                5 => assert!(world.apply(delete).is_ok()),
                _ => assert_refused(&mut world, delete, "used by template `golden`"),
            }
        }
    }
}

/// Requests a template of the running VM `web`.
fn from_running(level: u32) -> (World, Command) {
    let mut world = three::world();
    world.ok(Command::LevelRaise { level });
    three::runs(&mut world, WEB, three::on_disks("web", &["data"]));
    let request = change(TemplateChange::Create {
        task: world.task(),
        host: HOST,
        spec: from_value(json!({"name": "golden", "vm": "web"})).unwrap(),
        images: vec![IMAGE],
        macs: Vec::new(),
    });
    (world, request)
}

fn finish_snapshot_work(world: &mut World) {
    world.ok(Command::VmSnapshotObserved {
        vm: WEB,
        task: world.vm(WEB).snapshots.work.as_ref().unwrap().task,
        report: hostd_state::Report::Ready,
        held: false,
    });
}

#[test]
fn a_running_vm_becomes_a_template_through_a_clone_that_is_then_deleted() {
    let (mut world, request) = from_running(5);
    assert_refused(&mut world, request, "VM `web` is running");
    for case in ["success", "failed clone", "failed capture", "added disk"] {
        let (mut world, request) = from_running(6);
        world.ok(request);
        let capture = world
            .state
            .templates()
            .next()
            .unwrap()
            .capture
            .clone()
            .unwrap();
        let (vm, volume) = (capture.vm, capture.volumes[0]);
        let start = world.start(vm);
        world.refused(start);
        finish_snapshot_work(&mut world);
        assert!(world.state.awaits_clone(&capture));
        let report = match case {
            "failed clone" => hostd_state::Report::Failed(fault(FaultCode::NoSpace)),
            _ => hostd_state::Report::Ready,
        };
        world.ok(Command::VolumeObserved { volume, report });
        finish_snapshot_work(&mut world);
        assert!(!world.state.awaits_clone(&capture));
        if case == "added disk" {
            let change = hostd_state::records::vms::changes::VmChange::AddDisk(disk("root"));
            let task = world.task();
            world.ok(Command::VmPlug { vm, task, change });
            world.ok(captured());
            assert_eq!(world.vm(vm).phase, VmPhase::Stopped);
            continue;
        }
        world.ok(match case {
            "failed capture" => change(TemplateChange::Failed(fault(FaultCode::NoSpace))),
            _ => captured(),
        });
        assert_eq!(phase(&world) == TemplatePhase::Ready, case == "success");
        world.ok(Command::VmRemoved { vm });
        let task = world.state.task(capture.task).unwrap();
        assert_eq!(task.ended_at.is_none(), case == "success");
        world.ok(Command::VolumeRemoved { volume });
        assert!(world.state.tasks().all(|it| it.ended_at.is_some()));
        assert_eq!(world.vm(WEB).phase, VmPhase::Running);
        assert!(world.vm(WEB).snapshots.taken.is_empty());
    }
}

#[test]
fn a_template_cannot_be_deleted_while_its_clone_is_copied() {
    let (mut world, request) = from_running(6);
    world.ok(request);
    finish_snapshot_work(&mut world);
    let template = world.state.templates().next().unwrap();
    let host = template.capture.as_ref().unwrap().host;
    let task = template.capture.as_ref().unwrap().task;
    world.ok(Command::HostSilent { host });
    assert_eq!(
        world.wait_of(task).unwrap().code,
        FaultCode::HostUnreachable
    );
    assert_refused(
        &mut world,
        change(TemplateChange::Delete),
        "still being created",
    );
}

#[test]
fn a_recovery_keeps_the_temporary_clone_and_names_it() {
    let (mut world, request) = from_running(hostd_state::apply::level::LEVEL);
    world.ok(request);
    finish_snapshot_work(&mut world);
    (world.state.found(HOST, &hostd_state::Meta::host(world.at))).unwrap();
    let clone = world.state.vms().find(|it| it.id != WEB).unwrap().clone();
    let (volume, report) = (
        clone.disks[0].volume,
        hostd_state::Report::Failed(fault(FaultCode::parse("io"))),
    );
    world.ok(Command::VolumeObserved { volume, report });
    let clone = clone.name;
    let condition = world.state.templates().next().unwrap().condition.clone();
    assert!(condition.unwrap().next.contains(&format!("`{clone}`")));
}

#[test]
fn an_existing_template_gets_its_second_copy_when_the_level_is_raised() {
    let mut world = capturing_at(Command::LevelRaise { level: 7 }, nic("lan"));
    world.ok(captured());
    let copies = |world: &World| world.state.image(IMAGE).unwrap().copies.len();
    assert_eq!(copies(&world), 0);
    world.ok(raise());
    assert_eq!(copies(&world), 1);
}

#[test]
fn a_deployment_on_other_networks_keeps_the_nic_models() {
    for (level, model) in [(7, NicModel::Virtio), (8, NicModel::Vmxnet3)] {
        let own = NicSpec {
            model: Some(NicModel::Vmxnet3),
            ..nic("lan")
        };
        let mut world = capturing_at(Command::LevelRaise { level }, own);
        world.ok(captured());
        let mut command = deploy(&mut world, 1, CloudInit::default());
        windows::spec_of(&mut command).settings.nics = Some(vec![nic("lan")]);
        world.ok(command);
        let vm = world.state.vms().find(|it| it.template.is_some()).unwrap();
        assert_eq!(vm.nics[0].model, model);
    }
}
