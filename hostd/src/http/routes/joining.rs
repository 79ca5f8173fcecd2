//! Hosts that want to join, and the tokens that let them in.

use std::time::Duration;

use api::ids::{HostId, JoinTokenId};
use api::joining::{
    HOURS_MAX, HostRemoved, JoinAnswer, JoinRequest, JoinStart, JoinTokenCreate, JoinTokenCreated,
    Member, MemberAddress, USES_MAX,
};
use api::users::{Role, Secret};
use api::{ApiError, ErrorCode};
use hostd_state::records::hosts::Peer;
use hostd_state::records::{Problem, Reason};
use hostd_state::rules::trash_space::Container;
use hostd_state::transitions::edits::Edit;
use hostd_state::transitions::joining;
use hostd_state::{Command, State};

use super::hosts;
use super::setup::{fresh_secret, prove_setup};
use super::tokens::capped_expiry;
use crate::auth::token;
use crate::http::call::{Call, Reply};
use crate::http::error::{bad_request, not_found};
use crate::http::purging;

/// What throttles those who ask to join: it has no name of its own, and names have no space.
const JOIN: &str = "to join";
/// Largest request to join: all hosts keep what it says.
const REQUEST_LEN_MAX: usize = 32 * 1024;
/// Shortest claim: 32 random bytes in base64 are longer.
const CLAIM_LEN_MIN: usize = 32;

pub(super) async fn system_join_get(call: Call) -> Result<Reply, ApiError> {
    Reply::json(&call.services()?.joining.status(), None)
}

pub(super) async fn system_join(call: Call) -> Result<Reply, ApiError> {
    let request: JoinStart = call.body()?;
    let to = request.to.address.as_ref();
    let to = to.unwrap_or(&request.to.fingerprint).clone();
    prove_owner(&call, &to, request.setup_token.as_ref()).await?;
    // Before it begins: once this host is let in, its own trail has ended.
    call.note(&to, "ok").await?;
    let joining = &call.services()?.joining;
    joining.start(request.to).await?;
    // A caller with only the setup token cannot ask for the status later.
    Reply::json(&joining.first_outcome().await, None)
}

/// Who may have this host become part of another cluster: an administrator of its own, and as long as there is none, who has its setup token.
pub(super) async fn prove_owner(
    call: &Call,
    object: &str,
    token: Option<&Secret>,
) -> Result<(), ApiError> {
    match call.caller.role() {
        Some(Role::Admin) => Ok(()),
        None if !call.context.setup_done() => {
            prove_setup(call, object, token.unwrap_or(&Secret(String::new()))).await
        }
        role => {
            let code = role.map_or(ErrorCode::Unauthenticated, |_| ErrorCode::Forbidden);
            Err(ApiError::new(
                code,
                "this request requires the administrator role on this host",
                "sign in as an administrator",
            ))
        }
    }
}

pub(super) async fn system_join_cancel(call: Call) -> Result<Reply, ApiError> {
    call.note("join", "ok").await?;
    let status = call.services()?.joining.cancel().await?;
    Reply::json(&status, None)
}

pub(super) async fn host_approve(call: Call) -> Result<Reply, ApiError> {
    let (id, object) = call.target("host", |state, reference| {
        let waits = state.applicant_ref(reference).map(|host| host.id.0);
        waits.or_else(|| state.host_ref(reference).map(|host| host.id.0))
    })?;
    let (host, api::hosts::HostApproval { code }) = (HostId(id), call.body()?);
    let letters = |code: &str| code.to_ascii_lowercase().replace(['-', ' '], "");
    let applicant = api::names::Ref::Id(id);
    let (expected, _) = call.look(|state| Some(state.applicant_ref(&applicant)?.code()))?;
    if expected.is_some_and(|it| letters(&it) != letters(code.trim())) {
        call.note(&object, "invalid").await?;
        return Err(ApiError::new(
            api::ErrorCode::Invalid,
            format!("the code is not that of the machine that applies as `{object}`"),
            "type the code from the host's console; if it is right, another machine is applying",
        ));
    }
    let (revision, _) = call.propose(&object, Command::HostApprove { host }).await?;
    let view = hosts::view(&call)?;
    let now = call.now("host", |state| {
        state.host(host).map(|host| view(state, host))
    })?;
    Reply::json(&now, revision)
}

