//! Projects and role-based access control, through the API.

mod figures;
mod grants;
mod isolation;
mod regular;
mod revocation;
mod scale;
mod settings;
mod sites;
mod tasks;
mod timeline;
mod trash;

use std::collections::BTreeMap;

use api::ErrorCode;
use api::access::{Action, Grant};
use api::client::{Client, ClientError};
use api::ids::{TaskId, VmId};
use api::names::Ref;
use api::units::Millis;
use api::users::Role;
use hostd_state::apply::level::LEVEL;
use hostd_state::jobs::backups::{BackupChange, JobReport, JobResult};
use hostd_state::{Command, Meta};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::journey::image;
use super::lab::Lab;

/// A request body from JSON.
macro_rules! body {
    ($($json:tt)+) => {
        &$crate::http::projects::parse(serde_json::json!($($json)+))
    };
}
use body;

fn parse<T: DeserializeOwned>(value: Value) -> T {
    serde_json::from_value(value).unwrap()
}

#[track_caller]
fn code<T>(result: Result<T, ClientError>) -> ErrorCode {
    let error = result.map(drop).unwrap_err();
    error.code().unwrap_or_else(|| panic!("{error}"))
}

fn in_project(client: &Client, project: &str) -> Client {
    client.clone().with_project(project.parse::<Ref>().unwrap())
}

/// A cluster with the empty projects `ours` and `theirs`, and the role `everything`.
async fn cluster() -> (Lab, Client) {
    let lab = Lab::new().await;
    let admin = lab.admin().await;
    let (meta, raise) = (
        Meta::host(Millis::now()),
        Command::LevelRaise { level: LEVEL },
    );
    let cluster = lab.context.cluster().unwrap();
    cluster.propose(meta, raise).await.unwrap();
    for name in ["ours", "theirs"] {
        let spec = body!({"name": name, "quota": {"floating_ips": 9}});
        admin.project_create(spec).await.unwrap();
    }
    let role = body!({"name": "everything", "actions": Action::ALL});
    admin.role_create(role).await.unwrap();
    (lab, admin)
}

/// Grants a role. `holder` and `scope` are a kind and a name, such as `user:ann` and `vm:web`.
async fn grant(by: &Client, role: &str, holder: &str, scope: &str) -> Result<Grant, ClientError> {
    let (subject_kind, subject) = holder.split_once(':').unwrap();
    let mut scope = scope.split(':');
    by.grant_create(body!({
        "role": role, "subject_kind": subject_kind, "subject": subject,
        "scope_kind": scope.next(), "scope": scope.next(),
    }))
    .await
}

/// A user without a cluster-wide role, who holds `role` in `scope`.
async fn member(lab: &Lab, admin: &Client, name: &str, role: &str, scope: &str) -> Client {
    let client = lab.user(admin, name, Role::None).await;
    let holder = format!("user:{name}");
    grant(admin, role, &holder, scope).await.unwrap();
    client
}

async fn vm(client: &Client, name: &str) -> api::vms::Vm {
    let spec = body!({"name": name, "memory": 64, "vcpus": 1, "boot": {"firmware": {}}});
    client.vm_create(spec).await.unwrap()
}

/// Reports a backup task as done, because the lab's host runs no backup jobs.
async fn finish(lab: &Lab, task: TaskId, result: JobResult) {
    let (host, next) = (lab.context.host().unwrap(), TaskId::mint());
    for report in [
        JobReport::Started(host),
        JobReport::Succeeded { result, next },
    ] {
        let change = Box::new(BackupChange::Report { task, report });
        let (meta, cluster) = (Meta::host(Millis::now()), lab.context.cluster().unwrap());
        cluster
            .propose(meta, Command::Backup { change })
            .await
            .unwrap();
    }
}

/// Backs a VM up to the target `vault`, which the first call creates. Returns the backup's ID.
async fn back_up(lab: &Lab, admin: &Client, vm: VmId) -> String {
    let location = json!({"nfs": {"server": "nas.invalid", "export": "/backups"}});
    let target = body!({"name": "vault", "location": location, "passphrase": "correct horse"});
    if admin.backup_target_get("vault").await.is_err() {
        let task = admin.backup_target_create(target).await.unwrap().task;
        let scanned = json!({"scanned": {"repository": "r", "missing": [], "ignored": 0}});
        finish(lab, task, parse(scanned)).await;
    }
    let request = body!({"vm": vm, "target": "vault"});
    let accepted = admin.vm_backup_create(request).await.unwrap();
    let contents = lab.context.cluster().unwrap().read(|state| {
        let found = state.backup_contents(state.vm(vm).unwrap(), Millis::now());
        found.unwrap().0
    });
    let stored = json!({"backed_up": {"snapshot": "s", "contents": contents}});
    finish(lab, accepted.task, parse(stored)).await;
    accepted.object.id.to_string()
}

