//! Identifies the caller of a request.

use std::time::Duration;

use api::ApiError;
use api::units::Millis;
use api::users::Secret;
use axum::http::request::Parts;
use axum::http::{Extensions, HeaderMap, header};
use hostd_state::transitions::tokens::TokenChange;
use hostd_state::{Command, Meta};

use super::Target;
use crate::auth::{Caller, Origin, token};
use crate::http::browser;
use crate::http::context::Context;
use crate::http::forwarding::ForwardedRequest;

/// How long a request waits for the end of a rotated token's previous secret to be committed.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the caller, which is [`Caller::Nobody`] without valid credentials. Fails only for a
/// browser's cross-origin request.
pub(super) async fn authenticate(
    target: &Target,
    from: Origin,
    forwarded: Option<&ForwardedRequest>,
    parts: &Parts,
) -> Result<Caller, ApiError> {
    if bearer(&parts.headers).is_none() {
        browser::check_origin(target.endpoint, parts)?;
    }
    let caller = match (forwarded, parts.extensions.get::<Caller>()) {
        (Some(forwarded), _) => forwarded.caller.clone(),
        // Only `server::client_as` sets the extension.
        (None, Some(caller)) => caller.clone(),
        (None, None) => identify(&target.context, from, &parts.headers),
    };
    confirm_rotation(&target.context, &caller, from, &parts.headers).await;
    Ok(caller)
}

/// The origin that the listener recorded for the connection. Without one, the peer is untrusted.
pub(in crate::http) fn origin(extensions: &Extensions) -> Origin {
    let origin = extensions.get::<Origin>().copied();
    origin.unwrap_or(Origin::Local { uid: u32::MAX })
}

/// The secret that a request carries, as a bearer token or in a cookie.
pub(in crate::http) fn credential(headers: &HeaderMap) -> Option<Secret> {
    bearer(headers).or_else(|| browser::session(headers))
}

pub(in crate::http) fn bearer(headers: &HeaderMap) -> Option<Secret> {
    let value = headers.get(header::AUTHORIZATION)?.to_str().ok()?;
    let (scheme, secret) = value.split_once(' ')?;
    scheme
        .eq_ignore_ascii_case("bearer")
        .then(|| Secret(secret.trim().to_owned()))
}

/// A credential takes precedence over the origin, so that the console can act as a user.
fn identify(context: &Context, from: Origin, headers: &HeaderMap) -> Caller {
    match credential(headers) {
        Some(secret) => context
            .read(|state| token::caller(state, &secret, context.now()))
            .unwrap_or(Caller::Nobody),
        None if from.is_console() => Caller::Console,
        None => Caller::Nobody,
    }
}

/// Ends a rotated token's previous secret when the new secret is first used. Without quorum the
/// request continues, and the next request tries again.
async fn confirm_rotation(context: &Context, caller: &Caller, from: Origin, headers: &HeaderMap) {
    let command = context.read(|state| {
        let own = caller
            .token_in(state)
            .filter(|it| it.previous().is_some())?;
        let hash = Some(token::hash(&credential(headers)?)).filter(|hash| *hash == own.hash)?;
        let (token, change) = (own.id, TokenChange::Confirm { hash });
        Some(Command::Token { token, change })
    });
    let (Some(command), Some(services)) = (command, context.installed()) else {
        return;
    };
    let budget = context.auth.writes.budget(caller, from);
    let proposal = Box::pin(services.cluster.propose(Meta::host(Millis::now()), command));
    if !matches!(
        tokio::time::timeout(CONFIRM_TIMEOUT, budget.in_flight(0, proposal)).await,
        Ok(Ok(Ok(_)))
    ) {
        tracing::warn!("could not end the previous secret of a rotated token");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_bearer_scheme_is_case_insensitive() {
        let with = |value: &str| {
            let mut headers = HeaderMap::new();
            headers.insert(header::AUTHORIZATION, value.parse().unwrap());
            bearer(&headers).map(|secret| secret.0)
        };
        assert_eq!(with("Bearer abc"), Some("abc".to_owned()));
        assert_eq!(with("bearer  abc "), Some("abc".to_owned()));
        assert_eq!(with("Basic abc"), None);
        assert_eq!(with("Bearer"), None);
    }
}
