//! The connection to the cluster: settings, retries and waiting for tasks.

use std::sync::Arc;
use std::time::{Duration, Instant};

use api::client::{Client, ClientError};
use api::endpoints::{self, Info};
use api::users::Secret;
use api::{ApiError, ErrorCode};
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use crate::error::{Error, Result, found};
use crate::run::Run;
use crate::schema::{Attribute, string};
use crate::value::{items, text};

/// How long a request is repeated. A new leader is elected, and the cluster's address has moved to
/// another host, well within this time.
const RETRY_FOR: Duration = Duration::from_secs(30);

#[derive(Clone)]
pub struct Cluster {
    pub client: Client,
    pub run: Arc<Run>,
    interrupted: CancellationToken,
}

pub fn settings() -> Vec<Attribute> {
    vec![
        string(
            "address",
            "The cluster's address or a host's. Default: `LQX_ADDRESS`.",
        ),
        string(
            "fingerprint",
            "The fingerprint of the cluster's CA. Default: `LQX_FINGERPRINT`.",
        ),
        string("token", "An API token. Default: `LQX_TOKEN`.").secret(),
        string(
            "project",
            "The project of new objects and of names. Default: `LQX_PROJECT`.",
        ),
    ]
}

impl Cluster {
    pub fn new(config: &Value, interrupted: CancellationToken) -> Result<Self> {
        let setting = |name: &str| {
            let variable = format!("LQX_{}", name.to_uppercase());
            let value = match &config[name] {
                Value::Null => std::env::var(&variable).unwrap_or_default(),
                // A value that is not known yet must not fall back to another cluster's variable.
                value => text(value).to_owned(),
            };
            match value.trim() {
                "" => Err(Error::Config(format!(
                    "set the provider's `{name}`, or {variable}"
                ))),
                value => Ok(value.to_owned()),
            }
        };
        let fingerprint = (setting("fingerprint")?.parse())
            .map_err(|error| Error::Config(format!("invalid `fingerprint`: {error}")))?;
        let client = Client::https(&setting("address")?, fingerprint)?;
        let client = client.with_token(Secret(setting("token")?));
        let cluster = Self {
            client,
            run: Arc::default(),
            interrupted,
        };
        match setting("project") {
            Err(error) if !config["project"].is_null() => Err(error),
            project => cluster.in_project(&project.ok().into()),
        }
    }

    /// Selects the project in which objects are created and names are resolved, if one is given.
    pub fn in_project(&self, project: &Value) -> Result<Self> {
        let mut cluster = self.clone();
        if project.is_string() {
            let project = serde_json::from_value::<api::names::Ref>(project.clone())
                .map_err(|error| Error::Config(format!("invalid project: {error}")))?;
            cluster.client = cluster.client.with_project(project);
        }
        Ok(cluster)
    }

    /// The same connection, whose requests may end a protection if `accepts` is true.
    pub fn accepting_risk(&self, accepts: bool) -> Self {
        let mut cluster = self.clone();
        cluster.client = cluster.client.accepting_risk(accepts);
        cluster
    }

    /// The same connection for cleaning up after an interruption.
    pub fn uninterruptible(&self) -> Self {
        Self {
            interrupted: CancellationToken::new(),
            ..self.clone()
        }
    }

    /// Runs `work` unless the user interrupts the run.
    pub async fn interruptible<T>(&self, work: impl Future<Output = T>) -> Result<T> {
        (self.interrupted.run_until_cancelled(work).await).ok_or(Error::Interrupted)
    }

    pub async fn get(&self, endpoint: &Info, path: &[&str]) -> Result<Value> {
        self.request(endpoint, path, &[], None).await
    }

    /// Reads something optional with a single short attempt. Returns null if that fails.
    pub async fn try_get(&self, endpoint: &Info, path: &[&str]) -> Value {
        let client = self
            .client
            .clone()
            .with_reply_within(Duration::from_secs(5));
        client
            .call_untyped(endpoint, path, &[], None, None)
            .await
            .unwrap_or_default()
    }

    /// Sends a change, and returns the reply without waiting for its task.
    pub async fn send(&self, endpoint: &Info, path: &[&str], body: &Value) -> Result<Value> {
        self.request(endpoint, path, &[], (!body.is_null()).then_some(body))
            .await
    }

    /// Sends a change, and waits for its task if it has one.
    pub async fn change(&self, endpoint: &Info, path: &[&str], body: &Value) -> Result<Value> {
        let reply = self.send(endpoint, path, body).await?;
        self.wait(&reply["task"]).await?;
        Ok(reply)
    }

    /// Asks a guest to shut down. Only a `timeout` in seconds allows a power-off.
    pub async fn shut_down(&self, vm: &str, timeout: Option<u64>) -> Result<()> {
        let (path, timeout) = ([vm], timeout.map(|it| it.to_string()));
        let query = Vec::from_iter(timeout.as_deref().map(|it| ("timeout", it)));
        let reply = self.request(&endpoints::vm_stop.info, &path, &query, None);
        self.wait(&reply.await?["task"]).await
    }

