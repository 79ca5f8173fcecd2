//! The existing objects that each command acts on.
//!
//! No match here has a wildcard, so a new command does not compile until it is classified. A nested
//! enum is spelled out if it can name a VM or volume.

use api::ids::{TaskId, VmId};
use api::names::Ref;
use uuid::Uuid;

use self::Subject::{Changes, Runs, Scope, Touches, Transfers};
use super::storage::StorageChange;
use crate::apply::Command;
use crate::jobs::backups::BackupChange;
use crate::jobs::imports::ImportChange;
use crate::jobs::schedules::ScheduleChange;
use crate::jobs::sites::SiteChange;
use crate::jobs::trash::TrashChange;
use crate::records::State;
use crate::records::vms::snapshots::SnapshotAct;
use crate::transitions::edits::Edit;
use crate::transitions::encryption::EncryptionChange;
use crate::transitions::projects::ProjectChange;
use crate::transitions::resource_pools::ResourcePoolChange;
use crate::transitions::sdn::SdnChange;
use crate::transitions::templates::TemplateChange;

/// An object, and what a command does with it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Subject {
    /// Runs in this object's project. A command needs this if it resolves references, creates
    /// objects or raises usage without `Meta::project`.
    Scope(Uuid),
    /// Changes or copies the VM's settings or disks, which a standby refuses.
    Changes(VmId),
    /// Moves the VM to another project, which a standby refuses.
    Transfers(VmId),
    /// Needs the VM's guest, which only the site that owns the VM may run.
    Runs(VmId),
    /// Acts on the VM or volume, and needs no check before its dispatch.
    Touches(Uuid),
}

