//! The control socket: newline-delimited JSON, the whole public face at run time.
//!
//! ```text
//! → {"id":1,"op":"pause"}            ← {"id":1,"result":{"kind":"done"}}
//! → {"id":2,"op":"status"}           ← {"id":2,"result":{"kind":"status","state":"paused",…}}
//!                                    ← {"event":"exiting","reason":{"kind":"guest_power_off"}}
//! ```
//! Several connections at once; a reply goes to who asked, an event to everybody. Descriptors that an operation is about
//! come with its line (`SCM_RIGHTS`), in the order in which its configuration numbers them, from 0 on.

pub mod server;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::config::{DiskConfig, NicConfig, RateLimits, wire_0_6};
pub use crate::crash::GuestCrash;
use crate::crypt::Key;
use crate::disk::merging::{MergeState, MergeStep};
use crate::disk::moving::{MoveStatus, MoveStep};
use crate::disk::on_demand::{CopyId, Progress};
use crate::disk::point_in_time::PointInTimeConfig;
use crate::disk::watermarks::Watermarks;
use crate::migration::{MigrationState, SendConfig};

/// The longest request line; a connection that sends more without a newline is closed.
pub const REQUEST_MAX_BYTES: usize = 16 << 10;
/// Most descriptors of one request; a connection that sends more is closed.
pub const DESCRIPTORS_MAX: usize = 64;

/// What a connection may ask.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Request {
    /// Chosen by the asker, repeated in the reply.
    pub id: u64,
    /// What to do.
    #[serde(
        serialize_with = "wire_0_6::write_operation",
        deserialize_with = "wire_0_6::read_operation"
    )]
    pub op: Operation,
}

