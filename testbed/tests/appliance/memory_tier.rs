//! Guests that verify their memory and together fill 1.5 times the RAM of their host.
//!
//! Five large guests push three small ones to the tier, and each of those goes through one
//! operation. The large guests have a live upgrade, which copies nothing. Only one of them then
//! reads all of its memory back, because that takes minutes on an emulated host.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use api::client::Client;
use api::hosts::Host;
use api::memory_tier::{MemoryTierPhase, MemoryTierSet};
use api::migration::VmMigrate;
use api::names::Ref;
use api::snapshots::SnapshotCreate;
use api::units::Mib;
use api::vms::{VmExit, VmPhase};
use serde_json::json;
use testbed::cluster;
use testbed::expect::{eventually, secs};
use testbed::guest::{phase, start_in_time};
use testbed::lab::{Appliance, BOOT, Lab, lab_test_within};
use testbed::verifier::{self, Verifier};

use crate::steps::{self, Progress};

/// Just enough to admit the guests next to the host's own reserve.
const HOST_MIB: u64 = 880;
const DISK_BYTES: u64 = 2 << 30;
const BALLAST_MIB: u64 = 16;
const SMALL: [&str; 3] = ["migrated", "suspended", "reverted"];
const LARGE: [&str; 5] = ["large-1", "large-2", "large-3", "large-4", "large-5"];
const CGROUPS: &str = "/sys/fs/cgroup";

#[test]
#[ignore = "boots two hosts"]
fn tiered_memory_survives_each_operation_and_a_failed_disk_ends_only_its_vms() -> Result<()> {
    lab_test_within("memory_tier", secs(2400), async |lab| {
        let outcome = run(lab).await;
        if outcome.is_err() {
            let appliance = lab.appliance()?;
            let vms = steps::reply(appliance.api.vm_list()).await;
            println!("{}", steps::shown("VMs", vms));
            let memory = appliance.agent().and_then(|it| it.read("/proc/meminfo"));
            println!("{}", steps::shown("memory", memory));
            steps::save_logs(lab).await;
        }
        outcome
    })
}

#[test]
#[ignore = "waits for khugepaged and a slow disk"]
fn huge_pages_return_and_a_disk_that_fails_during_its_removal_ends_its_vm() -> Result<()> {
    lab_test_within("memory_tier_removal", secs(900), async |lab| {
        let disk = lab.file("tier.raw");
        File::create(&disk)?.set_len(DISK_BYTES)?;
        let machines = lab.machine_with_disks(std::slice::from_ref(&disk))?;
        let hosts = cluster::form(lab, machines).await?;
        let mut it = Fixture {
            api: lab.appliances()[0].api.clone(),
            appliance: lab.appliance()?,
            host: &hosts[0],
            disk: File::open(&disk)?,
            boots: Vec::new(),
        };
        it.add_tier().await?;
        verifier::upload(it.appliance, &it.host.name).await?;
        it.start("web", 48, 0).await?;
        it.regain_huge_pages().await?;
        it.fail_during_removal().await
    })
}

async fn run(lab: &mut Lab) -> Result<()> {
    let progress = Progress::new(lab)?;
    let disk = lab.file("tier.raw");
    File::create(&disk)?.set_len(DISK_BYTES)?;
    let machines = lab.machines_with_small_host(HOST_MIB, &disk)?;
    let hosts = cluster::form(lab, machines).await?;
    lab.pause_consoles()?;
    let mut it = Fixture {
        api: lab.appliances()[0].api.clone(),
        appliance: lab.appliance()?,
        host: &hosts[1],
        disk: File::open(&disk)?,
        boots: Vec::new(),
    };
    progress.step("add", it.add_tier()).await?;
    progress.step("fill", it.fill()).await?;
    progress.step("migrate", it.migrate(&hosts)).await?;
    progress.step("suspend", it.suspend()).await?;
    progress.step("snapshot", it.snapshot()).await?;
    progress.step("upgrade", it.upgrade()).await?;
    progress.step("fail", it.fail_disk()).await?;
    progress
        .step("reboot", it.replace_reboot_and_remove())
        .await
}

