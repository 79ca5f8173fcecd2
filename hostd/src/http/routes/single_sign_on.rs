//! Signing in through an identity provider. The callers of these endpoints are anonymous.

use api::ids::UserId;
use api::names::Ref;
use api::sign_in::{
    DevicePoll, DeviceSignIn, DeviceStatus, OidcCallback, OidcRedirect, SignIn, TerminalSignIn,
    TerminalSignInFinish, TerminalSignInStart,
};
use api::users::Secret;
use api::{ApiError, ErrorCode};
use axum::http::header;
use hostd_state::Command;
use hostd_state::records::users::ProviderRecord;
use hostd_state::transitions::identity::{ProviderChange, require_enabled};
use url::Url;

use super::identity_providers::{ProviderClient, client_of};
use super::setup::{Session, cookie_reply, fresh_secret, open_session, wrong_password};
use crate::auth::Throttle;
use crate::auth::providers::flow::{self, Flow, Purpose};
use crate::auth::providers::oidc::{DeviceProgress, Oidc};
use crate::auth::providers::{Identity, ProviderError};
use crate::http::browser;
use crate::http::call::{Call, Reply, object_of};
use crate::http::error::bad_request;
use crate::report::chain;

/// One sign-in attempt. The throttle counts the attempt until it succeeds.
struct Attempt<'a> {
    call: &'a Call,
    provider: &'a ProviderRecord,
    key: String,
}

pub(super) async fn ldap_sign_in(
    call: &Call,
    provider: &Ref,
    request: &SignIn,
) -> Result<Session, ApiError> {
    let (provider, ProviderClient::Ldap(directory)) = client_of(call, provider)? else {
        return Err(ApiError::new(
            ErrorCode::Invalid,
            "an OIDC provider does not accept passwords",
            "sign in with the dashboard or `lqx login --provider`",
        ));
    };
    require_enabled(&provider.spec)?;
    if request.code.is_some() {
        return Err(bad_request("one-time codes apply only to local users"));
    }
    let name = format!("{}@{}", request.name.key(), provider.spec.name);
    let attempt = Attempt::start(call, &provider, &name)?;
    let result = directory.authenticate(request.name.as_str(), &request.password);
    match attempt.check(result.await).await? {
        Some(identity) => {
            let session = attempt.complete(identity).await?;
            attempt.throttle().succeeded(call.from.address(), &name);
            Ok(session)
        }
        None => {
            call.note(&name, "unauthenticated").await?;
            Err(wrong_password())
        }
    }
}

pub(super) async fn oidc_start(call: Call) -> Result<Reply, ApiError> {
    let (provider, oidc) = oidc_client(&call)?;
    let redirect = redirect_uri(&call, &provider)?;
    let flow = Flow::new(&provider.flow_key, fresh_secret()?.0, call.context.now());
    let attempt = Attempt::start(&call, &provider, &flow.id)?;
    let url = oidc.authorization_url(&flow, &redirect).await;
    let url = attempt.check(url).await?.into();
    let sealed = flow.seal(Purpose::Browser(redirect.as_str()));
    let body = axum::Json(OidcRedirect { url });
    Ok(browser::with_flow_cookie(body, &sealed, flow::LIFETIME))
}

pub(super) async fn oidc_finish(call: Call) -> Result<Reply, ApiError> {
    let callback: OidcCallback = call.body()?;
    let (provider, oidc) = oidc_client(&call)?;
    let redirect = redirect_uri(&call, &provider)?;
    let purpose = Purpose::Browser(redirect.as_str());
    let flow = browser::flow(&call.headers)
        .and_then(|sealed| Flow::open(&provider.flow_key, purpose, &sealed, call.context.now()))
        .filter(|flow| flow.state() == callback.state.0)
        .ok_or_else(unknown_flow)?;
    let attempt = Attempt::start(&call, &provider, &flow.id)?;
    let identity = oidc.redeem_code(&flow, &redirect, callback.code).await;
    let session = attempt.complete(attempt.check(identity).await?).await?;
    attempt.end_flow();
    cookie_reply(&call, &session)
}

