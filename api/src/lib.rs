//! The nouns and verbs on the wire: what a client says to limiquantix and what it hears back.
//!
//! No behaviour lives here. `hostd-state`, `hostd`, `cli`, the console and `testbed` all speak in these types.
//! Read `endpoints` for the table of everything that can be asked, then the nouns.
//!
//! What we promise about versions: everything under `/api/v1` only grows. Requests refuse unknown fields;
//! replies may gain fields and enum values, which `adapt` makes readable for an older client.
#![forbid(unsafe_code)]

pub mod error;
mod fault_code;
pub mod ids;
pub mod names;
pub mod units;

pub mod signatures;
pub mod spelling;
pub mod ssh_keys;
pub mod text;
pub mod xml;

pub mod access;
pub mod affinity;
pub mod alert_policy;
pub mod appliances;
pub mod backing;
pub mod backup_exports;
pub mod backup_files;
pub mod backup_schedules;
pub mod backup_targets;
pub mod backups;
pub mod balancing;
pub mod boot;
pub mod certificates;
pub mod cloud_init;
pub mod cluster_update;
pub mod condition;
pub mod configuration_backups;
pub mod contention;
pub mod costs;
pub mod email;
pub mod encryption;
pub mod events;
pub mod exports;
pub mod failover;
pub mod folders;
pub mod graphics;
pub mod guestinfo;
pub mod guests;
pub mod health;
pub mod history;
pub mod host_network;
pub mod host_options;
pub mod host_performance;
pub mod hosts;
pub mod identity;
pub mod image_transfers;
pub mod images;
pub mod import_checks;
pub mod import_plans;
pub mod import_sources;
pub mod install;
pub mod joining;
pub mod limits;
pub mod memory_tier;
pub mod migration;
pub mod monitoring;
pub mod network_services;
pub mod networks;
pub mod pci;
pub mod placement;
pub mod pools;
pub mod projects;
pub mod recovery;
pub mod recovery_plans;
pub mod resource_pools;
pub mod risks;
pub mod routers;
pub mod schedules;
pub mod security_groups;
pub mod sensors;
pub mod shutdown;
pub mod sign_in;
pub mod sites;
pub mod snapshots;
pub mod space;
pub mod stored_vms;
pub mod survey;
pub mod syslog;
pub mod system;
pub mod tasks;
pub mod templates;
pub mod trash;
pub mod ups;
pub mod users;
pub mod verification;
pub mod vm_selection;
pub mod vm_usage;
pub mod vms;
pub mod volumes;
pub mod webhooks;
pub mod windows;

pub mod endpoints;
pub mod openapi;
mod schema;

pub mod adapt;
#[doc(hidden)]
pub mod json;

pub mod client;

pub use error::{ApiError, ErrorCode};
pub use fault_code::{FaultCode, UnknownCode};
