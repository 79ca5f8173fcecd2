//! Tracks a guest's synced journal records, which its next boot must find.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use anyhow::{Result, ensure};
use testbed::verifier::{Status, Verifier};
use tokio::task::JoinSet;

const POLL_INTERVAL: Duration = Duration::from_millis(300);

/// The last record that one boot is known to have synced.
pub struct SyncedRecords {
    boot: u64,
    last: Arc<AtomicU64>,
    watcher: JoinSet<()>,
}

impl SyncedRecords {
    pub fn new(status: Status) -> Self {
        Self {
            boot: status.boot,
            last: Arc::new(status.synced.into()),
            watcher: JoinSet::new(),
        }
    }

    /// Polls the guest in the background until its console fails, so that no fault is delayed.
    pub fn watch(&mut self, mut guest: Verifier) {
        let (boot, last) = (self.boot, Arc::clone(&self.last));
        self.watcher.spawn(async move {
            while let Some(status) = guest.status().await.ok().filter(|it| it.boot == boot) {
                last.fetch_max(status.synced, Relaxed);
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        });
    }

    /// Closes the watcher's console.
    pub async fn stop_watching(&mut self) {
        self.watcher.shutdown().await;
    }

    /// `found` is the last record that was on the disk when `boot` opened the journal.
    pub fn check(&self, boot: u64, found: u64) -> Result<()> {
        if boot != self.boot {
            let synced = self.last.load(Relaxed);
            println!("           record {synced} was synced, and the next boot found {found}");
            ensure!(
                found >= synced,
                "lost the records after {found}, up to {synced}"
            );
        }
        Ok(())
    }
}