pub(super) async fn host_remove(call: Call) -> Result<Reply, ApiError> {
    let (id, object) = call.target("host", |state, reference| {
        let waits = state.applicant_ref(reference).map(|host| host.id.0);
        waits.or_else(|| state.host_ref(reference).map(|host| host.id.0))
    })?;
    let id = HostId(id);
    let force = call.query("force") == Some(1);
    let remove = async |losses: fn(&hostd_state::State, HostId) -> Vec<String>| {
        let (lost, _) = call.look(|state| losses(state, id))?;
        let removal = Command::HostRemove { host: id, force };
        // The removal waits for a host that is still purging. Another host loses its data anyway.
        if call
            .look(|state| state.host(id).is_some_and(|it| it.is_up()))?
            .0
        {
            purging::before_removal(&call, Container::Host(id), &removal).await?;
        }
        let (revision, _) = call.propose(&object, removal).await?;
        Ok::<_, ApiError>((lost, revision))
    };
    let (lost, revision) = match remove(joining::lost_with).await {
        Err(error) if Problem::reason(&error) == Some(Reason::SoleImages) => {
            // The request's idempotency key and audit record belong to the removal.
            let copy = Command::HostImagesHandOver { host: id };
            call.context.cluster()?.propose(call.meta(), copy).await?;
            // The second request waits for the copies, so no image is lost.
            remove(joining::lost_without_images).await?
        }
        result => result?,
    };
    await_resignation(&call, id).await?;
    Reply::json(&HostRemoved { id, lost, revision }, revision)
}

/// Waits until a removed host no longer votes. Until then, powering it off could cost the quorum.
async fn await_resignation(call: &Call, id: HostId) -> Result<(), ApiError> {
    let (cluster, wait) = (
        call.context.cluster()?,
        std::time::Duration::from_millis(50),
    );
    let deadline = tokio::time::Instant::now() + crate::http::transient::WAIT_MAX;
    while cluster.counts_on(id) {
        if tokio::time::Instant::now() >= deadline {
            return Err(ApiError::new(
                ErrorCode::Timeout,
                "the host was removed, but may still vote",
                "keep it running until another host accepts changes without it",
            ));
        }
        tokio::time::sleep(wait).await;
    }
    Ok(())
}

pub(super) async fn join_token_list(call: Call) -> Result<Reply, ApiError> {
    call.list(|state| {
        let now = call.context.now();
        let tokens = state.join_tokens().filter(|it| now < it.expires_at);
        tokens.map(|token| state.join_token_view(token)).collect()
    })
}

pub(super) async fn join_token_get(call: Call) -> Result<Reply, ApiError> {
    let id: JoinTokenId = call.id("token")?;
    let (found, revision) = call.look(|state| {
        let token = state.join_tokens().find(|token| token.id == id)?;
        Some(state.join_token_view(token))
    })?;
    Reply::json(&found.ok_or_else(|| not_found("join token", id))?, revision)
}

pub(super) async fn join_token_create(call: Call) -> Result<Reply, ApiError> {
    let JoinTokenCreate {
        uses,
        hours,
        witness,
    } = call.body()?;
    if !(1..=USES_MAX).contains(&uses) || !(1..=HOURS_MAX).contains(&hours) {
        return Err(ApiError::new(
            ErrorCode::Invalid,
            format!(
                "a join token must allow 1 to {USES_MAX} uses and be valid for 1 to {HOURS_MAX} hours"
            ),
            "choose values within these ranges",
        ));
    }
    let system = call.context.system.system().await?;
    let address = system.addresses.first().ok_or_else(|| {
        ApiError::new(
            ErrorCode::Unavailable,
            "this host has no address that other hosts can reach",
            "check the network settings on the host's console",
        )
    })?;
    let address = address.trim_start_matches("https://").to_owned();
    let fingerprint = call.services()?.tls.fingerprint().to_string();
    let (secret, hash) = fresh_secret()?;
    let lifetime = Duration::from_secs(u64::from(hours) * 3600);
    let (expires_at, expiry_capped) = capped_expiry(&call, lifetime);
    let id = JoinTokenId::mint();
    let command = match witness {
        false => Command::JoinTokenCreate {
            token: id,
            hash,
            uses,
            expires_at,
        },
        true => Command::Edit {
            change: Box::new(Edit::WitnessToken {
                id,
                hash,
                uses,
                expires_at,
            }),
        },
    };
    let (revision, _) = call.propose(&id.to_string(), command).await?;
    let command = format!(
        "lqx host join MACHINE --cluster {address} --fingerprint {fingerprint} --token {}",
        secret.0
    );
    Reply::json(
        &JoinTokenCreated {
            id,
            secret,
            expires_at,
            address,
            fingerprint,
            command: Secret(command),
            expiry_capped,
        },
        revision,
    )
}

