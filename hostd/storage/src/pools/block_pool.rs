//! Runs the driver of a block pool on threads of its own, so that hung storage affects nothing else.
//!
//! A background probe tracks the pool's health. While the pool is unhealthy, calls fail at once.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use api::FaultCode;
use api::ids::{HostId, PoolId, TaskId, VolumeId};
use api::pools::{CephRbd, Iscsi, Medium, PoolKind, PoolPhase, PoolStatus};
use api::volumes::VolumePhase;
use hostd_state::records::encryption::{KeyLabel, KeyOwner};
use hostd_state::records::pools::DiskChange;
use hostd_state::records::pools::LunBinding;
use hostd_state::records::volumes::VolumeRecord;
use hostd_state::transitions::pools::lvm::DiskProgress;
use hostd_state::{Fault, State, VmRecord};
use hostd_sys::tasks::spawn;
use tokio::sync::{Mutex as AsyncMutex, Semaphore, oneshot, watch};
use tokio::time::timeout;

use crate::allocation::AllocationScan;
use crate::driver::shared_lun::cluster::Cluster;
use crate::driver::{self, Claim, DriverError, Object, Ownership, PoolDriver};
use crate::error::StorageError;
use crate::file::shared::{PoolPlan, SharedPool, connecting};
use crate::pools::datastore::Member;
use crate::pools::{HostVolumes, Places};
use crate::{Stored, locked};

const PROBE_INTERVAL: Duration = Duration::from_secs(10);
/// A pool is unavailable when one step of its probe takes longer.
const PROBE_LIMIT: Duration = Duration::from_secs(25);
/// The first probe may take longer: it loads programs and modules, or partitions new disks.
const INITIALIZE_LIMIT: Duration = Duration::from_secs(120);
/// How long the pool reconciler waits for one pool.
const PATIENCE: Duration = Duration::from_secs(2);
/// The pause between the steps of a change of disks.
const CHANGE_INTERVAL: Duration = Duration::from_secs(5);
const CALL_LIMIT: Duration = Duration::from_secs(60);
const LONG_JOBS_MAX: usize = 8;

/// Whether a probe measures the pool's capacity.
#[derive(Clone, Copy)]
enum Measurement {
    /// Another host measures the pool.
    Skipped,
    /// The measurement is part of the health check.
    Required,
    /// A timeout leaves the pool available, and the driver limits the call. Ceph's listing has
    /// already reached the monitors and an OSD, and a false outage would restart this host's VMs.
    Optional,
}

fn hung() -> Fault {
    DriverError::Unreachable("the pool's storage is not responding".to_owned()).into()
}

/// Runs `work` on a new thread, which the daemon does not wait for when it exits.
pub(super) async fn on_thread<R: Send + 'static>(
    work: impl FnOnce() -> driver::Result<R> + Send + 'static,
) -> Result<R, Fault> {
    let (sender, result) = oneshot::channel();
    let thread = std::thread::Builder::new().name("pool".to_owned());
    // With a box, all callers share one instance of the code that starts a thread.
    let work: Box<dyn FnOnce() + Send> = Box::new(move || drop(sender.send(work())));
    thread.spawn(work).map_err(DriverError::from)?;
    Ok(result.await.map_err(|_| StorageError::Worker)??)
}

impl dyn Places {
    pub(crate) fn query<R>(&self, query: impl Fn(&State) -> Option<R>) -> Option<R> {
        let mut result = None;
        self.read(&mut |state| result = query(state));
        result
    }
}

/// The VM whose host writes to a volume. An on-demand copy also writes to a read-only disk.
fn writing_vm<'a>(state: &'a State, volume: &VolumeRecord) -> Option<&'a VmRecord> {
    let is_copied = volume.on_demand.is_some();
    state.vms().find(|vm| {
        let mut disks = vm.disks.iter();
        disks.any(|it| it.volume == volume.id && (is_copied || !it.read_only))
            || vm.snapshots.include(volume.id)
    })
}

