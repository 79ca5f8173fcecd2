//! One busy VM on an uplink network of a cluster, and the checks that follow each migration.

use anyhow::{Context, Result, ensure};
use api::client::Client;
use api::hosts::Host;
use api::ids::{TaskId, VmId};
use api::migration::{Migration, MigrationPhase, VmMigrate};
use api::names::Ref;
use api::networks::{NetworkCreate, NetworkKind};
use api::tasks::{Task, TaskPhase};
use api::vms::{BootSpec, NicSpec, VmPhase};
use serde_json::{from_value, json};
use testbed::expect::{eventually, secs};
use testbed::guest::{phase, start_in_time};
use testbed::lab::{BOOT, Lab, NETWORK};
use testbed::machine::Machine;
use testbed::network::GUEST;
use testbed::verifier::{self, Verifier};
use testbed::{cluster, nfs};

use super::workload::Workload;
use super::{evidence, lvm};
use crate::steps::remove_vm;

/// Command lines of a host's processes.
pub const VMM: &str = "hostd vmm";
pub const DAEMON: &str = "hostd daemon";

/// The VM's name.
pub const VM: &str = "web";
const MAC: [u8; 6] = [0x02, 0x6c, 0x71, 0x78, 0x00, 0x70];

/// Where the VM's disks are.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Storage {
    Local,
    Nfs,
    /// Each host has an LVM pool.
    Lvm,
}

/// A host has the same index in `hosts`, in the lab and on the switch.
pub struct Fixture<'a> {
    pub lab: &'a mut Lab,
    pub hosts: Vec<Host>,
    /// The API of the host that observes the test.
    pub api: Client,
    pub vm: VmId,
    pub workload: Workload,
    /// The host that ran the VM at the last check.
    pub owner: usize,
    /// A host of another release has no lab agent, so its processes cannot be listed.
    pub without_agent: Option<usize>,
    /// How often the guest's frames must have changed switch ports.
    moves: usize,
    /// Whether this boot of the guest has filled further memory.
    has_ballast: bool,
}

/// Joins booting machines into a cluster that has the guest's image and network.
pub async fn form(lab: &mut Lab, machines: Vec<Machine>) -> Result<Vec<Host>> {
    let hosts = cluster::form(lab, machines).await?;
    lab.pause_consoles()?;
    let (appliance, last) = (lab.appliance()?, hosts.last().context("no host")?);
    verifier::upload(appliance, &last.name).await?;
    let uplink = last.inventory.nics.first().context("no NIC")?.name.clone();
    let network = NetworkCreate {
        name: NETWORK.parse()?,
        kind: NetworkKind::Uplink { uplink },
        options: api::networks::NetworkOptions::default(),
    };
    let created = appliance.api.network_create(&network).await?;
    appliance.api.task_wait(created.task, secs(120)).await?;
    Ok(hosts)
}

impl<'a> Fixture<'a> {
    /// Forms a cluster of its own, and starts the VM on local storage.
    pub async fn on(lab: &'a mut Lab, machines: Vec<Machine>) -> Result<Self> {
        let hosts = form(lab, machines).await?;
        Self::start(lab, &hosts, Storage::Local).await
    }

    /// Starts the VM on the last of `hosts`, which are the first hosts of a cluster from [`form`].
    pub async fn start(lab: &'a mut Lab, hosts: &[Host], storage: Storage) -> Result<Self> {
        let (api, owner) = (lab.appliances()[0].api.clone(), hosts.len() - 1);
        let vm = create_vm(&lab.appliances()[owner].api, hosts, storage).await?;
        start_in_time(&api, vm).await?;
        // The guest listens once it answers.
        Verifier::open(&api, VM).await?;
        let workload = Workload::start(&lab.network()?.guest()).await?;
        Ok(Self {
            moves: lab.network()?.port_changes(MAC),
            lab,
            hosts: hosts.to_vec(),
            api,
            vm,
            workload,
            owner,
            without_agent: None,
            has_ballast: false,
        })
    }

    /// Deletes the VM and its volumes, so that the cluster can serve the next step.
    pub async fn remove(self) -> Result<()> {
        drop(self.workload);
        remove_vm(&self.api, VM).await
    }

    /// Makes the VM's migrations longer by this much memory, unless that has been done.
    pub async fn add_ballast(&mut self, mib: u64) -> Result<()> {
        if std::mem::replace(&mut self.has_ballast, true) {
            return Ok(());
        }
        Verifier::open(&self.api, VM).await?.add_ballast(mib).await
    }

    /// Waits until a host can take the VM: a new cluster has yet to raise its level, and an earlier
    /// migration may have left files to remove.
    pub async fn wait_until_eligible(&self, host: usize) -> Result<()> {
        eventually("the destination can take the VM", BOOT, async || {
            let plan = self.api.vm_migration_plan(self.vm).await?;
            let mut eligible = plan.hosts.iter().filter(|host| host.blocker.is_none());
            ensure!(
                eligible.any(|verdict| verdict.host == self.hosts[host].id),
                "{plan:?}"
            );
            Ok(Some(()))
        })
        .await
    }

    /// Starts a migration.
    pub async fn begin(&self, to: usize, bytes_per_second: Option<u64>) -> Result<TaskId> {
        self.wait_until_eligible(to).await?;
        let request = VmMigrate {
            to: Some(Ref::Name(self.hosts[to].name.clone())),
            bytes_per_second,
            pool: None,
            drop_snapshots: false,
        };
        Ok(self.api.vm_migrate(self.vm, &request).await?.task)
    }

