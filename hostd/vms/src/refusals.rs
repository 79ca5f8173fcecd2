//! Turns the errors of a VM process into faults. The process's messages are not trusted.

use api::FaultCode;
use hostd_state::Fault;
use hostd_sys::report::chain;
use vmm::control::{Refusal, RefusalCode};

use crate::control::ControlError;
use crate::fault;

/// The longest message taken over from a VM process, in characters.
const MESSAGE_MAX: usize = 500;
/// The hint of a fault after which the reconciler tries again.
pub(super) const RETRIED: &str = "the host retries automatically";

/// The process has given no usable answer.
pub(super) fn silent(cause: &str) -> Fault {
    fault(FaultCode::VmSilent, shortened(cause), RETRIED)
}

/// The process has refused, or cannot parse the request.
pub(super) fn refused(refusal: &Refusal, code: FaultCode, next: &str) -> Fault {
    outdated(refusal).unwrap_or_else(|| fault(code, shortened(&refusal.message), next))
}

/// A device was not added, removed or changed.
pub(super) fn plug_fault(refusal: &Refusal) -> Fault {
    let (code, next) = match refusal.code {
        RefusalCode::NoSlot => (
            FaultCode::NoFreeSlot,
            "detach a hot-added device, or stop the VM first",
        ),
        RefusalCode::NotRemovable => (FaultCode::NotRemovable, "stop the VM first"),
        RefusalCode::GuestSilent => (
            FaultCode::GuestSilent,
            "check whether the guest is using the resource, or stop the VM first; device removal can be forced",
        ),
        _ => (
            FaultCode::NotPlugged,
            "check the host's log, then try again",
        ),
    };
    refused(refusal, code, next)
}

/// The VM's state was not saved.
pub(super) fn save_fault(refusal: &Refusal) -> Fault {
    let (code, next) = match refusal.code {
        RefusalCode::Unsavable => (
            FaultCode::NotSavable,
            "stop the VM and remove that device, or shut the VM down instead",
        ),
        _ => (
            FaultCode::NotSuspended,
            "check that the host's disk has enough free space for the VM's memory, then try again",
        ),
    };
    refused(refusal, code, next)
}

/// A step of a move or merge has failed. After `vm_silent` the step can be repeated.
pub(super) fn step_fault(error: ControlError, code: FaultCode, next: &str) -> Fault {
    match error {
        // The process is busy, for example with a memory dump.
        ControlError::Refused(refusal) if refusal.code == RefusalCode::WrongState => {
            refused(&refusal, FaultCode::VmSilent, next)
        }
        ControlError::Refused(refusal) => refused(&refusal, code, next),
        error => fault(FaultCode::VmSilent, chain(&error), next),
    }
}

/// The fault for a request that the process cannot parse. A process can outlive several live
/// updates of its host, and has done nothing when it refuses in this way.
pub(super) fn outdated(refusal: &Refusal) -> Option<Fault> {
    (refusal.code == RefusalCode::Malformed).then(|| {
        fault(
            FaultCode::VmmOutdated,
            "the VM runs in an older VMM version that does not support this operation",
            "run `lqx vm live-upgrade` for the VM, or migrate or restart it, then try again",
        )
    })
}

/// Bounds a message, and removes the characters that could control a terminal.
pub(super) fn shortened(text: &str) -> String {
    text.chars()
        .filter(|c| !c.is_control())
        .take(MESSAGE_MAX)
        .collect()
}
