//! Creates the host's side of VMware Tools.

use std::fs::File;
use std::sync::PoisonError;

use super::platform::PlatformDevices;
use super::{BuildError, Context, Core, refused};
use crate::config::GuestInfo;
use crate::devices::vmware::{AgentServer, Tools};
use crate::fds;

/// Creates the device and its agent socket, if the VM has the option.
pub(super) fn create(
    context: &Context,
    core: &Core,
    devices: &mut PlatformDevices,
) -> Result<Option<AgentServer>, BuildError> {
    let Some(config) = &context.plan.config.vmware_tools else {
        return Ok(None);
    };
    let listener = fds::take("the VMware Tools socket", config.agent_fd)?;
    let values = fds::take_optional("the guestinfo file", config.guestinfo_fd)?;
    let writes = fds::take_optional("the guest's guestinfo file", config.writes_fd)?;
    let values = values.map(|fd| GuestInfo::from_file(&fd.into()));
    let values = values.transpose().map_err(BuildError::Tools)?;
    let writes = writes.map(File::from);
    let tools = Tools::new(&values.unwrap_or_default(), writes, &context.metrics);
    let tools = tools.map_err(BuildError::Tools)?;
    if let Some(vcpu) = core.vcpus.first() {
        let vcpu = vcpu.lock().unwrap_or_else(PoisonError::into_inner);
        tools.set_tsc_khz((vcpu.get_tsc_khz()).map_err(refused("get the TSC frequency"))?);
    }
    // The vCPUs call the device directly, because the bus does not carry registers.
    devices.add("vmware-tools", tools.clone(), [])?;
    let server = AgentServer::new(tools, listener);
    server.map(Some).map_err(BuildError::Tools)
}
