//! The replicated state machine of a cluster.
//!
//! [`State::apply`] takes a [`Command`] and either changes the tables or refuses. Nothing here
//! reads a clock, draws a random number, does I/O or iterates an unordered map, so the same log
//! gives the same bytes on every host. IDs, times and random values travel inside the command.
//!
//! The code has five layers. Each uses only those before it, which the `tidy` test enforces.
//!
//! 1. [`records`]: what is stored, and queries.
//! 2. [`rules`]: what is allowed, such as admission, placement and conflicts.
//! 3. [`transitions`]: how one subject, such as a VM or a pool, changes.
//! 4. [`jobs`]: work that spans subjects, such as backups and imports.
//! 5. [`apply`]: the commands, and what runs before and after each.
//!
//! `docs/contributing.md` shows how to add a setting and a job.
#![forbid(unsafe_code)]

pub mod apply;
pub mod jobs;
pub mod records;
pub mod rules;
pub mod transitions;

pub use apply::{Applied, Command};
pub use records::meta::Idempotency;
pub use records::vms::{StopMode, Want};
pub use records::{Fault, Feature, Meta, Outcome, Refused, Report, State, VmRecord, VmReport};
