//! Runs the real `lqx` against the development cluster: real daemons, TLS, Raft and volumes, with
//! simulated VMs.
#![allow(clippy::unwrap_used, reason = "a failed step fails the test")]

mod agent;
mod alert_policy;
mod backup_exports;
mod backups;
mod boot;
mod cluster_restore;
mod compat;
mod compat_cluster;
mod compat_data;
mod compat_level_7;
mod contention;
mod edits;
mod encryption;
mod exports;
mod hardware;
mod history;
mod host_loss;
mod identity;
mod images;
mod imports;
mod inputs;
mod lab;
mod manual;
mod memory_tier;
mod migration;
mod monitoring;
mod outputs;
mod pools;
mod projects;
mod reader;
mod release;
mod replicated;
mod resource_pools;
mod risks;
mod sdn;
mod sensors;
mod settings;
mod shared_lun;
mod sites;
mod space;
mod support;
mod tasks;
mod templates;
mod ups;
mod users;
mod vcenter;
mod verify;
mod vms;
mod vmware_tools;
mod volumes;
mod windows;
#[path = "../../../testbed/shared/wine_prefix.rs"]
mod wine_prefix;
mod witness;
