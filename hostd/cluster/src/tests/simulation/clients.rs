//! What clients ask of hosts.

use std::collections::{BTreeMap, BTreeSet};

use api::ErrorCode;
use api::ids::{AuditId, HostId, NetworkId, TaskId};
use api::networks::{NetworkCreate, NetworkKind};
use api::units::Millis;
use api::users::AuditRecord;
use hostd_state::{Command, Idempotency, Meta, Outcome, State};
use uuid::Uuid;

use super::host::Host;
use super::past::{Answer, Past, What, short};
use crate::tests::lab::inventory;
use crate::types::Proposal;
use crate::{Cluster, ProposeError};

/// Who asks.
pub(super) const CLIENT: &str = "client";

/// Asks a host; `first` is the earlier attempt that had no answer.
pub(super) fn ask(host: &Host, past: &Past, what: What, first: Option<usize>) {
    let Some(cluster) = host.cluster().cloned() else {
        return;
    };
    let number = past.ask(host.id, what.clone(), first);
    let first = first.unwrap_or(number);
    let (past, at) = (past.clone(), host.clock());
    host.spawn(async move {
        let answer = match what {
            What::Read { register } => read(&cluster, register).await,
            what => {
                let (meta, command) = command(&what, number, first, at);
                propose(&cluster, meta, command).await
            }
        };
        past.answered(number, answer);
    });
}

async fn read(cluster: &Cluster, register: HostId) -> Answer {
    if cluster.linearizable().await.is_err() {
        return Answer::Undecided;
    }
    let look = |state: &State| {
        let value = state
            .host(register)
            .and_then(|host| host.version.strip_prefix("write-")?.parse().ok());
        Answer::Read(state.revision(), value)
    };
    cluster.read(look)
}

async fn propose(cluster: &Cluster, meta: Meta, command: Command) -> Answer {
    // `Cluster::propose` gives a refusal's reason, but not its revision.
    let judged = cluster.node.propose(Proposal { meta, command });
    match judged.await {
        Ok((revision, outcome)) => {
            Answer::Judged(revision, outcome.map_err(|refused| refused.code))
        }
        Err(ProposeError::Unavailable(_)) => Answer::Undecided,
        Err(_) => Answer::Unknown,
    }
}

/// The id of the network that a claim makes, and of its task.
fn made(first: usize) -> Uuid {
    Uuid::from_u128(first as u128 + 1)
}

/// Each attempt is in the audit trail under its own number.
pub(super) fn command(what: &What, number: usize, first: usize, at: Millis) -> (Meta, Command) {
    let meta = Meta {
        at,
        by: None,
        request: Some(Idempotency {
            key: format!("request-{first}"),
            digest: "the same".into(),
        }),
        audit: Some(AuditRecord {
            id: AuditId(Uuid::from_u128(number as u128)),
            at,
            who: CLIENT.into(),
            from: String::new(),
            action: String::new(),
            // The audit log merges identical refusals.
            object: number.to_string(),
            outcome: String::new(),
            request_id: String::new(),
            token: None,
            token_name: None,
            repeats: 0,
            subject: None,
            title: None,
        }),
        ..Meta::default()
    };
    let command = match what {
        What::Write { register } | What::Read { register } => Command::HostRegister {
            host: *register,
            name: short(*register).parse().unwrap(),
            version: format!("write-{first}"),
            inventory: inventory(),
            fingerprint: String::new(),
        },
        // Where hosts are silent nothing is placed; a network is no host's.
        What::Claim { name } => Command::NetworkCreate {
            network: NetworkId(made(first)),
            task: TaskId(made(first)),
            spec: NetworkCreate {
                name: format!("network-{name}").parse().unwrap(),
                kind: NetworkKind::Uplink {
                    uplink: format!("nic{name}"),
                },
                options: api::networks::NetworkOptions::default(),
            },
        },
    };
    (meta, command)
}

/// What the outcome must be, given what was carried out before.
#[derive(Default)]
pub(super) struct Model {
    requests: BTreeMap<usize, Outcome>,
    names: BTreeSet<u64>,
}

impl Model {
    pub(super) fn apply(&mut self, what: &What, first: usize) -> Result<Outcome, ErrorCode> {
        if let Some(known) = self.requests.get(&first) {
            return Ok(Outcome {
                replayed: true,
                ..*known
            });
        }
        let outcome = match what {
            What::Write { register } | What::Read { register } => Outcome {
                object: Some(register.0),
                ..Outcome::default()
            },
            What::Claim { name } if !self.names.insert(*name) => return Err(ErrorCode::Exists),
            What::Claim { .. } => Outcome {
                object: Some(made(first)),
                task: Some(TaskId(made(first))),
                replayed: false,
            },
        };
        self.requests.insert(first, outcome);
        Ok(outcome)
    }
}
