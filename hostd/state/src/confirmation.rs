//! Suspends expiry and clean-up from a restore or recovery until an administrator confirms it.
//!
//! The former cluster may have protected a backup, extended a retention or retired a key after the
//! recovered state was written, so that state alone is no reason to delete or rewrap anything.
//!
//! The suspension needs no cluster level: it begins in the first snapshot of a cluster that has one
//! host, and never in a log entry.

use api::units::Millis;
use serde::{Deserialize, Serialize};

use crate::apply::Step;
use crate::state::State;

/// A restore or recovery that no administrator has confirmed yet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Unconfirmed {
    restored_at: Millis,
}

impl State {
    /// Whether expiry and clean-up wait for an administrator to confirm a restore or recovery.
    pub fn awaits_confirmation(&self) -> bool {
        self.unconfirmed_restore.is_some()
    }
}

pub(crate) fn cluster_recovered(step: &mut Step<'_>) {
    step.state.unconfirmed_restore = Some(Unconfirmed {
        restored_at: step.at,
    });
}
