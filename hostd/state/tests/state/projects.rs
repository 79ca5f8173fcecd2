//! Ownership, quotas, sharing and moves between projects.

use api::ErrorCode;
use api::events::{ChangeOp, Noun};
use api::ids::{NetworkId, ProjectId, TemplateId, VmId, VolumeId};
use api::projects::ObjectKind;
use hostd_state::apply::snapshot;
use hostd_state::records::access::{ObjectId, Restrictions};
use hostd_state::transitions::projects::ProjectChange;
use hostd_state::{Applied, Command, Meta, Refused, Report};
use serde_json::{Value, from_value, json};
use uuid::Uuid;

use crate::common::*;

const SHOP: ProjectId = ProjectId(Uuid::from_u128(100));
const COPY: VmId = VmId(Uuid::from_u128(101));
const DATA: VolumeId = VolumeId(Uuid::from_u128(102));
const TEMPLATE: TemplateId = TemplateId(Uuid::from_u128(103));

fn project(change: ProjectChange) -> Command {
    Command::Project { change }
}

fn share(kind: ObjectKind, id: Uuid, shared: bool) -> Command {
    let object = ObjectId { kind, id };
    project(ProjectChange::Share { object, shared })
}

fn move_vm(to: ProjectId, VmId(id): VmId) -> Command {
    let kind = ObjectKind::Vm;
    let objects = vec![ObjectId { kind, id }];
    project(ProjectChange::Move { id: to, objects })
}

fn set_quota(world: &mut World, quota: Value) {
    let spec = from_value(json!({"name": "shop", "quota": quota})).unwrap();
    world.ok(project(ProjectChange::Update { id: SHOP, spec }));
}

fn create_shop() -> Command {
    let spec = from_value(json!({"name": "shop"})).unwrap();
    project(ProjectChange::Create { id: SHOP, spec })
}

/// The project `shop`, which can use the default project's images.
fn world() -> World {
    let mut world = World::furnished();
    world.ok(raise());
    world.ok(create_shop());
    for image in [KERNEL, INITRD, DISK_IMAGE] {
        world.ok(share(ObjectKind::Image, image.0, true));
    }
    world
}

fn in_shop(world: &mut World, command: Command) -> Result<Applied, Refused> {
    let meta = Meta {
        project: Some(SHOP),
        ..Meta::host(world.at)
    };
    world.apply_with(meta, command)
}

/// `DB` in `shop`, with 1 vCPU, 64 MiB of memory and the disk `DATA` of 64 MiB.
fn world_with_vm() -> World {
    let mut world = world();
    let create = world.volume_create(DATA, "data", 64);
    in_shop(&mut world, create).unwrap();
    world.ok(Command::VolumeObserved {
        volume: DATA,
        report: Report::Ready,
    });
    let mut spec = vm_spec("db", 64);
    spec.disks = vec![disk("data")];
    in_shop(&mut world, crate::common::create(DB, spec)).unwrap();
    world
}

#[test]
fn projects_need_the_current_level_and_leave_no_trace_until_used() {
    let mut world = World::with_web();
    let stored = String::from_utf8(snapshot::encode(&world.state).unwrap()).unwrap();
    assert!(!stored.contains("project") && !stored.contains("ownership"));
    assert_eq!(world.state.project_of(WEB.0), Some(ProjectId::DEFAULT));
    let meta = Meta::host(world.at);
    assert!(world.state.understood(&meta, &create_shop()).is_err());
    world.ok(raise());
    assert!(world.state.understood(&meta, &create_shop()).is_ok());
}

#[test]
fn equal_names_and_ownership_survive_a_snapshot() {
    let mut world = world_with_vm();
    world.ok(vm_create(WEB, "db", 64));
    let taken = in_shop(&mut world, vm_create(COPY, "DB", 64));
    assert_eq!(taken.unwrap_err().code, ErrorCode::Exists);
    let restored = snapshot::decode(&snapshot::encode(&world.state).unwrap()).unwrap();
    assert_eq!(restored, world.state);
    assert_eq!(restored.qualified_name(world.vm(DB)), "shop/db");
    assert_eq!(restored.qualified_name(world.vm(WEB)), "db");
}