pub(super) async fn oidc_device_start(call: Call) -> Result<Reply, ApiError> {
    let (provider, oidc) = oidc_client(&call)?;
    let mut flow = Flow::new(&provider.flow_key, fresh_secret()?.0, call.context.now());
    let attempt = Attempt::start(&call, &provider, &flow.id)?;
    let grant = attempt.check(oidc.start_device_flow(&flow).await).await?;
    flow.device_code = grant.device_code;
    let started = DeviceSignIn {
        handle: flow.seal(Purpose::Device),
        verification_url: grant.verification_url,
        user_code: grant.user_code,
        interval_seconds: grant.interval_seconds,
    };
    Reply::json(&started, None)
}

pub(super) async fn oidc_device_poll(call: Call) -> Result<Reply, ApiError> {
    let DevicePoll { handle } = call.body()?;
    let (provider, oidc) = oidc_client(&call)?;
    let flow = Flow::open(
        &provider.flow_key,
        Purpose::Device,
        &handle,
        call.context.now(),
    );
    let flow = flow.ok_or_else(unknown_flow)?;
    let attempt = Attempt::start(&call, &provider, &flow.id)?;
    let progress = oidc.poll_device_flow(&flow).await;
    let progress = attempt.check(progress).await?;
    let slow_down = matches!(progress, DeviceProgress::SlowDown);
    let session = match progress {
        DeviceProgress::Complete(identity) => Some(attempt.complete(identity).await?),
        DeviceProgress::Pending | DeviceProgress::SlowDown => None,
    };
    if session.is_some() {
        attempt.end_flow();
    } else {
        attempt.cancel();
    }
    let revision = session.as_ref().map(|session| session.revision);
    let (session, user) = session.map(|it| (it.token, it.name)).unzip();
    let status = DeviceStatus {
        session,
        user,
        slow_down,
    };
    Reply::json(&status, revision)
}

pub(super) async fn oidc_terminal_start(call: Call) -> Result<Reply, ApiError> {
    let request: TerminalSignInStart = call.body()?;
    let (provider, oidc) = oidc_client(&call)?;
    let redirect = return_page(&request.origin, &provider);
    let redirect = redirect.ok_or_else(|| bad_request("`origin` must be a URL"))?;
    let mut flow = Flow::new(&provider.flow_key, fresh_secret()?.0, call.context.now());
    flow.device_code = Secret(redirect.to_string());
    let attempt = Attempt::start(&call, &provider, &flow.id)?;
    let url = oidc.authorization_url(&flow, &redirect).await;
    let url = attempt.check(url).await?.into();
    Reply::json(
        &TerminalSignIn::new(flow.seal(Purpose::Terminal), url),
        None,
    )
}

/// PKCE ties the code to the flow, so the code of another sign-in is refused.
pub(super) async fn oidc_terminal_finish(call: Call) -> Result<Reply, ApiError> {
    let TerminalSignInFinish { handle, code, .. } = call.body()?;
    let (provider, oidc) = oidc_client(&call)?;
    let now = call.context.now();
    let flow = Flow::open(&provider.flow_key, Purpose::Terminal, &handle, now);
    let flow = flow.ok_or_else(unknown_flow)?;
    let redirect = Url::parse(&flow.device_code.0).map_err(|_| unknown_flow())?;
    let attempt = Attempt::start(&call, &provider, &flow.id)?;
    let identity = oidc.redeem_code(&flow, &redirect, code).await;
    let session = attempt.complete(attempt.check(identity).await?).await?;
    attempt.end_flow();
    let status = DeviceStatus {
        session: Some(session.token),
        user: Some(session.name),
        slow_down: false,
    };
    Reply::json(&status, session.revision)
}

