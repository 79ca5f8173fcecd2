//! Wraps the nested command of each subject in a [`Command`].

use api::ids::{HostId, PoolId};

use super::storage::StorageChange;
use crate::apply::Command;
use crate::jobs::pool_evacuation::EvacuationChange;
use crate::jobs::schedules::ScheduleChange;
use crate::jobs::survey::SurveyChange;
use crate::jobs::trash::TrashChange;
use crate::jobs::verification::VerificationChange;
use crate::transitions::edits::Edit;
use crate::transitions::memory_tier::TierChange;
use crate::transitions::pools::datastore::DatastoreChange;
use crate::transitions::pools::lvm::LvmChange;
use crate::transitions::pools::nfs_locks::LockChange;
use crate::transitions::vms::apply::Request;

impl From<VerificationChange> for Command {
    fn from(change: VerificationChange) -> Self {
        let change = Box::new(change);
        Self::Verification { change }
    }
}

impl From<ScheduleChange> for Command {
    fn from(change: ScheduleChange) -> Self {
        let change = Box::new(change);
        Self::Schedule { change }
    }
}

impl From<TrashChange> for Command {
    fn from(change: TrashChange) -> Self {
        let change = Box::new(change);
        Self::Trash { change }
    }
}

impl TierChange {
    /// The command that applies this change to a host.
    pub fn command(self, host: HostId) -> Command {
        Command::HostMemoryTier { host, change: self }
    }
}

impl DatastoreChange {
    /// The command that makes this change.
    pub fn command(self, pool: PoolId) -> Command {
        let change = Box::new(self);
        Command::Storage {
            change: StorageChange::Datastore { pool, change },
        }
    }
}

impl EvacuationChange {
    /// The command that makes this change.
    pub fn command(self, pool: PoolId) -> Command {
        let change = Box::new(self);
        Command::Storage {
            change: StorageChange::Evacuation { pool, change },
        }
    }
}

impl LvmChange {
    /// The command that applies this change to a pool.
    pub fn command(self, pool: PoolId) -> Command {
        let change = Box::new(self);
        Command::Storage {
            change: StorageChange::Lvm { pool, change },
        }
    }
}

impl LockChange {
    /// The command that applies this change to a pool.
    pub fn command(self, pool: PoolId) -> Command {
        let change = Box::new(self);
        Command::Storage {
            change: StorageChange::NfsLocks { pool, change },
        }
    }
}

impl SurveyChange {
    /// The command with this change.
    pub fn command(self) -> Command {
        let change = StorageChange::Survey(Box::new(self));
        Command::Storage { change }
    }
}

impl Request {
    /// The command that applies the configuration.
    pub fn command(&self) -> Command {
        let change = Box::new(Edit::VmApply(Box::new(self.clone())));
        Command::Edit { change }
    }
}
