//! The memory of a transfer: a list of buffers that is consumed from the front.

#![allow(unsafe_code)] // UNSAFETY: guest memory is known by address only; see `DiskBackend::submit`.

use std::marker::PhantomData;

use crate::disk::IoVec;

/// Buffers that a request moves data from or to.
#[derive(Debug)]
pub(super) struct Pieces<'a> {
    list: Vec<IoVec>,
    len: u64,
    memory: PhantomData<&'a mut [u8]>,
}

impl<'a> Pieces<'a> {
    /// A request's buffers.
    ///
    /// # Safety
    /// For `'a`, the memory stays mapped, readable and (if it is read into) writable.
    pub(super) unsafe fn new(mut list: Vec<IoVec>) -> Self {
        list.retain(|buffer| !buffer.is_empty());
        Self {
            len: list.iter().map(|buffer| buffer.len() as u64).sum(),
            list,
            memory: PhantomData,
        }
    }

    /// Memory of our own.
    pub(super) fn of(bytes: &'a mut [u8]) -> Self {
        // SAFETY: `bytes` is borrowed mutably for `'a`.
        unsafe { Self::new(vec![IoVec::new(bytes.as_mut_ptr(), bytes.len())]) }
    }

    /// `len` zeroes that take no memory.
    ///
    /// # Safety
    /// The result is only ever the source of a write.
    pub(super) unsafe fn zeroes(len: u64) -> Self {
        #[repr(align(4096))]
        struct Page([u8; 4096]);
        static ZEROES: Page = Page([0; 4096]);
        let page = |at| IoVec::new(ZEROES.0.as_ptr().cast_mut(), 4096.min(len - at) as usize);
        // SAFETY: the page is always readable, and the caller does not write to it.
        unsafe { Self::new((0..len).step_by(4096).map(page).collect()) }
    }

    /// In bytes.
    pub(super) fn len(&self) -> u64 {
        self.len
    }

    pub(super) fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// The form that system calls take.
    pub(super) fn list(&self) -> &[IoVec] {
        &self.list
    }

    /// Removes and returns the first `len` bytes, or all if there are fewer.
    pub(super) fn take(&mut self, len: u64) -> Self {
        let len = len.min(self.len);
        let list = if len == self.len {
            std::mem::take(&mut self.list)
        } else {
            let (mut front, mut left) = (Vec::new(), len as usize);
            for buffer in &self.list {
                if left == 0 {
                    break;
                }
                let here = buffer.len().min(left);
                front.push(IoVec::new(buffer.start(), here));
                left -= here;
            }
            front
        };
        self.skip(len);
        let memory = PhantomData;
        Self { list, len, memory }
    }

    /// Removes the first `len` bytes.
    pub(super) fn skip(&mut self, len: u64) {
        IoVec::advance(&mut self.list, len as usize);
        self.len = self.len.saturating_sub(len);
    }

    /// Fills the memory with zeroes.
    pub(super) fn zero(&self) {
        for buffer in &self.list {
            // SAFETY: `new` requires memory that is read into to be writable.
            unsafe { buffer.start().write_bytes(0, buffer.len()) };
        }
    }

    /// Copies `data` into the memory, as far as both go.
    pub(super) fn copy_from(&self, mut data: &[u8]) {
        for buffer in &self.list {
            let (now, rest) = data.split_at(buffer.len().min(data.len()));
            // SAFETY: the memory is writable, and `data` is not part of it.
            unsafe { std::ptr::copy_nonoverlapping(now.as_ptr(), buffer.start(), now.len()) };
            data = rest;
        }
    }

    /// Copies the memory into `data`, as far as both go.
    pub(super) fn copy_to(&self, mut data: &mut [u8]) {
        for buffer in &self.list {
            let (now, rest) = data.split_at_mut(buffer.len().min(data.len()));
            // SAFETY: the memory is readable, and `data` is not part of it.
            unsafe { std::ptr::copy_nonoverlapping(buffer.start(), now.as_mut_ptr(), now.len()) };
            data = rest;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn content(pieces: &Pieces<'_>) -> Vec<u8> {
        let mut bytes = vec![0xee; pieces.len() as usize];
        pieces.copy_to(&mut bytes);
        bytes
    }

    #[test]
    fn the_front_is_taken_across_buffers() {
        let mut bytes = [1_u8; 10];
        let (left, right) = bytes.split_at_mut(4);
        let list = [left, right].map(|part| IoVec::new(part.as_mut_ptr(), part.len()));
        // SAFETY: the array outlives the pieces.
        let mut pieces = unsafe { Pieces::new(list.to_vec()) };
        let front = pieces.take(6);
        assert_eq!((front.len(), pieces.len()), (6, 4));
        front.copy_from(&[2, 3, 4, 5, 6, 7, 8]);
        pieces.zero();
        assert_eq!(content(&front), [2, 3, 4, 5, 6, 7]);
        let mut front = pieces.take(9);
        assert_eq!((content(&front), pieces.is_empty()), (vec![0; 4], true));
        let mut front = front.take(3);
        assert_eq!(content(&front), [0; 3]);
        let front = front.take(0);
        assert!(front.is_empty() && front.list().is_empty());
        assert_eq!(bytes, [2, 3, 4, 5, 6, 7, 0, 0, 0, 0]);
    }
}
