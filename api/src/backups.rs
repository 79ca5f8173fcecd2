//! VM backups and restores. The backup of the cluster configuration is in [`crate::recovery`].

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::condition::Condition;
use crate::ids::{BackupId, BackupScheduleId, BackupTargetId, TaskId, VmId, VolumeId};
use crate::names::{Name, Ref};
use crate::schema::ToSchema;
use crate::units::{Mib, Millis};
use crate::vms::{DiskBus, Vm, VmUpdate, is_default};

/// Maximum number of backups in a cluster's catalog.
pub const BACKUPS_MAX: usize = 20_000;
/// Maximum length of a backup's notes, in bytes.
pub const BACKUP_NOTES_LEN_MAX: usize = 256;

/// Request to back up a VM, which may be running.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct VmBackupCreate {
    /// The VM.
    pub vm: Ref,
    /// The backup target.
    pub target: Ref,
    /// Read all data, even if the blocks changed since the previous backup are known.
    #[serde(default, skip_serializing_if = "is_default")]
    pub full: bool,
    /// Whether to freeze the guest's file systems if a guest agent is running. Default: true.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub quiesce: Option<bool>,
    /// One line of plain text, at most 256 bytes.
    #[serde(default, skip_serializing_if = "is_default")]
    pub notes: String,
}

/// Request to update a backup's catalog entry. Omitted fields are unchanged.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct VmBackupUpdate {
    /// Whether the backup is protected from deletion and retention.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub protected: Option<bool>,
    /// One line of plain text, at most 256 bytes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub notes: Option<String>,
    /// Expected revision. An update fails with `revision_conflict` if the backup has changed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<u64>,
}

/// Request to restore a backup. Specify either `name` or `in_place`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct VmRestore {
    /// Restore as a new VM with this name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<Name>,
    /// Replace the disks, virtual hardware, UEFI variables and TPM state of the original VM, which
    /// must be stopped. The VM changes only after all data has been restored. Its NICs keep their
    /// present security settings.
    #[serde(default, skip_serializing_if = "is_default")]
    pub in_place: bool,
    /// In place: move the replaced volumes to the trash. By default they are detached and kept.
    #[serde(default, skip_serializing_if = "is_default")]
    pub delete_replaced: bool,
    /// In place: keep the present state as an undo point. Default: true. False requires `destroy`
    /// if the VM has a TPM, and makes `delete_replaced` final for a caller who has that action.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub undo: Option<bool>,
    /// New VM: the host. Default: automatic placement.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host: Option<Ref>,
    /// Pool for the volumes. Default: the pools of the original volumes. A new VM gets local
    /// storage in place of a pool that no longer exists or is not ready.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pool: Option<Ref>,
    /// Restore the volumes to the local storage of the VM's host.
    #[serde(default, skip_serializing_if = "is_default")]
    pub local: bool,
    /// Maps the backup's `networks` to networks of this cluster. Default: the same names. While the
    /// original VM exists, the unmapped NICs of a new VM are disconnected.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub networks: BTreeMap<String, Ref>,
    /// New VM: keep the MAC addresses, SMBIOS UUID, static IP addresses and cloud-init instance ID.
    /// Refused if another VM has any of them. A restore in place always keeps them. The default
    /// for a lost VM whose backup this cluster has made, which also gets its former ID.
    #[serde(default, skip_serializing_if = "is_default")]
    pub keep_identity: bool,
    /// New VM: give it a new identity, even if the original VM is lost or in the trash. The default
    /// while the original exists, and for the backups of other clusters.
    #[serde(default, skip_serializing_if = "is_default")]
    pub copy: bool,
    /// Finish as soon as the VM can start, and copy the disks in the background. Until the copy is
    /// complete, the VM depends on the backup target. Cannot be combined with `delete_replaced`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub instant: bool,
    /// Settings that replace those in the backup, except `name`, `disks` and `revision`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub settings: VmUpdate,
}

/// Request to restore a backup with further mappings.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct VmRestoreMapped {
    /// The restore.
    pub restore: VmRestore,
    /// Maps the backup's `security_groups` to groups of the VM's project. Default: the original
    /// groups, or else those with the same names.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub security_groups: BTreeMap<String, Ref>,
}

impl From<VmRestore> for VmRestoreMapped {
    fn from(restore: VmRestore) -> Self {
        let security_groups = BTreeMap::new();
        Self {
            restore,
            security_groups,
        }
    }
}

/// The result of a restore's dry run.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct VmRestorePreview {
    /// What the restore would omit, detach or put elsewhere, and the security groups that change.
    pub warnings: Vec<String>,
}

/// Request to restore one disk of a backup to a new volume.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct BackupDiskRestore {
    /// Position in the backup's `disks`. Default: 0.
    #[serde(default)]
    pub disk: u32,
    /// Name of the volume. Default: the original's name, followed by `-restored`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<Name>,
    /// Host of the volume. Default: on local storage that of the original, if it still exists.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host: Option<Ref>,
    /// Pool for the volume. Default: that of the original, if it is ready.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pool: Option<Ref>,
    /// Restore the disk to local storage.
    #[serde(default, skip_serializing_if = "is_default")]
    pub local: bool,
}

