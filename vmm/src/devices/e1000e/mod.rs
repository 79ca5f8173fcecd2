//! A NIC as Intel's 82574L ("e1000e"), for which operating systems have had a driver since 2009: for guests that have none for virtio, such as Windows
//! while it is installed, and for VMs that come from a hypervisor which gave them one.
//!
//! ```text
//!   vCPU:   registers ──► Card          tails, causes ──► each by itself, as a vCPU uses them for every few frames
//!             └────────────┬──────────────┘
//!                          ▼ bell
//!   worker: ring ──► transmit.rs ──► tap ──► receive.rs ──► ring;  Causes ──► MSI-X or MSI
//! ```
//! [`device`] is the PCI function, [`card`] its registers, [`causes`] those of its interrupts, [`worker`] the one thread of a NIC. That thread has the
//! [`Card`](card::Card) locked for a few frames at a time: who has switched a ring off knows that nothing comes to memory for it any more.
//!
//! Received frames are copied, one interrupt at a time says that some have come, and the host's kernel carries none by itself: virtio is the faster NIC.
//! What is sent can be left to us to sum up and to divide, and VLAN tags can. There is one
//! receive queue, no time stamping and no waking up.
//!
//! From `q35-lqx-2` on the NIC moderates its interrupts, and has the capabilities for power
//! management, PCI Express and a serial number. On the root bus it then also has an I/O BAR.
//!
//! From `q35-lqx-4` on it takes coalesced TCP frames from the tap and segments them itself, and it
//! tells the driver which checksums the host has verified.
//!
//! The same code is also the older 82545EM ("e1000"), as VMware has it. That chip has the same
//! descriptors, but only an interrupt pin, another PHY, and an EEPROM that drivers read bit by bit.
//!
//! Specification: Intel 82574 GbE Controller Family Datasheet, revision 3.4, chapters 7 (functions) and 10 (registers).

pub mod card;
pub mod causes;
pub mod device;
pub mod worker;

mod layout;
mod microwire;
mod moderation;
mod receive;
mod segments;
mod transmit;

#[cfg(test)]
mod e1000_tests;
#[cfg(test)]
mod link_tests;
#[cfg(test)]
mod offload_tests;
#[cfg(test)]
pub(crate) mod stepping;
#[cfg(test)]
mod tests;

pub use device::{CreateE1000eError, E1000e};
