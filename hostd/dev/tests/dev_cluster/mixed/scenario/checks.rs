//! The invariants: guests keep their synced writes, backups restore, and nothing is left behind.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use api::ErrorCode;
use api::backups::VmBackupPhase;
use api::hosts::HostPhase;
use api::pools::PoolPhase;
use api::tasks::TaskPhase;
use api::trash::TrashEmpty;
use api::vms::{Vm, VmIntent, VmPhase};
use api::volumes::Volume;
use hostd_testing::retry_within;
use serde_json::{from_value, json};

use super::{Content, FIRST_SLOTS, HOSTS, Scenario, Site};

/// How long a host may keep the process of a VM that has left, once all tasks have ended.
const CLEANUP_TIME: Duration = Duration::from_secs(60);

impl<S: Site> Scenario<'_, S> {
    pub(super) fn host_of(&self, vm: &Vm) -> Result<usize> {
        let index = self.hosts.iter().position(|host| *host == vm.host);
        index.context("the VM is on an unknown host")
    }

    pub(super) async fn volume_of(&self, vm: &Vm) -> Result<Volume> {
        let disk = vm.disks.first().context("the VM has no disk")?;
        Ok(self.api.volume_get(disk.volume).await?)
    }

    /// Waits until the cluster is healthy and idle, and has one process for each running VM.
    pub(super) async fn settle(&mut self) -> Result<()> {
        let no_zone = from_value(json!({"zone": null}))?;
        let mut surplus = Vec::new();
        retry_within("the cluster has settled", S::PATIENCE, async || {
            // A write returns once its host has applied it, so later reads there are current.
            for host in (0..HOSTS).rev() {
                let api = self.site.api(host)?;
                api.host_zone_set(self.hosts[host], &no_zone).await?;
            }
            for host in self.api.host_list().await?.items {
                ensure!(host.phase == HostPhase::Up, "{host:?}");
            }
            for pool in self.api.pool_list().await?.items {
                ensure!(pool.phase == PoolPhase::Ready, "{pool:?}");
            }
            for task in self.api.task_list(None).await?.items {
                ensure!(task.phase != TaskPhase::Running, "{task:?}");
            }
            let volumes = self.api.volume_list().await?.items;
            self.volumes.extend(volumes.iter().map(|volume| volume.id));
            let vms = self.api.vm_list().await?.items;
            for host in 0..HOSTS {
                let here = vms.iter().filter(|vm| vm.host == self.hosts[host]);
                let running = here
                    .clone()
                    .filter(|vm| vm.phase == VmPhase::Running)
                    .count();
                let found = self.site.processes(host)?;
                if found > here.filter(|vm| vm.phase != VmPhase::Stopped).count() {
                    surplus.push((host, Instant::now()));
                }
                ensure!(
                    found == running,
                    "host {host}: {found} processes, {running} VMs"
                );
            }
            Ok(())
        })
        .await?;
        if let [(_, first), .., (host, last)] = surplus[..] {
            let time = last - first;
            ensure!(
                time < CLEANUP_TIME,
                "host {host} had a surplus VM process for {time:?}"
            );
        }
        self.site.check()
    }

    /// Starts the VM unless it is running.
    async fn running(&self, name: &str) -> Result<Vm> {
        let mut vm = self.api.vm_get(name).await?;
        if matches!(vm.phase, VmPhase::Stopped | VmPhase::Failed) {
            let task = self.api.vm_start(name).await?.task;
            self.api.task_wait(task, S::PATIENCE).await?;
            vm = self.api.vm_get(name).await?;
        }
        ensure!(vm.phase == VmPhase::Running, "{vm:?}");
        Ok(vm)
    }

    /// The guest gets no chance to flush anything.
    pub(super) async fn power_off(&self, name: &str) -> Result<()> {
        retry_within("the VM is off", S::PATIENCE, async || {
            let vm = self.api.vm_get(name).await?;
            let is_down = matches!(vm.phase, VmPhase::Stopped | VmPhase::Failed);
            if !is_down || vm.intent != VmIntent::Stopped {
                self.api.vm_kill(name).await?;
                bail!("{vm:?}");
            }
            Ok(())
        })
        .await
    }

    async fn read_slots(&mut self, name: &str) -> Result<Vec<u64>> {
        let vm = self.running(name).await?;
        let count = FIRST_SLOTS + self.volume_of(&vm).await?.size.0 - S::DISK_MIB;
        let host = self.host_of(&vm)?;
        self.site.read(&vm, host, count).await
    }

    async fn write_slot(&mut self, name: &str, slot: u64, stamp: u64) -> Result<()> {
        let vm = self.running(name).await?;
        let host = self.host_of(&vm)?;
        self.site.write(&vm, host, slot, stamp).await
    }

    /// Has the guest verify its disk and write two slots. The disk may also hold `alternative`.
    pub(super) async fn exercise(
        &mut self,
        name: &str,
        alternative: Option<Content>,
    ) -> Result<()> {
        let stamps = retry_within(&format!("`{name}` reads"), S::PATIENCE, async || {
            self.read_slots(name).await
        })
        .await?;
        let count = stamps.len();
        let mut found: Content = (0..).zip(stamps).filter(|(_, stamp)| *stamp != 0).collect();
        let expected = &self.disks[name];
        ensure!(
            found == *expected || Some(&found) == alternative.as_ref(),
            "`{name}` has lost or changed synced writes: its slots hold {found:?}, not {expected:?}"
        );
        // The last slot lies in the part that the disk gained last.
        for slot in [self.random.below(count) as u64, count as u64 - 1] {
            let stamp = self.next_serial();
            retry_within(&format!("`{name}` writes"), S::PATIENCE, async || {
                self.write_slot(name, slot, stamp).await
            })
            .await?;
            found.insert(slot, stamp);
        }
        self.disks.insert(name.to_owned(), found);
        self.site.check()
    }

    /// Verifies a clone or a restored VM, also after its background copy and a restart.
    pub(super) async fn check_copy(&mut self, name: &str, content: Content) -> Result<()> {
        self.disks.insert(name.to_owned(), content);
        self.exercise(name, None).await?;
        retry_within("the disk is complete", S::PATIENCE, async || {
            let volume = self.volume_of(&self.api.vm_get(name).await?).await?;
            self.volumes.insert(volume.id);
            ensure!(volume.copy.is_none(), "{volume:?}");
            Ok(())
        })
        .await?;
        self.power_off(name).await?;
        self.exercise(name, None).await
    }

    /// Deletes a VM with its volumes, if it exists.
    pub(super) async fn delete_vm(&mut self, name: &str) -> Result<()> {
        self.disks.remove(name);
        retry_within(&format!("`{name}` is deleted"), S::PATIENCE, async || {
            match self.api.vm_get(name).await {
                Err(error) if error.code() == Some(ErrorCode::NotFound) => return Ok(()),
                Ok(vm) if vm.phase == VmPhase::Deleting => bail!("{vm:?}"),
                other => drop(other?),
            }
            self.power_off(name).await?;
            let (delete, query) = (&api::endpoints::vm_delete, [("volumes", 1)]);
            let task = self.api.call(delete, &[&name], &query, &()).await?.task;
            self.api.task_wait(task, S::PATIENCE).await?;
            Ok(())
        })
        .await?;
        self.empty_trash().await
    }

    /// Makes deletions final. A host of the previous release has no trash.
    async fn empty_trash(&self) -> Result<()> {
        retry_within("the trash is empty", S::PATIENCE, async || {
            let entries = match self.api.trash_list().await {
                Err(error) if error.code() == Some(ErrorCode::NotFound) => Vec::new(),
                list => Vec::from_iter(list?.items.iter().map(|it| it.id)),
            };
            if !entries.is_empty() {
                let emptied = self.api.trash_empty(&TrashEmpty { entries }).await?;
                self.api.task_wait(emptied.task, S::PATIENCE).await?;
            }
            Ok(())
        })
        .await
    }

    /// Every backup that succeeded must still be listed, and restore to what its guest had synced.
    pub(super) async fn restore_and_delete_backups(&mut self) -> Result<()> {
        for backup in self.api.vm_backup_list().await?.items {
            let has_succeeded = self.backups.remove(&backup.notes);
            if backup.phase == VmBackupPhase::Failed && !has_succeeded {
                continue;
            }
            ensure!(backup.phase == VmBackupPhase::Ready, "{backup:?}");
            let content = self.points.remove(&backup.notes);
            let content = content.with_context(|| format!("unexpected: {backup:?}"))?;
            let name = format!("check-{}", self.next_serial());
            self.note(format!("restoring {} as {name}", backup.notes));
            let request = from_value(json!({"name": name, "local": true}))?;
            let restore = async || Ok(self.api.vm_backup_restore(backup.id, &request).await?.task);
            let task = retry_within("the restore is accepted", S::PATIENCE, restore).await?;
            self.api.task_wait(task, S::PATIENCE).await?;
            self.check_copy(&name, content).await?;
            self.delete_vm(&name).await?;
            let delete = async || Ok(self.api.vm_backup_delete(backup.id).await?.task);
            let task = retry_within("the deletion is accepted", S::PATIENCE, delete).await?;
            self.api.task_wait(task, S::PATIENCE).await?;
            self.empty_trash().await?;
        }
        ensure!(self.backups.is_empty(), "lost backups: {:?}", self.backups);
        Ok(())
    }

    pub(super) async fn delete_everything(&mut self) -> Result<()> {
        self.note("verifying and deleting all VMs".to_owned());
        for name in self.pools.clone() {
            self.power_off(name).await?;
            self.exercise(name, None).await?;
            self.delete_vm(name).await?;
        }
        self.settle().await?;
        retry_within("nothing is left", S::PATIENCE, async || {
            let vms = self.api.vm_list().await?.items;
            ensure!(vms.is_empty(), "{vms:?}");
            let volumes = self.api.volume_list().await?.items;
            ensure!(volumes.is_empty(), "{volumes:?}");
            let leftovers = self.site.leftovers(&self.volumes)?;
            ensure!(leftovers.is_empty(), "{leftovers:#?}");
            Ok(())
        })
        .await
    }
}
