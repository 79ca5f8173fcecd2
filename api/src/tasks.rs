//! Operations longer than a request.

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::error::ApiError;
use crate::ids::{TaskId, UserId};
use crate::migration::Migration;
use crate::schema::ToSchema;
use crate::units::{Millis, Percent};

/// Operation that a task performs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum TaskKind {
    /// Starting a VM.
    VmStart,
    /// Stopping a VM.
    VmStop,
    /// Killing a VM.
    VmKill,
    /// Rebooting a VM.
    VmReboot,
    /// Writing a VM's state to disk.
    VmSuspend,
    /// Live-migrating a VM.
    VmMigrate,
    /// Removing a VM.
    VmDelete,
    /// Creating a volume.
    VolumeCreate,
    /// Growing a volume.
    VolumeGrow,
    /// Renaming a volume.
    VolumeUpdate,
    /// Moves a volume to another pool.
    VolumeMove,
    /// Removing a volume.
    VolumeDelete,
    /// Creating a network.
    NetworkCreate,
    /// Removing a network.
    NetworkDelete,
    /// Mounting a shared pool on all hosts.
    PoolCreate,
    /// Removing a shared pool.
    PoolDelete,
    /// Adding or removing disks of a replicated pool.
    PoolDisksChange,
    /// Recovering a replicated pool from its disks.
    PoolRecover,
    /// Moving the contents of a pool to another pool.
    PoolEvacuate,
    /// Receiving an image.
    ImageUpload,
    /// Downloading an image from a URL.
    ImagePull,
    /// Removing an image.
    ImageDelete,
    /// Adding a disk to a VM.
    VmDiskAdd,
    /// Detaching a disk from a VM.
    VmDiskRemove,
    /// Adding a NIC to a VM.
    VmNicAdd,
    /// Detaching a NIC from a VM.
    VmNicRemove,
    /// Attaching a PCI passthrough device.
    VmPciAdd,
    /// Detaching a PCI passthrough device.
    VmPciRemove,
    /// Changing the limits of a VM's disk.
    VmDiskUpdate,
    /// Changing the limits of a VM's NIC.
    VmNicUpdate,
    /// Resizing a VM's memory.
    VmMemorySet,
    /// Changing a VM's vCPU count.
    VmVcpusSet,
    /// Applying a desired configuration to a VM.
    VmApply,
    /// Taking a snapshot of a VM.
    VmSnapshotTake,
    /// Reverting a VM to a snapshot.
    VmSnapshotRevert,
    /// Removing a snapshot of a VM.
    VmSnapshotDelete,
    /// Creating a template.
    TemplateCreate,
    /// Backing up a VM.
    BackupCreate,
    /// Restoring a backup. The task's object is the VM.
    BackupRestore,
    /// Verifying a backup.
    BackupVerify,
    /// Deleting backups.
    BackupDelete,
    /// Opening a backup target and importing its backups.
    BackupTargetScan,
    /// Removing unused data from a backup target.
    BackupTargetPrune,
    /// Never sent by a host. The Rust client and `lqx` report a newer host's operations as this.
    Unknown,
    /// Cloning a VM. The task's object is the new VM.
    VmClone,
    /// Deploying one VM from a template.
    VmDeploy,
    /// Importing a VM from an OVA.
    VmImport,
    /// Moving the running VMs off a host in maintenance mode.
    HostEvacuate,
    /// Importing the started VMs of an import plan.
    ImportPlanRun,
    /// Rolling back VMs of an import plan.
    ImportPlanRollback,
    /// Updating the hosts of the cluster.
    ClusterUpdate,
    /// Updating one host during a cluster update.
    HostUpdate,
    /// Verifying the cluster.
    ClusterVerify,
    /// Running a recovery plan: a test, a failover or a failback. The task's object is the plan.
    RecoveryRun,
    /// Purging entries of the trash. The task's object is the first of them.
    TrashEmpty,
}

/// Task status.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum TaskPhase {
    /// In progress.
    Running,
    /// Completed successfully.
    Succeeded,
    /// Failed.
    Failed {
        /// Cause of the failure.
        error: ApiError,
    },
}

/// An asynchronous operation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Task {
    /// Unique ID.
    pub id: TaskId,
    /// Operation.
    pub kind: TaskKind,
    /// ID of the target object.
    pub object: Uuid,
    /// The task that this task is a part of. `filter=parent:ID` lists the children of a task.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub parent: Option<TaskId>,
    /// Project of the object. Absent for the default project and for objects of the cluster.
    #[serde(default, skip_serializing_if = "crate::ids::ProjectId::is_default")]
    pub project: crate::ids::ProjectId,
    /// User who started the task.
    pub by: Option<UserId>,
    /// Name of that user, or of the service that started the task, such as `load balancing`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    /// The target object and its host when the task began. Absent for tasks from before version
    /// 0.3.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub subject: Option<crate::history::HistorySubject>,
    /// Readable name of the operation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub title: Option<String>,
    /// Status.
    pub phase: TaskPhase,
    /// The task has been cancelled, and runs until its current work has ended.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub cancelling: bool,
    /// The caller may ask to cancel the task; it can still be too late. Set only when a single task
    /// is read.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub may_cancel: bool,
    /// Progress in percent.
    pub progress: Percent,
    /// The status of a `vm_migrate` task.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub migration: Option<Migration>,
    /// Start time.
    pub created_at: Millis,
    /// Completion time.
    pub ended_at: Option<Millis>,
    /// Cluster revision of the last change to this object.
    pub revision: u64,
    /// Whether the task failed because it was cancelled.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub cancelled: bool,
    /// Whether the running task waits until a user resumes it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub paused: bool,
    /// What the running task waits for, and since when. Absent while it works.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub waiting: Option<Box<crate::condition::Condition>>,
}
