//! The part of a VM snapshot that block pools store natively.

use api::volumes::VolumePhase;
use hostd_state::Fault;
use hostd_state::records::vms::snapshots::SnapshotAct;

use super::{Agreed, SnapshotLoop, Work, size};
use crate::storage::driver::Snapshot;
use crate::vms::BackendTypes;
use crate::vms::{Capture, Launcher, NewOverlay, VmRequest};

impl<A: Agreed, B: BackendTypes> SnapshotLoop<A, B> {
    fn native_snapshots(&self, work: &Work) -> Vec<Snapshot> {
        self.agreed
            .read(|state| {
                let vm = state.vm(work.vm)?;
                let taken = vm
                    .snapshots
                    .taken
                    .iter()
                    .find(|it| it.number == work.number);
                let new = vm.snapshots.work.as_ref()?.stage().volumes_to_take(vm);
                let included = vm.volumes().filter(|id| match taken {
                    Some(taken) => taken.disks.iter().any(|disk| disk.volume == *id),
                    None => new.contains(id),
                });
                let volumes = included.filter_map(|id| state.volume(id)).filter(|it| {
                    !state.pool_properties(it.pool).has_chains()
                        && (it.phase != VolumePhase::Failed
                            || it.is_held()
                            || work.act == SnapshotAct::Revert)
                });
                Some(
                    volumes
                        .map(|it| Snapshot {
                            volume: it.id,
                            size_bytes: size(it),
                            number: work.number,
                            overlay: 0,
                        })
                        .collect(),
                )
            })
            .unwrap_or_default()
    }

    pub(super) async fn native(&self, work: &Work, act: SnapshotAct) -> Result<(), Fault> {
        for snapshot in self.native_snapshots(work) {
            self.backends.volumes.native_snapshot(act, snapshot).await?;
        }
        Ok(())
    }

    pub(super) async fn has_native_snapshots(&self, work: &Work) -> Result<bool, Fault> {
        for snapshot in self.native_snapshots(work) {
            if !self.backends.volumes.has_native_snapshot(snapshot).await? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    pub(super) async fn take_native_stopped(&self, work: &Work) -> Result<(), Fault> {
        // If the VM may have switched to new overlays before it exited, the existing snapshots are
        // of that moment. Any others are leftovers.
        if !work.ran || work.state.is_some() || work.disks.is_empty() {
            self.native(work, SnapshotAct::Delete).await?;
        }
        self.native(work, SnapshotAct::Take).await
    }

    /// Snapshots all disks of a running VM. Returns whether its file systems were frozen.
    pub(super) async fn capture(
        &self,
        work: &Work,
        overlays: Vec<NewOverlay>,
    ) -> Result<bool, Fault> {
        // An interrupted attempt may have captured some disks at an earlier moment.
        self.native(work, SnapshotAct::Delete).await?;
        let (snapshots, volumes) = (self.native_snapshots(work), &self.backends.volumes);
        let pause = !snapshots.is_empty() && snapshots.len() + overlays.len() > 1;
        let skip_freeze = self.agreed.read(|state| {
            let asked = state.vm(work.vm).and_then(|vm| vm.snapshots.work.as_ref());
            asked.is_some_and(|asked| asked.skip_freeze)
        });
        let how = Capture {
            pause,
            freeze: !skip_freeze,
        };
        let take = async move {
            for snapshot in snapshots {
                volumes.native_snapshot(SnapshotAct::Take, snapshot).await?;
            }
            Ok(())
        };
        let request = VmRequest::Snapshot(overlays, how, Box::pin(take));
        let response = self.backends.launcher.request(work.vm, request);
        response.await?.quiesced()
    }
}
