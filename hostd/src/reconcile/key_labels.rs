//! Rewrites the label beside each encrypted volume after its key has been rewrapped.
//!
//! A label is read once after the daemon starts, and then only when the state has changed it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use api::ids::{HostId, VolumeId};
use api::volumes::VolumePhase;
use hostd_state::State;
use hostd_state::records::encryption::KeyLabel;
use tokio::time::Instant;
use tracing::warn;

use super::{Agreed, HostBackends, IDLE, Reconciler, RoundError};
use crate::storage::passes;
use crate::vms::BackendTypes;

/// The pause after a failure that needs an administrator. The old label still opens meanwhile.
const RETRY: Duration = Duration::from_secs(300);

/// The label of each volume's last attempt, and when to repeat an attempt that failed.
type Checked = BTreeMap<VolumeId, (KeyLabel, Option<Instant>)>;

pub(super) struct KeyLabels<A, B: BackendTypes> {
    pub(super) agreed: A,
    pub(super) host: HostId,
    pub(super) backends: Arc<HostBackends<B>>,
    pub(super) checked: tokio::sync::Mutex<Checked>,
}

fn wanted(state: &State, host: HostId) -> BTreeMap<VolumeId, KeyLabel> {
    let labels = state.encryption().volumes.iter().filter_map(|(id, key)| {
        let it = state.volume(*id).filter(|it| it.host == host)?;
        let is_settled = it.phase == VolumePhase::Ready && it.moving.is_none() && !it.is_unseen();
        let label = state.key_label(*key)?;
        (is_settled && state.may_rewrap_stored(label)).then(|| (*id, label.clone()))
    });
    labels.collect()
}

impl<A: Agreed, B: BackendTypes> Reconciler for KeyLabels<A, B> {
    const NAME: &'static str = "key labels";

    async fn round(&self) -> Result<Duration, RoundError> {
        let mut due = self.agreed.read(|state| wanted(state, self.host));
        let (mut checked, now) = (self.checked.lock().await, Instant::now());
        checked.retain(|id, last| due.get(id) == Some(&last.0) && last.1.is_none_or(|at| now < at));
        due.retain(|id, _| !checked.contains_key(id));
        for (volume, label) in due {
            let pause = match self.backends.volumes.refresh_key_label(volume).await {
                Ok(()) => None,
                Err(fault) if passes(&fault) => Some(IDLE),
                Err(fault) => {
                    warn!(%volume, cause = fault.cause, "could not update a volume's key label");
                    Some(RETRY)
                }
            };
            checked.insert(volume, (label, pause.map(|it| Instant::now() + it)));
        }
        Ok(IDLE)
    }
}