#[test]
fn every_command_that_raises_usage_is_held_to_the_quota() {
    let id = |number: u128| Uuid::from_u128(number);
    let (task, volumes) = (id(200), json!([[id(201), id(202)]]));
    let plug = |change| json!({"command": "vm_plug", "vm": DB, "task": task, "change": change});
    let template = |change| json!({"command": "template", "template": TEMPLATE, "change": change});
    let clone = json!({
        "command": "vm_clone", "vm": COPY, "of": DB, "spec": {"name": "copy"},
        "volumes": volumes, "macs": [],
    });
    let deploy = template(json!({"deploy": {
        "host": HOST, "spec": {"name": "copy"}, "vms": [{"vm": COPY, "volumes": volumes, "macs": []}],
    }}));
    let update = |update| json!({"command": "vm_update", "vm": DB, "update": update, "macs": []});
    let cases = [
        ("vcpus", json!(vm_create(COPY, "copy", 64))),
        ("vcpus", update(json!({"vcpus": 2}))),
        ("vcpus", plug(json!({"vcpus": 2}))),
        ("vcpus", deploy.clone()),
        ("memory_mib", update(json!({"memory": 128}))),
        ("memory_mib", plug(json!({"memory": 128}))),
        ("memory_mib", clone.clone()),
        ("storage_mib", clone),
        ("storage_mib", deploy),
        (
            "storage_mib",
            json!({"command": "volume_create", "volume": ROOT, "task": task, "host": HOST, "spec": {"name": "root", "size": 1}}),
        ),
        (
            "storage_mib",
            json!({"command": "volume_grow", "volume": DATA, "task": task, "update": {"size": 65}}),
        ),
        (
            "storage_mib",
            json!({"command": "image_create", "image": id(203), "task": task, "host": HOST, "spec": {
                "name": "iso", "kind": "iso", "size_bytes": 1, "sha256": "0".repeat(64),
            }}),
        ),
        (
            "storage_mib",
            json!({"command": "template", "template": id(204), "change": {"create": {
                "task": task, "host": HOST, "spec": {"name": "golden", "vm": "db"},
                "images": [id(205)], "macs": [],
            }}}),
        ),
    ];
    for (resource, command) in cases {
        let mut world = world_with_vm();
        let base = template(json!({"create": {
            "task": id(206), "host": HOST, "spec": {"name": "base", "image": "debian"},
            "images": [], "macs": [],
        }}));
        in_shop(&mut world, from_value(base).unwrap()).unwrap();
        let used = if resource == "vcpus" { 1 } else { 64 };
        set_quota(&mut world, json!({resource: used}));
        let command: Command = from_value(command).unwrap();
        let refused = in_shop(&mut world, command.clone()).unwrap_err();
        assert_eq!(refused.code, ErrorCode::Exhausted, "{command:?}: {refused}");
        assert!(refused.message.contains("has a quota of"), "{refused}");
        set_quota(&mut world, json!({resource: 100_000}));
        in_shop(&mut world, command).unwrap();
    }
}

#[test]
fn a_project_over_its_quota_can_still_run_and_shrink() {
    let mut world = world_with_vm();
    let resize = |memory| update(DB, from_value(json!({"memory": memory})).unwrap());
    in_shop(&mut world, resize(256)).unwrap();
    set_quota(&mut world, json!({"vcpus": 0, "memory_mib": 0}));
    in_shop(&mut world, resize(128)).unwrap();
    assert!(in_shop(&mut world, resize(129)).is_err());
    let start = world.start(DB);
    in_shop(&mut world, start).unwrap();
}