struct Owner {
    places: Arc<dyn Places>,
    host: HostId,
    pool: PoolId,
    datastore: Option<Arc<Member>>,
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
            let silent = Vec::from_iter(state.silent_monitors().iter().map(ToString::to_string));
            if 2 * silent.len() < settings.monitors.len() {
                settings.monitors.retain(|it| !silent.contains(it));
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

pub(crate) struct BlockPool {
    pub(crate) driver: Arc<dyn PoolDriver>,
    /// This host's part in a shared-LUN pool.
    pub(crate) datastore: Option<Arc<Member>>,
    /// Runs file operations in state volumes.
    pub(crate) threads: SharedPool,
    /// The mounted state volumes.
    pub(crate) mounted: Mutex<BTreeMap<Object, SharedPool>>,
    pub(crate) status: Mutex<Option<PoolStatus>>,
    /// The result of the last step of a change of disks, with the change's task.
    pub(crate) disk_progress: Mutex<Option<(TaskId, DiskProgress)>>,
    /// Locked during such a step.
    changing_disks: Arc<AsyncMutex<()>>,
    health: watch::Sender<Result<(), Fault>>,
    /// When the next probe is due. Locked during a probe.
    next_probe: Arc<AsyncMutex<Instant>>,
    disconnecting: AsyncMutex<Option<tokio::task::JoinHandle<Result<(), Fault>>>>,
    listing: Mutex<BTreeSet<Object>>,
    busy: Mutex<BTreeMap<Object, Weak<AsyncMutex<()>>>>,
    long_jobs: Semaphore,
    /// The task for which [`Self::work_once`] has last succeeded.
    finished: Arc<Mutex<BTreeMap<Object, TaskId>>>,
}

impl BlockPool {
    fn new(driver: Arc<dyn PoolDriver>, threads: SharedPool) -> Self {
        Self {
            driver,
            datastore: None,
            threads,
            mounted: Mutex::default(),
            status: Mutex::default(),
            disk_progress: Mutex::default(),
            changing_disks: Arc::default(),
            health: watch::Sender::new(Err(connecting())),
            next_probe: Arc::new(AsyncMutex::new(Instant::now())),
            disconnecting: AsyncMutex::default(),
            listing: Mutex::default(),
            busy: Mutex::default(),
            long_jobs: Semaphore::new(LONG_JOBS_MAX),
            finished: Arc::default(),
        }
    }

    /// A pool whose first probe has succeeded.
    #[cfg(test)]
    pub(super) fn healthy(driver: Arc<dyn PoolDriver>, threads: SharedPool) -> Self {
        let pool = Self::new(driver, threads);
        pool.health.send_modify(|health| *health = Ok(()));
        pool
    }

    pub(crate) fn check_health(&self) -> Result<(), Fault> {
        self.health.borrow().clone().map_err(|fault| Fault {
            code: FaultCode::PoolAway,
            ..fault
        })?;
        match &self.datastore {
            Some(member) if member.is_excluded() => Err(DriverError::Fenced.into()),
            _ => Ok(()),
        }
    }

    /// Whether no probe has ended since the driver was created or suspended.
    pub(super) fn is_connecting(&self) -> bool {
        (self.health.borrow().as_ref()).is_err_and(|it| it.code == FaultCode::PoolConnecting)
    }

    /// Forgets the connection of a host that is fenced. Returns whether no call is running.
    pub(super) fn suspend(&self) -> bool {
        self.health.send_modify(|it| *it = Err(connecting()));
        locked(&self.mounted).clear();
        locked(&self.listing).clear();
        let is_idle = locked(&self.busy).values().all(|it| it.strong_count() == 0);
        is_idle && self.next_probe.try_lock().is_ok()
    }

    fn lock_of(&self, object: Object) -> Arc<AsyncMutex<()>> {
        let mut busy = locked(&self.busy);
        busy.retain(|_, lock| lock.strong_count() > 0);
        let lock = busy
            .get(&object)
            .and_then(Weak::upgrade)
            .unwrap_or_default();
        busy.insert(object, Arc::downgrade(&lock));
        lock
    }

    async fn run<R: Send + 'static>(
        &self,
        object: Object,
        work: impl FnOnce(&dyn PoolDriver) -> driver::Result<R> + Send + 'static,
    ) -> Result<R, Fault> {
        self.check_health()?;
        let (lock, driver) = (self.lock_of(object).lock_owned().await, self.driver.clone());
        if let Some(member) = &self.datastore {
            member.check_object(object)?;
        }
        on_thread(move || {
            let _lock = lock;
            work(&*driver)
        })
        .await
    }

    /// Runs a job to its end, however long that takes.
    pub(crate) async fn work<R: Send + 'static>(
        &self,
        object: Object,
        work: impl FnOnce(&dyn PoolDriver) -> driver::Result<R> + Send + 'static,
    ) -> Result<R, Fault> {
        let _permit = self.long_jobs.acquire().await;
        let result = self.run(object, work).await;
        locked(&self.listing).remove(&object);
        result
    }