pub(super) async fn join_token_delete(call: Call) -> Result<Reply, ApiError> {
    let token: JoinTokenId = call.id("token")?;
    let (revision, _) = call
        .propose(&token.to_string(), Command::JoinTokenRevoke { token })
        .await?;
    Ok(Reply::Empty {
        revision: Some(revision),
    })
}

pub(super) async fn host_join(call: Call) -> Result<Reply, ApiError> {
    if call.json.len() > REQUEST_LEN_MAX {
        return Err(ApiError::new(
            ErrorCode::TooLarge,
            format!("a join request must not exceed {REQUEST_LEN_MAX} bytes"),
            "send a smaller request",
        ));
    }
    let request: JoinRequest = call.body()?;
    let address = request.peer.address.parse();
    let address =
        address.map_err(|_| bad_request("`peer.address` must be an address with a port"))?;
    let key = request.peer.key.to_ascii_lowercase();
    if key.len() != 64 || !key.bytes().all(|b| b.is_ascii_hexdigit()) {
        return Err(bad_request("`peer.key` must be a SHA-256 digest"));
    }
    if request.claim.0.len() < CLAIM_LEN_MIN {
        return Err(bad_request("the claim is too short to be a random number"));
    }
    let (level, _) = call.look(State::level)?;
    if request.level < level {
        return Err(ApiError::new(
            ErrorCode::Invalid,
            format!(
                "this cluster uses features that version {} does not support",
                request.version
            ),
            "install the same version as the cluster's hosts",
        ));
    }
    let (host, claim) = (request.host, token::hash(&request.claim));
    // Nobody guesses a claim: who knows one may ask as often as it likes, and writes nothing.
    let (known, _) = call.look(|state| answer(&call, state, host, &claim))?;
    if let Some(known) = known.transpose()?
        && (request.token.is_none() || matches!(known, JoinAnswer::Welcome { .. }))
    {
        return Reply::json(&known, None);
    }
    let throttle = &call.context.auth.throttle;
    let from = call.from.address();
    throttle.attempt(from, JOIN)?;
    let by_token = request.token.is_some();
    let command = Command::HostJoin {
        host,
        name: request.name.clone(),
        version: request.version,
        inventory: request.inventory,
        fingerprint: request.fingerprint,
        peer: Peer { address, key },
        claim: claim.clone(),
        token: request.token.as_ref().map(token::hash),
    };
    let (revision, _) = call.propose(request.name.as_str(), command).await?;
    if by_token {
        throttle.succeeded(from, JOIN);
    }
    let answer = call.now("host", |state| answer(&call, state, host, &claim))??;
    Reply::json(&answer, revision)
}

/// What a host with this claim is told; nothing if it is not known.
fn answer(
    call: &Call,
    state: &State,
    host: HostId,
    claim: &Secret,
) -> Option<Result<JoinAnswer, ApiError>> {
    if let Some(waits) = state.applicant(host).filter(|waits| waits.claim == *claim) {
        return Some(Ok(JoinAnswer::Pending { code: waits.code() }));
    }
    let member = state.host(host)?;
    (member.claim.as_ref() == Some(claim)).then(|| welcome(call, state))
}

/// What a member has to know.
fn welcome(call: &Call, state: &State) -> Result<JoinAnswer, ApiError> {
    let members = state.hosts().filter_map(|host| {
        let peer = host.peer.as_ref()?;
        Some(Member {
            host: host.id,
            peer: MemberAddress {
                address: peer.address.to_string(),
                key: peer.key.clone(),
            },
        })
    });
    Ok(JoinAnswer::Welcome {
        members: members.collect(),
        authority: call.services()?.tls.authority_pem(),
    })
}
