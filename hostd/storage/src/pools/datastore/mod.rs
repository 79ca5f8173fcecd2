//! This host's part in a shared-LUN pool.
//!
//! `member` answers the driver's questions from the replicated state, `ownership` lends the
//! metadata ownership to this host's threads, and `duties` runs what the state asks of this host.
//! None of them proposes a command: the reconciler reports what [`LocalDatastore::step`] returns.

use std::sync::Arc;

use api::ids::PoolId;
use hostd_state::Command;
use hostd_sys::tasks::spawn;

use super::HostVolumes;
use super::block_pool::BlockPool;
use crate::locked;

mod duties;
mod member;
mod ownership;

pub(crate) use member::Member;

/// A shared-LUN pool on this host.
pub struct LocalDatastore {
    pool: Arc<BlockPool>,
    member: Arc<Member>,
}

impl LocalDatastore {
    /// Starts whatever is due, and returns the commands to propose. Does not block.
    ///
    /// If the host is excluded, the caller must first kill the VM processes that use the pool.
    pub fn step(&self) -> Vec<Command> {
        let is_quiet = || self.pool.driver.datastore().is_none_or(|it| it.is_quiet());
        let mut commands = Vec::from_iter(self.member.pass_ownership(&is_quiet));
        commands.extend(duties::step(&self.pool, &self.member));
        self.unmount_departed();
        commands
    }

    /// The next host of a VM cannot mount its state volume until this host has unmounted it.
    fn unmount_departed(&self) {
        let mut departed: Vec<_> = locked(&self.pool.mounted).keys().copied().collect();
        departed.retain(|it| self.member.has_departed(*it));
        if departed.is_empty() {
            return;
        }
        if let Ok(running) = self.member.unmounting.clone().try_lock_owned() {
            let pool = self.pool.clone();
            spawn(async move {
                let _running = running;
                pool.detach_unused(departed).await;
                tokio::time::sleep(duties::RETRY).await;
            });
        }
    }
}

impl HostVolumes {
    /// Changes whenever [`LocalDatastore::step`] has news.
    pub fn datastores_changed(&self) -> tokio::sync::watch::Receiver<u64> {
        self.datastore_wake.subscribe()
    }

    /// This host's part in a shared-LUN pool. Does not block.
    pub fn datastore(&self, id: PoolId) -> Option<LocalDatastore> {
        let pool = self.block(Some(id)).ok()??;
        let member = pool.datastore.clone()?;
        Some(LocalDatastore { pool, member })
    }
}
