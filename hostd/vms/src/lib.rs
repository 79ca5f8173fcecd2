//! Runs the VM processes of one host.
//!
//! ```text
//!            launch                      guest runs           pause / resume
//!   (none) ─────────► Starting ────────────► Running ◄────────────────► Paused
//!     ▲                   │                     │                          │
//!     │ forget            └─────────┬───────────┴──────────────────────────┘
//!     └───────────────────────── Ended(exit)      the process has exited
//! ```
//! Each VM has a [`supervisor`] task, which owns the process, its control socket and this phase.
//! The process outlives the daemon, and the next daemon [adopts](adopt) it. This crate does not
//! know which VMs should run: `hostd`'s reconcilers decide that, and call a [`Launcher`].
//!
//! A start passes through [`plan`], [`launch`], [`jail`] with [`cgroup`], [`tpm`] and [`folders`],
//! and then [`supervisor`].

mod backends;
mod launcher;
mod opened;
pub mod request;
mod status;

mod attachment;
mod hold;
pub mod leases;
pub mod plan;
pub mod rtc;
pub mod seeds;
pub mod steps;

pub mod folder_child;
pub mod tpm_child;
pub mod vmm_child;

pub mod cgroup;
pub mod folders;
mod home;
pub mod launch;
pub mod pci;
pub mod reader;
pub mod tpm;

mod access;
pub mod adopt;
pub mod agent;
pub mod backing;
pub mod control;
pub mod copies;
mod counters;
pub mod crashes;
mod dump;
mod firmware;
mod keys;
mod loading;
pub mod migration;
pub mod output;
pub mod picture;
pub mod processes;
mod refusals;
mod snapshot;
pub mod supervisor;
pub mod tools;
mod vmm_log;

pub use self::access::{Dump, VmProcesses};
pub use self::backends::{BackendTypes, HostBackends, MigratingBackends};
pub use self::hold::GuestHold;
pub use self::launcher::Launcher;
pub use self::migration::{MigrationStatus, Migrator, SendOptions};
pub use self::opened::{NewOverlay, OpenedBoot, OpenedDisk, OpenedVm};
pub use self::plan::{PlannedDisk, PlannedNic, VmPlan};
pub use self::request::{Pending, PlugOrder, PointInTimeOrder, VmNotice, VmRequest, VmResponse};
pub use self::snapshot::Capture;
pub use self::status::{LocalVm, Phase, Saving, VmDetails};
pub use self::supervisor::Incidents;
pub use self::supervisor::Supervisors;
pub use hostd_sys::{fault, jail};