/// The operations.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Operation {
    /// Where the machine stands.
    Status,
    /// Stop all vCPUs where they are; answered once they stand.
    Pause,
    /// Let them go on.
    Resume,
    /// Press the ACPI power button: a guest that listens shuts down.
    PowerButton,
    /// Interrupt all vCPUs by what they cannot mask (NMI). A guest that hangs tells where, panics or writes its own dump then, as it is
    /// set up to.
    Nmi,
    /// Pull the reset line: the process ends with [`ExitReason::GuestReset`] and its supervisor starts it anew.
    Reset,
    /// Pull the plug: the process ends with [`ExitReason::Stopped`].
    Stop,
    /// Write the machine to the empty file that comes along: all runs on until most of its memory is there, and stands for the rest.
    /// Only [`Self::Status`], [`Self::Metrics`], [`Self::Reset`] and [`Self::Stop`] are heard meanwhile. Once it is durable the process
    /// ends with [`ExitReason::Saved`]; if it cannot be done the machine is as before, and the file to be thrown away.
    Save,
    /// Like [`Self::Save`], and encrypts memory and device state.
    SaveEncrypted {
        /// The key that resuming requires.
        #[serde(with = "crate::crypt::exposed")]
        key: Key,
    },
    /// Write the guest's memory and its vCPUs' registers as an ELF core to the pipe or empty file that comes along; all vCPUs stand
    /// meanwhile, and the same is heard as with [`Self::Save`]. The machine goes on afterwards, also if nobody reads any more.
    Dump,
    /// Names the file that receives the display's content as a PNG image if the VM exits by a
    /// reset, a crash or an error. Descriptor: an empty regular file. It replaces any earlier one,
    /// and no other process inherits it. Allowed at any time.
    KeepLastScreen,
    /// Put an empty overlay on each of these disks, all at one moment: what they have until then is written to no more. Descriptors: the
    /// overlays. The guest stands meanwhile; if one cannot be put on, none is.
    Snapshot {
        /// Their names, and a number that each is known by from then on.
        disks: Vec<(String, u32)>,
    },
    /// Send what the machine is made of to the unix stream socket that comes along, for another process that is to have it
    /// ([`crate::inventory`]). It runs on meanwhile.
    Inventory,
    /// Let that process have the machine: it is at the other end of the unix stream socket that comes along. The guest stands for a
    /// moment. The process ends with [`ExitReason::HandedOver`], or goes on with the machine as before. What [`Self::Save`] says of other
    /// requests holds here too, but that neither [`Self::Reset`] nor [`Self::Stop`] is heard.
    HandOver {
        /// Of the inventory by which the other process was made.
        revision: u64,
    },
    /// Start a live migration over the stream sockets that come along. [`Event::Migration`] reports
    /// the progress. Operations that change the machine are refused meanwhile.
    Migrate(SendConfig),
    /// Report the state of the latest migration.
    MigrationStatus,
    /// Cancel an outgoing migration: take the file locks back and resume. The caller guarantees that
    /// the destination is never run. Idempotent.
    AbortMigration,
    /// Resume a completely received machine. The caller guarantees that the source is never aborted.
    /// Idempotent.
    RunMigrated {
        /// Extends the lease first, as [`Self::ExtendLease`] does.
        lease_until_ms: Option<u64>,
    },
    /// All counters.
    Metrics,
    /// Reports how much of their block devices the images use, and retries the requests that wait
    /// for space. Allowed at any time; see [`crate::disk::watermarks`].
    Watermarks,
    /// A disk's volume has grown: let the disk, and the guest that uses it. It never shrinks.
    ResizeDisk {
        /// Its name in the configuration.
        disk: String,
        /// What it is to have; the volume has it already.
        bytes: u64,
    },
    /// Closes the UEFI variables and disconnects the TPM process, so that their files can be moved
    /// or encrypted. The guest runs, but its variable writes and TPM commands wait. Idempotent.
    /// [`RefusalCode::Failed`] means that nothing is closed.
    CloseFirmware,
    /// Ends [`Self::CloseFirmware`]. After a refusal, everything stays closed.
    OpenFirmware {
        /// The number of descriptors: the variables, then the TPM's control and data sockets, each
        /// only if the VM has that device.
        files: u8,
        /// The key of the variables, if they are encrypted.
        #[serde(
            default,
            skip_serializing_if = "Option::is_none",
            with = "crate::crypt::exposed"
        )]
        key: Option<Key>,
    },
    /// Moves a disk to other files while the guest runs; see [`crate::disk::moving`].
    MoveDisk {
        /// The disk's ID.
        disk: String,
        /// What to do.
        step: MoveStep,
        /// Only for [`MoveStep::StartRekeyed`]: the key of the new files, if they are encrypted.
        #[serde(
            default,
            skip_serializing_if = "Option::is_none",
            with = "crate::crypt::exposed"
        )]
        key: Option<Key>,
    },
    /// Merges an overlay while the guest runs; see [`crate::disk::merging`].
    MergeDisk {
        /// The disk's ID.
        disk: String,
        /// What to do.
        step: MergeStep,
    },
    /// Takes a point in time of disks while the guest runs; see [`crate::disk::point_in_time`].
    /// Descriptors: the reader's stream socket, and an empty scratch file.
    PointInTime(PointInTimeConfig),
    /// Gives a disk that is copied on demand its source, in place of any earlier one. Descriptor:
    /// a stream socket that speaks [`crate::disk::on_demand::wire`]. Allowed at any time.
    AttachCopySource {
        /// The ID in the disk's configuration.
        copy_id: CopyId,
    },
    /// Reports the progress of the on-demand copies. Allowed at any time.
    CopyProgress,
    /// Plug a disk into a free slot; descriptors as in its configuration: the volume, then what lies below it, then any presence map.
    AddDisk(DiskConfig),
    /// Put another disc into a CD-ROM drive, or take out what is in it.
    ChangeMedium {
        /// Its place in the configuration, from 0 on.
        drive: u8,
        /// Whether there is another disc; its descriptor comes along.
        inserted: bool,
    },
    /// Plug a NIC into a free slot; descriptors as in its configuration: its taps, then those of vhost-net.
    AddNic(NicConfig),
    /// Plug a PCI device of the host's into a free slot; descriptors: a VFIO container that nothing is mapped in yet, and the device, which is in it. The
    /// machine can be saved again when it has gone.
    AddPci {
        /// Its name.
        id: String,
    },
    /// Ask the guest to let go of a disk, a NIC or a PCI device, and take it out; answered once it is gone.
    Remove {
        /// What kind it is.
        kind: DeviceKind,
        /// Its name.
        id: String,
        /// Take it out without asking, as if it had been torn off.
        #[serde(default)]
        force: bool,
        /// How long the guest has. Then the device stays.
        within_ms: u32,
    },
    /// The disks, NICs and PCI devices of the host's that there are.
    Devices,
    /// How much a disk does from now on.
    LimitDisk {
        /// Its name.
        disk: String,
        /// None are no limits.
        limits: RateLimits,
    },
    /// How much a NIC carries from now on.
    LimitNic {
        /// Its name.
        nic: String,
        /// What it receives.
        receive: RateLimits,
        /// What it sends.
        transmit: RateLimits,
    },
    /// Connects or disconnects a NIC, and notifies the guest's driver. After the reply to a
    /// disconnect, no frame passes in either direction. Idempotent.
    SetLink {
        /// The NIC's ID.
        nic: String,
        /// Whether the link is to be up.
        connected: bool,
    },
    /// Replaces all guestinfo that the host provides. Descriptor: the result of
    /// [`crate::config::GuestInfo::to_file`]. A value that changes overrides the guest's own write.
    SetGuestInfo,
    /// Reports the guestinfo that the guest has written. Descriptor: an empty regular file, for
    /// [`crate::config::GuestInfo::from_file`].
    ReadGuestInfoWrites,
    /// Ask the guest to give back all but so much memory.
    LeaveMemory {
        /// What it keeps; all of its memory to have it take back the rest.
        mib: u64,
    },
    /// Give the guest more memory, or take some; answered once it has exactly that. If not in time it is as before.
    SetMemory {
        /// With what it has from the beginning.
        mib: u64,
        /// How long the guest has.
        within_ms: u32,
    },
    /// Give the guest more vCPUs, or take the last ones; then it is answered once the guest has let go of them. If not within 30 s it has all again.
    SetVcpus {
        /// With those from the beginning.
        count: u8,
    },
    /// Let the machine go on for longer. Its lease only ever moves on: what is earlier changes nothing.
    ExtendLease {
        /// By [`crate::lease::now_ms`]; [`crate::lease::FOR_GOOD`] if it is to have no end any more.
        until_ms: u64,
    },
}

