//! Layer 5: applies one command, and returns its outcome and changes or a refusal.
//!
//! [`State::apply`] answers a retried request from its record. Otherwise it enters the command's
//! project (`scope`), calls its transition or job (`dispatch`), runs the `follow_ups`, and writes
//! the history and the audit log. Only this layer knows [`Command`].

pub mod command;
mod costs;
mod destruction;
mod dispatch;
mod follow_ups;
pub mod founding;
pub mod invariants;
pub mod level;
mod previews;
mod purges;
mod replication;
mod scope;
pub mod snapshot;
mod trash;

use api::ErrorCode;
use api::events::Event;
use api::events::{ChangeOp, Noun};
use api::ids::AuditId;
use api::users::AuditRecord;
use uuid::Uuid;

pub use self::command::Command;
pub use crate::records::audit::AUDIT_MAX;
use crate::records::meta::Idempotency;
use crate::records::refused::code_name;
pub use crate::records::retries::{Outcome, REQUESTS_KEEP, REQUESTS_MAX, RequestRecord};
use crate::records::{Feature, Meta, Refused, State};
use crate::rules::projects;
use crate::transitions::{Step, history};

/// Longest idempotency key and digest, bytes.
pub const KEY_LEN_MAX: usize = 255;

/// A command that was carried out.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Applied {
    /// What the caller is answered.
    pub outcome: Outcome,
    /// What became different; one entry per object.
    pub changes: Vec<Event>,
}

impl State {
    /// Carries out one command, or refuses it and changes nothing but the audit ring.
    ///
    /// `revision` is the command's place in the order of all commands, and larger than any before. A refused command's audit record
    /// is kept but not announced as a change.
    pub fn apply(
        &mut self,
        revision: u64,
        meta: &Meta,
        command: &Command,
    ) -> Result<Applied, Refused> {
        debug_assert!(revision > self.revision, "revisions only grow");
        self.count_cluster_operation();
        if matches!(command, Command::TaskCancel { .. }) {
            self.counters.cluster.count();
        }
        let mut step = Step::begin(self, revision, meta);
        let judged = step.judge(meta, command);
        let result = judged.as_ref().map(|it| it.object).map_err(|it| it.code);
        if let Ok(object) = result {
            history::record(&mut step, meta, object);
        }
        step.audit(meta, command, result);
        let mut changes = step.changes;
        crate::transitions::trash::hide_changes(self, &mut changes);
        projects::label_changes(self, &mut changes);
        self.count_cluster_operation();
        judged.map(|outcome| Applied { outcome, changes })
    }

    /// The revision moves on without a command.
    pub fn skip(&mut self, revision: u64) {
        self.revision = self.revision.max(revision);
    }
}

impl Step<'_> {
    fn judge(&mut self, meta: &Meta, command: &Command) -> Result<Outcome, Refused> {
        let request = meta.request.as_ref();
        if let Some(request) = request
            && let Some(outcome) = self.answered(request)?
        {
            return Ok(outcome);
        }
        if meta.guarded {
            costs::guard(self, meta, command)?;
        }
        let outcome = scope::scoped(self, meta, command, |step| step.carry_out(command))?;
        self.count_purges(purges::count(self.state, meta, command));
        follow_ups::run(self, command);
        if let Some(request) = request {
            self.remember(request, outcome);
        }
        Ok(outcome)
    }

    /// The outcome of an earlier request with this key.
    fn answered(&self, request: &Idempotency) -> Result<Option<Outcome>, Refused> {
        if request.key.is_empty() || request.key.len().max(request.digest.len()) > KEY_LEN_MAX {
            return Err(Refused::invalid(
                format!("an idempotency key must be 1 to {KEY_LEN_MAX} bytes long"),
                "send a UUID",
            ));
        }
        let first = (self.state).remembered_request(self.by, &request.key, self.at);
        match first.map(|(_, first)| first) {
            None => Ok(None),
            Some(first) if first.digest == request.digest => Ok(Some(Outcome {
                replayed: true,
                ..first.outcome
            })),
            Some(_) => Err(Refused::new(
                ErrorCode::IdempotencyMismatch,
                "this idempotency key was used for another request",
                "use a new key for each request; reuse a key only to retry an identical request",
            )),
        }
    }

    fn remember(&mut self, request: &Idempotency, outcome: Outcome) {
        let record = RequestRecord {
            by: self.by,
            key: request.key.clone(),
            digest: request.digest.clone(),
            at: self.at,
            outcome,
        };
        self.state.remember_request(record);
    }

    /// `result` is the object of the outcome, or the code of the refusal.
    pub(crate) fn audit(
        &mut self,
        meta: &Meta,
        command: &Command,
        result: Result<Option<Uuid>, ErrorCode>,
    ) {
        let given = meta.audit.clone();
        let Some(mut record) = given.or_else(|| self.own_record(command)) else {
            return;
        };
        if *command != Command::AuditNote {
            record.outcome = result.map_or_else(code_name, |_| "ok".to_owned());
        }
        if record.subject.is_none() && self.state.has(Feature::History) {
            record.subject = result.ok().flatten().and_then(|id| self.state.subject(id));
        }
        self.changed(Noun::Audit, record.id.0, ChangeOp::Put);
        self.state.audit_append(self.revision, record);
    }

    /// What the hosts did of their own accord and somebody may ask about later. What found nothing to do is tried again and again.
    fn own_record(&self, command: &Command) -> Option<AuditRecord> {
        let (action, host) = match command {
            Command::HostLost { host, .. } => ("host_lost", *host),
            Command::PoolLost { host, .. } | Command::PoolLostFor { host, .. } => {
                ("pool_lost", *host)
            }
            _ => return None,
        };
        if self.changes.is_empty() || !self.state.has(Feature::PoolFailover) {
            return None;
        }
        let name = self.state.host(host).map(|host| host.name.to_string());
        Some(AuditRecord {
            id: AuditId(Uuid::from_u64_pair(self.at.0, self.revision)),
            at: self.at,
            who: "host".to_owned(),
            from: "cluster".to_owned(),
            action: action.to_owned(),
            object: name.unwrap_or_else(|| host.to_string()),
            outcome: String::new(),
            request_id: String::new(),
            token: None,
            token_name: None,
            repeats: 0,
            subject: None,
            title: None,
        })
    }
}