    /// Waits until a task has succeeded or failed, printing its progress.
    pub async fn outcome(&self, task: TaskId) -> Result<Task> {
        eventually("the migration ends", secs(600), async || {
            let task = self.api.task_get(task, Some(secs(5))).await?;
            println!(
                "{:?} {:?}",
                task.phase,
                task.migration.as_ref().map(|status| status.progress)
            );
            Ok((task.phase != TaskPhase::Running).then_some(task))
        })
        .await
    }

    /// Migrates the VM, and checks the task's record and the guest.
    pub async fn migrate(&mut self, to: usize) -> Result<Migration> {
        let task = self.outcome(self.begin(to, None).await?).await?;
        ensure!(task.phase == TaskPhase::Succeeded, "{task:?}");
        let record = task.migration.context("the task has no migration record")?;
        let route = (self.hosts[self.owner].id, self.hosts[to].id);
        ensure!((record.from, record.to) == route, "{record:?}");
        let progress = record.progress;
        ensure!(progress.phase == MigrationPhase::Completed, "{record:?}");
        // The guest has filled more memory than this.
        ensure!(
            progress.rounds > 0 && progress.bytes_sent > 2 << 20,
            "{record:?}"
        );
        let downtime = record.downtime_ms.context("no downtime was recorded")?;
        let total = record.total_ms.context("no total time was recorded")?;
        ensure!(0 < downtime && downtime < total, "{record:?}");
        self.check_runs_on(to).await?;
        println!(
            "migrated to host {to} in {total} ms with {downtime} ms downtime; {} writes verified",
            self.workload.synced()
        );
        Ok(record)
    }

    /// The host that the replicated state assigns the VM to.
    pub async fn assigned_host(&self) -> Result<usize> {
        let vm = self.api.vm_get(self.vm).await?;
        let index = self.hosts.iter().position(|host| host.id == vm.host);
        index.context("the VM is on an unknown host")
    }

    /// The IDs of a host's processes with this command line.
    pub fn processes(&mut self, host: usize, command: &str) -> Result<Vec<i32>> {
        let found = self.lab.appliances()[host]
            .agent()?
            .processes_with(command)?;
        Ok(found.iter().map(|process| process.pid).collect())
    }

    /// Checks that the guest and its TCP connection are intact, that only `host` has a process for
    /// the VM, and that no two hosts have sent the guest's frames at the same time.
    pub async fn check_runs_on(&mut self, host: usize) -> Result<()> {
        let vm = phase(&self.api, self.vm, VmPhase::Running, secs(180)).await?;
        ensure!(vm.host == self.hosts[host].id, "not on host {host}: {vm:?}");
        if let Err(error) = self.workload.verify().await {
            evidence::collect(&self.api, self.vm, &self.lab.file("guest.core")).await;
            return Err(error);
        }
        eventually("only the owner has a VM process", secs(180), async || {
            let skipped = self.without_agent;
            for index in (0..self.hosts.len()).filter(|index| Some(*index) != skipped) {
                let found = self.processes(index, VMM)?;
                ensure!(
                    found.len() == usize::from(index == host),
                    "host {index} has {found:?}"
                );
            }
            Ok(Some(()))
        })
        .await?;
        self.moves += usize::from(host != self.owner);
        self.owner = host;
        let seen = self.lab.network()?.port_changes(MAC);
        ensure!(
            seen == self.moves,
            "the VM moved {} times, but its frames changed switch ports {seen} times",
            self.moves
        );
        Ok(())
    }

    /// Boots the VM after its process was killed, and checks that no synced write is missing.
    pub async fn restart(&mut self) -> Result<()> {
        phase(&self.api, self.vm, VmPhase::Failed, secs(180)).await?;
        start_in_time(&self.api, self.vm).await?;
        Verifier::open(&self.api, VM).await?;
        self.has_ballast = false;
        self.workload.resume(&self.lab.network()?.guest()).await
    }
}

/// Every step's VM has the same MAC address, because the lab's router keeps it for [`GUEST`].
pub fn nic() -> Result<NicSpec> {
    let mac = MAC.map(|byte| format!("{byte:02x}")).join(":");
    Ok(from_value(json!({"network": NETWORK, "mac": mac}))?)
}

async fn create_vm(api: &Client, hosts: &[Host], storage: Storage) -> Result<VmId> {
    let home = hosts.last().context("no host")?;
    let (pool, size) = match storage {
        Storage::Local => (None, 256),
        Storage::Nfs => {
            if api.pool_get("nas").await.is_err() {
                nfs::make_pool(api, "nas").await?;
            }
            (Some("nas".to_owned()), 256)
        }
        Storage::Lvm => {
            lvm::make_pools(api, hosts).await?;
            (Some(lvm::pool_name(home)), lvm::WORKLOAD_MIB)
        }
    };
    let mut vm = verifier::vm(VM)?;
    if let BootSpec::Kernel { cmdline, .. } = &mut vm.boot {
        *cmdline = format!("ip={GUEST}");
    }
    vm.host = Some(Ref::Name(home.name.clone()));
    vm.nics = vec![nic()?];
    for (name, size) in [("web-data", 64), ("workload", size)] {
        let volume = from_value(json!({"name": name, "size": size, "pool": pool}))?;
        let created = api.volume_create(&volume).await?;
        api.task_wait(created.task, secs(60)).await?;
        vm.disks.push(from_value(json!({"volume": name}))?);
    }
    Ok(api.vm_create(&vm).await?.id)
}
