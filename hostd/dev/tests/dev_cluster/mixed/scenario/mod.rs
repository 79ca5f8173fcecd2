//! Seeded sequences of operations and faults on three hosts, and the model that judges them.
//!
//! The appliance test includes this directory by its path, so it may use only the API client.
//! Everything that differs between the two forms is behind [`Site`].

mod checks;
mod live_update;
mod operations;
mod plan;
mod replication;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use api::client::Client;
use api::ids::{HostId, VolumeId};
use api::vms::Vm;
use hostd_testing::{Random, retry_within};
use serde_json::{Value, from_value, json};

pub use self::plan::Fault;
use self::plan::Operation;

pub const HOSTS: usize = 3;
/// The name of the backup target that a site provides.
pub const TARGET: &str = "vault";
/// Each cluster's name for the other, and so the name of its recovery plan.
pub const PEER: &str = "peer";
/// The number of slots on a new disk. Each MiB of growth adds one.
pub const FIRST_SLOTS: u64 = 8;
/// A slot is filled with copies of its stamp.
pub const SLOT_BYTES: usize = 4096;
/// How often an operation is attempted for each success that it lacks at the end.
const ATTEMPTS: u32 = 12;

/// The stamp of each slot that has been written. No two writes have the same stamp.
type Content = BTreeMap<u64, u64>;

/// A cluster, its guests and its faults. Hosts are identified by their index.
pub trait Site {
    /// The limit for any wait.
    const PATIENCE: Duration;
    /// The size of a new disk.
    const DISK_MIB: u64;
    /// Whether VM processes can copy and merge their disks, and be upgraded.
    const HAS_REAL_VMS: bool;
    const FAULTS: &'static [Fault];

    fn api(&mut self, host: usize) -> Result<Client>;
    /// A request to create a VM, without its name and disks.
    fn vm_template(&self) -> Result<Value>;
    /// Has the guest read its first `count` slots from the disk. Blank slots read as 0, and
    /// malformed ones as `u64::MAX`.
    async fn read(&mut self, vm: &Vm, host: usize, count: u64) -> Result<Vec<u64>>;
    /// Has the guest write a slot, and returns once the write is synced.
    async fn write(&mut self, vm: &Vm, host: usize, slot: u64, stamp: u64) -> Result<()>;
    /// The boot ID that the guest reported with its last read. Simulated guests have none.
    fn boot_id(&self, vm: &str) -> Option<String>;
    /// Tracks the journal records that a running guest syncs until the next read, which must find
    /// them even after a restart. Simulated guests have no journal.
    async fn watch_journal(&mut self, _vm: &Vm, _host: usize) -> Result<()> {
        Ok(())
    }
    /// Allows the VM's journal to return to an earlier state.
    fn forget_journal(&mut self, _vm: &Vm) {}
    async fn inject(&mut self, fault: Fault, host: usize) -> Result<()>;
    async fn repair(&mut self, fault: Fault, host: usize) -> Result<()>;
    /// Whether the run includes live updates and replication. The host with the index [`HOSTS`]
    /// is then a paired cluster.
    fn is_extended(&self) -> bool {
        false
    }
    /// An image of this version that needs no reboot.
    fn live_image(&self, _version: &str) -> Result<Vec<u8>> {
        bail!("these hosts have no images")
    }
    /// Moves a running VM's memory to its host's tier, and returns the bytes that are there.
    fn page_out(&mut self, _vm: &Vm, _host: usize) -> Result<u64> {
        bail!("these hosts have no memory tier")
    }
    /// The number of VM processes on a host.
    fn processes(&mut self, host: usize) -> Result<usize>;
    /// Fails if the site has ever seen a broken invariant, such as a VM that ran twice.
    fn check(&mut self) -> Result<()>;
    /// What the hosts and pools still store of these volumes.
    fn leftovers(&mut self, volumes: &BTreeSet<VolumeId>) -> Result<Vec<String>>;
}

