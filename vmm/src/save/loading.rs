//! A guest runs on while its memory is still in the file in which it was saved.
//!
//! ```text
//!   somebody waits for a page ─► its piece is read, checked, put in place ─► they go on
//!   nobody does ───────────────► the next piece … ─► no piece left: memory as any other
//! ```
//! Each piece is read once: what the guest has written to a page since is not overwritten, and what it has given back to the host comes at most once
//! more. Pages are filled through another mapping of the same memory ([`crate::memory::userfault`]).
//!
//! **Who reads memory past its mapping** (to save it, or to hand it over) would find zeroes where nothing has been read yet, and so has to
//! [wait](Arrival::wait) first.
//!
//! **A page that cannot be read is as a power cut:** the machine ends at once, and whoever waits for the page waits until the process has ended. To
//! let them go on with anything else could write it to a disk.

use std::fs::File;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError, mpsc};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use vm_memory::{Bytes, GuestAddress};

use super::format::FormatError;
use super::memory::{Image, PAGE, PIECE};
use crate::control::ExitReason;
use crate::event_loop::{EventLoop, Interest, Token, Wake};
use crate::exit::ExitSignal;
use crate::memory::residency::count_pages;
use crate::memory::userfault::Faults;
use crate::memory::{self, GuestMemory, HUGE_PAGE};
use crate::metrics::{Counter, Registry};
use crate::report::chain;
use crate::seccomp::{self, ThreadKind};

const STACK_BYTES: usize = 256 << 10;
/// Who has waited for a page probably waits for another one soon. What nobody has asked for comes after this, and costs the guest nothing where the
/// host has few CPUs.
const QUIET: Duration = Duration::from_millis(20);
/// After this time the rest is loaded without pauses, or a busy guest could delay it for hours.
const QUIET_DURING: Duration = Duration::from_secs(1);
/// How often somebody who waits for all of it looks whether the machine ends.
const LOOK_EVERY: Duration = Duration::from_millis(100);
const FAULTS: Token = Token::Part(0);
const STOP: Token = Token::Part(1);

/// Memory will never be all there.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("loading guest memory from the saved state was aborted")]
pub struct LostError;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    There,
    Coming,
    /// Somebody waits for all of it.
    Wanted,
    Lost,
}

/// Whether a machine's memory is all there.
#[derive(Clone)]
pub struct Arrival {
    state: Arc<(Mutex<State>, Condvar)>,
    exit: ExitSignal,
    /// What is yet to be read.
    left: Counter,
    /// How often somebody has waited.
    waits: Counter,
}

