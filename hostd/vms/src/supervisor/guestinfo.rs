//! Gives a running VM its current guestinfo, and notices the values that its guest erases.

use std::fs::File;
use std::os::fd::AsFd;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use api::guestinfo::Guestinfo;
use api::ids::VmId;
use hostd_state::records::vms::ToolsRecord;
use hostd_sys::report::chain;
use rustix::fs::{MemfdFlags, memfd_create};
use tokio::sync::watch;
use tracing::warn;
use vmm::config::GuestInfo;
use vmm::control::Operation;

use super::{PLUG_WITHIN, Shared};
use crate::control::{ControlError, ask_with};
use crate::launch::VmFolder;
use crate::tools;

/// The pause between two reads of the guest's writes, and before a retry.
const PAUSE: Duration = Duration::from_secs(5);

/// The VM's latest record, once the reconciler has supplied it.
pub(super) type Wanted = watch::Receiver<Option<ToolsRecord>>;

/// Runs until the VM's entry is removed.
pub(super) async fn serve(shared: Arc<Shared>, vm: VmId, folder: VmFolder, mut wanted: Wanted) {
    let (mut sent, mut has_failed) = (None, false);
    loop {
        let record = wanted.borrow_and_update().clone();
        let is_at_work = shared.vms().get(&vm).is_some_and(|it| it.is_at_work());
        if let Some(record) = record.filter(|_| is_at_work) {
            let is_sent = sent == Some(record.version);
            let result = exchange(&folder.control(), &record.guestinfo, is_sent).await;
            match &result {
                Ok(keys) if !keys.is_empty() => {
                    let erased = Some((record.version, keys.clone()));
                    shared.update(vm, |entry| entry.health.incidents.erased = erased);
                }
                Err(error) if !has_failed => {
                    warn!(%vm, error = %chain(error), "could not exchange guestinfo; retrying");
                }
                Ok(_) | Err(_) => {}
            }
            has_failed = result.is_err();
            sent = result.is_ok().then_some(record.version);
        }
        if let Ok(Err(_)) = tokio::time::timeout(PAUSE, wanted.changed()).await {
            return;
        }
    }
}

/// Sends the values unless the process has them, and returns the keys that the guest has erased.
async fn exchange(
    control: &Path,
    all: &Guestinfo,
    is_sent: bool,
) -> Result<Vec<String>, ControlError> {
    if !is_sent {
        let file = tools::to_file(all)?;
        ask_with(
            control,
            Operation::SetGuestInfo,
            &[file.as_fd()],
            PLUG_WITHIN,
        )
        .await?;
    }
    if all.values().all(|value| value.0.is_empty()) {
        return Ok(Vec::new());
    }
    let file = memfd_create("guestinfo", MemfdFlags::CLOEXEC).map_err(std::io::Error::from)?;
    ask_with(
        control,
        Operation::ReadGuestInfoWrites,
        &[file.as_fd()],
        PLUG_WITHIN,
    )
    .await?;
    Ok(tools::erased(
        all,
        &GuestInfo::from_file(&File::from(file))?,
    ))
}
