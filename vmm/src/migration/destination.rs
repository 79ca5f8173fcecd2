//! The receiving side: the handshake, restoring the machine, and holding it until the decision.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::sync::{Arc, OnceLock};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use super::error::host;
use super::frame::{Kind, Stream};
use super::intake::{Intake, PageSink};
use super::link::{Link, SETUP_TIMEOUT, STALL_TIMEOUT, Socket};
use super::prefault::Prefaulter;
use super::protocol::{self, Hello, Message, SwitchOver};
use super::storage::Storage;
use super::traffic::{self, Injector};
use super::{
    Announcer, Handle, IncomingConfig, Mailbox, Migratable, MigrationError, Notice, STREAMS_MAX,
    Stats, Stopwatch, guarded, micros, thread_named,
};
use crate::builder::BuildError;
use crate::config::NicConfig;
use crate::event_loop::Wake;
use crate::fds;
use crate::memory::place;
use crate::report::chain;
use crate::save::live::VcpuPool;
use crate::seccomp::{self, ThreadKind};
use crate::thread_pool::ThreadPool;

/// How long the source's locks may take to disappear after `Complete`.
const LOCK_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the locks are held without a decision. An aborted source needs them back, even if this
/// host's supervisor is unreachable.
const UNDECIDED_TIMEOUT: Duration = Duration::from_secs(3);
/// How long the source may take to accept the reason for a failure.
const REASON_TIMEOUT: Duration = Duration::from_millis(200);

/// An incoming migration whose machine is yet to be built.
pub struct Handshake {
    pub hello: Hello,
    control: Stream<Socket>,
    page_streams: Vec<Socket>,
    nics: Arc<Announcer>,
}

impl Handshake {
    /// Waits for the source to describe its machine.
    pub fn accept(config: &IncomingConfig, nics: &[NicConfig]) -> Result<Self, BuildError> {
        if !(1..=STREAMS_MAX).contains(&config.socket_fds.len()) {
            return Err(MigrationError::StreamCount.into());
        }
        let link = Link::new(SETUP_TIMEOUT);
        let mut sockets = Vec::new();
        for fd in &config.socket_fds {
            sockets.push(Socket::new(fds::take("a migration stream", *fd)?, &link));
        }
        let mut control = Stream::new(sockets.remove(0));
        // The calling thread has no system call filter yet, so it must not parse untrusted input.
        let (sender, receiver) = channel();
        let read = move || {
            let hello = control
                .receive(&[Kind::Hello])
                .and_then(|(_, payload)| Hello::parse(payload));
            let hello = hello.inspect_err(|error| report(&mut control, error));
            drop(sender.send(hello.map(|hello| (hello, control))));
        };
        spawn(ThreadKind::MigrationStream, "migration", read)?;
        let (hello, control) = receiver.recv().map_err(|_| MigrationError::Panicked)??;
        Ok(Self {
            hello,
            control,
            page_streams: sockets,
            nics: Arc::new(Announcer::new(nics)?),
        })
    }

    /// Starts receiving into the built machine. Called before this thread applies its own filter.
    pub fn start(self, machine: Migratable, wake: Wake) -> Result<Handle, MigrationError> {
        let link = Arc::clone(&self.control.transport.link);
        link.set_timeout(STALL_TIMEOUT);
        let (handle, mailbox) = Handle::new(Arc::clone(&link), wake);
        let pages = Arc::new(PageSink::new(
            machine.parts.memories.clone(),
            Arc::clone(&link),
        ));
        let mut readers = Vec::new();
        for socket in self.page_streams {
            let (pages, link) = (Arc::clone(&pages), Arc::clone(&link));
            let mut stream = Stream::new(socket.without_timeout());
            readers.push(spawn(
                ThreadKind::MigrationStream,
                "migration-pages",
                move || {
                    if let Err(error) = guarded(|| pages.drain(&mut stream)) {
                        link.fail(error);
                    }
                },
            )?);
        }
        let destination = Destination {
            machine,
            pages,
            readers,
            nics: self.nics,
            resumed: Arc::default(),
            mailbox,
        };
        spawn(ThreadKind::MigrationRestore, "migration", move || {
            destination.run(self.hello, self.control)
        })?;
        Ok(handle)
    }
}

fn spawn(
    kind: ThreadKind,
    name: &str,
    work: impl FnOnce() + Send + 'static,
) -> Result<JoinHandle<()>, MigrationError> {
    seccomp::spawn(kind, thread_named(name), work).map_err(host("start a migration thread"))
}

