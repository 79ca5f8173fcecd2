//! The interface through which the daemon controls VM processes. [`crate::request`] declares the
//! operations on a single VM.

use api::ids::VmId;
use hostd_state::{Fault, State};
use tokio::sync::watch;

use crate::{LocalVm, OpenedVm, Pending, VmDetails, VmNotice, VmPlan, VmRequest, VmResponse};

/// Launches, lists and kills VM processes. The other implementation is `fake::FakeLauncher`.
pub trait Launcher: Send + Sync + 'static {
    /// Starts a VM that is not in [`Self::list`]. Returns once its process exists.
    fn launch(
        &self,
        plan: VmPlan,
        opened: OpenedVm,
    ) -> impl Future<Output = Result<(), Fault>> + Send;

    /// The VMs on this host.
    fn list(&self) -> Vec<LocalVm>;

    /// What the host knows about a VM beyond [`Self::list`]. Does not contact the process.
    fn inspect(&self, vm: VmId) -> VmDetails;

    /// Signals that [`Self::list`] or [`Self::inspect`] may have changed.
    fn changed(&self) -> watch::Receiver<u64>;

    /// Performs an operation and waits for its result.
    fn request<'a>(&'a self, vm: VmId, request: VmRequest<'a>) -> Pending<'a, VmResponse>;

    /// Starts an operation without waiting. Its result, if any, shows in [`Self::list`].
    fn notify(&self, vm: VmId, notice: VmNotice<'_>);

    /// Tells a VM's process to exit, and kills it if it does not. [`Self::list`] shows the exit.
    fn kill(&self, vm: VmId);

    /// Cleans up after a VM whose process has exited.
    fn forget(&self, vm: VmId) -> impl Future<Output = Result<(), Fault>> + Send;

    /// Removes the console output and crash dumps of VMs that have left this host.
    fn retain_outputs(&self, _is_here: impl Fn(VmId) -> bool) {}

    /// Raises the memory limits of VMs that an earlier release has started to those of this one.
    /// Call it with the current state, before any operation on their disks.
    fn update_allowances(&self, _state: &State) {}
}
