//! Sites, replicas and recovery plans. The test supplies what the other site would report.

use api::ErrorCode;
use api::ids::{SiteId, TaskId, VmId};
use api::units::Millis;
use hostd_state::{Command, Meta};
use serde_json::{Value, json};

use super::super::lab::Lab;
use super::{body, cluster, code, finish, in_project, member, parse, vm};

async fn propose(lab: &Lab, change: Value) {
    let (meta, change) = (Meta::host(Millis::now()), parse(change));
    let cluster = lab.context.cluster().unwrap();
    let proposal = cluster.propose(meta, Command::Site { change });
    proposal.await.unwrap();
}

/// Adds the paired site `dr`, which the lab's host never contacts: it refuses loopback addresses.
pub(super) async fn pair(lab: &Lab) -> SiteId {
    let (site, task) = (SiteId::mint(), TaskId::mint());
    let create = json!({"create": {
        "site": site, "task": task, "host": lab.context.host().unwrap(), "spec": {"name": "dr"},
        "token_hash": "hush", "local_token": "hush", "passphrase": "hush",
    }});
    propose(lab, create).await;
    let scanned = json!({"scanned": {"repository": "inbound", "missing": [], "ignored": 0}});
    finish(lab, task, parse(scanned)).await;
    let pair = json!({"pair": {"site": site, "token_hash": "hush", "peer": {
        "addresses": ["127.0.0.1:443"], "fingerprint": "0f".repeat(32), "token": "hush",
        "repository": "outbound", "passphrase": "hush",
    }}});
    propose(lab, pair).await;
    site
}

async fn report(lab: &Lab, site: SiteId, key: VmId, role: &str) {
    let vm = json!({
        "key": key, "name": "web", "project": "default", "pools": [], "role": role, "epoch": 0,
        "rpo_minutes": 15, "keep_points": 1, "is_up": false, "is_sending": false,
    });
    let status = json!({"status": {
        "site": site, "asked_revision": lab.context.cluster().unwrap().revision(),
        "status": {"is_pruning": false, "vms": [vm]},
    }});
    propose(lab, status).await;
}

#[tokio::test]
async fn vms_of_any_project_are_protected_without_showing_backups_or_secrets() {
    let (lab, admin) = cluster().await;
    let site = pair(&lab).await;
    let ann = member(&lab, &admin, "ann", "admin", "project:ours").await;
    let web = vm(&ann, "web").await.id;
    let protect = body!({"rules": [{"vms": ["web"]}, {"projects": ["theirs"]}]});
    let protected = admin.site_update("dr", protect).await.unwrap();
    assert_eq!(json!(protected.rules[0].vms), json!([web]));
    assert!(!json!(protected).to_string().contains("hush"));
    vm(&in_project(&admin, "theirs"), "web").await;
    let ambiguous = admin.site_update("dr", protect).await;
    assert_eq!(code(ambiguous), ErrorCode::Invalid);
    let stale = body!({"lock_hours": 1, "revision": protected.revision - 1});
    let stale = admin.site_update("dr", stale).await;
    assert_eq!(code(stale), ErrorCode::RevisionConflict);

    report(&lab, site, web, "standby").await;
    assert_eq!(admin.replica_list().await.unwrap().items.len(), 2);
    let own = ann.replica_list().await.unwrap().items;
    assert_eq!((own.len(), own[0].vm), (1, web));
    assert!(own[0].task.is_some());
    ann.recovery_point_list("web").await.unwrap();
    assert!(admin.vm_backup_list().await.unwrap().items.is_empty());
    assert!(admin.backup_target_list().await.unwrap().items.is_empty());
    let access = ann.session_access().await.unwrap();
    assert!(access.backup_targets.is_empty());

    admin.site_delete("dr").await.unwrap();
    assert_eq!(ann.vm_get("web").await.unwrap().replica_role, None);
}

#[tokio::test]
async fn the_task_of_a_run_belongs_to_the_cluster() {
    let (lab, admin) = cluster().await;
    let site = pair(&lab).await;
    report(&lab, site, VmId::mint(), "source").await;
    let request = body!({"vms": ["web"], "planned": true});
    let run = admin.recovery_plan_failover("dr", request).await.unwrap();
    let audit = admin.audit_list(None).await.unwrap().items;
    assert_eq!(audit[0].object, "dr: web (planned)");
    let task = admin.task_get(run.task, None).await.unwrap();
    assert_eq!(task.kind, api::tasks::TaskKind::RecoveryRun);
    assert_ne!(task.title, Some(task.kind.title()));
    assert_eq!(code(admin.site_delete("dr").await), ErrorCode::InUse);

    let ann = member(&lab, &admin, "ann", "everything", "project:default").await;
    assert_eq!(code(ann.task_get(task.id, None).await), ErrorCode::NotFound);
    let role = body!({"name": "backups", "actions": ["view", "cluster_view", "backup_manage"]});
    admin.role_create(role).await.unwrap();
    let bob = member(&lab, &admin, "bob", "backups", "cluster").await;
    assert_eq!(code(bob.task_cancel(task.id).await), ErrorCode::Forbidden);
    admin.task_cancel(task.id).await.unwrap();
}
