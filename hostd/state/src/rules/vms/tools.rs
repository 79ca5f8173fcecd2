//! Which hosts can run a VM with VMware Tools, and the conditions that concern the guest agent.

use api::FaultCode;
use api::condition::Condition;
use api::ids::HostId;

use crate::records::{Fault, HostRecord, Refused, State, VmRecord};

impl HostRecord {
    /// Whether the host has reported the KVM parameter that VMware Tools need.
    pub(crate) fn supports_tools(&self) -> bool {
        self.cpu.as_ref().is_some_and(|cpu| cpu.vmware_tools)
    }
}

/// Refuses a host on which the guest's VMware Tools would crash.
pub(crate) fn check_host(state: &State, vm: &VmRecord, host: HostId) -> Result<(), Refused> {
    match state.host(host) {
        Some(host) if vm.has_tools() && !host.supports_tools() => Err(Refused::invalid(
            format!(
                "VM `{}` uses VMware Tools, but host `{}` lacks `kvm.enable_vmware_backdoor`",
                vm.name, host.name
            ),
            "enable it with `lqx host vmware-tools` and reboot the host, choose another host, or \
             turn off the VM's `vmware_tools`",
        )),
        _ => Ok(()),
    }
}

impl VmRecord {
    /// The condition of a VM whose guest may have been left frozen.
    pub fn frozen_condition(&self) -> Option<Condition> {
        let since = self.frozen_since?;
        let fault = Fault::new(
            FaultCode::GuestMayBeFrozen,
            "the guest has not confirmed the thaw of its file systems, so they may still be frozen",
            "run `fsfreeze --unfreeze` in the guest, restart its agent or VMware Tools and take a \
             snapshot; or restart the VM",
        );
        Some(fault.condition(since))
    }

    /// The condition of a VM that runs without its VMware Tools.
    pub(crate) fn tools_condition(&self) -> Option<Condition> {
        (self.tools.waived && self.is_up()).then(|| {
            let fault = Fault::new(
                FaultCode::VmwareToolsUnavailable,
                "the VM was started without VMware Tools and guestinfo, because no available host \
                 supported them",
                "move the VM to a host that supports VMware Tools, and restart it there",
            );
            fault.condition(self.placed_at())
        })
    }
}
