//! One step: an operation, perhaps a fault while it runs, and the effect of both on the model.

use anyhow::{Context as _, Result, bail, ensure};
use api::FaultCode;
use api::backups::{VmBackup, VmBackupPhase};
use api::ids::TaskId;
use api::pools::PoolFeature;
use api::tasks::TaskPhase;
use api::vms::{Vm, VmPhase};
use hostd_testing::retry_within;
use serde_json::{from_value, json};

use super::{Content, Fault, HOSTS, Operation, Scenario, Site, TARGET};

/// What an operation does to the model if it succeeds.
enum Effect {
    None,
    /// The VM's disk returns to this content.
    Rewind(Content),
    /// A new VM has this content.
    Copy(Content),
}

impl<S: Site> Scenario<'_, S> {
    /// Precedes a step with those that make its operation possible.
    pub(super) async fn prepared_step(
        &mut self,
        operation: Operation,
        fault: Option<Fault>,
        name: &'static str,
    ) -> Result<()> {
        use Operation::*;
        let name = match operation {
            Failover => Box::pin(self.protected_vm(name)).await?,
            MoveWithSnapshots if name != "local" => "nfs",
            Replicate => self.pools[self.pools.len() / 2],
            _ => name,
        };
        if operation == MoveWithSnapshots && self.is_pinned(name).await? {
            Box::pin(self.prepared_step(MoveVolume, None, name)).await?;
        }
        let snapshots = self.api.vm_snapshot_list(name).await?.items.len();
        let mut steps = Vec::new();
        if matches!(operation, Revert | DeleteSnapshot | MoveWithSnapshots) && snapshots == 0 {
            steps.push((Snapshot, None));
        }
        if operation == Rekey && !self.is_encrypted(name).await? {
            steps.push((Encrypt, None));
        }
        let is_restore = matches!(operation, Restore | InstantRestore | RestoreInPlace);
        if is_restore && self.backups_of(name).await?.is_empty() {
            steps.push((Backup, None));
        }
        if operation == RestoreInPlace || operation == MoveVolume && self.is_pinned(name).await? {
            steps.extend(vec![(DeleteSnapshot, None); snapshots]);
        }
        for (operation, fault) in steps.into_iter().chain([(operation, fault)]) {
            Box::pin(self.step(operation, fault, name)).await?;
        }
        if operation == MoveWithSnapshots {
            Box::pin(self.step(Revert, None, name)).await?;
        }
        // Otherwise the rest of the round would test only local storage.
        if self.pools.len() == 1 && !self.is_at_home(&self.api.vm_get(name).await?).await? {
            Box::pin(self.step(MoveVolume, None, name)).await?;
        }
        Ok(())
    }

    /// Changes a placement under which an operation may be refused forever, such as that of all
    /// VMs on a host that one of them cannot leave.
    pub(super) async fn rearrange(&mut self, name: &'static str) -> Result<()> {
        if !self.is_at_home(&self.api.vm_get(name).await?).await? {
            Box::pin(self.prepared_step(Operation::MoveVolume, None, name)).await?;
        }
        Box::pin(self.step(Operation::Migrate, None, name)).await
    }

    /// Deletes the undo points and replaced volumes, which would pin disks and occupy LUNs.
    async fn discard_replaced(&self, name: &str) -> Result<()> {
        retry_within("the replaced state is gone", S::PATIENCE, async || {
            let snapshots = self.api.vm_snapshot_list(name).await?.items;
            for point in snapshots.iter().filter(|it| it.undo) {
                let deleted = self.api.vm_snapshot_delete(name, &point.name).await?;
                self.api.task_wait(deleted.task, S::PATIENCE).await?;
            }
            // A host of an older release has no trash.
            let trash = self.api.trash_list().await.map(|it| it.items);
            let entries = Vec::from_iter(trash.iter().flatten().map(|it| it.id));
            if !entries.is_empty() {
                let request = api::trash::TrashEmpty { entries };
                let emptied = self.api.trash_empty(&request).await?;
                self.api.task_wait(emptied.task, S::PATIENCE).await?;
            }
            Ok(())
        })
        .await
    }

    async fn is_encrypted(&self, name: &str) -> Result<bool> {
        let vm = self.api.vm_get(name).await?;
        Ok(self.volume_of(&vm).await?.encrypted)
    }

    /// Whether snapshots keep the VM's volume from leaving its pool or from returning to its own.
    async fn is_pinned(&self, name: &str) -> Result<bool> {
        let current = self.volume_of(&self.api.vm_get(name).await?).await?.pool;
        let mut pools = self.api.pool_list().await?.items;
        pools.retain(|pool| Some(pool.id) == current || pool.name.as_str() == name);
        Ok((pools.iter()).any(|pool| pool.unsupported.contains(&PoolFeature::MoveSnapshots)))
    }

    /// Prefers `name`. If every VM has left shared storage, they return to their own pools.
    async fn protected_vm(&mut self, name: &'static str) -> Result<&'static str> {
        retry_within(
            "no live update suspends failover",
            S::PATIENCE,
            async || {
                for host in self.api.host_list().await?.items {
                    let code = host.condition.as_ref().map(|it| it.code.as_str());
                    ensure!(code != Some("failover_suspended"), "{host:?}");
                }
                Ok(())
            },
        )
        .await?;
        let names = [vec![name], self.pools.clone()].concat();
        for returns in [false, true] {
            for name in names.iter().copied() {
                let vm = self.api.vm_get(name).await?;
                if returns && !["local", "lvm"].contains(&name) && !self.is_at_home(&vm).await? {
                    Box::pin(self.prepared_step(Operation::MoveVolume, None, name)).await?;
                }
                let mut vm = self.api.vm_get(name).await?;
                // A VM that has moved to shared storage gets its lease at its next start.
                if S::HAS_REAL_VMS
                    && returns
                    && vm.unprotected.is_some()
                    && self.is_shared(&vm).await?
                {
                    self.power_off(name).await?;
                    Box::pin(self.exercise(name, None)).await?;
                    vm = self.api.vm_get(name).await?;
                }
                if vm.unprotected.is_none() && self.is_shared(&vm).await? {
                    return Ok(name);
                }
            }
        }
        Ok(name)
    }

    /// Whether the VM's volume is in the pool that the VM is named after.
    async fn is_at_home(&self, vm: &Vm) -> Result<bool> {
        Ok(match self.volume_of(vm).await?.pool {
            Some(pool) => self.api.pool_get(pool).await?.name.as_str() == vm.name.as_str(),
            None => vm.name.as_str() == "local",
        })
    }

    async fn step(&mut self, operation: Operation, fault: Option<Fault>, name: &str) -> Result<()> {
        // The name of the snapshot, backup or VM that the operation may create.
        let new = format!("n{}", self.next_serial());
        let vm = self.api.vm_get(name).await?;
        let host = self.host_of(&vm)?;
        self.note(format!("{new}: {operation:?} of `{name}` on host {host}"));
        if operation == Operation::Failover {
            return self.fail_over(&vm, host).await;
        }
        let staged = match operation {
            Operation::LiveUpdate => Some(Box::pin(self.stage_update(host)).await?),
            _ => None,
        };
        Box::pin(self.stop_vms_for(operation, &vm)).await?;
        let is_running = self.api.vm_get(name).await?.phase == VmPhase::Running;
        let must_survive = is_running && fault.is_none() && operation != Operation::Revert;
        let mut boot = self.site.boot_id(name).filter(|_| must_survive);
        let boots = self.boot_ids();
        if is_running && fault.is_some() {
            Box::pin(self.site.watch_journal(&vm, host)).await?;
        }
        if S::HAS_REAL_VMS && is_running && self.random.below(2) == 0 {
            let bytes = self.site.page_out(&vm, host)?;
            self.note(format!("  {} KiB on the tier", bytes >> 10));
            self.tiered_steps += u32::from(bytes > 0);
        }
        let was_encrypted = self.is_encrypted(name).await?;
        let snapshots = self.api.vm_snapshot_list(name).await?.items.len();
        // Mostly the VM's host. The others may be the destination or the leader.
        let victim = (host + self.random.below(2 * HOSTS).saturating_sub(HOSTS)) % HOSTS;
        let delay = S::PATIENCE / 100_000 * self.random.below(100) as u32;
        let mut effect = Effect::None;
        let is_early = matches!(fault, Some(Fault::FullStorage | Fault::LostStorage));
        if let Some(fault) = fault.filter(|_| is_early) {
            self.note(format!("  {fault:?} on host {victim}"));
            self.site.inject(fault, victim).await?;
        }
        let request = Box::pin(self.request(operation, &vm, &new, &mut effect)).await;
        if let Some(fault) = fault {
            tokio::time::sleep(delay).await;
            if !is_early {
                self.note(format!("  {fault:?} on host {victim} after {delay:?}"));
                self.site.inject(fault, victim).await?;
            }
            self.site.repair(fault, victim).await?;
            *self.faults.entry(fault).or_default() += 1;
        }
        let mut outcome = match request {
            Ok(tasks) => self.outcome(&tasks).await?,
            Err(error) => Err(error),
        };
        if let Some(version) = staged {
            outcome = outcome.and(Box::pin(self.update_outcome(host, &version)).await?);
        }
        if operation == Operation::Maintenance {
            if outcome.is_ok() {
                outcome = self.evacuation(host).await?;
            }
            let off = from_value(json!({"on": false}))?;
            let end = async || Ok(self.api.host_maintenance_set(vm.host, &off).await?);
            retry_within("maintenance has ended", S::PATIENCE, end).await?;
        }
        match &outcome {
            Ok(()) => *self.successes.entry(operation).or_default() += 1,
            Err(error) => self.note(format!("  not done: {error:#}")),
        }
        self.settle().await?;

        let (has_succeeded, mut alternative) = (outcome.is_ok(), None);
        if matches!(effect, Effect::Rewind(_)) {
            self.site.forget_journal(&vm);
        }
        match effect {
            Effect::None => {}
            Effect::Rewind(content) if has_succeeded => {
                self.disks.insert(name.to_owned(), content);
            }
            // The failure may have come after the commit, but a mixture is never acceptable.
            Effect::Rewind(content) => alternative = Some(content),
            Effect::Copy(content) => {
                if has_succeeded {
                    Box::pin(self.check_copy(&new, content)).await?;
                }
                self.delete_vm(&new).await?;
            }
        }
        match operation {
            Operation::Backup if has_succeeded => drop(self.backups.insert(new)),
            Operation::Replicate if has_succeeded => Box::pin(self.check_point(name)).await?,
            Operation::MoveWithSnapshots => {
                let left = self.api.vm_snapshot_list(name).await?.items.len();
                ensure!(left == snapshots, "{left} of {snapshots} snapshots remain");
            }
            // The volume may have grown without the guest being told.
            Operation::Resize if !has_succeeded => {
                self.power_off(name).await?;
                boot = None;
            }
            _ => {}
        }
        // A restore brings back the setting that the backup has.
        if has_succeeded && operation != Operation::RestoreInPlace {
            let has_changed = self.is_encrypted(name).await? != was_encrypted;
            ensure!(
                has_changed == (operation == Operation::Encrypt),
                "`{name}`: encrypted before: {was_encrypted}, changed: {has_changed}"
            );
        }
        self.exercise(name, alternative).await?;
        if matches!(operation, Operation::Revert | Operation::RestoreInPlace) {
            Box::pin(self.discard_replaced(name)).await?;
        }
        ensure!(
            boot.is_none() || boot == self.site.boot_id(name),
            "`{name}` has restarted without a fault"
        );
        if fault.is_some() || matches!(operation, Operation::Maintenance | Operation::LiveUpdate) {
            self.exercise_all().await?;
            let now = self.boot_ids();
            ensure!(
                fault.is_some() || now == boots,
                "a guest has restarted without a fault: {boots:?} became {now:?}"
            );
        }
        Ok(())
    }

    fn boot_ids(&self) -> Vec<(&'static str, Option<String>)> {
        let names = self.pools.iter().copied();
        names.map(|name| (name, self.site.boot_id(name))).collect()
    }

    async fn exercise_all(&mut self) -> Result<()> {
        for name in self.pools.clone() {
            Box::pin(self.exercise(name, None)).await?;
        }
        Ok(())
    }

    /// Powers off the VMs that must not run during an operation.
    async fn stop_vms_for(&mut self, operation: Operation, vm: &Vm) -> Result<()> {
        use Operation::*;
        let must_stop = match operation {
            MoveVm | RestoreInPlace => true,
            DeleteSnapshot | Clone | MoveVolume | MoveWithSnapshots | Encrypt | Rekey => {
                !S::HAS_REAL_VMS || self.random.below(4) == 0
            }
            Snapshot | Revert | Resize | Backup => self.random.below(4) == 0,
            // A simulated VM would leave its local disk behind. A stopped one is refused.
            Migrate => !S::HAS_REAL_VMS && !self.is_shared(vm).await?,
            _ => false,
        };
        if must_stop {
            self.note("  powered off".to_owned());
            self.power_off(vm.name.as_str()).await?;
        }
        if operation == Maintenance && !S::HAS_REAL_VMS {
            for other in self.api.vm_list().await?.items {
                if other.host == vm.host && !self.is_shared(&other).await? {
                    self.power_off(other.name.as_str()).await?;
                }
            }
        }
        Ok(())
    }

    async fn is_shared(&self, vm: &Vm) -> Result<bool> {
        let Some(pool) = self.volume_of(vm).await?.pool else {
            return Ok(false);
        };
        let unsupported = self.api.pool_get(pool).await?.unsupported;
        Ok(!unsupported.contains(&PoolFeature::Shared))
    }

    async fn backups_of(&self, name: &str) -> Result<Vec<VmBackup>> {
        let mut backups = self.api.vm_backup_list().await?.items;
        backups.retain(|it| it.vm_name.as_str() == name && it.phase == VmBackupPhase::Ready);
        Ok(backups)
    }

    /// Starts an operation, and returns its tasks. `effect` is set before the request is sent.
    async fn request(
        &mut self,
        operation: Operation,
        vm: &Vm,
        new: &str,
        effect: &mut Effect,
    ) -> Result<Vec<TaskId>> {
        let (api, name) = (self.api.clone(), vm.name.as_str());
        let content = self.disks[name].clone();
        let other_host = self.hosts[(self.host_of(vm)? + 1 + self.random.below(HOSTS - 1)) % HOSTS];
        let pool = self.pools[self.random.below(self.pools.len())];
        let pool = (pool != "local").then_some(pool);
        let task = match operation {
            Operation::Snapshot => {
                self.points.insert(new.to_owned(), content);
                let request = from_value(json!({"name": new, "quiesce": false}))?;
                api.vm_snapshot_take(name, &request).await?.task
            }
            Operation::Revert | Operation::DeleteSnapshot => {
                let snapshots = api.vm_snapshot_list(name).await?.items;
                let snapshot = self.random.take(snapshots).context("no snapshot")?.name;
                let snapshot = snapshot.as_str();
                self.note(format!("  snapshot {snapshot}"));
                if operation == Operation::Revert {
                    let content = self.points.get(snapshot).context("an unknown snapshot")?;
                    *effect = Effect::Rewind(content.clone());
                    api.vm_snapshot_revert(name, snapshot).await?.task
                } else {
                    api.vm_snapshot_delete(name, snapshot).await?.task
                }
            }
            Operation::Clone => {
                *effect = Effect::Copy(content);
                let pool = pool.filter(|_| self.random.below(2) == 0);
                self.note(format!("  to pool {pool:?}"));
                let request = from_value(json!({"name": new, "pool": pool}))?;
                return Ok(api.vm_clone(name, &request).await?.tasks);
            }
            Operation::Resize => {
                let volume = self.volume_of(vm).await?;
                let request = from_value(json!({"size": volume.size.0 + 1}))?;
                api.volume_update(volume.id, &request).await?.task
            }
            Operation::MoveVolume => {
                // Every second move is a return, so that no pool stays empty.
                let home = (name != "local").then_some(name);
                let pool = match self.is_at_home(vm).await? {
                    true => pool.filter(|_| pool != home),
                    false => home,
                };
                self.note(format!("  to pool {pool:?}"));
                let volume = self.volume_of(vm).await?.id;
                let request = from_value(json!({"pool": pool}))?;
                api.volume_move(volume, &request).await?.task
            }
            Operation::MoveWithSnapshots => {
                let snapshots = api.vm_snapshot_list(name).await?.items;
                ensure!(!snapshots.is_empty(), "no snapshot");
                let volume = self.volume_of(vm).await?;
                let request = from_value(json!({"pool": volume.pool.is_none().then_some("nfs")}))?;
                api.volume_move(volume.id, &request).await?.task
            }
            Operation::Encrypt | Operation::Rekey => {
                let volume = self.volume_of(vm).await?;
                let rekey = operation == Operation::Rekey;
                let encrypted = (!rekey).then_some(!volume.encrypted);
                let request = from_value(json!({
                    "pool": volume.pool, "drop_snapshots": true,
                    "encrypted": encrypted, "rekey": rekey,
                }))?;
                api.volume_move(volume.id, &request).await?.task
            }
            Operation::LiveUpdate => {
                let host = self.host_of(vm)?;
                let api = self.site.api(host)?.with_reply_within(S::PATIENCE);
                api.host_update_activate(vm.host).await?;
                return Ok(Vec::new());
            }
            Operation::Replicate => {
                self.request_point(name).await?;
                return Ok(Vec::new());
            }
            Operation::MoveVm => {
                let request = from_value(json!({"host": other_host}))?;
                let moved = api.vm_move(name, &request).await?;
                return Ok(moved.migration_task.into_iter().collect());
            }
            Operation::Migrate => {
                let request = from_value(json!({"to": other_host}))?;
                api.vm_migrate(name, &request).await?.task
            }
            Operation::Backup => {
                self.points.insert(new.to_owned(), content);
                let request = json!({"vm": name, "target": TARGET, "notes": new, "quiesce": false});
                api.vm_backup_create(&from_value(request)?).await?.task
            }
            Operation::Restore | Operation::InstantRestore | Operation::RestoreInPlace => {
                let backups = self.backups_of(name).await?;
                let backup = self.random.take(backups).context("no backup")?;
                let content = self.points.get(&backup.notes);
                let content = content.context("an unknown backup")?.clone();
                // In an iSCSI pool, the restored disk would get the size of a larger LUN.
                let pool = pool.filter(|pool| *pool != "iscsi");
                let request = if operation == Operation::RestoreInPlace {
                    *effect = Effect::Rewind(content);
                    let local = name == "iscsi";
                    json!({"in_place": true, "delete_replaced": true, "local": local})
                } else {
                    *effect = Effect::Copy(content);
                    let instant = operation == Operation::InstantRestore;
                    json!({"name": new, "pool": pool, "local": pool.is_none(), "instant": instant})
                };
                self.note(format!("  backup {}: {request}", backup.notes));
                let request = from_value(request)?;
                api.vm_backup_restore(backup.id, &request).await?.task
            }
            Operation::LiveUpgrade => {
                api.vm_renew(name).await?;
                return Ok(Vec::new());
            }
            Operation::Maintenance => {
                let vms = api.vm_list().await?.items;
                let runs_here = |it: &Vm| it.host == vm.host && it.phase == VmPhase::Running;
                ensure!(vms.iter().any(runs_here), "nothing to evacuate");
                let on = from_value(json!({"on": true}))?;
                api.host_maintenance_set(vm.host, &on).await?;
                return Ok(Vec::new());
            }
            Operation::Failover => bail!("a failover is not a request"),
        };
        Ok(vec![task])
    }

    /// A task may fail, which is the inner error, but it must end.
    async fn outcome(&self, tasks: &[TaskId]) -> Result<Result<()>> {
        for task in tasks {
            let phase = retry_within("the task has ended", S::PATIENCE, async || {
                let task = self.api.task_get(*task, None).await?;
                ensure!(task.phase != TaskPhase::Running, "{task:?}");
                Ok(task.phase)
            });
            if let TaskPhase::Failed { error } = phase.await? {
                return Ok(Err(anyhow::anyhow!("the task failed: {}", error.message)));
            }
        }
        Ok(Ok(()))
    }

    /// A VM may be unable to leave, which is the inner error, but the evacuation must end.
    async fn evacuation(&self, host: usize) -> Result<Result<()>> {
        let staying = retry_within("the evacuation has ended", S::PATIENCE, async || {
            let host = self.api.host_get(self.hosts[host]).await?;
            let mut vms = host.maintenance.context("not in maintenance")?.staying;
            for vm in &vms {
                let stays = matches!(
                    vm.condition.code,
                    FaultCode::BoundToHost | FaultCode::CouldNotLeave
                );
                ensure!(stays, "`{}` is still there: {:?}", vm.name, vm.condition);
            }
            Ok(vms.pop())
        });
        Ok(match staying.await? {
            Some(vm) => Err(anyhow::anyhow!("`{}` stays: {:?}", vm.name, vm.condition)),
            None => Ok(()),
        })
    }

    /// A VM that the cluster reports as protected must restart elsewhere.
    async fn fail_over(&mut self, vm: &Vm, host: usize) -> Result<()> {
        if vm.unprotected.is_some() || !self.is_shared(vm).await? {
            self.note(format!("  not protected: {:?}", vm.unprotected));
            return Ok(());
        }
        let survivor = self.site.api((host + 1) % HOSTS)?;
        Box::pin(self.site.watch_journal(vm, host)).await?;
        self.site.inject(Fault::PowerCut, host).await?;
        retry_within("the VM runs elsewhere", S::PATIENCE, async || {
            let now = survivor.vm_get(vm.id).await?;
            ensure!(
                now.host != vm.host && now.phase == VmPhase::Running,
                "{now:?}"
            );
            Ok(())
        })
        .await?;
        self.site.repair(Fault::PowerCut, host).await?;
        *self.successes.entry(Operation::Failover).or_default() += 1;
        self.settle().await?;
        self.exercise_all().await
    }
}
