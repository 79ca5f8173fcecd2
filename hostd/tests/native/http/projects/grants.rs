//! Grants to users, groups and tokens, and the limits on passing access on.

use api::ErrorCode::{Forbidden, InUse, NotFound};
use api::access::Action;
use api::users::Role;

use super::{body, cluster, code, grant, in_project, member, vm};

#[tokio::test]
async fn a_grant_on_a_vm_reaches_nothing_else_in_its_project() {
    let (lab, admin) = cluster().await;
    let owner = in_project(&admin, "ours");
    let (web, db) = (vm(&owner, "web").await, vm(&owner, "db").await);
    for name in ["root", "payroll"] {
        let spec = body!({"name": name, "size": 1});
        owner.volume_create(spec).await.unwrap();
    }
    let disks = body!({"disks": [{"volume": "root"}]});
    owner.vm_update("web", disks).await.unwrap();
    let ann = member(&lab, &owner, "ann", "everything", "vm:web").await;

    ann.vm_update("web", disks).await.unwrap();
    assert_eq!(ann.vm_list().await.unwrap().items.len(), 1);
    assert_eq!(ann.volume_list().await.unwrap().items, []);
    assert_eq!(ann.project_list().await.unwrap().items, []);
    assert_eq!(code(ann.vm_get(db.id).await), NotFound);
    let payroll = body!({"volume": "payroll"});
    assert_eq!(code(ann.vm_disk_add("web", payroll).await), NotFound);
    let clone = body!({"name": "copy"});
    assert_eq!(code(ann.vm_clone("web", clone).await), Forbidden);
    let access = ann.session_access().await.unwrap();
    assert!(access.cluster.is_empty() && access.projects.is_empty());
    assert_eq!(access.vms[0].id, web.id);
    assert!(access.vms[0].actions.contains(&Action::GuestExec));

    let task = ann.vm_delete("web").await.unwrap().task;
    let task = ann
        .task_get(task, Some(std::time::Duration::from_secs(10)))
        .await
        .unwrap();
    assert_eq!(task.phase, api::tasks::TaskPhase::Succeeded);
    assert_eq!(admin.grant_list().await.unwrap().items, []);
}

#[tokio::test]
async fn a_custom_role_allows_only_its_actions_to_the_members_of_a_group() {
    let (lab, admin) = cluster().await;
    vm(&in_project(&admin, "ours"), "web").await;
    let ann = lab.user(&admin, "ann", Role::None).await;
    assert_eq!(code(ann.vm_list().await), Forbidden);
    let role = body!({"name": "helpdesk", "actions": ["vm_console"]});
    admin.role_create(role).await.unwrap();
    let group = body!({"name": "desk", "members": ["ann"]});
    admin.group_create(group).await.unwrap();
    grant(&admin, "helpdesk", "group:desk", "project:ours")
        .await
        .unwrap();

    ann.vm_log("web").await.unwrap();
    assert_eq!(code(ann.vm_start("web").await), Forbidden);
    let exec = body!({"program": "true"});
    assert_eq!(code(ann.vm_exec("web", exec).await), Forbidden);
    let role = body!({"name": "helpdesk", "actions": ["guest_exec"]});
    admin.role_update("helpdesk", role).await.unwrap();
    ann.vm_exec("web", exec).await.unwrap();
    assert_eq!(code(ann.vm_log("web").await), Forbidden);
    assert_eq!(code(admin.role_delete("helpdesk").await), InUse);

    grant(&admin, "admin", "group:desk", "cluster")
        .await
        .unwrap();
    assert_eq!(ann.user_current().await.unwrap().role, Role::Admin);
    // A group can change, so an administrator by grant cannot replace the last one by role.
    assert_eq!(code(ann.user_delete("admin").await), InUse);
    ann.group_delete("desk").await.unwrap();
    assert_eq!(code(ann.vm_list().await), Forbidden);
}

#[tokio::test]
async fn nobody_grants_or_revokes_more_than_they_hold() {
    let (lab, admin) = cluster().await;
    let ann = member(&lab, &admin, "ann", "admin", "project:ours").await;
    let bob = member(&lab, &admin, "bob", "viewer", "project:theirs").await;
    grant(&ann, "operator", "user:bob", "project:ours")
        .await
        .unwrap();
    for (by, role, holder, scope, expected) in [
        (&ann, "everything", "user:ann", "project:ours", Forbidden),
        (&ann, "viewer", "user:ann", "cluster", Forbidden),
        (&ann, "viewer", "user:ann", "project:theirs", NotFound),
        (&bob, "viewer", "user:ann", "project:ours", Forbidden),
        (&bob, "viewer", "user:nobody", "project:ours", Forbidden),
    ] {
        let refused = code(grant(by, role, holder, scope).await);
        assert_eq!(refused, expected, "{role} to {holder} on {scope}");
    }
    assert_eq!(ann.grant_list().await.unwrap().items.len(), 2);
    assert_eq!(bob.grant_list().await.unwrap().items, []);
    let quota = body!({"name": "ours"});
    assert_eq!(code(ann.project_update("ours", quota).await), Forbidden);

    let wider = grant(&admin, "everything", "user:bob", "project:ours").await;
    assert_eq!(code(ann.grant_delete(wider.unwrap().id).await), Forbidden);
    let narrower = grant(&admin, "viewer", "user:bob", "project:ours").await;
    ann.grant_delete(narrower.unwrap().id).await.unwrap();
}

#[tokio::test]
async fn a_token_holds_only_its_own_grants_and_never_more_than_its_owner() {
    let (lab, admin) = cluster().await;
    vm(&in_project(&admin, "ours"), "web").await;
    let ann = lab.user(&admin, "ann", Role::None).await;
    let held = grant(&admin, "operator", "user:ann", "project:ours").await;
    let viewer = body!({"name": "ci", "role": "viewer", "days": 1});
    assert_eq!(code(ann.token_create(viewer).await), Forbidden);
    let request = body!({"name": "ci", "role": "none", "days": 1});
    let token = ann.token_create(request).await.unwrap();
    let holder = format!("token:{}", token.id);
    let ci = lab.stranger().with_token(token.secret);
    assert_eq!(code(ci.vm_list().await), Forbidden);

    let more = grant(&ann, "admin", &holder, "project:ours").await;
    assert_eq!(code(more), Forbidden);
    grant(&ann, "viewer", &holder, "project:ours")
        .await
        .unwrap();
    ci.vm_get("web").await.unwrap();
    assert_eq!(code(ci.vm_log("web").await), Forbidden);
    let raised = grant(&ci, "operator", &holder, "project:ours").await;
    assert_eq!(code(raised), Forbidden);
    let bob = member(&lab, &admin, "bob", "admin", "project:ours").await;
    let foreign = grant(&bob, "viewer", &holder, "project:ours").await;
    assert_eq!(code(foreign), NotFound);

    grant(&admin, "admin", &holder, "cluster").await.unwrap();
    ci.vm_log("web").await.unwrap();
    assert_eq!(code(ci.host_list().await), Forbidden);
    admin.grant_delete(held.unwrap().id).await.unwrap();
    assert_eq!(code(ci.vm_get("web").await), Forbidden);
}
