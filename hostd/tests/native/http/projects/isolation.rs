//! A member who holds every action in one project walks all endpoints, and finds nothing of another
//! project to read, change or attach.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use api::access::ScopeKind;
use api::client::Client;
use api::endpoints::{self, BodyKind, Info, Modes, Rule, Target};
use api::projects::PROJECT_HEADER;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use super::super::bodies::good_bodies;
use super::super::raw::{Raw, path_of};
use super::{body, cluster, in_project, member, populate, vm};

type Objects = BTreeMap<&'static str, String>;

/// The endpoints whose handlers decide what a member sees. Before adding one, make `populate` create
/// an object that the handler would otherwise return.
const FILTERED_BY_HANDLER: &str = "
    session_actions session_access session_delete user_current password_change token_list
    token_create token_delete action_list role_list role_get project_list project_get grant_list
    grant_create grant_delete vm_list volume_list image_list template_list network_list
    security_group_list router_list floating_ip_list task_list task_get events export_get
    export_download export_delete token_update token_rotate totp_enroll totp_confirm totp_disable
    dry_run token_get grant_get risk_list export_list replica_list recovery_point_list cluster_name_get
    schedule_list schedule_get schedule_create schedule_update schedule_run schedule_delete
    vm_backup_list vm_backup_create task_cancel timeline_list vm_usage_list vm_setting_list
    trash_list trash_restore trash_empty trash_settings_get";

/// The references in request bodies that no project owns.
const CLUSTER_REFERENCES: &[&str] = &[
    "host",
    "to",
    "pool",
    "resource_pool",
    "target",
    "role",
    "subject",
];

const MISSING_ID: &str = "01900000-0000-7000-8000-000000000001";

