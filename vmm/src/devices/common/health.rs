//! Which devices have stopped working, and why.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak};

use crate::control::StoppedDevice;
use crate::event_loop::Wake;

/// The saved state records that a device has stopped, but not the cause.
const RESTORED: &str = "the device had stopped before the VM was resumed, migrated or upgraded";

/// The health of one device. Clones share it, and it leaves the board with the last of them.
#[derive(Debug, Clone, Default)]
pub(crate) struct Health(Arc<Entry>);

#[derive(Debug, Default)]
struct Entry {
    stop: Mutex<Option<Stop>>,
    board: OnceLock<Arc<HealthBoard>>,
}

#[derive(Debug)]
struct Stop {
    cause: String,
    /// The device's thread has ended, so a reset does not help.
    is_permanent: bool,
}

/// The health of all devices of a machine, by the prefix of their metrics.
#[derive(Debug, Default)]
pub(crate) struct HealthBoard {
    devices: Mutex<BTreeMap<String, Weak<Entry>>>,
    wake: OnceLock<Wake>,
}

impl Health {
    /// Records that the device waits for a reset. The first cause is kept.
    pub(crate) fn stop(&self, cause: &dyn Display) {
        self.record(cause, false);
    }

    /// Records that the device cannot work again in this process.
    pub(crate) fn stop_permanently(&self, cause: &dyn Display) {
        self.record(cause, true);
    }

    /// Records that the guest has reset the device.
    pub(crate) fn reset(&self) {
        if lock(&self.0.stop).take_if(|it| !it.is_permanent).is_some() {
            self.0.changed();
        }
    }

    /// Follows a restored state.
    pub(crate) fn restore(&self, is_stopped: bool) {
        match is_stopped {
            true => self.stop(&RESTORED),
            false => self.reset(),
        }
    }

    /// Why the device has stopped, if it has.
    pub(crate) fn cause(&self) -> Option<String> {
        Some(lock(&self.0.stop).as_ref()?.cause.clone())
    }

    fn record(&self, cause: &dyn Display, is_permanent: bool) {
        let mut stop = lock(&self.0.stop);
        if stop.is_none() || is_permanent {
            let cause = cause.to_string();
            *stop = Some(Stop {
                cause,
                is_permanent,
            });
            self.0.changed();
        }
    }
}

impl Entry {
    fn changed(&self) {
        if let Some(wake) = self.board.get().and_then(|board| board.wake()) {
            wake.ring();
        }
    }
}

impl Drop for Entry {
    fn drop(&mut self) {
        if lock(&self.stop).is_some() {
            self.changed();
        }
    }
}

impl HealthBoard {
    /// Lists a device under `name`.
    pub(crate) fn add(self: &Arc<Self>, name: &str, health: &Health) {
        health.0.board.get_or_init(|| Arc::clone(self));
        let mut devices = lock(&self.devices);
        devices.retain(|_, entry| entry.strong_count() > 0);
        devices.insert(name.to_owned(), Arc::downgrade(&health.0));
        if health.cause().is_some() {
            health.0.changed();
        }
    }

    /// Rings `wake` whenever [`Self::stopped`] changes, and at once if it is not empty.
    pub(crate) fn subscribe(&self, wake: Wake) -> &Wake {
        let wake = self.wake.get_or_init(|| wake);
        if !self.stopped().is_empty() {
            wake.ring();
        }
        wake
    }

    pub(crate) fn wake(&self) -> Option<&Wake> {
        self.wake.get()
    }

    /// The stopped devices, sorted by name.
    pub(crate) fn stopped(&self) -> Vec<StoppedDevice> {
        let stopped = |(name, entry): (&String, &Weak<Entry>)| {
            Some(StoppedDevice {
                name: name.clone(),
                cause: Health(entry.upgrade()?).cause()?,
            })
        };
        lock(&self.devices).iter().filter_map(stopped).collect()
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_device_is_listed_from_its_stop_until_its_reset_or_removal() {
        let (board, health) = (Arc::<HealthBoard>::default(), Health::default());
        let listed = |cause: &str| {
            vec![StoppedDevice {
                name: "disk.root".into(),
                cause: cause.into(),
            }]
        };
        board.add("disk.root", &health);
        health.restore(true);
        let wake = board.subscribe(Wake::new().unwrap());
        let news = || (wake.clear(), board.stopped());
        assert_eq!(news(), (true, listed(RESTORED)));
        health.reset();
        assert_eq!(news(), (true, vec![]));
        health.reset();
        assert_eq!(news(), (false, vec![]));
        health.stop(&"first");
        health.stop(&"second");
        assert_eq!(news(), (true, listed("first")));
        health.stop_permanently(&"no thread");
        health.reset();
        assert_eq!(news(), (true, listed("no thread")));
        drop(health);
        assert_eq!(news(), (true, vec![]));
    }
}