/// Creates one object of each kind, named `PREFIX-PARAMETER`. Returns the IDs by path parameter.
async fn populate(
    lab: &Lab,
    admin: &Client,
    prefix: &str,
    number: u8,
) -> BTreeMap<&'static str, String> {
    let name = |noun: &str| format!("{prefix}-{noun}");
    let image = image(admin, &name("image"), b"vmlinuz").await;
    let volume = body!({"name": name("volume"), "size": 1});
    let volume = admin.volume_create(volume).await.unwrap();
    let uplink = body!({
        "name": name("uplink"), "kind": {"uplink": {"uplink": "eth0"}}, "options": {"vlan": 10 + number},
    });
    admin.network_create(uplink).await.unwrap();
    let network = body!({
        "name": name("network"), "options": {"overlay": true},
        "kind": {"isolated": {"subnet": format!("10.{number}.0.0/24")}},
    });
    let network = admin.network_create(network).await.unwrap().object;
    let group = body!({"name": name("group"), "rules": []});
    let group = admin.security_group_create(group).await.unwrap();
    let router = body!({
        "name": name("router"), "networks": [network.id],
        "gateway": {
            "network": name("uplink"), "address": format!("192.0.2.{number}/24"),
            "next_hop": "192.0.2.254",
        },
    });
    let router = admin.router_create(router).await.unwrap();
    let spec = json!({
        "name": name("vm"), "memory": 64, "vcpus": 1, "boot": {"kernel": {"kernel": image.id}},
        "cdroms": [{}], "nics": [{"network": network.id, "security": {"groups": [group.id]}}],
    });
    let vm = admin.vm_create(&parse(spec)).await.unwrap();
    let (address, mac) = (format!("192.0.2.{}", 100 + number), &vm.nics[0].mac);
    let floating = body!({"address": address, "router": router.id, "mac": mac});
    admin.floating_ip_create(floating).await.unwrap();
    let source = self::vm(admin, &name("source")).await;
    let template = body!({"name": name("template"), "vm": source.id});
    let template = admin.template_create(template).await.unwrap();
    let backup = back_up(lab, admin, vm.id).await;
    let scope = format!("vm:{}", vm.id);
    let grant = grant(admin, "viewer", "user:admin", &scope).await.unwrap();
    let token = body!({"name": name("token"), "role": "none", "days": 1});
    let token = admin.token_create(token).await.unwrap();
    let schedule = body!({
        "name": name("schedule"), "action": "stop", "selection": {"vms": [vm.id]}, "paused": true,
        "timing": {"interval": {"minutes": 60}},
    });
    let schedule = admin.schedule_create(schedule).await.unwrap();
    BTreeMap::from([
        ("schedule", schedule.id.to_string()),
        ("token", token.id.to_string()),
        ("vm", vm.id.to_string()),
        ("volume", volume.object.id.to_string()),
        ("image", image.id.to_string()),
        ("network", network.id.to_string()),
        ("group", group.id.to_string()),
        ("router", router.id.to_string()),
        ("template", template.object.id.to_string()),
        ("backup", backup),
        ("task", volume.task.to_string()),
        ("grant", grant.id.to_string()),
        ("project", vm.project.to_string()),
        ("address", address),
        ("mac", mac.clone()),
    ])
}

#[tokio::test]
async fn names_are_unique_per_project_and_default_to_the_callers_project() {
    let (lab, admin) = cluster().await;
    let ann = member(&lab, &admin, "ann", "operator", "project:ours").await;
    let theirs = vm(&in_project(&admin, "theirs"), "web").await;
    // A request without a project never reaches another project's object by name.
    assert_eq!(code(admin.vm_delete("web").await), ErrorCode::NotFound);
    let (default, ours) = (vm(&admin, "web").await, vm(&ann, "web").await);
    assert!(default.project.is_default() && !ours.project.is_default());
    assert_eq!(admin.vm_get("web").await.unwrap().id, default.id);
    assert_eq!(admin.vm_get(theirs.id).await.unwrap().id, theirs.id);
    assert_eq!(ann.vm_get("web").await.unwrap().id, ours.id);
    let count = async |client: &Client| client.vm_list().await.unwrap().items.len();
    assert_eq!((count(&admin).await, count(&ann).await), (3, 1));
    assert_eq!(count(&in_project(&admin, "theirs")).await, 1);

    ann.vm_update("web", body!({"vcpus": 2})).await.unwrap();
    let audit = admin.audit_list(None).await.unwrap().items;
    assert_eq!((&*audit[0].who, &*audit[0].object), ("ann", "ours/web"));

    grant(&admin, "viewer", "user:ann", "project:theirs")
        .await
        .unwrap();
    assert_eq!(code(ann.vm_get("web").await), ErrorCode::Invalid);
    let selected = in_project(&ann, "theirs");
    assert_eq!(selected.vm_get("web").await.unwrap().id, theirs.id);
    assert_eq!(code(selected.vm_start("web").await), ErrorCode::Forbidden);
}

