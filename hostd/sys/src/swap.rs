//! Formats, enables and disables a swap device.
#![allow(unsafe_code)] // UNSAFETY: rustix has no wrappers for swapon(2) and swapoff(2).

use std::ffi::CString;
use std::fs::File;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

use api::units::Mib;

use crate::text;

/// The start of the memory tier's name in the device mapper.
pub const MAPPING_PREFIX: &str = "lqx-tier-";
const PAGE: usize = 4096;
const SIGNATURE: &[u8] = b"SWAPSPACE2";

/// `union swap_header` of `linux/swap.h`, aligned for direct I/O.
#[repr(C, align(4096))]
struct Header([u8; PAGE]);

/// Overwrites the first page of `device`, and lets the kernel swap to it.
///
/// # Errors
/// The device cannot be written, or is smaller than `size`.
pub fn enable(device: &Path, size: Mib) -> io::Result<()> {
    let last_page = u32::try_from((size.0 << 8).saturating_sub(1)).map_err(io::Error::other)?;
    let mut header = Header([0; PAGE]);
    header.0[1024..1028].copy_from_slice(&1_u32.to_ne_bytes());
    header.0[1028..1032].copy_from_slice(&last_page.to_ne_bytes());
    header.0[PAGE - SIGNATURE.len()..].copy_from_slice(SIGNATURE);
    let file = File::options().write(true).open(device)?;
    file.write_all_at(&header.0, 0)?;
    file.sync_all()?;
    drop(file);
    let path = CString::new(device.as_os_str().as_bytes())?;
    // SAFETY: the kernel only reads the terminated string, which outlives the call.
    outcome(unsafe { libc::swapon(path.as_ptr(), 0) })
}

/// Reads all pages back into RAM and releases the device. Pages that cannot be read are no error
/// here: the kernel logs them, and any later access to them fails.
///
/// Call it in a child process, because the OOM killer takes the caller first. The child ends with
/// its parent, which leaves the device enabled.
///
/// # Errors
/// The pages do not fit in RAM, or a signal interrupted the call.
pub fn disable(device: &Path) -> io::Result<()> {
    rustix::process::set_parent_process_death_signal(Some(rustix::process::Signal::KILL))?;
    let path = CString::new(device.as_os_str().as_bytes())?;
    // SAFETY: the kernel only reads the terminated string, which outlives the call.
    outcome(unsafe { libc::swapoff(path.as_ptr()) })
}

/// How much is stored on the device, or `None` if it is not enabled.
pub fn used(device: &Path) -> Option<Mib> {
    text("/proc/swaps").lines().find_map(|line| {
        let mut columns = line.split_whitespace();
        columns.next().filter(|it| Path::new(it) == device)?;
        Some(Mib(columns.nth(2)?.parse::<u64>().ok()? >> 10))
    })
}

/// Whether reading the header from the medium fails or returns other data. A lack of memory or of
/// descriptors says nothing about the medium.
pub fn is_unreadable(device: &Path) -> bool {
    let (mut options, mut header) = (File::options(), Header([0; PAGE]));
    options.read(true).custom_flags(libc::O_DIRECT);
    let Ok(file) = options.open(device) else {
        return false;
    };
    match file.read_exact_at(&mut header.0, 0) {
        Ok(()) => !header.0.ends_with(SIGNATURE),
        Err(error) => error.kind() != io::ErrorKind::OutOfMemory,
    }
}

fn outcome(status: libc::c_int) -> io::Result<()> {
    match status {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}
