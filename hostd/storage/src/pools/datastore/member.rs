//! The replicated state of a shared-LUN pool, from the point of view of this host.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use api::ids::{HostId, PoolId, VolumeId};
use api::pools::{PoolPhase, SharedLun};
use api::volumes::VolumePhase;
use hostd_state::records::pools::PoolRecord;
use hostd_state::records::pools::datastore::{DatastoreRecord, Stage};
use hostd_state::transitions::pools::datastore::DatastoreChange;
use hostd_state::{Command, Fault, State, VmRecord};
use tokio::sync::{Mutex as AsyncMutex, watch};

use super::duties::Jobs;
use super::ownership::{MetadataLock, Proposal, View};
use crate::driver::shared_lun::cluster::{Cluster, Identity, MetadataGuard, Standing, VolumeLabel};
use crate::driver::{DriverError, Object, Result};
use crate::file::shared::connecting;
use crate::locked;
use crate::pools::Places;

/// How long an owner whose change hangs without the storage may block hosts that reach it.
const BLOCKING_LIMIT: Duration = Duration::from_secs(60);

pub(crate) struct Member {
    places: Arc<dyn Places>,
    pub(super) host: HostId,
    pub(super) pool: PoolId,
    pub(super) lock: Arc<MetadataLock>,
    pub(super) jobs: Jobs,
    /// Why the datastore could not be reclaimed.
    pub(super) reclaim_fault: Mutex<Option<Fault>>,
    /// Locked while state volumes are unmounted.
    pub(super) unmounting: Arc<AsyncMutex<()>>,
    blocking_since: Mutex<Option<Instant>>,
}

impl Member {
    pub(crate) fn new(
        places: Arc<dyn Places>,
        host: HostId,
        pool: PoolId,
        wake: watch::Sender<u64>,
    ) -> Arc<Self> {
        Arc::new(Self {
            places,
            host,
            pool,
            lock: MetadataLock::new(wake),
            jobs: Jobs::default(),
            reclaim_fault: Mutex::default(),
            unmounting: Arc::default(),
            blocking_since: Mutex::default(),
        })
    }

    /// `None` once the pool is gone.
    pub(super) fn look<R>(
        &self,
        look: impl Fn(&State, &PoolRecord, &DatastoreRecord) -> R,
    ) -> Option<R> {
        self.places.query(|state| {
            let pool = state.pool(self.pool)?;
            Some(look(state, pool, pool.datastore.as_deref()?))
        })
    }

    pub(crate) fn is_excluded(&self) -> bool {
        self.standing() == Standing::Excluded
    }

    /// Fails unless the pool may be probed. A first probe registers, and so needs the lease.
    pub(crate) fn check_serving(&self, is_first: bool) -> std::result::Result<(), Fault> {
        let is_admitted = match self.standing() {
            Standing::Admitted(_) => true,
            Standing::Unconfirmed(_) => !is_first,
            Standing::Excluded => false,
        };
        match self.look(|_, _, store| store.stage) {
            Some(Stage::Serving) if is_admitted => Ok(()),
            Some(Stage::Reclaiming) => Err(locked(&self.reclaim_fault)
                .clone()
                .unwrap_or_else(connecting)),
            _ => Err(connecting()),
        }
    }

    /// Fails while this host must not touch an object, because it or a former user awaits a fence.
    pub(crate) fn check_object(&self, object: Object) -> Result<()> {
        let is_held = self.look(|state, _, store| {
            store.unfenced().any(|it| match object {
                Object::Volume(id) => it.volumes.contains(&state.volume_of_stored(id)),
                Object::VmState(id, _) => it.vms.contains(&id),
            })
        });
        if self.is_excluded() {
            Err(DriverError::Fenced)
        } else if is_held == Some(true) {
            Err(DriverError::Unreachable(format!(
                "the former host of `{object}` has not been fenced yet"
            )))
        } else {
            Ok(())
        }
    }

    /// Whether a state volume is now another host's to mount or delete.
    pub(super) fn has_departed(&self, object: Object) -> bool {
        let Object::VmState(id, epoch) = object else {
            return false;
        };
        let stays = |vm: &VmRecord| {
            let is_here = vm.host == self.host && epoch >= vm.migrations.state_epoch;
            is_here || vm.migrations.receiver() == Some(self.host)
        };
        self.look(|state, _, _| state.vm(id).is_some_and(stays)) == Some(false)
    }

    /// Whether this host has to release the datastore of a pool that is being deleted. Fails while
    /// it cannot disconnect yet: releasing ends the reservation, so it comes last.
    pub(crate) fn must_release(&self) -> Result<bool> {
        let others_remain = self.look(|state, pool, store| {
            let releases = store.stage != Stage::Checking
                && store.coordinator(state) == Some(self.host)
                && !pool.missing.contains_key(&self.host);
            let mut others = state
                .compute_hosts()
                .filter(|it| it.is_up() && it.id != self.host);
            releases.then(|| others.any(|it| !pool.missing.contains_key(&it.id)))
        });
        let others_remain = others_remain.flatten();
        if self.jobs.are_running() || others_remain == Some(true) {
            let cause = "the datastore is still in use";
            return Err(DriverError::Unreachable(cause.to_owned()));
        }
        Ok(others_remain.is_some())
    }

