//! Asks a VM's process to save its state and exit.

use std::fs::File;
use std::os::fd::AsFd;
use std::time::Duration;

use hostd_sys::report::chain;
use hostd_sys::tasks::spawn_blocking;
use tracing::{info, warn};
use vmm::control::{Answer, Operation};
use vmm::crypt::Key;

use super::dispatch::VmHandle;
use super::{Activity, RECONNECT};
use crate::control::ControlError;
use crate::refusals::save_fault;

/// How long a save may take before it is requested again. The file is locked meanwhile.
const SAVE_WITHIN: Duration = Duration::from_secs(24 * 3600);

impl VmHandle {
    pub(super) fn begin_save(&self, to: File, key: Option<Key>) {
        let (handle, vm) = (self.clone(), self.vm);
        let mut vms = self.shared.vms();
        let Some(entry) = vms.get_mut(&vm).filter(|it| it.activity == Activity::Idle) else {
            return;
        };
        entry.activity = Activity::Saving;
        let save = key.map_or(Operation::Save, |key| Operation::SaveEncrypted { key });
        entry.spawn(async move {
            handle.await_extension().await;
            let answer = handle.call(save, &[to.as_fd()], SAVE_WITHIN).await;
            // On NFS, closing the file waits for all that the process has written to it.
            let _ = spawn_blocking(move || drop(to)).await;
            let activity = match answer {
                // The process is about to exit, which reports the result.
                Ok(Answer::Saved { stood_ms, .. }) => {
                    return info!(%vm, stood_ms, "VM state saved");
                }
                Ok(_) => return,
                Err(ControlError::Refused(refusal)) => Activity::SaveFailed(save_fault(&refusal)),
                Err(error) => {
                    // If the process is still writing, it holds the file's lock.
                    let error = chain(&error);
                    warn!(%vm, %error, "the VMM did not report the result of saving its state");
                    tokio::time::sleep(RECONNECT).await;
                    Activity::Idle
                }
            };
            handle.update(|entry| entry.activity = activity);
        });
    }
}
