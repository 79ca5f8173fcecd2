//! The sending side: pre-copy rounds, the switch-over, and recovery after a failure.

use std::os::fd::OwnedFd;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use std::{io, iter};

use super::convergence::{Convergence, Decision, Round};
use super::disk_pipeline::Mirror;
use super::error::host;
use super::frame::{Kind, Stream};
use super::governor::Governor;
use super::link::{Link, SETUP_TIMEOUT, STALL_TIMEOUT, Socket};
use super::protocol::{self, Hello, Message, SwitchOver, VERSION};
use super::rounds::{MemorySender, Observer};
use super::storage::Storage;
use super::traffic::Forwarder;
use super::wiring::Wiring;
use super::{
    Command, Handle, Mailbox, Migratable, MigrationError, Notice, Progress, SendConfig, SendPhase,
    Stopwatch, guarded, locked, micros, thread_named,
};
use crate::disk::mirror;
use crate::event_loop::Wake;
use crate::plug::HotplugThread;
use crate::save::live::VcpuPool;
use crate::save::precopy::Marking;
use crate::save::{Plugged, SaveError};

/// How long a stalled link may keep the guest paused.
const PAUSED_TIMEOUT: Duration = Duration::from_secs(5);
/// How long to wait for the destination's reason after a stream has closed.
const REASON_TIMEOUT: Duration = Duration::from_millis(200);
/// Shows the destination that preparation advances. Every release accepts this payload.
const NO_PAGES: &[u8] = &[0; 4];

/// A migration being sent, as the event loop sees it.
pub struct Outgoing {
    pub handle: Handle,
    progress: Arc<Mutex<Progress>>,
}

impl Outgoing {
    /// Starts the migration thread, once the plug thread has finished its earlier orders. The new
    /// thread inherits the plug thread's system call filter.
    pub fn start(
        machine: Migratable,
        vcpus: usize,
        config: SendConfig,
        sockets: Vec<OwnedFd>,
        plug: &HotplugThread,
        wake: Wake,
    ) -> Result<Self, MigrationError> {
        config.validate()?;
        let link = Link::new(SETUP_TIMEOUT);
        let mut streams = sockets
            .into_iter()
            .map(|fd| Stream::new(Socket::new(fd, &link)));
        let control = streams.next().ok_or(MigrationError::StreamCount)?;
        let (handle, mailbox) = Handle::new(Arc::clone(&link), wake.clone());
        let notices = mailbox.notices.clone();
        let progress = Arc::default();
        let target = Duration::from_millis(config.downtime_ms.into());
        let source = Source {
            governor: Governor::new(Convergence::new(target), &progress, &mailbox),
            machine,
            vcpus,
            config,
            control,
            page_streams: streams.collect(),
            features: Vec::new(),
            vcpu_pool: VcpuPool::default(),
            forwarder: None,
            storage: Storage::default(),
            disk_trackers: Vec::new(),
            memory: MemorySender::default(),
            marking: None,
            variables_sent: None,
            synced_at: Instant::now(),
            round_trip: Duration::MAX,
            devices_stopped: false,
            progress: Arc::clone(&progress),
            mailbox,
        };
        plug.with_settled_devices(move |plugged| {
            let spawned = plugged
                .map_err(MigrationError::Blocked)
                .and_then(|plugged| {
                    let spawned = thread_named("migration").spawn(move || source.run(plugged));
                    spawned.map_err(host("start the migration thread"))
                });
            if let Err(error) = spawned
                && notices.send(Notice::Failed(error)).is_ok()
            {
                wake.ring();
            }
        });
        Ok(Self { handle, progress })
    }

    pub fn progress(&self) -> Progress {
        let (link, progress) = (&self.handle.link, *locked(&self.progress));
        Progress {
            phase: match self.handle.is_aborted() {
                true => SendPhase::Recovering,
                false => progress.phase,
            },
            bytes_sent: link.sent(),
            bytes_per_second: (link.sent() as f64 / link.age().as_secs_f64()) as u64,
            ..progress
        }
    }
}