impl Command {
    /// The VMs and volumes that the command names, and the object that selects its project.
    pub fn subjects(&self, state: &State) -> Vec<Subject> {
        match self {
            Self::VmSnapshot { vm, act, .. } if *act == SnapshotAct::Delete => vec![Scope(vm.0)],
            Self::VmUpdate { vm, .. }
            | Self::VmCloudInitSet { vm, .. }
            | Self::VmMediumSet { vm, .. }
            | Self::VmPlug { vm, .. }
            | Self::VmSnapshot { vm, .. }
            | Self::VmAnswerFileDelete { vm }
            | Self::VmClone { of: vm, .. } => vec![Scope(vm.0), Changes(*vm)],
            Self::VmDelete { vm, .. } => vec![Changes(*vm)],
            Self::VmMove { vm, .. } | Self::VmMigrate { vm, .. } => vec![Scope(vm.0)],
            Self::VmReboot { vm, .. } | Self::VmSuspend { vm, .. } => vec![Runs(*vm)],
            Self::VmShutDown { vm, restart, .. } if *restart => vec![Runs(*vm)],
            // `Operation::Boot` guards starts, because most of them have no command.
            Self::VmStart { vm, .. }
            | Self::VmStop { vm, .. }
            | Self::VmShutDown { vm, .. }
            | Self::VmKill { vm, .. }
            | Self::VmMigrateCancel { vm, .. }
            | Self::VmMigrationObserved { vm, .. }
            | Self::VmObserved { vm, .. }
            | Self::VmLetGo { vm, .. }
            | Self::VmRemoved { vm, .. }
            | Self::VmPlugged { vm, .. }
            | Self::VmSnapshotObserved { vm, .. } => vec![Touches(vm.0)],
            Self::VolumeGrow { volume, .. } => {
                let vm = state.sole_user(*volume);
                changes(Some(volume.0), vm.filter(|it| !state.is_trashed(it.0)))
            }
            Self::VolumeMove { volume, .. } | Self::VolumeObserved { volume, .. } => {
                vec![Scope(volume.0)]
            }
            Self::VolumeSeen { volume, .. }
            | Self::VolumeMoveCancel { volume, .. }
            | Self::VolumeMoveObserved { volume, .. }
            | Self::VolumeGrown { volume, .. }
            | Self::VolumeDelete { volume, .. }
            | Self::VolumeRemoved { volume, .. } => vec![Touches(volume.0)],
            Self::ImageObserved { image, .. } | Self::ImageDelete { image, .. } => {
                vec![Scope(image.0)]
            }
            Self::NetworkDelete { network, .. } => vec![Scope(network.0)],
            Self::TaskCancel { task } => of_task(state, *task),
            Self::TaskWaits { .. } | Self::HostImagesHandOver { .. } => Vec::new(),
            Self::Template { template, change } => match change {
                TemplateChange::Create { spec, .. } => {
                    changes(None, spec.vm.as_ref().and_then(|it| find(state, it)))
                }
                TemplateChange::Deploy { .. } => vec![],
                TemplateChange::Progress(_)
                | TemplateChange::Captured { .. }
                | TemplateChange::Failed(_)
                | TemplateChange::Update(_)
                | TemplateChange::Delete => vec![Scope(template.0)],
            },
            Self::Edit { change } => match &**change {
                Edit::SnapshotTake { vm, .. } | Edit::SnapshotRevert { vm, .. } => {
                    vec![Scope(vm.0), Changes(*vm)]
                }
                Edit::VmPending { vm, .. } | Edit::Guestinfo { vm, .. } => {
                    vec![Scope(vm.0), Changes(*vm)]
                }
                Edit::Risks { vm, .. } => vec![Scope(vm.0), Changes(*vm)],
                Edit::VmApply(request) => vec![Scope(request.vm.0), Changes(request.vm)],
                Edit::Network { .. }
                | Edit::Pool { .. }
                | Edit::Image { .. }
                | Edit::Snapshot { .. }
                | Edit::WitnessToken { .. } => vec![Scope(change.subject())],
            },
            Self::Project { change } => match change {
                ProjectChange::Move { objects, .. } => {
                    objects.iter().map(|it| Transfers(VmId(it.id))).collect()
                }
                ProjectChange::Create { .. }
                | ProjectChange::Update { .. }
                | ProjectChange::Delete { .. }
                | ProjectChange::Share { .. } => vec![],
            },
            Self::ResourcePool { change } => match change {
                ResourcePoolChange::Assign { vm, .. } => vec![Touches(vm.0)],
                ResourcePoolChange::Create { .. }
                | ResourcePoolChange::Update { .. }
                | ResourcePoolChange::Delete { .. } => vec![],
            },
            Self::Schedule { change } => match **change {
                ScheduleChange::Take { vm, .. } => vec![Scope(vm.0), Changes(vm)],
                ScheduleChange::Expire { vm, .. } => vec![Scope(vm.0)],
                // A run checks each VM by itself.
                ScheduleChange::Save { .. }
                | ScheduleChange::Delete { .. }
                | ScheduleChange::Run { .. }
                | ScheduleChange::Due { .. }
                | ScheduleChange::Advance => vec![],
            },
            Self::Storage { change } => of_storage(change),
            Self::Trash { change } => of_trash(change),
            Self::Sdn { change } => of_sdn(state, change),
            Self::Backup { change } => of_backup(state, change),
            Self::Site { change } => of_site(change),
            Self::Import { change } => of_import(change),
            Self::Encryption { change } => of_encryption(change),
            Self::AuditNote
            | Self::Verification { .. }
            | Self::HostRegister { .. }
            | Self::HostBooted { .. }
            | Self::HostReachable { .. }
            | Self::HostNuma { .. }
            | Self::HostWeaknesses { .. }
            | Self::HostCpu { .. }
            | Self::HostPci { .. }
            | Self::HostJoin { .. }
            | Self::HostApprove { .. }
            | Self::HostRemove { .. }
            | Self::JoinTokenCreate { .. }
            | Self::JoinTokenRevoke { .. }
            | Self::HostSilent { .. }
            | Self::HostHeard { .. }
            | Self::HostRename { .. }
            | Self::HostMemoryTier { .. }
            | Self::HostZoneSet { .. }
            | Self::HostMaintenance { .. }
            | Self::HostLost { .. }
            | Self::FailoverSuspension { .. }
            | Self::Shutdown { .. }
            | Self::Ups { .. }
            | Self::ClusterUpdate { .. }
            | Self::ReserveSet { .. }
            | Self::PlacementSet { .. }
            | Self::WebSet { .. }
            | Self::AlertsObserved { .. }
            | Self::AlertPolicy { .. }
            | Self::SyslogSet { .. }
            | Self::SyslogAuditSent { .. }
            | Self::BalancingSet { .. }
            | Self::AddressSet { .. }
            | Self::ClusterNameSet { .. }
            | Self::AuthorityRenew { .. }
            | Self::RestoreConfirm
            | Self::LevelRaise { .. }
            | Self::Setup { .. }
            | Self::UserCreate { .. }
            | Self::UserUpdate { .. }
            | Self::UserPasswordSet { .. }
            | Self::UserTotp { .. }
            | Self::IdentityProvider { .. }
            | Self::UserDelete { .. }
            | Self::TokenCreate { .. }
            | Self::Token { .. }
            | Self::TokenRevoke { .. }
            | Self::Access { .. }
            | Self::ImageCreate { .. }
            | Self::ImagePull { .. }
            | Self::ImageDownloaded { .. }
            | Self::ImageUploadInterrupted { .. }
            | Self::ImageCopied { .. }
            | Self::ImageExamined { .. }
            | Self::ImageRemoved { .. }
            | Self::VolumeCreate { .. }
            | Self::ObsoleteRemoved { .. }
            | Self::Replication { .. }
            | Self::PoolCreate { .. }
            | Self::PoolObserved { .. }
            | Self::PoolLost { .. }
            | Self::PoolLostFor { .. }
            | Self::PoolMeasured { .. }
            | Self::VmRegister { .. }
            | Self::PoolLunImport { .. }
            | Self::PoolLimit { .. }
            | Self::PoolDelete { .. }
            | Self::PoolRemoved { .. }
            | Self::NetworkCreate { .. }
            | Self::NetworkObserved { .. }
            | Self::NetworkServiceChange { .. }
            | Self::HostNetworkObserved { .. }
            | Self::NetworkRemoved { .. }
            | Self::VmCreate { .. }
            | Self::VmImport { .. }
            | Self::ImageDetected { .. } => vec![],
        }
    }
}

