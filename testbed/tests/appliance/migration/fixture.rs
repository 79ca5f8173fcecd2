//! A cluster with one busy VM on an uplink network, and the checks that follow each migration.

use std::fs;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use api::client::Client;
use api::hosts::Host;
use api::ids::{TaskId, VmId};
use api::images::ImageKind;
use api::migration::{Migration, MigrationPhase, VmMigrate};
use api::names::Ref;
use api::networks::{NetworkCreate, NetworkKind};
use api::tasks::{Task, TaskPhase};
use api::units::Mib;
use api::vms::{BootSpec, DiskSpec, VmPhase};
use api::volumes::VolumeCreate;
use testbed::artifacts::dist;
use testbed::expect::{eventually, secs};
use testbed::guest::{demonstration_in_pool, phase, start_in_time};
use testbed::lab::{BOOT, INITRD, KERNEL, Lab, NETWORK};
use testbed::machine::Machine;
use testbed::{cluster, nfs};

use super::workload::{self, Workload};
use super::{evidence, lvm};

/// Command lines of a host's processes.
pub const VMM: &str = "hostd vmm";
pub const DAEMON: &str = "hostd daemon";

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
    /// How often `owner` has changed.
    moves: usize,
}

impl<'a> Fixture<'a> {
    /// Boots a cluster and starts the VM on its last host.
    pub async fn new(lab: &'a mut Lab, hosts: usize, storage: Storage) -> Result<Self> {
        if storage == Storage::Nfs {
            lab.nfs_server()?;
        }
        let machines = match storage {
            Storage::Lvm => lvm::machines(lab, hosts)?,
            Storage::Local | Storage::Nfs => lab.machines(hosts)?,
        };
        Self::on(lab, machines, storage).await
    }

    /// Like [`Self::new`], on machines that are already booting.
    pub async fn on(lab: &'a mut Lab, machines: Vec<Machine>, storage: Storage) -> Result<Self> {
        let started = Instant::now();
        let hosts = cluster::form(lab, machines).await?;
        lab.pause_consoles()?;
        println!("cluster formed after {:.0?}", started.elapsed());
        let owner = hosts.len() - 1;
        let home = &hosts[owner];
        let api = lab.appliances()[0].api.clone();

        let initrd = lab.file("guest-initrd");
        fs::write(&initrd, workload::initramfs()?)?;
        for (name, kind, file) in [
            (KERNEL, ImageKind::Kernel, dist("guest/vmlinuz")?),
            (INITRD, ImageKind::Initrd, initrd),
        ] {
            let appliance = lab.appliance()?;
            appliance.upload_to(&home.name, name, kind, &file).await?;
        }
        let uplink = home.inventory.nics.first().context("no NIC")?.name.clone();
        let network = NetworkCreate {
            name: NETWORK.parse()?,
            kind: NetworkKind::Uplink { uplink },
            options: api::networks::NetworkOptions::default(),
        };
        let created = api.network_create(&network).await?;
        api.task_wait(created.task, secs(120)).await?;

        if storage == Storage::Lvm {
            lvm::make_pools(&lab.appliance()?.api, &hosts).await?;
        }
        let vm = create_vm(&lab.appliance()?.api, home, storage).await?;
        start_in_time(&api, vm).await?;
        println!("VM started after {:.0?}", started.elapsed());
        let workload = Workload::start(&api, vm, &lab.network()?.guest(), 0).await?;
        println!("workload running after {:.0?}", started.elapsed());
        Ok(Self {
            lab,
            hosts,
            api,
            vm,
            workload,
            owner,
            without_agent: None,
            moves: 0,
        })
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
        // The guest's kernel alone is larger.
        ensure!(
            progress.rounds > 0 && progress.bytes_sent > 8 << 20,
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
        let (address, synced) = (self.lab.network()?.guest(), self.workload.synced());
        self.workload = Workload::start(&self.api, self.vm, &address, synced).await?;
        Ok(())
    }
}

async fn create_vm(api: &Client, home: &Host, storage: Storage) -> Result<VmId> {
    let thin = lvm::pool_name(home);
    let (pool, size) = match storage {
        Storage::Local => (None, Mib(256)),
        Storage::Nfs => {
            nfs::make_pool(api, "nas").await?;
            (Some("nas"), Mib(256))
        }
        Storage::Lvm => (Some(thin.as_str()), Mib(lvm::WORKLOAD_MIB)),
    };
    let mut vm = demonstration_in_pool(api, "web", pool).await?;
    vm.memory = Mib(128);
    // An emulated link carries a few MB/s, too little for the default target under this load.
    vm.migration_downtime_ms = Some(1000);
    if let BootSpec::Kernel { cmdline, .. } = &mut vm.boot {
        // Zero pages are not sent, and the guest frees much of what it touches while booting.
        cmdline.push_str(" init_on_free=1");
    }
    vm.host = Some(Ref::Name(home.name.clone()));
    vm.nics[0].mac = Some(MAC.map(|byte| format!("{byte:02x}")).join(":"));
    let mut volume = VolumeCreate::empty("workload".parse()?, size);
    volume.pool = pool.map(str::parse).transpose()?;
    let created = api.volume_create(&volume).await?;
    api.task_wait(created.task, secs(60)).await?;
    vm.disks.push(DiskSpec {
        volume: Ref::Name(volume.name),
        ..vm.disks[0].clone()
    });
    Ok(api.vm_create(&vm).await?.id)
}
