//! Caches chunks of a chain's deltas in an unnamed local file, so that each is downloaded once.
//!
//! Nothing is evicted: a copy needs a chunk of scattered grains from its start to its end. When the
//! spool cannot grow, the remaining grains are requested from the server as they are needed.
//!
//! The disk may be bound for an encrypted volume, so the file has a key that is never stored.

use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use hostd_sys::tasks::spawn_blocking;
use rustix::fs::{Mode, OFlags};
use tokio::sync::OnceCell;
use tracing::warn;
use vmm::crypt::{self, CryptFile};

use super::file::{REQUEST_BYTES, RemoteFile};
use super::{Priority, RemoteError};
use crate::space::Space;

pub(super) const CHUNK_BYTES: u64 = REQUEST_BYTES;
/// The limit for all spools of a host. They also take at most half of its unreserved space.
pub(super) const BYTES_MAX: u64 = 256 << 30;

/// The index of an extent, and the number of a chunk in its file.
type Key = (usize, u64);
/// A chunk's offset in the spool, or `None` if it could not be stored.
type Slot = Arc<OnceCell<Option<u64>>>;

/// A part of a read that comes from one place in one extent's file.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Piece {
    pub(super) extent: usize,
    pub(super) at: u64,
    pub(super) length: u64,
    /// The offset in the read's buffer.
    pub(super) target: usize,
}

/// The space that the spools of a host share.
pub(super) struct Budget {
    folder: PathBuf,
    bytes_max: u64,
    pub(super) used: AtomicU64,
}

impl Budget {
    pub(super) fn new(folder: PathBuf, bytes_max: u64) -> Self {
        Self {
            folder,
            bytes_max,
            used: AtomicU64::new(0),
        }
    }
}

pub(super) struct Spool {
    store: Arc<Store>,
    slots: Mutex<HashMap<Key, Slot>>,
    is_full: AtomicBool,
}

impl Spool {
    pub(super) fn new(budget: Arc<Budget>) -> Self {
        Self {
            store: Arc::new(Store {
                budget,
                file: OnceLock::new(),
                length: Mutex::new(0),
            }),
            slots: Mutex::default(),
            is_full: AtomicBool::new(false),
        }
    }

    /// Downloads a chunk in the background, unless it is present or the spool is full.
    pub(super) async fn load(&self, key: Key, file: &RemoteFile) -> Result<(), RemoteError> {
        if !self.is_full.load(Relaxed) {
            let slot: Slot = self.slots().entry(key).or_default().clone();
            slot.get_or_try_init(|| self.download(key.1, file)).await?;
        }
        Ok(())
    }

    async fn download(&self, chunk: u64, file: &RemoteFile) -> Result<Option<u64>, RemoteError> {
        let range = chunk * CHUNK_BYTES..file.length.min((chunk + 1) * CHUNK_BYTES);
        let bytes = file.read(range, Priority::Background).await?;
        let store = self.store.clone();
        let stored = spawn_blocking(move || store.append(&bytes)).await;
        let stored = stored.map_err(RemoteError::host)?;
        if let Err(error) = &stored
            && !self.is_full.swap(true, Relaxed)
        {
            warn!(file = ?file.path, %error, "could not cache a delta, so its copy may be slow");
        }
        Ok(stored.ok())
    }

    /// Reads what is present into a new buffer of `length` bytes, without waiting for a download.
    /// Also returns the missing pieces, sorted.
    pub(super) async fn read(
        &self,
        pieces: Vec<Piece>,
        length: usize,
    ) -> Result<(Vec<u8>, Vec<Piece>), RemoteError> {
        let (present, missing) = self.partition(pieces);
        if present.is_empty() {
            return Ok((vec![0; length], missing));
        }
        let store = self.store.clone();
        let read = spawn_blocking(move || store.read(&present, length)).await;
        let read = read.map_err(RemoteError::host)?;
        Ok((read.map_err(RemoteError::host)?, missing))
    }

    /// Splits pieces at chunk boundaries. Those that are present get their offset in the spool.
    fn partition(&self, pieces: Vec<Piece>) -> (Vec<Piece>, Vec<Piece>) {
        let (slots, mut present, mut missing) = (self.slots(), Vec::new(), Vec::<Piece>::new());
        for mut rest in pieces {
            while rest.length > 0 {
                let inside = rest.at % CHUNK_BYTES;
                let length = rest.length.min(CHUNK_BYTES - inside);
                let slot = slots.get(&(rest.extent, rest.at / CHUNK_BYTES));
                match slot.and_then(|slot| slot.get().copied().flatten()) {
                    Some(start) => present.push(Piece {
                        at: start + inside,
                        length,
                        ..rest
                    }),
                    None => missing.push(Piece { length, ..rest }),
                }
                rest.at += length;
                rest.length -= length;
                rest.target += length as usize;
            }
        }
        missing.sort_unstable();
        (present, missing)
    }

    fn slots(&self) -> MutexGuard<'_, HashMap<Key, Slot>> {
        self.slots.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The file, which is created on first use. Its methods block.
struct Store {
    budget: Arc<Budget>,
    file: OnceLock<CryptFile>,
    /// Locked during a write, so that a writeback error reaches the write that caused it.
    length: Mutex<u64>,
}

impl Store {
    fn append(&self, bytes: &[u8]) -> io::Result<u64> {
        // Chunks share no sector, because one may be read while the next is written.
        let (budget, length) = (&self.budget, (bytes.len() as u64).next_multiple_of(512));
        let limit = budget.bytes_max.min(Space::of(&budget.folder)?.left());
        if budget.used.fetch_add(length, Relaxed) + length > limit {
            budget.used.fetch_sub(length, Relaxed);
            return Err(io::ErrorKind::StorageFull.into());
        }
        let mut end = self.length.lock().unwrap_or_else(PoisonError::into_inner);
        let at = *end;
        *end += length;
        let file = self.file()?;
        file.write_all_at(bytes, at)?;
        // After an unnoticed writeback error, the chunk would read as zeroes.
        file.file().sync_data()?;
        Ok(at)
    }

    fn read(&self, pieces: &[Piece], length: usize) -> io::Result<Vec<u8>> {
        let (file, mut buffer) = (self.file()?, vec![0_u8; length]);
        for piece in pieces {
            let into = &mut buffer[piece.target..][..piece.length as usize];
            file.read_exact_at(into, piece.at)?;
        }
        Ok(buffer)
    }

    fn file(&self) -> io::Result<&CryptFile> {
        if let Some(file) = self.file.get() {
            return Ok(file);
        }
        let flags = OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC;
        let file = rustix::fs::open(&self.budget.folder, flags, Mode::RUSR | Mode::WUSR)?;
        let file = CryptFile::new(File::from(file), Some(crypt::Key::generate()?));
        Ok(self.file.get_or_init(|| file))
    }
}

impl Drop for Store {
    fn drop(&mut self) {
        let length = self
            .length
            .get_mut()
            .unwrap_or_else(PoisonError::into_inner);
        self.budget.used.fetch_sub(*length, Relaxed);
        // Freeing a large file takes too long for an async task to wait.
        if let Some(file) = self.file.take() {
            let _ = std::thread::Builder::new().spawn(move || drop(file));
        }
    }
}
