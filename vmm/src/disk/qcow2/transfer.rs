//! Reads and writes of the guest's data.

use std::sync::Mutex;
use std::sync::atomic::Ordering;

use super::followers::Follower;
use super::image::{Image, ImageError, Mapping};
use super::inflate::inflate;
use super::layer::{Layer, read_disk};
use super::pieces::Pieces;
use super::queue::Jobs;
use super::range_lock::{Guard, Mode};
use super::refcounts::Space;
use super::storage::Storage;
use crate::disk::DiskBackend;
use crate::disk::handle::locked;

/// The most clusters that a request locks for changing at once.
pub(super) const RUN_MAX: u64 = 256;

/// What one image holds for a range of the disk.
pub(super) enum Extent {
    Zero,
    Below,
    At(u64),
    Compressed { at: u64, len: u64 },
}

/// Where in the chain a range of the disk is read from.
pub(super) enum Source<'a> {
    Zero,
    /// An image's data, and its offset.
    Data(&'a Storage, u64),
    Raw(&'a Storage),
    Compressed(&'a Image, u64, u64),
    Disk(&'a Mutex<Box<dyn DiskBackend>>),
    Withheld,
}

/// Where a write to a cluster goes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Target {
    /// To this offset, with no change of the mapping.
    InPlace(u64),
    /// To the space that a zero cluster has kept.
    Kept(u64),
    New,
}

impl Image {
    /// The extent at `offset`, and its length of at most `len`.
    pub(super) async fn extent(&self, offset: u64, len: u64) -> Result<(Extent, u64), ImageError> {
        let cluster = self.cluster_size();
        let within = offset & (cluster - 1);
        let first = self.mapping(offset).await?;
        let mut end = cluster - within;
        while end < len {
            let unmapped = self.unmapped(offset + end);
            let is_alike = match (first, self.mapping(offset + end).await?) {
                (Mapping::Data { at, .. }, Mapping::Data { at: next, .. }) => {
                    next == at + within + end
                }
                (Mapping::Zero { .. }, Mapping::Zero { .. }) => true,
                (Mapping::Below, Mapping::Below) => true,
                _ => false,
            };
            if !is_alike {
                break;
            }
            end += unmapped.max(cluster);
        }
        let extent = match first {
            Mapping::Below => Extent::Below,
            Mapping::Zero { .. } => Extent::Zero,
            Mapping::Data { at, .. } => Extent::At(at + within),
            Mapping::Compressed { at, len } => Extent::Compressed { at, len },
        };
        Ok((extent, end.min(len)))
    }

    /// The source of the bytes at `offset`, and for how many of `len` bytes it holds. A backing
    /// file reads as zeroes beyond its end, whatever lies below it.
    pub(super) async fn source(
        &self,
        offset: u64,
        mut len: u64,
    ) -> Result<(Source<'_>, u64), ImageError> {
        let mut image = self;
        loop {
            let extent;
            (extent, len) = image.extent(offset, len).await?;
            let below = match (extent, &image.below) {
                (Extent::Below, Some(below)) => below.get(),
                (Extent::Below | Extent::Zero, _) => return Ok((Source::Zero, len)),
                (Extent::At(at), _) => return Ok((Source::Data(&image.storage, at), len)),
                (Extent::Compressed { at, len: stored }, _) => {
                    return Ok((Source::Compressed(image, at, stored), len));
                }
            };
            let end = below
                .size()
                .min(image.backing_limit.load(Ordering::Relaxed));
            if offset >= end {
                return Ok((Source::Zero, len));
            }
            len = len.min(end - offset);
            match below {
                Layer::Image(lower) => image = &**lower,
                Layer::Raw(storage) => return Ok((Source::Raw(storage), len)),
                Layer::Disk(disk) => return Ok((Source::Disk(disk), len)),
                Layer::Later(_) | Layer::Withheld => return Ok((Source::Withheld, len)),
            }
        }
    }

    /// Fills `into` from `offset` on.
    pub(super) async fn read(&self, offset: u64, into: Pieces<'_>) -> Result<(), ImageError> {
        let clusters = self.clusters_of(offset, into.len());
        let _lock = self.clusters.lock(clusters, Mode::Shared).await;
        self.read_locked(offset, into).await
    }

    async fn read_locked(&self, mut offset: u64, mut into: Pieces<'_>) -> Result<(), ImageError> {
        let (mut jobs, whole) = (Jobs::default(), into.len());
        while !into.is_empty() {
            let (source, len) = self.source(offset, into.len()).await?;
            if len == whole {
                return fetch(source, offset, into.take(len)).await;
            }
            jobs.push(fetch(source, offset, into.take(len)));
            jobs.run_if_full().await?;
            offset += len;
        }
        jobs.run().await
    }

    /// Reads from one compressed cluster. The last one is remembered; none ever changes in place.
    async fn read_compressed(
        &self,
        (at, len): (u64, u64),
        offset: u64,
        into: Pieces<'_>,
    ) -> Result<(), ImageError> {
        let _lock = self.unpacking.lock_one(0).await;
        let is_unpacked = locked(&self.unpacked).0 == at;
        if !is_unpacked {
            let mut packed = vec![0; len as usize];
            self.storage.read(at, Pieces::of(&mut packed)).await?;
            let mut cluster = vec![0; self.cluster_size() as usize];
            // Only the guest's data is damaged, so the image stays writable.
            inflate(&packed, &mut cluster)
                .map_err(|_| ImageError::Corrupt("a compressed cluster cannot be decompressed"))?;
            *locked(&self.unpacked) = (at, cluster);
        }
        into.copy_from(&locked(&self.unpacked).1[(offset % self.cluster_size()) as usize..]);
        Ok(())
    }

    /// Writes `data` from `offset` on.
    pub(super) async fn write(&self, offset: u64, data: Pieces<'_>) -> Result<(), ImageError> {
        self.check_writable()?;
        let clusters = self.clusters_of(offset, data.len());
        if let Some(_lock) = self.clusters.try_lock(clusters, Mode::Shared)
            && let (Target::InPlace(at), len) = self.target(offset, data.len()).await?
            && len == data.len()
        {
            return self.write_in_place(at, data).await;
        }
        Box::pin(self.write_in_parts(offset, data)).await
    }

    /// A partial cluster is a part of its own, so that neighbouring writes wait only for that.
    async fn write_in_parts(
        &self,
        mut offset: u64,
        mut data: Pieces<'_>,
    ) -> Result<(), ImageError> {
        let cluster = self.cluster_size();
        let mut jobs = Jobs::default();
        while !data.is_empty() {
            let len = match (offset % cluster, data.len() / cluster) {
                (0, whole @ 1..) => whole.min(RUN_MAX) * cluster,
                (within, _) => data.len().min(cluster - within),
            };
            jobs.push(self.write_part(offset, data.take(len)));
            jobs.run_if_full().await?;
            offset += len;
        }
        jobs.run().await
    }

    /// Writes whole clusters, or a part of one.
    async fn write_part(&self, mut offset: u64, mut data: Pieces<'_>) -> Result<(), ImageError> {
        let Some(_lock) = self.lock_for_write(offset, &data).await? else {
            return Ok(());
        };
        let mut jobs = Jobs::default();
        while !data.is_empty() {
            let (target, len) = self.target(offset, data.len()).await?;
            let run = data.take(len);
            match target {
                Target::InPlace(at) => jobs.push(self.write_in_place(at, run)),
                Target::Kept(at) => jobs.push(self.write_kept(offset, at, run)),
                Target::New => jobs.push(self.write_new(offset, run)),
            }
            jobs.run_if_full().await?;
            offset += len;
        }
        jobs.run().await
    }

    /// Locks the clusters in the mode that the write needs. Returns `None` if another write has
    /// written the data meanwhile.
    async fn lock_for_write(
        &self,
        offset: u64,
        data: &Pieces<'_>,
    ) -> Result<Option<Guard<'_>>, ImageError> {
        let clusters = self.clusters_of(offset, data.len());
        let is_partial = data.len() < self.cluster_size();
        let follower = is_partial.then(|| self.followers.add(offset, data));
        // Another write may allocate the clusters while this one waits for either mode.
        let mut mode = Mode::Shared;
        loop {
            let lock = self.clusters.lock(clusters.clone(), mode).await;
            if follower.as_ref().is_some_and(Follower::is_done) {
                return Ok(None);
            }
            let needed = match self.is_in_place(offset, data.len()).await? {
                true => Mode::Shared,
                false => Mode::Exclusive,
            };
            if needed == mode {
                return Ok(Some(lock));
            }
            drop(lock);
            mode = needed;
            if mode == Mode::Exclusive {
                self.limit_changes().await?;
            }
        }
    }

    async fn is_in_place(&self, offset: u64, len: u64) -> Result<bool, ImageError> {
        for number in self.clusters_of(offset, len) {
            let mapping = self.mapping(number << self.header.cluster_bits).await?;
            if !matches!(mapping, Mapping::Data { own: true, .. }) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// The target of the bytes at `offset`, and for how many of `len` bytes it continues.
    async fn target(&self, offset: u64, len: u64) -> Result<(Target, u64), ImageError> {
        let cluster = self.cluster_size();
        let within = offset & (cluster - 1);
        // As if the run began with this cluster, `distance` bytes from the start of the request.
        let target = |mapping: Mapping, distance: u64| match mapping {
            Mapping::Data { at, own: true } => Target::InPlace(at.wrapping_sub(distance)),
            Mapping::Zero {
                kept: Some((at, true)),
            } => Target::Kept(at.wrapping_sub(distance)),
            _ => Target::New,
        };
        let first = target(self.mapping(offset).await?, within.wrapping_neg());
        let mut end = cluster - within;
        while end < len && target(self.mapping(offset + end).await?, end) == first {
            end += cluster;
        }
        Ok((first, end.min(len)))
    }

    pub(super) async fn write_in_place(&self, at: u64, data: Pieces<'_>) -> Result<(), ImageError> {
        Ok(self.storage.write(at, data).await?)
    }

    async fn write_kept(&self, offset: u64, at: u64, data: Pieces<'_>) -> Result<(), ImageError> {
        let clusters = self.clusters_of(offset, data.len());
        let space = Space {
            at: at - offset % self.cluster_size(),
            clusters: clusters.end - clusters.start,
            is_zero: false,
        };
        let result = self.fill_and_map(offset, space, data).await;
        result.map_err(|(_, error)| error)
    }

    async fn write_new(&self, mut offset: u64, mut data: Pieces<'_>) -> Result<(), ImageError> {
        let cluster = self.cluster_size();
        while !data.is_empty() {
            // The table comes first in the file, so that it does not interrupt the data.
            self.own_table(offset).await?;
            let clusters = self.clusters_of(offset, data.len());
            let space = self.allocate(clusters.end - clusters.start).await?;
            let run = data.take(space.clusters * cluster);
            if let Err((mapped, error)) = self.fill_and_map(offset, space, run).await {
                let unmapped = space.clusters - mapped;
                self.give_back(space.at + mapped * cluster, unmapped).await;
                return Err(error);
            }
            offset += space.clusters * cluster;
        }
        Ok(())
    }

    /// Writes the clusters, and only then maps them. An error comes with the number of those that
    /// were mapped.
    async fn fill_and_map(
        &self,
        offset: u64,
        space: Space,
        data: Pieces<'_>,
    ) -> Result<(), (u64, ImageError)> {
        let filled = self.fill(offset, space, data).await;
        let followers = filled.map_err(|error| (0, error))?;
        for number in 0..space.clusters {
            let distance = number * self.cluster_size();
            let (at, own) = (space.at + distance, true);
            let mapped = self.map(offset + distance, Mapping::Data { at, own }).await;
            mapped.map_err(|error| (number, error))?;
        }
        self.followers.mark_done(&followers);
        Ok(())
    }

    /// Gives unmapped clusters their whole content: `data`, and around it what the disk reads now.
    /// Returns the followers that are included.
    async fn fill(
        &self,
        offset: u64,
        space: Space,
        data: Pieces<'_>,
    ) -> Result<Vec<u64>, ImageError> {
        let cluster = self.cluster_size();
        if data.len() >= cluster {
            self.storage.write(space.at, data).await?;
            return Ok(Vec::new());
        }
        let start = offset & !(cluster - 1);
        let new = offset - start..offset - start + data.len();
        // The disk may end within the cluster.
        let len = cluster.min(self.size().saturating_sub(start)).max(new.end);
        let old = match (new.start == 0, new.end == len) {
            (true, _) => new.end..len,
            (false, true) => 0..new.start,
            (false, false) => 0..len,
        };
        if space.is_zero {
            let wanted = old.end - old.start;
            let is_zero = old.is_empty() || {
                let (source, len) = self.source(start + old.start, wanted).await?;
                matches!(source, Source::Zero) && len == wanted
            };
            if is_zero {
                self.storage.write(space.at + new.start, data).await?;
                return Ok(Vec::new());
            }
        }
        let mut buffer = self.buffers.take().await;
        let bytes = buffer.bytes();
        let around = Pieces::of(&mut bytes[old.start as usize..old.end as usize]);
        self.read_locked(start + old.start, around).await?;
        data.copy_to(&mut bytes[new.start as usize..]);
        bytes[len as usize..].fill(0);
        let followers = self.followers.apply(start, bytes);
        self.storage.write(space.at, Pieces::of(bytes)).await?;
        Ok(followers)
    }
}

async fn fetch(source: Source<'_>, offset: u64, into: Pieces<'_>) -> Result<(), ImageError> {
    let (storage, at) = match source {
        Source::Data(storage, at) => (storage, at),
        Source::Raw(storage) => (storage, offset),
        Source::Zero => {
            into.zero();
            return Ok(());
        }
        Source::Compressed(image, at, len) => {
            return Box::pin(image.read_compressed((at, len), offset, into)).await;
        }
        Source::Disk(disk) => return Ok(read_disk(disk, offset, &into)?),
        Source::Withheld => return Err(ImageError::Unsupported),
    };
    Ok(storage.read(at, into).await?)
}
