//! The files that a volume consists of: one, and with snapshots a tree of them.
//!
//! ```text
//!   0 ◄── 1 ◄── 3        each but the first holds what differs from the one that it lies on
//!         ▲
//!         └──── 4        the head: the only one that is written to
//! ```
//! Every other one belongs to a snapshot and stays as it is. Numbers are given once. A file that
//! leaves the tree is removed as [`crate::transitions::intents`] describes.

mod found;
mod stored;

use serde::{Deserialize, Serialize};

use crate::records::Order;

/// Most files below each other. A VM's process opens 16, one of which may be an image's.
pub const DEPTH_MAX: usize = 15;

/// The files of a volume, by number.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Files {
    head: u32,
    /// The last number that was given.
    last: u32,
    overlays: Vec<Overlay>,
    /// The backing files of a recovered volume, whose snapshots only the former cluster knew.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    inherited: Vec<u32>,
}

/// A file that lies on another one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct Overlay {
    file: u32,
    on: u32,
}

impl Files {
    /// The files of a recovered volume, head first. `None` if they are no valid chain.
    pub(crate) fn recovered(chain: &[u32], last: u32) -> Option<Self> {
        let (head, below) = chain.split_first()?;
        let overlays = chain.iter().zip(below).rev();
        let files = Self {
            head: *head,
            last: chain.iter().copied().fold(last, u32::max),
            overlays: overlays.map(|(&file, &on)| Overlay { file, on }).collect(),
            inherited: below.to_vec(),
        };
        (chain.len() <= DEPTH_MAX && files.fault().is_none()).then_some(files)
    }

    /// The backing files that belong to no snapshot, and so are never merged.
    pub(crate) fn inherited(&self) -> &[u32] {
        &self.inherited
    }

    /// There was never more than one.
    pub fn is_new(&self) -> bool {
        *self == Self::default()
    }

    /// There is one now.
    pub fn is_one(&self) -> bool {
        self.overlays.is_empty()
    }

    /// The file that is written to.
    pub fn head(&self) -> u32 {
        self.head
    }

    /// The number that the next one gets.
    pub fn next(&self) -> u32 {
        self.last.saturating_add(1)
    }

    /// It was one of these files and is none any more.
    pub fn is_over(&self, file: u32) -> bool {
        file <= self.last && !self.all().any(|is| is == file)
    }

    /// Whether these are the files there are, but the first: each that is needed, and none that was never given but perhaps the `next` one.
    pub(crate) fn are(&self, overlays: &[u32], next: Option<u32>) -> bool {
        let there = |overlay: &Overlay| overlays.contains(&overlay.file);
        let given = |file: &u32| *file <= self.last || Some(*file) == next;
        self.overlays.iter().all(there) && overlays.iter().all(given)
    }

    /// All of them.
    pub fn all(&self) -> impl Iterator<Item = u32> {
        std::iter::once(0).chain(self.overlays.iter().map(|overlay| overlay.file))
    }

    /// A file and what lies below it, down to the first.
    pub fn chain(&self, top: u32) -> Vec<u32> {
        let mut chain = vec![top];
        let mut file = top;
        while let Some(on) = self.on(file) {
            // A chain is no longer than there are files.
            if chain.len() > self.overlays.len() {
                break;
            }
            chain.push(on);
            file = on;
        }
        chain
    }

    pub(crate) fn on(&self, file: u32) -> Option<u32> {
        let overlay = self.overlays.iter().find(|overlay| overlay.file == file);
        overlay.map(|overlay| overlay.on)
    }

    /// The files that lie right on this one.
    pub fn over(&self, file: u32) -> Vec<u32> {
        let over = self.overlays.iter().filter(|overlay| overlay.on == file);
        over.map(|overlay| overlay.file).collect()
    }

    /// The next file is there, empty, over `on`, and is the head now. The one before stays only if the next lies on it.
    pub(crate) fn go_on_from(&mut self, on: u32) {
        let file = self.next();
        let old = std::mem::replace(&mut self.head, file);
        if old != on {
            self.overlays.retain(|overlay| overlay.file != old);
        }
        self.overlays.push(Overlay { file, on });
        self.last = file;
    }

    /// The next file did not come to be; its number is used up.
    pub(crate) fn skip(&mut self) {
        self.last = self.next();
    }

    /// A file is not needed for itself any more. What the only one on it held is in it now, and it takes that one's place, whose number
    /// this gives; or nothing was on it, and it is gone.
    pub(crate) fn give_up(&mut self, file: u32) -> Option<u32> {
        let over = self.over(file).first().copied();
        let gone = over.unwrap_or(file);
        self.overlays.retain(|overlay| overlay.file != gone);
        for overlay in &mut self.overlays {
            if overlay.on == gone {
                overlay.on = file;
            }
        }
        if self.inherited.contains(&gone) {
            self.inherited.retain(|it| *it != gone);
            self.inherited.extend(over.map(|_| file));
        }
        if self.head == gone {
            self.head = file;
        }
        over
    }

    /// Leaves only file 0, which now holds the whole disk. The other numbers stay used.
    pub(crate) fn flatten(&mut self) {
        *self = Self {
            last: self.last,
            ..Self::default()
        };
    }

    /// What is wrong with them.
    pub(crate) fn fault(&self) -> Option<&'static str> {
        let mut files: Vec<u32> = self.all().collect();
        files.order();
        if files.windows(2).any(|pair| pair.first() == pair.last()) {
            return Some("a file is listed twice");
        }
        if files.last().is_some_and(|file| *file > self.last) {
            return Some("a file has an unallocated number");
        }
        if !files.contains(&self.head) || !self.over(self.head).is_empty() {
            return Some("the active file is missing or is a backing file");
        }
        let rests = |file: &u32| self.chain(*file).last() == Some(&0);
        (!files.iter().all(rests)).then_some("a backing chain does not end at the base file")
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn the_tree_grows_branches_and_comes_back_to_one_file() {
        let mut files = Files::default();
        files.go_on_from(0);
        files.go_on_from(1);
        assert_eq!(files.chain(files.head()), [2, 1, 0]);
        // Back to the first snapshot: what was written since the second is gone, the second is not.
        files.go_on_from(0);
        assert_eq!((files.chain(3), files.chain(1)), (vec![3, 0], vec![1, 0]));
        assert!(files.is_over(2) && !files.is_over(4));
        assert_eq!(files.over(0), [1, 3]);
        // The second snapshot, on which nothing lies.
        assert_eq!(files.give_up(1), None);
        assert!(files.is_over(1));
        // The first, whose file takes in what was written since.
        assert_eq!(files.give_up(0), Some(3));
        assert!(files.is_one() && files.is_over(3) && !files.is_new());
        assert_eq!((files.head(), files.next()), (0, 4));
        files.skip();
        assert!(files.is_over(4));
        assert_eq!(files.fault(), None);
    }

    #[test]
    fn what_lies_on_a_merged_file_lies_on_what_took_it_in() {
        let mut files = Files::default();
        for on in 0..3 {
            files.go_on_from(on);
        }
        assert_eq!(files.give_up(1), Some(2));
        assert_eq!(files.chain(3), [3, 1, 0]);
        assert_eq!(files.fault(), None);
    }
}