/// What comes and goes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DeviceKind {
    /// A disk.
    Disk,
    /// A NIC.
    Nic,
    /// A PCI device of the host's.
    Pci,
}

impl Operation {
    /// How many descriptors come with it.
    pub fn descriptors(&self) -> usize {
        match self {
            Self::AddDisk(disk) => 1 + disk.backing.len() + usize::from(disk.on_demand.is_some()),
            Self::AttachCopySource { .. } | Self::KeepLastScreen => 1,
            Self::SetGuestInfo | Self::ReadGuestInfoWrites => 1,
            Self::OpenFirmware { files, .. } => usize::from(*files),
            Self::MoveDisk { step, .. } => match step {
                MoveStep::Start { files }
                | MoveStep::StartFlattened { files }
                | MoveStep::StartRekeyed { files } => usize::from(*files),
                MoveStep::Status | MoveStep::Commit | MoveStep::Abort => 0,
                MoveStep::BeginScan(_) => 0,
                MoveStep::EndScan(_) => 1,
            },
            Self::MergeDisk { step, .. } => usize::from(matches!(step, MergeStep::Start { .. })),
            Self::AddNic(nic) => nic.tap_fds.len() + nic.vhost_fds.len(),
            Self::AddPci { .. } | Self::PointInTime(_) => 2,
            Self::ChangeMedium { inserted, .. } => usize::from(*inserted),
            Self::Save
            | Self::SaveEncrypted { .. }
            | Self::Dump
            | Self::Inventory
            | Self::HandOver { .. } => 1,
            Self::Snapshot { disks } => disks.len(),
            Self::Migrate(config) => config.streams.into(),
            Self::Status
            | Self::MigrationStatus
            | Self::AbortMigration
            | Self::RunMigrated { .. }
            | Self::Pause
            | Self::Resume
            | Self::PowerButton
            | Self::Nmi
            | Self::Reset
            | Self::Stop
            | Self::Metrics
            | Self::Watermarks
            | Self::CopyProgress
            | Self::CloseFirmware
            | Self::ResizeDisk { .. }
            | Self::Remove { .. }
            | Self::Devices
            | Self::LimitDisk { .. }
            | Self::LimitNic { .. }
            | Self::SetLink { .. }
            | Self::LeaveMemory { .. }
            | Self::SetMemory { .. }
            | Self::SetVcpus { .. }
            | Self::ExtendLease { .. } => 0,
        }
    }
}

