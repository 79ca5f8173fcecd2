//! What this process writes to guest memory itself: the bitmap that vm-memory marks after each of its writes.
#![allow(unsafe_code)] // UNSAFETY: only a zeroed allocation leaves the bitmap's pages untouched.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use vm_memory::bitmap::{Bitmap, RefSlice, WithBitmapSlice};

use super::pages::{PAGE, words_of};

/// Words of the bitmap for each bit of its summary.
const GROUP_WORDS: usize = 64;

/// Which pages of a region were written. While nobody wants to know, a mark is one look at a flag that nobody changes, and there is no
/// bitmap.
#[derive(Debug)]
pub struct Marks {
    are_kept: AtomicBool,
    /// Made when somebody wants to know for the first time.
    levels: OnceLock<Levels>,
    pages: usize,
}

#[derive(Debug)]
struct Levels {
    words: Box<[AtomicU64]>,
    /// A bit for each group of words that may have marks. It is set after the mark and cleared
    /// before it, so that no mark is left without it.
    summary: Box<[AtomicU64]>,
}

fn zeroed(words: usize) -> Box<[AtomicU64]> {
    // SAFETY: all-zero bytes are a valid `AtomicU64`.
    unsafe { Box::new_zeroed_slice(words).assume_init() }
}

impl Marks {
    /// For a region of so many bytes.
    pub fn new(bytes: usize) -> Self {
        Self {
            are_kept: AtomicBool::new(false),
            levels: OnceLock::new(),
            pages: bytes.div_ceil(PAGE as usize),
        }
    }

    pub(super) fn pages(&self) -> usize {
        self.pages
    }

    /// Whether somebody wants to know.
    pub(super) fn are_kept(&self) -> bool {
        self.are_kept.load(Ordering::Acquire)
    }

    /// Keeps marks from now on; false if they are kept already.
    pub(super) fn keep(&self) -> bool {
        let words = self.pages.div_ceil(u64::BITS as usize);
        self.levels.get_or_init(|| Levels {
            words: zeroed(words),
            summary: zeroed(words.div_ceil(GROUP_WORDS * 64)),
        });
        !self.are_kept.swap(true, Ordering::SeqCst)
    }

    pub(super) fn forget(&self) {
        self.are_kept.store(false, Ordering::SeqCst);
    }

    /// Removes all marks, and passes the index and bits of each word that had any to `found`.
    pub(super) fn drain(&self, mut found: impl FnMut(usize, u64)) {
        let Some(Levels { words, summary }) = self.levels.get() else {
            return;
        };
        for (index, groups) in summary.iter().enumerate() {
            let mut groups = groups.swap(0, Ordering::SeqCst);
            while groups != 0 {
                let first = (index * 64 + groups.trailing_zeros() as usize) * GROUP_WORDS;
                groups &= groups - 1;
                for (at, word) in (first..).zip(&words[first..]).take(GROUP_WORDS) {
                    if word.load(Ordering::SeqCst) != 0 {
                        found(at, word.swap(0, Ordering::SeqCst));
                    }
                }
            }
        }
    }

    /// Removes the marks of the pages in a bitmap that begins at the word with index `first`.
    pub(super) fn clear(&self, first: usize, pages: &[u64]) {
        let words = self.levels.get().and_then(|it| it.words.get(first..));
        for (word, bits) in words.into_iter().flatten().zip(pages) {
            if word.load(Ordering::SeqCst) & bits != 0 {
                word.fetch_and(!bits, Ordering::SeqCst);
            }
        }
    }
}

impl<'a> WithBitmapSlice<'a> for Marks {
    type S = RefSlice<'a, Self>;
}

impl Bitmap for Marks {
    fn mark_dirty(&self, offset: usize, len: usize) {
        if !self.are_kept() || len == 0 {
            return;
        }
        let page = PAGE as usize;
        let end = offset.saturating_add(len).div_ceil(page).min(self.pages);
        let Some(Levels { words, summary }) = self.levels.get() else {
            return;
        };
        for (at, bits) in words_of(offset / page..end) {
            if let Some(word) = words.get(at) {
                word.fetch_or(bits, Ordering::SeqCst);
                let group = at / GROUP_WORDS;
                let (groups, bit) = (&summary[group / 64], 1 << (group % 64));
                if groups.load(Ordering::SeqCst) & bit == 0 {
                    groups.fetch_or(bit, Ordering::SeqCst);
                }
            }
        }
    }

    fn dirty_at(&self, offset: usize) -> bool {
        let page = offset / PAGE as usize;
        let words = self.levels.get().map(|levels| &levels.words);
        let word = words.and_then(|words| words.get(page / u64::BITS as usize));
        word.is_some_and(|word| word.load(Ordering::SeqCst) >> (page % 64) & 1 != 0)
    }

    fn slice_at(&self, offset: usize) -> RefSlice<'_, Self> {
        RefSlice::new(self, offset)
    }
}
