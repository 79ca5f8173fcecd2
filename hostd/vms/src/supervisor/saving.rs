//! Asks a VM's process to save its state and exit.

use std::fs::File;
use std::os::fd::AsFd;
use std::sync::Arc;

use api::ids::VmId;
use hostd_sys::report::chain;
use hostd_sys::tasks::spawn_blocking;
use tracing::{info, warn};
use vmm::control::{Answer, Operation};

use super::{RECONNECT, SAVE_WITHIN, Saving, Supervisors, VmFolder};
use crate::control::{ControlError, ask_with};
use crate::refusals::{outdated, save_fault};

impl Supervisors {
    pub(super) fn begin_save(&self, vm: VmId, to: File, save: Operation) {
        let shared = Arc::clone(&self.shared);
        let path = VmFolder::of(&shared.config.run, vm).control();
        let mut vms = self.shared.vms();
        let Some(entry) = vms.get_mut(&vm) else {
            return;
        };
        if entry.saving != Saving::No || entry.renewing {
            return;
        }
        entry.saving = Saving::UnderWay;
        entry.plugging.spawn(async move {
            shared.await_extension(vm).await;
            let asked = ask_with(&path, save, &[to.as_fd()], SAVE_WITHIN).await;
            // On NFS, closing the file waits for all that the process has written to it.
            let _ = spawn_blocking(move || drop(to)).await;
            let saving = match asked {
                // The process is about to exit, which reports the result.
                Ok(Answer::Saved { stood_ms, .. }) => {
                    return info!(%vm, stood_ms, "VM state saved");
                }
                Ok(_) => return,
                Err(ControlError::Refused(refusal)) => {
                    Saving::Failed(outdated(&refusal).unwrap_or_else(|| save_fault(&refusal)))
                }
                Err(error) => {
                    // If the process is still writing, it holds the file's lock.
                    let error = chain(&error);
                    warn!(%vm, %error, "the VMM did not report the result of saving its state");
                    tokio::time::sleep(RECONNECT).await;
                    Saving::No
                }
            };
            shared.update(vm, |entry| entry.saving = saving);
        });
    }
}
