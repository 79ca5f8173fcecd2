//! Live migration between two VM processes (`docs/migration-stream.md`).
//!
//! ```text
//!   source       hello ─► pre-copy rounds ─► pause ─► rest, state ─► unlock ─► Sent
//!   destination  build ─► apply ──────────────────────► restore ─────► lock ─► Received ─► run
//! ```
//! The processes see only stream sockets, and neither decides which of them runs the guest. Their
//! supervisors either run the destination or abort the source.

mod announce;
mod convergence;
mod delta;
pub(crate) mod destination;
mod disk_pipeline;
mod error;
pub(crate) mod frame;
mod governor;
pub(crate) mod intake;
pub(crate) mod link;
pub mod measurement;
pub(crate) mod pages;
mod prefault;
pub(crate) mod protocol;
mod rounds;
pub(crate) mod source;
pub(crate) mod storage;
mod traffic;
pub(crate) mod variables;
mod wiring;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::mpsc::{Receiver, Sender, TryRecvError, channel};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

pub(crate) use self::announce::Announcer;
pub use self::error::MigrationError;
use self::link::Link;
use self::variables::Variables;
use crate::dirty::GuestLog;
use crate::disk::handle::Disks;
use crate::event_loop::Wake;
use crate::interrupt::Interrupts;
use crate::metrics::Registry;
use crate::net::nics::Nics;
use crate::save::Parts;

/// The most sockets of one migration, including the control stream.
pub const STREAMS_MAX: usize = 9;
/// The lowest bandwidth limit in bytes per second. Below it, pacing would look like a stall.
pub const BANDWIDTH_MIN: u64 = 256 << 10;

/// How a machine is sent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SendConfig {
    /// The number of sockets passed with the request, the control stream first.
    pub streams: u8,
    /// The downtime target in milliseconds.
    pub downtime_ms: u32,
    /// The pre-copy bandwidth limit. The switch-over is never limited.
    #[serde(default)]
    pub bytes_per_second: Option<u64>,
    /// Disks to copy, by name. The destination shares the files of all other disks.
    #[serde(default)]
    pub mirror: Vec<String>,
}

impl SendConfig {
    pub(crate) fn validate(&self) -> Result<(), MigrationError> {
        if !(1..=STREAMS_MAX).contains(&usize::from(self.streams)) {
            return Err(MigrationError::StreamCount);
        }
        match self.bytes_per_second {
            Some(..BANDWIDTH_MIN) => Err(MigrationError::Bandwidth),
            _ => Ok(()),
        }
    }
}

/// Where a machine that does not boot is received from.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct IncomingConfig {
    /// Connected stream sockets, the control stream first.
    pub socket_fds: Vec<i32>,
    /// The source's TPM process uses the same state directory. This machine's TPM is then started
    /// only after the guest resumes, and TPM commands wait until it answers.
    #[serde(default)]
    pub shared_tpm: bool,
}

/// What the source is doing.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SendPhase {
    /// Waiting for the destination to build the machine.
    #[default]
    Connecting,
    /// Copying mirrored disks for the first time.
    Disks,
    /// Copying memory and changed disk blocks in rounds.
    Memory,
    /// Sending the rest while the guest is paused.
    SwitchOver,
    /// Taking the file locks back after a failure or an abort.
    Recovering,
}

/// How far the source is.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    /// The current phase.
    pub phase: SendPhase,
    /// Completed pre-copy rounds.
    pub rounds: u32,
    /// Bytes written to the sockets.
    pub bytes_sent: u64,
    /// Bytes of memory and disks left in this round, including zeros that will be skipped.
    pub bytes_left: u64,
    /// The average transfer rate.
    pub bytes_per_second: u64,
    /// The share of time for which each busy vCPU is held.
    pub throttle_percent: u8,
}

/// What a completed migration cost.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stats {
    /// Pre-copy rounds.
    pub rounds: u32,
    /// Bytes received.
    pub bytes: u64,
    /// The time from the request to send until the guest resumed.
    pub total_ms: u64,
    /// How long the vCPUs were paused, overstated by the one-way latency of the link.
    pub downtime_us: u64,
    /// The highest throttle that was needed to meet the downtime target.
    pub throttle_percent: u8,
    /// For how long after the resume the guest still receives frames through the source.
    #[serde(default)]
    pub forwarding_ms: u32,
}

