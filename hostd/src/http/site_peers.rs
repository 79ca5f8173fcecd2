//! The routes for paired sites. They are outside the endpoint table: they accept no user's token,
//! and no endpoint accepts a site's.

use std::sync::Arc;
use std::time::Duration;

use api::endpoints::site_create;
use api::ids::{HostId, RequestId, SiteId};
use api::units::Millis;
use api::users::Secret;
use api::{ApiError, ErrorCode};
use axum::Router;
use axum::body::{Body, to_bytes};
use axum::http::request::Parts;
use axum::http::{HeaderValue, Method, Request, StatusCode, header};
use axum::response::Response;
use axum::routing::{get, post};
use hostd_state::jobs::sites::SiteChange;
use hostd_state::records::sites::{SiteAccess, SiteStorage};
use hostd_state::{Command, Meta};
use serde::Serialize;
use sha2::{Digest, Sha256};
use tokio::time::timeout;
use tracing::{info, warn};

use super::context::Context;
use super::dispatch::{add_common_headers, bearer, origin, refuse, typed_response};
use super::error::{bad_request, internal, not_found};
use crate::auth::{Caller, Origin, audit, token};
use crate::protection::sites::{
    ADDRESS_PATH, PAIR_PATH, PAIRING_BYTES_MAX, REPOSITORY_PATH, STATUS_PATH,
};

pub(super) const HTTPS_PORT: u16 = 443;
const CODE_LIFETIME_MS: u64 = 60 * 60 * 1000;
const BODY_TIMEOUT: Duration = Duration::from_secs(30);
const FILE_NAME_LEN_MAX: usize = 128;
/// The name under which the throttle counts pairing attempts. No user can have it.
const PAIRING: &str = "site/pair";

/// What a bearer token proves.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Credential {
    PairingCode,
    PairedSite,
    PausedSite,
    LocalHost,
}

pub(super) fn router(context: Arc<Context>) -> Router {
    let handler = move |request: Request<Body>| answer(context.clone(), request);
    let files = get(handler.clone())
        .put(handler.clone())
        .delete(handler.clone());
    Router::new()
        .route(&format!("{REPOSITORY_PATH}/{{name}}"), files)
        .route(PAIR_PATH, post(handler.clone()))
        .route(STATUS_PATH, get(handler.clone()))
        .route(ADDRESS_PATH, get(handler))
}

/// This host's API address as `HOST:PORT`.
pub(super) async fn own_address(context: &Context) -> Result<String, ApiError> {
    let system = context.system.system().await?;
    let url = (system.addresses.first()).ok_or_else(|| unavailable("this host has no address"))?;
    let address = url.trim_start_matches("https://");
    Ok(match address.contains(':') {
        true => address.to_owned(),
        false => format!("{address}:{HTTPS_PORT}"),
    })
}

pub(super) fn own_fingerprint(context: &Context) -> Result<String, ApiError> {
    Ok(context.services()?.tls.fingerprint().to_string())
}

/// What the other site needs to reach this one, with a new token.
pub(super) fn own_access(context: &Context, site: SiteId) -> Result<SiteAccess, ApiError> {
    let (fingerprint, token) = (own_fingerprint(context)?, new_secret()?);
    let access = context.read(|state| {
        let site = state.site(site)?;
        let inbound = state.backup_target(site.inbound)?;
        Some(SiteAccess {
            addresses: site.local_addresses.clone(),
            fingerprint,
            token,
            repository: inbound.repository.clone()?,
            passphrase: inbound.access.passphrase.clone(),
        })
    });
    access.ok_or_else(|| not_found("site", site))
}

pub(super) fn new_secret() -> Result<Secret, ApiError> {
    token::mint().map_err(|error| internal("the random number generator failed", &error))
}

async fn answer(context: Arc<Context>, request: Request<Body>) -> Response {
    let id = RequestId::mint();
    let (parts, body) = request.into_parts();
    match dispatch(&context, id, &parts, body).await {
        Ok(mut response) => {
            add_common_headers(&mut response, id);
            response
        }
        Err(error) => {
            // Strangers must not fill the log. A site whose token is refused logs that itself.
            if error.code != ErrorCode::Unauthenticated {
                let (from, path) = (origin(&parts.extensions), parts.uri.path());
                let path = format!("{path:.160}");
                warn!(%id, %from, path, %error, "a site's request failed");
            }
            refuse(id, error)
        }
    }
}

async fn dispatch(
    context: &Context,
    id: RequestId,
    parts: &Parts,
    body: Body,
) -> Result<Response, ApiError> {
    let from = origin(&parts.extensions);
    let refused = |message: &str| {
        ApiError::new(
            ErrorCode::Unauthenticated,
            message,
            "pair the sites with a new code",
        )
    };
    match (parts.uri.path(), authenticate(context, parts)) {
        (ADDRESS_PATH, _) if matches!(from, Origin::Peer(_)) => Ok(typed_response(
            "text/plain",
            own_address(context).await?.into(),
        )),
        (PAIR_PATH, Some((site, Credential::PairingCode))) => {
            pair(context, site, from, id, body).await
        }
        (PAIR_PATH, _) => Err(refused("the pairing code is unknown, used or expired")),
        (_, Some((_, Credential::PausedSite))) => Err(ApiError::new(
            ErrorCode::Unauthenticated,
            "the other site has paused replication",
            "run `lqx site resume` there",
        )),
        (STATUS_PATH, Some((site, Credential::PairedSite))) => status(context, site, parts).await,
        (path, Some((site, credential)))
            if path.starts_with(REPOSITORY_PATH) && credential != Credential::PairingCode =>
        {
            repository(context, site, credential, parts, body).await
        }
        _ => Err(refused("the sites are not paired")),
    }
}

