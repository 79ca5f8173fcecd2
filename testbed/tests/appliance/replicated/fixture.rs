//! Three hosts with one spare disk each, and the waits that the steps share.

use std::cell::RefCell;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::rc::Rc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use api::client::Client;
use api::hosts::Host;
use api::pools::PoolPhase;
use api::pools::replicated::{DISK_BYTES_MIN, PoolDiskPhase, Replication, ReplicationHealth};
use api::units::Mib;
use api::vms::{Vm, VmIntent};
use testbed::agent::client::Agent;
use testbed::cluster::{all_up, all_vote, form};
use testbed::console::Facts;
use testbed::expect::{eventually, secs};
use testbed::lab::{BOOT, Lab};
use testbed::machine::Machine;
use testbed::media;
use testbed::verifier::{Journal, Verifier};

use crate::pool_contract;
use crate::steps::Progress;

pub const POOL: &str = "fast";
/// The name of the only VM, as in the pool contract.
pub const VM: &str = "web";
/// The name of the volume with the guest's journal.
pub const VOLUME: &str = "journal";
pub const HOSTS: usize = 3;
/// The ID of each host's blank disk.
pub const BLANK_DISK: &str = "lab-disk-1";
/// The ID of the first host's disk with data.
pub const USED_DISK: &str = "lab-disk-2";
/// The limit for anything that involves Ceph's daemons.
pub const SLOW: Duration = secs(900);

/// A host has the same index in `hosts` and in the lab.
pub struct Fixture<'a> {
    pub lab: &'a mut Lab,
    pub hosts: Vec<Host>,
    /// The first host, which has the images and which `lqx` is logged in to.
    pub host: Rc<pool_contract::Host>,
    /// The files of the pool's disks.
    pub disks: Vec<PathBuf>,
    /// Whether the hosts have encrypted those disks.
    pub is_encrypted: bool,
    /// The file of [`USED_DISK`].
    pub used_disk: PathBuf,
    /// The memory that the pool's plan takes from the first host.
    pub pool_memory: Mib,
    /// The guest that writes records, if the last step left it running.
    pub journal: Option<Journal>,
    /// When the hosts had booted. `None` once the time to the first protected VM is printed.
    booted: Option<Instant>,
    pub progress: Rc<Progress>,
    /// The pool's summary as last printed.
    summary: RefCell<String>,
}

/// Like [`eventually`], but asks only every two seconds, which leaves the CPUs to the hosts.
pub async fn poll<T>(what: &str, mut ask: impl AsyncFnMut() -> Result<T>) -> Result<T> {
    eventually(what, SLOW, async || {
        let answer = ask().await;
        if answer.is_err() {
            tokio::time::sleep(secs(2)).await;
        }
        answer.map(Some)
    })
    .await
}

fn wait_until_booted(machines: &mut [Machine]) -> Result<()> {
    for machine in machines {
        Facts::wait(machine, BOOT, |_| ())?;
    }
    Ok(())
}

impl<'a> Fixture<'a> {
    /// Forms a cluster that has no pool yet.
    pub async fn boot(lab: &'a mut Lab, with_backup_server: bool) -> Result<Self> {
        let progress = Rc::new(Progress::new(lab)?);
        if with_backup_server {
            lab.nfs_server()?;
        }
        let file = |index: usize| lab.file(&format!("pool-{index}.raw"));
        let disks: Vec<PathBuf> = (0..HOSTS).map(file).collect();
        let used_disk = lab.file("used.raw");
        for disk in disks.iter().chain([&used_disk]) {
            media::blank(disk, DISK_BYTES_MIN)?;
        }
        let used = File::options().write(true).open(&used_disk)?;
        used.write_all_at(b"XFSB", 0)?;
        let mut attached: Vec<Vec<PathBuf>> = disks.iter().map(|it| vec![it.clone()]).collect();
        attached[0].push(used_disk.clone());

        progress.say("booting three hosts");
        let mut machines = lab.storage_hosts(&attached, 0)?;
        wait_until_booted(&mut machines)?;
        let booted = Some(Instant::now());
        progress.say("the hosts have booted");
        let hosts = form(lab, machines).await?;
        lab.pause_consoles()?;
        progress.say("the cluster is formed");
        let host = pool_contract::Host::first_of(lab, &hosts[0].name).await?;
        progress.say("the images are uploaded");
        Ok(Self {
            lab,
            hosts,
            host: Rc::new(host),
            disks,
            is_encrypted: false,
            used_disk,
            pool_memory: Mib(0),
            journal: None,
            booted,
            progress,
            summary: RefCell::default(),
        })
    }

