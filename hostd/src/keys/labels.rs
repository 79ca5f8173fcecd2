//! Reports this host's cluster keys, generates new data keys, and rewraps them after a rotation.

use std::sync::Arc;
use std::time::Duration;

use api::encryption::HostKeys;
use api::units::Millis;
use hostd_state::transitions::encryption::{EncryptionChange, LabelChange};
use hostd_state::{Command, Meta, State};
use hostd_sys::background;
use vmm::crypt::Key;

use super::{KeyError, Keys, reports};
use crate::loops::Pacer;

const BATCH_MAX: usize = 128;
/// Any host with the current key may propose labels. All but one wait this long, to spare the log.
const HEAD_START: Duration = Duration::from_secs(1);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

impl Keys {
    /// A committed batch is a change too, and starts the next one.
    pub(super) async fn maintain_labels(self: Arc<Self>, mut pacer: Pacer) {
        pacer.wake_on(self.problem.subscribe());
        loop {
            pacer.next().await;
            let reported = self.report().await;
            if let Err(error) = self.label_batch().await.and(reported) {
                background::failed(&error);
                pacer.hold(RETRY_INTERVAL);
            }
        }
    }

    pub(super) async fn report(&self) -> Result<(), KeyError> {
        let due = || self.cluster.read(|state| self.changed_report(state));
        let Some(report) = due() else {
            return Ok(());
        };
        let change = EncryptionChange::HostObserved(report.clone());
        self.propose(change).await?;
        match due() == Some(report) {
            true => Err(KeyError::Superseded),
            false => Ok(()),
        }
    }

    fn changed_report(&self, state: &State) -> Option<HostKeys> {
        let tables = state.encryption();
        let last = tables.hosts.get(&self.host);
        if last.is_none() && tables.cluster_keys.is_empty() && tables.server.is_none() {
            return None;
        }
        let ids = tables.cluster_keys.iter().map(|it| it.id.clone());
        let report = HostKeys {
            host: self.host,
            keys: ids.filter(|id| self.holds(id)).collect(),
            sealed: self.is_sealed,
            problem: self.problem.borrow().clone(),
        };
        (last != Some(&report)).then_some(report)
    }

    async fn label_batch(&self) -> Result<(), KeyError> {
        let due = || self.cluster.read(|state| self.next_batch(state));
        let mut batch = due()?;
        if !batch.is_empty() && !self.cluster.read(|state| self.goes_first(state)) {
            tokio::time::sleep(HEAD_START).await;
            batch = due()?;
        }
        let Some((key, old)) = batch.first().map(|it| (it.key, it.old.clone())) else {
            return Ok(());
        };
        self.propose(EncryptionChange::Labelled(batch)).await?;
        let is_unchanged = |state: &State| state.encryption().data_keys.get(&key) == Some(&old);
        match self.cluster.read(is_unchanged) {
            true => Err(KeyError::Superseded),
            false => Ok(()),
        }
    }

    fn goes_first(&self, state: &State) -> bool {
        let current = state.encryption().current.as_deref().unwrap_or_default();
        let mut hosts = state.compute_hosts();
        let first = hosts.find(|it| it.is_up() && reports(state, it.id, current));
        first.is_none_or(|it| it.id == self.host)
    }

    /// A generated key is dropped here. Every host unwraps the label that commits first.
    fn next_batch(&self, state: &State) -> Result<Vec<LabelChange>, KeyError> {
        let (tables, mut batch) = (state.encryption(), Vec::new());
        let Some(current) = tables.current.as_ref().and_then(|id| self.keyring.get(id)) else {
            return Ok(batch);
        };
        let unlabelled = tables.data_keys.iter().filter(|(_, it)| it.is_none());
        for (key, _) in unlabelled.take(BATCH_MAX) {
            batch.push(LabelChange {
                key: *key,
                old: None,
                new: current.wrap(&Key::generate().map_err(KeyError::Random)?),
            });
        }
        // A host that missed the rotation must still be able to start the existing VMs.
        let id = current.id();
        if !state.awaits_confirmation()
            && state.compute_hosts().all(|it| reports(state, it.id, &id))
        {
            let rewrapped = tables.data_keys.iter().filter_map(|(key, label)| {
                let old = label.as_ref().filter(|it| it.cluster_key() != id);
                // A key whose import is not committed yet may be about to become current.
                let old = old.filter(|it| tables.knows(it.cluster_key()))?;
                // A label that does not open stays as it is, and its volume shows the fault.
                let new = current.wrap(&self.keyring.open(old).ok()?);
                let (key, old) = (*key, Some(old.clone()));
                Some(LabelChange { key, old, new })
            });
            let room = BATCH_MAX - batch.len();
            batch.extend(rewrapped.take(room));
        }
        Ok(batch)
    }

    async fn propose(&self, change: EncryptionChange) -> Result<(), KeyError> {
        let (meta, command) = (Meta::host(Millis::now()), Command::Encryption { change });
        Box::pin(self.cluster.propose(meta, command)).await?;
        Ok(())
    }
}
