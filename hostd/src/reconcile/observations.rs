//! Reports what a VM's process has seen besides its phase: a crash of its guest, a device that has
//! stopped, and the clock offset that the guest has set.

use api::FaultCode;
use api::ids::VmId;
use hostd_state::records::Feature;
use hostd_state::{Command, VmRecord, VmReport};
use hostd_vms::{Incidents, Launcher, VmNotice, rtc};

use super::vms::VmLoop;
use super::{Agreed, RoundError};
use crate::vms::BackendTypes;

impl<A: Agreed, B: BackendTypes> VmLoop<A, B> {
    /// The reports that the VM's record lacks. The launcher limits how often a guest can cause one.
    pub(super) fn observations(&self, vm: VmId, generation: u64) -> Vec<VmReport> {
        let launcher = &self.backends.launcher;
        let details = launcher.inspect(vm);
        let (offset, incidents) = (details.rtc_offset, details.incidents);
        self.agreed.read(|state| {
            let is_current =
                |it: &&VmRecord| (it.host, it.generation) == (self.host, generation) && it.is_up();
            let Some(record) = state.vm(vm).filter(is_current) else {
                return Vec::new();
            };
            let offset =
                offset.filter(|seconds| rtc::has_moved(record.rtc_offset_seconds, *seconds));
            let mut reports = incident_reports(record, incidents);
            reports.extend(offset.map(VmReport::RtcOffset));
            if let Some(wanted) =
                awaited_name(record).filter(|_| state.has(Feature::AnswerFileExpiry))
            {
                launcher.notify(vm, VmNotice::RefreshGuestName);
                // VMware Tools append the domain.
                let name = details
                    .guest_name
                    .as_deref()
                    .and_then(|it| it.split('.').next());
                if name.is_some_and(|it| it.eq_ignore_ascii_case(wanted)) {
                    reports.push(VmReport::WindowsNamed);
                }
            }
            reports
        })
    }

    pub(super) async fn store_observations(
        &self,
        vm: VmId,
        generation: u64,
    ) -> Result<(), RoundError> {
        for report in self.observations(vm, generation) {
            let observed = Command::VmObserved {
                vm,
                generation,
                report,
            };
            self.agreed.report(observed).await?;
        }
        Ok(())
    }
}

/// The computer name that Windows Setup has yet to give the guest.
fn awaited_name(vm: &VmRecord) -> Option<&str> {
    vm.windows().filter(|it| it.awaits_name())?;
    vm.cloud_init.as_ref()?.config.hostname.as_deref()
}

fn incident_reports(vm: &VmRecord, incidents: Incidents) -> Vec<VmReport> {
    if !vm.accepts_incidents() {
        return Vec::new();
    }
    let crash = incidents.crash.filter(|cause| !vm.knows_crash(cause));
    let device = match (incidents.stopped_device, &vm.condition) {
        (Some(cause), None) => Some(VmReport::DeviceStopped { cause }),
        (None, Some(it)) if it.code == FaultCode::DeviceStopped => Some(VmReport::DevicesRecovered),
        _ => None,
    };
    let crash = crash.map(|cause| VmReport::GuestCrashed { cause });
    let frozen = incidents.may_be_frozen;
    let frozen = (frozen != vm.frozen_since.is_some()).then_some(VmReport::MayBeFrozen(frozen));
    let erased = incidents.erased.filter(|it| it.0 == vm.tools.version);
    let erased = erased.map(|(version, keys)| VmReport::GuestinfoErased { version, keys });
    [crash, device, frozen, erased]
        .into_iter()
        .flatten()
        .collect()
}
