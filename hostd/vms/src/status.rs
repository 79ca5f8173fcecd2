//! What a host knows about the VMs whose processes it has.

use std::collections::BTreeMap;
use std::time::Duration;

use api::ids::{ImageId, TaskId, VmId};
use api::vms::VmExit;
use hostd_state::{Fault, VmReport};

/// The phase of a VM's process.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Phase {
    /// The process builds the machine.
    #[default]
    Starting,
    /// The vCPUs run.
    Running,
    /// The vCPUs are paused.
    Paused,
    /// The process has exited.
    Ended(VmExit),
}

/// A VM that this daemon has launched or adopted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LocalVm {
    /// The VM.
    pub vm: VmId,
    /// The VM's generation at the launch.
    pub generation: u64,
    /// The phase of its process.
    pub phase: Phase,
    /// The time since the launch or adoption.
    pub age: Duration,
    /// The time since its power button was last pressed.
    pub button: Option<Duration>,
    /// Whether the guest's kernel has panicked.
    pub panicked: bool,
    /// The report of a failed TPM or shared folder.
    pub failure: Option<VmReport>,
    /// The report of a pause for a disk.
    pub disk_wait: Option<VmReport>,
    /// Whether the guest hangs, once that is known.
    pub hangs: Option<bool>,
    /// The hot-plug operations by task, each with its result once it has ended.
    pub plugs: BTreeMap<TaskId, Option<Result<(), Fault>>>,
    /// Whether its state is being saved.
    pub saving: Saving,
    /// Whether its process was killed. An unresponsive file server can delay the exit for long.
    pub killed: bool,
}

impl LocalVm {
    /// Whether the guest can no longer execute.
    pub fn has_stopped(&self) -> bool {
        self.killed || matches!(self.phase, Phase::Ended(_))
    }
}

/// What the host knows about a VM beyond [`LocalVm`]. The default describes a VM without a process.
#[derive(Debug, Default)]
pub struct VmDetails {
    /// The ID of its process, until that has exited.
    pub pid: Option<u32>,
    /// The image in each CD-ROM drive, once the process accepts requests.
    pub media: Option<Vec<Option<ImageId>>>,
    /// The generation of its process, if the guest agent has answered since that started.
    pub agent_answered_in: Option<u64>,
    /// The host name that the guest agent last reported. Not trusted.
    pub guest_name: Option<String>,
    /// The offset from UTC to which the guest has set its clock, in seconds. It changes at most
    /// once a minute while the process runs, and is final once the process has exited.
    pub rtc_offset: Option<i64>,
    /// The failures that its process has survived. They remain after the process has exited.
    pub incidents: crate::Incidents,
    /// Whether the guest is paused for lack of space, even if an extension is expected.
    pub is_out_of_space: bool,
    /// Whether this or an earlier daemon may have left its firmware state closed.
    pub may_have_closed_firmware: bool,
}

/// Whether a VM's process is saving its state, after which it exits.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Saving {
    /// No save is known.
    #[default]
    No,
    /// The save is in progress.
    UnderWay,
    /// The save has failed, and the VM keeps running.
    Failed(Fault),
}
