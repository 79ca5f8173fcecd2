//! The walk's operations, and what the VM must have after each.

use api::ids::VolumeId;

use self::Operation::*;

pub const DISK_MIB: u64 = 4;
pub const SLOTS: usize = 16;
/// Not a multiple of a qcow2 cluster, so that a write after a snapshot must copy its neighbours.
pub const SLOT_BYTES: usize = 48 << 10;
/// The requests or frames per second of a limited device, and its burst.
pub const RATE: u64 = 10;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Operation {
    AddVcpu,
    RemoveVcpu,
    AddMemory,
    RemoveMemory,
    AddDisk,
    RemoveDisk,
    RemoveOriginalDisk,
    AddNic,
    RemoveNic,
    RemoveOriginalNic,
    InflateBalloon,
    DeflateBalloon,
    SetLimits,
    ClearLimits,
    GuestReboot,
    DiskSnapshot,
    MemorySnapshot,
    DeleteSnapshot,
    RevertDisks,
    RevertHardware,
    RevertMemory,
    CloneVm,
    CloneSnapshot,
    Suspend,
    Migrate,
    LiveUpgrade,
}

pub const ONCE_PER_VM: [Operation; 2] = [RemoveOriginalDisk, RemoveOriginalNic];
pub const REPEATABLE: [Operation; 24] = [
    AddVcpu,
    RemoveVcpu,
    AddMemory,
    RemoveMemory,
    AddDisk,
    RemoveDisk,
    AddNic,
    RemoveNic,
    InflateBalloon,
    DeflateBalloon,
    SetLimits,
    ClearLimits,
    GuestReboot,
    DiskSnapshot,
    MemorySnapshot,
    DeleteSnapshot,
    RevertDisks,
    RevertHardware,
    RevertMemory,
    CloneVm,
    CloneSnapshot,
    Suspend,
    Migrate,
    LiveUpgrade,
];

/// A VM has at most one disk and one NIC in each role, in this order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// The VM is created with this device. Removing it changes the positions of the others.
    Original,
    /// Is never removed, and gets the limits.
    Permanent,
    Added,
}

/// The number that fills each slot, or `None` for zeroes.
pub type Contents = [Option<usize>; SLOTS];

#[derive(Debug, Clone)]
pub struct Disk {
    pub role: Role,
    pub volume: VolumeId,
    pub contents: Contents,
}

#[derive(Debug, Clone)]
pub struct Nic {
    pub role: Role,
    pub mac: String,
}

#[derive(Debug, Clone, Default)]
pub struct Machine {
    pub vcpus: u8,
    pub memory_mib: u64,
    /// The part of the memory that was added since the boot.
    pub added_mib: u64,
    pub balloon_mib: u64,
    pub disks: Vec<Disk>,
    pub nics: Vec<Nic>,
    pub is_limited: bool,
    /// A file in the guest's memory, whose loss also reveals an unexpected reboot.
    pub memory_file: Contents,
}

impl Machine {
    pub fn reboot(&mut self) {
        (self.added_mib, self.balloon_mib, self.memory_file) = Default::default();
    }

    pub fn disk(&self, role: Role) -> Option<&Disk> {
        self.disks.iter().find(|it| it.role == role)
    }

    pub fn nic(&self, role: Role) -> Option<&Nic> {
        self.nics.iter().find(|it| it.role == role)
    }

    pub fn volumes(&self) -> Vec<VolumeId> {
        self.disks.iter().map(|it| it.volume).collect()
    }

    pub fn rate(&self, role: Role) -> Option<u64> {
        (self.is_limited && role == Role::Permanent).then_some(RATE)
    }
}

#[derive(Debug, Clone)]
pub struct Snapshot {
    pub name: String,
    pub has_memory: bool,
    pub machine: Machine,
}

#[derive(Debug, Default)]
pub struct Model {
    pub machine: Machine,
    pub snapshots: Vec<Snapshot>,
    pub detached: Vec<Disk>,
}

impl Model {
    /// The operation that must come first, if `operation` is not possible now.
    pub fn prerequisite(&self, operation: Operation) -> Option<Operation> {
        let vm = &self.machine;
        let has_disk = vm.disk(Role::Added).is_some();
        let has_nic = vm.nic(Role::Added).is_some();
        let lacks = |memory| self.snapshots.iter().all(|it| it.has_memory != memory);
        Some(match operation {
            AddVcpu if vm.vcpus == 2 => RemoveVcpu,
            RemoveVcpu if vm.vcpus == 1 => AddVcpu,
            RemoveMemory if vm.added_mib == 0 => AddMemory,
            AddDisk if has_disk => RemoveDisk,
            RemoveDisk if !has_disk => AddDisk,
            AddNic if has_nic => RemoveNic,
            RemoveNic if !has_nic => AddNic,
            InflateBalloon if vm.balloon_mib > 0 => DeflateBalloon,
            DeflateBalloon if vm.balloon_mib == 0 => InflateBalloon,
            SetLimits if vm.is_limited => ClearLimits,
            ClearLimits if !vm.is_limited => SetLimits,
            DeleteSnapshot if self.snapshots.len() < 2 => DiskSnapshot,
            RevertMemory if lacks(true) => MemorySnapshot,
            RevertDisks | RevertHardware | CloneSnapshot if lacks(false) => DiskSnapshot,
            RevertDisks | RevertHardware | RevertMemory | CloneSnapshot
                if self.targets(operation).is_empty() =>
            {
                if has_disk {
                    RemoveDisk
                } else {
                    AddDisk
                }
            }
            _ => return None,
        })
    }

    /// The snapshots for a revert or clone. At least their disks differ from the present ones.
    pub fn targets(&self, operation: Operation) -> Vec<Snapshot> {
        let mut targets = self.snapshots.clone();
        targets.retain(|it| it.has_memory == (operation == RevertMemory));
        targets.retain(|it| it.machine.volumes() != self.machine.volumes());
        targets
    }

    /// Replaces the attached disks, and remembers the contents of those that leave.
    pub fn set_disks(&mut self, disks: Vec<Disk>) {
        self.detached.append(&mut self.machine.disks);
        self.detached
            .retain(|old| disks.iter().all(|it| it.volume != old.volume));
        self.machine.disks = disks;
    }
}
