//! Deletions go to the trash, where only those who may see them find them.

use std::time::Duration;

use api::ErrorCode::{Forbidden, IdempotencyMismatch, Invalid, NotFound};
use api::client::ClientError;
use api::endpoints::{self, BodyKind, Method, Modes};
use api::users::Role;
use serde_json::json;

use super::super::lab::{Lab, Wish};
use super::super::raw::Raw;
use super::{body, cluster, code, grant, in_project, member, populate, vm};

const WITHIN: Duration = Duration::from_secs(30);
const PURGE: &[(&str, u64)] = &[("purge", 1)];
/// In the order in which they can be deleted.
const KINDS: [&str; 5] = ["vm", "volume", "image", "template", "backup"];
/// The history keeps deleted objects. Logs and processes are not views of the state.
const HISTORY: [&str; 6] = [
    "audit_list",
    "task_list",
    "timeline_list",
    "host_timeline_list",
    "system_logs",
    "trash_list",
];

fn hint<T>(result: Result<T, ClientError>) -> String {
    match result.map(drop).unwrap_err() {
        ClientError::Refused { error, .. } if error.code == NotFound => error.hint,
        other => panic!("{other}"),
    }
}

/// The endpoints without parameters whose reply contains one of `words`.
async fn showing(raw: &mut Raw<'_>, words: &[String]) -> Vec<&'static str> {
    let mut found = Vec::new();
    for row in endpoints::all() {
        let is_plain = row.method == Method::Get && row.path_params().next().is_none();
        let is_view = row.reply == BodyKind::Json || row.name == "metrics_get";
        if !is_plain || !is_view || row.modes == Modes::Install || HISTORY.contains(&row.name) {
            continue;
        }
        let answer = raw.send("GET", &row.full_path(), None).await;
        let text = String::from_utf8_lossy(&answer.body);
        if words.iter().any(|word| text.contains(word)) {
            found.push(row.name);
        }
    }
    found
}

#[tokio::test]
async fn an_operator_deletes_and_restores_each_kind_but_destroys_nothing() {
    let (lab, admin) = cluster().await;
    let ids = populate(&lab, &admin, "old", 1).await;
    for task in admin.task_list(None).await.unwrap().items {
        if KINDS.iter().any(|it| ids[it] == task.object.to_string()) {
            admin.task_wait(task.id, WITHIN).await.unwrap();
        }
    }
    let ann = lab.user(&admin, "ann", Role::Operator).await;
    let mut operator = Raw::with_token(&lab, lab.secret("ann").await);
    let mut auditor = Raw::with_token(&lab, lab.secret("admin").await);
    let path = |kind: &str| format!("/api/v1/{kind}s/{}", ids[kind]);
    let words = KINDS.map(|kind| [ids[kind].clone(), format!("old-{kind}")]);
    let before = showing(&mut auditor, words.as_flattened()).await;
    for list in ["vm_list", "vm_backup_list", "grant_list", "schedule_list"] {
        assert!(before.contains(&list), "{before:?}");
    }

    for kind in KINDS {
        let (plain, purge) = (path(kind), format!("{}?purge=1", path(kind)));
        let refused = operator.send("DELETE", &purge, None).await;
        refused.is_refusal(Forbidden, kind);
        let deleted = operator.send("DELETE", &plain, None).await;
        assert!(deleted.status.is_success(), "{deleted:?}");
        assert!(kind == "template" || deleted.json()["restorable_until"].is_u64());
        // Not even an administrator reaches the record by its ID.
        for (method, path) in [("GET", &plain), ("DELETE", &plain), ("DELETE", &purge)] {
            let gone = auditor.send(method, path, None).await;
            gone.is_refusal(NotFound, kind);
            let restore = format!("lqx trash restore {}", ids[kind]);
            assert!(gone.json()["hint"].as_str().unwrap().contains(&restore));
        }
    }
    assert_eq!(showing(&mut auditor, words.as_flattened()).await, [""; 0]);
    assert_eq!(admin.system_get().await.unwrap().vms.all, 1);
    let entries = ann.trash_list().await.unwrap().items;
    assert_eq!(entries.len(), KINDS.len());
    let all = body!({"entries": KINDS.map(|kind| &ids[kind])});
    assert_eq!(code(ann.trash_empty(all).await), Forbidden);
    let shorter = body!({"retention_hours": 0});
    assert_eq!(code(ann.trash_settings_update(shorter).await), Forbidden);

    for kind in KINDS.into_iter().rev() {
        let restored = ann.trash_restore(&ids[kind], body!({})).await.unwrap();
        assert_eq!(restored.id.to_string(), ids[kind]);
        assert_eq!(operator.send("GET", &path(kind), None).await.status, 200);
    }
    assert_eq!(ann.trash_list().await.unwrap().items, []);
    let after = showing(&mut auditor, words.as_flattened()).await;
    assert!(before.iter().all(|it| after.contains(it)), "{after:?}");
}

#[tokio::test]
async fn a_grant_on_a_vm_restores_only_that_vm_and_destroy_counts_per_project() {
    let (lab, admin) = cluster().await;
    let (ours, theirs) = (in_project(&admin, "ours"), in_project(&admin, "theirs"));
    let (web, db) = (vm(&ours, "web").await.id, vm(&ours, "db").await.id);
    let foreign = vm(&theirs, "web").await.id;
    let ann = member(&lab, &ours, "ann", "everything", "vm:web").await;
    let bob = member(&lab, &admin, "bob", "admin", "project:ours").await;
    let viewer = grant(&admin, "viewer", "user:bob", "project:theirs").await;
    viewer.unwrap();
    let purge = ann.call(&endpoints::vm_delete, &[&web], PURGE, &()).await;
    assert_eq!(code(purge), Forbidden);
    for id in [web, db, foreign] {
        admin.vm_delete(id).await.unwrap();
    }

    let listed = ann.trash_list().await.unwrap().items;
    assert_eq!(Vec::from_iter(listed.iter().map(|it| it.id)), [web.0]);
    assert!(hint(ann.vm_get("web").await).contains("lqx trash restore"));
    assert!(!hint(ann.vm_get(db).await).contains("trash"));
    assert_eq!(code(ann.trash_restore(db, body!({})).await), NotFound);
    assert_eq!(code(bob.trash_restore(foreign, body!({})).await), Forbidden);
    assert_eq!(code(bob.trash_restore("web", body!({})).await), Invalid);
    ann.trash_restore("web", body!({})).await.unwrap();
    assert_eq!(ann.vm_get("web").await.unwrap().id, web);

    let both = bob.trash_empty(body!({"entries": [db, foreign]})).await;
    assert_eq!(code(both), Forbidden);
    let emptied = bob.trash_empty(body!({"entries": [db]})).await.unwrap();
    bob.task_wait(emptied.task, WITHIN).await.unwrap();
    assert_eq!(ours.trash_list().await.unwrap().items, []);
    assert_eq!(theirs.trash_list().await.unwrap().items.len(), 1);
}

#[tokio::test]
async fn deleting_restoring_and_emptying_can_be_previewed_and_retried() {
    let (_lab, admin) = cluster().await;
    let web = vm(&admin, "web").await.id;
    let preview = async |request: serde_json::Value| {
        let cost = admin.dry_run(body!({"requests": [request]})).await.unwrap();
        assert!(cost.refusals.is_empty(), "{cost:?}");
        Vec::from_iter(cost.effects.into_iter().map(|it| it.message))
    };
    let delete =
        |purge| json!({"operation": "vm_delete", "parameters": {"vm": "web", "purge": purge}});
    let (trashed, purged) = (
        "would be moved to the trash",
        "would be deleted permanently",
    );
    assert_eq!(preview(delete("0")).await, [format!("VM `web` {trashed}")]);
    assert_eq!(preview(delete("1")).await, [format!("VM `web` {purged}")]);

    let delete = async |query| {
        (admin.call_with_key(&endpoints::vm_delete, &[&web], query, &(), Some("delete"))).await
    };
    let first = delete(&[]).await.unwrap();
    let again = delete(&[]).await.unwrap();
    assert!(again.task == first.task && again.restorable_until.is_some());
    let other = vm(&admin, "other").await.id;
    let by_key = async |query| {
        (admin.call_with_key(&endpoints::vm_delete, &[&other], query, &(), Some("other"))).await
    };
    by_key(&[]).await.unwrap();
    admin.trash_restore(other, body!({})).await.unwrap();
    assert_eq!(code(by_key(PURGE).await), IdempotencyMismatch);

    for _ in 0..2 {
        let (row, key) = (&endpoints::trash_restore, Some("restore"));
        let restored = admin
            .call_with_key(row, &[&"web"], &[], body!({}), key)
            .await;
        assert_eq!(restored.unwrap().id, web.0);
    }
    admin.vm_delete(web).await.unwrap();
    let entries = json!({"entries": [web]});
    let empty = json!({"operation": "trash_empty", "body": entries.to_string()});
    assert_eq!(preview(empty).await, [format!("VM `web` {purged}")]);
    let empty = async || {
        let (row, key) = (&endpoints::trash_empty, Some("empty"));
        let emptied = admin
            .call_with_key(row, &[], &[], body!(entries), key)
            .await;
        emptied.unwrap().task
    };
    assert_eq!(empty().await, empty().await);
}

#[tokio::test]
async fn a_vm_in_the_trash_keeps_its_schedule_and_does_not_hold_a_role() {
    let (lab, admin) = cluster().await;
    let (web, db) = (vm(&admin, "web").await.id, vm(&admin, "db").await.id);
    member(&lab, &admin, "ann", "everything", "vm:web").await;
    let spec = |vms: &[&str]| {
        let timing = json!({"interval": {"minutes": 600}});
        json!({"name": "up", "action": "start", "selection": {"vms": vms}, "timing": timing})
    };
    let both = body!(spec(&["web", "db"]));
    admin.schedule_create(both).await.unwrap();
    admin.vm_delete(web).await.unwrap();

    let saved = admin.schedule_update("up", body!(spec(&["db"]))).await;
    assert_eq!(saved.unwrap().selected_vms, [db]);
    admin.role_delete("everything").await.unwrap();
    admin.trash_restore(web, body!({})).await.unwrap();
    let selected = admin.schedule_get("up").await.unwrap().selected_vms;
    assert!(selected.contains(&web) && selected.contains(&db));
    assert_eq!(admin.grant_list().await.unwrap().items, []);
}

#[tokio::test]
async fn below_the_level_of_the_trash_an_operators_deletion_is_final() {
    let wish = Wish {
        level: 7,
        ..Wish::default()
    };
    let lab = Lab::wish(wish).await;
    let admin = lab.admin().await;
    let raise = hostd_state::Command::LevelRaise { level: 7 };
    let meta = hostd_state::Meta::host(api::units::Millis::now());
    let cluster = lab.context.cluster().unwrap();
    cluster.propose(meta, raise).await.unwrap();
    let ann = lab.user(&admin, "ann", Role::Operator).await;
    assert!(!ann.trash_settings_get().await.unwrap().available);
    let web = vm(&ann, "web").await.id;
    let removal = ann.vm_delete(web).await.unwrap();
    assert_eq!(removal.restorable_until, None);
    ann.task_wait(removal.task, WITHIN).await.unwrap();
    assert!(cluster.read(|state| state.vm(web).is_none()));
}
