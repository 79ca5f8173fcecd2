//! Tells a driver from the replicated state which objects this host may write to and fence.

use std::sync::Arc;

use api::ids::{HostId, PoolId, VolumeId};
use api::pools::{CephRbd, Iscsi, PoolKind};
use api::volumes::VolumePhase;
use hostd_state::records::encryption::{KeyLabel, KeyOwner};
use hostd_state::records::pools::LunBinding;
use hostd_state::records::volumes::VolumeRecord;
use hostd_state::{State, VmRecord};

use crate::driver::shared_lun::cluster::Cluster;
use crate::driver::{Claim, Object, Ownership};
use crate::pools::Places;
use crate::pools::datastore::Member;

/// The VM whose host writes to a volume. An on-demand copy also writes to a read-only disk.
fn writing_vm<'a>(state: &'a State, volume: &VolumeRecord) -> Option<&'a VmRecord> {
    let is_copied = volume.on_demand.is_some();
    state.vms().find(|vm| {
        let mut disks = vm.disks.iter();
        disks.any(|it| it.volume == volume.id && (is_copied || !it.read_only))
            || vm.snapshots.include(volume.id)
    })
}

/// Answers the driver of one pool on one host.
pub(super) struct Owner {
    pub(super) places: Arc<dyn Places>,
    pub(super) host: HostId,
    pub(super) pool: PoolId,
    pub(super) datastore: Option<Arc<Member>>,
}

impl Owner {
    /// Whether this pool's object `stored` is a volume's current copy, and not that of a move.
    fn is_current(&self, state: &State, stored: VolumeId) -> bool {
        let volume = state.volume(state.volume_of_stored(stored));
        volume.is_some_and(|it| it.pool == Some(self.pool) && state.stored_id(it.id) == stored)
    }
}

impl Ownership for Owner {
    fn owns(&self, object: Object) -> bool {
        // The lease is read first: the state then includes everything that preceded its grant.
        self.places.has_lease()
            && self.places.query(|state| {
                Some(match object {
                    Object::Volume(id) => {
                        let volume = state.volume(state.volume_of_stored(id))?;
                        let moving = volume
                            .moving
                            .as_ref()
                            .filter(|_| !self.is_current(state, id));
                        let writer = writing_vm(state, volume)
                            .filter(|_| volume.phase == VolumePhase::Ready)
                            .map(|vm| vm.host);
                        moving.map(|it| it.host).or(writer).unwrap_or(volume.host) == self.host
                    }
                    Object::VmState(id, epoch) => {
                        let vm = state.vm(id)?;
                        let mut local = state.volumes().filter(|it| it.host == self.host);
                        match epoch.checked_sub(vm.migrations.state_epoch)? {
                            0 => {
                                vm.host == self.host
                                    || local.any(|it| {
                                        it.original
                                            .and_then(|it| it.variables)
                                            .is_some_and(|it| it.to == id)
                                    })
                            }
                            _ => vm.migrations.receiver() == Some(self.host),
                        }
                    }
                })
            }) == Some(true)
            && (self.datastore.as_ref()).is_none_or(|it| it.check_object(object).is_ok())
    }

    fn has_contents(&self, stored: VolumeId) -> bool {
        let found = self.places.query(|state| {
            let volume = state.volume_of_stored(stored);
            Some(self.is_current(state, stored) && state.has_contents(volume, Some(self.pool)))
        });
        found == Some(true)
    }

    fn key_label(&self, stored: VolumeId) -> Option<KeyLabel> {
        self.places.query(|state| {
            let volume = state.volume_of_stored(stored);
            let owner = match self.is_current(state, stored) {
                true => KeyOwner::Volume(volume),
                false => KeyOwner::MoveTarget(volume),
            };
            state.key_label(state.data_key(owner)?).cloned()
        })
    }

    fn excludes_old_releases(&self) -> bool {
        self.places
            .query(|state| Some(state.excludes_old_releases(self.pool)))
            == Some(true)
    }

    fn cluster(&self) -> Option<Arc<dyn Cluster>> {
        Some(self.datastore.clone()?)
    }

    fn luns(&self) -> Vec<(LunBinding, bool)> {
        self.places
            .query(|state| {
                let created = |id| {
                    state
                        .volume(id)
                        .is_some_and(|it| it.phase != VolumePhase::Creating)
                };
                Some(
                    state
                        .lun_bindings(state.pool(self.pool)?)
                        .map(|it| {
                            let mut binding = it.clone();
                            binding.volume = state.stored_id(it.volume);
                            (binding, created(it.volume))
                        })
                        .collect(),
                )
            })
            .unwrap_or_default()
    }

    fn has_lease(&self) -> bool {
        self.places.has_lease()
    }

    fn is_founded(&self) -> bool {
        (self.places).query(|state| Some(state.pool(self.pool)?.founded)) == Some(true)
    }

    fn ceph_settings(&self) -> Option<CephRbd> {
        self.places.query(|state| {
            let mut settings = state.pool(self.pool)?.ceph_settings()?;
            // The kernel connects its clients in turn, and waits 3 s for a monitor that is gone.
            // Every quorum includes one of the others, as long as those are a majority.
            let unreachable =
                Vec::from_iter(state.silent_monitors().iter().map(ToString::to_string));
            if 2 * unreachable.len() < settings.monitors.len() {
                settings.monitors.retain(|it| !unreachable.contains(it));
            }
            Some(settings)
        })
    }

    fn iscsi_settings(&self) -> Option<Iscsi> {
        self.places
            .query(|state| match &state.pool(self.pool)?.kind {
                PoolKind::Iscsi(settings) => Some(settings.clone()),
                _ => None,
            })
    }

    fn lvm_disks(&self) -> Option<Vec<String>> {
        self.places
            .query(|state| Some(state.pool(self.pool)?.lvm_disks()))
    }

    fn claim(&self, wwid: &str) -> Claim {
        // As in `owns`, the lease is read first.
        let has_lease = self.has_lease();
        let claim = self.places.query(|state| {
            let mut bindings = state.lun_bindings(state.pool(self.pool)?);
            let volume = state.volume(bindings.find(|it| it.wwid == wwid)?.volume)?;
            let user = writing_vm(state, volume);
            let hosts = [
                user.map(|vm| vm.host),
                user.and_then(|vm| vm.migrations.destination()),
                volume.moving.as_ref().map(|it| it.host),
                (user.is_none() || volume.phase != VolumePhase::Ready).then_some(volume.host),
            ];
            let can_fail_over = !has_lease && user.is_some_and(|vm| vm.leased);
            (hosts.contains(&Some(self.host)) && !can_fail_over).then_some(Claim::Valid)
        });
        claim.unwrap_or(if has_lease {
            Claim::Lost
        } else {
            Claim::Unknown
        })
    }
}
