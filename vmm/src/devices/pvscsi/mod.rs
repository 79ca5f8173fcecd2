//! VMware's paravirtual SCSI controller (PVSCSI), with up to 64 disks.
//!
//! ```text
//!   vCPU ── command registers ──► device ── pause, and call ─┐
//!     └──── doorbell (ioeventfd) ────────────────────────────┴─► worker: adapter ─► bus ─► disk
//! ```
//! VMware publishes no specification. The interface is defined by the header of Linux's
//! `vmw_pvscsi` driver; where that is silent, this model behaves like QEMU's, which Windows accepts.
//!
//! [`device`] is the PCI function with its registers. `rings` and `request` read and write the
//! structures in guest memory. `adapter` passes the requests to the disks, on the controller's one
//! thread. That thread and the disks belong to [`super::scsi`].

pub mod device;

mod adapter;
mod interrupt;
mod layout;
mod request;
mod rings;

#[cfg(test)]
pub(crate) mod stepping;

#[cfg(test)]
mod outage_tests;
#[cfg(test)]
mod tests;

pub use device::{CreatePvscsiError, Pvscsi, Wiring};
