//! Stops a copy through its [`Progress`], which reaches every loop that writes a new volume.
//!
//! A closed channel cannot be the signal: callers that need no progress keep no receiver.

use std::io;

use api::units::Percent;

use crate::Progress;

/// No report has this value.
const CANCELLED: Percent = Percent(u8::MAX);

/// Makes every later [`report`] fail. The channel's value is then no longer a percentage.
pub fn cancel(progress: &Progress) {
    progress.send_replace(CANCELLED);
}

/// Publishes a percentage.
///
/// # Errors
/// If the copy has been cancelled. It then cleans up as after any failed write.
pub fn report(progress: &Progress, percent: u64) -> io::Result<()> {
    let percent = Percent(percent.min(100) as u8);
    progress
        .send_if_modified(|last| *last != CANCELLED && std::mem::replace(last, percent) != percent);
    if *progress.borrow() == CANCELLED {
        return Err(io::Error::other("cancelled"));
    }
    Ok(())
}