fn of_storage(change: &StorageChange) -> Vec<Subject> {
    match change {
        StorageChange::DeleteVm { vm, .. } => vec![Scope(vm.0), Changes(*vm)],
        StorageChange::SelectState { vm, .. } => vec![Scope(vm.0)],
        StorageChange::Copy { volume, .. } => vec![Touches(volume.0)],
        StorageChange::Measured { .. }
        | StorageChange::StrayStates { .. }
        | StorageChange::FirmwareKept { .. }
        | StorageChange::Survey(_)
        | StorageChange::Overcommit { .. }
        | StorageChange::Lvm { .. }
        | StorageChange::Datastore { .. }
        | StorageChange::Evacuation { .. }
        | StorageChange::NfsLocks { .. }
        | StorageChange::Paths { .. }
        | StorageChange::FormerId { .. }
        | StorageChange::Refresh(_) => vec![],
    }
}

fn of_trash(change: &TrashChange) -> Vec<Subject> {
    match change {
        TrashChange::Delete { object, .. } => {
            let is_vm = object.kind == api::projects::ObjectKind::Vm;
            changes(Some(object.id), is_vm.then_some(VmId(object.id)))
        }
        TrashChange::Restore { id, .. } => vec![Scope(*id)],
        TrashChange::Merge { vm, .. } => vec![Touches(vm.0)],
        TrashChange::Purge { .. } | TrashChange::Settings(_) => vec![],
    }
}

fn of_sdn(state: &State, change: &SdnChange) -> Vec<Subject> {
    match change {
        SdnChange::NicSecurity { vm, .. } => vec![Scope(vm.0), Changes(*vm)],
        SdnChange::GroupUpdate { id, .. } => vec![Scope(id.0)],
        SdnChange::RouterUpdate { id, .. } => vec![Scope(id.0)],
        SdnChange::FloatingIpAssign { address, .. } => {
            let assigned = state.floating_ips().get(address);
            Vec::from_iter(assigned.map(|it| Scope(it.router.0)))
        }
        SdnChange::GroupCreate { .. }
        | SdnChange::GroupDelete { .. }
        | SdnChange::RouterCreate { .. }
        | SdnChange::RouterDelete { .. }
        | SdnChange::FloatingIpCreate { .. }
        | SdnChange::FloatingIpDelete { .. }
        | SdnChange::ChassisReady { .. }
        | SdnChange::CentralReady { .. } => vec![],
    }
}