    /// Runs a task's job unless it has already succeeded. If the pool becomes unavailable, the call
    /// fails but the job continues, and a repeated call waits for it.
    pub(super) async fn work_once(
        &self,
        object: Object,
        task: TaskId,
        work: impl FnOnce(&dyn PoolDriver) -> driver::Result<()> + Send + 'static,
    ) -> Result<(), Fault> {
        let finished = self.finished.clone();
        let job = self.work(object, move |driver| {
            if locked(&finished).get(&object) != Some(&task) {
                work(driver)?;
                locked(&finished).insert(object, task);
            }
            Ok(())
        });
        self.while_healthy(Duration::MAX, job).await
    }

    /// Runs a short call. After a timeout the call continues, and later calls queue behind it.
    pub(crate) async fn ask<R: Send + 'static>(
        &self,
        object: Object,
        work: impl FnOnce(&dyn PoolDriver) -> driver::Result<R> + Send + 'static,
    ) -> Result<R, Fault> {
        self.while_healthy(CALL_LIMIT, self.run(object, work)).await
    }

    /// Stops waiting for `call` when the pool becomes unavailable.
    pub(crate) async fn while_healthy<R>(
        &self,
        limit: Duration,
        call: impl Future<Output = Result<R, Fault>>,
    ) -> Result<R, Fault> {
        self.check_health()?;
        let mut health = self.health.subscribe();
        tokio::select! {
            result = timeout(limit, call) => result.unwrap_or_else(|_| Err(hung())),
            _ = health.wait_for(Result::is_err) => Err(hung()),
        }
    }

    /// Runs a short call that concerns the whole pool.
    pub(crate) async fn survey<R: Send + 'static>(
        &self,
        work: impl FnOnce(&dyn PoolDriver) -> driver::Result<R> + Send + 'static,
    ) -> Result<R, Fault> {
        let driver = self.driver.clone();
        self.while_healthy(CALL_LIMIT, on_thread(move || work(&*driver)))
            .await
    }

    pub(crate) async fn list(&self) -> Result<BTreeSet<Object>, Fault> {
        let objects = BTreeSet::from_iter(self.survey(|driver| driver.list()).await?);
        locked(&self.listing).clone_from(&objects);
        Ok(objects)
    }

    /// Starts a probe if one is due, and returns the pool's health.
    async fn ensure(self: Arc<Self>, plan: &PoolPlan, measure: bool) -> Result<(), Fault> {
        let founded = plan.founded;
        let is_first = self.is_connecting();
        let limit = if is_first || !founded && plan.kind.host().is_some() {
            INITIALIZE_LIMIT
        } else {
            PROBE_LIMIT
        };
        let measurement = match plan.kind {
            _ if !measure => Measurement::Skipped,
            PoolKind::CephRbd(_) | PoolKind::Replicated(_) if founded => Measurement::Optional,
            _ => Measurement::Required,
        };
        if let Ok(mut due) = self.next_probe.clone().try_lock_owned()
            && (is_first || *due <= Instant::now())
        {
            let pool = self.clone();
            spawn(async move {
                let started = Instant::now();
                let result = pool.probe(founded, measurement, limit).await;
                // A slow host spends no more than a fraction of its time on probes.
                let pause = if result.is_ok() {
                    started.elapsed() * 8
                } else {
                    Duration::ZERO
                };
                *due = Instant::now() + pause.clamp(PROBE_INTERVAL, 3 * PROBE_INTERVAL);
                pool.health.send_modify(|health| *health = result);
                pool.detach_idle().await;
                pool.mark_complete().await;
            });
        }
        let mut health = self.health.subscribe();
        let _ = timeout(
            PATIENCE,
            health.wait_for(|it| {
                !it.as_ref()
                    .is_err_and(|it| it.code == FaultCode::PoolConnecting)
            }),
        )
        .await;
        self.health.borrow().clone()
    }

    /// Each step has its own limit, so that a slow host does not take its storage for hung.
    async fn probe(
        &self,
        founded: bool,
        measurement: Measurement,
        limit: Duration,
    ) -> Result<(), Fault> {
        self.probe_step(limit, move |driver| driver.connect(founded))
            .await?;
        let objects = self.probe_step(limit, |driver| driver.list()).await?;
        *locked(&self.listing) = objects.into_iter().collect();
        let driver = self.driver.clone();
        let status = match measurement {
            Measurement::Skipped => None,
            Measurement::Required => Some(self.probe_step(limit, |it| it.status()).await?),
            Measurement::Optional => match on_thread(move || driver.status()).await {
                Err(fault) if fault.code == FaultCode::PoolAway => {
                    tracing::warn!(cause = fault.cause, "could not measure a pool's capacity");
                    None
                }
                status => Some(status?),
            },
        };
        *locked(&self.status) = status;
        Ok(())
    }

    /// Runs `step` to its end, and marks the pool unavailable once `limit` has passed.
    async fn probe_step<R: Send + 'static>(
        &self,
        limit: Duration,
        step: impl FnOnce(&dyn PoolDriver) -> driver::Result<R> + Send + 'static,
    ) -> Result<R, Fault> {
        let driver = self.driver.clone();
        let mut step = std::pin::pin!(on_thread(move || step(&*driver)));
        if let Ok(result) = timeout(limit, &mut step).await {
            return result;
        }
        self.health.send_modify(|health| *health = Err(hung()));
        step.await
    }

    /// Starts the next step of a change, unless one is running. A change that has ended is never
    /// repeated, because the report of its end may be on its way.
    fn change_disks(self: &Arc<Self>, change: DiskChange) {
        let Ok(running) = self.changing_disks.clone().try_lock_owned() else {
            return;
        };
        let has_ended = |it: &DiskProgress| !matches!(it, DiskProgress::Running(_));
        let (task, last) = (change.task, locked(&self.disk_progress).clone());
        if last.is_some_and(|it| it.0 == task && has_ended(&it.1)) {
            return;
        }
        let (pool, driver) = (self.clone(), self.driver.clone());
        spawn(async move {
            let _running = running;
            let step = on_thread(move || {
                let progress = driver.change_disks(&change)?;
                // The new capacity is reported together with the end of the task.
                let status = has_ended(&progress).then(|| driver.status());
                Ok((progress, status))
            });
            match step.await {
                Ok((progress, status)) => {
                    if let Some(Ok(status)) = status {
                        *locked(&pool.status) = Some(status);
                    }
                    *locked(&pool.disk_progress) = Some((task, progress));
                }
                Err(fault) => {
                    tracing::warn!(cause = fault.cause, "could not change a pool's disks")
                }
            }
            tokio::time::sleep(CHANGE_INTERVAL).await;
        });
    }

    /// What is skipped or fails is repeated after the next probe.
    async fn mark_complete(&self) {
        for volume in self.driver.newly_complete() {
            let object = Object::Volume(volume);
            if self.lock_of(object).try_lock().is_err() {
                continue;
            }
            let marked = self.ask(object, move |driver| driver.mark_complete(volume));
            if let Err(fault) = marked.await {
                tracing::warn!(%volume, cause = fault.cause, "could not mark a volume as complete");
            }
        }
    }

    async fn detach_idle(self: &Arc<Self>) {
        self.detach_unused(self.driver.attached()).await;
    }

    pub(super) async fn detach_unused(self: &Arc<Self>, objects: Vec<Object>) {
        for object in objects {
            if self.lock_of(object).try_lock().is_err() {
                continue;
            }
            let pool = self.clone();
            let detached = self.ask(object, move |driver| {
                if !locked(&pool.mounted)
                    .get(&object)
                    .is_some_and(SharedPool::is_borrowed)
                {
                    driver.detach(object)?;
                    locked(&pool.mounted).remove(&object);
                }
                Ok(())
            });
            if let Err(fault) = detached.await {
                tracing::debug!(%object, cause = fault.cause, "a device stays attached");
            }
        }
    }

    /// Fails with `pool_away` until the driver has disconnected.
    async fn disconnect(&self) -> Result<(), Fault> {
        let mut running = self.disconnecting.lock().await;
        let (driver, probe) = (self.driver.clone(), self.next_probe.clone());
        let changing = self.changing_disks.clone();
        let releases = match &self.datastore {
            Some(member) if running.is_none() => member.must_release()?,
            _ => false,
        };
        let task = running.get_or_insert_with(|| {
            spawn(async move {
                let _no_change = changing.lock().await;
                let _no_probe = probe.lock().await;
                on_thread(move || {
                    // Storage that is gone for good must not keep its pool from being deleted.
                    if let Some(datastore) = driver.datastore().filter(|_| releases)
                        && let Err(error) = datastore.release()
                    {
                        tracing::warn!(%error, "a datastore was not released: attach it with `take_over`");
                    }
                    driver.disconnect()
                })
                .await
            })
        });
        let result = timeout(PATIENCE, task).await.map_err(|_| hung())?;
        *running = None;
        result.map_err(|_| StorageError::Worker)?
    }
}