impl<'a> Attempt<'a> {
    fn start(call: &'a Call, provider: &'a ProviderRecord, key: &str) -> Result<Self, ApiError> {
        let throttle = &call.context.auth.providers.throttle;
        throttle.attempt(call.from.address(), key)?;
        Ok(Self {
            call,
            provider,
            key: key.to_owned(),
        })
    }

    fn throttle(&self) -> &Throttle {
        &self.call.context.auth.providers.throttle
    }

    fn cancel(&self) {
        self.throttle().cancel(self.call.from.address(), &self.key);
    }

    /// Takes back the attempts of a completed OIDC flow, including the request that started it.
    fn end_flow(&self) {
        let address = self.call.from.address();
        self.throttle().cancel_all(address, &self.key);
    }

    /// Audits a rejection. The cause of an outage names internal servers, so it goes to the log.
    async fn check<T>(&self, result: Result<T, ProviderError>) -> Result<T, ApiError> {
        let provider = self.provider.spec.name.as_str();
        match result {
            Ok(value) => Ok(value),
            Err(ProviderError::Rejected(reason)) => {
                self.call.note(provider, "unauthenticated").await?;
                Err(ApiError::new(
                    ErrorCode::Unauthenticated,
                    format!("the sign-in through `{provider}` failed: {reason}"),
                    "try again; if the error persists, ask an administrator",
                ))
            }
            Err(error) => {
                // A protocol error can follow a password check, so it stays counted.
                if !matches!(
                    error,
                    ProviderError::Protocol(_)
                        | ProviderError::Status(..)
                        | ProviderError::TooMany(_)
                ) {
                    self.cancel();
                }
                tracing::warn!(provider, error = chain(&error), "identity provider failed");
                Err(ApiError::new(
                    ErrorCode::Unavailable,
                    format!("identity provider `{provider}` is unavailable"),
                    "try again later, or sign in as a local user; the host log has the cause",
                ))
            }
        }
    }

    /// Creates or updates the user's account and opens a session.
    async fn complete(&self, mut identity: Identity) -> Result<Session, ApiError> {
        let call = self.call;
        call.look(|state| identity.limit_groups(state, self.provider))?;
        let verified = self.check(identity.verified(self.provider)).await?;
        let object = format!("{}:{}", self.provider.spec.name, verified.subject);
        let command = Command::IdentityProvider {
            provider: self.provider.id,
            change: ProviderChange::SignIn(verified),
        };
        let (_, outcome) = call.propose(&object, command).await?;
        let id = UserId(object_of(&outcome)?);
        let account = call.now("user", |state| state.user(id).cloned())?;
        open_session(call, &account).await
    }
}

fn oidc_client(call: &Call) -> Result<(ProviderRecord, Oidc), ApiError> {
    let (provider, ProviderClient::Oidc(oidc)) = client_of(call, &call.reference("provider")?)?
    else {
        return Err(ApiError::new(
            ErrorCode::Invalid,
            "this provider uses LDAP",
            "sign in with a user name and password",
        ));
    };
    require_enabled(&provider.spec)?;
    Ok((provider, oidc))
}

/// The dashboard page that completes the sign-in. Each provider has its own, which prevents mix-up
/// attacks (RFC 9700 §4.4.2.2). The provider accepts only registered URIs.
fn redirect_uri(call: &Call, provider: &ProviderRecord) -> Result<Url, ApiError> {
    let origin = call.headers.get(header::ORIGIN);
    let url = origin.and_then(|origin| return_page(origin.to_str().ok()?, provider));
    url.ok_or_else(|| bad_request("the code flow requires a browser's `Origin` header"))
}

fn return_page(origin: &str, provider: &ProviderRecord) -> Option<Url> {
    let path = format!("/sign-in/{}", provider.spec.name);
    Url::parse(origin).ok()?.join(&path).ok()
}

fn unknown_flow() -> ApiError {
    ApiError::new(
        ErrorCode::Unauthenticated,
        "the sign-in has expired or was not started by this client",
        "start the sign-in again",
    )
}
