//! Managing and testing identity providers.

use api::identity::{IdentityProviderSpec, ProviderSettings, ProviderTest};
use api::ids::IdentityProviderId;
use api::names::Ref;
use api::sign_in::SignInProvider;
use api::{ApiError, ErrorCode};
use hostd_state::Command;
use hostd_state::records::users::ProviderRecord;
use hostd_state::transitions::identity::ProviderChange;

use super::setup::fresh_secret;
use crate::auth::providers::ldap::Directory;
use crate::auth::providers::oidc::Oidc;
use crate::auth::providers::{self, ProviderError};
use crate::http::call::{Call, Reply, object_of};
use crate::http::error::{internal, not_found};
use crate::report::chain;

const NOUN: &str = "identity provider";

/// A client for the provider's protocol.
pub(super) enum ProviderClient {
    Oidc(Oidc),
    Ldap(Directory),
}

pub(super) async fn identity_provider_list(call: Call) -> Result<Reply, ApiError> {
    call.list(|state| {
        let all = state.identity_providers();
        all.map(|it| state.identity_provider_view(it)).collect()
    })
}

pub(super) async fn sign_in_provider_list(call: Call) -> Result<Reply, ApiError> {
    call.list(|state| {
        let enabled = state.identity_providers().filter(|it| !it.spec.disabled);
        let shown = enabled.map(|provider| SignInProvider {
            name: provider.spec.name.clone(),
            protocol: provider.spec.settings.protocol(),
        });
        shown.collect()
    })
}

pub(super) async fn identity_provider_get(call: Call) -> Result<Reply, ApiError> {
    call.show("provider", |state, reference| {
        Some(state.identity_provider_view(state.identity_provider_ref(reference)?))
    })
}

pub(super) async fn identity_provider_create(call: Call) -> Result<Reply, ApiError> {
    let spec: IdentityProviderSpec = call.body()?;
    providers::validate(&spec)?;
    let (name, (flow_key, _)) = (spec.name.to_string(), fresh_secret()?);
    let change = ProviderChange::Create { spec, flow_key };
    save(&call, IdentityProviderId::mint(), &name, change).await
}

pub(super) async fn identity_provider_update(call: Call) -> Result<Reply, ApiError> {
    let spec: IdentityProviderSpec = call.body()?;
    let (provider, name) = target(&call)?;
    providers::validate(&spec)?;
    save(&call, provider, &name, ProviderChange::Update { spec }).await
}

pub(super) async fn identity_provider_options_set(call: Call) -> Result<Reply, ApiError> {
    let change = ProviderChange::Options(call.body()?);
    let (provider, name) = target(&call)?;
    save(&call, provider, &name, change).await
}

pub(super) async fn identity_provider_delete(call: Call) -> Result<Reply, ApiError> {
    let (provider, name) = target(&call)?;
    let change = ProviderChange::Delete;
    let command = Command::IdentityProvider { provider, change };
    call.commit(&name, command).await
}

pub(super) async fn identity_provider_test(call: Call) -> Result<Reply, ApiError> {
    let (provider, client) = client_of(&call, &call.reference("provider")?)?;
    let result = match client {
        ProviderClient::Oidc(oidc) => oidc.test().await,
        ProviderClient::Ldap(directory) => directory.test().await,
    };
    let name = provider.spec.name.as_str();
    let outcome = if result.is_ok() { "ok" } else { "unavailable" };
    call.note(name, outcome).await?;
    let checks = result.map_err(|error| {
        ApiError::new(
            ErrorCode::Unavailable,
            format!("the test of `{name}` failed: {}", chain(&error)),
            "check the provider's address, CA certificate and credentials",
        )
    })?;
    Reply::json(&ProviderTest { checks }, None)
}

/// Finds a provider and builds its client. Opens no connection.
pub(super) fn client_of(
    call: &Call,
    reference: &Ref,
) -> Result<(ProviderRecord, ProviderClient), ApiError> {
    let (found, _) = call.look(|state| {
        let provider = state.identity_provider_ref(reference)?;
        let transport = call.context.auth.providers.transport(state, provider);
        Some((provider.clone(), transport))
    })?;
    let (provider, transport) = found.ok_or_else(|| not_found(NOUN, reference))?;
    let transport = transport
        .map_err(|error: ProviderError| internal("the provider's settings are invalid", &error))?;
    let secret = provider.spec.secret.clone();
    let client = match provider.spec.settings.clone() {
        ProviderSettings::Oidc(settings) => ProviderClient::Oidc(Oidc {
            settings,
            secret,
            skip_user_info: provider.skip_user_info,
            device_secret: provider.spec.device_secret.clone(),
            transport,
        }),
        ProviderSettings::Ldap(settings) => ProviderClient::Ldap(Directory {
            settings,
            bind_password: secret,
            transport,
        }),
    };
    Ok((provider, client))
}

fn target(call: &Call) -> Result<(IdentityProviderId, String), ApiError> {
    let (id, name) = call.target("provider", |state, reference| {
        Some(state.identity_provider_ref(reference)?.id.0)
    })?;
    Ok((IdentityProviderId(id), name))
}

async fn save(
    call: &Call,
    provider: IdentityProviderId,
    name: &str,
    change: ProviderChange,
) -> Result<Reply, ApiError> {
    let command = Command::IdentityProvider { provider, change };
    let (revision, outcome) = call.propose(name, command).await?;
    let id = Ref::Id(object_of(&outcome)?);
    let saved = call.now(NOUN, |state| {
        Some(state.identity_provider_view(state.identity_provider_ref(&id)?))
    })?;
    Reply::json(&saved, revision)
}