impl HostVolumes {
    /// The block pool with this ID; `None` for file pools and for other hosts' LVM pools.
    pub(crate) fn block(&self, pool: Option<PoolId>) -> Result<Option<Arc<BlockPool>>, Fault> {
        let Some(pool) = pool else { return Ok(None) };
        let host = self.place.host;
        let plan = self.places.query(|state| {
            let record = state.pool(pool).filter(|it| {
                it.kind.properties().medium == Medium::BlockDevices
                    && it.kind.host().is_none_or(|it| it == host)
            })?;
            Some(PoolPlan {
                pool,
                kind: record.kind.clone(),
                founded: record.founded,
            })
        });
        let mut pools = locked(&self.blocks);
        if let Some(known) = pools.get(&pool) {
            return Ok(Some(known.clone()));
        }
        let is_datastore = |it: &PoolPlan| matches!(it.kind, PoolKind::SharedLun(_));
        let datastore = plan
            .as_ref()
            .is_some_and(is_datastore)
            .then(|| Member::new(self.places.clone(), host, pool, self.datastore_wake.clone()));
        let owner = Arc::new(Owner {
            places: self.places.clone(),
            host,
            pool,
            datastore: datastore.clone(),
        });
        let Some(driver) = plan.and_then(|plan| self.mounts.driver(host, &plan, owner)) else {
            return Ok(None);
        };
        let new = Arc::new(BlockPool {
            datastore,
            ..BlockPool::new(driver, self.new_pool(pool)?)
        });
        pools.insert(pool, new.clone());
        Ok(Some(new))
    }