#[test]
fn references_do_not_cross_projects_even_for_an_administrator() {
    let mut world = world_with_vm();
    world.volume(ROOT, "root");
    for settings in [
        json!({"disks": [{"volume": ROOT}]}),
        json!({"nics": [{"network": LAN}]}),
        json!({"nics": [{"network": "lan"}]}),
    ] {
        let refused = world.refused(update(DB, from_value(settings).unwrap()));
        assert!(refused.starts_with("not_found"), "{refused}");
    }
    world.ok(share(ObjectKind::Network, LAN.0, true));
    let nics = json!({"nics": [{"network": "lan"}]});
    world.ok(update(DB, from_value(nics).unwrap()));
    let task = world.task();
    let refused = world.refused(Command::NetworkDelete { network: LAN, task });
    assert!(
        refused.contains("used by another project's VM"),
        "{refused}"
    );
    let refused = world.refused(share(ObjectKind::Volume, ROOT.0, true));
    assert!(refused.starts_with("invalid"), "{refused}");
}

#[test]
fn a_shared_template_cannot_take_the_name_of_another_shared_template() {
    let create_template = |id: Uuid, task: u128, name: &str| -> Command {
        let change = json!({"create": {
            "task": Uuid::from_u128(task), "host": HOST, "spec": {"name": name, "image": "debian"},
            "images": [], "macs": [],
        }});
        from_value(json!({"command": "template", "template": id, "change": change})).unwrap()
    };
    let rename = |name: &str| -> Command {
        let change = json!({"update": {"name": name}});
        from_value(json!({"command": "template", "template": TEMPLATE, "change": change})).unwrap()
    };
    let mut world = world();
    let golden = Uuid::from_u128(204);
    world.ok(create_template(golden, 200, "golden"));
    in_shop(&mut world, create_template(TEMPLATE.0, 201, "base")).unwrap();
    for id in [golden, TEMPLATE.0] {
        world.ok(share(ObjectKind::Template, id, true));
    }
    let refused = in_shop(&mut world, rename("golden")).unwrap_err();
    assert_eq!(refused.code, ErrorCode::Exists);
    in_shop(&mut world, rename("silver")).unwrap();
}

#[test]
fn affinity_groups_of_two_projects_are_unrelated() {
    let mut world = world();
    let apart = |id| {
        let mut spec = vm_spec(&format!("vm-{id}"), 64);
        spec.affinity = from_value(json!({"apart": "db", "strict": true})).unwrap();
        create(id, spec)
    };
    world.ok(apart(WEB));
    in_shop(&mut world, apart(DB)).unwrap();
    assert!(in_shop(&mut world, apart(COPY)).is_err());
}

#[test]
fn a_restricted_caller_cannot_pass_a_pci_device_through() {
    let mut world = world();
    let device = json!({
        "address": "0000:03:00.0", "id": "10de:1eb8", "kind": "GPU", "group": 1,
    });
    world.ok(Command::HostPci {
        host: HOST,
        devices: vec![from_value(device).unwrap()],
    });
    let mut spec = vm_spec("gpu", 64);
    spec.host = Some(by_name("alpha"));
    spec.passthrough = vec!["0000:03:00.0".parse().unwrap()];
    let meta = Meta {
        project: Some(SHOP),
        restrictions: Restrictions {
            no_host_resources: true,
            ..Restrictions::default()
        },
        ..Meta::host(world.at)
    };
    let refused = world.apply_with(meta, create(DB, spec.clone()));
    assert_eq!(refused.unwrap_err().code, ErrorCode::Forbidden);
    in_shop(&mut world, create(DB, spec)).unwrap();
}

