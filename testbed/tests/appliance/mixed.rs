//! Random operations and faults on three appliances. The sequence and its checks are those of the
//! development cluster's test.

mod journal;
#[path = "../../../hostd/dev/tests/dev_cluster/mixed/scenario/mod.rs"]
pub mod scenario;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::ops::Range;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use api::client::Client;
use api::hosts::Host;
use api::ids::{VmId, VolumeId};
use api::memory_tier::MemoryTierPhase;
use api::pools::replicated::DISK_BYTES_MIN;
use api::sites::SiteCreate;
use api::vms::Vm;
use hostd_testing::retry_within;
use serde_json::{Value, from_value, json};
use testbed::block_servers::BlockServer;
use testbed::cluster::form;
use testbed::expect::secs;
use testbed::lab::{Appliance, BOOT, Lab, lab_test_within};
use testbed::lqx::Lqx;
use testbed::machine::Machine;
use testbed::release::live_variant;
use testbed::san::{Protocol, San};
use testbed::verifier::format::SECTOR;
use testbed::verifier::{self, Failure, MIB, Verifier};
use testbed::{media, nfs};
use tokio::time::sleep;

use self::journal::SyncedRecords;
use self::scenario::{FIRST_SLOTS, Fault, HOSTS, PEER, SLOT_BYTES, Scenario, Site, TARGET};
use crate::replicated::ceph;
use crate::shared_lun::fixture as shared_lun;
use crate::sites::site::{POOL, Site as SecondSite};
use crate::steps::save_logs;
use crate::survival::daemon;

/// The first three need neither root nor a further machine.
const POOLS: [&str; 7] = ["local", "nfs", "lvm", "ceph", "iscsi", "replicated", "san"];
const FILLER: &str = "/data/lab-filler";
/// How long storage stays full or lost.
const OUTAGE: Duration = secs(30);
/// The pause between the records of each guest's journal.
const INTERVAL: Duration = secs(1);

struct LabSite<'a> {
    lab: &'a mut Lab,
    pools: Vec<&'static str>,
    /// The external servers, by the name of their pool.
    servers: Vec<(&'static str, BlockServer)>,
    san: Option<San>,
    /// The I/O errors and the wrong data that guests have found in their memory and journals.
    failures: Vec<String>,
    boot_ids: BTreeMap<String, String>,
    journals: BTreeMap<VmId, SyncedRecords>,
    is_extended: bool,
}

/// The sectors of a slot. The first slots lie before the journal, and each later one starts a MiB
/// that a resize has added.
fn sectors(slot: u64) -> Range<u64> {
    let count = (SLOT_BYTES / SECTOR) as u64;
    let start = match slot.checked_sub(FIRST_SLOTS) {
        None => slot * count,
        Some(added) => (LabSite::DISK_MIB + added) * MIB,
    };
    start..start + count
}

