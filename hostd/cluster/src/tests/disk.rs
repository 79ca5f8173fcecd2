//! A disk whose power fails, and random that fall the same way each time.

use std::fmt;
use std::io;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

use hostd_testing::Random;
use redb::StorageBackend;

use crate::journal::Journal;
use crate::log::Log;
use crate::writer::Writer;

/// What is in the files of a log: its database and its journal.
pub(super) type Files = [Vec<u8>; 2];

/// The journal is soon full.
const JOURNAL_LEN_MAX: u64 = 5 * 4096;

/// A file on a disk with a volatile cache: what was written since the last sync may be there after a cut, or not, in any mixture.
#[derive(Debug, Default, Clone)]
struct File {
    /// With everything that was written.
    now: Vec<u8>,
    durable: Vec<u8>,
    /// What `durable` lacks.
    volatile: Vec<Change>,
}

#[derive(Debug, Clone)]
enum Change {
    Write(usize, Vec<u8>),
    Len(usize),
}

const SECTOR: usize = 512;

impl File {
    fn change(&mut self, change: Change) {
        change.apply(&mut self.now);
        self.volatile.push(change);
    }

    fn sync(&mut self) {
        for change in self.volatile.drain(..) {
            change.apply(&mut self.durable);
        }
    }

    /// After a power cut. Each sector that was not synced made it or did not.
    fn after_cut(&self, random: &mut Random) -> Vec<u8> {
        let mut bytes = self.durable.clone();
        for change in &self.volatile {
            match change {
                Change::Len(_) if random.below_u64(2) == 0 => {}
                Change::Len(_) => change.apply(&mut bytes),
                Change::Write(at, data) => {
                    let mut from = 0;
                    while from < data.len() {
                        let to = data.len().min((from + at) / SECTOR * SECTOR + SECTOR - at);
                        if random.below_u64(2) == 1 {
                            Change::Write(at + from, data[from..to].to_vec()).apply(&mut bytes);
                        }
                        from = to;
                    }
                }
            }
        }
        bytes
    }
}

impl Change {
    fn apply(&self, bytes: &mut Vec<u8>) {
        match self {
            Self::Len(len) => bytes.resize(*len, 0),
            Self::Write(at, data) => {
                if bytes.len() < at + data.len() {
                    bytes.resize(at + data.len(), 0);
                }
                bytes[*at..at + data.len()].copy_from_slice(data);
            }
        }
    }
}

/// One of the files, and after how many changes to either the power fails.
#[derive(Clone)]
pub(super) struct Backend {
    files: Arc<[Mutex<File>; 2]>,
    chosen: usize,
    pub(super) left: Arc<AtomicUsize>,
}

impl fmt::Debug for Backend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Backend")
    }
}

impl Backend {
    /// The database.
    pub(super) fn new(files: Files, left: usize) -> Self {
        let files = files.map(|bytes| {
            Mutex::new(File {
                now: bytes.clone(),
                durable: bytes,
                volatile: Vec::new(),
            })
        });
        Self {
            files: Arc::new(files),
            chosen: 0,
            left: Arc::new(AtomicUsize::new(left)),
        }
    }

    fn journal(&self) -> Self {
        Self {
            chosen: 1,
            ..self.clone()
        }
    }

    fn file(&self) -> MutexGuard<'_, File> {
        self.files[self.chosen].lock().unwrap()
    }

    /// What is there as long as the power is.
    pub(super) fn now(&self) -> Files {
        self.files
            .each_ref()
            .map(|file| file.lock().unwrap().now.clone())
    }

    /// What is there after a power cut.
    pub(super) fn after_cut(&self, random: &mut Random) -> Files {
        let files = self.files.each_ref();
        files.map(|file| file.lock().unwrap().after_cut(random))
    }

    fn spend(&self) -> io::Result<()> {
        let spent = self
            .left
            .fetch_update(Ordering::SeqCst, Ordering::SeqCst, |n| n.checked_sub(1));
        spent.map(|_| ()).map_err(|_| io::Error::other("power cut"))
    }
}

impl StorageBackend for Backend {
    fn len(&self) -> io::Result<u64> {
        Ok(self.file().now.len() as u64)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        let file = self.file();
        let at = offset as usize;
        match file.now.get(at..at + out.len()) {
            Some(part) => {
                out.copy_from_slice(part);
                Ok(())
            }
            None => Err(io::Error::from(io::ErrorKind::UnexpectedEof)),
        }
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.spend()?;
        self.file().change(Change::Len(len as usize));
        Ok(())
    }

    fn sync_data(&self) -> io::Result<()> {
        self.spend()?;
        self.file().sync();
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.spend()?;
        let change = Change::Write(offset as usize, data.to_vec());
        self.file().change(change);
        Ok(())
    }
}

/// Database and journal there; `None` if the database cannot be opened.
pub(super) fn parts(backend: Backend) -> Option<(redb::Database, Journal)> {
    let journal = Journal::new(Box::new(backend.journal()), JOURNAL_LEN_MAX);
    // Small regions: the simulated disk is copied often.
    let mut builder = redb::Builder::new();
    let database = builder.set_cache_size(1 << 20).create_with_backend(backend);
    Some((database.ok()?, journal))
}

pub(super) fn open(backend: Backend) -> Option<Log> {
    let (database, journal) = parts(backend)?;
    Log::with_writer(database, journal, Writer::spawn).ok()
}
