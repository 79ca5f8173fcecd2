//! VMware's paravirtual SCSI controller (PVSCSI), with up to 64 disks.
//!
//! ```text
//!   vCPU ── command registers ──► device ── pause, and call ─┐
//!     └──── doorbell (ioeventfd) ────────────────────────────┴─► worker: adapter ─► target ─► disk
//! ```
//! VMware publishes no specification. The interface is defined by the header of Linux's
//! `vmw_pvscsi` driver; where that is silent, this model behaves like QEMU's, which Windows accepts.
//!
//! [`device`] is the PCI function with its registers. `rings` and `request` read and write the
//! structures in guest memory. `adapter` distributes requests to each `target`, on the one thread
//! that `worker` runs for the controller.

pub mod device;

mod adapter;
mod interrupt;
mod request;
mod rings;
mod target;
mod worker;

#[cfg(test)]
pub(crate) mod stepping;

#[cfg(test)]
mod outage_tests;
#[cfg(test)]
mod tests;

pub use device::{CreatePvscsiError, Pvscsi, Wiring};
pub use target::TargetConfig;
pub use worker::{AttachError, Attached, Targets};
