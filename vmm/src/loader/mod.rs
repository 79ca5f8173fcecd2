//! Putting the first program into guest memory.

pub mod bios;
mod boot_entries;
pub mod boot_order;
pub mod firmware;
pub mod kernel;
