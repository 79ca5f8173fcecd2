//! Calls with untyped JSON, for tools that map requests and replies by table.

use serde_json::Value;

use super::{Client, ClientError, push_escaped, uri};
use crate::endpoints::Info;

impl Client {
    /// Calls an endpoint with a JSON body, if any. An empty reply is returned as `null`.
    ///
    /// The caller chooses the idempotency `key`, and so can repeat the call safely.
    pub async fn call_untyped(
        &self,
        info: &Info,
        path: &[&str],
        query: &[(&str, &str)],
        body: Option<&Value>,
        key: Option<&str>,
    ) -> Result<Value, ClientError> {
        let path = path.iter().map(|part| part as _).collect::<Vec<_>>();
        let mut uri = uri(info, &path, &[]);
        for (index, (name, value)) in query.iter().enumerate() {
            uri.push(if index == 0 { '?' } else { '&' });
            push_escaped(&mut uri, name);
            uri.push('=');
            push_escaped(&mut uri, value);
        }
        let body = body.map(serde_json::to_vec).transpose();
        let reply = (self.exchange_at(info, uri, body, key.map(str::to_owned))).await?;
        if reply.is_empty() {
            return Ok(Value::Null);
        }
        serde_json::from_slice(&reply).map_err(|error| ClientError::Protocol(error.to_string()))
    }
}
