//! Runs the driver of a block pool on its own threads, so that hung storage affects nothing else.
//!
//! Calls that concern the same object run one at a time. `health` decides whether calls may run,
//! `ownership` answers the driver's questions, and `maintenance` does the background work.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

use api::ids::{PoolId, TaskId};
use api::pools::{Medium, PoolKind, PoolStatus};
use hostd_state::Fault;
use hostd_state::transitions::pools::lvm::DiskProgress;
use tokio::sync::{Mutex as AsyncMutex, Semaphore, oneshot, watch};

use self::ownership::Owner;
use crate::driver::{self, DriverError, Object, PoolDriver};
use crate::error::StorageError;
use crate::file::shared::{PoolPlan, SharedPool, connecting};
use crate::locked;
use crate::pools::HostVolumes;
use crate::pools::datastore::Member;

mod health;
mod maintenance;
mod ownership;
#[cfg(test)]
mod tests;

/// How long the pool reconciler waits for one pool.
const RECONCILER_WAIT: Duration = Duration::from_secs(2);
const CALL_LIMIT: Duration = Duration::from_secs(60);
const LONG_JOBS_MAX: usize = 8;

/// A pool of block devices on this host.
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
    /// The objects that the last probe or listing found.
    pub(super) listing: Mutex<BTreeSet<Object>>,
    /// Serializes the calls for each object.
    busy: Mutex<BTreeMap<Object, Weak<AsyncMutex<()>>>>,
    long_jobs: Semaphore,
    /// The task for which [`Self::run_job_once`] has last succeeded.
    finished: Arc<Mutex<BTreeMap<Object, TaskId>>>,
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

    /// Runs a short call. After a timeout the call continues, and later calls queue behind it.
    pub(crate) async fn call<R: Send + 'static>(
        &self,
        object: Object,
        work: impl FnOnce(&dyn PoolDriver) -> driver::Result<R> + Send + 'static,
    ) -> Result<R, Fault> {
        self.while_healthy(CALL_LIMIT, self.run(object, work)).await
    }

    /// Runs a short call that concerns the whole pool.
    pub(crate) async fn call_pool<R: Send + 'static>(
        &self,
        work: impl FnOnce(&dyn PoolDriver) -> driver::Result<R> + Send + 'static,
    ) -> Result<R, Fault> {
        let driver = self.driver.clone();
        self.while_healthy(CALL_LIMIT, on_thread(move || work(&*driver)))
            .await
    }

    /// Runs a job to its end, however long that takes.
    pub(crate) async fn run_job<R: Send + 'static>(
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
    pub(super) async fn run_job_once(
        &self,
        object: Object,
        task: TaskId,
        work: impl FnOnce(&dyn PoolDriver) -> driver::Result<()> + Send + 'static,
    ) -> Result<(), Fault> {
        let finished = self.finished.clone();
        let job = self.run_job(object, move |driver| {
            if locked(&finished).get(&object) != Some(&task) {
                work(driver)?;
                locked(&finished).insert(object, task);
            }
            Ok(())
        });
        self.while_healthy(Duration::MAX, job).await
    }

    pub(crate) async fn list(&self) -> Result<BTreeSet<Object>, Fault> {
        let objects = BTreeSet::from_iter(self.call_pool(|driver| driver.list()).await?);
        locked(&self.listing).clone_from(&objects);
        Ok(objects)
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
}

fn unresponsive() -> Fault {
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
