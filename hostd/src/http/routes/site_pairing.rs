//! Creates a site, and either returns its pairing code or pairs it by using another cluster's.

use std::net::SocketAddr;
use std::time::Duration;

use api::ids::{SiteId, TaskId};
use api::sites::{SITE_ADDRESSES_MAX, SiteCreate, SiteCreated};
use api::tasks::TaskPhase;
use api::{ApiError, ErrorCode};
use futures_util::future::join_all;
use hostd_state::Command;
use hostd_state::jobs::sites::{NewSite, SiteChange};
use hostd_state::records::refused::code_name;
use tokio::time::{Instant, timeout_at};
use tracing::{info, warn};

use crate::auth::token;
use crate::http::call::{Call, Reply};
use crate::http::context::Context;
use crate::http::site_peers::{HTTPS_PORT, new_secret, own_access, own_address, own_fingerprint};
use crate::protection::sites::PairingCode;

/// Leaves time for the pairing before a client gives up.
const REPOSITORY_TIMEOUT: Duration = Duration::from_secs(50);

pub(super) async fn site_create(call: Call) -> Result<Reply, ApiError> {
    let mut spec: SiteCreate = call.body()?;
    let context = &*call.context;
    let fingerprint = own_fingerprint(context)?;
    let given = (spec.code.take().map(|it| parse_code(&it.0, &fingerprint))).transpose()?;
    if spec.local_addresses.is_empty() {
        spec.local_addresses = host_addresses(context).await?;
    }
    let own = PairingCode {
        addresses: spec.local_addresses.clone(),
        fingerprint,
        secret: new_secret()?,
    };
    let code = given.is_none().then(|| own.encode());
    let (site, task, name) = (SiteId::mint(), TaskId::mint(), spec.name.to_string());
    let change = Box::new(SiteChange::Create(Box::new(NewSite {
        site,
        task,
        host: context.host()?,
        spec,
        token_hash: token::hash(&own.secret).0,
        local_token: new_secret()?,
        passphrase: new_secret()?,
    })));
    call.propose(&name, Command::Site { change }).await?;
    let result = match (wait_for_repository(context, task).await, given) {
        (Ok(()), Some(code)) => pair(context, site, code).await,
        (result, _) => result,
    };
    if let Err(error) = result {
        warn!(%site, %error, "could not pair a site");
        if let Err(error) = undo(&call, site, &name, error.code).await {
            warn!(%site, %error, "could not clean up after a failed pairing");
        }
        return Err(error);
    }
    let site = call.now("site", |state| Some(state.site_view(state.site(site)?)))?;
    Reply::json(&SiteCreated { site, code }, context.cluster()?.revision())
}

fn parse_code(text: &str, own_fingerprint: &str) -> Result<PairingCode, ApiError> {
    let (message, hint) = match PairingCode::parse(text) {
        Some(code) if code.fingerprint != own_fingerprint => return Ok(code),
        Some(_) => (
            "a cluster cannot pair with itself",
            "enter the pairing code at the other site",
        ),
        None => (
            "the pairing code is invalid or incomplete",
            "copy the whole code that the other site has shown",
        ),
    };
    Err(ApiError::new(ErrorCode::Invalid, message, hint))
}

/// The API addresses of this host and of the others, except witnesses.
async fn host_addresses(context: &Context) -> Result<Vec<String>, ApiError> {
    let (here, backups) = (context.host()?, &context.services()?.backups);
    let others: Vec<_> = context.read(|state| {
        let others = state.hosts().filter(|it| it.id != here && !it.witness);
        let known = others.filter_map(|it| Some((it.id, it.peer.as_ref()?.address.ip())));
        known.take(SITE_ADDRESSES_MAX - 1).collect()
    });
    let mut asking = Vec::new();
    for (host, ip) in others {
        asking.push(async move {
            match backups.api_address_of(host).await {
                Ok(address) => Some(address),
                Err(error) => {
                    warn!(%host, %error, "could not ask a host for its API address");
                    // Only the hosts of a development cluster use other ports.
                    (!ip.is_loopback()).then(|| SocketAddr::new(ip, HTTPS_PORT).to_string())
                }
            }
        });
    }
    let mut addresses = vec![own_address(context).await?];
    addresses.extend(join_all(asking).await.into_iter().flatten());
    Ok(addresses)
}

async fn wait_for_repository(context: &Context, task: TaskId) -> Result<(), ApiError> {
    let mut changes = context.cluster()?.watch();
    let deadline = Instant::now() + REPOSITORY_TIMEOUT;
    loop {
        match context.read(|state| Some(state.task(task)?.phase.clone())) {
            Some(TaskPhase::Running) => {}
            Some(TaskPhase::Failed { error }) => return Err(error),
            Some(TaskPhase::Succeeded) | None => return Ok(()),
        }
        if !matches!(timeout_at(deadline, changes.changed()).await, Ok(Ok(()))) {
            return Err(ApiError::new(
                ErrorCode::Timeout,
                "timed out creating the repository for recovery points",
                "check its host or backup target, and wait for running backup tasks",
            ));
        }
    }
}

async fn pair(context: &Context, site: SiteId, code: PairingCode) -> Result<(), ApiError> {
    let (backups, own) = (&context.services()?.backups, own_access(context, site)?);
    let peer = backups.redeem(code, &own).await.map_err(|error| {
        ApiError::new(
            ErrorCode::Invalid,
            format!("could not pair with the other site: {error}"),
            "check the network, or create a new code; if the other site already lists this one \
             as paired, unpair it there first",
        )
    })?;
    let change = SiteChange::Pair {
        site,
        peer,
        token_hash: token::hash(&own.token).0,
    };
    backups.change_site(change).await?;
    info!(%site, "site paired");
    Ok(())
}

async fn undo(call: &Call, site: SiteId, name: &str, code: ErrorCode) -> Result<(), ApiError> {
    if call.context.read(|state| state.site(site).is_some()) {
        let backups = &call.services()?.backups;
        backups.change_site(SiteChange::Delete { site }).await?;
    }
    call.note(name, &code_name(code)).await
}