/// Request to attach one disk of a backup to a VM, read-only. The disk is usable at once, and is
/// copied to a temporary volume in the background. Detaching the disk deletes the volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct BackupDiskAttach {
    /// A VM in the backup's project. Requires `vm_configure` on it. The VM that the backup was made
    /// of must be running, and loses the disk at its next boot.
    pub vm: Ref,
    /// Position in the backup's `disks`. Default: 0.
    #[serde(default)]
    pub disk: u32,
    /// Name of the volume. Default: the original's name, followed by `-backup`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<Name>,
    /// Pool for the volume. Default: that of the VM's first disk.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pool: Option<Ref>,
    /// Put the volume on the local storage of the VM's host.
    #[serde(default, skip_serializing_if = "is_default")]
    pub local: bool,
    /// Disk bus. Default: as for any new disk of the VM.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bus: Option<DiskBus>,
}

/// The result of booting a backup without a network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct BackupBootTest {
    /// Whether the guest agent answered in time.
    pub passed: bool,
    /// When the test ended.
    pub at: Millis,
    /// How long the guest took, or why the test failed.
    pub message: String,
}

/// An accepted restore.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct VmRestoreStarted {
    /// The VM. It gets the restored disks, and can be started, when the task completes.
    pub vm: Vm,
    /// Task that tracks the restore.
    pub task: TaskId,
    /// Parts of the backup's configuration that are not restored.
    pub warnings: Vec<String>,
    /// Cluster revision produced by this request.
    pub revision: u64,
}

/// Lifecycle phase of a backup.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum VmBackupPhase {
    /// Waiting for other backup tasks, or for an operation on the VM.
    Queued,
    /// Data is being copied.
    Running,
    /// The backup can be restored.
    Ready,
    /// The backup was not completed; see `condition`. The entry is removed by the next backup of
    /// the VM to the same target.
    Failed,
    /// The backup or some of its data is missing or corrupt; see `condition`.
    Damaged,
    /// The backup is being deleted.
    Deleting,
}

/// A disk in a backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct VmBackupDisk {
    /// ID of the volume that was backed up.
    pub volume: VolumeId,
    /// Name of that volume.
    pub name: Name,
    /// Size in MiB.
    pub size: Mib,
    /// The pool of that volume. Absent for local storage, and in backups made before version 0.3.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pool: Option<crate::ids::PoolId>,
    /// Whether that volume was encrypted. A restore then encrypts the disk with a new key.
    #[serde(default, skip_serializing_if = "crate::vms::is_default")]
    pub encrypted: bool,
}

/// What a backup read and wrote.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct VmBackupStats {
    /// Whether only changed blocks were read from at least one disk.
    pub incremental: bool,
    /// Bytes read from the disks.
    pub read_bytes: u64,
    /// Bytes added to the target, after deduplication and compression.
    pub stored_bytes: u64,
    /// Duration in milliseconds.
    pub duration_ms: u64,
}

/// A backup of a VM. Every backup is a complete restore point that needs no other backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct VmBackup {
    /// Unique ID.
    pub id: BackupId,
    /// Name, generated from the VM's name and the time in UTC.
    pub name: Name,
    /// Owning project. The nil UUID is the default project.
    #[serde(default)]
    pub project: crate::ids::ProjectId,
    /// ID of the VM, which may no longer exist.
    pub vm: VmId,
    /// Name of the VM at the time of the backup.
    pub vm_name: Name,
    /// The backup target.
    pub target: BackupTargetId,
    /// The schedule that created the backup, and whose retention policy applies to it.
    pub schedule: Option<BackupScheduleId>,
    /// Lifecycle phase.
    pub phase: VmBackupPhase,
    /// Current problem, if any.
    pub condition: Option<Condition>,
    /// The task that is creating, verifying, restoring or deleting the backup.
    pub task: Option<TaskId>,
    /// ID of the restic snapshot, once the backup is complete.
    pub snapshot: Option<String>,
    /// Disks, in guest order. Empty until the backup is complete.
    pub disks: Vec<VmBackupDisk>,
    /// Names of the shared folders that the backup contains.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub folders: Vec<Name>,
    /// Names of the networks of the NICs, in guest order.
    pub networks: Vec<String>,
    /// Names of the security groups of the NICs.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub security_groups: Vec<Name>,
    /// Whether the guest agent froze the file systems.
    pub quiesced: bool,
    /// Whether the guest agent failed to freeze them, so that the backup is only crash-consistent.
    #[serde(default, skip_serializing_if = "is_default")]
    pub freeze_failed: bool,
    /// Statistics. Absent for incomplete and imported backups.
    pub stats: Option<VmBackupStats>,
    /// Time of the last successful verification.
    pub verified_at: Option<Millis>,
    /// Result of the boot test, if the schedule has one and it has ended.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub boot_test: Option<BackupBootTest>,
    /// Whether a boot test is queued or running.
    #[serde(default, skip_serializing_if = "is_default")]
    pub boot_test_pending: bool,
    /// Whether the backup is protected from deletion and retention.
    pub protected: bool,
    /// Whether the last change of `protected` has yet to reach the repository, where other clusters
    /// see it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub protection_pending: bool,
    /// Plain text.
    pub notes: String,
    /// The point in time that the backup holds; until then, the time of the request.
    pub created_at: Millis,
    /// Cluster revision of the last change to this object.
    pub revision: u64,
}