struct Source {
    machine: Migratable,
    vcpus: usize,
    config: SendConfig,
    control: Stream<Socket>,
    page_streams: Vec<Stream<Socket>>,
    /// The features that the destination has accepted.
    features: Vec<String>,
    vcpu_pool: VcpuPool,
    forwarder: Option<Forwarder>,
    storage: Storage,
    disk_trackers: Vec<mirror::Tracker>,
    memory: MemorySender,
    governor: Governor,
    marking: Option<Marking>,
    /// The variable store's write count when it was last sent.
    variables_sent: Option<u64>,
    synced_at: Instant,
    round_trip: Duration,
    devices_stopped: bool,
    progress: Arc<Mutex<Progress>>,
    /// Dropped last; see [`Handle`].
    mailbox: Mailbox,
}

impl Source {
    fn run(mut self, plugged: Plugged) {
        let sent = guarded(|| {
            self.connect(plugged)?;
            self.await_saved_memory()?;
            self.precopy()?;
            self.switch_over()
        });
        let error = sent.err().unwrap_or_else(|| {
            // The destination may run the guest from now on, so only an abort ends this wait.
            self.mailbox.notify(Notice::Sent);
            if let Err(error) = guarded(|| self.linger()) {
                eprintln!(
                    "vmm: after the switch-over: {}",
                    crate::report::chain(&error)
                );
            }
            while self.mailbox.command().is_ok() {}
            MigrationError::Aborted
        });
        let error = self.mailbox.link.root_cause(error);
        if self.recover() {
            let error = self.explain(error);
            self.mailbox.notify(Notice::Failed(error));
        }
    }

    fn enter(&self, phase: SendPhase) {
        locked(&self.progress).phase = phase;
    }

    fn has(&self, feature: &str) -> bool {
        self.features.iter().any(|accepted| accepted == feature)
    }

    fn connect(&mut self, plugged: Plugged) -> Result<(), MigrationError> {
        let parts = &self.machine.parts;
        let (storage, disks) = Storage::of_source(&self.machine, &self.config.mirror)?;
        self.storage = storage;
        self.vcpu_pool = VcpuPool::new(parts).map_err(host("start a migration thread"))?;
        let forwarder = Forwarder::new(&self.machine.nics, &self.machine.metrics);
        let mut features = vec![protocol::CPUS.to_owned(), protocol::DELTAS.to_owned()];
        features.push(protocol::PROGRESS.to_owned());
        features.extend(forwarder.has_nics().then(|| protocol::TRAFFIC.to_owned()));
        let hello = Hello {
            features,
            version: VERSION,
            streams: self.config.streams.into(),
            layout: parts.layout(self.vcpus, plugged),
            vcpus: self.vcpus,
            disks,
            has_tpm: parts.tpm.is_some(),
            wiring: Wiring::of(&self.machine),
        };
        self.control
            .send(Kind::Hello, &serde_json::to_vec(&hello)?)?;
        let mut answer = Message::Preparing;
        while answer == Message::Preparing {
            answer = self.control.receive_message()?;
        }
        self.features = match answer {
            Message::Accepted { features } if features.iter().all(|it| hello.has(it)) => features,
            _ => return Err(MigrationError::Damaged("unexpected message")),
        };
        self.forwarder = self.has(protocol::TRAFFIC).then_some(forwarder);
        if self.has(protocol::CPUS) {
            self.control.send(Kind::Cpus, &parts.encode_identities()?)?;
            self.vcpu_pool.has_identities = true;
        }
        self.mailbox.link.set_limit(self.config.bytes_per_second);
        // Measures the round trip of the idle link.
        self.sync(false)
    }

    /// A resumed guest may still be loading its memory.
    fn await_saved_memory(&mut self) -> Result<(), MigrationError> {
        let (parts, mut reported) = (&self.machine.parts, None);
        let wait = || parts.arrival.wait_briefly(&parts.given_up);
        while let Some(left) = wait().map_err(SaveError::from)? {
            self.mailbox.link.check()?;
            if reported.replace(left) != Some(left) {
                self.control.send(Kind::Pages, NO_PAGES)?;
            }
        }
        Ok(())
    }

