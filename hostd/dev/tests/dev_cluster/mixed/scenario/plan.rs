//! The operations and faults, and their seeded order.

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

/// SplitMix64.
pub struct Random(pub u64);

impl Random {
    pub fn below(&mut self, limit: usize) -> usize {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        ((mixed ^ (mixed >> 31)) % limit as u64) as usize
    }

    pub fn pick<T>(&mut self, mut items: Vec<T>) -> Option<T> {
        let index = self.below(items.len().max(1));
        (index < items.len()).then(|| items.swap_remove(index))
    }

    fn shuffled<T>(&mut self, mut items: Vec<T>) -> Vec<T> {
        for last in 1..items.len() {
            items.swap(last, self.below(last + 1));
        }
        items
    }

    /// Each operation and each fault once, spread evenly over the VMs.
    pub fn round(
        &mut self,
        operations: &[Operation],
        faults: &[Fault],
        vms: &[&'static str],
    ) -> Vec<(Operation, Option<Fault>, &'static str)> {
        let (mut faults, vms) = (faults.iter().copied(), self.shuffled(vms.to_vec()));
        let step = |(operation, vm)| match operation {
            Operation::Failover => (operation, None, vm),
            _ => (operation, faults.next(), vm),
        };
        let operations = self.shuffled(operations.to_vec()).into_iter();
        let steps = operations.zip(vms.into_iter().cycle()).map(step).collect();
        self.shuffled(steps)
    }
}
