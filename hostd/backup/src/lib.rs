//! VM backups in restic's repository format, version 2.
//!
//! A backup is one restic snapshot with a raw file per disk. Disks are cut into fixed-size chunks,
//! so an unchanged chunk is taken from the parent snapshot without being read. The crate knows
//! nothing of VMs or clusters. Every call blocks. Start reading at [`Repository`].
//!
//! Tests compare IDs, key files, the configuration file and retention with `rustic_core`. Its
//! repository operations are not used: they take no locks, decompress without a limit, cannot skip
//! unchanged data, and leave a global thread pool running.
//!
//! Files are immutable. They are written in the order packs, index, snapshot, and removed in the
//! opposite order, so an interruption leaves only unreferenced data.

mod repository;

mod backup;
mod inventory;
mod prune;
mod restore;
mod retention;
mod server;
mod stream;

mod cache;
mod crypto;
mod delta;
mod id;
mod index;
mod key_file;
mod lock;
mod pack;
mod snapshot;
mod store;
mod table;
mod tree;

pub mod nbd;

mod bandwidth;
mod error;
mod progress;
mod workers;

#[cfg(test)]
mod tests;

pub use self::backup::{BackupRequest, Changes, Disk, DiskSource};
pub use self::bandwidth::{Bandwidth, Throttle};
pub use self::error::{Error, Result};
pub use self::progress::{Progress, Wait};
pub use self::prune::PruneReport;
pub use self::repository::{Repository, RepositoryKey};
pub use self::restore::SnapshotReader;
pub use self::restore::blocks::BlockReader;
pub use self::retention::Retention;
pub use self::server::{RepositoryServer, ServerLimits, Space};
pub use self::snapshot::{BackupStats, FileInfo, Listing, SnapshotId, SnapshotInfo};
pub use self::store::{AddressCheck, RemoteConfig, Retry, S3Config, Target};
pub use self::stream::Stream;

/// The unit of deduplication and of incremental reads.
pub const CHUNK_BYTES: u64 = 1 << 20;

/// The largest total size of the disks and files of one backup.
pub const BACKUP_BYTES_MAX: u64 = 16 << 40;

/// The largest file that is passed in memory.
pub const FILE_BYTES_MAX: u64 = 64 << 20;
