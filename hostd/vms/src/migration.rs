//! Live migration of VM processes, as the reconciler drives it.
//!
//! ```text
//!   source        send ─► Sending ─► Sent ─► (killed after the commit)
//!                            └─────────┴─ abort ─► Failed: the guest runs here again
//!   destination   receive ─► Receiving ─► Received ─ run ─► Resumed
//!                               └────────────┴─► Failed: the process has exited
//! ```
//! The caller connects the sockets of the two processes and decides between [`Migrator::run`] and
//! [`Migrator::abort`]. Calling both for one migration can run the guest twice.

use std::collections::BTreeMap;
use std::future::Future;
use std::os::fd::OwnedFd;
use std::time::Duration;

use api::FaultCode;
use api::ids::{VmId, VolumeId};
use hostd_state::Fault;
pub use vmm::migration::{BANDWIDTH_MIN, Progress, STREAMS_MAX, SendPhase, Stats};

use super::control::Control;
use super::{OpenedVm, VmPlan, fault};

/// How a VM is sent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SendOptions {
    /// The downtime target.
    pub downtime: Duration,
    /// The pre-copy bandwidth limit, at least [`BANDWIDTH_MIN`]; unlimited by default.
    pub bytes_per_second: Option<u64>,
    /// Volumes whose top file is copied. Both hosts must see the same data in all other files.
    pub mirror: Vec<VolumeId>,
}

/// The state of a VM process's latest migration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MigrationStatus {
    /// The source is copying, or recovering from a failure. Updated twice a second.
    Sending {
        /// How far the copy is.
        progress: Progress,
    },
    /// The source is paused, holds no shared locks and waits to be aborted or killed.
    Sent,
    /// On the source, the guest runs again unless the process has exited. On the destination, the
    /// process has exited.
    Failed(Fault),
    /// The destination waits for the rest of the state.
    Receiving,
    /// The destination has the complete state and waits to be run or killed.
    Received,
    /// The guest runs on the destination.
    Resumed {
        /// What the migration cost.
        stats: Stats,
    },
}

impl MigrationStatus {
    /// A failure with the code `migration_failed`.
    pub fn failed(cause: impl Into<String>) -> Self {
        Self::Failed(fault(
            FaultCode::MigrationFailed,
            cause,
            "check the logs of both hosts, then retry",
        ))
    }

    /// The result of [`Migrator::abort`], with the code `migration_aborted`.
    pub fn aborted() -> Self {
        Self::Failed(fault(
            FaultCode::MigrationAborted,
            "the migration was aborted",
            "the VM keeps running on its host",
        ))
    }

    /// Whether the migration has neither failed nor finished.
    pub fn is_in_progress(&self) -> bool {
        !matches!(self, Self::Failed(_) | Self::Resumed { .. })
    }
}

/// A connection to a destination process that is opened before the pause, for the order to run.
#[derive(Debug, Default)]
pub struct RunChannel(pub(crate) Option<Control>);

/// Moves running VMs between processes. `Launcher::changed` signals every change of status, except
/// for the progress of a copy.
pub trait Migrator: Send + Sync + 'static {
    /// Starts sending a VM over 1 to [`STREAMS_MAX`] Unix stream sockets, the control stream first.
    /// On success, [`Self::status`] describes this migration and no longer an earlier one.
    fn send(
        &self,
        vm: VmId,
        sockets: Vec<OwnedFd>,
        options: SendOptions,
    ) -> impl Future<Output = Result<(), Fault>> + Send;

    /// Starts a process that receives a VM, and returns once the process exists. The VM is listed
    /// as `Phase::Starting`, under the plan's generation, until it runs.
    ///
    /// Shared disks, UEFI variables and TPM state in `opened` are not locked. The plan has a lease,
    /// which may have expired, exactly if [`Self::run`] will be given one.
    fn receive(
        &self,
        plan: VmPlan,
        opened: OpenedVm,
        sockets: Vec<OwnedFd>,
    ) -> impl Future<Output = Result<(), Fault>> + Send;

    /// The state of the VM's latest migration on this host. Until an adopted process has answered,
    /// the VM is `Phase::Starting`, and the status is `None` for a source and `Receiving` for a
    /// destination.
    fn status(&self, vm: VmId) -> Option<MigrationStatus>;

    /// Cancels sending. The status becomes `Failed` once the source has its locks back and runs.
    /// Idempotent. To cancel receiving, kill the destination with `Launcher::kill`.
    fn abort(&self, vm: VmId) -> impl Future<Output = Result<(), Fault>> + Send;

    /// Resumes a received VM with a lease until the given time. The status becomes `Resumed` once
    /// the process holds its locks. Idempotent.
    fn run(
        &self,
        vm: VmId,
        lease_until_ms: Option<u64>,
    ) -> impl Future<Output = Result<(), Fault>> + Send;

    /// Connects to a receiving process for [`Self::run_over`].
    fn open_run_channel(&self, _vm: VmId) -> impl Future<Output = RunChannel> + Send {
        std::future::ready(RunChannel::default())
    }

    /// Like [`Self::run`], without first connecting if the channel still works. `commit` is how
    /// long the decision took, for [`Self::steps`].
    fn run_over(
        &self,
        _channel: RunChannel,
        vm: VmId,
        lease_until_ms: Option<u64>,
        _commit: Duration,
    ) -> impl Future<Output = Result<(), Fault>> + Send {
        self.run(vm, lease_until_ms)
    }

    /// The counters of the VM's migrations on this host, among them each step of the latest pause.
    fn steps(&self, _vm: VmId) -> impl Future<Output = BTreeMap<String, u64>> + Send {
        std::future::ready(BTreeMap::new())
    }
}