impl LabSite<'_> {
    /// Returns the cluster's hosts, and the machine for the second site.
    async fn boot(&mut self) -> Result<(Vec<Host>, Option<Machine>)> {
        self.lab.nfs_server()?;
        if self.pools.contains(&"ceph") {
            self.servers
                .push(("ceph", BlockServer::ceph(self.lab).await?));
        }
        if self.pools.contains(&"iscsi") {
            self.servers
                .push(("iscsi", BlockServer::iscsi(self.lab).await?));
        }
        // Each host's spare disks are for the replicated pool, LVM and the memory tier.
        let mut disks = Vec::new();
        for host in 0..HOSTS + usize::from(self.is_extended) {
            let files = [1, 2, 3].map(|disk| self.lab.file(&format!("spare-{host}-{disk}.raw")));
            media::blank(&files[0], DISK_BYTES_MIN)?;
            media::blank(&files[1], 4 << 30)?;
            media::blank(&files[2], 2 << 30)?;
            disks.push(files.to_vec());
        }
        let mut machines = self.lab.storage_hosts(&disks, 0)?;
        let peer = machines.split_off(HOSTS).pop();
        if self.pools.contains(&"san") {
            let san = self.san.insert(San::start(self.lab, &[(16 << 10, 512)])?);
            san.export(0, Protocol::Iscsi)?;
        }
        let hosts = form(self.lab, machines).await?;
        self.lab.pause_consoles()?;
        verifier::upload(self.lab.appliance()?, &hosts[0].name).await?;
        Ok((hosts, peer))
    }

    async fn create_storage(&mut self, hosts: &[Host]) -> Result<()> {
        let api = self.api(0)?;
        let lqx = Lqx::find(self.lab)?;
        lqx.login(self.lab, 0)?;
        retry_within("the cluster has raised its level", BOOT, async || {
            lqx.ends(0, &format!("host overcommit {} 200", hosts[0].name))
        })
        .await?;
        for (name, server) in &self.servers {
            lqx.ends(0, &format!("pool create {name} {}", server.options()))?;
        }
        let disk = |host: &Host| json!({"host": host.name, "disk": "lab-disk-1"});
        let disks: Vec<Value> = hosts.iter().map(disk).collect();
        for name in &self.pools {
            let kind = match *name {
                "nfs" => json!({"nfs": {"server": nfs::ADDRESS, "export": nfs::EXPORT}}),
                "lvm" => json!({"lvm_thin": {"host": hosts[0].name, "disks": ["lab-disk-2"]}}),
                "replicated" => json!({"replicated": {"disks": disks}}),
                "san" => json!({"shared_lun": shared_lun::settings(&[0])}),
                _ => continue,
            };
            let request = from_value(json!({"name": name, "kind": kind}))?;
            let task = api.pool_create(&request).await?.task;
            api.task_wait(task, Self::PATIENCE).await?;
        }
        let request = from_value(json!({
            "name": TARGET, "passphrase": "correct horse battery",
            "location": {"nfs": {"server": nfs::ADDRESS, "export": nfs::BACKUPS}},
        }))?;
        let task = api.backup_target_create(&request).await?.task;
        api.task_wait(task, Self::PATIENCE).await?;
        Ok(())
    }

    async fn add_tiers(&mut self, hosts: &[Host]) -> Result<()> {
        let api = self.api(0)?;
        let request = from_value(json!({"disk": "lab-disk-3", "erase": false}))?;
        for host in hosts {
            api.host_memory_tier_set(host.id, &request).await?;
        }
        retry_within("the memory tiers are ready", BOOT, async || {
            for host in api.host_list().await?.items {
                let phase = host.memory_tier.as_ref().map(|it| it.phase);
                ensure!(phase == Some(MemoryTierPhase::Ready), "{host:?}");
            }
            Ok(())
        })
        .await
    }

    /// Sets up the second site, which keeps the volumes of all pools in one LVM pool.
    async fn pair(&mut self, machine: Machine) -> Result<()> {
        self.lab.keep(Appliance::enrol(machine, BOOT).await?)?;
        self.lab.pause_consoles()?;
        let peer = SecondSite::prepare(self.lab, HOSTS, PEER).await?.api;
        scenario::enable_encryption(&peer, BOOT).await?;
        let mut request: SiteCreate = from_value(json!({"name": PEER}))?;
        request.code = peer.site_create(&request).await?.code;
        self.api(0)?.site_create(&request).await?;
        let lqx = Lqx::find(self.lab)?;
        let map = format!("recovery set {PEER} --map-pool *={POOL}");
        retry_within("the pools are mapped", BOOT, async || lqx.ends(0, &map)).await?;
        Ok(())
    }

    /// Connects to a guest, which then checks its journal and keeps writing it.
    async fn guest(&mut self, vm: &Vm, host: usize) -> Result<Verifier> {
        let (api, name) = (self.api(host)?, vm.name.as_str());
        if let Some(records) = self.journals.get_mut(&vm.id) {
            records.stop_watching().await;
        }
        let checked = async {
            let mut guest = Verifier::try_open(&api, name).await?;
            let [_, found] = guest.start_journal(0, INTERVAL).await?;
            let status = guest.status().await?;
            // The second site boots earlier states of a disk.
            if host < HOSTS
                && let Some(before) = self.journals.insert(vm.id, SyncedRecords::new(status))
                && let Err(error) = before.check(status.boot, found)
            {
                self.failures.push(format!("`{name}`: {error}"));
            }
            guest.verify().await.map(|()| guest)
        };
        // The scenario repeats a failed call, which must not hide what the guest has found.
        checked.await.inspect_err(|error| {
            if error.is::<Failure>() {
                self.failures.push(format!("`{name}`: {error}"));
            }
        })
    }

    /// Hangs all shared block storage, or lets it continue.
    fn freeze_servers(&mut self, frozen: bool) -> Result<()> {
        for (_, server) in &self.servers {
            server.freeze(frozen)?;
        }
        for appliance in self.lab.appliances() {
            let agent = appliance.agent()?;
            for osd in agent.processes_with("ceph-osd")? {
                agent.freeze(osd.pid, frozen)?;
            }
        }
        self.san.iter_mut().try_for_each(|san| san.freeze(frozen))
    }
}

