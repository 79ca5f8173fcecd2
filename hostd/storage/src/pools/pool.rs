//! Runs calls of a pool's driver, so that hung storage affects nothing but that pool.

use std::sync::Arc;
use std::time::Duration;

use api::ids::{PoolId, VolumeId};
use hostd_state::Fault;

use super::block_pool::BlockPool;
use super::{HostVolumes, Store};
use crate::driver::{self, Chains, Object, PoolDriver};
use crate::file::blocking;
use crate::{Overlay, locked};

/// A pool of any kind, or local storage. The variants differ in where calls run and in how an
/// outage is detected, not in what the calls do.
pub(crate) enum Pool {
    /// A mounted folder, whose driver is `FileVolumes`.
    Folder(Store),
    /// Block devices.
    Devices(Arc<BlockPool>),
}

/// How long a caller waits. A call that the caller no longer waits for still runs to its end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Wait {
    /// The call is quick. A timeout means that the storage is unavailable.
    Briefly,
    /// The call may take a while. Only a pool of block devices limits the wait.
    Moderately,
    /// The call copies data, and the caller gives up if the pool's probe fails.
    WhileHealthy,
    /// The call copies or frees data.
    Indefinitely,
}

/// Boxed, so that the code that runs a job is compiled once for each result type.
type Job<R> = Box<dyn FnOnce(&dyn PoolDriver) -> driver::Result<R> + Send>;

impl Pool {
    /// Runs a call that concerns `volume`.
    pub(crate) fn call<R: Send + 'static>(
        self,
        volume: VolumeId,
        wait: Wait,
        job: impl FnOnce(&dyn PoolDriver) -> driver::Result<R> + Send + 'static,
    ) -> impl Future<Output = Result<R, Fault>> + Send {
        self.run(Object::Volume(volume), wait, Box::new(job))
    }

    /// Like [`Self::call`], for a pool that must support chains.
    pub(crate) fn call_chains<R: Send + 'static>(
        self,
        volume: VolumeId,
        wait: Wait,
        job: impl FnOnce(&dyn Chains) -> driver::Result<R> + Send + 'static,
    ) -> impl Future<Output = Result<R, Fault>> + Send {
        self.call(volume, wait, move |it| {
            job(driver::required(it.chains(), "qcow2 overlays")?)
        })
    }

    async fn run<R: Send + 'static>(
        self,
        object: Object,
        wait: Wait,
        job: Job<R>,
    ) -> Result<R, Fault> {
        match self {
            Self::Folder(store) => in_folder(store, wait, job).await,
            Self::Devices(pool) => match wait {
                Wait::Briefly | Wait::Moderately => pool.call(object, job).await,
                Wait::WhileHealthy => {
                    pool.while_healthy(Duration::MAX, pool.run_job(object, job))
                        .await
                }
                Wait::Indefinitely => pool.run_job(object, job).await,
            },
        }
    }

    /// Whether the driver has the [`Chains`] capability.
    pub(crate) fn has_chains(&self) -> bool {
        match self {
            Self::Folder(_) => true,
            Self::Devices(pool) => pool.driver.chains().is_some(),
        }
    }

    /// Lists the overlays of all volumes. A pool without chains is not contacted.
    pub(crate) async fn overlays(self) -> Result<Vec<Overlay>, Fault> {
        if !self.has_chains() {
            return Ok(Vec::new());
        }
        let list: Job<Vec<Overlay>> =
            Box::new(|it| it.chains().map_or(Ok(Vec::new()), |it| it.list_layers()));
        match self {
            Self::Folder(store) => in_folder(store, Wait::Briefly, list).await,
            Self::Devices(pool) => pool.call_pool(list).await,
        }
    }
}

async fn in_folder<R: Send + 'static>(store: Store, wait: Wait, job: Job<R>) -> Result<R, Fault> {
    let result = match store {
        Store::Shared(pool) if wait == Wait::Briefly => {
            pool.ask(|files| blocking(move || Ok(job(&files)))).await
        }
        store => store.work(move |files| Ok(job(&files))).await,
    };
    Ok(result??)
}

impl HostVolumes {
    /// The pool with this ID; `None` is local storage. Fails if this host has no access yet.
    pub(crate) fn pool(&self, pool: Option<PoolId>) -> Result<Pool, Fault> {
        Ok(match self.block(pool)? {
            Some(pool) => Pool::Devices(pool),
            None => Pool::Folder(self.store(pool)?),
        })
    }

    /// The pool in which the replicated state places `volume`, which may be a stored ID.
    pub(crate) fn pool_of(&self, volume: VolumeId) -> Result<Pool, Fault> {
        self.pool(self.places.of_volume(self.places.volume_of(volume)))
    }

    /// Local storage, and every pool that this host has begun to use.
    pub(crate) fn known_pools(&self) -> Vec<(Option<PoolId>, Pool)> {
        let mut pools = vec![(None, Pool::Folder(Store::Own(Box::new(self.own.clone()))))];
        for (id, pool) in self.shared().iter() {
            pools.push((Some(*id), Pool::Folder(Store::Shared(pool.clone()))));
        }
        for (id, pool) in locked(&self.blocks).iter() {
            pools.push((Some(*id), Pool::Devices(pool.clone())));
        }
        pools
    }
}
