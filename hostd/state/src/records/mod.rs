//! Layer 1: the stored types, the [`State`] that holds them, and queries.
//!
//! Start with [`state`]. The types here are the snapshot format: a new field needs a default, which
//! is not serialized. This layer uses no other.

pub mod access;
pub mod alerts;
pub mod audit;
pub mod backups;
pub mod clock;
pub mod cluster;
pub mod cpu;
pub mod encryption;
pub mod feature;
pub mod files;
pub mod history;
pub mod hosts;
pub mod images;
pub mod imports;
pub mod intents;
pub mod memory;
pub mod meta;
pub mod networks;
mod ordering;
pub mod parts;
pub mod pools;
pub mod presence;
pub mod reason;
pub mod refused;
pub mod report;
pub mod resource_pools;
pub(crate) mod retries;
pub mod schedules;
mod selection;
pub mod settings;
pub mod sites;
pub mod space;
pub mod state;
pub mod survey;
pub mod table;
pub(crate) mod tasks;
pub mod templates;
pub mod trash;
pub mod ups;
pub mod usage;
pub mod users;
pub mod version;
pub mod vms;
pub mod volumes;

pub use self::feature::Feature;
pub use self::hosts::HostRecord;
pub use self::images::ImageRecord;
pub use self::meta::Meta;
pub use self::networks::NetworkRecord;
pub(crate) use self::ordering::{Gather, Order};
pub use self::pools::PoolRecord;
pub use self::reason::{Problem, Reason};
pub use self::refused::Refused;
pub use self::report::{Fault, Report, VmReport};
pub use self::retries::Outcome;
pub use self::state::State;
pub use self::table::Table;
pub use self::vms::VmRecord;
pub use self::volumes::VolumeRecord;

/// Goes through text, so that the serializer of the Raft log is the only one compiled for commands.
pub(crate) fn to_value(value: &impl serde::Serialize) -> serde_json::Result<serde_json::Value> {
    serde_json::from_slice(&serde_json::to_vec(value)?)
}

/// [`to_value`] for settings, which have only text as keys.
pub(crate) fn json(settings: &impl serde::Serialize) -> serde_json::Value {
    to_value(settings).expect("settings are valid JSON")
}
