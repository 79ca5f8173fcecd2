//! Clients of identity providers. Each client turns credentials into an [`Identity`].
//!
//! Nothing is cached and no connection is kept. Requests to a provider have their own concurrency
//! limit, deadline and throttle, so a provider that hangs cannot delay a local sign-in.

mod active_directory;
pub(crate) mod flow;
mod id_token;
pub(crate) mod ldap;
mod ldap_transport;
pub(crate) mod oidc;

use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use api::identity::{IdentityProviderSpec, ProviderSettings};
use api::ids::{IdentityProviderId, UserId};
use api::names::Name;
use api::{ApiError, ErrorCode};
use hostd_state::State;
use hostd_state::records::users::ProviderRecord;
use hostd_state::transitions::identity::{GROUPS_MAX, VerifiedUser, is_valid_text};
use tokio::sync::Semaphore;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

use super::Throttle;
use crate::outbound::download::{DownloadError, Loopback, Policy};
use crate::outbound::tls::connector;

/// Concurrent operations for each provider, on each host.
const OPERATIONS_MAX: usize = 8;
const QUEUE_TIMEOUT: Duration = Duration::from_secs(2);
/// For all requests of one operation together.
const OPERATION_TIMEOUT: Duration = Duration::from_secs(15);
/// For one HTTP response, or all responses on one LDAP connection.
const RESPONSE_LEN_MAX: usize = 1 << 20;
/// For a provider's settings, secret and CA certificates together, as JSON.
const SPEC_LEN_MAX: usize = 64 * 1024;

