//! The operations on a single VM, and their results.

use std::fs::File;
use std::os::fd::OwnedFd;

use api::ids::{ImageId, TaskId, VolumeId};
use api::limits::RateLimits;
use api::pci::PciAddress;
use hostd_state::Fault;
use hostd_state::records::vms::ToolsRecord;
use hostd_storage::{FirmwareFiles, TpmState};
use vmm::control::{Device, DeviceKind};
use vmm::crypt::Key;
use vmm::disk::checkpoints::ClosedLogs;
use vmm::disk::merging::{MergeState, MergeStep};
use vmm::disk::moving::{MoveStatus, MoveStep};
use vmm::disk::on_demand::Progress;
use vmm::disk::point_in_time::PointInTimeConfig;
use vmm::disk::watermarks::Watermarks;

use crate::refusals::silent;
use crate::{Capture, NewOverlay, OpenedDisk, PlannedDisk, PlannedNic};

/// An operation that runs when it is awaited.
pub type Pending<'a, T> = futures_util::future::BoxFuture<'a, Result<T, Fault>>;

/// An operation whose caller waits for the result. After a fault with the code `vm_silent`, the
/// process may or may not have performed it.
pub enum VmRequest<'a> {
    /// Extends the VM's lease, if it has one, to this time in milliseconds. Never fails: a process
    /// that misses the extension pauses at its old deadline.
    ExtendLease(u64),
    /// Lists the disks and NICs.
    Devices,
    /// Announces a volume's new size in bytes. A stopped VM notices at its next start.
    GrowDisk(VolumeId, u64),
    /// Reads how much of their block devices the VM's images use. A guest that waits for space
    /// retries at once.
    Watermarks,
    /// Performs a step of a volume move. The files go with [`MoveStep::Start`], and the key with
    /// [`MoveStep::StartRekeyed`]. The response is meaningful for [`MoveStep::Status`].
    MoveDisk(VolumeId, MoveStep, Option<Key>, Vec<File>),
    /// Performs a step of a snapshot merge. The target file goes with [`MergeStep::Start`].
    MergeDisk(VolumeId, MergeStep, Option<File>),
    /// Reads the progress of the on-demand copies.
    CopyProgress,
    /// Replaces the socket from which the process fetches a volume's missing blocks.
    AttachCopySource(VolumeId, OwnedFd),
    /// Inserts a disc into the drive with this index, or ejects the present one.
    ChangeMedium(u8, Option<(ImageId, File)>),
    /// Runs the future, which snapshots the block volumes, and switches all other disks to their
    /// overlays at one moment. After `vm_silent`, only [`Self::Devices`] shows whether they did.
    Snapshot(Vec<NewOverlay>, Capture, Pending<'a, ()>),
    /// Resumes and thaws a guest that a snapshot may have left paused or frozen. Never fails.
    Thaw,
    /// Takes a point in time.
    PointInTime(PointInTimeOrder),
    /// Makes the VM release its UEFI variables and TPM state. Idempotent. After any fault but
    /// `vm_silent` they are still open.
    CloseFirmware,
    /// Gives the VM its state back, after [`Self::CloseFirmware`] has succeeded.
    OpenFirmware(Option<FirmwareFiles>, Option<TpmState>),
    /// Reads the change logs of a process that has exited cleanly. Never fails.
    Checkpoints,
    /// Lists the drives whose trays were open when the process exited. Never fails.
    EjectedMedia,
}

/// The result of a [`VmRequest`].
#[derive(Debug)]
pub enum VmResponse {
    /// The request returns no data.
    Done,
    /// Whether the guest's file systems were frozen for a snapshot or a point in time.
    Quiesced(bool),
    /// The disks and NICs.
    Devices(Vec<Device>),
    /// The use of block devices.
    Watermarks(Watermarks),
    /// The state of a volume move.
    Move(MoveStatus),
    /// The state of a snapshot merge.
    Merge(MergeState),
    /// The progress of each on-demand copy.
    Copies(Vec<Progress>),
    /// The change logs, if the process has left complete ones.
    Checkpoints(Option<ClosedLogs>),
    /// The index of each drive with an open tray, and its disc.
    EjectedMedia(Vec<(u8, ImageId)>),
}

macro_rules! accessors {
    ($($name:ident: $variant:ident -> $data:ty,)*) => {
        impl VmResponse {$(
            /// Returns the data of this kind of response, or `vm_silent` for any other kind.
            pub fn $name(self) -> Result<$data, Fault> {
                match self {
                    Self::$variant(data) => Ok(data),
                    _ => Err(silent("the VMM sent an invalid answer")),
                }
            }
        )*}
    };
}

accessors! {
    quiesced: Quiesced -> bool,
    devices: Devices -> Vec<Device>,
    watermarks: Watermarks -> Watermarks,
    move_status: Move -> MoveStatus,
    merge_state: Merge -> MergeState,
    copies: Copies -> Vec<Progress>,
    ejected_media: EjectedMedia -> Vec<(u8, ImageId)>,
}

/// An operation whose caller does not wait. A busy VM ignores it, so the caller repeats it for as
/// long as it is needed.
#[derive(Debug)]
pub enum VmNotice<'a> {
    /// Asks the guest to shut down, through its agent or the ACPI power button.
    PowerButton,
    /// Begins a hot-plug operation, which is listed under the task until it is acknowledged.
    Plug(TaskId, Box<PlugOrder>),
    /// Acknowledges the result of a hot-plug operation.
    AcknowledgePlug(TaskId),
    /// Makes the process write its state to the file, encrypted if there is a key, and exit.
    Save(File, Option<Key>),
    /// Acknowledges a failed save.
    AcknowledgeSave,
    /// Sets a disk's limits, unless the process has them.
    LimitDisk(VolumeId, RateLimits),
    /// Sets the guestinfo, unless the process has that version.
    SetGuestinfo(&'a ToolsRecord),
    /// Whether the VM's block devices are about to be extended. Meanwhile a pause for lack of space
    /// does not show in [`crate::LocalVm::disk_wait`].
    ExpectExtension(bool),
    /// Has the next poll of the guest agent update [`crate::VmDetails::guest_name`].
    RefreshGuestName,
    /// Keeps no crash dump of the current process, which may predate the VM's encryption.
    DiscardCrashDump,
}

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
