//! Recognizes the retry of a request by its `Idempotency-Key`.
//!
//! The state machine replays the outcome of a command. A retry must first reach it, although the
//! first attempt may have renamed or deleted the object in its path.

use api::ApiError;
use api::endpoints::{
    BodyKind, IDEMPOTENCY_KEY, IDEMPOTENCY_KEY_LEN_MAX, Info, Method, Removal, Schemas,
};
use api::units::Millis;
use axum::body::Body;
use axum::http::HeaderMap;
use axum::http::request::Parts;
use hostd_state::{Idempotency, Outcome};
use serde_json::Value;
use sha2::{Digest, Sha256};

use super::call::{Call, Reply};
use super::context::Context;
use super::dispatch::{Target, read_body};
use super::error::bad_request;
use crate::auth::Caller;
use crate::auth::token::hex;

/// The caller's earlier request with the same key.
struct FirstAttempt {
    revision: u64,
    digest: String,
    outcome: Outcome,
    /// Set if the outcome's object is in the trash.
    restorable_until: Option<Millis>,
}

/// Returns the reply to a repeated deletion, and redirects the `path` of a repeated rename to the
/// object. If this reads `body`, it puts the same bytes back.
pub(super) async fn replay(
    target: &Target,
    caller: &Caller,
    parts: &Parts,
    path: &mut [(String, String)],
    body: &mut Body,
) -> Result<Option<Reply>, ApiError> {
    let endpoint = target.endpoint;
    let Some(first) = first_attempt(&target.context, endpoint, caller, &parts.headers) else {
        return Ok(None);
    };
    let (json, _) = read_body(endpoint, &parts.headers, std::mem::take(body)).await?;
    if idempotency(endpoint, parts, &json)?.is_some_and(|it| it.digest == first.digest) {
        if let Some(reply) = first.deletion(endpoint) {
            return reply.map(Some);
        }
        first.follow_rename(endpoint, path);
    }
    *body = json.into();
    Ok(None)
}

/// Finds the first attempt of a request that could have renamed or deleted something.
fn first_attempt(
    context: &Context,
    endpoint: &Info,
    caller: &Caller,
    headers: &HeaderMap,
) -> Option<FirstAttempt> {
    if !endpoint.keyed() || endpoint.method == Method::Post || *caller == Caller::Nobody {
        return None;
    }
    let key = headers.get(IDEMPOTENCY_KEY)?.to_str().ok()?;
    context.read(|state| {
        let (revision, first) = state.remembered_request(caller.user(), key, context.now())?;
        let entry = first.outcome.object.and_then(|id| state.trash_view(id));
        Some(FirstAttempt {
            revision,
            digest: first.digest.clone(),
            outcome: first.outcome,
            restorable_until: entry.map(|it| it.expires_at),
        })
    })
}

impl FirstAttempt {
    /// The reply that the caller has already earned for a deletion. The object is no longer there to
    /// authorize the retry with.
    fn deletion(&self, endpoint: &Info) -> Option<Result<Reply, ApiError>> {
        let revision = self.revision;
        if endpoint.method != Method::Delete {
            return None;
        }
        if endpoint.reply == BodyKind::None {
            let revision = Some(revision);
            return Some(Ok(Reply::Empty { revision }));
        }
        let (id, task) = self.outcome.object.zip(self.outcome.task)?;
        let is_removal = (endpoint.reply_schema)(&mut Schemas::new())? == "Removal";
        let removal = Removal {
            id,
            task,
            revision,
            restorable_until: self.restorable_until,
        };
        is_removal.then(|| Reply::json(&removal, revision))
    }

    /// Replaces the name in the path with the ID of the object that had it at the first attempt.
    fn follow_rename(&self, endpoint: &Info, path: &mut [(String, String)]) {
        let can_rename = endpoint.path.ends_with('}') || endpoint.path.ends_with("/name");
        if let ([(_, reference)], Some(id), true) = (path, self.outcome.object, can_rename) {
            *reference = id.to_string();
        }
    }
}

impl Call {
    /// The revision and outcome of this request's first attempt, for a handler that could not
    /// authorize it again.
    pub(super) fn first_outcome(&self) -> Option<(u64, Outcome)> {
        let (request, now) = (self.idempotency.as_ref()?, self.context.now());
        self.context.read(|state| {
            let first = state.remembered_request(self.caller.user(), &request.key, now);
            let (revision, first) = first.filter(|it| it.1.digest == request.digest)?;
            Some((revision, first.outcome))
        })
    }
}

/// The request's key, with a digest of what the request asks.
pub(super) fn idempotency(
    endpoint: &Info,
    parts: &Parts,
    body: &[u8],
) -> Result<Option<Idempotency>, ApiError> {
    let Some(value) = (parts.headers.get(IDEMPOTENCY_KEY)).filter(|_| endpoint.keyed()) else {
        return Ok(None);
    };
    let key = value.to_str().unwrap_or_default();
    let visible = key.bytes().all(|b| b.is_ascii_graphic());
    if key.is_empty() || key.len() > IDEMPOTENCY_KEY_LEN_MAX || !visible {
        return Err(bad_request(format!(
            "an Idempotency-Key must have 1 to {IDEMPOTENCY_KEY_LEN_MAX} visible ASCII characters"
        )));
    }
    let mut digest = Sha256::new();
    digest.update(endpoint.name);
    digest.update([0]);
    digest.update(parts.uri.path());
    digest.update([0]);
    if endpoint.stores_secret() {
        let mut request = serde_json::from_slice(body).unwrap_or(Value::Null);
        remove_secrets(&mut request);
        digest.update(request.to_string());
    } else {
        digest.update(body);
    }
    // The reply to a plain deletion must not pass for that of a purge.
    let query = super::dispatch::query(endpoint, parts.uri.query().unwrap_or_default());
    if (query.iter().flatten()).any(|(name, value)| *name == "purge" && *value != 0) {
        digest.update("\0?purge");
    }
    if let Some(project) = parts.headers.get(api::projects::PROJECT_HEADER) {
        digest.update([0]);
        digest.update(project.as_bytes());
    }
    Ok(Some(Idempotency {
        key: key.to_owned(),
        digest: hex(&digest.finalize()),
    }))
}

fn is_secret(field: &str) -> bool {
    field == "url"
        || ["password", "passphrase", "secret"]
            .iter()
            .any(|it| field.contains(it))
}

fn remove_secrets(value: &mut Value) {
    if let Value::Object(fields) = value {
        fields.retain(|name, _| !is_secret(name));
        fields.values_mut().for_each(remove_secrets);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_secret_of_a_request_enters_its_digest() {
        let mut checked = 0;
        for endpoint in api::endpoints::all()
            .into_iter()
            .filter(|it| it.stores_secret())
        {
            let mut schemas = Schemas::new();
            (endpoint.request_schema)(&mut schemas);
            for schema in schemas.values() {
                let schema = serde_json::to_value(schema).unwrap();
                for (name, field) in schema["properties"].as_object().into_iter().flatten() {
                    if field.to_string().contains("schemas/Secret") {
                        assert!(is_secret(name), "{}: {name}", endpoint.name);
                        checked += 1;
                    }
                }
            }
        }
        assert!(checked >= 6);
    }
}