/// Why a provider did not authenticate a user.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ProviderError {
    #[error("{0}")]
    Settings(&'static str),
    #[error(transparent)]
    Transport(#[from] DownloadError),
    #[error("no answer within {} seconds", OPERATION_TIMEOUT.as_secs())]
    Timeout,
    #[error("{OPERATIONS_MAX} other requests are waiting for an answer")]
    Busy,
    #[error("the search in `{0}` matched too many entries")]
    TooMany(String),
    #[error("the request for {0} failed with status {1} {2}")]
    Status(&'static str, hyper::StatusCode, String),
    /// The provider is misconfigured or violates its protocol.
    #[error("{0}")]
    Protocol(String),
    /// The provider or its answer rejects this sign-in.
    #[error("{0}")]
    Rejected(String),
}

/// A user whom a provider has authenticated.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Identity {
    pub(crate) subject: String,
    pub(crate) username: String,
    pub(crate) groups: BTreeSet<String>,
}

/// Limits on the requests to all providers.
#[derive(Debug)]
pub struct Providers {
    /// Separate from the throttle of local accounts, which an outage must not fill.
    pub(crate) throttle: Throttle,
    loopback: Loopback,
    slots: Mutex<HashMap<IdentityProviderId, Arc<Semaphore>>>,
}

/// How to reach one provider.
pub(crate) struct Transport {
    tls: TlsConnector,
    policy: Policy,
    slots: Arc<Semaphore>,
}

impl Providers {
    pub(super) fn new(throttle: Throttle, loopback: Loopback) -> Self {
        Self {
            throttle,
            loopback,
            slots: Mutex::default(),
        }
    }

    pub(crate) fn transport(
        &self,
        state: &State,
        provider: &ProviderRecord,
    ) -> Result<Transport, ProviderError> {
        let mut all = self.slots.lock().unwrap_or_else(PoisonError::into_inner);
        all.retain(|_, slots| Arc::strong_count(slots) > 1);
        let slots = all
            .entry(provider.id)
            .or_insert_with(|| Arc::new(Semaphore::new(OPERATIONS_MAX)));
        Ok(Transport {
            tls: trusted_authorities(&provider.spec)?,
            policy: Policy::of(state, self.loopback),
            slots: slots.clone(),
        })
    }
}

impl Transport {
    /// Runs an operation within the provider's concurrency limit and deadline.
    async fn limit<T>(
        &self,
        operation: impl Future<Output = Result<T, ProviderError>>,
    ) -> Result<T, ProviderError> {
        let Ok(Ok(_slot)) = timeout(QUEUE_TIMEOUT, self.slots.acquire()).await else {
            return Err(ProviderError::Busy);
        };
        let result = timeout(OPERATION_TIMEOUT, operation).await;
        result.unwrap_or(Err(ProviderError::Timeout))
    }
}

impl Identity {
    /// If the user has more groups than an account can store, keeps those that give a role.
    pub(crate) fn limit_groups(&mut self, state: &State, provider: &ProviderRecord) {
        if self.groups.len() > GROUPS_MAX {
            let prefix = format!("{}:", provider.spec.name);
            let entries = state.groups().iter().flat_map(|group| &group.external);
            let mapped: BTreeSet<_> = entries.filter_map(|it| it.strip_prefix(&prefix)).collect();
            self.groups.retain(|group| mapped.contains(group.as_str()));
        }
    }

    /// Prepares the command that creates or updates the user's account.
    pub(crate) fn verified(self, provider: &ProviderRecord) -> Result<VerifiedUser, ProviderError> {
        let (groups, invalid): (BTreeSet<_>, BTreeSet<_>) =
            self.groups.into_iter().partition(|it| is_valid_text(it));
        if !invalid.is_empty() {
            // Groups only add privileges, so the sign-in can continue without these.
            let (provider, count) = (provider.spec.name.as_str(), invalid.len());
            tracing::warn!(provider, count, "ignored groups with invalid names");
        }
        if groups.len() > GROUPS_MAX {
            return Err(ProviderError::Rejected(format!(
                "the user has more than {GROUPS_MAX} mapped groups"
            )));
        }
        if !is_valid_text(&self.subject) {
            let reason = "the user's ID is empty, too long or not printable";
            return Err(ProviderError::Rejected(reason.to_owned()));
        }
        let id = UserId::mint();
        Ok(VerifiedUser {
            provider_revision: provider.revision,
            subject: self.subject,
            groups,
            id,
            names: account_names(&self.username, &provider.spec.name, id),
        })
    }
}

/// `USER@PROVIDER` if that is a valid name, followed by a valid name with a random suffix.
fn account_names(username: &str, provider: &Name, id: UserId) -> Vec<Name> {
    let plain = username.replace(|c: char| !c.is_ascii_alphanumeric(), "-");
    let plain = match plain.trim_matches('-') {
        "" => "user",
        plain => plain,
    };
    let suffix = id.0.as_u128() as u32;
    let names = [
        format!("{username}@{provider}"),
        format!("{plain:.32}-{suffix:08x}@{provider}"),
    ];
    names.iter().filter_map(|name| name.parse().ok()).collect()
}

/// Checks the settings that the state machine cannot parse. Opens no connection.
pub(crate) fn validate(spec: &IdentityProviderSpec) -> Result<(), ApiError> {
    let result = trusted_authorities(spec).and_then(|_| match &spec.settings {
        _ if serde_json::to_vec(spec).is_ok_and(|json| json.len() > SPEC_LEN_MAX) => Err(
            ProviderError::Settings("the settings and CA certificates exceed 64 KiB"),
        ),
        ProviderSettings::Oidc(settings) => oidc::validate(settings),
        ProviderSettings::Ldap(settings) => ldap::validate(settings),
    });
    result.map_err(|error| {
        let hint = "correct the provider's settings";
        ApiError::new(ErrorCode::Invalid, error.to_string(), hint)
    })
}

fn trusted_authorities(spec: &IdentityProviderSpec) -> Result<TlsConnector, ProviderError> {
    connector(spec.ca_certificate.as_deref()).map_err(|_| DownloadError::Authority.into())
}

/// A provider's text, made safe for an error message.
fn excerpt(text: &str) -> String {
    let printable = text.chars().filter(|c| c.is_ascii_graphic() || *c == ' ');
    printable.take(200).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_username_yields_a_valid_account_name() {
        let provider: Name = "p".repeat(20).parse().unwrap();
        let long = "x".repeat(300);
        for username in ["", "o'brien", "\u{1b}[2J", "../admin", "*", " a", &long] {
            let names = account_names(username, &provider, UserId::mint());
            assert_eq!(names.len(), 1, "{username:?}");
            assert!(names[0].as_str().ends_with(&format!("@{provider}")));
        }
        let names = account_names("jörg@example.org", &provider, UserId::mint());
        assert_eq!(names[0].as_str(), format!("jörg@example.org@{provider}"));
        assert_eq!(names.len(), 2);
    }
}
