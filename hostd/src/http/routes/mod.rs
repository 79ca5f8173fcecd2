//! The nouns of `api`, a handler of a few lines per endpoint.

mod accounts;
mod actions;
mod backup_exports;
mod backups;
mod balancing;
mod boot;
mod certificates;
mod cluster;
mod console;
mod exports;
mod grants;
mod guest_tools;
mod host_network;
mod host_options;
mod hosts;
mod identity_providers;
mod images;
mod imports;
mod install;
mod joining;
mod migration;
mod monitoring;
mod network_services;
mod networks;
mod pools;
mod projects;
mod recovery;
mod resource_pools;
mod roles;
mod sdn;
mod setup;
mod single_sign_on;
mod system;
mod tasks;
mod templates;
mod tokens;
mod totp;
mod users;
mod vms;
mod volumes;

use std::collections::BTreeMap;
use std::sync::Arc;

use api::endpoints::{self, Info, Method};
use api::ids::RequestId;
use api::{ApiError, ErrorCode};
use axum::Router;
use axum::body::Body;
use axum::http::Request;
use axum::response::Response;
use axum::routing::{MethodFilter, on};
use tokio_util::sync::CancellationToken;

use super::call::{Call, Reply};
use super::context::Context;
use super::dispatch::{Handler, Target, refuse};
use super::error::internal;
use super::released_clients::answer;
use super::{agent, assets, crash, events, screenshot, stream};

fn handler<F, T>(handler: F) -> Handler
where
    F: Fn(Call) -> T + Send + Sync + 'static,
    T: Future<Output = Result<Reply, ApiError>> + Send + 'static,
{
    Arc::new(move |call| Box::pin(handler(call)))
}

macro_rules! handlers {
    ($($module:ident: $($name:ident)+;)+) => {
        /// The handler of each endpoint, by its name.
        fn handlers() -> BTreeMap<&'static str, Handler> {
            BTreeMap::from([$($((endpoints::$name.info.name, handler($module::$name)),)+)+])
        }
    };
}

handlers! {
    system: health_get openapi_get metrics_get system_get system_power system_network_get system_network_set system_logs;
    setup: setup_get setup_create session_create session_cookie_create session_delete;
    actions: session_actions vm_actions host_actions volume_actions image_actions pool_actions network_actions user_actions;
    monitoring: host_history vm_history host_logs capacity_list alert_list webhook_get webhook_set webhook_delete webhook_test syslog_get syslog_set syslog_delete;
    certificates: certificate_get certificate_ca_get certificate_names_set certificate_site_set certificate_site_delete;
    accounts: user_get user_current user_update password_change user_password_reset;
    console: console_unlock;
    totp: totp_enroll totp_confirm totp_disable user_totp_reset;
    identity_providers: sign_in_provider_list identity_provider_list identity_provider_create identity_provider_get identity_provider_update identity_provider_test identity_provider_delete;
    single_sign_on: oidc_start oidc_finish oidc_device_start oidc_device_poll;
    tokens: token_list token_create token_update token_rotate token_delete;
    users: user_list user_create user_delete audit_list;
    projects: project_list project_get project_create project_update project_delete project_move image_sharing_set network_sharing_set template_sharing_set;
    roles: session_access action_list role_list role_get role_create role_update role_delete group_list group_get group_create group_update group_delete;
    grants: grant_list grant_create grant_delete;
    hosts: host_list host_get host_maintenance_set host_rename host_zone_set host_update host_power host_loss_get;
    balancing: balancing_get balancing_set;
    resource_pools: resource_pool_list resource_pool_get resource_pool_create resource_pool_update resource_pool_delete vm_resource_pool_set;
    host_options: host_options_get host_options_set host_clock_get;
    boot: host_boot_get host_rollback host_recovery_key host_tpm_suspend;
    cluster: reserve_get reserve_set placement_get placement_set address_get address_set authority_renew;
    joining: system_join_get system_join system_join_cancel host_join host_approve host_remove join_token_list join_token_create join_token_delete;
    recovery: backup_create system_recover system_restore;
    images: image_list image_get image_create image_pull image_upload image_upload_get image_download image_delete;
    imports: vm_import vm_import_preview;
    volumes: volume_list volume_get volume_create volume_update volume_move volume_move_cancel volume_delete;
    network_services: network_reservation_list network_reservation_create network_reservation_delete network_forward_list network_forward_create network_forward_delete network_vpn_get network_vpn_set network_vpn_delete network_vpn_client_create network_vpn_client_delete;
    exports: vm_export volume_export export_get export_download export_delete;
    backup_exports: backup_export_list backup_export_create backup_export_delete;
    host_network: host_network_get host_network_set host_network_confirm;
    pools: pool_list pool_get pool_create pool_update pool_delete pool_lun_import host_disk_list;
    networks: network_list network_get network_create network_delete;
    vms: vm_renew vm_memory_target_set vm_memory_set vm_vcpus_set vm_list vm_get vm_create vm_update vm_medium_set vm_clone vm_move vm_delete vm_start vm_stop vm_suspend vm_kill vm_reboot vm_disk_add vm_disk_update vm_disk_remove vm_nic_add vm_nic_update vm_nic_network_set vm_nic_remove vm_pci_add vm_pci_remove vm_snapshot_take vm_snapshot_revert vm_snapshot_delete;
    stream: vm_serial vm_display vm_port;
    sdn: security_group_list security_group_get security_group_create security_group_update security_group_delete vm_nic_security_set overlay_get router_list router_get router_create router_update router_delete floating_ip_list floating_ip_get floating_ip_create floating_ip_update floating_ip_delete;
    screenshot: vm_screenshot;
    migration: vm_migrate vm_migrate_cancel vm_migration_plan host_evacuation_plan;
    agent: vm_agent vm_exec vm_exec_status vm_file_read vm_file_write vm_password_set vm_ssh_keys_get vm_ssh_keys_update vm_time_sync vm_freeze vm_thaw;
    guest_tools: guest_tools_create;
    crash: vm_log vm_nmi vm_dump vm_crash_dump vm_crash_dump_delete vm_report;
    templates: template_list template_get template_create template_update template_deploy template_delete vm_cloud_init_set vm_cloud_init_delete;
    backups: backup_target_list backup_target_get backup_target_create backup_target_update backup_target_rescan backup_target_prune backup_target_delete;
    backups: vm_backup_list vm_backup_get vm_backup_create vm_backup_update vm_backup_verify vm_backup_restore vm_backup_delete task_cancel;
    backups: backup_schedule_list backup_schedule_get backup_schedule_create backup_schedule_update backup_schedule_run backup_schedule_delete;
    tasks: task_list task_get;
    events: events;
    install: install_get install_start;
}

