//! CD-ROM drives and SATA disks behind AHCI controllers (Intel's ICH9), for which every operating
//! system and firmware has a driver. All CD-ROM drives share a controller; each disk has its own.
//!
//! ```text
//!   vCPU:   registers ──► Hba, under its lock ──► a command is issued: wake the worker
//!   worker: command list, FIS, PRDT in guest memory ──► packet.rs ──► medium.rs ──► guest memory ──► D2H FIS, interrupt
//! ```
//! [`device`] is the PCI function, [`hba`] its registers, [`worker`] executes commands, [`command`] reads what the guest
//! has put into memory, [`packet`] is the drive, [`medium`] the disc. One thread serves all drives; a vCPU never waits for
//! a disc. Whatever the guest writes is bounded: 16 bits of PRDT entries, 32 commands, reads within the disc, and every
//! chunk of a read looks whether the guest has given it up.
//!
//! For a disk, [`ata`] decodes the commands and [`disk`] executes them on the disk's backend.
//! From machine type `q35-lqx-2` on, a disk also has native command queuing ([`ncq`]).
//!
//! Specifications: AHCI 1.3.1, Serial ATA 3.0, ATA/ATAPI-7, ACS-2, SPC-3, MMC-6.

pub mod device;
pub mod medium;

mod ata;
mod command;
mod disk;
mod hba;
mod identity;
mod layout;
mod ncq;
mod packet;
mod window;
mod worker;

#[cfg(test)]
mod disk_tests;
#[cfg(test)]
mod outage_tests;
#[cfg(test)]
pub(crate) mod queue_driver;
#[cfg(test)]
mod queue_tests;
#[cfg(test)]
pub(crate) mod stepping;
#[cfg(test)]
mod tests;

pub use device::{Ahci, CreateAhciError, Drives};
pub use disk::SataConfig;
