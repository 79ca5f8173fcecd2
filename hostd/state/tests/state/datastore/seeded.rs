//! Random failures against a model of the hosts and the LUN: there are never two hosts that can
//! write the metadata, or the disk of one VM.

use std::collections::{BTreeMap, BTreeSet};

use api::ids::VmId;
use api::vms::VmPhase;
use hostd_state::{VmReport, Want};
use hostd_testing::Random;

use super::*;

/// What the state machine does not know. A host that is partitioned keeps all of it.
struct Model {
    world: World,
    random: Random,
    /// The keys that the LUN has stopped accepting.
    preempted: BTreeSet<u64>,
    /// Unfinished metadata changes by host: their key and tenure.
    changes: BTreeMap<HostId, (u64, u64)>,
    /// VM processes, with the key that they write with.
    processes: Vec<(VmId, HostId, u64)>,
    /// Reports that commit late.
    delayed: Vec<DatastoreChange>,
    /// The last tenure whose release has been proposed.
    spent: u64,
    failovers: u32,
    takeovers: u32,
}

impl Model {
    fn new(seed: u64) -> Self {
        let mut world = serving(true);
        let second = VolumeId(Uuid::from_u128(73));
        for (vm, volume, text) in [(WEB, DISK, "web"), (DB, second, "db")] {
            add_volume(&mut world, volume, text);
            world.ok(create(vm, on_disks(text, &[text])));
            let start = world.start(vm);
            world.ok(start);
        }
        Self {
            world,
            random: Random(seed),
            preempted: BTreeSet::new(),
            changes: BTreeMap::new(),
            processes: Vec::new(),
            delayed: Vec::new(),
            spent: 0,
            failovers: 0,
            takeovers: 0,
        }
    }

    fn drop_writes(&mut self, host: HostId) {
        self.changes.remove(&host);
        self.processes.retain(|it| it.1 != host);
    }

    fn step(&mut self) {
        let host = HOSTS[self.random.below(HOSTS.len())];
        let store = store(&self.world).clone();
        let is_up = self.world.state.host(host).unwrap().is_up();
        let key = store.members.get(&host).copied().filter(|_| is_up);
        match (self.random.below(32), key) {
            (0, _) => {
                // So far apart that no host counts as flapping.
                self.world.at.0 += 2 * 3_600_000;
                self.world.ok(Command::HostSilent { host });
                self.world.ok(Command::HostLost { host, term: 0 });
            }
            (1 | 2, _) => {
                self.world.ok(Command::HostHeard { host });
                if let Some(key) = store.to_leave(host).map(|it| it.key) {
                    self.drop_writes(host);
                    change(&mut self.world, DatastoreChange::Left { key });
                    self.delayed.push(DatastoreChange::Left { key });
                }
            }
            (3, _) if self.random.below(4) == 0 => {
                self.drop_writes(host);
                let boot_id = self.random.next_u64().to_string();
                self.world.ok(Command::HostBooted { host, boot_id });
            }
            (4..=7, Some(_)) => {
                for revocation in store.unfenced().filter(|it| it.can_be_fenced) {
                    let key = revocation.key;
                    self.preempted.insert(key);
                    self.delayed.push(DatastoreChange::Fenced { key });
                }
            }
            (8..=15, Some(key)) if store.owner == Some(host) && store.tenure > self.spent => {
                self.takeovers += u32::from(self.changes.keys().any(|it| *it != host));
                self.changes.insert(host, (key, store.tenure));
            }
            (8..=15, Some(_)) if !store.waiting.contains(&host) => {
                self.delayed.push(DatastoreChange::Request { host });
            }
            (16, Some(_)) if store.owner == Some(host) => {
                self.changes.remove(&host);
                self.spent = store.tenure;
                let tenure = store.tenure;
                self.delayed.push(DatastoreChange::Release { tenure });
            }
            (17..=20, Some(key)) => self.launch(host, key),
            (21.., _) if !self.delayed.is_empty() => {
                let index = self.random.below(self.delayed.len());
                let report = self.delayed.swap_remove(index);
                change(&mut self.world, report);
            }
            _ => {}
        }
    }

    fn launch(&mut self, host: HostId, key: u64) {
        for id in [WEB, DB] {
            let vm = self.world.vm(id);
            let is_due = vm.host == host && vm.phase == VmPhase::Starting;
            if let (true, Want::Up { generation }) = (is_due, vm.want()) {
                self.processes.retain(|it| (it.0, it.1) != (id, host));
                self.failovers += u32::from(self.processes.iter().any(|it| it.0 == id));
                self.processes.push((id, host, key));
                self.world.ok(observed(id, generation, VmReport::Running));
            }
        }
    }

    fn check(&self, seed: u64) {
        let can_write = |key: u64| !self.preempted.contains(&key);
        let owners = self.changes.values().filter(|it| can_write(it.0));
        assert!(owners.count() <= 1, "seed {seed}: {:?}", self.changes);
        for vm in [WEB, DB] {
            let writers = (self.processes.iter()).filter(|it| it.0 == vm && can_write(it.2));
            assert!(writers.count() <= 1, "seed {seed}: {:?}", self.processes);
        }
        let mut admitted = store(&self.world).members.values();
        assert!(admitted.all(|key| can_write(*key)), "seed {seed}");
    }
}

#[test]
fn there_is_never_a_second_metadata_owner_or_a_vm_start_before_the_fence() {
    let (mut failovers, mut takeovers) = (0, 0);
    for seed in 0..8 {
        let mut model = Model::new(seed);
        for _ in 0..500 {
            model.step();
            model.check(seed);
        }
        failovers += model.failovers;
        takeovers += model.takeovers;
    }
    // Each of these found a former writer that only the fence had stopped.
    assert!(failovers > 0 && takeovers > 0, "{failovers} {takeovers}");
}