    /// Copies in rounds while the guest runs, until the rest is small enough for the pause.
    fn precopy(&mut self) -> Result<(), MigrationError> {
        self.mirror_disks()?;
        self.enter(SendPhase::Memory);
        let parts = &self.machine.parts;
        self.marking = Some(Marking::start(&parts.root));
        self.memory = MemorySender::start(&parts.memories, &self.machine.logs)?;
        if self.has(protocol::DELTAS) {
            self.memory.enable_deltas();
        }
        self.governor.convergence.set_round_trip(self.round_trip);
        let mut flushed = self.storage.shared.is_empty() && self.storage.mirrored.is_empty();
        loop {
            let started = Instant::now();
            let copied = self.send_round()?;
            self.sync(false)?;
            let took = started.elapsed();
            self.memory.collect()?;
            let (backlog, tally) = (self.backlog(), self.memory.tally());
            let round = Round {
                copied: copied.saturating_sub(tally.read) + tally.encoded,
                missed: tally.missed,
                took,
                dirty: backlog - self.memory.expected_saving(),
                dirty_unencoded: backlog,
            };
            match self.governor.end_round(round)? {
                Decision::SwitchOver if flushed => return Ok(()),
                Decision::FinalPhase if flushed => {}
                Decision::Continue => {}
                Decision::SwitchOver | Decision::FinalPhase => {
                    // Empties the write caches of both hosts while the guest still runs.
                    self.storage.flush()?;
                    self.sync(true)?;
                    self.memory.collect()?;
                    self.governor.convergence.restart();
                    flushed = true;
                }
            }
        }
    }

    /// Copies the bulk of the disks first, since tracking memory slows the guest down.
    fn mirror_disks(&mut self) -> Result<(), MigrationError> {
        for disk in &self.storage.mirrored {
            self.enter(SendPhase::Disks);
            let mut advanced = || self.control.send(Kind::Pages, NO_PAGES);
            let tracker = (disk.handle).track_with(&mut || advanced().map_err(io::Error::other));
            let tracker = tracker.map_err(disk.failed("track"))?;
            self.disk_trackers.push(tracker);
        }
        let ram: u64 = self
            .machine
            .parts
            .log
            .there()
            .iter()
            .map(|range| range.size)
            .sum();
        locked(&self.progress).bytes_left = ram + self.backlog();
        self.send_disks()
    }

    fn backlog(&self) -> u64 {
        let disks = self.disk_trackers.iter().map(mirror::Tracker::bytes_left);
        self.memory.bytes_left() + disks.sum::<u64>()
    }

    /// Returns the size of the round.
    fn send_round(&mut self) -> Result<u64, MigrationError> {
        let bytes = self.backlog();
        locked(&self.progress).bytes_left = bytes;
        let (control, governor) = (&mut self.control, &mut self.governor);
        self.memory
            .send(control, &mut self.page_streams, governor)?;
        self.send_disks()?;
        if let Some(variables) = &self.machine.variables {
            // Counted before reading, so a write that tears this copy causes another one.
            let writes = variables.writes.get();
            if self.variables_sent.replace(writes) != Some(writes) {
                self.control.queue(Kind::Variables, &variables.read()?)?;
            }
        }
        Ok(bytes)
    }

    fn send_disks(&mut self) -> Result<(), MigrationError> {
        let disks = iter::zip(&self.storage.mirrored, &mut self.disk_trackers);
        for (index, (disk, tracker)) in disks.enumerate() {
            let mirror = Mirror {
                index,
                disk,
                tracker,
            };
            let advance = &mut |bytes| self.governor.advance(bytes);
            mirror.send(self.devices_stopped, &mut self.control, advance)?;
        }
        Ok(())
    }

    fn page_frames(&self) -> u64 {
        self.page_streams.iter().map(Stream::frames_sent).sum()
    }

    /// Waits until the destination has applied everything. This keeps an older copy of a page from
    /// overtaking a newer one, and keeps buffers along the path out of the measured rate.
    fn sync(&mut self, flush: bool) -> Result<(), MigrationError> {
        let (link, page_frames) = (&self.mailbox.link, self.page_frames());
        link.set_timeout(if flush { SETUP_TIMEOUT } else { STALL_TIMEOUT });
        let sent_at = Instant::now();
        self.control
            .send_message(&Message::Sync { page_frames, flush })?;
        self.control.expect(&Message::Synced)?;
        self.synced_at = Instant::now();
        self.round_trip = self.round_trip.min(self.synced_at - sent_at);
        link.set_timeout(STALL_TIMEOUT);
        Ok(())
    }

