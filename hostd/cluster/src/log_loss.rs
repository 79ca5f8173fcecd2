//! Reports followers that lost log entries after acknowledging them.
//!
//! The leader sends the entries again. But such a disk ignores flushes, so committed changes could
//! be lost if the leader fails at the same time.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use api::FaultCode;
use api::condition::Condition;
use api::ids::HostId;
use api::units::Millis;

use crate::Cluster;

/// The followers on which this process, as leader, has noticed a loss.
#[derive(Debug, Default)]
pub(crate) struct LogLosses(Mutex<BTreeMap<HostId, Millis>>);

impl LogLosses {
    pub(crate) fn record(&self, host: HostId) {
        tracing::warn!(%host, "a host lost log entries that it had acknowledged");
        self.lock().entry(host).or_insert_with(Millis::now);
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<HostId, Millis>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Cluster {
    /// One condition for each member that this host has seen lose acknowledged log entries.
    pub fn log_loss_conditions(&self) -> Vec<Condition> {
        let losses = self.node.peers().log_losses().lock().clone();
        let condition = |(host, since)| {
            let name = self.read(|state| Some(state.host(host)?.name.clone()))?;
            Some(Condition {
                code: FaultCode::LogEntriesLost,
                cause: format!("host `{name}` lost cluster changes that it had acknowledged"),
                since,
                next: "the leader resends them; check that the boot disk honours flushes"
                    .to_owned(),
                reason: None,
            })
        };
        losses.into_iter().filter_map(condition).collect()
    }
}
