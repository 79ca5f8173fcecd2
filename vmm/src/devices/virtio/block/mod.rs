//! A disk: as a block device (virtio 1.3 §5.2), or behind a SCSI host of its own (§5.6).
//!
//! [`request`] and [`scsi`] say what a descriptor chain asks for, each as a [`protocol`]; [`worker`] is the thread that carries it to a
//! [`crate::disk::DiskBackend`] and back; [`resize`] lets the disk grow; [`device`] is what the transport sees; [`metrics`] what is counted.

pub mod device;
pub mod protocol;
pub mod request;
pub mod scsi;
mod team;
pub mod worker;

#[cfg(test)]
pub(crate) mod stepping;

#[cfg(test)]
mod tests;

#[cfg(test)]
mod limit_tests;

#[cfg(test)]
mod resize_tests;

pub use device::{Block, BlockConfig};
