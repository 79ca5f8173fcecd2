//! Random operations and faults on three appliances. The sequence and its checks are those of the
//! development cluster's test; `mixed.sh` is the guests' side.

#[path = "../../../hostd/dev/tests/dev_cluster/mixed/scenario/mod.rs"]
mod scenario;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use api::client::Client;
use api::hosts::Host;
use api::ids::VolumeId;
use api::images::ImageKind;
use api::pools::replicated::DISK_BYTES_MIN;
use api::units::Mib;
use api::vms::Vm;
use serde_json::{Value, from_value, json};
use testbed::artifacts::dist;
use testbed::block_servers::BlockServer;
use testbed::cluster::form;
use testbed::expect::secs;
use testbed::guest::{GuestConsole, demonstration, initramfs_with};
use testbed::lab::{BOOT, INITRD, KERNEL, Lab, lab_test_within};
use testbed::lqx::Lqx;
use testbed::san::{Protocol, San};
use testbed::{media, nfs};
use tokio::time::sleep;

use self::scenario::{FIRST_SLOTS, Fault, HOSTS, SLOT_BYTES, Scenario, Site, TARGET, retry};
use crate::replicated::ceph;
use crate::shared_lun::fixture as shared_lun;
use crate::steps::save_logs;
use crate::survival::daemon;

/// The first three need neither root nor a further machine.
const POOLS: [&str; 7] = ["local", "nfs", "lvm", "ceph", "iscsi", "replicated", "san"];
const FILLER: &str = "/data/lab-filler";
/// How long storage stays full or lost.
const OUTAGE: Duration = secs(30);
/// The guest prints a stamp as 15 digits and a newline.
const LINES_PER_SLOT: usize = SLOT_BYTES / 16;

struct LabSite<'a> {
    lab: &'a mut Lab,
    pools: Vec<&'static str>,
    /// The external servers, by the name of their pool.
    servers: Vec<(&'static str, BlockServer)>,
    san: Option<San>,
    /// The VMs that had an I/O error, or did not read back what they had just written.
    mismatches: Vec<String>,
    boot_ids: BTreeMap<String, String>,
}

/// Parses `COUNT STAMP`, the run-length encoding of a slot's lines.
fn stamp(slot: &str) -> u64 {
    match slot.split_whitespace().collect::<Vec<_>>()[..] {
        [] => 0,
        [count, stamp] if count.parse::<usize>() == Ok(LINES_PER_SLOT) => {
            stamp.parse().unwrap_or(u64::MAX)
        }
        _ => u64::MAX,
    }
}