/// The router: each row of the table with its handler, and a refusal for everything else.
pub fn router(context: Arc<Context>, shutdown: CancellationToken) -> Router {
    let handlers = handlers();
    let target = |endpoint: &'static Info| {
        // A row without a handler is found by the test below, and answers that it is not built.
        let handler = handlers
            .get(endpoint.name)
            .cloned()
            .unwrap_or_else(|| missing(endpoint));
        Target {
            context: context.clone(),
            shutdown: shutdown.clone(),
            endpoint,
            handler,
        }
    };
    let all = endpoints::all();
    let mut router = Router::new();
    for &endpoint in &all {
        let is_update = matches!(endpoint.method, Method::Put | Method::Patch);
        let reads_it = |other: &&Info| other.method == Method::Get && other.path == endpoint.path;
        let read = all.iter().copied().find(reads_it).filter(|_| is_update);
        let (target, read) = (target(endpoint), read.map(target));
        let service = move |request: Request<Body>| answer(target.clone(), read.clone(), request);
        router = router.route(&endpoint.full_path(), on(filter(endpoint.method), service));
    }
    router
        .fallback(dashboard)
        .method_not_allowed_fallback(wrong_method)
}

fn missing(endpoint: &'static Info) -> Handler {
    handler(move |_| async move {
        Err(ApiError::new(
            ErrorCode::NotImplemented,
            format!("`{}` is not implemented", endpoint.name),
            "wait for a later version",
        ))
    })
}

fn filter(method: Method) -> MethodFilter {
    match method {
        Method::Get => MethodFilter::GET,
        Method::Post => MethodFilter::POST,
        Method::Put => MethodFilter::PUT,
        Method::Patch => MethodFilter::PATCH,
        Method::Delete => MethodFilter::DELETE,
    }
}

async fn dashboard(request: Request<Body>) -> Response {
    if !matches!(request.method().as_str(), "GET" | "HEAD") {
        return no_such_path();
    }
    match assets::get(request.uri().path(), request.headers()) {
        Ok(response) => response.unwrap_or_else(no_such_path),
        Err(error) => refuse(
            RequestId::mint(),
            internal("could not read the dashboard", &error),
        ),
    }
}

fn no_such_path() -> Response {
    let error = ApiError::new(
        ErrorCode::NotFound,
        "no endpoint exists at this path",
        "see /api/v1/openapi.json",
    );
    refuse(RequestId::mint(), error)
}

async fn wrong_method() -> Response {
    let error = ApiError::new(
        ErrorCode::MethodNotAllowed,
        "method not allowed for this path",
        "see the `Allow` header and /api/v1/openapi.json",
    );
    refuse(RequestId::mint(), error)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_row_has_a_handler_and_every_handler_a_row() {
        let handlers: Vec<_> = handlers().into_keys().collect();
        let mut rows: Vec<_> = endpoints::all().into_iter().map(|row| row.name).collect();
        rows.sort_unstable();
        assert_eq!(handlers, rows);
    }
}
