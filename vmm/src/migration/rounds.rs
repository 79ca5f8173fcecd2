//! Sends guest memory in rounds, on all streams at once.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use std::{iter, thread};

use super::delta::{CACHE_BYTES, PageCache, Tally};
use super::error::host;
use super::frame::Stream;
use super::link::Socket;
use super::pages::{HUGE_PAGE, Packer, Span, Zeros};
use super::{MigrationError, locked, thread_named};
use crate::dirty::GuestLog;
use crate::dirty::backlog::Backlog;
use crate::memory::GuestMemory;

/// Smaller rounds use the control stream alone: waking more threads would cost more than it saves.
const PARALLEL_BYTES: u64 = 2 << 20;
/// A stream takes at least this much work at a time, and up to the end of a huge page, so that two
/// never fault on the same one.
const UNIT_BYTES: u64 = 256 << 10;
/// How often the dirty rate is measured within a round.
const SAMPLE_EVERY: Duration = Duration::from_secs(1);

/// Follows a round. Called by one stream's thread at a time.
pub trait Observer: Send {
    /// So many bytes are about to be sent.
    fn advance(&mut self, bytes: u64);
    /// Since the last sample or the start of the round, so many bytes were sent and dirtied.
    fn sample(&mut self, copied: u64, dirtied: u64);
}

/// Tracks and sends the memories of a machine until it is dropped.
#[derive(Default)]
pub struct MemorySender {
    memories: Vec<Arc<GuestMemory>>,
    backlogs: Vec<Backlog>,
    /// One for each stream that has been used.
    packers: Vec<Packer>,
    cache: Option<Arc<Mutex<PageCache>>>,
    has_sent_all: bool,
    is_final: bool,
}

impl MemorySender {
    /// Starts tracking, with all memory in the backlog.
    pub fn start(
        memories: &[Arc<GuestMemory>],
        logs: &[Arc<dyn GuestLog>],
    ) -> Result<Self, MigrationError> {
        let backlogs = iter::zip(memories, logs)
            .map(|(memory, log)| Backlog::start(Arc::clone(memory), Arc::clone(log)));
        Ok(Self {
            memories: memories.to_vec(),
            backlogs: backlogs.collect::<Result<_, _>>()?,
            ..Self::default()
        })
    }

    pub fn bytes_left(&self) -> u64 {
        total(&self.backlogs)
    }

    /// Sends deltas in small rounds. The destination must have accepted that feature.
    pub fn enable_deltas(&mut self) {
        self.cache = Some(Arc::new(Mutex::new(PageCache::new(CACHE_BYTES))));
    }

    /// The part of the latest round that passed through the cache.
    pub fn tally(&self) -> Tally {
        let cache = self.cache.as_deref();
        cache.map(|cache| locked(cache).tally).unwrap_or_default()
    }

    /// The bytes of the backlog that deltas are expected to save.
    pub fn expected_saving(&self) -> u64 {
        let (cache, bytes) = (self.cache.as_deref(), self.bytes_left());
        cache.map_or(0, |cache| bytes - locked(cache).estimate(bytes))
    }

    /// Adds the pages that were written since they were sent.
    pub fn collect(&mut self) -> Result<(), MigrationError> {
        Ok(self.backlogs.iter_mut().try_for_each(Backlog::collect)?)
    }

    /// Like [`Self::collect`], once vCPUs and devices have stopped.
    pub fn collect_final(&mut self) -> Result<(), MigrationError> {
        self.is_final = true;
        let mut backlogs = self.backlogs.iter_mut();
        Ok(backlogs.try_for_each(Backlog::collect_final)?)
    }

    /// Sends the backlog, each page at most once.
    pub fn send(
        &mut self,
        control: &mut Stream<Socket>,
        page_streams: &mut [Stream<Socket>],
        observer: &mut dyn Observer,
    ) -> Result<(), MigrationError> {
        let link = Arc::clone(&control.transport.link);
        let is_first = !std::mem::replace(&mut self.has_sent_all, true);
        let zeros = if is_first { Zeros::Skip } else { Zeros::Send };
        let bytes = self.bytes_left();
        let helpers = page_streams.len().min((bytes / PARALLEL_BYTES) as usize);
        if self.packers.len() <= helpers {
            self.packers.resize_with(helpers + 1, Packer::new);
        }
        let uses_cache = !is_first
            && (self.cache.as_deref())
                .is_some_and(|it| locked(it).start_round(bytes, self.is_final));
        for packer in &mut self.packers {
            packer.cache = self.cache.clone().filter(|_| uses_cache);
        }
        // What the guest dirties in the first round says little about its working set, and a round
        // with deltas is judged at its end, by its encoded size.
        let is_sampled = !is_first && !self.is_final && !uses_cache;
        let queue = Mutex::new(Queue {
            backlogs: &mut self.backlogs,
            memory: 0,
            runs: VecDeque::new(),
            sampled: is_sampled.then(|| (Instant::now(), bytes)),
            observer,
        });
        let memories = &self.memories;
        let work = |packer: &mut Packer, stream: &mut Stream<Socket>| {
            let next = || {
                let unit = locked(&queue).next_unit();
                unit.map_err(|error| link.fail(error)).ok().flatten()
            };
            let spans = iter::from_fn(next).flatten();
            if let Err(error) = packer.send(memories, spans, zeros, stream) {
                link.fail(error);
            }
        };
        let (own, others) = self.packers.split_at_mut(1);
        thread::scope(|scope| {
            for (packer, stream) in iter::zip(others, page_streams).take(helpers) {
                let builder = thread_named("migration-pages");
                if let Err(error) = builder.spawn_scoped(scope, || work(packer, stream)) {
                    link.fail(host("start a migration thread")(error));
                }
            }
            work(&mut own[0], control);
        });
        link.check()
    }
}

