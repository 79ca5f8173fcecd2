//! Why a hot-plug operation failed, and the refusal that reports it.

use std::io;

use super::MakeError;
use crate::control::{Outcome, Refusal, RefusalCode};
use crate::devices::common::resize::ResizeError;
use crate::devices::vfio::PassError;
use crate::devices::virtio::CreateDeviceError;
use crate::devices::virtio::transport::TransportError;
use crate::report::chain;
use crate::save::SaveError;

/// Why something was not done.
#[derive(Debug, thiserror::Error)]
pub(super) enum Trouble {
    #[error("the VM has no free hot-plug slot")]
    NoSlot,
    #[error("this VM has no legacy interrupts; add this kind of device while it is powered off")]
    NoPins,
    #[error("a device with that name already exists")]
    Exists,
    #[error("no device with that name exists")]
    NotFound,
    #[error("the device is not in a hot-plug slot")]
    NotRemovable,
    #[error("the guest did not release the device in time; it remains attached")]
    GuestSilent,
    #[error("memory hot-plug is not enabled for this VM")]
    NoGrowth,
    #[error("memory must be {least_mib} to {most_mib} MiB, not {mib}")]
    Memory {
        mib: u64,
        least_mib: u64,
        most_mib: u64,
    },
    #[error("superseded by another memory resize request")]
    Overtaken,
    #[error("the guest only reached {now_mib} MiB before the timeout; reverting the resize")]
    MemorySilent { now_mib: u64 },
    #[error("invalid device configuration: {0}")]
    Config(&'static str),
    #[error(transparent)]
    Create(#[from] CreateDeviceError),
    #[error(transparent)]
    Make(#[from] MakeError),
    #[error("could not create the device's PCI function")]
    Transport(#[from] TransportError),
    #[error("could not attach a PCI passthrough device")]
    Pass(#[from] PassError),
    #[error("PCI passthrough requires pinned memory, but this VM has memory hot-plug enabled")]
    MemoryMoves,
    #[error("guest memory is still being loaded from the saved state")]
    MemoryComes,
    #[error("could not grow the disk")]
    Resize(#[from] ResizeError),
    #[error("a device or memory hot-plug operation is in progress")]
    Changing,
    #[error("the VM's hardware changed during the operation")]
    Changed,
    #[error("could not duplicate or send a file descriptor")]
    Inventory(#[from] io::Error),
    #[error(transparent)]
    Save(SaveError),
    #[error("could not use an overlay")]
    Overlay(#[source] io::Error),
    #[error("a disk is being moved, or one of its snapshots deleted")]
    Moving,
    #[error("the disk was detached, but its last writes could not be flushed")]
    LastFlush(#[source] io::Error),
    #[error("could not move the disk")]
    Move(#[source] io::Error),
    #[error("could not switch the UEFI variables or the TPM state")]
    Firmware(#[source] io::Error),
    #[error("{0}")]
    Busy(&'static str),
    #[error("could not merge the snapshot")]
    Merge(#[source] io::Error),
    #[error("could not take the point in time")]
    PointInTime(#[source] io::Error),
}

impl Trouble {
    pub(super) fn outcome(&self) -> Outcome {
        let code = match self {
            Self::NoSlot => RefusalCode::NoSlot,
            Self::Moving | Self::Busy(_) => RefusalCode::WrongState,
            Self::Exists => RefusalCode::Exists,
            Self::NotFound => RefusalCode::NotFound,
            Self::NotRemovable => RefusalCode::NotRemovable,
            Self::GuestSilent | Self::MemorySilent { .. } => RefusalCode::GuestSilent,
            Self::Overtaken | Self::Changing | Self::Changed | Self::MemoryComes => {
                RefusalCode::WrongState
            }
            Self::Save(SaveError::Unsavable { .. }) => RefusalCode::Unsavable,
            Self::NoGrowth
            | Self::NoPins
            | Self::Memory { .. }
            | Self::Config(_)
            | Self::Create(_)
            | Self::Make(_)
            | Self::Transport(_)
            | Self::Pass(_)
            | Self::MemoryMoves
            | Self::Resize(_)
            | Self::Overlay(_)
            | Self::LastFlush(_)
            | Self::Move(_)
            | Self::Merge(_)
            | Self::Firmware(_)
            | Self::PointInTime(_)
            | Self::Inventory(_)
            | Self::Save(_) => RefusalCode::Failed,
        };
        let message = chain(self);
        Outcome::Error(Refusal { code, message })
    }
}