/// The value of a numeric environment variable.
pub fn variable(name: &str) -> Result<Option<u64>> {
    let value = std::env::var(name).ok().map(|text| text.parse());
    value
        .transpose()
        .with_context(|| format!("{name} must be a number"))
}

/// The kinds of pool that `LQX_MIXED_POOLS` selects from `all`.
pub fn pool_kinds(default: &[&'static str], all: &[&'static str]) -> Result<Vec<&'static str>> {
    let Ok(list) = std::env::var("LQX_MIXED_POOLS") else {
        return Ok(default.to_vec());
    };
    let find = |name: &str| {
        let kind = all.iter().copied().find(|kind| *kind == name);
        kind.with_context(|| format!("LQX_MIXED_POOLS has `{name}`, which is not in {all:?}"))
    };
    list.split(',').map(find).collect()
}

/// Creates the cluster key, and activates it by importing its export.
pub async fn enable_encryption(api: &Client, limit: Duration) -> Result<()> {
    retry_within("the cluster has a key", limit, async || {
        api.cluster_key_create().await?;
        let file = api.cluster_key_export().await?;
        api.cluster_key_import(&file).await?;
        Ok(())
    })
    .await
}

/// One run. Each pool has the name of its kind, and starts with one VM of that name.
pub struct Scenario<'a, S> {
    site: &'a mut S,
    /// The first host's API.
    api: Client,
    hosts: Vec<HostId>,
    pools: Vec<&'static str>,
    random: Random,
    /// The last number that was used for a stamp or a name.
    serial: u64,
    /// What the disk of each VM must hold.
    disks: BTreeMap<String, Content>,
    /// What each snapshot and backup must hold, by its name and its notes respectively.
    points: BTreeMap<String, Content>,
    /// The notes of the backups that were reported as successful.
    backups: BTreeSet<String>,
    /// Every volume that was ever listed.
    volumes: BTreeSet<VolumeId>,
    successes: BTreeMap<Operation, u32>,
    faults: BTreeMap<Fault, u32>,
    /// The number of steps that began with memory on the tier.
    tiered_steps: u32,
    history: Vec<String>,
    started: Instant,
}

