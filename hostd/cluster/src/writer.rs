//! The one thread that writes the log: everything in one order, as much as has gathered at once, and nobody told before the disk has it.
//!
//! The disk has it by the `journal`, once that may be used; without it, or when it is full, by a durable commit of the database.
//!
//! After the first failed write nothing is acknowledged any more: a retried fsync may report success for pages that
//! the kernel has dropped. The daemon ends, and finds at its next start what the disk really has.

use std::fmt;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::thread::JoinHandle;

use redb::{Database, Durability, ReadableDatabase, ReadableTable, TableDefinition};
use tokio::sync::mpsc;

use super::journal::Journal;

/// Entries by index.
pub(super) const LOG: TableDefinition<'static, u64, &'static [u8]> = TableDefinition::new("log");
/// Vote, purged and committed log id.
pub(super) const META: TableDefinition<'static, &'static str, &'static [u8]> =
    TableDefinition::new("meta");
/// In [`META`].
pub(super) const VOTE: &str = "vote";
/// In [`META`]: the last entry that was purged.
pub(super) const PURGED: &str = "purged";
/// In [`META`]: the last entry known to be committed.
pub(super) const COMMITTED: &str = "committed";
/// In [`META`]: the number of the journal's last frame that the database has.
const JOURNAL: &str = "journal";

/// Most requests in one transaction: a bound on how long the first of them waits.
const GROUP_MAX: usize = 512;

/// Told once the disk has it, or will not.
pub(super) type Done = Box<dyn FnOnce(Result<(), WriteError>) + Send>;

/// The log could not be written, now or earlier.
#[derive(Debug, Clone, thiserror::Error)]
#[error("could not write the Raft log: {0}")]
pub(super) struct WriteError(pub(super) String);

impl From<WriteError> for io::Error {
    fn from(error: WriteError) -> Self {
        io::Error::other(error)
    }
}

/// One thing to write.
pub(super) enum Write {
    /// The vote.
    Vote(Vec<u8>),
    /// Entries, consecutive.
    Append(Vec<(u64, Vec<u8>)>),
    /// All entries from this index on go.
    Truncate(u64),
    /// All entries up to this index go; the log id of the last of them.
    Purge(u64, Vec<u8>),
    /// Kept until something else is written: it needs no fsync of its own.
    Committed(Vec<u8>),
}

struct Request {
    write: Write,
    done: Option<Done>,
}

/// The handle on the thread.
pub(super) struct Writer {
    requests: mpsc::UnboundedSender<Request>,
    failed: Arc<OnceLock<WriteError>>,
    /// Whether the journal may be used.
    ahead: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl fmt::Debug for Writer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Writer")
            .field("failed", &self.failed.get())
            .finish()
    }
}

impl Writer {
    /// Starts the thread.
    pub(super) fn spawn(db: Arc<Database>, journal: Journal) -> io::Result<Self> {
        let (mut writer, writing) = Self::new(db, journal);
        let thread = std::thread::Builder::new().name("raft-log".to_owned());
        writer.thread = Some(thread.spawn(move || writing.run())?);
        Ok(writer)
    }

    /// Writes in a task instead, which takes so long before and after each transaction.
    #[cfg(test)]
    pub(super) fn in_task(
        db: Arc<Database>,
        journal: Journal,
        mut pause: impl FnMut() -> std::time::Duration + Send + 'static,
    ) -> Self {
        let (writer, mut writing) = Self::new(db, journal);
        hostd_sys::tasks::spawn(async move {
            while let Some(first) = writing.requests.recv().await {
                tokio::time::sleep(pause()).await;
                let tell = writing.write(first);
                tokio::time::sleep(pause()).await;
                tell();
            }
        });
        writer
    }

    fn new(db: Arc<Database>, journal: Journal) -> (Self, Writing) {
        let (requests, gathered) = mpsc::unbounded_channel();
        let failed = Arc::new(OnceLock::new());
        let ahead = Arc::new(AtomicBool::new(false));
        let writer = Self {
            requests,
            failed: failed.clone(),
            ahead: ahead.clone(),
            thread: None,
        };
        let writing = Writing {
            db,
            journal,
            ahead,
            requests: gathered,
            failed,
            committed: None,
        };
        (writer, writing)
    }

    /// From now on the journal is used. Versions that do not know it would miss what is only there.
    pub(super) fn write_ahead(&self) {
        self.ahead.store(true, Ordering::Relaxed);
    }

    /// Hands something over; `done` is told in the order of these calls.
    pub(super) fn write(&self, write: Write, done: Option<Done>) {
        if let Err(mpsc::error::SendError(request)) = self.requests.send(Request { write, done })
            && let Some(done) = request.done
        {
            done(Err(self.reason()));
        }
    }

    /// Whether a write has failed.
    pub(super) fn check(&self) -> Result<(), WriteError> {
        self.failed.get().map_or(Ok(()), |error| Err(error.clone()))
    }

    fn reason(&self) -> WriteError {
        let stopped = || WriteError("the log is closed".to_owned());
        self.failed.get().cloned().unwrap_or_else(stopped)
    }
}

impl Drop for Writer {
    /// Waits until everything handed over is on the disk.
    fn drop(&mut self) {
        let (nobody, _) = mpsc::unbounded_channel();
        drop(std::mem::replace(&mut self.requests, nobody));
        if let Some(thread) = self.thread.take()
            && thread.join().is_err()
        {
            tracing::error!("the Raft log thread panicked");
        }
    }
}

/// The other end of the handle.
struct Writing {
    db: Arc<Database>,
    journal: Journal,
    ahead: Arc<AtomicBool>,
    requests: mpsc::UnboundedReceiver<Request>,
    failed: Arc<OnceLock<WriteError>>,
    /// Not saved yet.
    committed: Option<Write>,
}

