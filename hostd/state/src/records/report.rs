//! The observations and faults that hosts report in commands.

use api::FaultCode;
use api::units::{Millis, Percent};
use api::vms::VmExit;
use serde::{Deserialize, Serialize};

use crate::records::refused::Refused;
use crate::records::vms::NicDrops;
use crate::records::vms::machine::ObservedDevice;

/// Why something failed, before it has a time: becomes a condition on the object and the error of its task.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Fault {
    /// Stable, `snake_case`.
    #[cfg_attr(test, schema(value_type = String))]
    pub code: FaultCode,
    /// A sentence: what happened.
    pub cause: String,
    /// A sentence: what happens next, or what to do.
    pub next: String,
    /// The name of the [`Reason`](super::Reason), if code inspects it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[cfg_attr(test, schema(value_type = Option<String>))]
    pub reason: Option<Box<str>>,
}

impl From<Refused> for Fault {
    fn from(refused: Refused) -> Self {
        Self {
            reason: refused.reason,
            ..Self::new(refused.code.into(), refused.message, refused.hint)
        }
    }
}

impl Fault {
    /// A fault whose reason no code inspects.
    pub fn new(code: FaultCode, cause: impl Into<String>, next: impl Into<String>) -> Self {
        Self {
            code,
            cause: cause.into(),
            next: next.into(),
            reason: None,
        }
    }

    /// As the condition of an object.
    pub(crate) fn condition(&self, since: Millis) -> api::condition::Condition {
        api::condition::Condition {
            code: self.code.clone(),
            cause: self.cause.clone(),
            since,
            next: self.next.clone(),
            reason: self.reason.clone(),
        }
    }
}

/// What a host observed of an image, a volume or a network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum Report {
    /// Under way.
    Progress(Percent),
    /// As wanted.
    Ready,
    /// Could not be made, or is damaged.
    Failed(Fault),
}

/// What a host observed of a VM.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum VmReport {
    /// Its process is being made.
    Starting,
    /// Its vCPUs run.
    Running,
    /// Its vCPUs stand still.
    Paused,
    /// Its process is gone.
    Ended(VmExit),
    /// No process came to be.
    LaunchFailed(Fault),
    /// No process can come to be yet: what it needs is away, or still locked by a host that was lost. It is tried again.
    Waits(Fault),
    /// Its guest's kernel has panicked, and its process lives.
    Panicked,
    /// A storage server has released the locks of the VM's process, whose disks now fail.
    LocksLost,
    /// Its TPM works no more, and its process lives.
    TpmFailed {
        /// Why.
        cause: String,
    },
    /// A folder works no more, and its process lives.
    FolderFailed {
        /// Which, and why.
        cause: String,
    },
    /// It stands, for there is no room for what its guest writes.
    NoRoom,
    /// It stands, for a disk waits another error out.
    DiskFails {
        /// What its host said.
        cause: String,
    },
    /// No disk waits any more, and it goes on.
    RoomFound,
    /// Its guest hangs, and its process lives.
    GuestHangs,
    /// It does not any more.
    GuestGoesOn,
    /// Its state could not be written; it goes on.
    NotSuspended(Fault),
    /// Its guest's agent has answered, for the first time in this run. Told of those that others start after.
    AgentAnswered,
    /// The disks, NICs and passthrough devices of its process. Reported before a hot-add ends, and
    /// for a VM without stored PCI slots.
    Devices(Vec<ObservedDevice>),
    /// The guest has set its real-time clock to this many seconds from UTC.
    RtcOffset(i64),
    /// The guest had ejected a disc when it rebooted or powered off.
    Ejected {
        /// The index of the CD-ROM drive.
        drive: u8,
        /// The disc in its open tray.
        image: api::ids::ImageId,
    },
    /// The guest has announced a crash. It keeps running, so that it can write its own dump.
    GuestCrashed {
        /// The stop code and its parameters.
        cause: String,
    },
    /// A virtual device has stopped until the guest resets it.
    DeviceStopped {
        /// Which device, and why.
        cause: String,
    },
    /// All virtual devices work again.
    DevicesRecovered,
    /// Anti-spoofing drops frames of a NIC.
    FramesDropped(NicDrops),
    /// Anti-spoofing no longer drops frames.
    FramesPass,
    /// Whether the guest's file systems may have been left frozen.
    MayBeFrozen(bool),
    /// The guest agent has reported the computer name of the answer file.
    WindowsNamed,
    /// The host has replaced the CD of the answer file with an empty one.
    AnswerFileRemoved,
    /// The guest has not shut down in the time that a request gave it.
    ShutdownIgnored {
        /// Identifies the request.
        revision: u64,
    },
    /// The guest has erased values of its guestinfo.
    GuestinfoErased {
        /// The version of the guestinfo that the guest had.
        version: u64,
        /// The keys.
        keys: Vec<String>,
    },
}