#[tokio::test]
async fn a_shared_object_can_be_used_but_not_changed() {
    let (lab, admin) = cluster().await;
    let ann = member(&lab, &admin, "ann", "admin", "project:ours").await;
    populate(&lab, &admin, "base", 1).await;
    let spec = body!({
        "name": "web", "memory": 64, "vcpus": 1, "boot": {"kernel": {"kernel": "base-image"}},
        "nics": [{"network": "base-network"}],
    });
    assert_eq!(code(ann.vm_create(spec).await), ErrorCode::NotFound);
    let (on, off) = (body!({"shared": true}), body!({"shared": false}));
    admin.image_sharing_set("base-image", on).await.unwrap();
    admin.network_sharing_set("base-network", on).await.unwrap();
    ann.vm_create(spec).await.unwrap();
    assert_eq!(ann.network_get("base-network").await.unwrap().nics, 1);
    assert_eq!(admin.network_get("base-network").await.unwrap().nics, 2);
    for refused in [
        code(ann.image_delete("base-image").await),
        code(ann.network_delete("base-network").await),
        code(ann.image_sharing_set("base-image", off).await),
    ] {
        assert_eq!(refused, ErrorCode::Forbidden);
    }
    let router = body!({"name": "edge", "networks": ["base-network"]});
    assert_eq!(code(ann.router_create(router).await), ErrorCode::Invalid);
    let unshared = admin.image_sharing_set("base-image", off).await;
    assert_eq!(code(unshared), ErrorCode::InUse);
}

#[tokio::test]
async fn members_cannot_reach_host_resources() {
    let (lab, admin) = cluster().await;
    let ann = member(&lab, &admin, "ann", "everything", "project:ours").await;
    let lan = body!({"name": "lan", "kind": {"uplink": {"uplink": "eth0"}}});
    admin.network_create(lan).await.unwrap();
    let shared = body!({"shared": true});
    admin.network_sharing_set("lan", shared).await.unwrap();
    vm(&ann, "web").await;
    for settings in [
        json!({"backing": {"cpus": "0"}}),
        json!({"nics": [{"network": "lan", "mac": "02:00:00:00:00:01"}]}),
        json!({"nics": [{"network": "lan", "security": {"anti_spoofing": false}}]}),
        json!({"nics": [{"network": "lan", "security": {"addresses": ["192.0.2.1"]}}]}),
    ] {
        let update = parse(settings.clone());
        let refused = code(ann.vm_update("web", &update).await);
        assert_eq!(refused, ErrorCode::Forbidden, "{settings}");
        // What an administrator has set does not block a member's other changes.
        let owner = in_project(&admin, "ours");
        owner.vm_update("web", &update).await.unwrap();
        ann.vm_update("web", body!({"vcpus": 1})).await.unwrap();
    }
    let isolated = body!({"name": "n", "kind": {"isolated": {"subnet": "10.9.0.0/24"}}});
    let vlan = body!({"name": "n", "kind": {"uplink": {"uplink": "eth0"}}, "options": {"vlan": 7}});
    let router = body!({
        "name": "r", "networks": [],
        "gateway": {"network": "lan", "address": "192.0.2.9/24", "next_hop": "192.0.2.1"},
    });
    let start = &api::endpoints::vm_start;
    for refused in [
        code(ann.network_create(isolated).await),
        code(ann.network_create(vlan).await),
        code(ann.router_create(router).await),
        code(
            ann.call(start, &[&"web"], &[("from_reserve", 1)], &())
                .await,
        ),
    ] {
        assert_eq!(refused, ErrorCode::Forbidden);
    }
    let overlay = body!({
        "name": "n", "kind": {"isolated": {"subnet": "10.9.0.0/24"}}, "options": {"overlay": true},
    });
    ann.network_create(overlay).await.unwrap();
}

#[tokio::test]
async fn floating_ips_are_limited_by_the_quota() {
    let (lab, admin) = cluster().await;
    let ann = member(&lab, &admin, "ann", "admin", "project:ours").await;
    populate(&lab, &in_project(&admin, "ours"), "own", 1).await;
    let allocate = async |quota: Value| {
        let spec = body!({"name": "ours", "quota": {"floating_ips": quota}});
        admin.project_update("ours", spec).await.unwrap();
        let floating = body!({"address": "192.0.2.77", "router": "own-router"});
        ann.floating_ip_create(floating).await
    };
    assert_eq!(code(allocate(json!(null)).await), ErrorCode::Forbidden);
    assert_eq!(code(allocate(json!(1)).await), ErrorCode::Exhausted);
    allocate(json!(2)).await.unwrap();
    let usage = ann.project_get("ours").await.unwrap().usage;
    assert_eq!(
        (usage.floating_ips, usage.vms, usage.memory_mib),
        (2, 2, 128)
    );
}
