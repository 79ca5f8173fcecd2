//! Waits for a resumed VM to load its memory, before a request whose deadline does not cover that.

use std::path::Path;
use std::time::{Duration, Instant};

use vmm::control::{Answer, Operation};

const STALL_MAX: Duration = Duration::from_secs(30);

/// Also returns if loading stalls or the process does not answer. The request then reports that.
pub(crate) async fn await_memory(control: &Path) {
    let (mut least, mut advanced) = (u64::MAX, Instant::now());
    while let Ok(Answer::Metrics { counters }) =
        crate::control::ask(control, Operation::Metrics).await
        && let Some(&left @ 1..) = counters.get("memory_unread_bytes")
        && advanced.elapsed() < STALL_MAX
    {
        if left < least {
            (least, advanced) = (left, Instant::now());
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}

#[cfg(test)]
mod tests;
