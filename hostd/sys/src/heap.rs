//! Makes glibc's allocator return large blocks to the kernel.
#![allow(unsafe_code)] // UNSAFETY: `mallopt` has no safe wrapper.

/// Above the size of I/O buffers, which should be reused, and below that of a password hash.
const THRESHOLD_BYTES: libc::c_int = 8 << 20;

/// Fixes the allocator's thresholds. Call it at the start of the process.
///
/// By default, glibc raises them to the size of the largest freed block. Each arena that has
/// hashed a password then keeps Argon2's 19 MiB.
pub fn release_large_blocks() {
    for parameter in [libc::M_MMAP_THRESHOLD, libc::M_TRIM_THRESHOLD] {
        // SAFETY: the call takes no pointer, and these parameters do not affect existing blocks.
        unsafe { libc::mallopt(parameter, THRESHOLD_BYTES) };
    }
}