/// The answer to the request with the same `id`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reply {
    /// The request's; 0 if the request could not be read.
    pub id: u64,
    /// What came of it.
    #[serde(flatten)]
    pub outcome: Outcome,
}

/// Success or refusal.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Outcome {
    /// It was done.
    Result(Answer),
    /// It was not.
    Error(Refusal),
}

/// What a successful request answers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
pub enum Answer {
    /// Done; nothing to tell.
    Done,
    /// For [`Operation::Save`].
    Saved {
        /// How long the guest stood for it, in milliseconds.
        stood_ms: u64,
        /// How often memory was written while it ran.
        rounds: u32,
        /// Of memory that were written in all.
        bytes: u64,
    },
    /// For [`Operation::MigrationStatus`].
    Migration {
        /// Absent if this process has taken part in no migration.
        migration: Option<MigrationState>,
    },
    /// For [`Operation::Status`].
    Status(Status),
    /// For [`MoveStep::Status`].
    DiskMove(MoveStatus),
    /// The answer to [`Operation::MergeDisk`].
    DiskMerge {
        /// The state after the step.
        state: MergeState,
    },
    /// For [`Operation::Metrics`]: counters by name, units in the name.
    Metrics {
        /// Name to value.
        counters: BTreeMap<String, u64>,
    },
    /// For [`Operation::Watermarks`].
    Watermarks(Watermarks),
    /// For [`Operation::CopyProgress`].
    CopyProgress {
        /// One entry for each disk that was opened with a presence map.
        copies: Vec<Progress>,
    },
    /// For [`Operation::Devices`].
    Devices {
        /// All that have their own name.
        devices: Vec<Device>,
    },
}

/// A disk, a NIC or a PCI device of the host's that the machine has.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Device {
    /// What it is.
    pub kind: DeviceKind,
    /// Its name.
    pub id: String,
    /// Whether the device can be hot-removed.
    pub removable: bool,
    /// The slot of a removable device's root port. Processes of version 0.2.0 do not report it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port: Option<u8>,
    /// The number of the overlay that was put on it last; 0 if none was.
    #[serde(default)]
    pub overlay: u32,
}

/// Why a request was refused.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Refusal {
    /// A word a program can match on.
    pub code: RefusalCode,
    /// A sentence for people.
    pub message: String,
}

