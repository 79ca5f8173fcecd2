//! The progress or preview of a shutdown, and the operations that prevent one.

use api::FaultCode;
use api::ids::HostId;
use api::shutdown::{ClusterShutdown, ShutdownHost, ShutdownPhase, ShutdownVm};
use api::tasks::{Task, TaskKind, TaskPhase};
use api::vms::VmPhase;

use crate::records::{Feature, HostRecord, State};
use crate::rules::vms::failover;
use crate::transitions::tasks::kind_of;

impl State {
    /// The shutdown in progress, or a preview of one.
    pub fn shutdown_view(&self) -> ClusterShutdown {
        let shutdown = self.shutdown.as_ref();
        let is_recorded = |vm| shutdown.is_some_and(|it| it.vms.contains(&vm));
        let affected = self.vms().filter(|vm| vm.is_up() || is_recorded(vm.id));
        let sorted = failover::in_restart_order(self, affected.map(|vm| vm.id).collect());
        let vms = sorted.into_iter().rev().filter_map(|id| self.vm(id));
        let vms = vms.map(|vm| ShutdownVm {
            vm: vm.id,
            name: vm.name.clone(),
            host: vm.host,
            stopped: !vm.is_up(),
        });
        let hosts = self.hosts().map(|host| {
            let release = shutdown.and_then(|it| it.released.get(&host.id));
            ShutdownHost {
                host: host.id,
                name: host.name.clone(),
                reachable: host.is_up(),
                released: release.is_some(),
                warning: release.and_then(|it| it.warning.clone()),
            }
        });
        ClusterShutdown {
            phase: shutdown.map_or(ShutdownPhase::Idle, |it| it.phase),
            since: shutdown.map(|it| it.since),
            request: shutdown.map(|it| it.request),
            vms: vms.collect(),
            hosts: hosts.collect(),
            blockers: shutdown.map_or_else(|| blockers(self), |_| stuck_guests(self)),
        }
    }
}

fn stuck_guests(state: &State) -> Vec<String> {
    let stuck = state.vms().filter_map(|vm| {
        let why = vm
            .condition
            .as_ref()
            .filter(|it| it.code == FaultCode::BlocksShutdown)?;
        Some(format!("VM `{}`: {}", state.qualified_name(vm), why.cause))
    });
    stuck.collect()
}

/// The operations that a shutdown must not interrupt. Those on unreachable hosts
/// are interrupted already, and might never end.
pub(super) fn blockers(state: &State) -> Vec<String> {
    let is_reachable = |host: HostId| state.host(host).is_some_and(HostRecord::is_up);
    let describe = |task: &Task| {
        let host = task.subject.as_ref().and_then(|it| it.host);
        if task.phase != TaskPhase::Running || !host.is_none_or(is_reachable) {
            return None;
        }
        let operation = operation(match state.has(Feature::RecoveryRuns) {
            true => kind_of(task),
            false => task.kind,
        })?;
        Some(match &task.subject {
            Some(subject) => format!("{operation} `{}`", subject.name),
            None => format!("{operation} {}", task.object),
        })
    };
    let resuming = state.vms().filter(|vm| {
        vm.phase == VmPhase::Starting && vm.on_disk.is_some() && is_reachable(vm.host)
    });
    let resuming = resuming.map(|vm| format!("resuming VM `{}`", vm.name));
    state.tasks().filter_map(describe).chain(resuming).collect()
}

/// What a task does to its object, if a shutdown must wait for it.
fn operation(kind: TaskKind) -> Option<&'static str> {
    Some(match kind {
        TaskKind::VmMigrate => "migrating VM",
        TaskKind::VmSuspend => "suspending VM",
        TaskKind::VmSnapshotTake | TaskKind::VmSnapshotRevert | TaskKind::VmSnapshotDelete => {
            "changing the snapshots of VM"
        }
        TaskKind::VolumeCreate => "creating volume",
        TaskKind::VolumeMove => "moving volume",
        TaskKind::TemplateCreate => "creating template",
        TaskKind::BackupCreate => "creating backup",
        TaskKind::BackupRestore => "restoring VM",
        TaskKind::RecoveryRun => "running recovery plan",
        TaskKind::BackupTargetPrune => "pruning backup target",
        TaskKind::PoolCreate => "creating pool",
        TaskKind::PoolDisksChange => "changing the disks of pool",
        TaskKind::PoolRecover => "recovering pool",
        _ => return None,
    })
}
