//! Performs each operation on the VM and on the model. No request is delayed or repeated.

use anyhow::{Context, Result, ensure};
use api::ids::TaskId;
use api::units::Mib;
use api::vms::{BootSpec, MemorySet, MemoryTarget, VcpusSet, VmPhase};
use serde_json::{from_value, json};
use testbed::expect::{eventually, secs};
use testbed::guest::{GuestConsole, demonstration};
use testbed::lab::{BOOT, NETWORK};

use super::guest::{Guest, check_record};
use super::model::Operation::{self, *};
use super::model::{DISK_MIB, Disk, Machine, Nic, RATE, Role, Snapshot};
use super::{INITRD, Walk};

impl Walk<'_> {
    pub async fn create(&mut self) -> Result<()> {
        let mut request = demonstration(&self.vm)?;
        if let BootSpec::Kernel {
            initrd, cmdline, ..
        } = &mut request.boot
        {
            *initrd = Some(INITRD.parse()?);
            cmdline.push_str(" rdinit=/lab/walk memhp_default_state=online_movable tsc=reliable");
        }
        request.host = Some(self.hosts[0].name.as_str().parse()?);
        (request.memory, request.memory_max) = (Mib(160), Some(Mib(672)));
        (request.vcpus, request.vcpus_max) = (1, Some(2));
        request.migration_downtime_ms = Some(1000);
        let mut machine = Machine {
            vcpus: request.vcpus,
            memory_mib: request.memory.0,
            ..Machine::default()
        };
        let roles = [Role::Original, Role::Permanent];
        for role in roles {
            let disk = self.new_disk(role).await?;
            request
                .disks
                .push(from_value(json!({"volume": disk.volume}))?);
            request.nics.push(from_value(json!({"network": NETWORK}))?);
            machine.disks.push(disk);
        }
        let vm = self.api.vm_create(&request).await?;
        for (role, nic) in roles.into_iter().zip(vm.nics) {
            machine.nics.push(Nic { role, mac: nic.mac });
        }
        self.model.machine = machine;
        self.done(self.api.vm_start(vm.id).await?.task).await
    }

    pub async fn perform(&mut self, operation: Operation) -> Result<()> {
        match operation {
            AddVcpu => self.set_vcpus(2).await,
            RemoveVcpu => self.set_vcpus(1).await,
            AddMemory => {
                self.set_added_memory(self.model.machine.added_mib + 32)
                    .await
            }
            RemoveMemory => {
                self.set_added_memory(self.model.machine.added_mib - 16)
                    .await
            }
            AddDisk => self.add_disk().await,
            RemoveDisk => self.remove_disk(Role::Added).await,
            RemoveOriginalDisk => self.remove_disk(Role::Original).await,
            AddNic => self.add_nic().await,
            RemoveNic => self.remove_nic(Role::Added).await,
            RemoveOriginalNic => self.remove_nic(Role::Original).await,
            InflateBalloon => self.set_balloon(4).await,
            DeflateBalloon => self.set_balloon(0).await,
            SetLimits | ClearLimits => self.set_limits(operation == SetLimits).await,
            GuestReboot => self.reboot().await,
            DiskSnapshot | MemorySnapshot => self.snapshot(operation == MemorySnapshot).await,
            DeleteSnapshot => self.delete_snapshot().await,
            RevertDisks | RevertHardware | RevertMemory => self.revert(operation).await,
            CloneVm => self.check_clone(None, self.model.machine.clone()).await,
            CloneSnapshot => {
                let snapshot = self.target(operation)?;
                self.check_clone(Some(snapshot.name), snapshot.machine)
                    .await
            }
            Suspend => self.suspend().await,
            Migrate => self.migrate().await,
            LiveUpgrade => Ok(self.api.vm_renew(&self.vm).await.map(drop)?),
        }
    }

    pub async fn delete(&self, vm: &str) -> Result<()> {
        self.done(self.api.vm_kill(vm).await?.task).await?;
        let query = [("volumes", 1), ("purge", 1)];
        let removal = (self
            .api
            .call(&api::endpoints::vm_delete, &[&vm], &query, &()))
        .await?;
        self.done(removal.task).await
    }

    async fn set_vcpus(&mut self, vcpus: u8) -> Result<()> {
        self.model.machine.vcpus = vcpus;
        let set = self.api.vm_vcpus_set(&self.vm, &VcpusSet { vcpus }).await?;
        self.done(set.task).await
    }

    async fn set_added_memory(&mut self, mib: u64) -> Result<()> {
        let machine = &mut self.model.machine;
        let memory = Mib(machine.memory_mib - machine.added_mib + mib);
        (machine.memory_mib, machine.added_mib) = (memory.0, mib);
        let set = self
            .api
            .vm_memory_set(&self.vm, &MemorySet { memory })
            .await?;
        self.done(set.task).await
    }

    async fn set_balloon(&mut self, mib: u64) -> Result<()> {
        self.model.machine.balloon_mib = mib;
        let memory = Mib(self.model.machine.memory_mib - mib);
        let target = MemoryTarget { memory };
        Ok(self.api.vm_memory_target_set(&self.vm, &target).await?)
    }

    async fn new_disk(&self, role: Role) -> Result<Disk> {
        let name = format!("{}-{role:?}-{}", self.vm, self.history.len());
        let request = json!({"name": name, "size": DISK_MIB, "host": self.hosts[self.host].name});
        let created = self.api.volume_create(&from_value(request)?).await?;
        self.done(created.task).await?;
        Ok(Disk {
            role,
            volume: self.api.volume_get(&name).await?.id,
            contents: Default::default(),
        })
    }

    /// Attaches a new volume, or a detached one that must still have its data.
    async fn add_disk(&mut self) -> Result<()> {
        let mut choices = vec![None];
        for disk in &self.model.detached {
            let host = self.api.volume_get(disk.volume).await?.host;
            if disk.role == Role::Added && host == self.hosts[self.host].id {
                choices.push(Some(disk.clone()));
            }
        }
        let disk = match self.random.take(choices).flatten() {
            Some(disk) => disk,
            None => self.new_disk(Role::Added).await?,
        };
        let spec = from_value(json!({"volume": disk.volume}))?;
        let mut disks = self.model.machine.disks.clone();
        disks.push(disk);
        self.model.set_disks(disks);
        self.done(self.api.vm_disk_add(&self.vm, &spec).await?.task)
            .await
    }

    async fn remove_disk(&mut self, role: Role) -> Result<()> {
        let volume = self.model.machine.disk(role).context("no disk")?.volume;
        let mut disks = self.model.machine.disks.clone();
        disks.retain(|it| it.role != role);
        self.model.set_disks(disks);
        let removed = self.api.vm_disk_remove(&self.vm, volume, false).await?;
        self.done(removed.task).await
    }

    async fn add_nic(&mut self) -> Result<()> {
        let spec = from_value(json!({"network": NETWORK}))?;
        self.done(self.api.vm_nic_add(&self.vm, &spec).await?.task)
            .await?;
        let mut nics = self.api.vm_get(&self.vm).await?.nics;
        let (role, mac) = (Role::Added, nics.pop().context("no NIC")?.mac);
        self.model.machine.nics.push(Nic { role, mac });
        Ok(())
    }

    async fn remove_nic(&mut self, role: Role) -> Result<()> {
        let mac = &self.model.machine.nic(role).context("no NIC")?.mac;
        let removed = self.api.vm_nic_remove(&self.vm, mac, false).await?;
        self.model.machine.nics.retain(|it| it.role != role);
        self.done(removed.task).await
    }

    async fn set_limits(&mut self, is_limited: bool) -> Result<()> {
        self.model.machine.is_limited = is_limited;
        let (api, vm, machine) = (self.api, &self.vm, &self.model.machine);
        let limits = json!({"operations_per_second": is_limited.then_some(RATE)});
        let volume = machine.disk(Role::Permanent).context("no disk")?.volume;
        let update = from_value(json!({"limits": limits}))?;
        self.done(api.vm_disk_update(vm, volume, &update).await?.task)
            .await?;
        let mac = &machine.nic(Role::Permanent).context("no NIC")?.mac;
        let update = from_value(json!({"limits": {"transmit": limits}}))?;
        self.done(api.vm_nic_update(vm, mac, &update).await?.task)
            .await
    }

    /// The guest's own reboot has no task to wait for.
    async fn reboot(&mut self) -> Result<()> {
        self.model.machine.reboot();
        let old = self.api.vm_get(&self.vm).await?;
        let mut console = GuestConsole::open(self.api, old.id).await?;
        console.line("reboot -f").await?;
        eventually("the VM runs again", secs(180), async || {
            let vm = self.api.vm_get(old.id).await?;
            ensure!(
                vm.generation > old.generation && vm.phase == VmPhase::Running,
                "{vm:?}"
            );
            Ok(Some(()))
        })
        .await
    }

    async fn snapshot(&mut self, has_memory: bool) -> Result<()> {
        let name = format!("step-{}", self.history.len());
        let request = from_value(json!({"name": name, "memory": has_memory}))?;
        let machine = self.model.machine.clone();
        self.model.snapshots.push(Snapshot {
            name,
            has_memory,
            machine,
        });
        let taken = self.api.vm_snapshot_take(&self.vm, &request).await?;
        self.done(taken.task).await
    }

    async fn delete_snapshot(&mut self) -> Result<()> {
        let index = self.random.below(self.model.snapshots.len());
        let name = self.model.snapshots.remove(index).name;
        self.note_snapshot(&name);
        let deleted = self.api.vm_snapshot_delete(&self.vm, &name).await?;
        self.done(deleted.task).await
    }

    async fn revert(&mut self, operation: Operation) -> Result<()> {
        let Snapshot {
            name,
            has_memory,
            machine,
        } = self.target(operation)?;
        self.model.set_disks(machine.disks.clone());
        if operation != RevertDisks {
            self.model.machine = machine;
        }
        if !has_memory {
            self.model.machine.reboot();
        }
        // The model has no undo points.
        let hardware = operation != RevertDisks;
        let options = from_value(json!({"hardware": hardware, "undo": false}))?;
        let reverted = self.api.vm_snapshot_restore(&self.vm, &name, &options);
        self.done(reverted.await?.task).await
    }

    /// Boots a clone, overwrites some of its data, and deletes it.
    async fn check_clone(&self, snapshot: Option<String>, mut expected: Machine) -> Result<()> {
        let name = format!("{}-clone", self.vm);
        let request = from_value(json!({"name": name, "snapshot": snapshot}))?;
        let made = self.api.vm_clone(&self.vm, &request).await?;
        for task in made.tasks {
            self.done(task).await?;
        }
        self.check_api().await.context("the clone's source")?;
        self.done(self.api.vm_start(&name).await?.task).await?;
        expected.reboot();
        for (disk, volume) in expected.disks.iter_mut().zip(made.volumes) {
            disk.volume = volume;
        }
        for (nic, new) in expected.nics.iter_mut().zip(made.vm.nics) {
            ensure!(nic.mac != new.mac, "the clone has its source's MAC address");
            nic.mac = new.mac;
        }
        let clone = self.api.vm_get(&name).await?;
        check_record(&clone, &expected).context(format!("warnings: {:?}", made.warnings))?;
        let guest = Guest::checked(self.api, &clone, &expected, true).await;
        guest
            .context("the clone")?
            .write(&mut expected, 0, self.history.len())
            .await?;
        self.delete(&name).await
    }

    async fn suspend(&self) -> Result<()> {
        self.done(self.api.vm_suspend(&self.vm).await?.task).await?;
        ensure!(self.api.vm_get(&self.vm).await?.phase == VmPhase::Suspended);
        self.done(self.api.vm_start(&self.vm).await?.task).await
    }

    async fn migrate(&mut self) -> Result<()> {
        self.host = 1 - self.host;
        let request = from_value(json!({"to": self.hosts[self.host].name}))?;
        self.done(self.api.vm_migrate(&self.vm, &request).await?.task)
            .await
    }

    fn target(&mut self, operation: Operation) -> Result<Snapshot> {
        let snapshot = self.random.take(self.model.targets(operation));
        let snapshot = snapshot.context("no snapshot")?;
        self.note_snapshot(&snapshot.name);
        Ok(snapshot)
    }

    fn note_snapshot(&mut self, name: &str) {
        if let Some(step) = self.history.last_mut() {
            *step += &format!(" ({name})");
        }
    }

    async fn done(&self, task: TaskId) -> Result<()> {
        self.api.task_wait(task, BOOT).await?;
        Ok(())
    }
}