fn total(backlogs: &[Backlog]) -> u64 {
    backlogs.iter().map(Backlog::bytes).sum()
}

/// The work of one round.
struct Queue<'a> {
    backlogs: &'a mut [Backlog],
    /// The index of the memory that is being swept.
    memory: usize,
    /// Claimed pages that no stream has taken yet.
    runs: VecDeque<Range<u64>>,
    /// The time of the last sample and the backlog then, if this round is sampled.
    sampled: Option<(Instant, u64)>,
    observer: &'a mut dyn Observer,
}

impl Queue<'_> {
    fn next_unit(&mut self) -> Result<Option<Vec<Span>>, MigrationError> {
        while self.runs.is_empty() {
            if self.memory == self.backlogs.len() {
                return Ok(None);
            }
            self.sample()?;
            self.runs = self.backlogs[self.memory].claim()?.into();
            self.memory += usize::from(self.runs.is_empty());
        }
        let (mut spans, mut bytes, mut boundary) = (Vec::new(), 0, 0);
        while let Some(run) = self.runs.front_mut()
            && (bytes < UNIT_BYTES || run.start < boundary)
        {
            boundary = (run.start + 1).next_multiple_of(HUGE_PAGE);
            let end = run.end.min(boundary);
            spans.push((self.memory, run.start..end));
            bytes += end - run.start;
            run.start = end;
            if run.is_empty() {
                self.runs.pop_front();
            }
        }
        self.observer.advance(bytes);
        Ok(Some(spans))
    }

    fn sample(&mut self) -> Result<(), MigrationError> {
        let Some((_, then)) = self.sampled.filter(|(at, _)| at.elapsed() >= SAMPLE_EVERY) else {
            return Ok(());
        };
        let before = total(self.backlogs);
        self.backlogs.iter_mut().try_for_each(Backlog::collect)?;
        let after = total(self.backlogs);
        self.observer.sample(then - before, after - before);
        self.sampled = Some((Instant::now(), after));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixStream;

    use vm_memory::{Bytes, GuestAddress};

    use super::*;
    use crate::dirty::backlog::tests::ManualLog;
    use crate::machine::RamRange;
    use crate::migration::intake::PageSink;
    use crate::migration::link::{Link, STALL_TIMEOUT};

    struct Counter(u64);

    impl Observer for Counter {
        fn advance(&mut self, bytes: u64) {
            self.0 += bytes;
        }

        fn sample(&mut self, _: u64, _: u64) {}
    }

    #[test]
    fn all_streams_together_reproduce_the_memory_and_send_deltas_only_if_enabled() {
        let [whole, deltas] = [false, true].map(bytes_of_rounds);
        assert!(whole[2] > 4_000_000, "{whole:?}");
        assert!(deltas[2] < 100_000 && deltas[4] < 100_000, "{deltas:?}");
    }

    /// Changes one word in each of 1,024 pages before each round, and checks the destination.
    fn bytes_of_rounds(has_deltas: bool) -> [u64; 5] {
        let (start, size) = (0, 20 << 20);
        let ranges = [RamRange { start, size }];
        let [from, to] = [(); 2].map(|()| Arc::new(crate::memory::create(&ranges).unwrap()));
        let log: Arc<dyn GuestLog> = ManualLog::new(&ranges);
        let mut sender = MemorySender::start(std::slice::from_ref(&from), &[log]).unwrap();
        if has_deltas {
            sender.enable_deltas();
        }
        let link = Link::new(STALL_TIMEOUT);
        let sink = PageSink::new(vec![Arc::clone(&to)], Arc::clone(&link));
        let addresses = || (0..size).step_by(5 << 12).map(GuestAddress);
        // The pages become zero, and then get their previous contents back.
        [1u64, 2, 3, 0, 3].map(|value| {
            let before = link.sent();
            addresses().for_each(|at| from.write_obj(at.0 * value, at).unwrap());
            sender.collect().unwrap();
            let (bytes, mut counter) = (sender.bytes_left(), Counter(0));
            thread::scope(|scope| {
                let [mut control, mut others @ ..] = [(); 3].map(|()| {
                    let (near, far) = UnixStream::pair().unwrap();
                    let mut far = Stream::new(Socket::new(far.into(), &link));
                    let sink = &sink;
                    scope.spawn(move || sink.drain(&mut far));
                    Stream::new(Socket::new(near.into(), &link))
                });
                let sent = sender.send(&mut control, &mut others, &mut counter);
                sent.unwrap();
            });
            assert_eq!((counter.0, sender.bytes_left()), (bytes, 0));
            assert!(addresses().all(|at| to.read_obj::<u64>(at).unwrap() == at.0 * value));
            link.sent() - before
        })
    }
}