impl Site for LabSite<'_> {
    const PATIENCE: Duration = secs(900);
    const DISK_MIB: u64 = 64;
    const HAS_REAL_VMS: bool = true;
    const FAULTS: &'static [Fault] = Fault::ALL;

    fn api(&mut self, host: usize) -> Result<Client> {
        Ok(self.lab.appliances()[host].api.clone())
    }

    fn vm_template(&self) -> Result<Value> {
        let mut vm = verifier::vm("template")?;
        vm.memory_guarantee_percent = Some(0);
        Ok(serde_json::to_value(vm)?)
    }

    async fn read(&mut self, vm: &Vm, host: usize, count: u64) -> Result<Vec<u64>> {
        let mut guest = self.guest(vm, host).await?;
        let boot = guest.status().await?.boot;
        self.boot_ids.insert(vm.name.to_string(), boot.to_string());
        let size = guest.size(0).await?;
        ensure!(sectors(count - 1).end <= size, "only {size} sectors");
        let mut stamps = Vec::new();
        for slot in 0..count {
            stamps.push(match guest.read(0, sectors(slot)).await {
                Err(error) if error.is::<Failure>() => {
                    println!("{error}");
                    u64::MAX
                }
                stamp => stamp?,
            });
        }
        Ok(stamps)
    }

    async fn write(&mut self, vm: &Vm, host: usize, slot: u64, stamp: u64) -> Result<()> {
        let mut guest = Verifier::try_open(&self.api(host)?, vm.name.as_str()).await?;
        guest.write(0, sectors(slot), stamp).await
    }

    fn boot_id(&self, vm: &str) -> Option<String> {
        self.boot_ids.get(vm).cloned()
    }

    async fn watch_journal(&mut self, vm: &Vm, host: usize) -> Result<()> {
        let guest = retry_within("the guest answers", BOOT, async || {
            self.guest(vm, host).await
        })
        .await?;
        let records = self.journals.get_mut(&vm.id).context("no journal")?;
        records.watch(guest);
        Ok(())
    }

    fn forget_journal(&mut self, vm: &Vm) {
        self.journals.remove(&vm.id);
    }

    async fn inject(&mut self, fault: Fault, host: usize) -> Result<()> {
        let appliance = &mut self.lab.appliances()[host];
        match fault {
            Fault::PowerCut => appliance.machine.cut_power(),
            Fault::KilledDaemon => {
                // During a live update, the daemon also exits by itself.
                let old = retry_within("the daemon is killed", BOOT, async || {
                    let pid = daemon(appliance)?;
                    appliance.agent()?.kill(pid).map(|()| pid)
                })
                .await?;
                retry_within("the daemon has restarted", BOOT, async || {
                    ensure!(daemon(appliance)? != old, "it is still process {old}");
                    Ok(())
                })
                .await
            }
            Fault::FullStorage => appliance.agent()?.fill(FILLER, 0),
            Fault::LostStorage => {
                self.lab.nfs_server()?.cut_power()?;
                self.freeze_servers(true)
            }
        }
    }

    async fn repair(&mut self, fault: Fault, host: usize) -> Result<()> {
        match fault {
            Fault::PowerCut => self.lab.appliances()[host].switch_on()?,
            Fault::KilledDaemon => {}
            Fault::FullStorage => {
                sleep(OUTAGE).await;
                self.lab.appliances()[host].agent()?.remove(FILLER)?;
            }
            Fault::LostStorage => {
                sleep(OUTAGE).await;
                self.lab.nfs_server()?.switch_on()?;
                self.freeze_servers(false)?;
            }
        }
        self.lab.appliances()[host].ready(BOOT).await?;
        if fault == Fault::PowerCut {
            retry_within("the consoles are paused", BOOT, async || {
                self.lab.pause_consoles()
            })
            .await?;
        }
        Ok(())
    }

    fn is_extended(&self) -> bool {
        self.is_extended
    }

    fn live_image(&self, version: &str) -> Result<Vec<u8>> {
        live_variant(version, false)
    }

    fn page_out(&mut self, vm: &Vm, host: usize) -> Result<u64> {
        let agent = self.lab.appliances()[host].agent()?;
        let cgroup = format!("/sys/fs/cgroup/lqx/vms/{}", vm.id);
        // The write fails with EAGAIN if the VM has less to give.
        if let Err(error) = agent.write(&format!("{cgroup}/memory.reclaim"), "16M swappiness=200") {
            println!("           reclaim: {error:#}");
        }
        let bytes = agent.read(&format!("{cgroup}/memory.swap.current"))?;
        Ok(bytes.trim().parse()?)
    }

    fn processes(&mut self, host: usize) -> Result<usize> {
        let agent = self.lab.appliances()[host].agent()?;
        Ok(agent.processes_with("hostd vmm")?.len())
    }

    fn check(&mut self) -> Result<()> {
        ensure!(self.failures.is_empty(), "{:?}", self.failures);
        Ok(())
    }

    fn leftovers(&mut self, volumes: &BTreeSet<VolumeId>) -> Result<Vec<String>> {
        let mut names = Vec::new();
        if let Ok(files) = fs::read_dir(self.lab.nfs_server()?.export().join("volumes")) {
            names.extend(files.flatten().map(|it| it.path().display().to_string()));
        }
        let mut listings = String::new();
        if self.pools.contains(&"lvm") {
            let config = "devices/obtain_device_list_from_udev=0";
            let arguments = ["lvs", "-o", "lv_name", "--config", config];
            let agent = self.lab.appliances()[0].agent()?;
            listings += &agent.engine("/usr/sbin/lvm", &arguments)?;
        }
        for (_, server) in self.servers.iter().filter(|it| it.0 == "ceph") {
            listings += &String::from_utf8(server.run("rbd ls vms")?)?;
        }
        if self.pools.contains(&"replicated") {
            listings += &ceph::rbd(self.lab.appliances()[0].agent()?, "ls")?;
        }
        for volume in volumes {
            if listings.contains(&volume.to_string()) {
                names.push(format!("{volume} in LVM or Ceph"));
            }
        }
        for (host, appliance) in self.lab.appliances()[..HOSTS].iter_mut().enumerate() {
            let files = appliance.agent()?.read("/data/volumes")?;
            // The host's overcommit limit is stored beside the volumes.
            let files = files.lines().filter(|file| *file != "overcommit");
            names.extend(files.map(|file| format!("{file} on host {host}")));
        }
        Ok(names)
    }
}