/// Kinds of refusal.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RefusalCode {
    /// The line is not a request, or its descriptors are not there.
    Malformed,
    /// The machine is not in a state for it, for example paused already.
    WrongState,
    /// It was tried and did not work.
    Failed,
    /// The machine has no free slot for another device.
    NoSlot,
    /// There is one of that name already.
    Exists,
    /// There is none of that name.
    NotFound,
    /// The device was there from the beginning and cannot go.
    NotRemovable,
    /// The guest did not let go of the device, or did not take or give memory, in time.
    GuestSilent,
    /// The machine has something that cannot be saved; it ran on meanwhile.
    Unsavable,
}

/// Told to every connection.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "event", rename_all = "snake_case")]
pub enum Event {
    /// The vCPUs run for the first time. Also the greeting of a new connection to a running machine.
    Running,
    /// All vCPUs stand. Also the greeting of a new connection to a paused machine.
    Paused,
    /// They run again.
    Resumed,
    /// The guest's kernel has panicked; the machine runs on. Also the greeting of a new connection to such a machine.
    GuestPanicked,
    /// The guest has reported a crash and keeps running, usually to write its own dump. Sent again
    /// if a stop code follows. Also the greeting of a new connection from then on.
    GuestCrashed {
        /// What the guest has reported.
        crash: GuestCrash,
    },
    /// The TPM works no more, and will not until the machine is started anew; the machine runs on. Also the greeting of a
    /// new connection to such a machine.
    TpmFailed {
        /// What its process did, or did not do.
        cause: String,
    },
    /// A folder works no more, and will not until the machine is started anew; the machine runs on. Also the greeting of a new connection to such a
    /// machine.
    FolderFailed {
        /// Which, and what its process did, or did not do.
        cause: String,
    },
    /// The machine's lease is over: all vCPUs stand, and disks get no requests. Also the greeting of a new connection to such a machine.
    LeaseOver,
    /// It was extended after all, and they go on.
    LeaseExtended,
    /// There is no room on the host for what the guest writes to a disk: all vCPUs stand, and the disk tries again. Also a greeting.
    NoRoom,
    /// The same for another error, of a disk that is to wait those out, and for an on-demand copy
    /// that cannot fetch or store what the guest needs, and for a disk reset that waits for hung
    /// storage.
    DiskFails {
        /// What the host said.
        cause: String,
    },
    /// No disk waits any more, and they go on.
    RoomFound,
    /// A migration has changed state or made progress. Also the first greeting of a new connection.
    Migration {
        /// The current state.
        migration: MigrationState,
    },
    /// The guest has set its real-time clock. Sent at most every five seconds, and also the greeting
    /// of a new connection from then on.
    RtcChanged {
        /// How far the clock is ahead of the host's UTC.
        offset_seconds: i64,
    },
    /// The complete list of devices that have stopped working; it replaces the previous one. A
    /// device leaves it when the guest resets the device, or when it is removed. Sent at most every
    /// five seconds. Also the greeting of a new connection, unless the list is empty.
    StoppedDevices {
        /// Sorted by name.
        devices: Vec<StoppedDevice>,
    },
    /// The process is about to end.
    Exiting {
        /// Why.
        reason: ExitReason,
    },
}

/// An emulated device that no longer processes requests, while the VM keeps running.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoppedDevice {
    /// The prefix of its metrics, such as `disk.root`, `nic.lan` or `balloon`.
    pub name: String,
    /// Why it stopped.
    pub cause: String,
}

/// A line from the VM process: a reply or an event.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum Message {
    /// Unasked.
    Event(Event),
    /// An answer.
    Reply(Reply),
}

/// Where a machine stands; also the content of the status file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    /// The machine's name.
    pub name: String,
    /// The process.
    pub pid: u32,
    /// Running, paused, or over.
    pub state: State,
    /// Why it ended, once it has.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub exit: Option<ExitReason>,
    /// Since the process began to build the machine.
    pub uptime_ms: u64,
    /// How far the real-time clock is ahead of the host's UTC, in seconds. Present if that is not
    /// zero or the guest has set the clock.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rtc_offset_seconds: Option<i64>,
    /// The crash that the guest has reported, as in [`Event::GuestCrashed`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub crash: Option<Box<GuestCrash>>,
    /// The CD-ROM drives whose trays the guest has opened. Only reported at the exit.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub open_trays: Vec<u8>,
}

