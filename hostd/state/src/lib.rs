//! What the cluster agrees on: one pure state machine.
//!
//! [`State::apply`] takes a [`Command`] and either changes the tables or refuses. All judging happens here, where all
//! facts are: names, limits, what is in use, memory admission, generations. Nothing here reads a clock, draws a random
//! number, does I/O or iterates an unordered map, so the same log gives the same bytes on every host and after every
//! restart. Ids, times and dice are minted by the caller and travel inside the command.
//!
//! To add a noun: its record and its commands in a file of its own, its table in [`state`], its variants in
//! [`command`], its line in `command::dispatch`, its view in [`query`], what must always hold in [`invariants`], and a new
//! format in [`snapshot`] if old snapshots would not load any more.
#![forbid(unsafe_code)]

pub mod apply;
pub mod change;
pub mod clock;
pub mod cluster_update;
pub mod command;
mod follow_ups;
mod legacy;
pub mod level;
pub mod refused;

mod ordering;
pub mod state;
pub mod table;
pub mod usage;

pub mod access;
pub mod audit;
pub mod backups;
mod confirmation;
pub mod edits;
pub mod encryption;
pub mod everywhere;
pub mod exports;
pub mod folders;
pub mod founding;
pub mod history;
pub mod hosts;
pub mod identity;
pub mod image_transfers;
pub mod image_waits;
pub mod images;
pub mod imports;
pub mod intents;
pub mod joining;
pub mod maintenance;
pub mod memory_tier;
pub mod moves;
pub mod networks;
pub mod passthrough;
pub mod pools;
pub mod projects;
pub mod resource_pools;
mod retries;
pub mod sdn;
pub mod shutdown;
pub mod sites;
pub mod space;
pub mod survey;
pub mod tasks;
pub mod templates;
pub mod tokens;
pub mod totp;
pub mod unsteady;
pub mod users;
pub mod verification;
pub mod vms;
pub mod volumes;

pub mod files;

pub mod address;
mod affinity;
pub mod authority;
mod backing;
pub mod balancing;
pub mod can;
pub mod conflicts;
pub mod cpu;
pub mod numa;
pub mod placement;
pub mod reserve;
pub mod syslog;
pub mod version;
pub mod web;

pub mod invariants;
pub mod query;
pub mod snapshot;

pub use apply::{Applied, Outcome};
pub use change::Change;
pub use command::{Command, Fault, Idempotency, Meta, Report, VmReport};
pub use refused::Refused;
pub use state::{Feature, State};
pub use vms::{StopMode, VmRecord, Want};