impl LabSite<'_> {
    async fn boot(&mut self) -> Result<Vec<Host>> {
        self.lab.nfs_server()?;
        if self.pools.contains(&"ceph") {
            self.servers
                .push(("ceph", BlockServer::ceph(self.lab).await?));
        }
        if self.pools.contains(&"iscsi") {
            self.servers
                .push(("iscsi", BlockServer::iscsi(self.lab).await?));
        }
        // Each host's first spare disk is for the replicated pool, and its second for LVM.
        let mut disks = Vec::new();
        for host in 0..HOSTS {
            let files = [1, 2].map(|disk| self.lab.file(&format!("spare-{host}-{disk}.raw")));
            media::blank(&files[0], DISK_BYTES_MIN)?;
            media::blank(&files[1], 4 << 30)?;
            disks.push(files.to_vec());
        }
        let machines = self.lab.storage_hosts(&disks, 0)?;
        if self.pools.contains(&"san") {
            let san = self.san.insert(San::start(self.lab, &[(16 << 10, 512)])?);
            san.export(0, Protocol::Iscsi)?;
        }
        let hosts = form(self.lab, machines).await?;
        let initrd = self.lab.file("guest-initrd");
        let script = include_str!("mixed.sh");
        let archive = initramfs_with(&[], |_, tree| tree.bytes("lab/mixed.sh", 0o644, script))?;
        fs::write(&initrd, archive)?;
        for (name, kind, file) in [
            (KERNEL, ImageKind::Kernel, dist("guest/vmlinuz")?),
            (INITRD, ImageKind::Initrd, initrd),
        ] {
            let appliance = self.lab.appliance()?;
            appliance
                .upload_to(&hosts[0].name, name, kind, &file)
                .await?;
        }
        Ok(hosts)
    }

    async fn create_storage(&mut self, hosts: &[Host]) -> Result<()> {
        let api = self.api(0)?;
        let lqx = Lqx::find(self.lab)?;
        lqx.login(self.lab, 0)?;
        retry("the cluster has raised its level", BOOT, async || {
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
        fs::create_dir_all(self.lab.nfs_server()?.export().join(TARGET))?;
        let export = format!("{}/{TARGET}", nfs::EXPORT);
        let request = from_value(json!({
            "name": TARGET, "passphrase": "correct horse battery",
            "location": {"nfs": {"server": nfs::ADDRESS, "export": export}},
        }))?;
        let task = api.backup_target_create(&request).await?.task;
        api.task_wait(task, Self::PATIENCE).await?;
        Ok(())
    }

    /// Fails while the guest is still booting.
    async fn in_guest(&mut self, vm: &Vm, host: usize, arguments: &str) -> Result<String> {
        let mut console = GuestConsole::open(&self.api(host)?, vm.id).await?;
        // Discards what an earlier attempt has typed into a booting guest.
        console.line("\x03").await?;
        sleep(secs(1)).await;
        console.run("true", secs(10)).await?;
        let command = format!("sh /lab/mixed.sh {arguments}");
        console.run(&command, secs(180)).await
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
        let mut vm = demonstration("template")?;
        vm.memory = Mib(128);
        // An emulated link is too slow for the default target.
        vm.migration_downtime_ms = Some(1000);
        Ok(serde_json::to_value(vm)?)
    }

    async fn read(&mut self, vm: &Vm, host: usize, count: u64) -> Result<Vec<u64>> {
        const { assert!(FIRST_SLOTS == 8, "mixed.sh has this number") };
        let output = self.in_guest(vm, host, &format!("read {count}")).await?;
        if output.contains("mismatch") {
            self.mismatches.push(vm.name.to_string());
        }
        let boot = output.lines().find_map(|line| line.strip_prefix("boot "));
        let boot = boot.with_context(|| format!("the guest printed: {output}"))?;
        self.boot_ids.insert(vm.name.to_string(), boot.to_owned());
        let slots = output.lines().filter_map(|line| line.strip_prefix("slot"));
        let stamps: Vec<u64> = slots.map(stamp).collect();
        ensure!(stamps.len() as u64 == count, "the guest printed: {output}");
        Ok(stamps)
    }

    async fn write(&mut self, vm: &Vm, host: usize, slot: u64, stamp: u64) -> Result<()> {
        let arguments = format!("write {slot} {stamp:015}");
        self.in_guest(vm, host, &arguments).await.map(drop)
    }

    fn boot_id(&self, vm: &str) -> Option<String> {
        self.boot_ids.get(vm).cloned()
    }

    async fn inject(&mut self, fault: Fault, host: usize) -> Result<()> {
        let appliance = &mut self.lab.appliances()[host];
        match fault {
            Fault::PowerCut => appliance.machine.cut_power(),
            Fault::KilledDaemon => {
                let old = daemon(appliance)?;
                appliance.agent()?.kill(old)?;
                retry("the daemon has restarted", BOOT, async || {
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
        self.lab.appliances()[host].ready(BOOT).await
    }

    fn processes(&mut self, host: usize) -> Result<usize> {
        let agent = self.lab.appliances()[host].agent()?;
        Ok(agent.processes_with("hostd vmm")?.len())
    }

    fn check(&mut self) -> Result<()> {
        let vms = &self.mismatches;
        ensure!(vms.is_empty(), "{vms:?} did not read back their own writes");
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
        for (host, appliance) in self.lab.appliances().iter_mut().enumerate() {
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
    // The last round and the final checks come after those minutes.
    lab_test_within(&name, secs(60 * (minutes + 180)), async |lab| {
        let mut site = LabSite {
            lab,
            pools: pools.clone(),
            servers: Vec::new(),
            san: None,
            mismatches: Vec::new(),
            boot_ids: BTreeMap::new(),
        };
        let hosts = site.boot().await?;
        site.create_storage(&hosts).await?;
        let hosts = hosts.iter().map(|host| host.id).collect();
        let outcome = Box::pin(Scenario::run(&mut site, hosts, &pools)).await;
        if outcome.is_err() {
            save_logs(site.lab).await;
        }
        outcome
    })
}