impl Status {
    /// Reads a status file: one JSON document, followed by blanks.
    pub fn from_file(content: &[u8]) -> Result<Self, serde_json::Error> {
        serde_json::from_slice(content)
    }
}

/// The states of [`crate::vm`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum State {
    /// Not yet at the first guest instruction.
    Building,
    /// vCPUs run.
    Running,
    /// vCPUs stand.
    Paused,
    /// Over.
    Exited,
}

/// How a machine ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
pub enum ExitReason {
    /// The guest switched itself off (ACPI S5).
    GuestPowerOff,
    /// The guest asked for a reset, or [`Operation::Reset`] did; the supervisor starts the machine anew.
    GuestReset,
    /// The guest's kernel has panicked, and the machine was to end then. Also a reset or power-off
    /// by such a guest after [`Event::GuestCrashed`].
    GuestPanic,
    /// The guest did not start its watchdog anew.
    Watchdog,
    /// A vCPU could not deliver a fault (a crashed guest, or its last resort to reset).
    TripleFault,
    /// [`Operation::Stop`].
    Stopped,
    /// [`Operation::Save`]: it goes on from the file.
    Saved,
    /// [`Operation::HandOver`]: it goes on in another process.
    HandedOver,
    /// It could not be built or run.
    Error {
        /// The chain of causes.
        message: String,
    },
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_wire_form_is_what_the_module_says() {
        let request: Request = serde_json::from_str(r#"{"id":1,"op":"power_button"}"#).unwrap();
        assert_eq!(
            request,
            Request {
                id: 1,
                op: Operation::PowerButton
            }
        );
        let line = r#"{"id":4,"op":{"resize_disk":{"disk":"root","bytes":4096}}}"#;
        let request: Request = serde_json::from_str(line).unwrap();
        let (disk, bytes) = ("root".to_owned(), 4096);
        assert_eq!(request.op, Operation::ResizeDisk { disk, bytes });
        assert_eq!(serde_json::to_string(&request).unwrap(), line);
        let done = Message::Reply(Reply {
            id: 1,
            outcome: Outcome::Result(Answer::Done),
        });
        assert_eq!(
            serde_json::to_string(&done).unwrap(),
            r#"{"id":1,"result":{"kind":"done"}}"#
        );
        let over = Message::Event(Event::Exiting {
            reason: ExitReason::GuestPowerOff,
        });
        let line = r#"{"event":"exiting","reason":{"kind":"guest_power_off"}}"#;
        assert_eq!(serde_json::to_string(&over).unwrap(), line);
        assert_eq!(serde_json::from_str::<Message>(line).unwrap(), over);
        let refused = Message::Reply(Reply {
            id: 2,
            outcome: Outcome::Error(Refusal {
                code: RefusalCode::WrongState,
                message: "m".into(),
            }),
        });
        let line = r#"{"id":2,"error":{"code":"wrong_state","message":"m"}}"#;
        assert_eq!(serde_json::to_string(&refused).unwrap(), line);
        assert_eq!(serde_json::from_str::<Message>(line).unwrap(), refused);
        let status = Message::Reply(Reply {
            id: 3,
            outcome: Outcome::Result(Answer::Status(Status {
                name: "web".into(),
                pid: 7,
                state: State::Exited,
                exit: Some(ExitReason::Error {
                    message: "no".into(),
                }),
                uptime_ms: 5,
                rtc_offset_seconds: Some(-3600),
                crash: Some(Box::default()),
                open_trays: vec![1],
            })),
        });
        let line = serde_json::to_string(&status).unwrap();
        assert_eq!(serde_json::from_str::<Message>(&line).unwrap(), status);
    }
}