fn of_backup(state: &State, change: &BackupChange) -> Vec<Subject> {
    match change {
        BackupChange::Create { spec, .. } => match spec.vm {
            Ref::Id(id) => changes(Some(id), find(state, &spec.vm)),
            Ref::Name(_) => changes(None, find(state, &spec.vm)),
        },
        BackupChange::AttachDisk { backup, spec, .. } => {
            changes(Some(backup.0), find(state, &spec.vm))
        }
        BackupChange::Restore { backup, spec, .. } if spec.in_place => {
            changes(Some(backup.0), state.backup(*backup).map(|it| it.vm))
        }
        BackupChange::Verify { backup, .. }
        | BackupChange::Restore { backup, .. }
        | BackupChange::RestoreDisk { backup, .. }
        | BackupChange::BootTest { backup, .. }
        | BackupChange::Delete { backup, .. } => vec![Scope(backup.0)],
        BackupChange::Cancel { task } | BackupChange::Report { task, .. } => of_task(state, *task),
        BackupChange::TargetCreate { .. }
        | BackupChange::TargetUpdate { .. }
        | BackupChange::TargetPrune { .. }
        | BackupChange::TargetDelete { .. }
        | BackupChange::Update { .. }
        | BackupChange::ScheduleCreate { .. }
        | BackupChange::ScheduleUpdate { .. }
        | BackupChange::ScheduleRun { .. }
        | BackupChange::ScheduleAgeLimit { .. }
        | BackupChange::Expire { .. }
        | BackupChange::ScheduleDelete { .. }
        | BackupChange::ConfigurationRun { .. }
        | BackupChange::ConfigurationDisable
        | BackupChange::EndWait { .. }
        | BackupChange::ReaderOpen { .. }
        | BackupChange::ReadersClose { .. }
        | BackupChange::Seen { .. } => vec![],
    }
}

fn of_site(change: &SiteChange) -> Vec<Subject> {
    match change {
        SiteChange::Accept { vm, .. }
        | SiteChange::Reject { vm, .. }
        | SiteChange::CheckFailed { vm, .. } => vec![Touches(vm.0)],
        SiteChange::Create(_)
        | SiteChange::Pair { .. }
        | SiteChange::Update { .. }
        | SiteChange::Delete { .. }
        | SiteChange::Sync { .. }
        | SiteChange::Reprotect { .. }
        | SiteChange::HandBack { .. }
        | SiteChange::TakeBack { .. }
        | SiteChange::AllowStart { .. }
        | SiteChange::Release { .. }
        | SiteChange::Status { .. }
        | SiteChange::Unreachable { .. }
        | SiteChange::Outgrown { .. }
        | SiteChange::Tick
        | SiteChange::PlanCreate { .. }
        | SiteChange::PlanUpdate { .. }
        | SiteChange::PlanDelete { .. }
        | SiteChange::Run { .. }
        | SiteChange::Cleanup { .. } => vec![],
    }
}

fn of_import(change: &ImportChange) -> Vec<Subject> {
    match change {
        ImportChange::Pass { volume, .. } => vec![Touches(volume.0)],
        ImportChange::SourceCreate { .. }
        | ImportChange::SourceUpdate { .. }
        | ImportChange::SourceDelete { .. }
        | ImportChange::PlanCreate { .. }
        | ImportChange::PlanUpdate { .. }
        | ImportChange::Start { .. }
        | ImportChange::Retry { .. }
        | ImportChange::Rollback { .. }
        | ImportChange::PlanDelete { .. }
        | ImportChange::Report { .. }
        | ImportChange::Cutover { .. }
        | ImportChange::CutoverCancel { .. }
        | ImportChange::Tick
        | ImportChange::ClockJumped
        | ImportChange::SnapshotRemoval { .. }
        | ImportChange::SnapshotAbandon { .. } => vec![],
    }
}

fn of_encryption(change: &EncryptionChange) -> Vec<Subject> {
    match change {
        EncryptionChange::VolumeFound { volume, .. } => vec![Touches(volume.0)],
        EncryptionChange::VmKeyFound { vm, .. } => vec![Touches(vm.0)],
        EncryptionChange::KeyCreated(_)
        | EncryptionChange::KeysImported(_)
        | EncryptionChange::Exported(_)
        | EncryptionChange::ServerSet { .. }
        | EncryptionChange::ServerRemoved
        | EncryptionChange::HostObserved(_)
        | EncryptionChange::Labelled(_)
        | EncryptionChange::RecoveryKeyStored { .. }
        | EncryptionChange::RecoveryKeysRead(_)
        | EncryptionChange::PoolPolicy { .. }
        | EncryptionChange::ProjectPolicy { .. } => vec![],
    }
}

fn of_task(state: &State, task: TaskId) -> Vec<Subject> {
    Vec::from_iter(state.task(task).map(|it| Scope(it.object)))
}

fn changes(scope: Option<Uuid>, vm: Option<VmId>) -> Vec<Subject> {
    Vec::from_iter(scope.map(Scope).into_iter().chain(vm.map(Changes)))
}

fn find(state: &State, vm: &Ref) -> Option<VmId> {
    state.vm_ref(vm).map(|it| it.id)
}