#[test]
#[ignore = "full tier: `make testbed ONLY=mixed`"]
fn mixed_operations_and_faults_keep_every_synced_write() -> Result<()> {
    let pools = scenario::pool_kinds(&POOLS[..3], &POOLS)?;
    let minutes = scenario::variable("LQX_MIXED_MINUTES")?.unwrap_or(0);
    let seed = scenario::variable("LQX_MIXED_SEED")?.unwrap_or(1);
    let name = format!("mixed-{seed}");
    // The first round, missing operations and the final checks can outlast those minutes.
    lab_test_within(&name, secs(60 * (minutes + 180)), async |lab| {
        let mut site = LabSite {
            lab,
            pools: pools.clone(),
            servers: Vec::new(),
            san: None,
            failures: Vec::new(),
            boot_ids: BTreeMap::new(),
            journals: BTreeMap::new(),
            is_extended: minutes > 0,
        };
        let (hosts, peer) = site.boot().await?;
        site.create_storage(&hosts).await?;
        site.add_tiers(&hosts).await?;
        if let Some(machine) = peer {
            Box::pin(site.pair(machine)).await?;
        }
        let hosts = hosts.iter().map(|host| host.id).collect();
        let outcome = Box::pin(Scenario::run(&mut site, hosts, &pools)).await;
        if outcome.is_err() {
            save_logs(site.lab).await;
        }
        outcome
    })
}
