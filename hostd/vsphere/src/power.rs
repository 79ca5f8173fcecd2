//! Power operations: the only calls that change anything on the server.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::error::printable;
use crate::properties::Selection;
use crate::xml::reference;
use crate::{Client, Error, PowerState, fault};

const TASK: Selection<'static> = ("Task", &["info.state", "info.error"]);
const POLL_FIRST: Duration = Duration::from_millis(50);
const POLL_MAX: Duration = Duration::from_secs(1);

impl Client {
    /// Asks the guest to shut down, unless the VM is off. It does not wait: poll
    /// [`Client::vm_state`].
    pub async fn shutdown_guest(&self, id: &str) -> Result<(), Error> {
        self.set_power(id, "ShutdownGuest", PowerState::Off).await
    }

    /// Cuts the VM's power, unless it is off, and waits for the result.
    pub async fn power_off(&self, id: &str) -> Result<(), Error> {
        self.set_power(id, "PowerOffVM_Task", PowerState::Off).await
    }

    /// Starts the VM, unless it is on, and waits for the result.
    pub async fn power_on(&self, id: &str) -> Result<(), Error> {
        self.set_power(id, "PowerOnVM_Task", PowerState::On).await
    }

    async fn set_power(&self, id: &str, method: &str, target: PowerState) -> Result<(), Error> {
        if self.has_power(id, target).await? {
            return Ok(());
        }
        tracing::info!(vm = printable(id), method, "changing a vSphere VM's power");
        let Err(error) = self.run(id, method).await else {
            return Ok(());
        };
        // Somebody else was faster, or the request was sent twice.
        let is_race = matches!(error, Error::InvalidPowerState(_) | Error::ToolsUnavailable);
        if is_race && self.has_power(id, target).await? {
            return Ok(());
        }
        Err(error)
    }

    async fn has_power(&self, id: &str, target: PowerState) -> Result<bool, Error> {
        let state = self.vm_state(id).await?;
        Ok(state.connected && state.power == target)
    }

    /// Calls a method of a VM, and waits for its task if it has one.
    async fn run(&self, id: &str, method: &str) -> Result<(), Error> {
        let this = &reference("_this", "VirtualMachine", id);
        let task = self
            .with_session(|session| async move { session.call(method, this).await })
            .await?;
        if !method.ends_with("_Task") {
            return Ok(());
        }
        let task = &task.text;
        let deadline = Instant::now() + self.timeouts().request;
        let mut pause = POLL_FIRST;
        while Instant::now() < deadline {
            let info = self
                .with_session(|session| async move { session.read(TASK, task).await })
                .await?;
            match info.get("info.state").text.as_str() {
                "success" => return Ok(()),
                "error" => return Err(fault::of_localized(info.get("info.error"))),
                "queued" | "running" => sleep(pause).await,
                _ => {
                    let missing = Error::Protocol(format!("the task of {method} has no state"));
                    return Err(info.fault.clone().unwrap_or(missing));
                }
            }
            pause = (pause * 2).min(POLL_MAX);
        }
        Err(Error::Busy(format!(
            "{method} has not finished; the VM may be waiting for an answer in the vSphere Client"
        )))
    }
}