impl Writing {
    fn run(mut self) {
        while let Some(first) = self.requests.blocking_recv() {
            self.write(first)();
        }
        // Whoever opens it next need not know the journal.
        let last: Vec<Write> = self.committed.take().into_iter().collect();
        if self.failed.get().is_none()
            && let Err(error) = commit(&self.db, &last, Some(self.journal.last()))
        {
            tracing::warn!(%error, "the Raft log did not close cleanly; the journal holds the missing entries");
        }
    }

    /// The disk has it when this returns.
    fn keep(&mut self, writes: &[Write]) -> Result<(), WriteError> {
        let failed = |error: &dyn fmt::Display| WriteError(error.to_string());
        let ahead = self.ahead.load(Ordering::Relaxed)
            && self
                .journal
                .append(writes)
                .map_err(|error| failed(&error))?;
        let upto = (!ahead).then(|| self.journal.last());
        commit(&self.db, writes, upto).map_err(|error| failed(&error))?;
        if !ahead {
            self.journal.begin_anew();
        }
        Ok(())
    }

    /// Writes what has gathered; what it gives tells those who wait.
    fn write(&mut self, first: Request) -> impl FnOnce() + Send + use<> {
        let mut group = vec![first];
        while group.len() < GROUP_MAX
            && let Ok(next) = self.requests.try_recv()
        {
            group.push(next);
        }
        let mut writes = Vec::with_capacity(group.len());
        let mut waiting = Vec::with_capacity(group.len());
        for Request { write, done } in group {
            match write {
                Write::Committed(_) => self.committed = Some(write),
                write => writes.push(write),
            }
            waiting.extend(done);
        }
        let result = match self.failed.get() {
            Some(error) => Err(error.clone()),
            None if writes.is_empty() => Ok(()),
            None => {
                writes.extend(self.committed.take());
                self.keep(&writes).inspect_err(|error| {
                    tracing::error!(%error, "this host can no longer commit changes");
                    self.failed.get_or_init(|| error.clone());
                })
            }
        };
        move || {
            for done in waiting {
                done(result.clone());
            }
        }
    }
}

/// One transaction, which makes the tables if need be. It is durable when this returns, and all before it, if it says up to which frame of the journal the database has everything.
pub(super) fn commit(
    db: &Database,
    writes: &[Write],
    upto: Option<u64>,
) -> Result<(), redb::Error> {
    let mut transaction = db.begin_write()?;
    // One fsync: redb finds a commit that a power cut left half done by its checksums, and goes back to the one before. The
    // price is that after a cut the whole file is read once at the next start; it holds some thousand entries. Quick repair
    // would save that, and cost a second fsync and a copy of the allocator's state in each commit.
    transaction.set_durability(match upto {
        Some(_) => Durability::Immediate,
        None => Durability::None,
    })?;
    {
        let mut log = transaction.open_table(LOG)?;
        let mut meta = transaction.open_table(META)?;
        for write in writes {
            match write {
                Write::Vote(vote) => {
                    meta.insert(VOTE, vote.as_slice())?;
                }
                Write::Append(entries) => {
                    for (index, entry) in entries {
                        log.insert(index, entry.as_slice())?;
                    }
                }
                Write::Truncate(from) => log.retain_in(*from.., |_, _| false)?,
                Write::Purge(upto, id) => {
                    meta.insert(PURGED, id.as_slice())?;
                    log.retain_in(..=*upto, |_, _| false)?;
                }
                Write::Committed(id) => {
                    meta.insert(COMMITTED, id.as_slice())?;
                }
            }
        }
        if let Some(number) = upto {
            meta.insert(JOURNAL, number.to_le_bytes().as_slice())?;
        }
    }
    transaction.commit()?;
    Ok(())
}

/// What is in the database.
pub(super) struct Found {
    pub(super) vote: Option<Vec<u8>>,
    pub(super) purged: Option<Vec<u8>>,
    pub(super) committed: Option<Vec<u8>>,
    pub(super) last: Option<Vec<u8>>,
}

/// Makes the tables if need be, gives the database what only the journal has, and reads what there is beside the entries.
pub(super) fn prepare(db: &Database, journal: &mut Journal) -> Result<Found, redb::Error> {
    commit(db, &[], None)?;
    let upto = {
        let meta = db.begin_read()?.open_table(META)?;
        let upto = meta.get(JOURNAL)?;
        let upto = upto.and_then(|number| number.value().try_into().ok());
        upto.map_or(0, u64::from_le_bytes)
    };
    for frame in journal.after(upto)? {
        commit(db, &frame, None)?;
    }
    commit(db, &[], Some(journal.last()))?;
    let transaction = db.begin_read()?;
    let meta = transaction.open_table(META)?;
    let log = transaction.open_table(LOG)?;
    let get = |key| {
        meta.get(key)
            .map(|value| value.map(|value| value.value().to_vec()))
    };
    Ok(Found {
        vote: get(VOTE)?,
        purged: get(PURGED)?,
        committed: get(COMMITTED)?,
        last: log.last()?.map(|(_, entry)| entry.value().to_vec()),
    })
}

/// The entries of a range, in order, up to the one that reaches `bytes_max` bytes.
pub(super) fn read(
    db: &Database,
    from: u64,
    until: u64,
    bytes_max: usize,
) -> Result<Vec<Vec<u8>>, redb::Error> {
    let transaction = db.begin_read()?;
    let log = transaction.open_table(LOG)?;
    let (mut entries, mut len) = (Vec::new(), 0);
    for entry in log.range(from..until)? {
        let entry = entry?.1.value().to_vec();
        len += entry.len();
        entries.push(entry);
        if len >= bytes_max {
            break;
        }
    }
    Ok(entries)
}
