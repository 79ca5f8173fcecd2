//! Injects faults into the drivers of simulated block pools.

use std::sync::{Arc, Condvar, Mutex, PoisonError};

use hostd_storage::driver::{DriverError, Result};

use crate::lock;

/// Affects the driver calls that attach a volume, take a snapshot or copy data into a new volume.
#[derive(Debug, Clone, Default)]
pub struct DriverControl {
    calls: Arc<Mutex<Calls>>,
    released: Arc<Condvar>,
}

#[derive(Debug, Default)]
struct Calls {
    error: Option<fn() -> DriverError>,
    are_held: bool,
    waiting: usize,
    copies: usize,
}

impl DriverControl {
    /// Makes the calls fail with this error, or succeed again.
    pub fn fail(&self, error: Option<fn() -> DriverError>) {
        lock(&self.calls).error = error;
    }

    /// Makes the calls block, or lets them continue.
    pub fn hold(&self, are_held: bool) {
        lock(&self.calls).are_held = are_held;
        self.released.notify_all();
    }

    /// How many calls are blocked.
    pub fn waiting(&self) -> usize {
        lock(&self.calls).waiting
    }

    /// How many copies into a new volume have completed.
    pub fn copies(&self) -> usize {
        lock(&self.calls).copies
    }

    /// Applies the injected faults to one call.
    pub(crate) fn inject(&self) -> Result<()> {
        let mut calls = lock(&self.calls);
        calls.waiting += 1;
        let released = self.released.wait_while(calls, |it| it.are_held);
        let mut calls = released.unwrap_or_else(PoisonError::into_inner);
        calls.waiting -= 1;
        calls.error.map_or(Ok(()), |error| Err(error()))
    }

    /// Runs a copy with the injected faults, and counts it if it succeeds.
    pub(crate) fn copy(&self, copy: impl FnOnce() -> Result<()>) -> Result<()> {
        self.inject()?;
        copy()?;
        lock(&self.calls).copies += 1;
        Ok(())
    }
}