    /// Pauses the guest and sends the rest. After an error, the destination lacks the last frame.
    fn switch_over(&mut self) -> Result<(), MigrationError> {
        let Migratable { parts, metrics, .. } = self.machine.clone();
        let link = Arc::clone(&self.mailbox.link);
        link.set_limit(None);
        link.set_timeout(PAUSED_TIMEOUT);
        self.enter(SendPhase::SwitchOver);
        self.mailbox.notify(Notice::Pause);
        let Command::Paused { since, was_running } = self.mailbox.command()? else {
            return Err(MigrationError::Aborted);
        };
        let mut stopwatch = Stopwatch {
            metrics: &metrics,
            last: since,
        };
        stopwatch.lap("pause_vcpus");

        self.storage.flush()?;
        stopwatch.lap("flush_disks");

        self.devices_stopped = true;
        let devices = parts.stop_devices(self.vcpus, since)?;
        stopwatch.lap("stop_devices");

        let releasing = self.storage.start_release();
        let state = parts.capture(devices, since, &mut self.vcpu_pool)?;
        if let Some(tpm) = &parts.tpm {
            let permanent = tpm.permanent_state().map_err(io::Error::other);
            self.control
                .queue(Kind::Tpm, &permanent.map_err(host("read the TPM's state"))?)?;
        }
        stopwatch.lap("capture_state");

        // The state goes first, so that the destination parses it while the pages are read.
        self.control.send(Kind::State, state)?;
        metrics
            .counter("migration.state_bytes")
            .set(state.len() as u64);
        self.memory.collect_final()?;
        stopwatch.lap("read_dirty_log");
        let sent_before = link.sent();
        let copied = self.send_round()?;
        metrics.counter("migration.last_round_bytes").set(copied);
        metrics
            .counter("migration.last_round_sent_bytes")
            .set(link.sent() - sent_before);
        let progress = *locked(&self.progress);
        self.control.send_message(&Message::SwitchOver(SwitchOver {
            page_frames: self.page_frames(),
            synced_to_pause_us: micros(since - self.synced_at),
            round_trip_us: micros(self.round_trip),
            precopy_us: micros(link.age().saturating_sub(since.elapsed())),
            rounds: progress.rounds,
            throttle_percent: self.governor.convergence.peak_percent(),
            throttle_max_percent: Some(self.governor.max_percent),
            was_running,
        }))?;
        stopwatch.lap("send_rest");

        self.storage.finish_release(releasing)?;
        stopwatch.lap("release_locks");
        self.control.send_message(&Message::Complete)
    }

    /// Does what is left after `Complete`. None of it decides who runs the guest.
    fn linger(&mut self) -> Result<(), MigrationError> {
        let released = self.storage.release_backing();
        let Some(forwarder) = &mut self.forwarder else {
            return released;
        };
        let (mailbox, exiting) = (&self.mailbox, &self.machine.parts.given_up);
        match forwarder.run(&mut self.control, || mailbox.has_ended(), exiting) {
            Ok(()) | Err(MigrationError::Closed) => released,
            Err(error) => Err(error),
        }
    }

    /// Returns the machine to the event loop. False if the process is exiting instead.
    fn recover(&mut self) -> bool {
        self.enter(SendPhase::Recovering);
        let parts = &self.machine.parts;
        // A source that is stopped after the switch-over must not touch the files again.
        if parts.given_up.load(std::sync::atomic::Ordering::Relaxed) {
            return false;
        }
        self.marking = None;
        if self.devices_stopped {
            if self.storage.acquire_until(&parts.given_up).is_err() {
                return false;
            }
            self.forwarder.iter_mut().for_each(Forwarder::restore);
            parts.resume();
        }
        self.mailbox.notify(Notice::Recovered);
        self.memory = MemorySender::default();
        self.disk_trackers.clear();
        true
    }

    /// Replaces a closed stream with the destination's reason for closing it, if it gave one.
    fn explain(&mut self, error: MigrationError) -> MigrationError {
        if matches!(error, MigrationError::Closed) {
            self.control.transport.link = Link::new(REASON_TIMEOUT);
            if let Err(reason @ MigrationError::Destination(_)) =
                self.control.expect(&Message::Synced)
            {
                return reason;
            }
        }
        error
    }
}
