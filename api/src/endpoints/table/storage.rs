//! Endpoints for images, templates, backups, volumes, exports and pools.

use super::trash::PURGE;
use crate::appliances::{VmImport, VmImportPreview};
use crate::backup_exports::{BackupExport, BackupExportCreate, BackupExportCreated};
use crate::backup_files::BackupFileListing;
use crate::backup_schedules::{
    BackupAgeLimit, BackupSchedule, BackupScheduleRun, BackupScheduleSpec,
};
use crate::backup_targets::{BackupTarget, BackupTargetCreate, BackupTargetUpdate};
use crate::backups::{
    BackupDiskAttach, BackupDiskRestore, VmBackup, VmBackupCreate, VmBackupUpdate, VmRestore,
    VmRestoreMapped, VmRestorePreview, VmRestoreStarted,
};
use crate::configuration_backups::{
    ConfigurationBackup, ConfigurationBackupSet, ConfigurationSource, StoredConfiguration,
};
use crate::endpoints::{Query, Removal, START_AFTER};
use crate::exports::{Export, VolumeExport};
use crate::image_transfers::{ImagePull, UploadStatus};
use crate::images::{Image, ImageCreate, ImageUpdate};
use crate::pools::evacuation::{PoolEvacuate, PoolEvacuationPlan};
use crate::pools::replicated::{
    PoolDisksChange, PoolRecover, ReplicationPlan, ReplicationPlanRequest,
};
use crate::pools::{
    HostDisk, LockRevocation, LockRevocationSet, LunImport, LunScan, LunScanResult, Pool,
    PoolCreate, PoolUpdate,
};
use crate::resource_pools::{ResourcePool, ResourcePoolSpec, VmResourcePoolSet};
use crate::space::OvercommitSet;
use crate::stored_vms::{PoolAttach, StoredVms, VmRegister, VmRegistered};
use crate::survey::{FindingSelect, StorageSurvey, SurveyStart};
use crate::templates::{
    Template, TemplateCreate, TemplateDeploy, TemplateDeployed, TemplateUpdate,
};
use crate::vms::{Vm, VmMade};
use crate::volumes::{Volume, VolumeCreate, VolumeMove, VolumeMovePreview, VolumeUpdate};

const UPLOAD_OFFSET: Query = Query {
    name: "offset",
    doc: "Position in the file at which the body begins, at most `received_bytes`. The body is the rest of the file. Default: 0.",
};

const ABANDON_POOL: Query = Query {
    name: "force",
    doc: "Set to 1 to delete an unavailable replicated pool together with its volumes. Its disks are not erased. For a shared-LUN pool, set to 1 to detach it: the cluster forgets its volumes, which stay on the LUNs.",
};

