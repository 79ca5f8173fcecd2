//! VMware's VMXNET3 NIC, revision 1, for guests that were installed on vSphere.
//!
//! ```text
//!   vCPU:    commands ──► Adapter ◄── one worker per tap queue
//!            transmit doorbell ── ioeventfd ──► worker
//!   worker:  transmit ring ──► transmit.rs ──► tap ──► receive.rs ── RSS ──► any receive ring
//! ```
//! [`device`] is the PCI function and its registers. `adapter` executes commands, `setup` and
//! `filter` read the driver's configuration from guest memory, and `interrupts` masks and delivers.
//!
//! The driver chooses the number of queues, whatever the number of tap queues. Transmit queue `n`
//! belongs to worker `n` modulo the number of workers. Every worker delivers to the receive queue
//! that the driver's RSS table names.
//!
//! Frames are sent from guest memory; only their headers are copied. Received frames are copied
//! once, because their headers decide where they go. The link has 10 Gbit/s.
//!
//! VMware publishes no specification. `layout` follows the headers of Linux's driver.

pub mod device;

mod adapter;
mod filter;
mod interrupts;
mod layout;
mod receive;
mod ring;
mod setup;
mod transmit;
mod worker;

#[cfg(test)]
pub(crate) mod stepping;
#[cfg(test)]
mod tests;

pub use device::{CreateVmxnet3Error, Vmxnet3};