/// Gives the source the reason for a failure.
fn report(control: &mut Stream<Socket>, error: &MigrationError) {
    control.transport.link = Link::new(REASON_TIMEOUT);
    // The source may be gone, and the exit status carries the same reason.
    let _ = control.send_message(&Message::Failed {
        cause: chain(error),
    });
}

/// A completely received machine.
pub struct Arrived {
    pub nics: Arc<Announcer>,
    pub at: Instant,
    switch_over: SwitchOver,
    paused_earliest: Instant,
    bytes: u64,
    /// Set by whichever comes first: the order to run, or the release of the locks.
    claimed: Arc<AtomicBool>,
    /// When the guest resumed, if the source forwards its traffic.
    resumed: Option<Arc<OnceLock<Instant>>>,
}

impl Arrived {
    /// Keeps the locks permanently. False if they were released and must be taken again.
    pub fn keep_locks(&self) -> bool {
        !self.claimed.swap(true, Ordering::SeqCst)
    }

    pub fn was_running(&self) -> bool {
        self.switch_over.was_running
    }

    /// Records that the guest resumes now, and returns the cost of the migration.
    pub fn resume(&self) -> Stats {
        let forwarding = self.resumed.as_ref().map_or(Duration::ZERO, |resumed| {
            resumed.get_or_init(Instant::now);
            traffic::WINDOW
        });
        let downtime_us = micros(self.paused_earliest.elapsed());
        Stats {
            rounds: self.switch_over.rounds,
            bytes: self.bytes,
            total_ms: self.switch_over.precopy_us.saturating_add(downtime_us) / 1000,
            downtime_us,
            throttle_percent: self.switch_over.throttle_percent,
            forwarding_ms: forwarding.as_millis() as u32,
        }
    }
}

/// What outlives the pause. Ending threads would lengthen it.
struct Kept {
    storage: Storage,
    _pools: (ThreadPool, Arc<VcpuPool>),
}

struct Destination {
    machine: Migratable,
    pages: Arc<PageSink>,
    readers: Vec<JoinHandle<()>>,
    nics: Arc<Announcer>,
    resumed: Arc<OnceLock<Instant>>,
    /// Dropped last; see [`Handle`].
    mailbox: Mailbox,
}

impl Destination {
    fn run(mut self, hello: Hello, mut control: Stream<Socket>) {
        let held = match guarded(|| self.receive(hello, &mut control)) {
            Ok((kept, arrived)) => self.hold(&kept.storage, arrived, control),
            Err(error) => {
                let error = self.mailbox.link.root_cause(error);
                report(&mut control, &error);
                Err(error)
            }
        };
        if let Err(error) = held {
            self.mailbox.notify(Notice::Failed(error));
        }
        for reader in self.readers.drain(..) {
            // Readers catch their own panics.
            let _ = reader.join();
        }
    }

    fn check(&self, hello: &Hello) -> Result<(), MigrationError> {
        let parts = &self.machine.parts;
        let difference = if hello.streams != self.readers.len() + 1 {
            Some("the numbers of streams differ".to_owned())
        } else if !(1..=parts.vcpus.len()).contains(&hello.vcpus) {
            Some(format!("the source has {} vCPUs", hello.vcpus))
        } else if hello.has_tpm != parts.tpm.is_some() {
            Some("only one side has a TPM".to_owned())
        } else {
            hello.layout.difference(parts)
        };
        difference.map(MigrationError::Mismatch).map_or(Ok(()), Err)
    }