/// One request per reference in a body: its schema field, the endpoint, the kind of object that
/// replaces `$`, and the body. Paths name the member's own objects.
fn body_references() -> Vec<(&'static str, &'static str, &'static str, Value)> {
    let new_vm = |mut settings: Value| {
        let base = json!({"name": "new", "memory": 64, "vcpus": 1, "boot": {"firmware": {}}});
        for (field, value) in base.as_object().unwrap() {
            let fields = settings.as_object_mut().unwrap();
            fields.entry(field).or_insert(value.clone());
        }
        settings
    };
    let (disks, nics) = (json!([{"volume": "$"}]), json!([{"network": "$"}]));
    let kernel = json!({"boot": {"kernel": {"kernel": "$"}}});
    let initrd = json!({"boot": {"kernel": {"kernel": "own-image", "initrd": "$"}}});
    let rule = json!({"name": "own-group", "rules": [{"direction": "ingress", "group": "$"}]});
    let gateway = json!({"network": "$", "address": "192.0.2.9/24", "next_hop": "192.0.2.254"});
    let selecting = |field: &str| {
        let timing = json!({"interval": {"minutes": 60}});
        json!({"name": "new", "action": "start", "selection": {field: ["$"]}, "timing": timing})
    };
    let grant = json!({
        "subject_kind": "user", "subject": "eve", "role": "viewer", "scope_kind": "vm", "scope": "$",
    });
    #[rustfmt::skip]
    let all = vec![
        ("BootSpecKernel.kernel", "vm_create", "image", new_vm(kernel.clone())),
        ("BootSpecKernel.kernel", "vm_update", "image", kernel),
        ("BootSpecKernel.initrd", "vm_update", "image", initrd),
        ("DiskSpec.volume", "vm_create", "volume", new_vm(json!({"disks": disks}))),
        ("DiskSpec.volume", "vm_update", "volume", json!({"disks": disks})),
        ("DiskSpec.volume", "vm_disk_add", "volume", json!({"volume": "$"})),
        ("DesiredDisk.volume", "vm_apply", "volume", json!({"disks": disks})),
        ("DesiredDisk.volume", "vm_apply", "volume", json!({"disks": disks, "dry_run": true})),
        ("DesiredNic.network", "vm_apply", "network", json!({"nics": nics})),
        ("DesiredNic.security_groups", "vm_apply", "group", json!({"nics": [{"network": "own-network", "security_groups": ["$"]}]})),
        ("FolderSpec.volume", "vm_update", "volume", json!({"folders": disks})),
        ("NicSpec.network", "vm_create", "network", new_vm(json!({"nics": nics}))),
        ("NicSpec.network", "vm_nic_add", "network", json!({"network": "$"})),
        ("NicSpec.network", "template_create", "network", json!({"name": "new", "vm": "own-vm", "settings": {"nics": nics}})),
        ("NicNetworkSet.network", "vm_nic_network_set", "network", json!({"network": "$"})),
        ("NicSecuritySpec.groups", "vm_nic_security_set", "group", json!({"groups": ["$"]})),
        ("VmImport.network", "vm_import", "network", json!({"name": "new", "network": "$"})),
        ("VmImport.networks", "vm_import_preview", "network", json!({"name": "new", "networks": {"LAN": "$"}})),
        ("VmBackupCreate.vm", "vm_backup_create", "vm", json!({"vm": "$", "target": "vault"})),
        ("VmRestore.networks", "vm_backup_restore", "network", json!({"name": "new", "networks": {"own-network": "$"}})),
        ("VmRestoreMapped.security_groups", "vm_backup_restore_mapped", "group", json!({"restore": {"name": "new"}, "security_groups": {"own-group": "$"}})),
        ("BackupDiskAttach.vm", "vm_backup_attach_disk", "vm", json!({"vm": "$"})),
        ("TrashRestore.network", "trash_restore", "network", json!({"network": "$"})),
        ("CdromSpec.image", "vm_medium_set", "image", json!({"image": "$"})),
        ("VmCreate.start_after", "vm_create", "vm", new_vm(json!({"start_after": ["$"]}))),
        ("VmUpdate.start_after", "vm_update", "vm", json!({"start_after": ["$"]})),
        ("VolumeCreate.from_image", "volume_create", "image", json!({"name": "new", "size": 1, "from_image": "$"})),
        ("VolumeCreate.for_vm", "volume_create", "vm", json!({"name": "new", "size": 1, "for_vm": "$"})),
        ("TemplateCreate.vm", "template_create", "vm", json!({"name": "new", "vm": "$"})),
        ("TemplateCreate.image", "template_create", "image", json!({"name": "new", "image": "$"})),
        ("SecurityRule.group", "security_group_update", "group", rule),
        ("RouterSpec.networks", "router_create", "network", json!({"name": "new", "networks": ["$"]})),
        ("RouterGateway.network", "router_create", "network", json!({"name": "new", "networks": [], "gateway": gateway})),
        ("FloatingIpCreate.router", "floating_ip_create", "router", json!({"address": "192.0.2.77", "router": "$"})),
        ("VmSelection.vms", "schedule_create", "vm", selecting("vms")),
        ("VmSelection.projects", "schedule_create", "project", selecting("projects")),
        ("GrantCreate.scope", "grant_create", "vm", grant),
        ("", "floating_ip_update", "mac", json!({"mac": "$"})),
    ];
    all
}

fn is_open_to_members(row: &Info) -> bool {
    match row.rule() {
        Rule::Public => false,
        Rule::Authenticated => true,
        Rule::Requires(action, target) => {
            action.narrowest_scope() != ScopeKind::Cluster && target != Target::Cluster
        }
    }
}

/// Collects `Type.field` for every name-or-ID reference below `node`.
fn collect(schemas: &Value, node: &Value, at: (&str, &str), found: &mut BTreeSet<String>) {
    match node {
        Value::Array(items) => (items.iter()).for_each(|it| collect(schemas, it, at, found)),
        Value::Object(fields) => {
            let target = fields.get("$ref").and_then(Value::as_str);
            match target.and_then(|it| it.rsplit('/').next()) {
                Some("Ref") if CLUSTER_REFERENCES.contains(&at.1) => {}
                Some("Ref") => drop(found.insert(format!("{}.{}", at.0, at.1))),
                Some(name) if name != at.0 => collect(schemas, &schemas[name], (name, ""), found),
                _ => {}
            }
            for (key, value) in fields {
                let Some(properties) = value.as_object().filter(|_| key == "properties") else {
                    collect(schemas, value, at, found);
                    continue;
                };
                for (field, schema) in properties {
                    collect(schemas, schema, (at.0, field), found);
                }
            }
        }
        _ => {}
    }
}