endpoints! {
    macro storage_endpoint_names;

    /// Lists images.
    image_list(): images Get "/images", [View on Filtered], AnyHost, Run, NoBody => 200 JsonList<Image>;
    /// Returns an image.
    image_get(image): images Get "/images/{image}", [View on Image], AnyHost, Run, NoBody => 200 Json<Image>;
    /// Creates an image record; upload the content with `PUT`. The task completes when the content
    /// is verified. Replaces an unused image of the same name whose upload has failed.
    image_create(): images Post "/images", [ImageManage on Project], AnyHost, Run, Json<ImageCreate> => 201 JsonAccepted<Image>;
    /// Creates an image that its host downloads from a URL. The task completes when the content is
    /// verified.
    image_pull(): images Post "/image-pulls", [ClusterAdmin on Project], AnyHost, Run, Json<ImagePull> => 202 JsonAccepted<Image> [secret];
    /// Uploads an image's content, which must match the declared size and SHA-256.
    image_upload(..): images Put "/images/{image}/content", [ImageManage on Image], ImageHost, Run, Octets => 200 Json<Image>, UPLOAD_OFFSET;
    /// Returns the offset at which an interrupted upload can resume.
    image_upload_get(image): images Get "/images/{image}/upload", [ImageManage on Image], ImageHost, Run, NoBody => 200 Json<UploadStatus>;
    /// Downloads an image's original content.
    image_download(..): images Get "/images/{image}/content", [Export on Image], ImageHost, Run, NoBody => 200 Octets;
    /// Imports an OVA as a stopped VM with new volumes. The VM can be started when the tasks
    /// complete.
    vm_import(image): images Post "/images/{image}/import", [VmCreate on Project from Image], AnyHost, Run, Json<VmImport> => 202 Json<VmMade>;
    /// Returns the VM and the warnings that an import would produce. Changes nothing.
    vm_import_preview(image): images Post "/images/{image}/import/preview", [VmCreate on Project from Image], AnyHost, Run, Json<VmImport> => 200 Json<VmImportPreview>;
    /// Renames an image.
    image_update(image): images Patch "/images/{image}", [ImageManage on Image], AnyHost, Run, Json<ImageUpdate> => 200 Json<Image>;
    /// Moves an image to the trash.
    image_delete(image): images Delete "/images/{image}", [ImageManage on Image], AnyHost, Run, NoBody => 202 Json<Removal>, PURGE;

    /// Lists templates.
    template_list(): templates Get "/templates", [View on Filtered], AnyHost, Run, NoBody => 200 JsonList<Template>;
    /// Returns a template.
    template_get(template): templates Get "/templates/{template}", [View on Template], AnyHost, Run, NoBody => 200 Json<Template>;
    /// Creates a template from a disk image, or from a copy of a VM.
    template_create(): templates Post "/templates", [ImageManage on Project], AnyHost, Run, Json<TemplateCreate> => 202 JsonAccepted<Template>;
    /// Renames a template.
    template_update(template): templates Patch "/templates/{template}", [ImageManage on Template], AnyHost, Run, Json<TemplateUpdate> => 200 Json<Template>;
    /// Creates stopped VMs from a template. Each can be started when its tasks complete.
    template_deploy(template): templates Post "/templates/{template}/deploy", [VmCreate on Project from Template], AnyHost, Run, Json<TemplateDeploy> => 202 Json<TemplateDeployed>;
    /// Moves a template to the trash. Images that were copied from a VM stay until their last linked
    /// clone is gone.
    template_delete(template): templates Delete "/templates/{template}", [ImageManage on Template], AnyHost, Run, NoBody => 204 NoBody, PURGE;

    /// Lists backup targets.
    backup_target_list(): backups Get "/backup-targets", [ClusterView on Cluster], AnyHost, Run, NoBody => 200 JsonList<BackupTarget>;
    /// Returns a backup target.
    backup_target_get(target): backups Get "/backup-targets/{target}", [ClusterView on Cluster], AnyHost, Run, NoBody => 200 Json<BackupTarget>;
    /// Adds a backup target. The task creates a repository in an empty location, or opens an
    /// existing repository and imports its backups.
    backup_target_create(): backups Post "/backup-targets", [ClusterAdmin on Cluster], AnyHost, Run, Json<BackupTargetCreate> => 202 JsonAccepted<BackupTarget> [secret];
    /// Updates a backup target. The task tests the new settings before they take effect.
    backup_target_update(target): backups Patch "/backup-targets/{target}", [ClusterAdmin on Cluster], AnyHost, Run, Json<BackupTargetUpdate> => 202 JsonAccepted<BackupTarget> [secret];
    /// Updates the catalog to match the backups in a target's repository.
    backup_target_rescan(target): backups Post "/backup-targets/{target}/rescan", [ClusterAdmin on Cluster], AnyHost, Run, NoBody => 202 JsonAccepted<BackupTarget>;
    /// Frees the space of deleted backups. The task waits until the target is idle.
    backup_target_prune(target): backups Post "/backup-targets/{target}/prune", [ClusterAdmin on Cluster], AnyHost, Run, NoBody => 202 JsonAccepted<BackupTarget>;
    /// Removes a backup target and its catalog entries. The repository is not changed.
    backup_target_delete(target): backups Delete "/backup-targets/{target}", [ClusterAdmin on Cluster], AnyHost, Run, NoBody => 204 NoBody;
    /// Lists VM backups, newest first.
    vm_backup_list(): backups Get "/backups", [View on Filtered], AnyHost, Run, NoBody => 200 JsonList<VmBackup>;
    /// Returns a VM backup.
    vm_backup_get(backup): backups Get "/backups/{backup}", [View on Backup], AnyHost, Run, NoBody => 200 Json<VmBackup>;
    /// Backs up a VM's disks, configuration, UEFI variables and TPM state.
    vm_backup_create(): backups Post "/backups", [BackupManage on Filtered], AnyHost, Run, Json<VmBackupCreate> => 202 JsonAccepted<VmBackup>;
    /// Changes a backup's notes or protection.
    vm_backup_update(backup): backups Patch "/backups/{backup}", [BackupManage on Backup], AnyHost, Run, Json<VmBackupUpdate> => 200 Json<VmBackup>;
    /// Reads all data of a backup and checks its integrity.
    vm_backup_verify(backup): backups Post "/backups/{backup}/verify", [BackupManage on Backup], AnyHost, Run, NoBody => 202 JsonAccepted<VmBackup>;
    /// Restores a backup in place or as a new VM.
    vm_backup_restore(backup): backups Post "/backups/{backup}/restore", [BackupRestore on Backup], AnyHost, Run, Json<VmRestore> => 202 Json<VmRestoreStarted>;
    /// Restores a backup with other security groups.
    vm_backup_restore_mapped(backup): backups Post "/backups/{backup}/restore/mapped", [BackupRestore on Backup], AnyHost, Run, Json<VmRestoreMapped> => 202 Json<VmRestoreStarted>;
    /// Checks a restore and lists its warnings, without changing anything.
    vm_backup_restore_preview(backup): backups Post "/backups/{backup}/restore/preview", [BackupRestore on Backup], AnyHost, Run, Json<VmRestoreMapped> => 200 Json<VmRestorePreview>;
    /// Restores one disk of a backup to a new volume.
    vm_backup_restore_disk(backup): backups Post "/backups/{backup}/restore-disk", [BackupRestore on Backup], AnyHost, Run, Json<BackupDiskRestore> => 202 JsonAccepted<Volume>;
    /// Attaches one disk of a backup to a VM, read-only. Detaching the disk deletes its volume.
    vm_backup_attach_disk(backup): backups Post "/backups/{backup}/attach-disk", [BackupRestore on Backup], AnyHost, Run, Json<BackupDiskAttach> => 202 JsonAccepted<Volume>;
    /// Describes a path in a backup or recovery point, with up to 1000 of its entries. The path `/`
    /// lists the file systems.
    backup_file_get(..): backups Get "/backups/{backup}/files/{path}", [BackupFiles on Backup], BackupHost, Run, NoBody => 200 Json<BackupFileListing>, START_AFTER;
    /// Downloads a file from a backup. The response is shorter than its `Content-Length` if reading
    /// fails.
    backup_file_download(..): backups Get "/backups/{backup}/files/{path}/content", [BackupFiles on Backup], BackupHost, Run, NoBody => 200 Octets;
    /// Downloads a folder from a backup as a zip archive. The response is aborted if reading fails.
    backup_file_zip(..): backups Get "/backups/{backup}/files/{path}/zip", [BackupFiles on Backup], BackupHost, Run, NoBody => 200 Octets;
    /// Downloads a folder from a backup as a tar archive. The response is aborted if reading fails.
    backup_file_tar(..): backups Get "/backups/{backup}/files/{path}/tar", [BackupFiles on Backup], BackupHost, Run, NoBody => 200 Octets;
    /// Moves a backup to the trash. Other backups are not affected.
    vm_backup_delete(backup): backups Delete "/backups/{backup}", [BackupManage on Backup], AnyHost, Run, NoBody => 202 Json<Removal>, PURGE;
    /// Lists backup schedules.
    backup_schedule_list(): backups Get "/backup-schedules", [ClusterView on Cluster], AnyHost, Run, NoBody => 200 JsonList<BackupSchedule>;
    /// Returns a backup schedule.
    backup_schedule_get(schedule): backups Get "/backup-schedules/{schedule}", [ClusterView on Cluster], AnyHost, Run, NoBody => 200 Json<BackupSchedule>;
    /// Creates a backup schedule.
    backup_schedule_create(): backups Post "/backup-schedules", [ClusterAdmin on Cluster], AnyHost, Run, Json<BackupScheduleSpec> => 201 Json<BackupSchedule>;
    /// Replaces the settings of a backup schedule.
    backup_schedule_update(schedule): backups Put "/backup-schedules/{schedule}", [ClusterAdmin on Cluster], AnyHost, Run, Json<BackupScheduleSpec> => 200 Json<BackupSchedule>;
    /// Sets the age at which a schedule's backups are deleted, including those of deleted VMs.
    backup_schedule_age_limit_set(schedule): backups Put "/backup-schedules/{schedule}/age-limit", [ClusterAdmin on Cluster], AnyHost, Run, Json<BackupAgeLimit> => 200 Json<BackupSchedule>;
    /// Runs a backup schedule now.
    backup_schedule_run(schedule): backups Post "/backup-schedules/{schedule}/run", [ClusterAdmin on Cluster], AnyHost, Run, NoBody => 202 Json<BackupScheduleRun>;
    /// Deletes a backup schedule. Its backups are kept and no longer expire.
    backup_schedule_delete(schedule): backups Delete "/backup-schedules/{schedule}", [ClusterAdmin on Cluster], AnyHost, Run, NoBody => 204 NoBody;
    /// Returns the schedule of configuration backups.
    configuration_backup_get(): backup Get "/configuration-backup", [ClusterView on Cluster], AnyHost, Run, NoBody => 200 Json<ConfigurationBackup>;
    /// Schedules backups of the cluster configuration to a backup target, and starts one.
    configuration_backup_set(): backup Patch "/configuration-backup", [ClusterAdmin on Cluster], AnyHost, Run, Json<ConfigurationBackupSet> => 202 Json<ConfigurationBackup> [secret];
    /// Starts a backup of the cluster configuration to the schedule's target.
    configuration_backup_run(): backup Post "/configuration-backup/run", [ClusterAdmin on Cluster], AnyHost, Run, NoBody => 202 Json<ConfigurationBackup>;
    /// Ends the schedule of configuration backups. Existing backups are kept.
    configuration_backup_disable(): backup Delete "/configuration-backup", [ClusterAdmin on Cluster], AnyHost, Run, NoBody => 204 NoBody;
    /// Lists the configuration backups in a repository, newest first. Requires an administrator,
    /// or the setup token before initial setup.
    system_backup_list(): system Post "/system/backups/list", [Public], AnyHost, Run, Json<ConfigurationSource> => 200 JsonList<StoredConfiguration> [secret];
    /// Downloads a configuration backup from a repository, for `POST /system/restore`. Requires an
    /// administrator, or the setup token before initial setup.
    system_backup_fetch(..): system Post "/system/backups/fetch", [Public], AnyHost, Run, Json<ConfigurationSource> => 200 Octets [secret];

    /// Lists volumes.
    volume_list(): volumes Get "/volumes", [View on Filtered], AnyHost, Run, NoBody => 200 JsonList<Volume>;
    /// Returns a volume.
    volume_get(volume): volumes Get "/volumes/{volume}", [View on Volume], AnyHost, Run, NoBody => 200 Json<Volume>;
    /// Creates a volume, either blank or from an image.
    volume_create(): volumes Post "/volumes", [VolumeManage on Project], AnyHost, Run, Json<VolumeCreate> => 202 JsonAccepted<Volume>;
    /// Renames or grows a volume, which may be in use. If the reply has `resize_needs_restart`, the
    /// guest sees the new size only after its VM restarts.
    volume_update(volume): volumes Patch "/volumes/{volume}", [VolumeManage on Volume], AnyHost, Run, Json<VolumeUpdate> => 202 JsonAccepted<Volume>;
    /// Moves a volume to another pool. The volume's VM may be running.
    volume_move(volume): volumes Post "/volumes/{volume}/move", [VolumeManage on Volume], AnyHost, Run, Json<VolumeMove> => 202 JsonAccepted<Volume>;
    /// Checks a volume move without starting it, and lists the snapshots that it cannot keep. Fails
    /// as the move would for any other obstacle.
    volume_move_preview(volume): volumes Post "/volumes/{volume}/move/preview", [VolumeManage on Volume], AnyHost, Run, Json<VolumeMove> => 200 Json<VolumeMovePreview>;
    /// Cancels a volume move that has not switched to the new pool yet.
    volume_move_cancel(volume): volumes Delete "/volumes/{volume}/move", [VolumeManage on Volume], AnyHost, Run, NoBody => 200 Json<Volume>;
    /// Moves a volume to the trash.
    volume_delete(volume): volumes Delete "/volumes/{volume}", [VolumeManage on Volume], AnyHost, Run, NoBody => 202 Json<Removal>, PURGE;

    /// Starts preparing an OVA of a stopped VM. Starting the VM or changing its disks fails the
    /// export.
    vm_export(vm): exports Post "/vms/{vm}/export", [Export on Vm], VmHost, Run, NoBody => 202 Json<Export>;
    /// Starts preparing a disk image of a volume that no running VM can write to.
    volume_export(volume): exports Post "/volumes/{volume}/export", [Export on Volume], VolumeHost, Run, Json<VolumeExport> => 202 Json<Export>;
    /// Lists a host's exports that the caller could download.
    export_list(host): exports Get "/hosts/{host}/exports", [Export on Filtered], NamedHost, Run, NoBody => 200 JsonList<Export>;
    /// Returns an export. An export that is not polled or downloaded for five minutes expires.
    export_get(host, export): exports Get "/hosts/{host}/exports/{export}", [Export on Filtered], NamedHost, Run, NoBody => 200 Json<Export>;
    /// Downloads a ready export, once. The response is shorter than its `Content-Length` if the
    /// export fails.
    export_download(..): exports Get "/hosts/{host}/exports/{export}/content", [Export on Filtered], NamedHost, Run, NoBody => 200 Octets;
    /// Cancels an export.
    export_delete(host, export): exports Delete "/hosts/{host}/exports/{export}", [Export on Filtered], NamedHost, Run, NoBody => 204 NoBody;

    /// Lists a VM's backup exports, without their secret URIs.
    backup_export_list(vm): exports Get "/vms/{vm}/backup-exports", [Export on Vm], VmHost, Run, NoBody => 200 JsonList<BackupExport>;
    /// Takes a point in time of a VM and serves its disks and changed blocks over NBD with TLS.
    backup_export_create(vm): exports Post "/vms/{vm}/backup-exports", [Export on Vm], VmHost, Run, Json<BackupExportCreate> => 201 Json<BackupExportCreated> [secret];
    /// Returns a backup export, without its secret URIs.
    backup_export_get(vm, export): exports Get "/vms/{vm}/backup-exports/{export}", [Export on Vm], VmHost, Run, NoBody => 200 Json<BackupExport>;
    /// Closes a backup export. Its checkpoint remains.
    backup_export_delete(vm, export): exports Delete "/vms/{vm}/backup-exports/{export}", [Export on Vm], VmHost, Run, NoBody => 204 NoBody;

    /// Lists storage pools.
    pool_list(): pools Get "/pools", [ClusterView on Cluster], AnyHost, Run, NoBody => 200 JsonList<Pool>;
    /// Returns a storage pool.
    pool_get(pool): pools Get "/pools/{pool}", [ClusterView on Cluster], AnyHost, Run, NoBody => 200 Json<Pool>;
    /// Creates a storage pool. The task completes when all hosts have mounted it.
    pool_create(): pools Post "/pools", [ClusterAdmin on Cluster], AnyHost, Run, Json<PoolCreate> => 202 JsonAccepted<Pool>;
    /// Adds the NFS or Ceph pool of a former cluster, whose hosts must be powered off.
    pool_attach(): pools Post "/pool-attachments", [ClusterAdmin on Cluster], AnyHost, Run, Json<PoolAttach> => 202 JsonAccepted<Pool>;
    /// Reads the definitions in a shared pool, and returns the VMs that can be registered.
    pool_vm_list(pool): pools Get "/pools/{pool}/stored-vms", [ClusterAdmin on Cluster], AnyHost, Run, NoBody => 200 Json<StoredVms>;
    /// Registers such a VM, stopped, with its disks, snapshots, UEFI variables and TPM state.
    pool_vm_register(pool, id): pools Post "/pools/{pool}/stored-vms/{id}/register", [ClusterAdmin on Cluster], AnyHost, Run, Json<VmRegister> => 200 Json<VmRegistered>;
    /// Previews a replicated pool, or additional disks for it, and refuses what creating or
    /// changing the pool would refuse. Changes nothing.
    pool_plan(): pools Post "/pool-plans", [ClusterAdmin on Cluster], AnyHost, Run, Json<ReplicationPlanRequest> => 200 Json<ReplicationPlan>;
    /// Adds, removes or replaces disks of a replicated pool, adds disks to an LVM pool, or replaces
    /// a disk of an LVM mirror. The task completes when the new disks are online and the removed
    /// disks are erased.
    pool_disks_change(pool): pools Post "/pools/{pool}/disks", [ClusterAdmin on Cluster], AnyHost, Run, Json<PoolDisksChange> => 202 JsonAccepted<Pool>;
    /// Finds the disks of a replicated pool on all hosts and returns the pool and its volumes to
    /// service, after hosts were reinstalled or disks were moved.
    pool_recover(): pools Post "/pool-recoveries", [ClusterAdmin on Cluster], AnyHost, Run, Json<PoolRecover> => 202 JsonAccepted<Pool>;
    /// Creates a volume from an existing LUN of an iSCSI pool, keeping its data.
    pool_lun_import(pool): pools Post "/pools/{pool}/luns", [ClusterAdmin on Project], AnyHost, Run, Json<LunImport> => 202 JsonAccepted<Volume>;
    /// Lists a host's disks with their stable IDs and current contents.
    host_disk_list(host): pools Get "/hosts/{host}/disks", [ClusterView on Cluster], NamedHost, Run, NoBody => 200 JsonList<HostDisk>;
    /// Lists the LUNs that a host sees through an iSCSI target, an NVMe/TCP subsystem or its own
    /// adapters, with their current contents. Writes nothing to them.
    host_lun_scan(host): pools Post "/hosts/{host}/lun-scans", [ClusterAdmin on Cluster], NamedHost, Run, Json<LunScan> => 200 Json<LunScanResult> [secret];
    /// Moves all volumes and VM state of a pool to another pool. The task succeeds when the pool can
    /// be deleted. Repeating the request during the evacuation returns the same task.
    pool_evacuate(pool): pools Post "/pools/{pool}/evacuation", [ClusterAdmin on Cluster], AnyHost, Run, Json<PoolEvacuate> => 202 JsonAccepted<Pool>;
    /// Cancels the evacuation of a pool. Volumes that have moved stay in the destination.
    pool_evacuate_cancel(pool): pools Delete "/pools/{pool}/evacuation", [ClusterAdmin on Cluster], AnyHost, Run, NoBody => 200 Json<Pool>;
    /// Returns what the evacuation of a pool would move, delete and leave behind. Changes nothing.
    pool_evacuation_plan(pool): pools Post "/pools/{pool}/evacuation-plan", [ClusterAdmin on Cluster], AnyHost, Run, Json<PoolEvacuate> => 200 Json<PoolEvacuationPlan>;
    /// Removes a pool that has no volumes. Data on a storage server is kept; the hosts' own disks
    /// are released.
    pool_delete(pool): pools Delete "/pools/{pool}", [ClusterAdmin on Cluster], AnyHost, Run, NoBody => 202 Json<Removal>, ABANDON_POOL;
    /// Changes a pool's name, connection settings or aggregate I/O limits. The limits also apply to
    /// running VMs.
    pool_update(pool): pools Patch "/pools/{pool}", [ClusterAdmin on Cluster], AnyHost, Run, Json<PoolUpdate> => 200 Json<Pool>;
    /// Sets whether hosts revoke a failed host's locks in an NFS pool. Requires a passed check.
    pool_lock_revocation_set(pool): pools Put "/pools/{pool}/lock-revocation", [ClusterAdmin on Cluster], AnyHost, Run, Json<LockRevocationSet> => 200 Json<Pool>;
    /// Revokes a scratch client's lock on an NFS pool's server, and stores the result in the pool.
    /// A cluster verification includes this check.
    host_lock_revocation_check(host, pool): pools Post "/hosts/{host}/pools/{pool}/lock-revocation-checks", [ClusterOperate on Cluster], NamedHost, Run, NoBody => 200 Json<LockRevocation>;
    /// Sets how much may be provisioned in a pool. `GET /capacity` returns the limit.
    pool_overcommit_set(pool): pools Put "/pools/{pool}/overcommit", [ClusterAdmin on Cluster], AnyHost, Run, Json<OvercommitSet> => 204 NoBody;
    /// Sets how much may be provisioned on a host's local storage. `GET /capacity` returns the limit.
    host_overcommit_set(host): pools Put "/hosts/{host}/overcommit", [ClusterAdmin on Cluster], AnyHost, Run, Json<OvercommitSet> => 204 NoBody;

    /// Returns the progress and the findings of the storage survey.
    survey_get(): pools Get "/storage-survey", [ClusterAdmin on Cluster], AnyHost, Run, NoBody => 200 Json<StorageSurvey>;
    /// Surveys all storage again. A restored pool is refused while one of its VMs is running or suspended.
    survey_start(): pools Post "/storage-survey", [ClusterAdmin on Cluster], AnyHost, Run, Json<SurveyStart> => 200 Json<StorageSurvey>;
    /// Uses the data of a finding as a new volume, or in place of what its volume or VM uses now.
    survey_adopt(): pools Post "/storage-survey/adopt", [ClusterAdmin on Cluster], AnyHost, Run, Json<FindingSelect> => 200 Json<StorageSurvey>;
    /// Permanently deletes the data of a finding. The finding stays until a host has done so.
    survey_delete(): pools Post "/storage-survey/delete", [ClusterAdmin on Cluster], AnyHost, Run, Json<FindingSelect> => 200 Json<StorageSurvey>;

    /// Lists resource pools.
    resource_pool_list(): resource_pools Get "/resource-pools", [ClusterView on Cluster], AnyHost, Run, NoBody => 200 JsonList<ResourcePool>;
    /// Returns a resource pool.
    resource_pool_get(resource_pool): resource_pools Get "/resource-pools/{resource_pool}", [ClusterView on Cluster], AnyHost, Run, NoBody => 200 Json<ResourcePool>;
    /// Creates a resource pool. Its reservations must fit its parent's, or the cluster's capacity.
    resource_pool_create(): resource_pools Post "/resource-pools", [ClusterAdmin on Cluster], AnyHost, Run, Json<ResourcePoolSpec> => 201 Json<ResourcePool>;
    /// Replaces a resource pool's name, parent and settings, which also apply to running VMs.
    resource_pool_update(resource_pool): resource_pools Put "/resource-pools/{resource_pool}", [ClusterAdmin on Cluster], AnyHost, Run, Json<ResourcePoolSpec> => 200 Json<ResourcePool>;
    /// Deletes a resource pool that contains no VMs or pools.
    resource_pool_delete(resource_pool): resource_pools Delete "/resource-pools/{resource_pool}", [ClusterAdmin on Cluster], AnyHost, Run, NoBody => 204 NoBody;
    /// Moves a VM into or out of a resource pool. The VM may be running.
    vm_resource_pool_set(vm): vms Put "/vms/{vm}/resource-pool", [ClusterOperate on Vm], AnyHost, Run, Json<VmResourcePoolSet> => 200 Json<Vm>;
}
