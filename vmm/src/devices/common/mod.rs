//! Code that disk and network controllers share. No controller imports another.

pub mod disk_limits;
pub mod disk_metrics;
pub(crate) mod event_loop;
pub mod fault;
pub(crate) mod health;
pub(crate) mod layout;
pub mod net_metrics;
pub(crate) mod polling;
pub(crate) mod refusals;
pub mod resize;
pub mod segments;
pub mod throttle;
pub mod wait;
pub(crate) mod worker_thread;

#[cfg(test)]
pub(crate) mod test_memory;
#[cfg(test)]
pub(crate) mod test_outage;

use std::fmt;
use std::sync::Arc;

use crate::config::RateLimits;

/// What can be changed of a disk or NIC while it works.
#[derive(Debug, Default)]
pub struct Controls {
    /// A disk's way to grow.
    pub resizer: Option<resize::Resizer>,
    /// The limit of a disk, or those of what a NIC receives and of what it sends.
    pub limits: Vec<throttle::LimitSetter>,
}

/// What a NIC is to be.
#[derive(Debug, Clone)]
pub struct NetConfig {
    /// Name in messages.
    pub id: String,
    /// Hardware address.
    pub mac: [u8; 6],
    /// Largest payload of a frame in bytes; zero says nothing about it.
    pub mtu: u16,
    /// How much it receives.
    pub receive_limits: RateLimits,
    /// How much it sends.
    pub transmit_limits: RateLimits,
}

/// Wakes an idle worker thread. A busy worker responds once it becomes idle.
#[derive(Clone)]
pub struct Bell(Arc<dyn Fn() -> bool + Send + Sync>);

impl Bell {
    /// `ring` wakes the worker, and returns false if the worker has ended.
    pub(crate) fn new(ring: impl Fn() -> bool + Send + Sync + 'static) -> Self {
        Self(Arc::new(ring))
    }

    /// Wakes the worker. Returns false if it has ended.
    pub fn ring(&self) -> bool {
        (self.0)()
    }
}

impl fmt::Debug for Bell {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("Bell")
    }
}