impl<'a, S: Site> Scenario<'a, S> {
    /// Runs rounds of all operations until `LQX_MIXED_MINUTES` have passed. Only the first round
    /// is always completed.
    pub async fn run(site: &'a mut S, hosts: Vec<HostId>, pools: &[&'static str]) -> Result<()> {
        let seed = variable("LQX_MIXED_SEED")?.unwrap_or(1);
        let duration = Duration::from_secs(60 * variable("LQX_MIXED_MINUTES")?.unwrap_or(0));
        let mut it = Self {
            api: site.api(0)?,
            site,
            hosts,
            pools: pools.to_vec(),
            random: Random(seed),
            serial: 0,
            disks: BTreeMap::new(),
            points: BTreeMap::new(),
            backups: BTreeSet::new(),
            volumes: BTreeSet::new(),
            successes: BTreeMap::new(),
            faults: BTreeMap::new(),
            tiered_steps: 0,
            history: Vec::new(),
            started: Instant::now(),
        };
        it.note(format!("seed {seed}, pools {pools:?}"));
        let outcome = Box::pin(it.rounds(duration)).await;
        it.note(format!(
            "successes: {:?}; faults: {:?}; steps with tiered memory: {}",
            it.successes, it.faults, it.tiered_steps
        ));
        if outcome.is_err() {
            it.print_state().await;
        }
        outcome.with_context(|| format!("LQX_MIXED_SEED={seed}, after:\n{}", it.history.join("\n")))
    }

    fn note(&mut self, text: String) {
        let line = format!("{:7.1} s  {text}", self.started.elapsed().as_secs_f64());
        println!("{line}");
        self.history.push(line);
    }

    fn next_serial(&mut self) -> u64 {
        self.serial += 1;
        self.serial
    }

    async fn rounds(&mut self, duration: Duration) -> Result<()> {
        self.settle().await?;
        enable_encryption(&self.api, S::PATIENCE).await?;
        for (index, pool) in self.pools.clone().into_iter().enumerate() {
            let created = Box::pin(self.create_vm(pool, index)).await;
            created.with_context(|| format!("creating a VM in the pool `{pool}`"))?;
        }
        let mut operations = Operation::ALL.to_vec();
        operations.retain(|it| match it {
            Operation::LiveUpgrade => S::HAS_REAL_VMS,
            Operation::LiveUpdate | Operation::Replicate => self.site.is_extended(),
            Operation::MoveWithSnapshots => self.pools.contains(&"nfs"),
            // A volume cannot be rewritten within an iSCSI pool.
            Operation::Encrypt | Operation::Rekey => self.pools != ["iscsi"],
            _ => true,
        });
        let mut rounds = 0_u32;
        'rounds: while rounds == 0 || self.started.elapsed() < duration {
            for (operation, fault, vm) in
                plan::round(&mut self.random, &operations, S::FAULTS, &self.pools)
            {
                if rounds > 0 && self.started.elapsed() >= duration {
                    break 'rounds;
                }
                Box::pin(self.prepared_step(operation, fault, vm)).await?;
            }
            rounds += 1;
            Box::pin(self.restore_and_delete_backups()).await?;
        }
        self.note(format!("complete rounds: {rounds}"));
        // Refusals and faults must not leave an operation untested.
        let quota = rounds.div_ceil(2);
        for operation in operations {
            let count = |it: &Self| it.successes.get(&operation).copied().unwrap_or(0);
            for attempt in 0..ATTEMPTS * quota.saturating_sub(count(self)) {
                if count(self) < quota {
                    let vm = self.pools[self.random.below(self.pools.len())];
                    if S::HAS_REAL_VMS && attempt >= quota {
                        Box::pin(self.rearrange(vm)).await?;
                    }
                    Box::pin(self.prepared_step(operation, None, vm)).await?;
                }
            }
            let count = count(self);
            ensure!(
                count >= quota,
                "{operation:?}: {count} of {quota} successes"
            );
        }
        Box::pin(self.restore_and_delete_backups()).await?;
        ensure!(
            !S::HAS_REAL_VMS || self.tiered_steps > 0,
            "no memory has reached a tier"
        );
        if self.site.is_extended() {
            self.stop_replication().await?;
        }
        Box::pin(self.delete_everything()).await
    }

    /// The pool `lvm` belongs to the first host.
    async fn create_vm(&mut self, pool: &str, index: usize) -> Result<()> {
        let host = self.hosts[if pool == "lvm" {
            0
        } else {
            (index + 1) % HOSTS
        }];
        let (api, volume) = (self.api.clone(), format!("{pool}-root"));
        let request = from_value(json!({
            "name": volume, "size": S::DISK_MIB, "host": host,
            "pool": (pool != "local").then_some(pool), "local": pool == "local",
        }))?;
        let create = async || Ok(api.volume_create(&request).await?.task);
        let task = retry_within("the volume is accepted", S::PATIENCE, create).await?;
        api.task_wait(task, S::PATIENCE).await?;
        let mut request = self.site.vm_template()?;
        request["name"] = json!(pool);
        request["host"] = json!(host);
        request["disks"] = json!([{"volume": volume}]);
        let request = from_value(request)?;
        let create = async || Ok(api.vm_create(&request).await?);
        retry_within("the VM is accepted", S::PATIENCE, create).await?;
        self.disks.insert(pool.to_owned(), Content::new());
        self.exercise(pool, None).await
    }

    async fn print_state(&self) {
        let api = &self.api;
        println!("expected disks: {:?}", self.disks);
        println!("expected snapshots and backups: {:?}", self.points);
        println!("hosts: {:?}\n", api.host_list().await);
        println!("pools: {:?}\n", api.pool_list().await);
        println!("VMs: {:?}\n", api.vm_list().await);
        println!("volumes: {:?}\n", api.volume_list().await);
        println!("backups: {:?}\n", api.vm_backup_list().await);
        println!("tasks: {:?}\n", api.task_list(Some(20)).await);
    }
}
