//! The VMM's tests that need `/dev/kvm`. `docs/testing.md` describes how to run them.
#![allow(clippy::unwrap_used, clippy::panic)]

mod guest;

mod agent;
mod balloon;
mod bios;
mod bios_memory;
mod boot;
mod cdrom;
mod compat;
mod cpu;
mod crash;
mod devices;
mod diagnostics;
mod dirty;
mod disk_move;
mod display;
mod e1000e;
mod firmware;
mod folder;
mod generation_id;
mod generations;
mod growth;
mod hotplug;
mod huge_pages;
mod identity;
mod lsi;
mod maximums;
mod migration;
mod nvme;
mod outage;
mod overhead;
mod overlays;
mod pci_slots;
mod pvscsi;
mod save;
mod scsi;
mod standstill;
mod tpm;
mod vhost;
mod vmware_tools;
mod vmxnet3;
mod vsock;
mod watchdog;

// Makes Cargo rebuild this binary when the variable changes; see `.cargo/test-rustc.sh`.
const _: Option<&str> = option_env!("LQX_OPTIMISE_TESTS");
