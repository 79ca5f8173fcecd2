//! Keeps the tags of each volume on its shared LUN current, for a later recovery.
//!
//! The pool's probe does the same for all volumes, so only changes need to be noticed here.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use api::ids::{HostId, VolumeId};
use api::names::Name;
use api::units::Mib;
use hostd_state::State;
use hostd_state::records::volumes::moves::MoveStage;
use tracing::warn;

use super::{Agreed, HostBackends, IDLE, Reconciler, RoundError};
use crate::vms::BackendTypes;

const RETRY: Duration = Duration::from_secs(2);

/// The stored ID, name, size and chain of each volume; `None` while it lacks its contents.
type Labels = BTreeMap<VolumeId, Option<(VolumeId, Name, Mib, Vec<u32>)>>;

pub(super) struct LabelReconciler<A, B: BackendTypes> {
    pub(super) agreed: A,
    pub(super) host: HostId,
    pub(super) backends: Arc<HostBackends<B>>,
    pub(super) recorded: tokio::sync::Mutex<Labels>,
}

fn wanted(state: &State, host: HostId) -> Labels {
    if state.datastores().next().is_none() {
        return Labels::new();
    }
    state
        .volumes()
        .filter_map(|it| {
            let (pool, its_host) = match &it.moving {
                Some(moving) if moving.stage == MoveStage::Copying => (moving.to, moving.host),
                _ => (it.pool, it.host),
            };
            state.datastore(pool.filter(|_| its_host == host)?)?;
            let stored = state.stored_id(it.id);
            let label = || {
                (
                    stored,
                    it.name.clone(),
                    it.size,
                    it.files.chain(it.files.head()),
                )
            };
            Some((it.id, state.has_contents(it.id, pool).then(label)))
        })
        .collect()
}

impl<A: Agreed, B: BackendTypes> Reconciler for LabelReconciler<A, B> {
    const NAME: &'static str = "labels";

    async fn round(&self) -> Result<Duration, RoundError> {
        let wanted = self.agreed.read(|state| wanted(state, self.host));
        let (mut recorded, mut again) = (self.recorded.lock().await, IDLE);
        recorded.retain(|volume, _| wanted.contains_key(volume));
        for (volume, label) in wanted {
            let has_changed =
                label.is_some() && recorded.get(&volume).is_some_and(|old| *old != label);
            if has_changed && let Err(fault) = self.backends.volumes.record_volume(volume).await {
                warn!(%volume, cause = fault.cause, "could not update a volume's tags; retrying");
                again = RETRY;
                continue;
            }
            recorded.insert(volume, label);
        }
        Ok(again)
    }
}
