//! Small writes that wait for a cluster, so that its copy-on-write can include them.
//!
//! A guest that writes sequentially has several writes to each new cluster in flight. Without this,
//! all but the first would be written again, after the whole cluster.

#![allow(unsafe_code)] // UNSAFETY: one request reads the memory of another.

use std::sync::Mutex;

use super::pieces::Pieces;
use crate::disk::handle::locked;

/// The writes to a part of a cluster that have not locked it yet.
#[derive(Default)]
pub(super) struct Followers(Mutex<List>);

#[derive(Default)]
struct List {
    writes: Vec<Write>,
    next_id: u64,
}

struct Write {
    id: u64,
    offset: u64,
    data: Pieces<'static>,
    is_done: bool,
}

/// Keeps a write in the list until it is dropped.
pub(super) struct Follower<'a> {
    followers: &'a Followers,
    id: u64,
}

impl Followers {
    pub(super) fn add<'a>(&'a self, offset: u64, data: &'a Pieces<'_>) -> Follower<'a> {
        let mut list = locked(&self.0);
        let id = list.next_id;
        list.next_id += 1;
        list.writes.push(Write {
            id,
            offset,
            // SAFETY: the copy is only read, and is removed while the follower borrows `data`.
            data: unsafe { Pieces::new(data.list().to_vec()) },
            is_done: false,
        });
        Follower {
            followers: self,
            id,
        }
    }

    /// Applies the writes to a cluster at `start`, which the caller has locked exclusively. Returns
    /// the argument for [`Self::mark_done`].
    pub(super) fn apply(&self, start: u64, cluster: &mut [u8]) -> Vec<u64> {
        let range = start..start + cluster.len() as u64;
        let mut ids = Vec::new();
        for write in &locked(&self.0).writes {
            if !write.is_done && range.contains(&write.offset) {
                write
                    .data
                    .copy_to(&mut cluster[(write.offset - start) as usize..]);
                ids.push(write.id);
            }
        }
        ids
    }

    /// The cluster with these writes is written and mapped.
    pub(super) fn mark_done(&self, ids: &[u64]) {
        if !ids.is_empty() {
            let writes = &mut locked(&self.0).writes;
            writes
                .iter_mut()
                .for_each(|it| it.is_done |= ids.contains(&it.id));
        }
    }
}

impl Follower<'_> {
    /// Whether another write has written this one's data.
    pub(super) fn is_done(&self) -> bool {
        let list = locked(&self.followers.0);
        list.writes.iter().any(|it| it.id == self.id && it.is_done)
    }
}

impl Drop for Follower<'_> {
    fn drop(&mut self) {
        locked(&self.followers.0)
            .writes
            .retain(|it| it.id != self.id);
    }
}
