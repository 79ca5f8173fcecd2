//! Layer 3: how each subject changes.
//!
//! A transition takes a `Step`, checks everything that could refuse the request, and only then
//! writes. It may call other transitions, but never a job. Start with [`vms::life`].

pub mod access;
pub mod alerts;
pub(crate) mod backups;
pub(crate) mod clock;
pub mod edits;
pub mod encryption;
pub(crate) mod everywhere;
pub mod history;
pub mod hosts;
pub mod identity;
pub(crate) mod image_transfers;
mod image_waits;
pub(crate) mod images;
pub mod intents;
pub mod joining;
pub(crate) mod maintenance;
pub mod memory_tier;
pub mod moves;
pub mod networks;
pub mod pools;
pub mod projects;
pub mod resource_pools;
pub mod sdn;
pub mod settings;
pub(crate) mod space;
pub(crate) mod step;
pub(crate) mod survey;
pub mod tasks;
pub mod templates;
pub mod tokens;
pub mod totp;
pub(crate) mod trash;
mod trash_losses;
pub mod unsteady;
pub mod users;
pub mod vms;
pub mod volumes;

pub(crate) use self::step::Step;
