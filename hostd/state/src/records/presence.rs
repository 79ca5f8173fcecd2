//! Which hosts still lack a network or pool that every host should have.

use std::collections::BTreeMap;

use api::condition::Condition;
use api::ids::HostId;

/// The hosts that do not have something, and why if they said so. Of what is wanted gone: those that have given it up.
pub type Missing = BTreeMap<HostId, Option<Condition>>;

/// How it is with something that is not wanted gone, on one host or on all.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Presence {
    /// Being made.
    Coming,
    /// There.
    There,
    /// Could not be made.
    Failed,
}

/// How it is with something on one host.
pub(crate) fn on(missing: &Missing, host: HostId) -> Presence {
    match missing.get(&host) {
        None => Presence::There,
        Some(None) => Presence::Coming,
        Some(Some(_)) => Presence::Failed,
    }
}
