//! Bounds the log's size in bytes. openraft compacts by the number of entries, and thousands of
//! large ones would fill the state partition.

use std::time::Duration;

use hostd_sys::background;
use tokio_util::sync::CancellationToken;

use super::log::LogStatus;
use super::types::Raft;

/// Bytes appended between two snapshots. The log keeps up to twice as much.
pub(super) const SNAPSHOT_EVERY_LEN: u64 = if cfg!(test) { 8 << 20 } else { 32 << 20 };

/// Checks the log at each interval until `ended`.
pub(super) async fn run(raft: Raft, log: LogStatus, interval: Duration, ended: CancellationToken) {
    // The end of the log at the previous snapshot.
    let (mut len, mut index) = (0, log.last_index());
    loop {
        tokio::select! {
            biased;
            () = ended.cancelled() => return,
            () = background::next_pass(interval) => {}
        }
        if log.appended_len() < len + SNAPSHOT_EVERY_LEN {
            continue;
        }
        // Newer entries stay for followers that are a little behind. openraft purges no entry that
        // its snapshot lacks.
        if let Some(index) = index
            && raft.trigger().purge_log(index).await.is_err()
        {
            return;
        }
        (len, index) = (log.appended_len(), log.last_index());
        if raft.trigger().snapshot().await.is_err() {
            return;
        }
    }
}
