//! Giving up data: discard, and zeroes without writing them.

#![allow(unsafe_code)] // UNSAFETY: a shared page of zeroes is the source of writes.

use std::ops::Range;

use super::image::{Image, ImageError, Mapping};
use super::pieces::Pieces;
use super::range_lock::Mode;
use super::storage::ZEROES_MAX;
use super::transfer::RUN_MAX;

impl Image {
    /// The range is not needed any more. Only whole clusters are given up.
    pub(super) async fn discard(&self, offset: u64, len: u64) -> Result<(), ImageError> {
        self.check_writable()?;
        let Some(nothing) = self.nothing() else {
            return Ok(());
        };
        let cluster = self.cluster_size();
        let end = self.whole_end(offset + len);
        let mut at = offset.next_multiple_of(cluster);
        while at < end {
            let unmapped = self.unmapped(at);
            if unmapped > 0 {
                at += unmapped;
                continue;
            }
            let run_end = end.min(at + RUN_MAX * cluster);
            self.limit_changes().await?;
            let clusters = self.clusters_of(at, run_end - at);
            let _lock = self.clusters.lock(clusters, Mode::Exclusive).await;
            while at < run_end {
                if self.mapping(at).await? != Mapping::Below {
                    self.map(at, nothing).await?;
                }
                at += cluster;
            }
        }
        Ok(())
    }

    /// Where the last whole cluster before `end` ends. The end of the disk completes a cluster.
    fn whole_end(&self, end: u64) -> u64 {
        let cluster = self.cluster_size();
        if end >= self.size() {
            end.next_multiple_of(cluster)
        } else {
            end & !(cluster - 1)
        }
    }

    /// The mapping of a cluster that reads as zeroes and takes no space, if the image has one.
    fn nothing(&self) -> Option<Mapping> {
        if self.below.is_none() {
            Some(Mapping::Below)
        } else if self.header.version >= 3 {
            Some(Mapping::Zero { kept: None })
        } else {
            None
        }
    }

    /// Makes the range read as zeroes. Its space is freed if `unmap` allows it.
    pub(super) async fn write_zeroes(
        &self,
        offset: u64,
        len: u64,
        unmap: bool,
    ) -> Result<(), ImageError> {
        self.check_writable()?;
        let cluster = self.cluster_size();
        let (mut at, end) = (offset, offset + len);
        while at < end {
            let unmapped = self.unmapped(at);
            if unmapped > 0 && self.below.is_none() {
                at += unmapped;
                continue;
            }
            let run_end = end.min(at - at % cluster + RUN_MAX * cluster);
            self.limit_changes().await?;
            for rest in self.map_zeroes(at..run_end, unmap).await? {
                self.write_real_zeroes(rest).await?;
            }
            at = run_end;
        }
        Ok(())
    }

    /// Zeroes what a mapping can zero, and returns the ranges that have to be written.
    async fn map_zeroes(
        &self,
        range: Range<u64>,
        unmap: bool,
    ) -> Result<Vec<Range<u64>>, ImageError> {
        let cluster = self.cluster_size();
        let clusters = self.clusters_of(range.start, range.end - range.start);
        let _lock = self.clusters.lock(clusters, Mode::Exclusive).await;
        let (mut at, mut rest) = (range.start, Vec::<Range<u64>>::new());
        while at < range.end {
            let end = range.end.min(at - at % cluster + cluster);
            let is_whole = at.is_multiple_of(cluster) && at + cluster <= self.whole_end(range.end);
            let old = self.mapping(at).await?;
            let new = match old {
                Mapping::Below if self.below.is_none() => Some(old),
                Mapping::Zero { kept } if kept.is_none() || !(is_whole && unmap) => Some(old),
                _ if !is_whole => None,
                Mapping::Data { at, own: true } if !unmap => {
                    let kept = Some((at, true));
                    (self.header.version >= 3).then_some(Mapping::Zero { kept })
                }
                _ => self.nothing(),
            };
            match (new, rest.last_mut()) {
                (Some(new), _) if new == old => {}
                (Some(new), _) => self.map(at, new).await?,
                (None, Some(last)) if last.end == at => last.end = end,
                (None, _) => rest.push(at..end),
            }
            at = end;
        }
        Ok(rest)
    }

    async fn write_real_zeroes(&self, mut range: Range<u64>) -> Result<(), ImageError> {
        while !range.is_empty() {
            let len = ZEROES_MAX.min(range.end - range.start);
            // SAFETY: the zeroes are the source of a write.
            let zeroes = unsafe { Pieces::zeroes(len) };
            self.write(range.start, zeroes).await?;
            range.start += len;
        }
        Ok(())
    }
}
