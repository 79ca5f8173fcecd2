//! Failures inside a VM that its process survives.

use api::FaultCode;
use api::units::Millis;
use api::vms::VmPhase;
use serde::{Deserialize, Serialize};

use super::VmRecord;

/// A crash that a guest has announced, such as a blue screen.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct GuestCrash {
    /// The run in which it happened.
    pub generation: u64,
    /// When it was reported.
    pub at: Millis,
    /// The stop code and its parameters, in words.
    pub cause: String,
}

impl VmRecord {
    /// Whether a report of a crash or a stopped device would change the record.
    pub fn accepts_incidents(&self) -> bool {
        matches!(self.phase, VmPhase::Running | VmPhase::Paused)
            && self.want() != super::Want::Nothing
    }

    /// Whether a failure of the VM's storage, TPM or folders would become its condition. Such a
    /// failure replaces an incident, because it may be the cause or may block the guest's dump.
    pub fn accepts_failures(&self) -> bool {
        let code = self.condition.as_ref().map(|it| &it.code);
        matches!(
            code,
            None | Some(FaultCode::GuestCrashed | FaultCode::DeviceStopped)
        )
    }

    /// The crash that the guest has announced in its current run.
    pub fn current_crash(&self) -> Option<&GuestCrash> {
        (self.last_crash.as_deref()).filter(|it| it.generation == self.generation)
    }

    /// Whether this crash has been recorded for the current run.
    pub fn knows_crash(&self, cause: &str) -> bool {
        self.current_crash().is_some_and(|it| it.cause == cause)
    }
}