#[test]
fn the_walk_covers_every_rule_and_every_reference() {
    let document = api::openapi::document();
    let (mut filtered, mut references) = (BTreeSet::new(), BTreeSet::new());
    for row in endpoints::all()
        .into_iter()
        .filter(|it| is_open_to_members(it))
    {
        if matches!(
            row.rule(),
            Rule::Authenticated | Rule::Requires(_, Target::Filtered)
        ) {
            filtered.insert(row.name);
        }
        let operation = &document["paths"][row.full_path()][row.method.as_str().to_lowercase()];
        let (schemas, request) = (
            &document["components"]["schemas"],
            &operation["requestBody"],
        );
        collect(schemas, request, ("", ""), &mut references);
    }
    assert_eq!(filtered, FILTERED_BY_HANDLER.split_whitespace().collect());
    let tried = body_references().into_iter().map(|it| it.0.to_owned());
    let tried: BTreeSet<_> = tried.filter(|field| !field.is_empty()).collect();
    assert_eq!(references, tried, "add a request to `body_references`");
}

fn path(row: &Info, objects: &Objects) -> String {
    let (template, filled) = (row.full_path(), path_of(row));
    let parts = template.split('/').zip(filled.split('/'));
    let parts = parts.map(|(param, default)| {
        let value = objects.get(param.trim_matches(['{', '}']));
        value
            .filter(|_| param.starts_with('{'))
            .map_or(default, |it| it)
    });
    parts.collect::<Vec<_>>().join("/")
}

/// The same objects by name, as far as they have names.
fn names(objects: &Objects, prefix: &str, project: &str) -> Objects {
    let name = |(noun, id): (&&'static str, &String)| match *noun {
        "project" => (*noun, project.to_owned()),
        "task" | "backup" | "grant" | "token" | "address" | "mac" => (*noun, id.clone()),
        "replica" => (*noun, format!("{prefix}-vm")),
        _ => (*noun, format!("{prefix}-{noun}")),
    };
    objects.iter().map(name).collect()
}

fn missing(objects: &Objects) -> Objects {
    let id = |noun: &&'static str| match *noun {
        "address" => (*noun, "192.0.2.250".to_owned()),
        "mac" => (*noun, "52:4c:51:00:00:00".to_owned()),
        _ => (*noun, MISSING_ID.to_owned()),
    };
    objects.keys().map(id).collect()
}

/// The status and body, without the request's ID and without the references that the request held.
async fn send(
    caller: &mut Raw<'_>,
    row: &Info,
    (path, project): (&str, Option<&str>),
    body: Option<String>,
    sent: &Objects,
) -> (u16, String) {
    let headers = Vec::from_iter(project.map(|project| (PROJECT_HEADER, project)));
    let request = format!("{path} {project:?} {body:?}");
    let method = row.method.as_str();
    let answer = caller.send_with(method, path, &headers, body.map(Into::into));
    let answer = answer.await;
    let id = answer.headers[endpoints::REQUEST_ID].to_str().unwrap();
    let mut text = String::from_utf8_lossy(&answer.body).replace(id, "");
    for reference in sent.values().filter(|it| request.contains(*it)) {
        text = text.replace(reference, "$");
    }
    (answer.status.as_u16(), text.replace(MISSING_ID, "$"))
}

