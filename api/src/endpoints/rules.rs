//! Maps each endpoint to the action that it requires and the resource that it requires it on.
//!
//! An endpoint that is not listed here requires the cluster-wide action of its row's role, so a new
//! endpoint is closed to project members until it is classified.

use super::{Access, Info};
use crate::access::Action;
use crate::projects::ObjectKind;
use crate::users::Role;

/// The authorization rule of an endpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Rule {
    /// No credentials are required.
    Public,
    /// Any signed-in caller. The handler serves only the caller's own account and access.
    Authenticated,
    /// The caller must hold the action on the target.
    Requires(Action, Target),
}

/// The resource on which an endpoint's action is checked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Target {
    /// The cluster.
    Cluster,
    /// The object in the first path parameter.
    Object(ObjectKind),
    /// The router of the floating IP in the first path parameter.
    FloatingIp,
    /// The request's project, in which the endpoint creates objects.
    Project,
    /// The request's project. The object in the first path parameter is only read.
    ProjectFrom(ObjectKind),
    /// The action in any scope admits the caller, and the handler checks each object.
    Filtered,
}

/// The paths of objects that belong to projects.
const OBJECT_PATHS: &[(&str, Target)] = &[
    ("/vms/{", Target::Object(ObjectKind::Vm)),
    ("/volumes/{", Target::Object(ObjectKind::Volume)),
    ("/images/{", Target::Object(ObjectKind::Image)),
    ("/templates/{", Target::Object(ObjectKind::Template)),
    ("/networks/{", Target::Object(ObjectKind::Network)),
    (
        "/security-groups/{",
        Target::Object(ObjectKind::SecurityGroup),
    ),
    ("/routers/{", Target::Object(ObjectKind::Router)),
    ("/backups/{", Target::Object(ObjectKind::Backup)),
    ("/floating-ips/{", Target::FloatingIp),
];

const AUTHENTICATED: &str = "
    session_actions session_access session_delete user_current password_change
    totp_enroll totp_confirm totp_disable
    token_list token_create token_update token_rotate token_delete action_list role_list role_get
    project_list project_get grant_list grant_create grant_delete task_get";

const ACTIONS: &[(Action, &str)] = &[
    (
        Action::View,
        "vm_list vm_get vm_actions vm_agent vm_history volume_list volume_get volume_actions
        image_list image_get image_actions template_list template_get network_list network_get
        network_actions security_group_list security_group_get router_list router_get
        floating_ip_list floating_ip_get task_list events vm_backup_list vm_backup_get",
    ),
    (
        Action::VmPower,
        "vm_start vm_stop vm_suspend vm_kill vm_reboot vm_nmi",
    ),
    (
        Action::VmConsole,
        "vm_serial vm_display vm_port vm_screenshot vm_log",
    ),
    (
        Action::VmConfigure,
        "vm_update vm_medium_set vm_cloud_init_set vm_cloud_init_delete vm_disk_add vm_disk_update
        vm_disk_remove vm_nic_add vm_nic_update vm_nic_remove vm_nic_network_set
        vm_nic_security_set vm_memory_target_set vm_memory_set vm_vcpus_set vm_time_sync
        vm_crash_dump_delete",
    ),
    (
        Action::VmSnapshot,
        "vm_snapshot_take vm_snapshot_revert vm_snapshot_delete vm_freeze vm_thaw",
    ),
    (
        Action::VmMigrate,
        "vm_move vm_migrate vm_migrate_cancel vm_renew",
    ),
    (
        Action::Export,
        "vm_export volume_export export_get export_download export_delete image_download vm_dump
        vm_crash_dump backup_export_list backup_export_create backup_export_delete",
    ),
    (Action::VmDelete, "vm_delete"),
    (
        Action::VmCreate,
        "vm_create vm_clone vm_import vm_import_preview template_deploy",
    ),
    (
        Action::VolumeManage,
        "volume_create volume_update volume_move volume_move_cancel volume_delete",
    ),
    (
        Action::ImageManage,
        "image_create image_upload image_upload_get image_delete template_create template_update
        template_delete",
    ),
    (
        Action::BackupManage,
        "vm_backup_create vm_backup_update vm_backup_verify vm_backup_delete task_cancel",
    ),
    (Action::BackupRestore, "vm_backup_restore"),
    (Action::FloatingIpAssign, "floating_ip_update"),
    (
        Action::NetworkManage,
        "network_create network_delete security_group_create security_group_update
        security_group_delete router_create router_update router_delete floating_ip_create
        floating_ip_delete",
    ),
];

/// The targets that do not follow from the path.
const TARGETS: &[(Target, &str)] = &[
    (
        Target::Filtered,
        "vm_list volume_list image_list template_list network_list security_group_list router_list
        floating_ip_list task_list events export_get export_download export_delete vm_backup_list
        vm_backup_create task_cancel",
    ),
    (
        Target::Project,
        "vm_create volume_create image_create image_pull template_create network_create
        security_group_create router_create floating_ip_create pool_lun_import",
    ),
    (
        Target::ProjectFrom(ObjectKind::Image),
        "vm_import vm_import_preview",
    ),
    (Target::ProjectFrom(ObjectKind::Template), "template_deploy"),
];

fn contains(names: &str, name: &str) -> bool {
    names.split_ascii_whitespace().any(|it| it == name)
}

fn listed<T: Copy>(table: &[(T, &str)], name: &str) -> Option<T> {
    let row = table.iter().find(|(_, names)| contains(names, name));
    row.map(|(value, _)| *value)
}

impl Info {
    /// The endpoint's authorization rule.
    pub fn rule(&self) -> Rule {
        let Access::Role(role) = self.access else {
            return Rule::Public;
        };
        if contains(AUTHENTICATED, self.name) {
            return Rule::Authenticated;
        }
        let action = self.permission().map(Action::from);
        let action = action.or_else(|| listed(ACTIONS, self.name));
        let action = action.unwrap_or(match role {
            Role::None | Role::Viewer => Action::ClusterView,
            Role::Operator => Action::ClusterOperate,
            Role::Admin => Action::ClusterAdmin,
        });
        let mut paths = OBJECT_PATHS.iter();
        let by_path = paths.find(|(prefix, _)| self.path.starts_with(prefix));
        let target = listed(TARGETS, self.name).or(by_path.map(|(_, target)| *target));
        Rule::Requires(action, target.unwrap_or(Target::Cluster))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::endpoints::{all, vm_start};

    #[test]
    fn every_listed_name_is_an_endpoint() {
        let lists = ACTIONS.iter().map(|(_, names)| *names);
        let lists = lists.chain(TARGETS.iter().map(|(_, names)| *names));
        for name in lists.chain([AUTHENTICATED]).flat_map(str::split_whitespace) {
            assert!(all().iter().any(|it| it.name == name), "{name}");
        }
    }

    #[test]
    fn an_unclassified_endpoint_requires_a_cluster_wide_action() {
        let new = Info {
            name: "vm_new_operation",
            ..vm_start.info
        };
        let expected = Rule::Requires(Action::ClusterOperate, Target::Object(ObjectKind::Vm));
        assert_eq!(new.rule(), expected);
    }
}
