//! API tokens and sessions: listing, creating, rotating and revoking them.

use std::time::Duration;

use api::access::Action;
use api::ids::TokenId;
use api::units::Millis;
use api::users::{Token, TokenCreate, TokenCreated, TokenKind, TokenUpdate};
use api::{ApiError, ErrorCode};
use hostd_state::records::refused::code_name;
use hostd_state::records::users::TokenRecord;
use hostd_state::rules::access::Resource;
use hostd_state::transitions::tokens::TokenChange;
use hostd_state::{Command, State};

use super::setup::{after, fresh_secret};
use crate::auth::Caller;
use crate::http::call::{Call, Reply};
use crate::http::error::not_found;

/// Longest life of an API token.
const TOKEN_DAYS_MAX: u32 = 3650;
/// Stands for the request's own token in a path.
const CURRENT: &str = "current";

fn is_admin(call: &Call, state: &State) -> bool {
    (call.admission).allows(state, Action::ClusterAdmin, Resource::Cluster)
}

/// Administrators see all tokens, and other users see their own.
fn sees(call: &Call, state: &State, token: &TokenRecord) -> bool {
    is_admin(call, state) || call.caller.user() == Some(token.user)
}

fn view(call: &Call, state: &State, token: &TokenRecord) -> Token {
    Token {
        current: call.caller.token() == Some(token.id),
        ..state.token_view(token)
    }
}

/// The token in the path. A token that the caller cannot see is reported as missing.
fn target(call: &Call) -> Result<TokenRecord, ApiError> {
    let id = match call.param("token") {
        CURRENT => (call.caller.token()).ok_or_else(|| not_found("token", CURRENT))?,
        _ => call.id("token")?,
    };
    let (token, _) = call.look(|state| {
        let token = state.token(id).filter(|token| sees(call, state, token));
        token.cloned()
    })?;
    token.ok_or_else(|| not_found("token", id))
}

/// Whether `holds` is true of the request's token.
fn acting_is(call: &Call, holds: impl FnOnce(&State, &TokenRecord) -> bool) -> bool {
    (call.context).read(|state| (call.caller.token_in(state)).is_some_and(|it| holds(state, it)))
}

/// Audits a refusal.
async fn refuse<T>(call: &Call, object: &str, error: ApiError) -> Result<T, ApiError> {
    call.note(object, &code_name(error.code)).await?;
    Err(error)
}

/// Limits the expiry time of a new token to that of the request's API token. Returns the expiry
/// time, and whether it was shortened.
pub(super) fn capped_expiry(call: &Call, lifetime: Duration) -> (Millis, bool) {
    let wanted = after(call, lifetime);
    let limit = call.context.read(|state| {
        let acting = call.caller.token_in(state);
        let parent = acting.filter(|token| token.kind == TokenKind::Api);
        parent.map_or(wanted, |parent| parent.expires_at)
    });
    (wanted.min(limit), limit < wanted)
}

/// Refuses a change to the owner's password or second factor through a restricted token.
pub(super) async fn require_unrestricted(call: &Call) -> Result<(), ApiError> {
    if !acting_is(call, |_, token| token.is_restricted()) {
        return Ok(());
    }
    let error = ApiError::new(
        ErrorCode::Forbidden,
        "an API token below the operator role cannot change its owner's password or TOTP",
        "sign in, then repeat the request",
    );
    refuse(call, call.caller.who(), error).await
}

async fn require_manager(call: &Call, target: &TokenRecord) -> Result<(), ApiError> {
    if call.context.read(|state| is_admin(call, state))
        || acting_is(call, |state, acting| state.token_manages(acting, target))
    {
        return Ok(());
    }
    let error = ApiError::new(
        ErrorCode::Forbidden,
        format!("this API token cannot manage token `{}`", target.name),
        "sign in; an API token manages itself, the tokens that it created and, from the operator role, tokens with no more access",
    );
    refuse(call, &target.id.to_string(), error).await
}

async fn require_controller(call: &Call, target: &TokenRecord) -> Result<(), ApiError> {
    if acting_is(call, |state, acting| state.token_controls(acting, target)) {
        return Ok(());
    }
    let error = ApiError::new(
        ErrorCode::Forbidden,
        format!(
            "only a session of the owner of token `{}`, or a token that created it, can extend its life",
            target.name
        ),
        "sign in as the token's owner",
    );
    refuse(call, &target.id.to_string(), error).await
}

pub(super) async fn token_list(call: Call) -> Result<Reply, ApiError> {
    let now = call.context.now();
    call.list(|state| {
        // An expired API token explains a refusal, but must not make a name ambiguous.
        let visible = state.tokens().filter(|it| {
            let explains = || it.kind == TokenKind::Api && !state.token_has_successor(it);
            sees(&call, state, it) && (now < it.expires_at || explains())
        });
        visible.map(|token| view(&call, state, token)).collect()
    })
}

