//! The outcome of a command, and its record for retries with an idempotency key.

use std::collections::BTreeMap;

use api::ids::{TaskId, UserId};
use api::units::Millis;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::records::{Feature, State};

/// Answered requests kept.
pub const REQUESTS_MAX: usize = 4096;
/// Longest time an answered request is kept: retries come within minutes.
pub const REQUESTS_KEEP: Millis = Millis(24 * 3600 * 1000);

/// What the caller is answered.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Outcome {
    /// The object that was made or worked on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub object: Option<Uuid>,
    /// The task that will tell how it goes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub task: Option<TaskId>,
    /// This is the answer to an earlier request with the same idempotency key; nothing was done now.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub replayed: bool,
}

impl Outcome {
    /// Worked on this object, and that was all.
    pub(crate) fn object(id: Uuid) -> Self {
        Self {
            object: Some(id),
            ..Self::default()
        }
    }

    /// Works on this object; the task tells how it goes.
    pub(crate) fn task(id: Uuid, task: TaskId) -> Self {
        Self {
            object: Some(id),
            task: Some(task),
            replayed: false,
        }
    }
}

/// A request with an idempotency key that was answered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestRecord {
    /// Whose key.
    pub by: Option<UserId>,
    /// The key.
    pub key: String,
    /// What it stood for.
    pub digest: String,
    /// When it was answered.
    pub at: Millis,
    /// What was answered.
    pub outcome: Outcome,
}

impl State {
    /// The request that a user made with this key, and its revision.
    pub fn remembered_request(
        &self,
        by: Option<UserId>,
        key: &str,
        now: Millis,
    ) -> Option<(u64, &RequestRecord)> {
        let revision = *self.request_keys.get(&(by, key.to_owned()))?;
        let request = self.requests.get(&revision)?;
        (!has_expired(request, now)).then_some((revision, request))
    }

    pub(crate) fn remember_request(&mut self, request: RequestRecord) {
        let (index, now) = ((request.by, request.key.clone()), request.at);
        if let Some(old) = self.request_keys.insert(index, self.revision) {
            self.requests.remove(&old);
        }
        self.requests.insert(self.revision, request);
        while let Some(gone) = (self.next_to_forget(now)).and_then(|it| self.requests.remove(&it)) {
            self.request_keys.remove(&(gone.by, gone.key));
        }
    }

    /// When the table is full, the user with the most keys loses the oldest. No user can therefore
    /// displace the keys of another who has fewer.
    fn next_to_forget(&self, now: Millis) -> Option<u64> {
        let (oldest, request) = self.requests.first_key_value()?;
        let is_full = self.request_keys.len() > REQUESTS_MAX;
        let expires = !self.has(Feature::SteadyClock) || is_full;
        if (expires && has_expired(request, now)) || (is_full && !self.has(Feature::Edits)) {
            return Some(*oldest);
        }
        if !is_full {
            return None;
        }
        // A bulk job fills the table with one user's keys, which then need no counting.
        let ((first_user, _), _) = self.request_keys.first_key_value()?;
        let ((last_user, _), _) = self.request_keys.last_key_value()?;
        if first_user == last_user {
            return Some(*oldest);
        }
        let mut users = BTreeMap::new();
        for (revision, request) in &self.requests {
            users.entry(request.by).or_insert((0_usize, *revision)).0 += 1;
        }
        let most = users
            .into_values()
            .max_by_key(|(count, oldest)| (*count, std::cmp::Reverse(*oldest)));
        most.map(|(_, oldest)| oldest)
    }
}

fn has_expired(request: &RequestRecord, now: Millis) -> bool {
    now.0.saturating_sub(request.at.0) > REQUESTS_KEEP.0
}
