//! Whole appliances in QEMU: started, driven through their API and their serial line, broken on purpose.
//!
//! Read `machine` (one QEMU), `network` (what joins several), then `lab` (an appliance that is installed and enrolled), then any file in `tests/`.
//! What a machine lacks is found in `needs` and leads to a printed skip, never to a silent pass.
//!
//! This crate knows nothing of the inside of `hostd`: like every other client it uses the API, the serial line and the
//! power switch. Where a test has to hurt a process inside an appliance, it adds its own helper (`agent`) to the
//! initramfs of *that boot*; the product has no such door.

pub mod artifacts;
pub mod initramfs;
pub mod modules;
pub mod needs;

pub mod accel;
pub mod process;
pub mod qemu;
pub mod qmp;
mod relay;
mod tsc;

pub mod media;
pub mod secure_boot;
pub mod serial;
pub mod web;

pub mod agent;
pub mod bochs;
pub mod machine;
pub mod netboot;
pub mod network;
pub mod nfs;
pub mod nut;
mod patch;
pub mod runner;
pub mod s3;
pub mod san;

pub mod block_servers;
pub mod cluster;
pub mod console;
pub mod expect;
pub mod guest;
pub mod lab;
pub mod lqx;
pub mod release;
pub mod tls;
pub mod verifier;

pub mod bench;
pub mod browser;
pub mod debian;
pub mod debian_cloud;
pub mod demonstration;
pub mod file_systems;
pub mod mbr_debian;
mod open_vm_tools;
pub mod suite;
pub mod vmware_debian;
pub mod vsphere_router;
