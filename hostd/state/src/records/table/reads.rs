//! Counts the records that are read from a table, so that tests can bound a request's work.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// A counter that a table shares with its copies. It is no part of the state's value.
#[derive(Clone, Default)]
pub(super) struct Reads(Arc<AtomicU64>);

impl Reads {
    pub(super) fn add(&self, records: usize) {
        if cfg!(debug_assertions) {
            self.0.fetch_add(records as u64, Ordering::Relaxed);
        }
    }

    pub(super) fn total(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

impl PartialEq for Reads {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for Reads {}

impl std::fmt::Debug for Reads {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Reads")
    }
}