async fn inventory(owner: &Client) -> Value {
    let mut volumes = owner.volume_list().await.unwrap().items;
    // The host measures volumes at any time.
    volumes.iter_mut().for_each(|it| it.used_bytes = None);
    json!([
        owner.vm_list().await.unwrap().items,
        volumes,
        owner.image_list().await.unwrap().items,
        owner.security_group_list().await.unwrap().items,
        owner.router_list().await.unwrap().items,
        owner.floating_ip_list().await.unwrap().items,
        owner.vm_backup_list().await.unwrap().items,
        owner.grant_list().await.unwrap().items,
        owner.trash_list().await.unwrap().items.len(),
        owner.network_list().await.unwrap().items.len(),
        owner.template_list().await.unwrap().items.len(),
    ])
}

/// Uploads an OVA with one NIC on the network `LAN`, and returns its ID.
async fn ova(client: &Client) -> String {
    let ovf = b"<Envelope><VirtualSystem id='app'><VirtualHardwareSection>\
        <Item><ResourceType>3</ResourceType><VirtualQuantity>1</VirtualQuantity></Item>\
        <Item><ResourceType>4</ResourceType><VirtualQuantity>64</VirtualQuantity>\
        <AllocationUnits>byte * 2^20</AllocationUnits></Item>\
        <Item><ResourceType>10</ResourceType><Connection>LAN</Connection></Item>\
        </VirtualHardwareSection></VirtualSystem></Envelope>";
    let (mut archive, mut header) = (tar::Builder::new(Vec::new()), tar::Header::new_ustar());
    header.set_size(ovf.len() as u64);
    archive
        .append_data(&mut header, "app.ovf", &ovf[..])
        .unwrap();
    let bytes = archive.into_inner().unwrap();
    let (size, sha256) = (bytes.len() as u64, hex::encode(Sha256::digest(&bytes)));
    let spec = body!({"name": "own-ova", "kind": "ova", "size_bytes": size, "sha256": sha256});
    let id = client.image_create(spec).await.unwrap().object.id;
    let content = std::io::Cursor::new(bytes);
    client.image_upload(id, content, size, None).await.unwrap();
    id.to_string()
}

async fn settle(admin: &Client) {
    for task in admin.task_list(None).await.unwrap().items {
        admin
            .task_get(task.id, Some(Duration::from_secs(1)))
            .await
            .unwrap();
    }
}