    /// Prepares a scan of the volume in the block pool that `pool` selects from its record.
    pub(crate) fn scan_of(
        &self,
        volume: VolumeId,
        pool: impl Fn(&VolumeRecord) -> Option<PoolId>,
    ) -> Option<AllocationScan> {
        let places = self.places.clone();
        let volume = places.volume_of(volume);
        let (pool, stored, revision) = places.query(|state| {
            let record = state.volume(volume)?;
            Some((pool(record)?, state.stored_id(volume), record.revision))
        })?;
        Some(AllocationScan {
            driver: self.block(Some(pool)).ok()??.driver.clone(),
            volume: stored,
            is_unchanged: Box::new(move || {
                places.query(|state| Some(state.volume(volume)?.revision)) == Some(revision)
            }),
        })
    }

    pub(crate) async fn ensure_block(&self, plan: &PoolPlan) -> Result<(), Fault> {
        let Some(pool) = self.block(Some(plan.pool))? else {
            return Ok(());
        };
        if let Some(member) = &pool.datastore {
            member.check_serving(pool.is_connecting())?;
        }
        // One host measures a shared pool for all.
        let measurer = plan.kind.host().or(self.places.query(|state| {
            let record = state.pool(plan.pool)?;
            Some(
                state
                    .compute_hosts()
                    .find(|it| it.is_up() && record.phase_on(it.id) != PoolPhase::Failed)?
                    .id,
            )
        }));
        let measure = measurer == Some(self.place.host);
        pool.clone().ensure(plan, measure).await?;
        let places = &self.places;
        if let Some(change) = places.query(|state| state.pool(plan.pool)?.disk_change.clone()) {
            pool.change_disks(*change);
        }
        Ok(())
    }

