//! Creates, changes and recovers the replicated pool. Its record describes the phases of a disk.

mod change;
mod disks;
mod life;
pub mod monitors;
pub mod plan;
pub mod recovery;
mod stops;

pub(crate) use self::change::apply;
pub use self::change::{HostAddress, NewDisk, ReplicationChange};
pub(crate) use self::disks::{check_host_removal, check_zone};
pub(crate) use self::life::{begin_deletion, cluster_recovered};