    fn receive(
        &self,
        hello: Hello,
        control: &mut Stream<Socket>,
    ) -> Result<(Kept, Arrived), MigrationError> {
        self.check(&hello)?;
        let ram = &self.machine.parts.memories[0];
        if place::is_huge(ram).map_err(host("examine guest memory"))? {
            for step in place::fill(ram, hello.vcpus) {
                step.map_err(|error| host("allocate guest memory")(std::io::Error::other(error)))?;
                if hello.has(protocol::PROGRESS) {
                    control.send_message(&Message::Preparing)?;
                }
            }
        }
        hello.wiring.prepare(&self.machine)?;
        let Migratable {
            parts,
            metrics,
            variables,
            ..
        } = &self.machine;
        let storage = Storage::of_destination(&self.machine, &hello.disks)?;
        let no_thread = host("start a migration thread");
        let mut vcpu_pool = VcpuPool::new(parts).map_err(&no_thread)?;
        // With disks, the machine is restored in another thread while this one waits for storage.
        let has_disks = !storage.shared.is_empty() || !storage.mirrored.is_empty();
        let restorer = ThreadPool::new("migration-state", has_disks.into()).map_err(&no_thread)?;
        control.send_message(&hello.answer())?;
        if hello.has(protocol::CPUS) {
            parts.restore_identities(control.receive(&[Kind::Cpus])?.1)?;
            vcpu_pool.has_identities = true;
        }
        let (vcpu_pool, forwards) = (Arc::new(vcpu_pool), hello.has(protocol::TRAFFIC));
        let mut prefaulter = Prefaulter::new(parts, metrics);
        let mut intake = Intake {
            pages: &self.pages,
            storage: &storage,
            variables: variables.as_deref(),
            round_ended: &mut || {
                prefaulter.round_ended();
                self.nics.drain();
            },
        };
        let rest = intake.receive(control)?;
        let mut stopwatch = Stopwatch {
            metrics,
            last: rest.paused_earliest,
        };
        stopwatch.lap("receive_rest");
        if let Some(percent) = rest.switch_over.throttle_max_percent {
            let counter = metrics.counter("migration.throttle_max_percent");
            counter.set(percent.into());
        }

        if let Some(tpm) = &parts.tpm {
            tpm.set_permanent_state(
                rest.tpm
                    .ok_or(MigrationError::Damaged("the TPM state is missing"))?,
            );
        }
        let state = rest
            .state
            .ok_or(MigrationError::Damaged("the device state is missing"))?;
        let (machine, helpers) = (self.machine.clone(), Arc::clone(&vcpu_pool));
        let restoring = restorer.start(vec![(hello.layout, state)], move |(layout, state)| {
            let mut stopwatch = Stopwatch {
                metrics: &machine.metrics,
                last: Instant::now(),
            };
            let parts = &machine.parts;
            let restored = parts.restore_captured(layout, state, rest.paused_at, &helpers);
            stopwatch.lap("restore_state");
            restored
        });

        storage.flush_mirrors()?;
        stopwatch.lap("flush_mirrors");
        control.expect(&Message::Complete)?;
        stopwatch.lap("await_complete");
        storage.acquire_within(LOCK_TIMEOUT)?;
        stopwatch.lap("acquire_locks");
        restoring.finish().into_iter().collect::<Result<(), _>>()?;
        stopwatch.lap("await_restore");
        let arrived = Arrived {
            nics: Arc::clone(&self.nics),
            at: stopwatch.last,
            switch_over: rest.switch_over,
            paused_earliest: rest.paused_earliest,
            bytes: self.mailbox.link.received(),
            claimed: Arc::default(),
            resumed: forwards.then(|| Arc::clone(&self.resumed)),
        };
        let kept = Kept {
            storage,
            _pools: (restorer, vcpu_pool),
        };
        Ok((kept, arrived))
    }

    /// Starts the thread that receives forwarded frames. A failure only loses frames.
    fn receive_traffic(&mut self, injector: Injector, control: Stream<Socket>) {
        let (parts, resumed) = (Arc::clone(&self.machine.parts), Arc::clone(&self.resumed));
        let log = |error| eprintln!("vmm: frames may be lost: {}", chain(&error));
        let receive = move || match guarded(|| injector.run(control, &resumed, &parts.given_up)) {
            Ok(()) | Err(MigrationError::Closed) => {}
            Err(error) => log(error),
        };
        match thread_named("migration-nics").spawn(receive) {
            Ok(thread) => self.readers.push(thread),
            Err(error) => log(host("start a migration thread")(error)),
        }
    }

    /// Announces the machine, and gives up the locks for as long as the decision is overdue.
    fn hold(
        &mut self,
        storage: &Storage,
        arrived: Arrived,
        control: Stream<Socket>,
    ) -> Result<(), MigrationError> {
        // Stops the page streams, which ends the source's access to the guest.
        self.mailbox.link.fail(MigrationError::Aborted);
        let claimed = Arc::clone(&arrived.claimed);
        let Migratable { nics, metrics, .. } = &self.machine;
        let injector = (arrived.resumed.is_some()).then(|| Injector::new(nics, metrics));
        self.mailbox.notify(Notice::Received(arrived));
        // Without forwarding, the stream stays open until the end, as older sources expect.
        let _control = match injector {
            Some(injector) => {
                self.receive_traffic(injector, control);
                None
            }
            None => Some(control),
        };
        let waited = self.mailbox.commands.recv_timeout(UNDECIDED_TIMEOUT);
        if !matches!(waited, Err(RecvTimeoutError::Timeout)) || claimed.swap(true, Ordering::SeqCst)
        {
            return Ok(());
        }
        if let Err(error) = storage.release() {
            // This may already be the only copy of the guest, so the process must not exit.
            eprintln!("vmm: {}", chain(&error));
        }
        self.mailbox.command()?;
        storage.acquire_until(&self.machine.parts.given_up)?;
        self.mailbox.notify(Notice::Relocked);
        Ok(())
    }
}