struct Fixture<'a> {
    /// The API of the other host.
    api: Client,
    /// The host with the tier.
    appliance: &'a mut Appliance,
    host: &'a Host,
    disk: File,
    /// A guest that has booted again would pass its check with empty memory.
    boots: Vec<(&'static str, u64)>,
}

impl Fixture<'_> {
    async fn add_tier(&self) -> Result<()> {
        let request = MemoryTierSet {
            disk: "lab-disk-1".to_owned(),
            erase: false,
        };
        // A new cluster has yet to raise its level.
        eventually("the tier is accepted", secs(120), async || {
            Ok(Some(
                self.api
                    .host_memory_tier_set(self.host.id, &request)
                    .await?,
            ))
        })
        .await?;
        self.await_tier(Some(MemoryTierPhase::Ready)).await
    }

    async fn fill(&mut self) -> Result<()> {
        verifier::upload(self.appliance, &self.host.name).await?;
        self.start("guaranteed", BALLAST_MIB, 100).await?;
        for name in SMALL {
            self.start(name, BALLAST_MIB, 0).await?;
        }
        let total = self.host.inventory.memory.0 * 3 / 2;
        let rest = total - self.boots.len() as u64 * BALLAST_MIB;
        let each = rest.div_ceil(LARGE.len() as u64).next_multiple_of(2);
        for name in LARGE {
            self.start(name, each, 0).await?;
        }
        let guaranteed = self.cgroup("guaranteed").await?;
        for cgroup in ["init", "hostd", guaranteed.as_str()] {
            let bytes = self.swapped(cgroup)?;
            ensure!(bytes == 0, "`{cgroup}` has {bytes} bytes on the tier");
        }
        Ok(())
    }

    /// The VM returns to a host that has no free RAM.
    async fn migrate(&mut self, hosts: &[Host]) -> Result<()> {
        self.await_tiered("migrated").await?;
        for host in hosts {
            let request = VmMigrate {
                to: Some(Ref::Name(host.name.clone())),
                bytes_per_second: None,
                pool: None,
                drop_snapshots: false,
            };
            let begin = async || Ok(Some(self.api.vm_migrate("migrated", &request).await?.task));
            let task = eventually("the migration starts", secs(120), begin).await?;
            self.api.task_wait(task, BOOT).await?;
            self.verify("migrated").await?;
        }
        Ok(())
    }

    async fn suspend(&mut self) -> Result<()> {
        self.await_tiered("suspended").await?;
        let (api, vm) = (&self.api, self.api.vm_get("suspended").await?.id);
        api.task_wait(api.vm_suspend(vm).await?.task, BOOT).await?;
        phase(api, vm, VmPhase::Suspended, secs(60)).await?;
        start_in_time(api, vm).await?;
        self.verify("suspended").await
    }

    async fn snapshot(&mut self) -> Result<()> {
        self.await_tiered("reverted").await?;
        let (api, vm) = (&self.api, self.api.vm_get("reverted").await?.id);
        let request = SnapshotCreate {
            memory: true,
            ..SnapshotCreate::new("warm".parse()?)
        };
        let taken = api.vm_snapshot_take(vm, &request).await?;
        api.task_wait(taken.task, BOOT).await?;
        api.task_wait(api.vm_kill(vm).await?.task, BOOT).await?;
        let reverted = api.vm_snapshot_revert(vm, "warm").await?;
        api.task_wait(reverted.task, BOOT).await?;
        start_in_time(api, vm).await?;
        self.verify("reverted").await
    }

    /// Replaces the daemon and then the VMs' processes, as a live update does.
    async fn upgrade(&mut self) -> Result<()> {
        let agent = self.appliance.agent()?;
        let daemon = agent.processes_with("hostd daemon")?.pop();
        agent.kill(daemon.context("no daemon")?.pid)?;
        self.appliance.ready(BOOT).await?;
        for name in LARGE {
            self.await_tiered(name).await?;
            let started = Instant::now();
            let renew = async || Ok(Some(self.api.vm_renew(name).await?));
            eventually("the VM has a new process", secs(180), renew).await?;
            let mut guest = self.guest(name).await?;
            println!("`{name}` answers after {:.0?}", started.elapsed());
            if name == LARGE[0] {
                guest.verify().await?;
                println!("`{name}` is verified after {:.0?}", started.elapsed());
            }
        }
        // The next step needs part of that guest on the tier again, and waits for it.
        let file = format!("{CGROUPS}/{}/memory.reclaim", self.cgroup(LARGE[0]).await?);
        if let Err(error) = self.appliance.agent()?.write(&file, "32M") {
            println!("reclaim: {error:#}");
        }
        self.await_tier(Some(MemoryTierPhase::Ready)).await
    }

    async fn fail_disk(&mut self) -> Result<()> {
        for name in SMALL.into_iter().chain(LARGE) {
            self.await_tiered(name).await?;
        }
        self.resize_disk(1 << 20)?;
        for name in SMALL.into_iter().chain(LARGE) {
            // A VM that touches a lost page ends before the daemon notices.
            let is_crash =
                |it: &VmExit| matches!(it, VmExit::ProcessDied { .. } | VmExit::VmmError { .. });
            let exit = async || Ok(self.api.vm_get(name).await?.last_exit.filter(is_crash));
            let exit = eventually(&format!("`{name}` ends"), secs(120), exit).await?;
            println!("{name}: {exit:?}");
        }
        self.await_tier(Some(MemoryTierPhase::Failed)).await?;
        eventually("the alert is raised", secs(120), async || {
            let mut alerts = self.api.alert_list().await?.items.into_iter();
            Ok(alerts.find(|it| it.kind == "memory_tier_failed"))
        })
        .await?;
        self.verify("guaranteed").await
    }

    async fn replace_reboot_and_remove(&mut self) -> Result<()> {
        self.resize_disk(DISK_BYTES)?;
        self.add_tier().await?;
        let before = self.sector(1 << 20)?;
        self.appliance.machine.cut_power()?;
        self.appliance.switch_on()?;
        self.appliance.ready(BOOT).await?;
        eventually("the tier is active again", secs(120), async || {
            let swaps = self.appliance.agent()?.read("/proc/swaps")?;
            Ok(swaps.contains("/dev/dm-").then_some(()))
        })
        .await?;
        // The plain text is the same swap header.
        ensure!(self.sector(1 << 20)? != before, "the key has not changed");
        let remove = async || Ok(Some(self.api.host_memory_tier_remove(self.host.id).await?));
        eventually("the removal is accepted", secs(120), remove).await?;
        self.await_tier(None).await?;
        ensure!(self.sector(0)? == [0; 512], "the label remains");
        Ok(())
    }

    /// One attempt to reclaim can end early, with most pages still in RAM.
    async fn push_to_tier(&mut self) -> Result<()> {
        let cgroup = self.cgroup("web").await?;
        let file = format!("{CGROUPS}/{cgroup}/memory.reclaim");
        eventually("the ballast has left the RAM", secs(60), async || {
            let agent = self.appliance.agent()?;
            let limit = agent.read(&format!("{CGROUPS}/{cgroup}/memory.swap.max"))?;
            let outcome = agent.write(&file, "16M swappiness=200");
            let swapped = self.swapped(&cgroup)? >> 20;
            let cached = self.statistic_mib(&cgroup, "swapcached ")?;
            ensure!(
                swapped >= cached + 24,
                "{swapped} MiB swapped, {cached} cached, limit {limit}: {outcome:?}"
            );
            Ok(Some(()))
        })
        .await
    }

    fn statistic_mib(&mut self, cgroup: &str, name: &str) -> Result<u64> {
        let file = format!("{CGROUPS}/{cgroup}/memory.stat");
        let statistics = self.appliance.agent()?.read(&file)?;
        let bytes = statistics.lines().find_map(|it| it.strip_prefix(name));
        Ok(bytes.context("no such statistic")?.parse::<u64>()? >> 20)
    }

    async fn regain_huge_pages(&mut self) -> Result<()> {
        let setting = "/sys/kernel/mm/transparent_hugepage/khugepaged/max_ptes_swap";
        ensure!(self.appliance.agent()?.read(setting)?.trim() == "0");
        self.push_to_tier().await?;
        let cgroup = self.cgroup("web").await?;
        let before = self.statistic_mib(&cgroup, "shmem_thp ")?;
        ensure!(before <= 40, "{before} MiB are still in huge pages");
        self.verify("web").await?;
        let started = Instant::now();
        let after = eventually("the ballast is in huge pages", secs(90), async || {
            let mib = self.statistic_mib(&cgroup, "shmem_thp ")?;
            ensure!(mib >= 46, "{mib} MiB, from {before}");
            Ok(Some(mib))
        })
        .await?;
        println!(
            "huge pages: {before} MiB, and {after} MiB after {:.0?}",
            started.elapsed()
        );
        Ok(())
    }

    async fn fail_during_removal(&mut self) -> Result<()> {
        self.push_to_tier().await?;
        let slow = json!({
            "device": "disk1", "bps": 0, "bps_rd": 128 << 10, "bps_wr": 0,
            "iops": 0, "iops_rd": 0, "iops_wr": 0,
        });
        self.appliance
            .machine
            .qmp()
            .call("block_set_io_throttle", slow)?;
        self.api.host_memory_tier_remove(self.host.id).await?;
        eventually("a child process reads the tier", secs(60), async || {
            Ok(self.appliance.agent()?.processes_with("swap-off")?.pop())
        })
        .await?;
        self.resize_disk(1 << 20)?;
        let exit = async || Ok(self.api.vm_get("web").await?.last_exit);
        eventually("the VM ends", secs(60), exit).await?;
        self.await_tier(None).await
    }

    async fn start(&mut self, name: &'static str, ballast_mib: u64, guarantee: u8) -> Result<()> {
        let mut request = verifier::vm_with_memory(name, Mib(ballast_mib.max(48) + 16))?;
        request.host = Some(Ref::Name(self.host.name.clone()));
        request.memory_guarantee_percent = Some(guarantee);
        start_in_time(&self.api, self.api.vm_create(&request).await?.id).await?;
        let mut guest = Verifier::open(&self.api, name).await?;
        self.boots.push((name, guest.status().await?.boot));
        guest.add_ballast(ballast_mib).await
    }

    async fn verify(&self, name: &'static str) -> Result<()> {
        self.guest(name).await?.verify().await
    }

    async fn guest(&self, name: &'static str) -> Result<Verifier> {
        let mut guest = Verifier::open(&self.api, name).await?;
        let boot = guest.status().await?.boot;
        ensure!(self.boots.contains(&(name, boot)), "`{name}` has rebooted");
        Ok(guest)
    }

    async fn await_tier(&self, wanted: Option<MemoryTierPhase>) -> Result<()> {
        eventually(&format!("the tier is {wanted:?}"), secs(120), async || {
            let tier = self.api.host_get(self.host.id).await?.memory_tier;
            ensure!(tier.as_ref().map(|it| it.phase) == wanted, "{tier:?}");
            Ok(Some(()))
        })
        .await
    }

    async fn await_tiered(&mut self, name: &str) -> Result<()> {
        let cgroup = self.cgroup(name).await?;
        let mib = eventually(&format!("`{name}` is tiered"), secs(180), async || {
            let mib = self.swapped(&cgroup)? >> 20;
            ensure!(mib >= BALLAST_MIB / 2, "{mib} MiB");
            Ok(Some(mib))
        })
        .await?;
        println!("`{name}` has {mib} MiB on the tier");
        Ok(())
    }

    async fn cgroup(&self, vm: &str) -> Result<String> {
        Ok(format!("lqx/vms/{}", self.api.vm_get(vm).await?.id))
    }

    fn swapped(&mut self, cgroup: &str) -> Result<u64> {
        let path = format!("{CGROUPS}/{cgroup}/memory.swap.current");
        Ok(self.appliance.agent()?.read(&path)?.trim().parse()?)
    }

    fn sector(&self, offset: u64) -> Result<[u8; 512]> {
        let mut bytes = [0; 512];
        self.disk.read_exact_at(&mut bytes, offset)?;
        Ok(bytes)
    }

    /// Every request beyond the new end fails.
    fn resize_disk(&mut self, bytes: u64) -> Result<()> {
        let arguments = json!({"device": "disk1", "size": bytes});
        self.appliance
            .machine
            .qmp()
            .call("block_resize", arguments)?;
        Ok(())
    }
}
