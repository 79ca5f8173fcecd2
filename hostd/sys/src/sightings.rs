//! Measures how long this process has known something, on the monotonic clock.
//!
//! Use this instead of a date from another host or from storage. A restart of the process begins
//! every wait again, so a time limit can be late but never early.

use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

/// When each key was first seen.
#[derive(Debug)]
pub struct Sightings<K>(Mutex<Vec<(K, Instant)>>);

impl<K> Default for Sightings<K> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<K: PartialEq> Sightings<K> {
    /// The time since the first call with this key.
    pub fn age(&self, key: K) -> Duration {
        let mut seen = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((_, since)) = seen.iter().find(|it| it.0 == key) {
            return since.elapsed();
        }
        seen.push((key, Instant::now()));
        Duration::ZERO
    }

    /// Keeps only the keys that `keep` accepts.
    pub fn retain(&self, keep: impl Fn(&K) -> bool) {
        let mut seen = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        seen.retain(|(key, _)| keep(key));
    }
}
