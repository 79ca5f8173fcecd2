//! Layer 2: what the state allows. Rules decide, and transitions store the result.
//!
//! Transitions ask a rule before they write, and the API's views in [`query`] show the same
//! answers. Start with [`conflicts`], [`can`] and [`placement`]. A check that only one transition
//! needs stays beside it.

pub mod access;
pub(crate) mod affinity;
pub(crate) mod backing;
pub(crate) mod backups;
pub mod balancing;
pub mod can;
pub mod conflicts;
pub mod cpu;
mod defaults;
pub(crate) mod encryption;
pub mod folders;
mod forecast;
pub mod hosts;
pub(crate) mod legacy;
pub mod memory_tier;
pub mod networks;
pub(crate) mod numa;
pub mod passthrough;
pub mod placement;
mod pools;
pub mod projects;
pub mod query;
pub mod reserve;
pub mod resource_pools;
pub(crate) mod schedules;
pub(crate) mod shutdown;
pub(crate) mod sites;
pub mod space;
pub(crate) mod survey;
pub(crate) mod target_servers;
pub mod trash_space;
mod trashed;
pub mod vms;
pub(crate) mod volumes;
