//! Layer 4: work that spans subjects and takes many commands.
//!
//! A job keeps its progress in a record and calls transitions. Nothing below calls back: after each
//! command, `apply` lets the job read the state and take its next step. [`pool_evacuation`] is a
//! small example.

pub mod backups;
mod cluster_risks;
pub mod cluster_update;
pub(crate) mod confirmation;
pub mod exports;
pub(crate) mod host_boot;
pub mod imports;
pub mod pool_evacuation;
pub(crate) mod removals;
mod risks;
pub mod schedules;
pub mod shutdown;
pub mod sites;
pub mod survey;
pub mod tasks;
pub mod trash;
pub mod verification;
mod waits;