/// The state of a process's latest migration. A destination that fails exits instead.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "state", rename_all = "snake_case")]
pub enum MigrationState {
    /// The source is copying or recovering.
    Sending(Progress),
    /// The source is paused without its locks and waits to be aborted or stopped.
    Sent,
    /// The source has its locks and its guest back.
    Failed {
        /// The chain of causes.
        cause: String,
        /// Whether an abort was the cause.
        aborted: bool,
    },
    /// The destination waits for the rest of the state.
    Receiving,
    /// The destination has the complete state and waits to be run or stopped.
    Received,
    /// The destination has taken the guest over.
    Resumed(Stats),
}

/// The parts of a machine that a migration works on.
#[derive(Clone)]
pub(crate) struct Migratable {
    pub parts: Arc<Parts>,
    /// The dirty log of each of `parts.memories`.
    pub logs: Vec<Arc<dyn GuestLog>>,
    pub variables: Option<Arc<Variables>>,
    pub disks: Disks,
    pub nics: Nics,
    pub interrupts: Arc<Interrupts>,
    pub metrics: Registry,
}

/// From the event loop to the migration thread.
pub(crate) enum Command {
    /// The vCPUs are paused.
    Paused { since: Instant, was_running: bool },
    /// Take the released locks again, because the guest is to run here.
    Relock,
}

/// From the migration thread to the event loop.
pub(crate) enum Notice {
    Throttle(u8),
    Pause,
    Sent,
    /// The source has its locks, and its devices run.
    Recovered,
    Received(destination::Arrived),
    Relocked,
    Failed(MigrationError),
}

/// The migration thread's end of its connection with the event loop.
pub(crate) struct Mailbox {
    link: Arc<Link>,
    commands: Receiver<Command>,
    notices: Sender<Notice>,
    wake: Wake,
}

impl Mailbox {
    fn notify(&self, notice: Notice) {
        if self.notices.send(notice).is_ok() {
            self.wake.ring();
        }
    }

    /// Whether the migration was aborted, at a time when no command is due.
    fn has_ended(&self) -> bool {
        matches!(self.commands.try_recv(), Err(TryRecvError::Disconnected))
    }

    /// Waits for a command, or until the migration is aborted.
    fn command(&self) -> Result<Command, MigrationError> {
        self.commands.recv().map_err(|_| MigrationError::Aborted)
    }
}

/// The event loop's end. Dropping it aborts the migration and waits for the thread.
pub(crate) struct Handle {
    link: Arc<Link>,
    commands: Option<Sender<Command>>,
    notices: Receiver<Notice>,
}

impl Handle {
    fn new(link: Arc<Link>, wake: Wake) -> (Self, Mailbox) {
        let (command_sender, commands) = channel();
        let (notice_sender, notices) = channel();
        let mailbox = Mailbox {
            link: Arc::clone(&link),
            commands,
            notices: notice_sender,
            wake,
        };
        let handle = Self {
            link,
            commands: Some(command_sender),
            notices,
        };
        (handle, mailbox)
    }

    pub fn command(&self, command: Command) {
        if let Some(commands) = &self.commands {
            // A thread that has exited has reported why.
            let _ = commands.send(command);
        }
    }

    pub fn notice(&self) -> Option<Notice> {
        self.notices.try_recv().ok()
    }

    pub fn abort(&mut self, cause: MigrationError) {
        self.link.fail(cause);
        self.commands = None;
    }

    pub fn is_aborted(&self) -> bool {
        self.commands.is_none()
    }
}

impl Drop for Handle {
    fn drop(&mut self) {
        self.abort(MigrationError::Aborted);
        // The thread drops its mailbox last, after its references to the machine.
        while self.notices.recv().is_ok() {}
    }
}

/// Records the duration of each step of the pause as `migration.STEP_us`.
pub(crate) struct Stopwatch<'a> {
    pub metrics: &'a Registry,
    pub last: Instant,
}

impl Stopwatch<'_> {
    pub fn lap(&mut self, step: &str) {
        let now = Instant::now();
        let counter = self.metrics.counter(format!("migration.{step}_us"));
        counter.set(micros(now - self.last));
        self.last = now;
    }
}

fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}

fn locked<T>(lock: &Mutex<T>) -> MutexGuard<'_, T> {
    lock.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The stack is smaller than a huge page, so that the kernel does not back it with one.
fn thread_named(name: &str) -> thread::Builder {
    let builder = thread::Builder::new().name(name.to_owned());
    builder.stack_size(1 << 20)
}

/// Turns a panic into a failed migration, so that no guest stays paused because of it.
fn guarded<T>(work: impl FnOnce() -> Result<T, MigrationError>) -> Result<T, MigrationError> {
    catch_unwind(AssertUnwindSafe(work)).unwrap_or(Err(MigrationError::Panicked))
}
