//! What a VM process refuses, as it is told to who wanted it. Its words are not trusted.

use hostd_state::Fault;
use vmm::control::{Refusal, RefusalCode};

use super::fault;

/// The longest message taken over from a VM process, in characters.
const MESSAGE_MAX: usize = 500;

/// A device did not come, or go, or change.
pub(super) fn plug_fault(refusal: &Refusal) -> Fault {
    let (code, next) = match refusal.code {
        RefusalCode::NoSlot => (
            "no_free_slot",
            "detach a hot-added device, or stop the VM first",
        ),
        RefusalCode::NotRemovable => ("not_removable", "stop the VM first"),
        RefusalCode::GuestSilent => (
            "guest_silent",
            "check whether the guest is using the resource, or stop the VM first; device removal can be forced",
        ),
        RefusalCode::Malformed
        | RefusalCode::WrongState
        | RefusalCode::Failed
        | RefusalCode::Exists
        | RefusalCode::Unsavable
        | RefusalCode::NotFound => ("not_plugged", "check the host's log, then try again"),
    };
    fault(code, shortened(&refusal.message), next)
}

/// Its state was not written.
pub(super) fn save_fault(refusal: &Refusal) -> Fault {
    let (code, next) = match refusal.code {
        RefusalCode::Unsavable => (
            "not_savable",
            "stop the VM and remove that device, or shut the VM down instead",
        ),
        RefusalCode::NoSlot
        | RefusalCode::NotRemovable
        | RefusalCode::GuestSilent
        | RefusalCode::Malformed
        | RefusalCode::WrongState
        | RefusalCode::Failed
        | RefusalCode::Exists
        | RefusalCode::NotFound => (
            "not_suspended",
            "check that the host's disk has enough free space for the VM's memory, then try again",
        ),
    };
    fault(code, shortened(&refusal.message), next)
}

/// The fault for a request that the process cannot parse. A process can outlive several live
/// updates of its host, and has done nothing when it refuses in this way.
pub(super) fn outdated(refusal: &Refusal) -> Option<Fault> {
    (refusal.code == RefusalCode::Malformed).then(|| {
        fault(
            "vmm_outdated",
            "the VM runs in an older VMM version that does not support this operation",
            "run `lqx vm live-upgrade` for the VM, or migrate or restart it, then try again",
        )
    })
}

/// What it says, without what would harm a terminal.
pub(super) fn shortened(text: &str) -> String {
    text.chars()
        .filter(|c| !c.is_control())
        .take(MESSAGE_MAX)
        .collect()
}
