//! The first administrator, and signing in and out.

use std::time::Duration;

use api::ids::{TokenId, UserId};
use api::names::{Name, Ref};
use api::sign_in::SignIn;
use api::units::Millis;
use api::users::{Secret, SetupRequest, SetupStatus, TokenCreated, TokenKind, User};
use api::{ApiError, ErrorCode};
use hostd_state::Command;
use hostd_state::records::users::UserRecord;

use super::single_sign_on::ldap_sign_in;
use super::totp::consume_code;
use crate::auth::{Caller, token};
use crate::http::browser::with_cookie;
use crate::http::call::{Call, Reply, gone_meanwhile, object_of};
use crate::http::error::internal;

/// What throttles guesses of the setup token: it has no name of its own, and names have no angle brackets.
const SETUP: &str = "<setup token>";

pub(super) async fn setup_get(call: Call) -> Result<Reply, ApiError> {
    let done = call.context.setup_done();
    let shown = call.caller == Caller::Console && !done && call.context.installed().is_some();
    let token = if shown {
        call.context.auth.setup_token.show()
    } else {
        None
    };
    Reply::json(&SetupStatus { done, token }, None)
}

pub(super) async fn setup_create(call: Call) -> Result<Reply, ApiError> {
    let request: SetupRequest = call.body()?;
    let auth = &call.context.auth;
    if call.context.setup_done() {
        return Err(ApiError::new(
            ErrorCode::SetupDone,
            "an administrator already exists",
            "sign in instead",
        ));
    }
    if call.caller != Caller::Console {
        prove_setup(&call, request.name.as_str(), &request.token).await?;
    }
    let password_hash = auth.passwords.hash(request.password).await?;
    let name = request.name.to_string();
    let command = Command::Setup {
        user: UserId::mint(),
        name: request.name,
        password_hash,
    };
    let (revision, outcome) = call.propose(&name, command).await?;
    auth.setup_token.spend();
    Reply::json(&user(&call, UserId(object_of(&outcome)?))?, revision)
}

/// Whoever has the setup token stands at the machine, and it has no administrator yet.
pub(super) async fn prove_setup(call: &Call, object: &str, token: &Secret) -> Result<(), ApiError> {
    let auth = &call.context.auth;
    let from = call.from.address();
    auth.throttle.attempt(from, SETUP)?;
    if !auth.setup_token.matches(token) {
        call.note(object, "unauthenticated").await?;
        return Err(ApiError::new(
            ErrorCode::Unauthenticated,
            "incorrect setup token",
            "use the token shown on the host's console",
        ));
    }
    auth.throttle.succeeded(from, SETUP);
    Ok(())
}

/// A new session.
pub(super) struct Session {
    pub(super) token: TokenCreated,
    pub(super) user: UserId,
    pub(super) name: Name,
    pub(super) revision: u64,
}

pub(super) async fn session_create(call: Call) -> Result<Reply, ApiError> {
    let session = sign_in(&call).await?;
    Reply::json(&session.token, session.revision)
}

pub(super) async fn session_cookie_create(call: Call) -> Result<Reply, ApiError> {
    cookie_reply(&call, &sign_in(&call).await?)
}

pub(super) fn cookie_reply(call: &Call, session: &Session) -> Result<Reply, ApiError> {
    Ok(with_cookie(
        axum::Json(user(call, session.user)?),
        session.revision,
        &session.token.secret.0,
        call.context.auth.session_lasts,
    ))
}

async fn sign_in(call: &Call) -> Result<Session, ApiError> {
    let request: SignIn = call.body()?;
    if let Some(provider) = request.provider.clone() {
        return ldap_sign_in(call, &Ref::Name(provider), &request).await;
    }
    let name = request.name.as_str();
    let Some(account) = password_proves(call, &request.name, request.password).await? else {
        call.note(name, "unauthenticated").await?;
        return Err(wrong_password());
    };
    consume_code(call, &account, request.code.as_ref()).await?;
    let session = open_session(call, &account).await?;
    // The password or TOTP key may have changed while the credentials were being verified.
    let credentials = |user: &UserRecord| {
        let key = user.active_totp().map(|totp| totp.key.clone());
        (user.password_hash.clone(), key)
    };
    let (current, _) = call.look(|state| state.user(account.id).map(credentials))?;
    if current != Some(credentials(&account)) {
        let token = session.token.id;
        call.propose(name, Command::TokenRevoke { token }).await?;
        return Err(wrong_password());
    }
    Ok(session)
}

/// Creates a session for an authenticated user.
pub(super) async fn open_session(call: &Call, account: &UserRecord) -> Result<Session, ApiError> {
    let (secret, hash) = fresh_secret()?;
    let expires_at = after(call, call.context.auth.session_lasts);
    let id = TokenId::mint();
    let command = Command::TokenCreate {
        token: id,
        kind: TokenKind::Session,
        name: account.name.clone(),
        user: account.id,
        role: account.role,
        hash,
        expires_at,
    };
    let (revision, _) = call.propose(account.name.as_str(), command).await?;
    Ok(Session {
        token: TokenCreated {
            id,
            secret,
            expires_at,
            expiry_capped: false,
        },
        user: account.id,
        name: account.name.clone(),
        revision,
    })
}

/// The local user who has this name and password.
pub(super) async fn password_proves(
    call: &Call,
    name: &Name,
    password: Secret,
) -> Result<Option<UserRecord>, ApiError> {
    let auth = &call.context.auth;
    let (from, key) = (call.from.address(), name.key());
    auth.throttle.attempt(from, &key)?;
    let (found, _) = call.look(|state| state.user_named(name).cloned())?;
    let found = found.filter(|user| user.external.is_none());
    let phc = found.as_ref().map(|user| user.password_hash.clone());
    let right = auth.passwords.matches(password, phc).await?;
    let found = found.filter(|_| right);
    if found.is_some() {
        auth.throttle.succeeded(from, &key);
    }
    Ok(found)
}

/// Does not say which of them.
pub(super) fn wrong_password() -> ApiError {
    ApiError::new(
        ErrorCode::Unauthenticated,
        "incorrect user name or password",
        "check both, then try again",
    )
}

pub(super) async fn session_delete(call: Call) -> Result<Reply, ApiError> {
    let Caller::User { token, .. } = &call.caller else {
        return Err(ApiError::new(
            ErrorCode::NotFound,
            "the request has no token",
            "signing out requires a session",
        ));
    };
    let (revision, _) = call
        .propose("current", Command::TokenRevoke { token: *token })
        .await?;
    Ok(with_cookie((), revision, "", Duration::ZERO))
}

/// A fresh token's secret and its hash.
pub(super) fn fresh_secret() -> Result<(api::users::Secret, api::users::Secret), ApiError> {
    let secret = token::mint().map_err(|e| internal("the random number generator failed", &e))?;
    let hash = token::hash(&secret);
    Ok((secret, hash))
}

pub(super) fn after(call: &Call, time: Duration) -> Millis {
    let ms = u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
    Millis(call.context.now().0.saturating_add(ms))
}

pub(super) fn user(call: &Call, id: UserId) -> Result<User, ApiError> {
    let (found, _) = call.look(|state| state.user(id).map(|user| state.user_view(user)))?;
    found.ok_or_else(|| gone_meanwhile("user"))
}
