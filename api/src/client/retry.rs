//! Sends a request whose body is in memory, and repeats it while the host limits the write rate.

use std::time::{Duration, Instant};

use bytes::Bytes;
use hyper::{StatusCode, header};
use uuid::Uuid;

use super::connection::{self, ReplyStream};
use super::{Client, ClientError, finish};
use crate::endpoints::{IDEMPOTENCY_KEY, Info};

/// A longer `Retry-After` comes from the sign-in throttle, of which the user must learn at once.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(2);
const RETRY_FOR: Duration = Duration::from_secs(30);
const FIRST_PAUSE: Duration = Duration::from_millis(250);
const PAUSE_MAX: Duration = Duration::from_secs(4);

impl Client {
    /// Returns the first reply that is not a brief 429, which means that nothing was executed.
    ///
    /// With `reuse`, the request may take an idle connection, and is repeated once if that breaks.
    pub(super) async fn send_with_retries(
        &self,
        info: &Info,
        uri: &str,
        json: Option<Bytes>,
        key: Option<&str>,
        mut reuse: bool,
    ) -> Result<ReplyStream, ClientError> {
        // The caller must get the 429, and not a timeout that leaves the outcome open.
        let deadline = Instant::now() + RETRY_FOR.min(self.reply_within / 2);
        let mut backoff = FIRST_PAUSE;
        loop {
            let mut request = self.request(info, uri)?;
            if let Some(key) = key {
                request = request.header(IDEMPOTENCY_KEY, key);
            }
            if json.is_some() {
                request = request.header(header::CONTENT_TYPE, "application/json");
            }
            let request = finish(request, connection::whole(json.clone().unwrap_or_default()))?;
            let reply = match self.connections.send(request, reuse).await {
                // The host can close an idle connection just as it is used.
                Err(ClientError::Broken(_)) if reuse => {
                    reuse = false;
                    continue;
                }
                sent => sent?,
            };
            let pause = retry_after(&reply).map(|least| with_jitter(least.max(backoff)));
            let Some(pause) = pause.filter(|pause| Instant::now() + *pause < deadline) else {
                return Ok(reply);
            };
            // Reading the refusal frees the connection for the next attempt.
            drop(self.receive(reply).await);
            tokio::time::sleep(pause).await;
            backoff = PAUSE_MAX.min(backoff * 2);
        }
    }
}

fn retry_after(stream: &ReplyStream) -> Option<Duration> {
    let reply = &stream.reply;
    let seconds = reply.headers().get(header::RETRY_AFTER)?.to_str().ok()?;
    let pause = Duration::from_secs(seconds.parse().ok()?);
    (reply.status() == StatusCode::TOO_MANY_REQUESTS && pause <= RETRY_AFTER_MAX).then_some(pause)
}

/// Adds up to half, so that parallel requests do not return together.
fn with_jitter(pause: Duration) -> Duration {
    let random = Uuid::new_v4().as_bytes()[0];
    pause + pause * u32::from(random) / 512
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
    use tokio::net::UnixListener;

    use super::*;
    use crate::ErrorCode;

    /// Calls a server that refuses one request for each `Retry-After` value, and then accepts.
    /// Returns the result, and the idempotency key of each attempt.
    async fn call(refusals: &[u64], within: Duration) -> (Result<(), ClientError>, Vec<String>) {
        let path = std::env::temp_dir().join(format!("lqx-{}.sock", Uuid::new_v4()));
        let listener = UnixListener::bind(&path).unwrap();
        let mut keys = Vec::new();
        let serve = async {
            let mut refusals = refusals.iter();
            while let Ok((stream, _)) = listener.accept().await {
                let mut lines = BufReader::new(stream).lines();
                while let Some(line) = lines.next_line().await.unwrap().filter(|it| !it.is_empty())
                {
                    keys.extend(line.strip_prefix("idempotency-key: ").map(str::to_owned));
                }
                let body = r#"{"code":"rate_limited","message":"too many","hint":"wait"}"#;
                let reply = match refusals.next() {
                    None => "HTTP/1.1 204 No Content\r\nconnection: close\r\n\r\n".to_owned(),
                    Some(seconds) => format!(
                        "HTTP/1.1 429 Too Many Requests\r\nretry-after: {seconds}\r\n\
                         connection: close\r\ncontent-length: {}\r\n\r\n{body}",
                        body.len()
                    ),
                };
                let mut stream = lines.into_inner().into_inner();
                stream.write_all(reply.as_bytes()).await.unwrap();
            }
        };
        let client = Client::unix(&path).with_reply_within(within);
        let result = tokio::select! {
            () = serve => panic!("the server has stopped"),
            result = client.session_delete() => result,
        };
        std::fs::remove_file(&path).unwrap();
        (result, keys)
    }

    #[tokio::test]
    async fn a_brief_429_is_retried_with_the_same_key() {
        let (result, keys) = call(&[0, 0], Duration::from_secs(75)).await;
        result.unwrap();
        assert_eq!(keys, [keys[0].as_str(); 3]);
    }

    #[tokio::test]
    async fn a_429_is_returned_if_its_wait_is_long_or_would_cause_a_timeout() {
        for (retry_after, within) in [(3, 75), (2, 4)] {
            let (result, keys) = call(&[retry_after], Duration::from_secs(within)).await;
            assert_eq!(result.unwrap_err().code(), Some(ErrorCode::RateLimited));
            assert_eq!(keys.len(), 1);
        }
    }
}
