//! Background work on a block pool: changing its disks, detaching idle devices and disconnecting.

use std::sync::Arc;
use std::time::Duration;

use hostd_state::Fault;
use hostd_state::records::pools::DiskChange;
use hostd_state::transitions::pools::lvm::DiskProgress;
use hostd_sys::tasks::spawn;
use tokio::time::timeout;

use super::{BlockPool, RECONCILER_WAIT, on_thread, unresponsive};
use crate::driver::Object;
use crate::error::StorageError;
use crate::file::shared::SharedPool;
use crate::locked;

/// The pause between the steps of a change of disks.
const CHANGE_INTERVAL: Duration = Duration::from_secs(5);

impl BlockPool {
    /// Starts the next step of a change, unless one is running. A change that has ended is never
    /// repeated, because the report of its end may be on its way.
    pub(in crate::pools) fn change_disks(self: &Arc<Self>, change: DiskChange) {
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

    /// Marks the newly filled volumes as complete. What is skipped or fails is repeated after the
    /// next probe.
    pub(super) async fn mark_complete(&self) {
        for volume in self.driver.newly_complete() {
            let object = Object::Volume(volume);
            if self.lock_of(object).try_lock().is_err() {
                continue;
            }
            let marked = self.call(object, move |driver| driver.mark_complete(volume));
            if let Err(fault) = marked.await {
                tracing::warn!(%volume, cause = fault.cause, "could not mark a volume as complete");
            }
        }
    }

    pub(in crate::pools) async fn detach_idle(self: &Arc<Self>) {
        self.detach_unused(self.driver.attached()).await;
    }

    /// Detaches the objects that no call, process or mount is using.
    pub(in crate::pools) async fn detach_unused(self: &Arc<Self>, objects: Vec<Object>) {
        for object in objects {
            if self.lock_of(object).try_lock().is_err() {
                continue;
            }
            let pool = self.clone();
            let detached = self.call(object, move |driver| {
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
    pub(in crate::pools) async fn disconnect(&self) -> Result<(), Fault> {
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
                    // Storage that is gone permanently must not keep its pool from being deleted.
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
        let result = timeout(RECONCILER_WAIT, task)
            .await
            .map_err(|_| unresponsive())?;
        *running = None;
        result.map_err(|_| StorageError::Worker)?
    }
}
