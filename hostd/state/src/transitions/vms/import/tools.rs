//! Keeps VMware Tools and guestinfo working in an imported VM.

use api::appliances::{Appliance, VmImport};
use api::guestinfo;

use super::Differences;
use crate::records::{Feature, State, VmRecord};

/// The stored form of `guestinfo.ovfEnv`.
const OVF_KEY: &str = "ovfenv";

/// Gives a VM the source's guestinfo, and turns Tools on if that keeps it from no host.
pub(super) fn keep(state: &State, vm: &mut VmRecord, import: &VmImport, source: &Appliance) {
    let details = &source.details;
    if !details.has_tools || import.no_vmware_tools || !state.has(Feature::VmwareTools) {
        return;
    }
    let mut hosts = state.compute_hosts().filter(|host| host.inventory.kvm);
    vm.vmware_tools = hosts.all(|host| host.supports_tools());
    let mut all = details.guestinfo.clone();
    if let Some(document) = (vm.ovf_environment.as_ref()).filter(|_| details.ovf_in_guestinfo) {
        // The dry run reports a document that does not fit.
        all.remove(OVF_KEY);
        let _ = guestinfo::insert(&mut all, OVF_KEY, &document.0);
    }
    vm.tools.replace(&all);
}

/// Adds what becomes of Tools and guestinfo to a dry run. It names keys, but no values.
pub(super) fn compare(all: &mut Differences, import: &VmImport, source: &Appliance, vm: &VmRecord) {
    let wants_document = source.details.ovf_in_guestinfo && vm.ovf_environment.is_some();
    if !source.details.has_tools || import.no_vmware_tools {
        let is_lost = wants_document || !source.details.guestinfo.is_empty();
        let text = "without VMware Tools, the guest reads no guestinfo and finds OVF properties \
                    only on a CD; cloud-init or an appliance may reset its network";
        return all.remark(&[(is_lost, text)]);
    }
    if vm.vmware_tools {
        all.add(true, "VMware Tools, as the guest agent");
    }
    let keys = Vec::from_iter(vm.tools.guestinfo.keys().map(String::as_str));
    if !keys.is_empty() {
        all.add(true, format!("the guestinfo keys `{}`", keys.join("`, `")));
    }
    all.remark(&[
        (
            !vm.vmware_tools,
            "VMware Tools and guestinfo do not work, because not all hosts support them; run \
             `lqx host vmware-tools` and reboot those hosts, then turn on the VM's `vmware_tools`",
        ),
        (
            wants_document && !keys.contains(&OVF_KEY),
            "the OVF properties do not fit into guestinfo, so they are only on a CD",
        ),
        (
            vm.vmware_tools && vm.os.knows_hyperv(),
            "VMware Tools are untested on Windows, and do not work with virtualization-based \
             security (VBS) on AMD hosts; install the guest agent if they do not answer",
        ),
    ]);
}
