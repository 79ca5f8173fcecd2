//! The timers of a development cluster. They are stored with it, so that restarted hosts keep them.

use std::path::Path;
use std::time::Duration;
use std::{fs, io};

use anyhow::Result;
use serde::{Deserialize, Serialize};

const FILE: &str = "timers.json";

/// The timers of all hosts in one directory.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct Timers {
    /// Divides the periods of background work; see [`hostd_sys::timers`].
    pub speed_up: u32,
    /// Raft's minimum election timeout. The heartbeat and the leases follow from it.
    pub election: Duration,
    /// An upload that receives nothing for this long is deleted.
    pub upload_idle_max: Duration,
}

impl Timers {
    /// The appliance's periods, for demonstrations and measurements.
    pub const REAL: Self = Self {
        speed_up: 1,
        election: Duration::from_secs(1),
        upload_idle_max: Duration::from_hours(24),
    };
    /// The default.
    pub const TEST: Self = Self {
        speed_up: 10,
        ..Self::REAL
    };

    /// Applies to the hosts that start in `root` from now on.
    pub fn store(self, root: &Path) -> Result<()> {
        crate::create_private_dir(root)?;
        Ok(fs::write(root.join(FILE), serde_json::to_vec(&self)?)?)
    }

    pub(crate) fn load(root: &Path) -> Result<Self> {
        match fs::read(root.join(FILE)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Self::TEST),
            json => Ok(serde_json::from_slice(&json?)?),
        }
    }
}
