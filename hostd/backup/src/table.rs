//! A growing array that moves to a mapped temporary file when it becomes large.
//!
//! The index of a large repository exceeds a host's memory reserve. The kernel can write the pages
//! of a file out when guests need the memory, which it cannot do with the heap.
#![allow(unsafe_code)] // UNSAFETY: mapping a file has no safe wrapper.

use std::ffi::c_void;
use std::ops::{Deref, DerefMut};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::{fs, io, ptr, slice};

use rustix::fs::{FallocateFlags, Mode, OFlags, fallocate};
use rustix::mm::{MapFlags, ProtFlags, mmap, mmap_anonymous, munmap};

const ANONYMOUS_BYTES_MAX: usize = 8 << 20;
const ACCESS: ProtFlags = ProtFlags::READ.union(ProtFlags::WRITE);

/// `start` is a mapping of its own for `capacity` values, of which the first `len` are written.
pub(crate) struct Table<T> {
    /// Without a directory, no file is used.
    directory: Option<PathBuf>,
    start: *mut T,
    capacity: usize,
    len: usize,
}

// SAFETY: a table owns its values, like a vector.
unsafe impl<T: Send> Send for Table<T> {}
// SAFETY: a shared reference only reads the values.
unsafe impl<T: Sync> Sync for Table<T> {}

impl<T: Copy> Table<T> {
    /// `capacity` must not be zero.
    pub(crate) fn new(directory: Option<PathBuf>, capacity: usize) -> Self {
        let bytes = capacity * size_of::<T>();
        let place = directory.as_ref().filter(|_| bytes > ANONYMOUS_BYTES_MAX);
        // A restore or prune must also work on a host whose disk is full.
        let warn = |error| tracing::warn!(%error, "keeping a large backup index in memory");
        let start = place.and_then(|it| map_file(it, bytes).map_err(warn).ok());
        let start = start.unwrap_or_else(|| {
            // SAFETY: the kernel chooses an unused address.
            unsafe { mmap_anonymous(ptr::null_mut(), bytes, ACCESS, MapFlags::PRIVATE) }
                .expect("memory is available, as for any allocation")
        });
        Self {
            directory,
            start: start.cast(),
            capacity,
            len: 0,
        }
    }

    pub(crate) fn push(&mut self, value: T) {
        if self.len == self.capacity {
            let mut larger = Self::new(self.directory.clone(), 2 * self.capacity);
            self.iter().for_each(|it| larger.push(*it));
            *self = larger;
        }
        // SAFETY: the place is within the mapping, which is aligned to a page.
        unsafe { self.start.add(self.len).write(value) };
        self.len += 1;
    }

    /// Keeps the values that `keep` accepts, in order, and frees the space of the others.
    pub(crate) fn retain(&mut self, keep: impl FnMut(&T) -> bool) {
        let mut kept = Self::new(self.directory.clone(), 1);
        (self.iter().copied().filter(keep)).for_each(|it| kept.push(it));
        *self = kept;
    }
}

fn map_file(directory: &Path, bytes: usize) -> io::Result<*mut c_void> {
    (fs::DirBuilder::new().recursive(true).mode(0o700)).create(directory)?;
    let flags = OFlags::TMPFILE | OFlags::EXCL | OFlags::RDWR | OFlags::CLOEXEC;
    let file = rustix::fs::open(directory, flags, Mode::empty())?;
    // On a full disk, a write to a hole would raise SIGBUS.
    fallocate(&file, FallocateFlags::empty(), 0, bytes as u64)?;
    // SAFETY: the kernel chooses an unused address. The file has no name, so it has no other user.
    Ok(unsafe { mmap(ptr::null_mut(), bytes, ACCESS, MapFlags::SHARED, &file, 0) }?)
}

impl<T> Drop for Table<T> {
    fn drop(&mut self) {
        // SAFETY: this is the whole mapping, and no slice of it outlives the table.
        unsafe { munmap(self.start.cast(), self.capacity * size_of::<T>()) }.ok();
    }
}

impl<T> Deref for Table<T> {
    type Target = [T];

    fn deref(&self) -> &[T] {
        // SAFETY: the first `len` values have been written.
        unsafe { slice::from_raw_parts(self.start, self.len) }
    }
}

impl<T> DerefMut for Table<T> {
    fn deref_mut(&mut self) -> &mut [T] {
        // SAFETY: the first `len` values have been written, and the borrow is exclusive.
        unsafe { slice::from_raw_parts_mut(self.start, self.len) }
    }
}
