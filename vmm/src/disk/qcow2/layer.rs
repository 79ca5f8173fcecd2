//! What lies below an image, and what all layers of a chain share.

use std::io;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex, OnceLock};

use super::buffers::{Aligned, Pool};
use super::cache::Cache;
use super::image::Image;
use super::pieces::Pieces;
use super::queue::{Driver, Queue, block_on};
use super::storage::Storage;
use crate::disk::handle::locked;
use crate::disk::io_uring::Ring;
use crate::disk::{DiskBackend, extents};

/// The length of the buffers for memory that direct I/O cannot use.
const BOUNCE_BYTES: u64 = 128 << 10;

/// The capacity of the table cache for a disk of `size` bytes. With 64 KiB clusters it holds the
/// L2 tables of two full layers up to 1 TiB, and of one up to 2 TiB.
pub(super) fn cache_bytes(size: u64) -> u64 {
    (size / 4096).clamp(1 << 20, 256 << 20)
}

/// Shared by the layers of a chain.
pub(super) struct Context {
    /// Without a queue, calls block.
    pub(super) queue: Option<Queue>,
    /// Slices of L2 tables. Only the top image changes any.
    pub(super) cache: Mutex<Cache>,
    pub(super) bounces: Pool,
    layers: AtomicU32,
}

impl Context {
    /// For a guest's disk: with an io_uring if the kernel allows one.
    pub(super) fn for_disk() -> Arc<Self> {
        let ring = Ring::new().inspect_err(|refused| {
            eprintln!(
                "vmm: io_uring is unavailable ({refused}); the disk uses slower blocking I/O"
            );
        });
        Self::new(ring.ok().map(|ring| Box::new(ring) as _))
    }

    pub(super) fn new(driver: Option<Box<dyn Driver>>) -> Arc<Self> {
        Arc::new(Self {
            queue: driver.map(Queue::new),
            cache: Mutex::new(Cache::new(cache_bytes(0))),
            bounces: Pool::new(BOUNCE_BYTES),
            layers: AtomicU32::new(0),
        })
    }

    /// A new number under which a layer's slices are cached.
    pub(super) fn add_layer(&self) -> u32 {
        self.layers.fetch_add(1, Ordering::Relaxed)
    }

    /// Sizes the cache for a disk of `size` bytes.
    pub(super) fn fit_cache(&self, size: u64) {
        locked(&self.cache).set_capacity(cache_bytes(size));
    }

    /// See [`block_on`].
    pub(super) fn block_on<T>(&self, future: impl Future<Output = T>) -> T {
        block_on(self.queue.as_ref(), future)
    }
}

/// A backing file, with everything below it. It is only read.
pub(super) enum Layer {
    Raw(Storage),
    Image(Arc<Image>),
    /// A backend that does not expose its files. Reading it blocks.
    Disk(Mutex<Box<dyn DiskBackend>>),
    /// Supplied after the image above was opened. Until then it is like `Withheld`.
    Later(Arc<OnceLock<Layer>>),
    /// Exists, but must not be needed: reading it fails.
    Withheld,
}

impl Layer {
    /// The layer itself, or the one that was supplied for it.
    pub(super) fn get(&self) -> &Self {
        match self {
            Self::Later(slot) => slot.get().unwrap_or(self),
            _ => self,
        }
    }

    /// In bytes. The image above reads zeroes beyond it.
    pub(super) fn size(&self) -> u64 {
        match self.get() {
            Self::Raw(storage) => storage.end(),
            Self::Image(image) => image.size(),
            Self::Disk(disk) => locked(disk).size(),
            Self::Later(_) | Self::Withheld => u64::MAX,
        }
    }

    /// Whether it may be given to an image that has no backing file, which then ignores it.
    pub(super) fn is_placeholder(&self) -> bool {
        match self {
            Self::Raw(storage) => storage.end() == 0,
            Self::Withheld => true,
            Self::Image(_) | Self::Disk(_) | Self::Later(_) => false,
        }
    }

    /// See [`Storage::activate`].
    pub(super) fn activate(&self) {
        match self.get() {
            Self::Raw(storage) => storage.activate(),
            Self::Image(image) => image.activate(),
            Self::Disk(_) | Self::Later(_) | Self::Withheld => {}
        }
    }

    /// Moves the layer, which nobody else refers to, to the chain of another context.
    pub(super) fn adopt(&mut self, context: &Arc<Context>) {
        const UNSHARED: &str = "the disk that used this layer is closed";
        match self {
            Self::Raw(storage) => storage.context = Arc::clone(context),
            Self::Image(image) => Arc::get_mut(image).expect(UNSHARED).freeze(context),
            Self::Later(slot) => {
                if let Some(layer) = Arc::get_mut(slot).expect(UNSHARED).get_mut() {
                    layer.adopt(context);
                }
            }
            Self::Disk(_) | Self::Withheld => {}
        }
    }
}

/// Reads from a [`Layer::Disk`].
pub(super) fn read_disk(
    disk: &Mutex<Box<dyn DiskBackend>>,
    offset: u64,
    into: &Pieces<'_>,
) -> io::Result<()> {
    let mut buffer = Aligned::zeroed(into.len());
    extents::read(locked(disk).as_mut(), offset, buffer.bytes())?;
    into.copy_from(buffer.bytes());
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::Access;
    use crate::disk::qcow2::create;
    use crate::disk::raw::RawFile;

    #[test]
    fn the_cache_holds_all_tables_of_a_large_disk_also_after_it_grows() {
        let file = tempfile::tempfile().unwrap();
        create(&file, 64 << 30, None).unwrap();
        let storage = Storage::for_writing(RawFile::new(file.into(), Access::ReadWrite).unwrap());
        let image = Image::open(storage, Access::ReadWrite, None, 0).unwrap();
        let assert_fits = || {
            let capacity = locked(&image.storage.context.cache).capacity();
            let tables = image.size() / image.cluster_size() * 8;
            assert!(capacity >= tables, "{capacity} bytes for {tables}");
        };
        assert_fits();
        image.block_on(image.grow(1 << 40)).unwrap();
        assert_fits();
    }
}
