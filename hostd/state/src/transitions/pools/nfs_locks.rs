//! Changes a pool's lock revocation setting, and records its checks and attempts.

use api::ids::{HostId, PoolId};
use api::pools::{LockRevocation, LockRevocationSet, NfsServerKind};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::records::pools::nfs_locks::{NfsClient, NfsLocks};
use crate::records::{Outcome, PoolRecord, Refused};
use crate::transitions::{Step, everywhere};

const VERIFY_HINT: &str = "`lqx cluster verify --only storage` checks the servers of NFS pools";
const LATE_WRITES: &str = "NFS-Ganesha can complete a write after its lock was revoked";

/// A change to the lock revocation of a pool.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
#[allow(missing_docs)] // The variants' descriptions cover their fields.
pub enum LockChange {
    /// A host has tried a revocation with a scratch client.
    Checked {
        server: NfsServerKind,
        problem: Option<String>,
    },
    /// Changes the setting.
    Set(LockRevocationSet),
    /// A host reports its identity on the server.
    Mounted { host: HostId, client: NfsClient },
    /// A survivor is about to revoke the locks of `host`.
    Begin { host: HostId, id: Uuid },
    /// The attempt sends no more requests. Unless it is `done`, another may follow. Idempotent.
    End { host: HostId, id: Uuid, done: bool },
}

pub(crate) fn apply(
    step: &mut Step<'_>,
    pool: PoolId,
    change: &LockChange,
) -> Result<Outcome, Refused> {
    let outcome = Outcome::object(pool.0);
    let mut pool: PoolRecord = everywhere::get(step, pool.0)?;
    let mut locks = match (pool.nfs_locks.clone(), change) {
        (Some(locks), _) => locks,
        (None, LockChange::Checked { server, .. }) => Box::new(NfsLocks {
            status: LockRevocation {
                enabled: false,
                server: *server,
                problem: None,
            },
            clients: Default::default(),
            attempts: Default::default(),
        }),
        (None, LockChange::Set(spec)) if !spec.enabled => return Ok(outcome),
        (None, _) => {
            let message = format!("lock revocation is not verified on pool `{}`", pool.name);
            return Err(Refused::wrong_phase(message, VERIFY_HINT));
        }
    };
    let status = &mut locks.status;
    match change {
        LockChange::Checked { server, problem } => {
            let known = (*server == NfsServerKind::Ganesha).then(|| LATE_WRITES.to_owned());
            status.problem = problem.clone().or(known);
            status.enabled &= status.problem.is_none() && status.server == *server;
            status.server = *server;
        }
        LockChange::Set(spec) => {
            if spec.enabled {
                can_enable(status, spec)?;
            }
            status.enabled = spec.enabled;
        }
        LockChange::Mounted { host, client } => {
            locks.clients.insert(*host, client.clone());
            locks.clients.retain(|it, _| step.state.host(*it).is_some());
        }
        LockChange::Begin { host, id } => {
            let is_due = step.state.lock_revoker(&pool, *host).is_some();
            if !is_due || locks.attempts.insert(*host, *id).is_some() {
                let message = "the host's locks cannot be revoked now";
                return Err(Refused::wrong_phase(message, "wait until they expire"));
            }
        }
        LockChange::End { host, id, done } => {
            if locks.attempts.remove(host) != Some(*id) {
                return Ok(outcome);
            }
            if *done {
                locks.clients.remove(host);
            }
        }
    }
    pool.nfs_locks = Some(locks);
    step.put_pool(pool);
    Ok(outcome)
}

fn can_enable(status: &LockRevocation, spec: &LockRevocationSet) -> Result<(), Refused> {
    if let Some(problem) = &status.problem {
        let message = format!("lock revocation is unavailable: {problem}");
        return Err(Refused::wrong_phase(message, VERIFY_HINT));
    }
    if status.server != NfsServerKind::Linux && !spec.confirm_unknown_server {
        return Err(Refused::invalid(
            "an unknown kind of NFS server may complete a write after its lock was revoked",
            "ask its vendor, then confirm the unknown server",
        ));
    }
    Ok(())
}
