//! The nouns of `api`, a handler of a few lines per endpoint.

mod accounts;
mod actions;
mod alert_policy;
mod backup_exports;
mod backup_files;
mod backups;
mod balancing;
mod boot;
mod certificates;
mod cluster;
mod cluster_update;
mod configuration_backups;
mod console;
mod contention;
mod dry_run;
mod email;
mod encryption;
mod exports;
mod grants;
mod guest_tools;
mod host_network;
mod host_options;
mod hosts;
mod identity_providers;
mod images;
mod import_plans;
mod import_sources;
mod imports;
mod install;
mod joining;
mod memory_tier;
mod migration;
mod monitoring;
mod network_services;
mod networks;
mod pools;
mod projects;
mod recovery;
mod recovery_plans;
mod replicated;
mod resource_pools;
mod risks;
mod roles;
mod schedules;
mod sdn;
mod setup;
mod shutdown;
mod single_sign_on;
mod site_pairing;
mod sites;
mod snapshots;
mod space;
mod stored_vms;
mod support;
mod survey;
mod system;
mod tasks;
mod templates;
mod test_guest;
mod time_zones;
mod timeline;
mod tokens;
mod totp;
mod trash;
mod ups;
mod users;
mod verification;
mod vm_usage;
mod vms;
mod volumes;
mod webhooks;

use std::sync::Arc;

use api::endpoints::{self, Info, Method};
use api::ids::RequestId;
use api::{ApiError, ErrorCode};
use axum::Router;
use axum::body::Body;
use axum::http::Request;
use axum::response::Response;
use axum::routing::{MethodFilter, on};
use futures_util::future::BoxFuture;
use tokio_util::sync::CancellationToken;

use super::assets;
use super::call::{Call, Reply};
use super::context::Context;
use super::dispatch::{Target, answer, refuse};
use super::error::internal;

/// Each endpoint's handler is the function of the same name in one of these modules.
mod handlers {
    pub(super) use super::alert_policy::*;
    pub(super) use super::backup_files::*;
    pub(super) use super::cluster_update::*;
    pub(super) use super::contention::*;
    pub(super) use super::dry_run::*;
    pub(super) use super::encryption::*;
    pub(super) use super::recovery_plans::*;
    pub(super) use super::risks::*;
    pub(super) use super::schedules::*;
    pub(super) use super::site_pairing::*;
    pub(super) use super::sites::*;
    pub(super) use super::stored_vms::*;
    pub(super) use super::test_guest::*;
    pub(super) use super::trash::*;
    pub(super) use super::ups::*;
    pub(super) use super::verification::*;
    pub(super) use super::{
        accounts::*, actions::*, backup_exports::*, backups::*, balancing::*, boot::*,
        certificates::*, cluster::*, configuration_backups::*, console::*, email::*, exports::*,
        grants::*, guest_tools::*, host_network::*, host_options::*, hosts::*,
        identity_providers::*, images::*, import_plans::*, import_sources::*, imports::*,
        install::*, joining::*, memory_tier::*, migration::*, monitoring::*, network_services::*,
        networks::*, pools::*, projects::*, recovery::*, replicated::*, resource_pools::*,
        roles::*, sdn::*, setup::*, shutdown::*, single_sign_on::*, snapshots::*, space::*,
        survey::*, system::*, tasks::*, templates::*, timeline::*, tokens::*, totp::*, users::*,
        vm_usage::*, vms::*, volumes::*, webhooks::*,
    };
    pub(super) use crate::http::routes::support::*;
    pub(super) use crate::http::{agent::*, crash::*, events::*, screenshot::*, stream::*};
}

/// A row of the table with its handler.
#[derive(Clone, Copy)]
struct Route {
    endpoint: &'static Info,
    handler: fn(Call) -> BoxFuture<'static, Result<Reply, ApiError>>,
}

fn routes() -> Vec<Route> {
    macro_rules! group {
        ($($name:ident)+) => {{
            static GROUP: &[Route] = &[$(Route {
                endpoint: &endpoints::$name.info,
                handler: |call| Box::pin(handlers::$name(call)),
            }),+];
            GROUP
        }};
    }
    api::endpoint_names!(group).concat()
}

/// The router: each row of the table with its handler, and a refusal for everything else.
pub fn router(context: Arc<Context>, shutdown: CancellationToken) -> Router {
    let mut router = super::site_peers::router(context.clone());
    for Route { endpoint, handler } in routes() {
        let target = Target {
            context: context.clone(),
            shutdown: shutdown.clone(),
            endpoint,
            handler: Arc::new(handler),
        };
        let service = move |request: Request<Body>| answer(target.clone(), request);
        router = router.route(&endpoint.full_path(), on(filter(endpoint.method), service));
    }
    router
        .fallback(dashboard)
        .method_not_allowed_fallback(wrong_method)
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
        let handlers: Vec<_> = routes().iter().map(|route| route.endpoint.name).collect();
        let rows: Vec<_> = endpoints::all().into_iter().map(|row| row.name).collect();
        assert_eq!(handlers, rows);
    }
}
