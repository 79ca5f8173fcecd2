//! Stores the clock offsets that guests have set.

use api::ids::VmId;
use hostd_state::{Command, Feature, State, VmReport};
use hostd_vms::{Launcher, rtc};

use super::vms::VmReconciler;
use super::{Agreed, RoundError};
use crate::network::Links;
use crate::storage::{Images, Volumes};

impl<A, L, V, I, N> VmReconciler<A, L, V, I, N>
where
    A: Agreed,
    L: Launcher,
    V: Volumes,
    I: Images,
    N: Links,
{
    /// Reports the offset of a VM's process if the record has another. The launcher limits how
    /// often the offset of a running guest changes.
    pub(super) async fn store_rtc(&self, vm: VmId, generation: u64) -> Result<(), RoundError> {
        let Some(seconds) = self.hands.launcher.rtc_offset(vm) else {
            return Ok(());
        };
        let is_new = |state: &State| {
            state.vm(vm).is_some_and(|record| {
                state.has(Feature::MachineTypes)
                    && (record.host, record.generation) == (self.host, generation)
                    && record.is_up()
                    && rtc::has_moved(record.rtc_offset_seconds, seconds)
            })
        };
        if !self.agreed.read(is_new) {
            return Ok(());
        }
        let observed = Command::VmObserved {
            vm,
            generation,
            report: VmReport::RtcOffset(seconds),
        };
        Ok(self.agreed.report(observed).await?)
    }
}
