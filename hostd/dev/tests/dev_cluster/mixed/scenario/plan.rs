//! The operations and faults, and their seeded order.

use hostd_testing::Random;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Operation {
    Snapshot,
    Revert,
    DeleteSnapshot,
    Clone,
    Resize,
    MoveVolume,
    /// Between local storage and NFS. A revert follows.
    MoveWithSnapshots,
    /// Decrypts a volume that is already encrypted.
    Encrypt,
    Rekey,
    MoveVm,
    Migrate,
    Backup,
    Restore,
    InstantRestore,
    RestoreInPlace,
    LiveUpgrade,
    /// The VM's host takes a new version without a reboot.
    LiveUpdate,
    /// Sends a recovery point to the second site, and boots it there.
    Replicate,
    Maintenance,
    /// The VM's host stays without power until the VM runs elsewhere.
    Failover,
}

impl Operation {
    pub const ALL: [Self; 20] = [
        Self::Snapshot,
        Self::Revert,
        Self::DeleteSnapshot,
        Self::Clone,
        Self::Resize,
        Self::MoveVolume,
        Self::MoveWithSnapshots,
        Self::Encrypt,
        Self::Rekey,
        Self::MoveVm,
        Self::Migrate,
        Self::Backup,
        Self::Restore,
        Self::InstantRestore,
        Self::RestoreInPlace,
        Self::LiveUpgrade,
        Self::LiveUpdate,
        Self::Replicate,
        Self::Maintenance,
        Self::Failover,
    ];
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fault {
    PowerCut,
    KilledDaemon,
    FullStorage,
    LostStorage,
}

impl Fault {
    pub const ALL: &'static [Self] = &[
        Self::PowerCut,
        Self::KilledDaemon,
        Self::FullStorage,
        Self::LostStorage,
    ];
}

/// Each operation and each fault once, spread evenly over the VMs.
pub fn round(
    random: &mut Random,
    operations: &[Operation],
    faults: &[Fault],
    vms: &[&'static str],
) -> Vec<(Operation, Option<Fault>, &'static str)> {
    let (mut faults, vms) = (faults.iter().copied(), random.shuffled(vms.to_vec()));
    let step = |(operation, vm)| match operation {
        Operation::Failover => (operation, None, vm),
        _ => (operation, faults.next(), vm),
    };
    let operations = random.shuffled(operations.to_vec()).into_iter();
    let steps = operations.zip(vms.into_iter().cycle()).map(step).collect();
    random.shuffled(steps)
}
