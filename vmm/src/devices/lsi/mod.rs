//! LSI Logic's SAS1068 and 53C1030 controllers, with up to 16 disks each.
//!
//! ```text
//!   vCPU ─► device ─► unit ── request FIFO ─────────────┬─► worker: adapter ─► bus ─► disk
//!                       └──── doorbell: pause, and call ┘
//! ```
//! Both speak the Fusion-MPT message interface (MPI), versions 1.5 and 1.2. LSI's headers in Linux
//! and FreeBSD define it. Where they are silent, this model behaves like those of QEMU and
//! VirtualBox, which Windows accepts. It has no RAID functions and no firmware image.
//!
//! `device` is the PCI function, and `unit` its registers. On the controller's thread, `adapter`
//! executes the messages: `request` is a SCSI command, `pages` describe the controller and its
//! disks, and `message` has the others. The thread and the disks belong to [`super::scsi`].

mod device;
mod unit;

mod adapter;
mod layout;
mod message;
mod pages;
mod request;

#[cfg(test)]
pub(crate) mod stepping;

#[cfg(test)]
mod qemu_tests;
#[cfg(test)]
mod tests;

pub(crate) use device::{Lsi, Model};

/// The number of targets. On SAS, each has its own phy.
pub(crate) const TARGETS: u8 = 16;