    fn view(&self) -> Option<View> {
        self.look(|state, _, store| View {
            tenure: store.tenure,
            is_owner: store.owner == Some(self.host),
            is_queued: store.waiting.contains(&self.host),
            is_wanted: store.next_owner(state).is_some(),
            is_risky: false,
        })
    }

    /// See [`View::is_risky`].
    fn is_risky(&self) -> bool {
        let is_risky = self.look(|state, _, store| {
            let mut here = state.vms().filter(|vm| vm.host == self.host && vm.is_up());
            !store.reservations || here.any(|vm| !vm.leased && state.vm_uses_pool(vm, self.pool))
        });
        is_risky == Some(true)
    }

    /// Asks for the metadata ownership or gives it up, as this host's threads and other hosts need.
    pub(super) fn pass_ownership(&self, is_quiet: &dyn Fn() -> bool) -> Option<Command> {
        let mut view = self.view()?;
        view.is_risky = view.is_owner && self.is_risky();
        let (host, pool, tenure) = (self.host, self.pool, view.tenure);
        let change = match self.lock.decide(view) {
            Some(Proposal::Request) if !self.is_excluded() => DatastoreChange::Request { host },
            Some(Proposal::Release) if is_quiet() => DatastoreChange::Release { tenure },
            _ => return self.gives_way().then_some(Command::PoolLost { pool, host }),
        };
        *locked(&self.blocking_since) = None;
        Some(change.command(pool))
    }

    /// Whether this host has to be fenced so that others can change the metadata.
    fn gives_way(&self) -> bool {
        let blocks = self.look(|state, pool, store| {
            let reaches = |host: &HostId| pool.phase_on(*host) == PoolPhase::Ready;
            store.is_blocked_by(state, self.host)
                && store.members.contains_key(&self.host)
                && pool.phase_on(self.host) == PoolPhase::Failed
                && store.waiting.iter().any(reaches)
        });
        let mut since = locked(&self.blocking_since);
        *since = (blocks == Some(true)).then(|| since.unwrap_or_else(Instant::now));
        since.is_some_and(|it| it.elapsed() >= BLOCKING_LIMIT)
    }
}

impl Cluster for Member {
    fn settings(&self) -> Option<SharedLun> {
        self.look(|_, pool, _| pool.shared_lun().cloned())?
    }

    fn name(&self) -> Option<String> {
        self.look(|_, pool, _| pool.name.to_string())
    }

    fn identity(&self) -> Option<Identity> {
        self.look(|_, pool, store| Identity {
            pool: pool.id,
            epoch: store.epoch,
        })
    }

    fn standing(&self) -> Standing {
        // The lease is read first: the state then includes everything that preceded its grant.
        let has_lease = self.places.has_lease();
        let key = self.look(|_, _, store| store.members.get(&self.host).copied());
        match key.flatten() {
            Some(key) if has_lease => Standing::Admitted(key),
            Some(key) => Standing::Unconfirmed(key),
            None => Standing::Excluded,
        }
    }

    fn may_write(&self, key: u64) -> bool {
        self.look(|_, pool, store| store.may_write(pool.id, key)) != Some(false)
    }

    fn volume(&self, volume: VolumeId) -> Option<VolumeLabel> {
        self.places.query(|state| {
            let record = state.volume(state.volume_of_stored(volume))?;
            if record.is_unseen() || record.phase == VolumePhase::Failed {
                return None;
            }
            let arrives = (record.moving.as_ref())
                .is_some_and(|it| it.to == Some(self.pool) && it.attempt.number > 0)
                && state.move_target_id(record) == Some(volume);
            // A volume arrives as one layer, whatever it consists of in its old pool.
            let is_here = record.pool == Some(self.pool) && state.stored_id(record.id) == volume;
            (arrives || is_here).then(|| VolumeLabel {
                name: record.name.to_string(),
                size_bytes: record.size.bytes().unwrap_or(u64::MAX),
                chain: record
                    .files
                    .chain(if is_here { record.files.head() } else { 0 }),
                base: record.linked_to().filter(|_| is_here),
            })
        })
    }

    fn knows_layer(&self, volume: VolumeId, number: u32) -> bool {
        let knows = |state: &State| {
            Some(state.knows_layer(state.volume(state.volume_of_stored(volume))?, number))
        };
        self.places.query(knows) == Some(true)
    }

    fn own_metadata(&self, limit: Duration) -> Result<MetadataGuard> {
        let look = || match self.standing() {
            Standing::Admitted(_) => Ok(self.view()),
            Standing::Unconfirmed(_) => Ok(None),
            Standing::Excluded => Err(DriverError::Fenced),
        };
        self.lock.acquire(limit, &look)?.ok_or_else(|| {
            let owner = self.look(|state, _, store| {
                let owner = store.owner.filter(|it| *it != self.host)?;
                Some(state.host(owner)?.name.to_string())
            });
            DriverError::Unreachable(match owner.flatten() {
                Some(name) => format!("host `{name}` has not handed the pool's metadata over"),
                None => "the cluster has not granted this host the pool's metadata".to_owned(),
            })
        })
    }
}
