//! The interface through which the daemon controls VM processes.

use std::fs::File;
use std::future::Future;
use std::os::fd::OwnedFd;

use api::ids::{ImageId, TaskId, VmId, VolumeId};
use api::limits::RateLimits;
use api::pci::PciAddress;
use hostd_state::Fault;
use hostd_storage::{FirmwareFiles, TpmState};
use tokio::sync::watch;
use vmm::control::{Device, DeviceKind};
use vmm::crypt::Key;
use vmm::disk::checkpoints::ClosedLogs;
use vmm::disk::merging::{MergeState, MergeStep};
use vmm::disk::moving::{MoveStatus, MoveStep};
use vmm::disk::on_demand::Progress;
use vmm::disk::point_in_time::PointInTimeConfig;
use vmm::disk::watermarks::Watermarks;

use crate::{Capture, LocalVm, NewOverlay, OpenedDisk, OpenedVm, PlannedDisk, PlannedNic, VmPlan};

/// A change to a running VM's devices, memory or vCPUs.
#[derive(Debug)]
pub enum PlugOrder {
    /// Adds a disk.
    AddDisk(PlannedDisk, OpenedDisk),
    /// Adds a disk that is being copied on demand, with its presence map.
    AddIncompleteDisk(PlannedDisk, OpenedDisk, File),
    /// Adds a NIC, with its tap's queues.
    AddNic(PlannedNic, Vec<OwnedFd>),
    /// Passes an unused PCI device through.
    AddPci {
        /// Its address on the host.
        address: PciAddress,
        /// The VM's memory, all of which the device can reach.
        memory_mib: u64,
    },
    /// Removes a device.
    Remove {
        /// The kind of device.
        kind: DeviceKind,
        /// Its ID in the process.
        id: String,
        /// Whether to skip the guest's consent.
        force: bool,
    },
    /// Gives a disk these limits.
    LimitDisk(PlannedDisk),
    /// Gives a NIC these limits and this link state.
    LimitNic(PlannedNic),
    /// Resizes the memory.
    Memory {
        /// The size in MiB until the resize has ended.
        from: u64,
        /// The new size in MiB.
        to: u64,
    },
    /// Changes the number of vCPUs.
    Vcpus(u8),
}

/// A request to stop a running VM.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum VmRequest {
    /// Presses the ACPI power button, which the guest may ignore.
    PowerButton,
    /// Kills the process.
    Kill,
}

/// A request to a VM's process for a point in time.
#[derive(Debug)]
pub struct PointInTimeOrder {
    /// The disks, their checkpoint and the limit of the scratch file.
    pub config: PointInTimeConfig,
    /// The process serves the point in time here, until the other end is closed.
    pub socket: std::os::unix::net::UnixStream,
    /// An empty file for the blocks that the guest overwrites.
    pub scratch: File,
    /// Whether to freeze the guest's file systems for the moment.
    pub quiesce: bool,
}