    /// Unmounts and unmaps a pool's unused devices now, and returns whether none remains.
    pub async fn detach_idle(&self, id: PoolId) -> bool {
        match self.block(Some(id)) {
            Ok(Some(pool)) => {
                pool.detach_idle().await;
                pool.driver.attached().is_empty()
            }
            Ok(None) => true,
            Err(_) => false,
        }
    }

    pub(crate) async fn disconnect_block(&self, id: PoolId) -> Result<(), Fault> {
        if let Some(pool) = self.block(Some(id))? {
            pool.disconnect().await?;
            locked(&self.blocks).remove(&id);
        }
        Ok(())
    }

    /// Lists this host's volumes in a block pool, by their stored IDs. The last listing serves
    /// while it has all of them, and none awaits a check.
    pub(crate) async fn list_block(
        &self,
        id: PoolId,
        pool: &BlockPool,
    ) -> Result<Vec<Stored<VolumeId>>, Fault> {
        pool.check_health()?;
        let expected = self
            .places
            .query(|state| {
                let here = state
                    .volumes()
                    .filter(|it| it.pool == Some(id) && it.host == self.place.host);
                Some(
                    here.map(|it| (state.stored_id(it.id), it.phase, it.size))
                        .collect::<Vec<_>>(),
                )
            })
            .unwrap_or_default();
        let awaits_check = self.places.query(|state| {
            let mut here = state.volumes().filter(|it| it.host == self.place.host);
            Some(here.any(|it| it.pool == Some(id) && it.is_unseen()))
        });
        let mut objects = locked(&pool.listing).clone();
        if awaits_check == Some(true)
            || expected
                .iter()
                .any(|it| it.1 == VolumePhase::Ready && !objects.contains(&Object::Volume(it.0)))
        {
            objects = pool.list().await?;
        }
        let found = expected
            .into_iter()
            .filter(|it| objects.contains(&Object::Volume(it.0)));
        Ok(found
            .map(|(id, _, size)| Stored {
                id,
                size_bytes: size.bytes().unwrap_or(u64::MAX),
            })
            .collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::driver::stub::Stub;
    use crate::file::overlays::tests::open;
    use crate::file::shared::tests::mounted;

    #[tokio::test]
    async fn a_capacity_timeout_is_no_outage_of_an_existing_ceph_pool() {
        let data = tempfile::tempdir().unwrap();
        let ceph = r#"{"ceph_rbd": {"monitors": ["m"], "pool": "p", "user": "u", "key": "k"}}"#;
        let lvm = format!(
            r#"{{"lvm_thin": {{"host": "{}", "disks": []}}}}"#,
            HostId::mint()
        );
        let slow = Stub(|| Err(DriverError::Unreachable("too slow".to_owned())));
        let denied = Stub(|| Err(DriverError::Denied("wrong key".to_owned())));
        for (kind, founded, driver, cause) in [
            (ceph, true, slow, None),
            (r#"{"replicated": {"disks": []}}"#, true, slow, None),
            (ceph, false, slow, Some("too slow")),
            (ceph, true, denied, Some("wrong key")),
            (lvm.as_str(), true, slow, Some("too slow")),
        ] {
            let plan = PoolPlan {
                pool: PoolId::mint(),
                kind: serde_json::from_str(kind).unwrap(),
                founded,
            };
            let pool = Arc::new(BlockPool::healthy(Arc::new(driver), mounted(data.path())));
            pool.clone().ensure(&plan, true).await.unwrap();
            let _finished = pool.next_probe.lock().await;
            let found = pool.health.borrow().clone().err().map(|it| it.cause);
            assert_eq!(found.as_deref(), cause, "{plan:?}");
        }
    }

    #[tokio::test]
    async fn a_job_that_outlasts_a_failed_probe_is_not_repeated_for_its_task() {
        let data = tempfile::tempdir().unwrap();
        let pool = BlockPool::healthy(Arc::new(open(data.path())), mounted(data.path()));
        let (object, task) = (Object::Volume(VolumeId::mint()), TaskId::mint());
        let (release, blocked) = std::sync::mpsc::channel::<()>();
        let (started, has_started) = oneshot::channel();
        let call = pool.work_once(object, task, move |_| {
            started.send(()).unwrap();
            blocked.recv().unwrap();
            Ok(())
        });
        let outage = async {
            has_started.await.unwrap();
            pool.health.send_modify(|health| *health = Err(hung()));
        };
        assert_eq!(
            tokio::join!(call, outage).0.unwrap_err().code,
            FaultCode::PoolAway
        );

        pool.health.send_modify(|health| *health = Ok(()));
        release.send(()).unwrap();
        let next = TaskId::mint();
        for (task, runs) in [(task, false), (next, true), (next, true)] {
            let call = pool.work_once(object, task, |_| Err(DriverError::Fenced));
            assert_eq!(call.await.is_err(), runs);
        }
    }

    #[tokio::test]
    async fn callers_stop_waiting_for_a_hung_pool() {
        let data = tempfile::tempdir().unwrap();
        let pool = BlockPool::healthy(Arc::new(open(data.path())), mounted(data.path()));
        let [stuck, other] = [(); 2].map(|()| Object::Volume(VolumeId::mint()));
        let (_release, blocked) = std::sync::mpsc::channel::<()>();
        let call = pool.ask(stuck, move |_| Ok(blocked.recv()));
        let outage = async {
            assert_eq!(pool.ask(other, |driver| driver.list()).await, Ok(vec![]));
            pool.health.send_modify(|health| *health = Err(hung()));
        };
        let both = timeout(CALL_LIMIT / 2, futures_util::future::join(call, outage));
        assert_eq!(both.await.unwrap().0.unwrap_err().code, FaultCode::PoolAway);
        assert_eq!(pool.list().await.unwrap_err().code, FaultCode::PoolAway);
    }
}
