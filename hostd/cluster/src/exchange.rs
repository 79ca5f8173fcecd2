//! One AppendEntries request to a member, which outlives openraft's timeout.
//!
//! openraft drops a request after one heartbeat interval, whatever its size, and then asks for the
//! same entries again. A large entry, a slow disk or a distant member would never finish. So the
//! request runs in a task, and openraft's retries wait for that task.
//!
//! openraft dates a late reply by its retry. That date only reaches `millis_since_quorum_ack`,
//! which must therefore stay unused: `heartbeats` dates each reply by its own request.

use std::mem;
use std::time::Duration;

use api::ids::HostId;
use bytes::Bytes;
use hostd_sys::tasks::spawn;
use openraft::error::Unreachable;
use openraft::raft::AppendEntriesRequest;
use tokio_util::task::AbortOnDropHandle;

use super::heartbeats::{Appended, Heartbeats};
use super::log::Log;
use super::types::{LogId, TypeConfig};
use super::wire;
use crate::peers::SHORT_CALL_LEN_MAX;

/// The longest wait for a reply. A broken connection is noticed sooner.
const REPLY_TIMEOUT: Duration = Duration::from_secs(60);

/// A request in flight. Dropping it cancels the request.
pub(super) struct Exchange {
    message: Message,
    previous: Option<LogId>,
    /// The last entry that the request carries.
    pub(super) last: Option<LogId>,
    task: AbortOnDropHandle<Appended>,
    was_awaited: bool,
}

#[derive(Clone)]
struct Message {
    host: HostId,
    log: Log,
    heartbeats: Heartbeats,
    committed: Option<LogId>,
    body: Bytes,
}

impl Exchange {
    /// Starts sending the request's entries that fit into `len_max` bytes, but at least one.
    pub(super) fn start(
        host: HostId,
        log: &Log,
        heartbeats: &Heartbeats,
        request: &AppendEntriesRequest<TypeConfig>,
        len_max: usize,
    ) -> Result<Self, serde_json::Error> {
        let (body, count) = wire::append_encode(request, len_max)?;
        let message = Message {
            host,
            log: log.clone(),
            heartbeats: heartbeats.clone(),
            committed: request.leader_commit,
            body: body.into(),
        };
        let (first, vote) = (message.clone(), request.vote);
        let task = spawn(async move {
            let sending = first.heartbeats.during(host, vote, first.send());
            let reply = tokio::time::timeout(REPLY_TIMEOUT, sending).await;
            reply.unwrap_or_else(|elapsed| Err(Unreachable::new(&elapsed)))
        });
        Ok(Self {
            message,
            previous: request.prev_log_id,
            last: request.entries[..count].last().map(|entry| entry.log_id),
            task: AbortOnDropHandle::new(task),
            was_awaited: false,
        })
    }

    /// Whether this exchange's reply also answers a later request under the same vote.
    pub(super) fn serves(&self, request: &AppendEntriesRequest<TypeConfig>) -> bool {
        let fits = match (self.last, request.entries.last()) {
            (Some(sent), Some(wanted)) => sent.index <= wanted.log_id.index,
            // A request without entries exists to reach the member now, with the current commit.
            (None, None) => {
                !self.task.is_finished() && self.message.committed == request.leader_commit
            }
            (Some(_), None) | (None, Some(_)) => false,
        };
        fits && self.previous == request.prev_log_id
    }

    /// Waits for the reply. May be cancelled and called again, but not after it has returned.
    pub(super) async fn reply(&mut self) -> Appended {
        // A copy of a short request is cheap, and may pass a first attempt that is stuck. It has
        // the same entries, because each further one would cost a slow follower another flush.
        let is_retry = mem::replace(&mut self.was_awaited, true);
        let repeats = is_retry && self.message.body.len() <= SHORT_CALL_LEN_MAX;
        let Self { message, task, .. } = self;
        tokio::select! {
            biased;
            first = task => first.unwrap_or_else(|error| Err(Unreachable::new(&error))),
            copy = message.send(), if repeats => copy,
        }
    }
}

impl Message {
    async fn send(&self) -> Appended {
        // An entry is not called committed before this host's disk has it (`log` says why).
        if let Some(committed) = self.committed {
            let kept = self.log.kept(committed.index).await;
            kept.map_err(|error| Unreachable::new(&error))?;
        }
        self.heartbeats.append(self.host, self.body.clone()).await
    }
}