#[test]
fn a_restricted_caller_cannot_declare_a_used_address_through_cloud_init() {
    let mut world = world();
    let (network, task) = (NetworkId(Uuid::from_u128(104)), world.task());
    let kind = json!({"isolated": {"subnet": "10.78.0.0/24", "dhcp": false}});
    let spec = from_value(json!({"name": "dmz", "kind": kind})).unwrap();
    world.ok(Command::NetworkCreate {
        network,
        task,
        spec,
    });
    for id in [LAN, network] {
        world.ok(share(ObjectKind::Network, id.0, true));
    }
    let mut neighbor = vm_spec("web", 64);
    let nics = json!([{"network": "dmz", "security": {"addresses": ["10.78.0.5"]}}]);
    neighbor.nics = from_value(nics).unwrap();
    world.ok(create(WEB, neighbor));

    let mut declare = |network: &str, address: &str| {
        let mut spec = vm_spec("db", 64);
        let security = json!({"addresses": [address]});
        let nics = json!([{"network": network, "mac": "52:4c:51:00:00:01", "security": security}]);
        spec.nics = from_value(nics).unwrap();
        let interface = json!({"address": format!("{address}/24")});
        spec.cloud_init = from_value(json!({"interfaces": [interface]})).unwrap();
        let meta = Meta {
            project: Some(SHOP),
            restrictions: Restrictions {
                no_host_resources: true,
                ..Restrictions::default()
            },
            ..Meta::host(world.at)
        };
        world.apply_with(meta, create(DB, spec))
    };
    // A neighbor, the gateway, another subnet, and an address that DHCP may have leased.
    for (network, address) in [
        ("dmz", "10.78.0.5"),
        ("dmz", "10.78.0.1"),
        ("dmz", "10.79.0.5"),
        ("lan", "10.77.0.5"),
    ] {
        let refused = declare(network, address).unwrap_err();
        assert_eq!(refused.code, ErrorCode::Forbidden, "{address}: {refused}");
    }
    declare("dmz", "10.78.0.6").unwrap();
}

#[test]
fn a_vm_moves_with_its_volumes_or_not_at_all() {
    let mut world = world();
    world.volume(ROOT, "root");
    let mut spec = vm_spec("web", 64);
    (spec.disks, spec.nics) = (vec![disk("root")], vec![nic("lan")]);
    world.ok(create(WEB, spec));
    let refused = world.refused(move_vm(SHOP, WEB));
    let expected = "VM `web` in project `shop` would depend on network `lan` in project `default`";
    assert!(refused.contains(expected), "{refused}");
    world.ok(share(ObjectKind::Network, LAN.0, true));
    set_quota(&mut world, json!({"storage_mib": 63}));
    assert!(world.refused(move_vm(SHOP, WEB)).starts_with("exhausted"));
    set_quota(&mut world, json!({}));
    world.ok(move_vm(SHOP, WEB));
    assert_eq!(world.state.project_of(ROOT.0), Some(SHOP));

    world.volume(DATA, "root");
    let back = move_vm(ProjectId::DEFAULT, WEB);
    assert!(world.refused(back).starts_with("exists"));
    let delete = project(ProjectChange::Delete { id: SHOP });
    assert!(world.refused(delete).starts_with("in_use"));

    let delete = world.vm_delete(WEB);
    world.ok(delete);
    let changes = world.ok(Command::VmRemoved { vm: WEB }).changes;
    let gone = changes.iter().find(|it| it.noun == Noun::Vm).unwrap();
    assert_eq!((gone.op, gone.project), (ChangeOp::Deleted, SHOP));
}

#[test]
fn the_clone_of_a_running_vm_is_held_to_the_quota_and_stays_in_its_project() {
    let mut world = world_with_vm();
    let start = world.start(DB);
    in_shop(&mut world, start).unwrap();
    world.ok(observed(DB, 1, hostd_state::VmReport::Running));
    let clone = json!({
        "command": "vm_clone", "vm": COPY, "of": DB, "spec": {"name": "copy"},
        "volumes": [[ROOT, world.task()]], "macs": [],
    });
    let clone: Command = from_value(clone).unwrap();
    set_quota(&mut world, json!({"storage_mib": 127}));
    let refused = in_shop(&mut world, clone.clone()).unwrap_err();
    assert_eq!(refused.code, ErrorCode::Exhausted);
    set_quota(&mut world, json!({"storage_mib": 128}));
    in_shop(&mut world, clone).unwrap();
    for id in [COPY.0, ROOT.0] {
        assert_eq!(world.state.project_of(id), Some(SHOP));
    }
}
