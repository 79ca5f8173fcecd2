//! Endpoints for VMs, and the operations that are available on each object.

use super::trash::PURGE;
use crate::cloud_init::CloudInit;
use crate::endpoints::{Query, Removal};
use crate::guestinfo::GuestinfoUpdate;
use crate::guests::{
    GuestAgent, GuestExec, GuestExecStatus, GuestFileWritten, GuestFreeze, GuestFreezeCount,
    GuestPasswordSet, GuestProcess, GuestSshKeys, GuestSshKeysUpdate,
};
use crate::images::{Image, TestGuest};
use crate::migration::{MigrationPlan, VmMigrate};
use crate::pci::PciSpec;
use crate::schedules::{Schedule, ScheduleSpec};
use crate::snapshots::{
    Snapshot, SnapshotCreate, SnapshotExpiry, SnapshotRevert, SnapshotRevertPreview, SnapshotUpdate,
};
use crate::space::FirmwareStateSelect;
use crate::verification::{Verification, VerificationRequest, VerificationStatus};
use crate::vms::{
    Can, CdromSpec, DiskBusSet, DiskSpec, DiskUpdate, MemorySet, MemoryTarget, NicModelSet,
    NicSpec, NicUpdate, SettingDescription, VcpusSet, Vm, VmApplied, VmApply, VmClone, VmCreate,
    VmMade, VmMove, VmRenewed, VmUpdate,
};

const BRIEF: Query = Query {
    name: "brief",
    doc: "Set to 1 to leave `can` and `pci_devices` empty, which makes a long list much faster.",
};
const FORCE: Query = Query {
    name: "force",
    doc: "Set to 1 to detach the device without the guest's cooperation. Unwritten data is lost.",
};
const TIMEOUT: Query = Query {
    name: "timeout",
    doc: "Seconds after which a guest that has not shut down is powered off. With 0, it is never powered off, and the VM is `stopping` until it shuts down or is killed. If omitted, the task fails after 240 seconds and the guest keeps running.",
};
const VOLUMES: Query = Query {
    name: "volumes",
    doc: "Set to 1 to also delete the VM's writable volumes, which requires `volume_manage`. They disappear shortly after the task completes.",
};
const FROM_RESERVE: Query = Query {
    name: "from_reserve",
    doc: "Set to 1 to allow the VM to use the failover reserve.",
};

