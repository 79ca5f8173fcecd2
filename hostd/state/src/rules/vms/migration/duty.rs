//! What each host has to do for a migration, read from the state.

use api::ids::{HostId, TaskId, VmId};
use api::images::ImagePhase;

use super::verdict;
use crate::records::vms::migration::ActiveMigration;
use crate::records::{State, VmRecord};

/// A host's part in the migration of a VM.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Duty {
    /// Send the VM. Once it is sent, keep the guest paused for as long as this duty lasts.
    Send(ActiveMigration),
    /// Receive the VM, without running it.
    Receive(ActiveMigration),
    /// Run the VM that was received.
    Run(ActiveMigration),
    /// Remove what the migration with this task left behind.
    CleanUp(TaskId),
}

impl State {
    /// The VMs with a migration in progress or a pending clean-up.
    pub fn migrating_vms(&self) -> impl Iterator<Item = &VmRecord> {
        self.usage.migrating.iter().filter_map(|vm| self.vm(*vm))
    }

    /// What `host` has to do now for the migration of `vm`.
    pub fn migration_duty(&self, vm: VmId, host: HostId) -> Option<Duty> {
        let migrations = &self.vm(vm)?.migrations;
        if let Some(task) = migrations.stale_hosts.get(&host) {
            return Some(Duty::CleanUp(*task));
        }
        let active = migrations.active?;
        match active.switched {
            false if active.from == host => Some(Duty::Send(active)),
            false if active.to == host => Some(Duty::Receive(active)),
            true if active.to == host => Some(Duty::Run(active)),
            _ => None,
        }
    }

    /// Whether the destination has the VM's images, and nothing left of an earlier migration.
    pub fn migration_is_prepared(&self, vm: VmId, to: HostId) -> bool {
        self.vm(vm).is_some_and(|vm| {
            let mut images = verdict::needed_images(self, vm).filter_map(|id| self.image(id));
            !vm.migrations.stale_hosts.contains_key(&to)
                && images.all(|image| image.phase_on(to) == Some(ImagePhase::Ready))
        })
    }

    /// Whether a source may resume the guest that it paused for the migration `task`. A source that
    /// does not know the task, after a daemon restart, waits until no migration is in progress.
    pub fn source_may_resume(&self, vm: VmId, generation: u64, task: Option<TaskId>) -> bool {
        self.vm(vm).is_some_and(|vm| {
            let is_another = |active: ActiveMigration| task.is_some_and(|task| task != active.task);
            vm.is_up() && vm.generation == generation && vm.migrations.active.is_none_or(is_another)
        })
    }

    /// Whether `host` is receiving this generation of a VM, or already owns it.
    pub fn expects_process(&self, host: HostId, vm: VmId, generation: u64) -> bool {
        self.vm(vm).is_some_and(|vm| {
            let incoming = vm.migrations.active.map(|it| (it.to, it.to_generation));
            incoming == Some((host, generation)) || (vm.host, vm.generation) == (host, generation)
        })
    }
}
