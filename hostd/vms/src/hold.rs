//! Keeps VMs wanted running while their host shuts the guests down in order to go down itself.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};

use api::ids::VmId;
use api::vms::VmExit;
use hostd_state::VmReport;
use hostd_sys::lock;

use crate::steps::Step;
use crate::{LocalVm, Phase};

/// While it is held, no VM is launched and no guest's shutdown is reported. The VMs therefore start
/// again after the host's boot, or when the hold ends.
#[derive(Debug, Clone, Default)]
pub struct GuestHold(Arc<Mutex<Hold>>);

#[derive(Debug, Default)]
struct Hold {
    is_held: bool,
    /// The generations whose guests shut down during the last hold.
    to_restart: BTreeSet<(VmId, u64)>,
}

impl GuestHold {
    /// Begins the hold.
    pub fn begin(&self) {
        lock(&self.0).is_held = true;
    }

    /// Ends the hold. The guests among `have` that have shut down boot again.
    pub fn end(&self, have: &[LocalVm]) {
        let down = (have.iter()).filter(|it| it.phase == Phase::Ended(VmExit::GuestPowerOff));
        *lock(&self.0) = Hold {
            is_held: false,
            to_restart: down.map(|it| (it.vm, it.generation)).collect(),
        };
    }

    /// The step to perform instead of `step`, or `None` while it has to wait.
    pub fn admit(&self, step: Step) -> Option<Step> {
        let hold = lock(&self.0);
        match step {
            Step::Launch(_) | Step::Report(_, _, VmReport::Ended(VmExit::GuestPowerOff))
                if hold.is_held =>
            {
                None
            }
            Step::Report(vm, generation, VmReport::Ended(VmExit::GuestPowerOff))
                if hold.to_restart.contains(&(vm, generation)) =>
            {
                let reset = VmReport::Ended(VmExit::GuestReset);
                Some(Step::Report(vm, generation, reset))
            }
            step => Some(step),
        }
    }

    /// Whether steps are being held back. The end of the hold causes no event.
    pub fn is_held(&self) -> bool {
        lock(&self.0).is_held
    }
}
