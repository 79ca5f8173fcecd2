//! Takes points in time in a VM's process, and collects its checkpoints when it has exited.

use std::os::fd::AsFd;
use std::time::Duration;

use api::ids::VmId;
use hostd_state::Fault;
use hostd_sys::report::chain;
use vmm::control::Operation;
use vmm::disk::checkpoints::ClosedLogs;

use super::{Entry, Supervisors};
use crate::control::{ControlError, ask_with};
use crate::launch::VmFolder;
use crate::refusals::{outdated, shortened};
use crate::snapshot::{Freeze, while_frozen};
use crate::{Phase, PointInTimeOrder, fault};

/// The process waits for the guest's requests in flight.
const ANSWER_WITHIN: Duration = Duration::from_secs(60);
/// Twice the largest logs that a process writes.
const LOGS_BYTES_MAX: u64 = 16 << 20;

impl Supervisors {
    pub(super) async fn take_point_in_time(
        &self,
        vm: VmId,
        order: PointInTimeOrder,
    ) -> Result<bool, Fault> {
        let folder = VmFolder::of(&self.shared.config.run, vm);
        let control = folder.control();
        let fds = [order.socket.as_fd(), order.scratch.as_fd()];
        let operation = Operation::PointInTime(order.config.clone());
        let take = ask_with(&control, operation, &fds, ANSWER_WITHIN);
        let look = |test: fn(&Entry) -> bool| self.shared.vms().get(&vm).is_some_and(test);
        // The agent of a paused guest cannot answer.
        let (taken, freeze) = if order.quiesce && look(|it| it.phase == Phase::Running) {
            self.shared.update(vm, |entry| entry.held = true);
            let result = while_frozen(vm, &folder, look(Entry::is_frozen_by_user), take).await;
            self.shared.update(vm, |entry| entry.held = false);
            result
        } else {
            (take.await, Freeze::Absent)
        };
        let (quiesced, failed) = (freeze == Freeze::Held, freeze == Freeze::Failed);
        (self.shared).update(vm, |entry| entry.incidents.freeze_failed = failed);
        let retry = "wait for the VM's current operation, then try again";
        taken.map(|_| quiesced).map_err(|error| match error {
            ControlError::Refused(refusal) => outdated(&refusal)
                .unwrap_or_else(|| fault("not_taken", shortened(&refusal.message), retry)),
            error => fault("vm_silent", chain(&error), retry),
        })
    }

    /// A process that did not exit cleanly leaves no complete document.
    pub(super) fn read_checkpoints(&self, vm: VmId) -> Option<ClosedLogs> {
        let path = VmFolder::of(&self.shared.config.run, vm).checkpoints();
        let has_ended = matches!(self.shared.vms().get(&vm)?.phase, Phase::Ended(_));
        if !has_ended || path.metadata().ok()?.len() > LOGS_BYTES_MAX {
            return None;
        }
        serde_json::from_slice(&std::fs::read(path).ok()?).ok()
    }
}
