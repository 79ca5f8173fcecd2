//! Copies volumes from a source while their VMs may already run.
//!
//! ```text
//!   source ─► Feed ─► socket ─┬─► the VM's process, while it runs ─┬─► volume and presence map
//!                             └─► a thread of the daemon, if not ──┘
//! ```
//! `vmm::disk::on_demand` decides which blocks to fetch, and records them in the map. The locks on
//! the volume and the map admit one writer at a time, and the map is all that the next writer needs.
//! A handover, a daemon restart and a failover are therefore the same: open the files and continue.
//!
//! Warm imports and exports have no map, and their VMs cannot start before the end. `pass` hands
//! their data to a `volume_writer`, and keeps its checkpoints in the replicated state.

mod copy;
mod feed;
mod pass;
mod refresh;
mod socket;
mod source;
mod stopped;
mod volume_writer;

use std::sync::Arc;

use api::ids::HostId;
use api::volumes::VolumePhase;
use hostd_state::State;
use hostd_state::records::volumes::VolumeRecord;
use hostd_state::transitions::volumes::refresh::CopyKey;

pub use self::source::{
    BlockSource, Difference, PassError, PassReader, PassRequest, SourceError, Sources, Urgency,
};
use crate::loops::{Pacer, table};
use crate::reconcile::Agreed;
use crate::storage::pools::HostVolumes;
use crate::vms::Launcher;
use crate::workers::Workers;

/// Drives the copies of this host's VMs.
pub struct Copies<A, L> {
    /// The replicated state.
    pub agreed: A,
    /// This host.
    pub host: HostId,
    /// The VM processes.
    pub launcher: L,
    /// The volumes and their presence maps.
    pub volumes: HostVolumes,
    /// Opens the sources.
    pub sources: Arc<dyn Sources>,
}

/// Whether the volume is incomplete, and its VM is on `host`.
fn is_copied_on(state: &State, volume: &VolumeRecord, host: HostId) -> bool {
    let owner = volume.on_demand.as_ref().and_then(|it| state.vm(it.vm));
    volume.phase == VolumePhase::Ready && owner.is_some_and(|vm| vm.host == host)
}

impl<A: Agreed, L: Launcher> Copies<A, L> {
    /// Runs a task for each copy. Dropping the future stops them, and leaves VM processes running.
    ///
    /// Call it only once the host has registered, so that its state is current.
    pub async fn run(self) {
        let pacer = Pacer::new(&table::ON_DEMAND_COPIES, &self.agreed, self.host);
        self.repeat(pacer).await;
    }

    pub(crate) async fn repeat(self, mut pacer: Pacer) {
        let this = Arc::new(self);
        let mut workers = Workers::<CopyKey>::new();
        loop {
            pacer.next().await;
            workers.reap();
            let wanted: Vec<CopyKey> = this.agreed.read(|state| {
                let here = state
                    .volumes()
                    .filter(|it| is_copied_on(state, it, this.host));
                here.filter_map(VolumeRecord::copy_key).collect()
            });
            for key in wanted {
                workers.spawn(key, copy::run(Arc::clone(&this), key));
            }
        }
    }
}
