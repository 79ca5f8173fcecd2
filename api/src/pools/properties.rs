//! The properties that each kind of pool declares. Code that treats pools differently asks for the
//! property that it depends on, never for the kind.

use super::PoolFeature;

/// How a kind of pool stores and protects its data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PoolProperties {
    /// What holds a volume's data.
    pub medium: Medium,
    /// Which hosts can access the data.
    pub reach: Reach,
    /// Where the space of a new volume comes from.
    pub allocation: Allocation,
    /// How snapshots are stored.
    pub snapshots: SnapshotMethod,
    /// What keeps a second writer away from a volume.
    pub fencing: Fencing,
    /// Where the UEFI variables, TPM state and saved memory of a VM go if its first disk is here.
    pub vm_state: VmStateHome,
    /// Requests that the state machine refuses for such a pool.
    pub unsupported: &'static [PoolFeature],
}

/// What holds a volume's data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Medium {
    /// Files in a folder that every host with access keeps mounted.
    Files,
    /// Block devices, which a driver creates and attaches.
    BlockDevices,
}

/// Which hosts can access a pool.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reach {
    /// The host that has the disks.
    OneHost,
    /// Every host of the cluster.
    AllHosts,
}

/// Where the space of a new volume comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Allocation {
    /// Volumes share the pool's free space, which can run out while they are written.
    Thin,
    /// The state machine assigns an existing LUN to each volume.
    WholeLuns,
}

/// How snapshots are stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SnapshotMethod {
    /// As a chain of qcow2 overlays, which the replicated state lists by number.
    Chain,
    /// By the storage engine, under the number of the VM snapshot. A revert overwrites the volume.
    Native,
    /// Not at all.
    None,
}

/// What keeps a second writer away from a volume.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fencing {
    /// A lock on each open file. A host that needs the lock leaves a claim for its holder.
    FileLocks,
    /// A lock on the device, which only one host can access.
    DeviceLocks,
    /// The storage cluster blocklists the former writer.
    Blocklist,
    /// SCSI persistent reservations, on LUNs that support them.
    Reservations,
    /// Persistent reservations on LUNs that all hosts share. A fence cuts a host off from the whole
    /// pool, so only the replicated state keeps two admitted hosts from writing to one volume.
    HostReservations,
}

/// Where a VM's UEFI variables, TPM state and saved memory are stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum VmStateHome {
    /// In the pool's folder, beside the volumes.
    PoolFolder,
    /// In a file system on a volume of the pool, which one host mounts at a time.
    StateVolume,
    /// On the data partition of the VM's host.
    Host,
    /// In the pool that [`super::PoolKind::state_pool`] names, or without one on the VM's host.
    OtherPool,
}

impl PoolProperties {
    /// The properties of a host's data partition, which holds the volumes that are in no pool.
    pub const LOCAL: Self = Self {
        medium: Medium::Files,
        reach: Reach::OneHost,
        allocation: Allocation::Thin,
        snapshots: SnapshotMethod::Chain,
        fencing: Fencing::FileLocks,
        vm_state: VmStateHome::PoolFolder,
        unsupported: &[],
    };

    /// Whether a volume can consist of several layers. Otherwise it is always layer 0 alone.
    pub fn has_chains(&self) -> bool {
        self.snapshots == SnapshotMethod::Chain
    }
}
