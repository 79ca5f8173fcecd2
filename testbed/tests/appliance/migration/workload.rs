//! Drives the verifier over one TCP connection, which is never reopened.

use std::ops::Range;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use testbed::verifier::{Journal, MIB, Verifier};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinHandle;

/// The part of the first disk that is written once. The journal is on the second disk.
const FIXED: Range<u64> = 0..2 * MIB;
const STAMP: u64 = 1;

/// Continuous writes to the guest's memory and disk, and continuous requests over TCP.
pub struct Workload {
    journal: watch::Receiver<Journal>,
    verifications: mpsc::UnboundedSender<oneshot::Sender<()>>,
    follower: JoinHandle<Result<()>>,
}

impl Workload {
    /// Starts the workload in a guest that has booted with new disks.
    pub async fn start(address: &str) -> Result<Self> {
        let mut guest = Verifier::connect(address).await?;
        guest.write(0, FIXED, STAMP).await?;
        Self::run(guest, Journal::on_disk(1)).await
    }

    /// Continues in a guest that has booted again, and must find every synced write.
    pub async fn resume(&mut self, address: &str) -> Result<()> {
        self.follower.abort();
        let journal = *self.journal.borrow();
        *self = Self::run(Verifier::connect(address).await?, journal).await?;
        Ok(())
    }

    async fn run(mut guest: Verifier, mut journal: Journal) -> Result<Self> {
        journal.resume(&mut guest).await?;
        let (publisher, journal) = watch::channel(journal);
        let (verifications, requests) = mpsc::unbounded_channel();
        let mut workload = Self {
            follower: tokio::spawn(follow(guest, publisher, requests)),
            journal,
            verifications,
        };
        workload.verify().await?;
        Ok(workload)
    }

    /// The number of writes that the guest has reported as synced.
    pub fn synced(&self) -> u64 {
        self.journal.borrow().synced()
    }

    /// Runs `work`, and measures the longest time without a new write, which bounds any pause.
    pub async fn longest_gap<T>(&self, work: impl Future<Output = T>) -> (T, Duration) {
        let mut journal = self.journal.clone();
        let mut work = std::pin::pin!(work);
        let mut longest = Duration::ZERO;
        loop {
            let since = Instant::now();
            tokio::select! {
                result = &mut work => return (result, longest.max(since.elapsed())),
                Ok(()) = journal.changed() => longest = longest.max(since.elapsed()),
            }
        }
    }

    /// Waits for a new write, then has the guest check all its data in memory and on disk.
    pub async fn verify(&mut self) -> Result<()> {
        let (done, verified) = oneshot::channel();
        if self.verifications.send(done).is_err() || verified.await.is_err() {
            (&mut self.follower).await??;
            bail!("the workload stopped");
        }
        Ok(())
    }
}

impl Drop for Workload {
    fn drop(&mut self) {
        self.follower.abort();
    }
}

async fn follow(
    mut guest: Verifier,
    publisher: watch::Sender<Journal>,
    mut verifications: mpsc::UnboundedReceiver<oneshot::Sender<()>>,
) -> Result<()> {
    let mut journal = *publisher.borrow();
    loop {
        if let Ok(done) = verifications.try_recv() {
            journal.verify(&mut guest).await?;
            guest.expect(0, FIXED, STAMP).await?;
            // The receiver is gone only if the test has already ended.
            let _ = done.send(());
        } else {
            journal.advances(&mut guest).await?;
        }
        publisher.send_replace(journal);
    }
}