endpoints! {
    macro vms_endpoint_names;

    /// Lists VMs.
    vm_list(): vms Get "/vms", [View on Filtered], AnyHost, Run, NoBody => 200 JsonList<Vm>, BRIEF;
    /// Returns a VM.
    vm_get(vm): vms Get "/vms/{vm}", [View on Vm], AnyHost, Run, NoBody => 200 Json<Vm>;
    /// Describes each setting of a VM, a disk and a NIC: its label, its bounds, and when it can change.
    vm_setting_list(): vms Get "/vm-settings", [Authenticated], AnyHost, Run, NoBody => 200 JsonList<SettingDescription>;
    /// Creates a stopped VM.
    vm_create(): vms Post "/vms", [VmCreate on Project], AnyHost, Run, Json<VmCreate> => 201 Json<Vm>;
    /// Updates or renames a VM. Hardware changes require the VM to be stopped.
    vm_update(vm): vms Patch "/vms/{vm}", [VmConfigure on Vm], AnyHost, Run, Json<VmUpdate> => 200 Json<Vm>;
    /// Updates a VM, and stores the settings that cannot change now for its next start. Sending a
    /// setting's present value discards its pending change. Does not accept `disks` or `nics`.
    vm_pending_update(vm): vms Patch "/vms/{vm}/pending", [VmConfigure on Vm], AnyHost, Run, Json<VmUpdate> => 200 Json<Vm>;
    /// Stores a disk's bus for the VM's next start.
    vm_pending_disk_set(vm, volume): vms Put "/vms/{vm}/pending/disks/{volume}", [VmConfigure on Vm], AnyHost, Run, Json<DiskBusSet> => 200 Json<Vm>;
    /// Stores a NIC's model for the VM's next start.
    vm_pending_nic_set(vm, mac): vms Put "/vms/{vm}/pending/nics/{mac}", [VmConfigure on Vm], AnyHost, Run, Json<NicModelSet> => 200 Json<Vm>;
    /// Discards all changes that are stored for a VM's next start.
    vm_pending_discard(vm): vms Delete "/vms/{vm}/pending", [VmConfigure on Vm], AnyHost, Run, NoBody => 200 Json<Vm>;
    /// Brings a VM to a desired configuration, with all changes or none, and reports the changes.
    /// The VM may be running. Supports a dry run.
    vm_apply(vm): vms Post "/vms/{vm}/apply", [VmConfigure on Vm], AnyHost, Run, Json<VmApply> => 200 Json<VmApplied>;
    /// Inserts or ejects a CD-ROM image. The VM may be running.
    vm_medium_set(vm, drive): vms Put "/vms/{vm}/cdroms/{drive}", [VmConfigure on Vm], AnyHost, Run, Json<CdromSpec> => 200 Json<Vm>;
    /// Replaces a VM's cloud-init settings, which the guest applies at its next start. The VM must be
    /// stopped if it has no settings yet.
    vm_cloud_init_set(vm): vms Put "/vms/{vm}/cloud-init", [VmConfigure on Vm], AnyHost, Run, Json<CloudInit> => 200 Json<Vm>;
    /// Removes the cloud-init settings and the seed of a stopped VM.
    vm_cloud_init_delete(vm): vms Delete "/vms/{vm}/cloud-init", [VmConfigure on Vm], AnyHost, Run, NoBody => 200 Json<Vm>;
    /// Sets or removes guestinfo, which every process in the guest can read. The VM may be running.
    vm_guestinfo_update(vm): vms Patch "/vms/{vm}/guestinfo", [VmConfigure on Vm], AnyHost, Run, Json<GuestinfoUpdate> => 200 Json<Vm>;
    /// Deletes a VM's Windows answer file and its passwords, and empties its CD.
    vm_answer_file_delete(vm): vms Delete "/vms/{vm}/answer-file", [VmConfigure on Vm], AnyHost, Run, NoBody => 200 Json<Vm>;
    /// Creates a full clone of a VM, which may be running, or of a snapshot. The clone can be
    /// started when the tasks complete.
    vm_clone(vm): vms Post "/vms/{vm}/clone", [VmCreate on Vm], AnyHost, Run, Json<VmClone> => 202 Json<VmMade>;
    /// Moves a VM that is not running to another host (cold migration). If local disks have to be
    /// copied, the returned VM has a `migration_task`, and changes hosts when that task completes.
    vm_move(vm): vms Post "/vms/{vm}/move", [VmMigrate on Vm], AnyHost, Run, Json<VmMove> => 200 Json<Vm>;
    /// Resolves the alert `vm_firmware_state_conflict`. A change of location requires a stopped VM without snapshots.
    vm_firmware_state_set(vm): vms Put "/vms/{vm}/firmware-state", [ClusterOperate on Vm], AnyHost, Run, Json<FirmwareStateSelect> => 204 NoBody;
    /// Live-migrates a running VM, including its local disks. The task shows the progress and records the downtime.
    vm_migrate(vm): vms Post "/vms/{vm}/migrate", [VmMigrate on Vm], AnyHost, Run, Json<VmMigrate> => 202 JsonAccepted<Vm>;
    /// Cancels a VM's live migration, which is possible until the switch-over. Returns the migration's task.
    vm_migrate_cancel(vm): vms Post "/vms/{vm}/migrate/cancel", [VmMigrate on Vm], AnyHost, Run, NoBody => 202 JsonAccepted<Vm>;
    /// Checks which hosts a VM could be live-migrated to, without changing anything.
    vm_migration_plan(vm): vms Get "/vms/{vm}/migration-plan", [ClusterView on Vm], AnyHost, Run, NoBody => 200 Json<MigrationPlan>;
    /// Moves a stopped VM to the trash. Its volumes are kept with their current data.
    vm_delete(vm): vms Delete "/vms/{vm}", [VmDelete on Vm], AnyHost, Run, NoBody => 202 Json<Removal>, VOLUMES, PURGE;
    /// Starts or resumes a VM. The task shows the progress of copying images to the VM's host, and
    /// completes when the vCPUs are running.
    vm_start(vm): vms Post "/vms/{vm}/start", [VmPower on Vm], AnyHost, Run, NoBody => 202 JsonAccepted<Vm>, FROM_RESERVE;
    /// Shuts down a VM with the ACPI power button. Powers it off only if `timeout` is given.
    vm_stop(vm): vms Post "/vms/{vm}/stop", [VmPower on Vm], AnyHost, Run, NoBody => 202 JsonAccepted<Vm>, TIMEOUT;
    /// Suspends a running VM to disk and frees its memory. `start` resumes the VM; `kill` discards
    /// the saved state.
    vm_suspend(vm): vms Post "/vms/{vm}/suspend", [VmPower on Vm], AnyHost, Run, NoBody => 202 JsonAccepted<Vm>;
    /// Powers off a VM immediately, or discards the saved state of a suspended VM.
    vm_kill(vm): vms Post "/vms/{vm}/kill", [VmPower on Vm], AnyHost, Run, NoBody => 202 JsonAccepted<Vm>;
    /// Shuts down and restarts a VM.
    vm_reboot(vm): vms Post "/vms/{vm}/reboot", [VmPower on Vm], AnyHost, Run, NoBody => 202 JsonAccepted<Vm>, TIMEOUT;
    /// Attaches a disk. For a running VM, the task completes when the disk is hot-added.
    vm_disk_add(vm): vms Post "/vms/{vm}/disks", [VmConfigure on Vm], AnyHost, Run, Json<DiskSpec> => 202 JsonAccepted<Vm>;
    /// Sets a disk's I/O limits. The VM may be running; the task completes when the limits apply.
    vm_disk_update(vm, volume): vms Patch "/vms/{vm}/disks/{volume}", [VmConfigure on Vm], AnyHost, Run, Json<DiskUpdate> => 202 JsonAccepted<Vm>;
    /// Moves a disk of a stopped VM to another bus. The volume, the PCI slot and the boot order stay,
    /// and changing back restores the disk's SCSI address.
    vm_disk_bus_set(vm, volume): vms Put "/vms/{vm}/disks/{volume}/bus", [VmConfigure on Vm], AnyHost, Run, Json<DiskBusSet> => 202 JsonAccepted<Vm>;
    /// Detaches a disk. For a running VM, the task fails if the guest does not release the disk.
    vm_disk_remove(..): vms Delete "/vms/{vm}/disks/{volume}", [VmConfigure on Vm], AnyHost, Run, NoBody => 202 JsonAccepted<Vm>, FORCE;
    /// Attaches a NIC. For a running VM, the task completes when the NIC is hot-added.
    vm_nic_add(vm): vms Post "/vms/{vm}/nics", [VmConfigure on Vm], AnyHost, Run, Json<NicSpec> => 202 JsonAccepted<Vm>;
    /// Sets a NIC's rate limits, or connects or disconnects it. The VM may be running; the task
    /// completes when the change is in effect.
    vm_nic_update(vm, mac): vms Patch "/vms/{vm}/nics/{mac}", [VmConfigure on Vm], AnyHost, Run, Json<NicUpdate> => 202 JsonAccepted<Vm>;
    /// Changes the model of a stopped VM's NIC. The MAC address, the PCI slot, the slot number and
    /// the boot order stay.
    vm_nic_model_set(vm, mac): vms Put "/vms/{vm}/nics/{mac}/model", [VmConfigure on Vm], AnyHost, Run, Json<NicModelSet> => 202 JsonAccepted<Vm>;
    /// Detaches a NIC. A running guest is asked to release the NIC first.
    vm_nic_remove(..): vms Delete "/vms/{vm}/nics/{mac}", [VmConfigure on Vm], AnyHost, Run, NoBody => 202 JsonAccepted<Vm>, FORCE;
    /// Attaches a PCI passthrough device. For a running VM, the task completes when the device is
    /// hot-added.
    vm_pci_add(vm): vms Post "/vms/{vm}/pci", [ClusterOperate on Vm], AnyHost, Run, Json<PciSpec> => 202 JsonAccepted<Vm>;
    /// Detaches a PCI passthrough device. A running guest is asked to release the device first.
    /// Devices present at VM start cannot be hot-removed.
    vm_pci_remove(..): vms Delete "/vms/{vm}/pci/{address}", [ClusterOperate on Vm], AnyHost, Run, NoBody => 202 JsonAccepted<Vm>, FORCE;
    /// Lists a VM's snapshots, oldest first.
    vm_snapshot_list(vm): vms Get "/vms/{vm}/snapshots", [View on Vm], AnyHost, Run, NoBody => 200 JsonList<Snapshot>;
    /// Returns a snapshot.
    vm_snapshot_get(vm, snapshot): vms Get "/vms/{vm}/snapshots/{snapshot}", [View on Vm], AnyHost, Run, NoBody => 200 Json<Snapshot>;
    /// Renames or describes a snapshot.
    vm_snapshot_update(vm, snapshot): vms Patch "/vms/{vm}/snapshots/{snapshot}", [VmSnapshot on Vm], AnyHost, Run, Json<SnapshotUpdate> => 200 Json<Snapshot>;
    /// Creates a snapshot of a VM's disks, UEFI variables and, optionally, memory. The VM may be
    /// running. The snapshot exists when the task completes.
    vm_snapshot_take(vm): vms Post "/vms/{vm}/snapshots", [VmSnapshot on Vm], AnyHost, Run, Json<SnapshotCreate> => 202 JsonAccepted<Vm>;
    /// Sets or removes a snapshot's expiry, and exempts the snapshot from its schedule's retention.
    vm_snapshot_expiry_set(vm, snapshot): vms Put "/vms/{vm}/snapshots/{snapshot}/expiry", [VmSnapshot on Vm], AnyHost, Run, Json<SnapshotExpiry> => 200 Json<Snapshot>;
    /// Reverts a VM to a snapshot. Its memory, and disk changes not captured in a snapshot, are
    /// lost. A running VM is powered off first and started again afterwards.
    vm_snapshot_revert(vm, snapshot): vms Post "/vms/{vm}/snapshots/{snapshot}/revert", [VmSnapshot on Vm], AnyHost, Run, NoBody => 202 JsonAccepted<Vm>;
    /// Reverts a VM to a snapshot, with options. Disks that were added later are detached and kept.
    vm_snapshot_restore(vm, snapshot): vms Post "/vms/{vm}/snapshots/{snapshot}/restore", [VmSnapshot on Vm], AnyHost, Run, Json<SnapshotRevert> => 202 JsonAccepted<Vm>;
    /// Lists what a revert would change in a VM's configuration, and what it would not restore.
    vm_snapshot_restore_preview(vm, snapshot): vms Post "/vms/{vm}/snapshots/{snapshot}/restore/preview", [VmSnapshot on Vm], AnyHost, Run, Json<SnapshotRevert> => 200 Json<SnapshotRevertPreview>;
    /// Deletes a snapshot of a running or stopped VM without changing the VM's current state.
    vm_snapshot_delete(vm, snapshot): vms Delete "/vms/{vm}/snapshots/{snapshot}", [VmSnapshot on Vm], AnyHost, Run, NoBody => 202 JsonAccepted<Vm>;
    /// Lists the caller's snapshot and power schedules, or all of them with `cluster_view`.
    schedule_list(): schedules Get "/schedules", [View on Filtered], AnyHost, Run, NoBody => 200 JsonList<Schedule>;
    /// Returns a snapshot or power schedule.
    schedule_get(schedule): schedules Get "/schedules/{schedule}", [View on Filtered], AnyHost, Run, NoBody => 200 Json<Schedule>;
    /// Creates a schedule that acts with the caller's rights. Requires `vm_snapshot` or `vm_power`.
    schedule_create(): schedules Post "/schedules", [View on Filtered], AnyHost, Run, Json<ScheduleSpec> => 201 Json<Schedule>;
    /// Replaces the settings of a schedule. Requires its owner or `cluster_admin`.
    schedule_update(schedule): schedules Put "/schedules/{schedule}", [View on Filtered], AnyHost, Run, Json<ScheduleSpec> => 200 Json<Schedule>;
    /// Runs a schedule now. Requires its owner or `cluster_admin`.
    schedule_run(schedule): schedules Post "/schedules/{schedule}/run", [View on Filtered], AnyHost, Run, NoBody => 202 Json<Schedule>;
    /// Deletes a schedule. Its snapshots stay until they expire. Requires its owner or
    /// `cluster_admin`.
    schedule_delete(schedule): schedules Delete "/schedules/{schedule}", [View on Filtered], AnyHost, Run, NoBody => 204 NoBody;
    /// Opens the serial console: output since power-on, then live output. Uses binary messages in
    /// both directions.
    vm_serial(..): vms Get "/vms/{vm}/serial", [VmConsole on Vm], VmHost, Run, NoBody => 101 WebSocket;
    /// Opens the graphical console: RFB 3.8 without VNC authentication, in binary messages with the
    /// noVNC subprotocol `binary`.
    vm_display(..): vms Get "/vms/{vm}/display", [VmConsole on Vm], VmHost, Run, NoBody => 101 WebSocket;
    /// Connects to a virtio-vsock port in the guest, using binary messages. An empty message closes
    /// the client's sending side.
    vm_port(..): vms Get "/vms/{vm}/ports/{port}", [VmConsole on Vm], VmHost, Run, NoBody => 101 WebSocket;
    /// Returns a screenshot of the VM's display.
    vm_screenshot(vm): vms Get "/vms/{vm}/screenshot", [VmConsole on Vm], VmHost, Run, NoBody => 200 Png;
    /// Sets the balloon target of a running VM. The target applies until the VM stops.
    vm_memory_target_set(vm): vms Put "/vms/{vm}/memory-target", [VmConfigure on Vm], VmHost, Run, Json<MemoryTarget> => 204 NoBody;
    /// Resizes a VM's memory. For a running VM, the task completes when the exact size is reached;
    /// on failure the size is unchanged.
    vm_memory_set(vm): vms Put "/vms/{vm}/memory", [VmConfigure on Vm], AnyHost, Run, Json<MemorySet> => 202 JsonAccepted<Vm>;
    /// Changes a VM's vCPU count. For a running VM, the task completes when the guest has been
    /// notified of added vCPUs or has released removed ones.
    vm_vcpus_set(vm): vms Put "/vms/{vm}/vcpus", [VmConfigure on Vm], AnyHost, Run, Json<VcpusSet> => 202 JsonAccepted<Vm>;
    /// Returns the operating system, hostname, addresses, memory and file system usage reported by
    /// the guest agent.
    vm_agent(vm): vms Get "/vms/{vm}/agent", [View on Vm], VmHost, Run, NoBody => 200 Json<GuestAgent>;
    /// Starts a program in the guest. Poll `vm_exec_status` for the result.
    vm_exec(..): vms Post "/vms/{vm}/agent/exec", [GuestExec on Vm], VmHost, Run, Json<GuestExec> => 201 Json<GuestProcess>;
    /// Returns the state of a program in the guest. The result of a finished program is returned
    /// only once.
    vm_exec_status(vm, pid): vms Get "/vms/{vm}/agent/exec/{pid}", [GuestExec on Vm], VmHost, Run, NoBody => 200 Json<GuestExecStatus>;
    /// Downloads a file of at most 4 GiB from the guest.
    vm_file_read(..): vms Get "/vms/{vm}/agent/files/{path}", [GuestFiles on Vm], VmHost, Run, NoBody => 200 Octets;
    /// Creates or replaces a file of at most 4 GiB in the guest.
    vm_file_write(..): vms Put "/vms/{vm}/agent/files/{path}", [GuestFiles on Vm], VmHost, Run, Octets => 200 Json<GuestFileWritten>;
    /// Sets the password of an account in the guest.
    vm_password_set(vm): vms Put "/vms/{vm}/agent/password", [GuestCredentials on Vm], VmHost, Run, Json<GuestPasswordSet> => 204 NoBody;
    /// Returns the authorized SSH keys of an account in the guest.
    vm_ssh_keys_get(vm, account): vms Get "/vms/{vm}/agent/ssh-keys/{account}", [GuestCredentials on Vm], VmHost, Run, NoBody => 200 Json<GuestSshKeys>;
    /// Adds and removes authorized SSH keys of an account in the guest.
    vm_ssh_keys_update(vm, account): vms Patch "/vms/{vm}/agent/ssh-keys/{account}", [GuestCredentials on Vm], VmHost, Run, Json<GuestSshKeysUpdate> => 200 Json<GuestSshKeys>;
    /// Sets the guest's clock to the host's time.
    vm_time_sync(vm): vms Post "/vms/{vm}/agent/time", [VmConfigure on Vm], VmHost, Run, NoBody => 204 NoBody;
    /// Runs the guest's freeze hooks, then flushes and freezes its file systems for a limited time.
    vm_freeze(vm): vms Post "/vms/{vm}/agent/freeze", [VmSnapshot on Vm], VmHost, Run, Json<GuestFreeze> => 200 Json<GuestFreezeCount>;
    /// Thaws the guest's file systems and runs its thaw hooks.
    vm_thaw(vm): vms Post "/vms/{vm}/agent/thaw", [VmSnapshot on Vm], VmHost, Run, NoBody => 200 Json<GuestFreezeCount>;
    /// Returns the host's guest tools CD as an ISO image on that host, creating the image if needed.
    guest_tools_create(host): hosts Post "/hosts/{host}/guest-tools", [ClusterOperate on Cluster], NamedHost, Run, NoBody => 200 Json<Image>;
    /// Returns the host's built-in test guest as images on that host, creating them if needed.
    test_guest_create(host): hosts Post "/hosts/{host}/test-guest", [ClusterOperate on Cluster], NamedHost, Run, NoBody => 200 Json<TestGuest>;
    /// Returns the running or last cluster verification, with its report.
    verification_get(): hosts Get "/verification", [ClusterView on Cluster], AnyHost, Run, NoBody => 200 Json<VerificationStatus>;
    /// Starts a cluster verification on this host, with the caller's permissions. It replaces the last report.
    verification_start(): hosts Post "/verification", [ClusterOperate on Cluster], AnyHost, Run, Json<VerificationRequest> => 202 JsonAccepted<Verification>;
    /// Returns up to 1 MiB of recent serial console output as plain text, even if the VM has
    /// stopped.
    vm_log(vm): vms Get "/vms/{vm}/log", [VmConsole on Vm], VmHost, Run, NoBody => 200 Text;
    /// Returns up to 64 KiB of the VMM's own log on the VM's host as plain text, even if the VM has
    /// stopped.
    vm_vmm_log(vm): vms Get "/vms/{vm}/vmm-log", [VmConsole on Vm], VmHost, Run, NoBody => 200 Text;
    /// Sends a non-maskable interrupt (NMI) to all vCPUs. Depending on its configuration, the guest
    /// prints a backtrace, panics or writes a crash dump.
    vm_nmi(vm): vms Post "/vms/{vm}/nmi", [VmPower on Vm], VmHost, Run, NoBody => 204 NoBody;
    /// Live-upgrades a running VM to the host's current VMM version, pausing the guest briefly. If the
    /// new process does not take over, the VM continues in its existing process.
    vm_renew(vm): vms Post "/vms/{vm}/renew", [VmMigrate on Vm], VmHost, Run, NoBody => 200 Json<VmRenewed>;
    /// Downloads guest memory and registers as an ELF core for `crash` or `gdb`. The dump contains
    /// the guest's secrets. The VM is paused until the download ends.
    vm_dump(..): vms Post "/vms/{vm}/dump", [Export on Vm], VmHost, Run, NoBody => 200 Octets;
    /// Downloads the ELF core saved by `dump_on_crash` at the last crash. The dump contains the
    /// guest's secrets.
    vm_crash_dump(..): vms Get "/vms/{vm}/crash-dump", [Export on Vm], VmHost, Run, NoBody => 200 Octets;
    /// Deletes a VM's saved crash dump.
    vm_crash_dump_delete(vm): vms Delete "/vms/{vm}/crash-dump", [VmConfigure on Vm], VmHost, Run, NoBody => 204 NoBody;
    /// Downloads a support bundle: a tar archive with the VM's configuration, VMM counters, recent
    /// console output and related host log entries.
    vm_report(..): vms Get "/vms/{vm}/report", [ClusterAdmin on Vm], VmHost, Run, NoBody => 200 Octets;

    /// Lists operations on the VM, with a reason for each that is currently unavailable.
    vm_actions(vm): vms Get "/vms/{vm}/actions", [View on Vm], AnyHost, Run, NoBody => 200 JsonList<Can>;
    /// Lists operations on the host, with a reason for each that is currently unavailable.
    host_actions(host): hosts Get "/hosts/{host}/actions", [ClusterView on Cluster], AnyHost, Run, NoBody => 200 JsonList<Can>;
    /// Lists operations on the volume, with a reason for each that is currently unavailable.
    volume_actions(volume): volumes Get "/volumes/{volume}/actions", [View on Volume], AnyHost, Run, NoBody => 200 JsonList<Can>;
    /// Lists operations on the image, with a reason for each that is currently unavailable.
    image_actions(image): images Get "/images/{image}/actions", [View on Image], AnyHost, Run, NoBody => 200 JsonList<Can>;
    /// Lists operations on the pool, with a reason for each that is currently unavailable.
    pool_actions(pool): pools Get "/pools/{pool}/actions", [ClusterView on Cluster], AnyHost, Run, NoBody => 200 JsonList<Can>;
    /// Lists operations on the network, with a reason for each that is currently unavailable.
    network_actions(network): networks Get "/networks/{network}/actions", [View on Network], AnyHost, Run, NoBody => 200 JsonList<Can>;
    /// Lists operations on the user, with a reason for each that is currently unavailable.
    user_actions(user): users Get "/users/{user}/actions", [ClusterAdmin on Cluster], AnyHost, Run, NoBody => 200 JsonList<Can>;
}