    /// The effects of a request that need consent. Empty if the cluster does not say.
    pub async fn risks(&self, endpoint: &Info, parameters: Value, body: &Value) -> Vec<String> {
        let request =
            json!({"operation": endpoint.name, "parameters": parameters, "body": body.to_string()});
        let body = json!({"requests": [request]});
        let cost = self.send(&endpoints::dry_run.info, &[], &body).await;
        let cost = cost.unwrap_or_default();
        let effects = items(&cost["effects"]).iter();
        let risks = effects.filter(|it| it["needs_consent"] == true);
        risks.map(|it| text(&it["message"]).to_owned()).collect()
    }

    pub async fn wait(&self, task: &Value) -> Result<()> {
        let Some(task) = task.as_str() else {
            return Ok(());
        };
        loop {
            let path = [task];
            let poll = self.request(&endpoints::task_get.info, &path, &[("wait", "30")], None);
            let reply = self.interruptible(poll).await??;
            if let Some(result) = result_of(&reply) {
                return Ok(result.map_err(ClientError::TaskFailed)?);
            }
        }
    }

    /// Sends a request. The code `not_found` in its error never stands for the selected project.
    async fn request(
        &self,
        endpoint: &Info,
        path: &[&str],
        query: &[(&str, &str)],
        body: Option<&Value>,
    ) -> Result<Value> {
        let outcome = self.repeat(endpoint, path, query, body).await;
        let refusal = outcome.as_ref().err().and_then(Error::code);
        if let (Some(ErrorCode::NotFound), Some(project)) = (refusal, self.client.project()) {
            // Every token may make this request, which names nothing but the project.
            let probe = &endpoints::session_actions.info;
            if found(self.repeat(probe, &[], &[], None).await)?.is_none() {
                let error = Error::Config(format!("no such project: `{project}`"));
                return Err(error.advise(
                    "Check LQX_PROJECT, the provider's `project`, `project_id`, and the token's \
                     grants.",
                ));
            }
        }
        outcome
    }

    /// Every attempt has the same idempotency key, so a change is applied once.
    async fn repeat(
        &self,
        endpoint: &Info,
        path: &[&str],
        query: &[(&str, &str)],
        body: Option<&Value>,
    ) -> Result<Value> {
        let key = endpoint.keyed().then(|| uuid::Uuid::new_v4().to_string());
        let repeatable = key.is_some() || !endpoint.writes();
        let (started, mut pause) = (Instant::now(), Duration::from_millis(250));
        loop {
            match (self
                .client
                .call_untyped(endpoint, path, query, body, key.as_deref()))
            .await
            {
                Err(error)
                    if repeatable && is_transient(&error) && started.elapsed() < RETRY_FOR =>
                {
                    self.interruptible(tokio::time::sleep(pause)).await?;
                    pause = (pause * 2).min(Duration::from_secs(4));
                }
                other => return Ok(other?),
            }
        }
    }
}

fn is_transient(error: &ClientError) -> bool {
    use ErrorCode::{RateLimited, Timeout, Unavailable};
    matches!(
        error,
        ClientError::Connect { .. } | ClientError::Broken(_) | ClientError::Timeout(_)
    ) || matches!(error.code(), Some(RateLimited | Timeout | Unavailable))
}

/// The result of a task that has ended. A newer host can send an unknown phase or error code.
fn result_of(task: &Value) -> Option<std::result::Result<(), ApiError>> {
    let (phase, error) = (&task["phase"], &task["phase"]["failed"]["error"]);
    let other = |message: &str, hint: &str| ApiError::new(ErrorCode::Internal, message, hint);
    if phase == "succeeded" {
        Some(Ok(()))
    } else if error.is_object() {
        let unknown = |_| other(text(&error["message"]), text(&error["hint"]));
        Some(Err(
            serde_json::from_value(error.clone()).unwrap_or_else(unknown)
        ))
    } else if task["ended_at"].is_number() {
        Some(Err(other(
            &format!("the task ended as {phase}"),
            "update this provider",
        )))
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::result_of;

    #[test]
    fn a_task_of_a_newer_host_is_awaited_and_keeps_its_error() {
        assert!(result_of(&json!({"phase": "later"})).is_none());
        assert!(
            result_of(&json!({"phase": "later", "ended_at": 1}))
                .unwrap()
                .is_err()
        );
        let error = json!({"code": "later", "message": "the cause", "hint": "the remedy"});
        let result = result_of(&json!({"phase": {"failed": {"error": error}}}));
        assert_eq!(result.unwrap().unwrap_err().message, "the cause");
    }
}
