//! Copies that leave their pool or cluster: backups, exports and site replication.
//!
//! Backups and NBD exports read a VM's disks through a point in time. The backup of the cluster's
//! configuration is [`configuration_backup`].

pub mod backup_exports;
pub(crate) mod backup_files;
pub mod configuration_backup;
pub mod exports;
pub mod points_in_time;
pub(crate) mod sites;
pub(crate) mod vm_backups;

pub use self::vm_backups::readers;