async fn walk(project: &str) {
    let (lab, admin) = cluster().await;
    let eve = member(&lab, &admin, "eve", "everything", "project:ours").await;
    let start = lab.context.cluster().unwrap().revision();
    let owner = in_project(&admin, project);
    let mut own = populate(&lab, &in_project(&admin, "ours"), "own", 1).await;
    own.insert("image", ova(&eve).await);
    let trashed = vm(&eve, "own-entry").await.id;
    eve.vm_delete(trashed).await.unwrap();
    own.insert("entry", trashed.to_string());
    let mut foreign = populate(&lab, &owner, "secret", 2).await;
    let (site, replica) = (super::sites::pair(&lab).await, foreign["vm"].clone());
    let protect = body!({"rules": [{"vms": [replica]}]});
    admin.site_update(site, protect).await.unwrap();
    foreign.insert("replica", replica);
    let deleted = vm(&owner, "secret-entry").await.id;
    owner.vm_delete(deleted).await.unwrap();
    foreign.insert("entry", deleted.to_string());
    settle(&admin).await;
    let before = inventory(&owner).await;
    let absent = missing(&foreign);
    let forms = [
        (foreign.clone(), absent.clone()),
        (
            names(&foreign, "secret", project),
            names(&absent, "absent", "nowhere"),
        ),
    ];
    let ids = foreign.values().filter(|id| !id.starts_with("00000000-"));
    let mut secrets: Vec<String> = ids.cloned().collect();
    secrets.extend(["secret-".to_owned(), "theirs".to_owned()]);
    let assert_clean = |what: &str, text: &str| {
        let leak = secrets.iter().find(|secret| text.contains(*secret));
        assert_eq!(leak, None, "{what}: {text}");
    };

    let mut caller = Raw::with_token(&lab, lab.secret("eve").await);
    let bodies = good_bodies();
    for row in endpoints::all() {
        let is_skipped = row.reply == BodyKind::Events || row.name == "session_delete";
        if row.rule() == Rule::Public || row.modes == Modes::Install || is_skipped {
            continue;
        }
        let body = bodies.get(row.name).map(Value::to_string);
        let has_object = row.path_params().next().is_some();
        for (objects, absent) in &forms {
            for selects_project in [false, true] {
                let mut ask = async |objects: &Objects| {
                    let project = selects_project.then(|| objects["project"].as_str());
                    let place = (&*path(row, objects), project);
                    send(&mut caller, row, place, body.clone(), objects).await
                };
                let answer = ask(objects).await;
                assert_clean(row.name, &answer.1);
                if !is_open_to_members(row) {
                    assert_eq!(answer.0, 403, "{}: {answer:?}", row.name);
                } else if has_object || (selects_project && row.rule() != Rule::Authenticated) {
                    assert_eq!(answer.0, 404, "{}: {answer:?}", row.name);
                    assert_eq!(answer, ask(absent).await, "{}", row.name);
                }
            }
        }
    }

    for (field, name, noun, template) in body_references() {
        let row = endpoints::all().into_iter().find(|it| it.name == name);
        let (row, own_path) = (row.unwrap(), path(row.unwrap(), &own));
        for (objects, absent) in &forms {
            let mut ask = async |objects: &Objects| {
                let body = template.to_string().replace('$', &objects[noun]);
                send(&mut caller, row, (&own_path, None), Some(body), objects).await
            };
            let answer = ask(objects).await;
            let expected = if field == "RouterGateway.network" {
                403
            } else {
                404
            };
            assert_eq!(answer.0, expected, "{name} {field}: {answer:?}");
            assert_eq!(answer, ask(absent).await, "{name} {field}");
        }
    }

    // Some values are unique in the whole cluster. A conflict does not name their holder.
    let overlap = body!({
        "name": "overlap", "kind": {"isolated": {"subnet": "10.2.0.0/24"}}, "options": {"overlay": true},
    });
    let uuid = body!({
        "name": "twin", "memory": 64, "vcpus": 1, "boot": {"firmware": {}}, "uuid": foreign["vm"],
    });
    let address = body!({"address": "192.0.2.2", "router": "own-router"});
    for error in [
        eve.network_create(overlap).await.unwrap_err(),
        eve.vm_create(uuid).await.unwrap_err(),
        eve.floating_ip_create(address).await.unwrap_err(),
    ] {
        let text = error.to_string();
        assert!(
            text.contains("another project's") && !text.contains("secret"),
            "{text}"
        );
    }
    let purge = eve
        .trash_empty(body!({"entries": [trashed, deleted]}))
        .await;
    assert_eq!(super::code(purge), api::ErrorCode::NotFound);
    assert_eq!(inventory(&owner).await, before);

    let last = vm(&eve, "secret-vm").await.id;
    let (mut events, mut seen) = (eve.events(Some(start)), String::new());
    while !seen.contains(&last.to_string()) {
        let event = tokio::time::timeout(Duration::from_secs(5), events.next()).await;
        seen += &serde_json::to_string(&event.unwrap().unwrap()).unwrap();
    }
    assert_clean("events", &seen);
    assert!(seen.contains(&own["vm"]) && seen.contains(&own["task"]));
    assert!(!seen.contains("audit") && !seen.contains("host"), "{seen}");
}

#[tokio::test]
async fn a_member_finds_nothing_of_another_project() {
    walk("theirs").await;
}

#[tokio::test]
async fn a_member_finds_nothing_of_the_default_project() {
    walk("default").await;
}