impl Arrival {
    /// It is. `exit` is what ends the machine.
    pub fn new(exit: &ExitSignal, metrics: &Registry) -> Self {
        Self {
            state: Arc::new((Mutex::new(State::There), Condvar::new())),
            exit: exit.clone(),
            left: metrics.counter("memory_unread_bytes"),
            waits: metrics.counter("memory_waits_total"),
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn set(&self, state: State) {
        *self.lock() = state;
        self.state.1.notify_all();
    }

    /// Whether it will never be.
    pub fn is_lost(&self) -> bool {
        *self.lock() == State::Lost
    }

    /// Whether all of it is there now.
    pub fn is_there(&self) -> bool {
        *self.lock() == State::There
    }

    /// Returns once all of it is there.
    ///
    /// # Errors
    /// It will never be, or nobody waits any more.
    pub fn wait(&self, given_up: &AtomicBool) -> Result<(), LostError> {
        while self.wait_briefly(given_up)?.is_some() {}
        Ok(())
    }

    /// One step of [`Self::wait`]. Returns the unread bytes, or `None` once all are loaded.
    pub(crate) fn wait_briefly(&self, given_up: &AtomicBool) -> Result<Option<u64>, LostError> {
        let mut state = self.lock();
        match *state {
            State::There => return Ok(None),
            State::Coming | State::Wanted if !given_up.load(Ordering::Relaxed) => {
                *state = State::Wanted;
            }
            State::Coming | State::Wanted | State::Lost => return Err(LostError),
        }
        drop(self.state.1.wait_timeout(state, LOOK_EVERY));
        Ok(Some(self.left.get()))
    }
}

/// Reads all of a memory, before anybody uses it.
///
/// # Errors
/// It is not all there.
pub fn read_now(mut image: Image, from: &File, memory: &GuestMemory) -> Result<(), FormatError> {
    let mut buffer = [0; PIECE];
    while let Some(piece) = image.next() {
        image.read(piece, from, &mut buffer, |at, bytes| put(memory, at, bytes))?;
    }
    Ok(())
}

fn put(memory: &GuestMemory, at: u64, bytes: &[u8]) -> Result<(), FormatError> {
    let put = memory.write_slice(bytes, GuestAddress(at));
    put.map_err(|_| FormatError::Damaged)
}

/// Reads a memory while it is used. The machine keeps this until nobody does any more.
pub struct Loading {
    stop: Wake,
    thread: Option<JoinHandle<()>>,
}

impl Loading {
    /// Begins; `faults` are those of `memory`, of which nothing is there yet.
    ///
    /// # Errors
    /// Nothing of it will be.
    pub fn start(
        image: Image,
        from: File,
        memory: &GuestMemory,
        faults: Faults,
        arrival: &Arrival,
    ) -> io::Result<Self> {
        let behind = memory::again(memory).map_err(io::Error::other)?;
        let stop = Wake::new()?;
        arrival.set(State::Coming);
        let mut loader = Loader {
            image,
            from,
            faults,
            behind,
            arrival: arrival.clone(),
        };
        let (ready, readiness) = mpsc::channel();
        let bell = stop.clone();
        let thread = std::thread::Builder::new()
            .name("loader".to_owned())
            .stack_size(STACK_BYTES)
            .spawn(move || match loader.prepare(&bell) {
                Ok(events) => {
                    // The receiver waits for exactly this.
                    let _ = ready.send(Ok(()));
                    loader.run(events);
                }
                Err(error) => drop(ready.send(Err(error))),
            })?;
        let started = Self {
            stop,
            thread: Some(thread),
        };
        readiness.recv().map_err(io::Error::other)??;
        Ok(started)
    }
}

impl Drop for Loading {
    fn drop(&mut self) {
        self.stop.ring();
        if let Some(thread) = self.thread.take() {
            // One that panicked has said so on standard error.
            let _ = thread.join();
        }
    }
}

struct Loader {
    image: Image,
    from: File,
    faults: Faults,
    /// The same memory, where nobody has to wait.
    behind: GuestMemory,
    arrival: Arrival,
}

impl Loader {
    /// What it will wait for. The thread is restricted from here on.
    fn prepare(&mut self, stop: &Wake) -> io::Result<EventLoop> {
        let events = EventLoop::new()?;
        events.add(&self.faults, FAULTS, Interest::READ)?;
        events.add(stop, STOP, Interest::READ)?;
        seccomp::apply(ThreadKind::Loader).map_err(io::Error::other)?;
        Ok(events)
    }

    fn run(mut self, events: EventLoop) {
        let load = std::panic::AssertUnwindSafe(|| self.load(events));
        let lost = match std::panic::catch_unwind(load) {
            Ok(done) => done.err().map(|error| chain(&error)),
            Err(_) => Some("the loader thread panicked".to_owned()),
        };
        if let Some(why) = lost {
            let message = format!("could not read the guest's memory from its saved state: {why}");
            // First, for whoever hears of the end looks.
            self.arrival.set(State::Lost);
            self.arrival.exit.end(ExitReason::Error { message });
            // Whoever waits would go on if the faults ended.
            std::mem::forget(self);
        }
    }

    /// Until all of it is there, or the machine has ended.
    fn load(&mut self, mut events: EventLoop) -> Result<(), FormatError> {
        let mut buffer = [0; PIECE];
        let ranges = self.image.ranges();
        let (mut patience, started) = (QUIET, Instant::now());
        loop {
            while let Some(address) = self.faults.next()? {
                self.arrival.waits.count();
                self.serve(address, &mut buffer)?;
                patience = QUIET;
            }
            self.arrival.left.set(self.image.left());
            let Some(next) = self.image.next() else {
                self.faults.end()?;
                self.arrival.set(State::There);
                break;
            };
            if started.elapsed() > QUIET_DURING || *self.arrival.lock() == State::Wanted {
                patience = Duration::ZERO;
            }
            let ready = events.wait(Some(patience))?;
            if ready.iter().any(|ready| ready.token == STOP) {
                return Ok(());
            }
            if ready.is_empty() {
                self.fill(next, &mut buffer, 0)?;
                patience = Duration::ZERO;
            }
        }
        // Linux keeps the page tables of pages that were shown one by one.
        let ranges = ranges.iter().map(|it| it.start..it.start + it.size);
        for start in ranges.flat_map(|it| it.step_by(HUGE_PAGE as usize)) {
            let ready = events.wait(Some(Duration::ZERO))?;
            if ready.iter().any(|ready| ready.token == STOP) {
                break;
            }
            // Ballooned and tiered memory stays where it is.
            let counts = count_pages(&self.behind, &(start..start + HUGE_PAGE));
            if counts == Some((HUGE_PAGE / PAGE as u64, 0)) {
                self.faults.collapse(start);
            }
        }
        Ok(())
    }

    /// Somebody waits for the page at this address.
    fn serve(&mut self, address: u64, buffer: &mut [u8; PIECE]) -> Result<(), FormatError> {
        let piece = address / PIECE as u64;
        if !self.fill(piece, buffer, address)? {
            // There was nothing in it, or it has gone since. Whoever looks at it makes it a page of zeroes; and those around it, which are
            // probably next.
            let start = piece * PIECE as u64;
            for page in (start..start + PIECE as u64).step_by(PAGE) {
                let looked = self.behind.read_obj::<u8>(GuestAddress(page));
                looked.map_err(|_| FormatError::Damaged)?;
            }
            self.faults.show(start, PIECE as u64)?;
        }
        Ok(())
    }

    /// Reads a piece, unless it has been. Whether the page at this address was in it.
    fn fill(
        &mut self,
        piece: u64,
        buffer: &mut [u8; PIECE],
        page: u64,
    ) -> Result<bool, FormatError> {
        let (behind, faults, mut was_in_it) = (&self.behind, &self.faults, false);
        self.image.read(piece, &self.from, buffer, |at, bytes| {
            put(behind, at, bytes)?;
            let length = bytes.len() as u64;
            was_in_it |= (at..at + length).contains(&page);
            Ok(faults.show(at, length)?)
        })?;
        Ok(was_in_it)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicU64;

    use super::*;
    use crate::dirty::Pages;
    use crate::machine::RamRange;

    const SIZE: u64 = 64 << 20;
    const PAGES: u64 = SIZE / PAGE as u64;
    const WITHIN: Duration = Duration::from_secs(30);

    /// What is in a page: the same word all over, in some of them nothing.
    fn word(page: u64) -> u64 {
        match page % 7 {
            3 | 4 => 0,
            _ => page + 1,
        }
    }

    fn create() -> GuestMemory {
        let ranges = [0, 4 << 30].map(|start| RamRange {
            start,
            size: SIZE / 2,
        });
        memory::create(&ranges).unwrap()
    }

    /// Half of the pages are in each range.
    fn address(page: u64) -> GuestAddress {
        let at = page * PAGE as u64;
        GuestAddress(if at < SIZE / 2 {
            at
        } else {
            at - SIZE / 2 + (4 << 30)
        })
    }

    fn fill(memory: &GuestMemory, page: u64, word: u64) {
        let bytes = word.to_le_bytes().repeat(PAGE / 8);
        memory.write_slice(&bytes, address(page)).unwrap();
    }

    /// The word that is all over a page.
    fn look(memory: &GuestMemory, page: u64) -> u64 {
        let mut bytes = vec![0; PAGE];
        memory.read_slice(&mut bytes, address(page)).unwrap();
        let (words, _) = bytes.as_chunks();
        assert!(
            words.iter().all(|word| *word == words[0]),
            "page {page} is torn"
        );
        u64::from_le_bytes(words[0])
    }

    fn saved() -> (Image, File) {
        let (memory, file) = (create(), tempfile::tempfile().unwrap());
        (0..PAGES).for_each(|page| fill(&memory, page, word(page)));
        let mut image = Image::at(4096);
        let (all, keep) = (Pages::all(&memory), AtomicBool::new(false));
        let written = Counter::default();
        image.write(&memory, &all, &file, &keep, &written).unwrap();
        (image, file)
    }

    /// Nothing if this kernel does not have it.
    fn faults(memory: &GuestMemory, image: &Image) -> Option<Faults> {
        let ranges = &image.ranges();
        let device = File::options()
            .read(true)
            .write(true)
            .open("/dev/userfaultfd");
        match device {
            Ok(device) => Some(Faults::of(memory, ranges, device.into()).unwrap()),
            Err(error) => {
                eprintln!("SKIP: /dev/userfaultfd: {error}");
                None
            }
        }
    }

    fn arrival() -> Arrival {
        Arrival::new(&ExitSignal::new().unwrap(), &Registry::default())
    }

    #[test]
    fn whoever_comes_first_finds_what_was_there_and_keeps_what_it_writes() {
        let (image, file) = saved();
        let memory = create();
        let Some(faults) = faults(&memory, &image) else {
            return;
        };
        let arrival = arrival();
        let loading = Loading::start(image, file, &memory, faults, &arrival).unwrap();
        const USERS: u64 = 4;
        // From the end, where the loader comes last.
        let pages = |user| {
            (0..PAGES / USERS)
                .rev()
                .map(move |page| page * USERS + user)
        };
        std::thread::scope(|scope| {
            for user in 0..USERS {
                let memory = &memory;
                scope.spawn(move || {
                    for page in pages(user) {
                        match page % 5 {
                            // Without a look at it.
                            0 => fill(memory, page, !page),
                            1 => {
                                assert_eq!(look(memory, page), word(page));
                                fill(memory, page, !page);
                            }
                            2 => assert_eq!(look(memory, page), word(page)),
                            _ => {}
                        }
                    }
                });
            }
        });
        arrival.wait(&AtomicBool::new(false)).unwrap();
        assert!(arrival.waits.get() > 0);
        assert_eq!(arrival.left.get(), 0);
        for page in 0..PAGES {
            let expected = if page % 5 < 2 { !page } else { word(page) };
            assert_eq!(look(&memory, page), expected, "page {page}");
        }
        drop(loading);
    }

    #[test]
    fn a_page_that_was_given_back_is_as_it_was_saved_or_empty() {
        let (image, file) = saved();
        let memory = create();
        let Some(faults) = faults(&memory, &image) else {
            return;
        };
        let arrival = arrival();
        let _loading = Loading::start(image, file, &memory, faults, &arrival).unwrap();
        for page in (0..PAGES).rev().step_by(3) {
            memory::give_back(&memory, address(page), PAGE as u64).unwrap();
            let found = look(&memory, page);
            assert!([0, word(page)].contains(&found), "page {page}: {found}");
        }
        arrival.wait(&AtomicBool::new(false)).unwrap();
    }

    #[test]
    fn nobody_goes_on_with_a_page_that_is_damaged() {
        let (image, file) = saved();
        let memory = Arc::new(create());
        let Some(faults) = faults(&memory, &image) else {
            return;
        };
        const DAMAGED: u64 = PAGES - 2;
        let last = address(DAMAGED).0;
        std::os::unix::fs::FileExt::write_all_at(&file, b"?", 4096 + last).unwrap();
        let arrival = arrival();
        let loading = Loading::start(image, file, &memory, faults, &arrival).unwrap();
        let seen = Arc::new(AtomicU64::new(u64::MAX));
        let (reader, told) = (Arc::clone(&memory), Arc::clone(&seen));
        // It waits for as long as this process is there.
        std::thread::spawn(move || told.store(look(&reader, DAMAGED), Ordering::SeqCst));
        let began = Instant::now();
        while !arrival.exit.is_set() {
            assert!(began.elapsed() < WITHIN);
            std::thread::yield_now();
        }
        assert_eq!(arrival.wait(&AtomicBool::new(false)), Err(LostError));
        let reason = arrival.exit.reason();
        let Some(ExitReason::Error { message }) = reason else {
            panic!("{reason:?}");
        };
        assert!(message.ends_with("the saved state is damaged"), "{message}");
        drop(loading);
        assert_eq!(seen.load(Ordering::SeqCst), u64::MAX);
    }

    #[test]
    fn who_needs_all_of_it_waits_until_it_is_there() {
        let (arrival, is_there) = (arrival(), AtomicBool::new(false));
        arrival.set(State::Coming);
        std::thread::scope(|scope| {
            let waiter = scope.spawn(|| {
                arrival.wait(&AtomicBool::new(false)).unwrap();
                is_there.load(Ordering::SeqCst)
            });
            while *arrival.lock() != State::Wanted && !waiter.is_finished() {
                std::thread::yield_now();
            }
            is_there.store(true, Ordering::SeqCst);
            arrival.set(State::There);
            assert!(waiter.join().unwrap(), "it did not wait");
        });
    }

    #[test]
    fn a_machine_that_ends_does_not_wait_for_the_rest() {
        let (image, file) = saved();
        let memory = create();
        let Some(faults) = faults(&memory, &image) else {
            return;
        };
        let arrival = arrival();
        drop(Loading::start(image, file, &memory, faults, &arrival).unwrap());
        let up = AtomicBool::new(true);
        let came = arrival.wait(&up).is_ok();
        assert_eq!(came, arrival.left.get() == 0);
    }
}