/// Compares only hashes, so the time taken reveals nothing about a secret.
fn authenticate(context: &Context, parts: &Parts) -> Option<(SiteId, Credential)> {
    let hash = token::hash(&bearer(&parts.headers)?);
    context.read(|state| {
        state.sites().find_map(|site| {
            let is_new = context.now().0.abs_diff(site.created_at.0) < CODE_LIFETIME_MS;
            let credential = match (hash.0 == site.token_hash, site.peer.is_some()) {
                (true, true) if site.is_paused => Credential::PausedSite,
                (true, true) => Credential::PairedSite,
                (true, false) if is_new => Credential::PairingCode,
                (false, true) if hash == token::hash(&site.local_token) => Credential::LocalHost,
                _ => return None,
            };
            Some((site.id, credential))
        })
    })
}

async fn pair(
    context: &Context,
    site: SiteId,
    from: Origin,
    id: RequestId,
    body: Body,
) -> Result<Response, ApiError> {
    // Each attempt can add an audit record.
    context.auth.throttle.attempt(from.address(), PAIRING)?;
    let Ok(Ok(body)) = timeout(BODY_TIMEOUT, to_bytes(body, PAIRING_BYTES_MAX)).await else {
        return Err(bad_request(
            "the pairing request is incomplete or too large",
        ));
    };
    // The parser's message could quote a secret.
    let peer: SiteAccess =
        serde_json::from_slice(&body).map_err(|_| bad_request("the pairing request is invalid"))?;
    let own = own_access(context, site)?;
    let name = context.read(|state| Some(state.site(site)?.name.to_string()));
    let name = name.ok_or_else(|| not_found("site", site))?;
    let record = audit::record(&Caller::Nobody, from, &site_create.info, &name, id, "ok");
    let meta = Meta {
        audit: Some(record),
        ..Meta::host(Millis::now())
    };
    let change = Box::new(SiteChange::Pair {
        site,
        peer,
        token_hash: token::hash(&own.token).0,
    });
    let cluster = context.cluster()?;
    Box::pin(cluster.propose(meta, Command::Site { change })).await?;
    context.auth.throttle.succeeded(from.address(), PAIRING);
    info!(%site, %from, "site paired");
    Ok(typed_response("application/json", encode(&own)?.into()))
}

async fn status(context: &Context, site: SiteId, parts: &Parts) -> Result<Response, ApiError> {
    // A stale status could let the other site start a VM that this one has taken over.
    context.cluster()?.linearizable().await?;
    let status = context.read(|state| {
        let mut status = state.site_status(site);
        status.is_pruning |= state.drains_for_prune(state.site(site)?, context.now());
        Some(status)
    });
    let json = encode(&status.ok_or_else(|| not_found("site", site))?)?;
    let tag = HeaderValue::from_str(&format!("\"{}\"", token::hex(&Sha256::digest(&json))));
    let tag = tag.expect("hexadecimal digits are valid in a header");
    let mut response = typed_response("application/json", json.into());
    if parts.headers.get(header::IF_NONE_MATCH) == Some(&tag) {
        response = Response::new(Body::empty());
        *response.status_mut() = StatusCode::NOT_MODIFIED;
    }
    response.headers_mut().insert(header::ETAG, tag);
    Ok(response)
}

async fn repository(
    context: &Context,
    site: SiteId,
    credential: Credential,
    parts: &Parts,
    body: Body,
) -> Result<Response, ApiError> {
    let name = parts.uri.path().rsplit('/').next().unwrap_or_default();
    if name.len() > FILE_NAME_LEN_MAX {
        return Err(bad_request("the file name is too long"));
    }
    let here = context.host()?;
    let host = context.read(|state| match state.site(site).map(|it| it.storage) {
        Some(SiteStorage::Host(host)) => host,
        _ => state.delegate_of(here),
    });
    if host != here {
        return forward(context, host, parts, body).await;
    }
    let (is_local, method) = (credential == Credential::LocalHost, parts.method.clone());
    Box::pin(
        context
            .services()?
            .sites
            .serve(site, is_local, method, name.to_owned(), body),
    )
    .await
}

/// Streams a request to the host that has the repository, which checks the token again.
async fn forward(
    context: &Context,
    host: HostId,
    parts: &Parts,
    body: Body,
) -> Result<Response, ApiError> {
    if matches!(origin(&parts.extensions), Origin::Peer(_)) {
        return Err(unavailable("the repository is on another host"));
    }
    let mut request = Request::builder()
        .method(parts.method.clone())
        .uri(parts.uri.path());
    if let Some(token) = parts.headers.get(header::AUTHORIZATION) {
        request = request.header(header::AUTHORIZATION, token.clone());
    }
    let body = if parts.method == Method::PUT {
        body
    } else {
        Body::empty()
    };
    let request =
        (request.body(body)).map_err(|error| internal("could not forward the request", &error))?;
    let others = &context.services()?.others;
    let reply = others.send(host, request).await.map_err(|cause| {
        warn!(%host, cause, "could not forward a site's request");
        unavailable("the host that stores the recovery points is unreachable")
    })?;
    let (head, body) = reply.into_parts();
    let mut response = Response::new(Body::new(body));
    *response.status_mut() = head.status;
    Ok(response)
}

fn encode(value: &impl Serialize) -> Result<Vec<u8>, ApiError> {
    serde_json::to_vec(value).map_err(|error| internal("could not encode the response", &error))
}

fn unavailable(message: &str) -> ApiError {
    ApiError::new(ErrorCode::Unavailable, message, "check the cluster's hosts")
}
