//! The real state machine, with simulated hosts that produce load counters.

use std::collections::BTreeMap;

use api::balancing::{Balancing, BalancingMode, Recommendation};
use api::ids::{HostId, VmId, VolumeId};
use api::migration::VmMigrate;
use api::names::Ref;
use api::units::Mib;
use api::vms::VmCreate;
use hostd_state::rules::balancing::{self, Counters, History};
use hostd_state::transitions::vms::migration::MigrationReport;
use hostd_state::{Command, Report};
use uuid::Uuid;

use crate::common::three::{self, BETA, GAMMA};
use crate::common::*;

pub const HOSTS: [HostId; 3] = [HOST, BETA, GAMMA];
pub const ROUNDS_PER_HOUR: u32 = 120;
const ROUND_US: f64 = 30e6;
const CPUS: u32 = 16;

/// Three hosts with 16 CPUs and 64 GiB each, in automatic mode.
pub struct Simulation {
    pub world: World,
    pub history: History,
    pub counters: BTreeMap<HostId, Counters>,
    /// The CPUs that each VM wants.
    pub demand: BTreeMap<VmId, f64>,
    /// Demand that hosts could not serve, in CPU-hours.
    pub unserved: f64,
}

impl Simulation {
    pub fn new() -> Self {
        let mut world = three::world();
        world.ok(raise());
        for (host, name) in HOSTS.into_iter().zip(["alpha", "beta", "gamma"]) {
            let mut command = register(host, name, 64 << 10);
            if let Command::HostRegister { inventory, .. } = &mut command {
                inventory.cpus = CPUS;
            }
            world.ok(command);
        }
        world.ok(Command::BalancingSet {
            mode: BalancingMode::Automatic,
        });
        Self {
            world,
            history: History::default(),
            counters: HOSTS.map(|host| (host, Counters::default())).into(),
            demand: BTreeMap::new(),
            unserved: 0.0,
        }
    }

    /// Starts a VM with 2 GiB and a volume in the shared pool.
    pub fn start(&mut self, host: HostId, demand: f64, change: impl FnOnce(&mut VmCreate)) -> VmId {
        let number = self.demand.len();
        let (id, name) = (
            Uuid::from_u128(1000 + number as u128),
            format!("vm{number}"),
        );
        let (vm, volume) = (VmId(id), VolumeId(id));
        let mut create = self.world.volume_create(volume, &name, 64);
        if let Command::VolumeCreate { spec, .. } = &mut create {
            spec.pool = Some(by_name("nas"));
        }
        self.world.ok(create);
        self.world.ok(Command::VolumeObserved {
            volume,
            report: Report::Ready,
        });
        let mut spec = three::on_disks(&name, &[&name]);
        (spec.host, spec.memory, spec.vcpus) = (Some(Ref::Id(host.0)), Mib(2048), 16);
        change(&mut spec);
        three::runs(&mut self.world, vm, spec);
        self.demand.insert(vm, demand);
        vm
    }

    /// Lets rounds of 30 seconds pass and returns the plan. A full host slows all its VMs equally.
    pub fn measure(&mut self, rounds: u32) -> Balancing {
        for _ in 0..rounds {
            self.world.at.0 += 30_000;
            let state = &self.world.state;
            for (host, counters) in &mut self.counters {
                let vms = || state.vms().filter(|vm| vm.host == *host);
                let wanted: f64 = vms().map(|vm| self.demand[&vm.id]).sum();
                let served = (f64::from(CPUS) / wanted.max(1.0)).min(1.0);
                let stall_us = ((1.0 - served) * ROUND_US) as u64;
                self.unserved += wanted * (1.0 - served) / f64::from(ROUNDS_PER_HOUR);
                counters.uptime_us += ROUND_US as u64;
                counters.cpu_us += (wanted * served * ROUND_US) as u64;
                counters.cpu_stall_us += stall_us;
                counters.memory = Mib(512 + vms().map(|vm| vm.memory.0).sum::<u64>());
                counters
                    .vms
                    .retain(|vm, _| state.vm(*vm).unwrap().host == *host);
                for vm in vms() {
                    let own = counters.vms.entry(vm.id).or_default();
                    own.cpu_us += (self.demand[&vm.id] * served * ROUND_US) as u64;
                    own.cpu_stall_us += stall_us;
                    own.memory = vm.memory;
                }
            }
            self.history.record(state, self.counters.clone());
        }
        balancing::plan(&self.world.state, &self.history, self.world.at)
    }

    /// One round of the leader. A migration completes at once.
    pub fn round(&mut self) -> Option<Recommendation> {
        let plan = self.measure(1);
        let next = balancing::automatic_move(&self.world.state, &plan)?;
        self.begin_migration(next.vm, next.to);
        self.finish_migration(next.vm);
        assert_eq!(self.world.vm(next.vm).host, next.to);
        Some(next.clone())
    }

    pub fn begin_migration(&mut self, vm: VmId, to: HostId) {
        let spec = VmMigrate {
            to: Some(Ref::Id(to.0)),
            bytes_per_second: None,
            pool: None,
            drop_snapshots: false,
        };
        let task = self.world.task();
        self.world.ok(Command::VmMigrate { vm, task, spec });
    }

    pub fn finish_migration(&mut self, vm: VmId) {
        let task = self.world.vm(vm).migrations.active.unwrap().task;
        let resumed = MigrationReport::Resumed {
            progress: Default::default(),
            total_ms: 1,
            downtime_ms: 1,
        };
        for report in [
            MigrationReport::Received,
            resumed,
            MigrationReport::CleanedUp,
        ] {
            self.world
                .ok(Command::VmMigrationObserved { vm, task, report });
        }
    }
}
