//! `hostd`: the one daemon of a limiquantix host. The modules stand in the order a request travels.
//!
//! The same binary is, by its first argument, the daemon, the sandboxed VM process (`vmm`), the one that
//! reads a stranger's disk image (`convert`) and the TUI (`console`).
//! Start at `daemon`, which builds every part, or follow a request from `http` down.
//!
//! Storage, networking, VM processes and Raft are crates of their own, re-exported here.

pub mod daemon;

pub mod auth;
pub mod http;

pub mod balancing;
pub mod cluster_update;
pub mod imports;
pub mod joining;
pub mod keys;
pub mod monitoring;
pub mod on_demand;
pub mod protection;
pub mod replicated;
mod verification;

pub mod reconcile;

mod loops;
mod workers;

pub mod boot;
pub mod config;
mod errors;
pub mod host;
mod inputs;
pub mod install;
pub mod outbound;
mod peer_download;

pub mod console;

pub use hostd_cluster::{self as cluster, metrics, peers, watch};
#[cfg(feature = "fake")]
pub use hostd_fake as fake;
pub use hostd_network as network;
pub use hostd_storage::{self as storage, convert_child};
pub use hostd_sys::{archive, report};
pub use hostd_vms::{self as vms, folder_child, tpm_child, vmm_child};