#[tokio::test]
async fn applying_a_configuration_grants_neither_a_restart_nor_a_deletion() {
    let (lab, admin) = cluster().await;
    let role = body!({"name": "tuner", "actions": ["view", "vm_configure"]});
    admin.role_create(role).await.unwrap();
    let eve = member(&lab, &admin, "eve", "tuner", "project:ours").await;
    let id = vm(&in_project(&admin, "ours"), "web").await.id;
    let spec = body!({"settings": {"vcpus": 2}, "allow_restart": true});
    let applied = eve.vm_apply(id, spec).await.unwrap();
    let stored = eve.vm_get(id).await.unwrap();
    assert_eq!((applied.vm.revision, stored.vcpus), (stored.revision, 2));
    admin.vm_start(id).await.unwrap();
    for field in ["allow_restart", "delete_detached_volumes"] {
        let spec = body!({"settings": {"vcpus": 1}, (field): true});
        let refused = eve.vm_apply(id, spec).await;
        assert_eq!(super::code(refused), api::ErrorCode::Forbidden, "{field}");
    }
}

#[tokio::test]
async fn dropping_snapshots_needs_the_permission_to_delete_them() {
    let (lab, admin) = cluster().await;
    let role = body!({"name": "mover", "actions": ["view", "volume_manage", "vm_migrate"]});
    admin.role_create(role).await.unwrap();
    let eve = member(&lab, &admin, "eve", "mover", "project:ours").await;
    let ours = in_project(&admin, "ours");
    let spec = body!({"name": "data", "size": 1});
    let volume = ours.volume_create(spec).await.unwrap().object.id;
    let web = vm(&ours, "web").await.id;
    for drops in [false, true] {
        let spec = body!({"drop_snapshots": drops});
        let code = super::code(eve.volume_move(volume, spec).await);
        assert_eq!(code == api::ErrorCode::Forbidden, drops);
        let spec = body!({"drop_snapshots": drops});
        let code = super::code(eve.vm_migrate(web, spec).await);
        assert_eq!(code == api::ErrorCode::Forbidden, drops);
    }
}

#[tokio::test]
async fn a_forwarded_request_keeps_its_project_and_its_limits() {
    let (lab, admin) = cluster().await;
    let other = lab.beside("beta").await;
    member(&lab, &admin, "eve", "operator", "project:ours").await;
    let mut vms = Vec::new();
    for (project, host) in [
        ("ours", "lqx-test"),
        ("theirs", "lqx-test"),
        ("default", "beta"),
    ] {
        let spec = body!({
            "name": "web", "memory": 64, "vcpus": 1, "boot": {"firmware": {}}, "host": host,
        });
        vms.push(
            in_project(&admin, project)
                .vm_create(spec)
                .await
                .unwrap()
                .id,
        );
    }
    let eve = other.sign_in("eve").await;
    assert!(eve.vm_log("web").await.unwrap().contains("Kernel panic"));
    assert_eq!(
        super::code(eve.vm_log(vms[1]).await),
        api::ErrorCode::NotFound
    );
    let forwarding_admin = in_project(&other.sign_in("admin").await, "theirs");
    forwarding_admin.vm_log("web").await.unwrap();
    let audit = admin.audit_list(None).await.unwrap().items;
    let logs = audit.iter().filter(|it| it.action == "vm_log");
    let objects: Vec<_> = logs.map(|it| it.object.as_str()).collect();
    assert_eq!(objects, ["theirs/web", "ours/web"]);
}

#[tokio::test]
async fn an_idempotency_key_replays_nothing_across_projects_or_after_revocation() {
    let (lab, admin) = cluster().await;
    let ann = member(&lab, &admin, "ann", "operator", "project:ours").await;
    let grant = super::grant(&admin, "operator", "user:ann", "project:theirs").await;
    let create = async |project| {
        let spec = body!({"name": "data", "size": 1});
        let (client, row) = (in_project(&ann, project), &endpoints::volume_create);
        client.call_with_key(row, &[], &[], spec, Some("key")).await
    };
    let first = create("theirs").await.unwrap().object.id;
    assert_eq!(create("theirs").await.unwrap().object.id, first);
    let elsewhere = super::code(create("ours").await);
    assert_eq!(elsewhere, api::ErrorCode::IdempotencyMismatch);
    admin.grant_delete(grant.unwrap().id).await.unwrap();
    assert_eq!(
        super::code(create("theirs").await),
        api::ErrorCode::NotFound
    );
}