/// Starts, controls and stops VM processes. The other implementation is `fake::FakeLauncher`.
pub trait Launcher: Send + Sync + 'static {
    /// The VMs on this host.
    fn list(&self) -> Vec<LocalVm>;

    /// Starts a VM that is not in [`Launcher::list`]. Returns once its process exists.
    fn launch(
        &self,
        plan: VmPlan,
        opened: OpenedVm,
    ) -> impl Future<Output = Result<(), Fault>> + Send;

    /// Raises the memory limits of VMs that an earlier release has started to those of this one.
    /// Call it with the current state, before any operation on their disks.
    fn update_allowances(&self, _state: &hostd_state::State) {}

    /// Sends a request to a VM. Its result shows in [`Launcher::list`].
    fn request(&self, vm: VmId, request: VmRequest) -> impl Future<Output = ()> + Send;

    /// Tells a VM's process that a volume has grown. A stopped VM notices at its next start.
    fn grow_disk(
        &self,
        vm: VmId,
        volume: VolumeId,
        size_bytes: u64,
    ) -> impl Future<Output = Result<(), Fault>> + Send;

    /// Performs a step of a volume move in the VM's process. `files` go with [`MoveStep::Start`];
    /// the result is meaningful for [`MoveStep::Status`]. `key` is for [`MoveStep::StartRekeyed`].
    fn move_disk(
        &self,
        vm: VmId,
        volume: VolumeId,
        step: MoveStep,
        key: Option<Key>,
        files: Vec<File>,
    ) -> impl Future<Output = Result<MoveStatus, Fault>> + Send;

    /// Makes a running VM release its UEFI variables and TPM state. Idempotent. After an error with
    /// the code `vm_silent` they may be closed; after any other they are open.
    fn close_firmware(&self, vm: VmId) -> impl Future<Output = Result<(), Fault>> + Send;

    /// Whether this or an earlier daemon may have left them closed.
    fn may_have_closed_firmware(&self, vm: VmId) -> bool;

    /// Gives the VM its state back, after [`Self::close_firmware`] has succeeded.
    fn open_firmware(
        &self,
        vm: VmId,
        variables: Option<FirmwareFiles>,
        tpm: Option<TpmState>,
    ) -> impl Future<Output = Result<(), Fault>> + Send;

    /// Performs a step of a snapshot merge in the VM's process. `target` goes with
    /// [`MergeStep::Start`].
    fn merge_disk(
        &self,
        vm: VmId,
        volume: VolumeId,
        step: MergeStep,
        target: Option<File>,
    ) -> impl Future<Output = Result<MergeState, Fault>> + Send;

    /// Asks how much of their block devices the VM's images use. A guest that waits for space
    /// retries at once.
    fn watermarks(&self, _vm: VmId) -> impl Future<Output = Result<Watermarks, Fault>> + Send {
        std::future::ready(Ok(Watermarks::default()))
    }

    /// While an extension of the VM's devices is expected, a pause for lack of space does not show
    /// in [`LocalVm::disk_wait`]. Returns whether the guest is paused for lack of space.
    fn expect_extension(&self, _vm: VmId, _is_expected: bool) -> bool {
        false
    }

    /// Asks how far the on-demand copies of the VM's process are.
    fn copy_progress(&self, vm: VmId) -> impl Future<Output = Result<Vec<Progress>, Fault>> + Send;

    /// Gives the VM's process a socket from which to fetch the missing blocks of a volume. It
    /// replaces the previous one.
    fn attach_copy_source(
        &self,
        vm: VmId,
        volume: VolumeId,
        socket: OwnedFd,
    ) -> impl Future<Output = Result<(), Fault>> + Send;

    /// Takes a point in time of a running VM. Returns whether its file systems were frozen.
    fn point_in_time(
        &self,
        vm: VmId,
        order: PointInTimeOrder,
    ) -> impl Future<Output = Result<bool, Fault>> + Send;

    /// The change logs of a process that has exited cleanly.
    fn checkpoints(&self, vm: VmId) -> Option<ClosedLogs>;

    /// The offset from UTC to which the guest has set its clock, in seconds. It changes at most
    /// once a minute while the process runs, and is final once the process has ended.
    fn rtc_offset(&self, _vm: VmId) -> Option<i64> {
        None
    }

    /// The failures that the VM's process has survived. They remain after the process has ended.
    fn incidents(&self, _vm: VmId) -> crate::Incidents {
        crate::Incidents::default()
    }

    /// The ID of the VM's process on this host.
    fn process_id(&self, _vm: VmId) -> Option<u32> {
        None
    }

    /// Sends a disk's limits, unless the process has them or is busy. Call it in every round.
    fn limit_disk(&self, vm: VmId, volume: VolumeId, limits: RateLimits);

    /// Sends a VM's guestinfo, unless the process has that version. Call it in every round.
    fn set_guestinfo(&self, _vm: VmId, _tools: &hostd_state::records::vms::ToolsRecord) {}

    /// The image in each CD-ROM drive, or `None` if the VM has no process.
    fn media(&self, vm: VmId) -> Option<Vec<Option<ImageId>>>;

    /// The drives whose trays the guest had opened when its process exited, with their discs.
    fn ejected(&self, vm: VmId) -> Vec<(u8, ImageId)>;

    /// Inserts a disc, or ejects the present one.
    fn change_medium(
        &self,
        vm: VmId,
        drive: u8,
        disc: Option<(ImageId, File)>,
    ) -> impl Future<Output = Result<(), Fault>> + Send;

    /// Whether the guest agent has answered since the process started.
    fn agent_answers(&self, vm: VmId, generation: u64) -> bool;

    /// The host name that the guest agent last reported. Not trusted. The agent is asked only
    /// after a call, so the first answer is `None`.
    fn guest_name(&self, _vm: VmId) -> Option<String> {
        None
    }

    /// The disks and NICs of a running VM.
    fn devices(&self, vm: VmId) -> impl Future<Output = Result<Vec<Device>, Fault>> + Send;

    /// Begins a hot-plug operation. [`Launcher::list`] shows it under `task` until
    /// [`Launcher::plugged`] is called. An operation that is not listed must be begun again.
    fn plug(&self, vm: VmId, task: TaskId, order: PlugOrder) -> impl Future<Output = ()> + Send;

    /// Runs `native`, which snapshots the block volumes, and switches all other disks to their
    /// overlays at one moment. Returns whether the guest's file systems were frozen. After
    /// `vm_silent`, only [`Launcher::devices`] shows whether the disks switched.
    fn capture(
        &self,
        vm: VmId,
        overlays: Vec<NewOverlay>,
        how: Capture,
        native: impl Future<Output = Result<(), Fault>> + Send,
    ) -> impl Future<Output = Result<bool, Fault>> + Send;

    /// Thaws the guest's file systems, in case they were left frozen.
    fn release(&self, vm: VmId) -> impl Future<Output = ()> + Send;

    /// Makes a VM's process save its state and exit. The result shows in [`Launcher::list`].
    fn save(&self, vm: VmId, to: File) -> impl Future<Output = ()> + Send;

    /// Like [`Self::save`], and encrypts the state.
    fn save_encrypted(&self, vm: VmId, to: File, key: Key) -> impl Future<Output = ()> + Send;

    /// Keeps no crash dump of the VM's current process, which may predate the VM's encryption.
    fn discard_next_crash_dump(&self, _vm: VmId) {}

    /// Extends a VM's lease, if it has one. A process that misses this pauses at its old deadline.
    fn extend(&self, vm: VmId, until_ms: u64) -> impl Future<Output = ()> + Send;

    /// Acknowledges a failed save.
    fn saved(&self, vm: VmId);

    /// Removes the console output and crash dumps of VMs that have left this host.
    fn retain_outputs(&self, is_here: impl Fn(VmId) -> bool);

    /// Acknowledges the result of a hot-plug operation.
    fn plugged(&self, vm: VmId, task: TaskId);

    /// Cleans up after a VM whose process has exited.
    fn forget(&self, vm: VmId) -> impl Future<Output = Result<(), Fault>> + Send;

    /// Signals that [`Launcher::list`] may have changed.
    fn changed(&self) -> watch::Receiver<u64>;
}
