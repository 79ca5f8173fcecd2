//! What a change of memory, vCPUs or disks means for the host and for the guest's agent.

use std::path::Path;

use api::ids::VolumeId;

use super::LOOK_AGAIN;
use crate::PlugOrder;
use crate::agent::{Agent, AgentError};
use crate::cgroup::chain_bytes;

/// A change of what a VM may take of the host.
#[derive(Debug, Clone, Copy)]
pub(super) enum Resize {
    Memory { from: u64, to: u64 },
    Vcpus(u8),
    Disk(VolumeId, u64),
}

impl Resize {
    pub(super) fn of(order: &PlugOrder) -> Option<Self> {
        match *order {
            PlugOrder::Memory { from, to } => Some(Self::Memory { from, to }),
            PlugOrder::Vcpus(count) => Some(Self::Vcpus(count)),
            PlugOrder::AddDisk(ref disk, ref opened)
            | PlugOrder::AddIncompleteDisk(ref disk, ref opened, _) => {
                Some(Self::Disk(disk.volume, chain_bytes(disk, opened)))
            }
            PlugOrder::AddNic(..)
            | PlugOrder::AddPci { .. }
            | PlugOrder::Remove { .. }
            | PlugOrder::LimitDisk(_)
            | PlugOrder::LimitNic(_) => None,
        }
    }

    /// While the guest takes memory, or gives it back, it may have the larger of both; and if it does neither, from then on.
    pub(super) fn meanwhile(self) -> Option<Self> {
        match self {
            Self::Memory { from, to } => Some(Self::Memory {
                from,
                to: from.max(to),
            }),
            Self::Vcpus(_) | Self::Disk(..) => None,
        }
    }
}

/// Has the guest's agent use the vCPUs that came, of which the guest learns in its own time.
pub(super) async fn used(path: &Path, count: u8) -> Result<(), AgentError> {
    loop {
        let stream = tokio::net::UnixStream::connect(path).await?;
        if Agent::greet(stream).await?.use_vcpus().await? >= usize::from(count) {
            return Ok(());
        }
        tokio::time::sleep(LOOK_AGAIN).await;
    }
}