pub(super) async fn token_get(call: Call) -> Result<Reply, ApiError> {
    let token = target(&call)?;
    let (view, revision) = call.look(|state| view(&call, state, &token))?;
    Reply::json(&view, revision)
}

pub(super) async fn token_create(call: Call) -> Result<Reply, ApiError> {
    let TokenCreate { name, role, days } = call.body()?;
    let Caller::User {
        id: user,
        role: own_role,
        token: own,
        ..
    } = &call.caller
    else {
        return Err(ApiError::new(
            ErrorCode::Invalid,
            "tokens belong to users and cannot be created from the local console",
            "sign in, then create the token",
        ));
    };
    let object = name.to_string();
    if role > *own_role {
        let error = ApiError::new(
            ErrorCode::Forbidden,
            format!("a token's role cannot exceed its creator's role: {own_role:?}"),
            "choose a lower role, or the role `none` and then grant roles to the token",
        );
        return refuse(&call, &object, error).await;
    }
    if !(1..=TOKEN_DAYS_MAX).contains(&days) {
        return Err(ApiError::new(
            ErrorCode::Invalid,
            format!("a token must be valid for 1 to {TOKEN_DAYS_MAX} days"),
            "choose a lifetime within this range",
        ));
    }
    let (secret, hash) = fresh_secret()?;
    let lifetime = Duration::from_secs(u64::from(days) * 86_400);
    let (expires_at, expiry_capped) = capped_expiry(&call, lifetime);
    let id = TokenId::mint();
    let command = Command::TokenCreate {
        token: id,
        kind: TokenKind::Api,
        name,
        user: *user,
        role,
        hash,
        expires_at,
    };
    let (revision, _) = call.propose(&object, command).await?;
    // A password reset committed in the meantime must not leave a usable token behind.
    let ((is_revoked, remains), _) =
        call.look(|state| (state.token(*own).is_none(), state.token(id).is_some()))?;
    if is_revoked {
        if remains {
            call.propose(&object, Command::TokenRevoke { token: id })
                .await?;
        }
        return Err(ApiError::new(
            ErrorCode::Unauthenticated,
            "the session was revoked during the request",
            "sign in again",
        ));
    }
    let created = TokenCreated {
        id,
        secret,
        expires_at,
        expiry_capped,
    };
    Reply::json(&created, revision)
}

pub(super) async fn token_update(call: Call) -> Result<Reply, ApiError> {
    let TokenUpdate {
        renewable,
        revision,
    } = call.body()?;
    let target = target(&call)?;
    match renewable {
        true => require_controller(&call, &target).await?,
        false => require_manager(&call, &target).await?,
    }
    let (token, change) = (
        target.id,
        TokenChange::Renewable {
            on: renewable,
            revision,
        },
    );
    let object = format!("{token} renewable={renewable}");
    let (revision, _) = call
        .propose(&object, Command::Token { token, change })
        .await?;
    let view = call.now("token", |state| {
        Some(view(&call, state, state.token(token)?))
    })?;
    Reply::json(&view, revision)
}

pub(super) async fn token_rotate(call: Call) -> Result<Reply, ApiError> {
    let target = target(&call)?;
    let token = target.id;
    let (secret, hash) = fresh_secret()?;
    let is_own = call.caller.token() == Some(token);
    let change = match call.presented_hash().filter(|_| is_own) {
        Some(presented) => TokenChange::Renew { hash, presented },
        None => {
            require_controller(&call, &target).await?;
            TokenChange::Rotate { hash }
        }
    };
    let command = Command::Token { token, change };
    let (revision, _) = call.propose(&token.to_string(), command).await?;
    let (expires_at, rotation) = call.now("token", |state| {
        let token = state.token(token)?;
        Some((token.expires_at, token.rotation.clone()?))
    })?;
    let rotated = TokenCreated {
        id: token,
        secret,
        expires_at,
        expiry_capped: expires_at.0 < rotation.at.0.saturating_add(rotation.lifetime.0),
    };
    Reply::json(&rotated, revision)
}

pub(super) async fn token_delete(call: Call) -> Result<Reply, ApiError> {
    let target = target(&call)?;
    let (token, object) = (target.id, target.id.to_string());
    // A script that replaces its token this way would revoke the replacement as well.
    if acting_is(&call, |state, acting| state.token_descends(acting, token)) {
        let error = ApiError::new(
            ErrorCode::Forbidden,
            format!(
                "this API token was created with token `{}` and would be revoked with it",
                target.name
            ),
            "to renew a token, use `lqx token rotate`; to revoke both, sign in",
        );
        return refuse(&call, &object, error).await;
    }
    require_manager(&call, &target).await?;
    call.commit(&object, Command::TokenRevoke { token }).await
}