    /// Cuts the power of all hosts, and forms a new cluster of new installations. These have other
    /// addresses, and the pool's disks in another order.
    pub async fn replace_hosts(&mut self) -> Result<()> {
        for _ in 0..HOSTS {
            self.lab.cut_power()?;
        }
        self.disks.rotate_left(1);
        let attached: Vec<Vec<PathBuf>> = self.disks.iter().map(|it| vec![it.clone()]).collect();
        let machines = self.lab.storage_hosts(&attached, HOSTS)?;
        self.hosts = form(self.lab, machines).await?;
        self.lab.pause_consoles()?;
        let name = self.hosts[0].name.clone();
        self.host = Rc::new(pool_contract::Host::first_of(self.lab, &name).await?);
        Ok(())
    }

    pub fn say(&self, text: &str) {
        self.progress.say(text);
    }

    pub fn api(&mut self, host: usize) -> Client {
        self.lab.appliances()[host].api.clone()
    }

    pub fn agent(&mut self, host: usize) -> Result<&mut Agent> {
        self.lab.appliances()[host].agent()
    }

    /// The index of a VM's host.
    pub fn home(&self, vm: &Vm) -> Result<usize> {
        let index = self.hosts.iter().position(|host| host.id == vm.host);
        index.context("the VM is on an unknown host")
    }

    /// Returns the pool's phase and redundancy, and prints them if they have changed.
    pub async fn observe(&self, api: &Client) -> Result<(PoolPhase, Replication)> {
        let pool = api.pool_get(POOL).await?;
        let replication = pool.replication.context("the pool is not replicated")?;
        let disks = replication.disks.iter();
        let disks: Vec<_> = disks.map(|it| (it.phase, &it.condition)).collect();
        let summary = format!(
            "pool: {:?}, {:?}: {} {disks:?} {:?}",
            pool.phase,
            replication.health,
            replication.summary,
            pool.condition.map(|it| it.cause)
        );
        if self.summary.replace(summary.clone()) != summary {
            self.say(&summary);
        }
        Ok((pool.phase, replication))
    }

    pub async fn pool_becomes(&self, api: &Client, health: ReplicationHealth) -> Result<()> {
        poll(&format!("the pool is {health:?}"), async || {
            let (_, replication) = self.observe(api).await?;
            ensure!(replication.health == health, "{replication:?}");
            Ok(())
        })
        .await
    }

    /// Waits until all hosts are up and vote, and all data has three copies.
    pub async fn all_is_healthy(&mut self) -> Result<()> {
        for appliance in self.lab.appliances() {
            appliance.ready(BOOT).await?;
            all_up(appliance).await?;
            all_vote(appliance).await?;
        }
        poll("the pool is healthy", async || {
            let (phase, replication) = self.observe(&self.host.api).await?;
            let disks = replication.disks.iter();
            let online = disks.filter(|disk| disk.phase == PoolDiskPhase::Online);
            let is_healthy = phase == PoolPhase::Ready
                && online.count() == HOSTS
                && replication.health == ReplicationHealth::Healthy
                && replication.failures_tolerated == 1;
            ensure!(is_healthy, "{phase:?}, {replication:?}");
            Ok(())
        })
        .await
    }

    /// Waits until the VM would restart elsewhere if its host failed.
    pub async fn vm_is_protected(&self) -> Result<()> {
        let api = &self.host.api;
        poll("the VM is protected", async || {
            let loss = api.host_loss_get(api.vm_get(VM).await?.host).await?;
            let restarts = loss.vms.iter().any(|vm| vm.on.is_some());
            ensure!(loss.decides && restarts, "{loss:?}");
            Ok(())
        })
        .await
    }

    /// Creates and starts the VM with the existing volume.
    pub async fn start_vm(&self) -> Result<Verifier> {
        self.host.create_vm(VOLUME).await?;
        self.host.start_vm().await
    }

    /// Returns the guest that writes records, which is started if there is none.
    pub async fn take_journal(&mut self) -> Result<Journal> {
        if let Some(journal) = self.journal.take() {
            return Ok(journal);
        }
        let create = format!("volume create {VOLUME} --size 8M --from-image seed --pool {POOL}");
        self.host.ok(&create)?;
        let mut guest = self.start_vm().await?;
        self.vm_is_protected().await?;
        if let Some(booted) = self.booted.take() {
            let accelerator = self.lab.appliance()?.machine.accelerator();
            self.say(&format!(
                "from three booted hosts to a protected running VM: {:.0?} with {accelerator}",
                booted.elapsed()
            ));
        }
        let mut journal = Journal::on_disk(0);
        journal.resume(&mut guest).await?;
        self.say("the guest writes records");
        Ok(journal)
    }

    /// Deletes the VM and the volumes that an earlier step has left.
    pub async fn remove_vm(&mut self) -> Result<()> {
        self.journal = None;
        let Some(vm) = self.host.api.vm_list().await?.items.pop() else {
            return Ok(());
        };
        if vm.intent != VmIntent::Stopped {
            let killed = self.host.api.vm_kill(VM).await?;
            self.host.api.task_wait(killed.task, SLOW).await?;
        }
        pool_contract::delete_vm_and_volumes(&self.host).await
    }
}
