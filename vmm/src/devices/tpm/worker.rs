//! Registers on the bus, and the thread between them and the TPM process.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};

use super::crb::{Asked, BUFFER_BYTES, Crb, CrbState, Verdict};
use super::process::{Patience, Process, ProcessError};
use crate::alarm::Alarm;
use crate::bus::SharedDevice;
use crate::event_loop::Wake;
use crate::metrics::{Counter, Registry};
use crate::report::chain;
use crate::save::part::{Persist, RestorePartError, SavePartError};
use crate::seccomp::{self, ThreadKind};

/// How long a machine that is to be saved waits for its TPM to end a command.
const STAND_WITHIN: Duration = Duration::from_secs(5);

/// Who makes the TPM ready.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Preparation {
    /// The machine's firmware.
    ByFirmware,
    /// There is none, so we do. Linux would as well, but gives up on a TPM that takes more than two seconds for a test, as on a busy host.
    ByUs,
    /// It is switched on when the machine is restored, and is then what was saved.
    ByRestore,
    /// It works: another process of the machine talks to it, until the machine goes on here.
    Done,
    /// The restored state is loaded after the machine resumes, because a migration's source holds
    /// the state directory until then. Commands wait meanwhile.
    AfterResume,
}

/// Why a machine that shall have a TPM has none.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The TPM process.
    #[error("could not start the TPM")]
    Process(#[from] ProcessError),
    /// The thread, or what it needs.
    #[error("could not serve the TPM")]
    Host(#[from] io::Error),
}

#[derive(Debug, Clone)]
struct Counters {
    commands: Counter,
    refused: Counter,
    canceled: Counter,
    failures: Counter,
    vain_starts: Counter,
    process_gone: Counter,
    process_slow: Counter,
    process_breaches: Counter,
}

impl Counters {
    fn new(metrics: &Registry) -> Self {
        let counter = |what: &str| metrics.counter(format!("tpm.{what}_total"));
        Self {
            commands: counter("commands"),
            refused: counter("refused_commands"),
            canceled: counter("canceled_commands"),
            failures: counter("failures"),
            vain_starts: counter("vain_starts"),
            process_gone: counter("process_gone"),
            process_slow: counter("process_timeouts"),
            process_breaches: counter("process_breaches"),
        }
    }

    fn of(&self, error: &ProcessError) -> Option<&Counter> {
        match error {
            ProcessError::Gone | ProcessError::Host(_) => Some(&self.process_gone),
            ProcessError::Slow(_) => Some(&self.process_slow),
            ProcessError::Unasked
            | ProcessError::Nonsense
            | ProcessError::Lacks(_)
            | ProcessError::Refused { .. } => Some(&self.process_breaches),
            ProcessError::Ending => None,
        }
    }
}

/// The conversation with the TPM process. The thread has it, but while the machine stands.
#[derive(Debug)]
struct Talk {
    /// Until its first mistake.
    process: Option<Arc<Process>>,
    stands: bool,
    /// Commands wait because the state directory is being moved.
    is_closed: bool,
    /// The thread is in the middle of something.
    busy: bool,
    pending: Pending,
}

/// Migrated state that the process has yet to load.
#[derive(Default)]
struct Pending {
    permanent: Option<Vec<u8>>,
    volatile: Option<Vec<u8>>,
}

/// The state holds the TPM's secrets.
impl std::fmt::Debug for Pending {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("Pending").finish_non_exhaustive()
    }
}

#[derive(Debug)]
struct Shared {
    crb: Mutex<Crb>,
    talk: Mutex<Talk>,
    /// Rings when the thread is not busy any more.
    idle: Condvar,
    /// Rings when a command is to be executed, or the machine goes on.
    bell: Wake,
    /// Rings when the machine ends.
    stop: Wake,
    alarm: Alarm,
    counters: Counters,
}

impl Shared {
    fn crb(&self) -> MutexGuard<'_, Crb> {
        self.crb.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn talk(&self) -> MutexGuard<'_, Talk> {
        self.talk.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits for the command in progress. The caller has kept further commands from starting.
    fn idle_process(&self) -> Result<Option<Arc<Process>>, SavePartError> {
        let waited = self
            .idle
            .wait_timeout_while(self.talk(), STAND_WITHIN, |talk| talk.busy);
        let (talk, waited) = waited.unwrap_or_else(PoisonError::into_inner);
        if waited.timed_out() {
            return Err(SavePartError::Busy("a TPM command is in progress"));
        }
        if talk.pending.volatile.is_some() {
            return Err(SavePartError::Busy("the TPM is still starting"));
        }
        Ok(talk.process.clone())
    }

    /// It is trusted with nothing any more; hanging up ends it.
    fn lose(&self, error: &ProcessError) {
        self.talk().process = None;
        if let Some(counter) = self.counters.of(error) {
            counter.count();
            self.alarm.ring(chain(error));
        }
        // The thread may be waiting for it still.
        self.bell.ring();
    }
}

/// The TPM of a machine. Dropping it ends the conversation, at which the TPM process ends too.
#[derive(Debug)]
pub struct Tpm {
    shared: Arc<Shared>,
    preparation: Preparation,
    thread: Option<JoinHandle<()>>,
}

/// What the bus has of it.
struct Registers(Arc<Shared>);

impl SharedDevice for Registers {
    fn read(&self, offset: u64, data: &mut [u8]) {
        self.0.crb().read(offset, data);
    }

    fn write(&self, offset: u64, data: &[u8]) {
        let asked = self.0.crb().write(offset, data);
        match asked {
            Asked::Nothing => {}
            Asked::Start => self.0.bell.ring(),
            Asked::StartInVain => self.0.counters.vain_starts.count(),
        }
    }
}

impl Tpm {
    /// Serves the TPM that the process at the other end of these sockets is, on a thread of its own.
    /// A machine that is reset is built anew, and so is this.
    ///
    /// # Errors
    /// The process does not do its part, or the host has no thread.
    pub fn start(
        control: OwnedFd,
        data: OwnedFd,
        patience: Patience,
        preparation: Preparation,
        metrics: &Registry,
    ) -> Result<Self, StartError> {
        let (bell, stop) = (Wake::new()?, Wake::new()?);
        let process = Process::new(control, data, stop.clone(), patience)?;
        let boots = matches!(preparation, Preparation::ByFirmware | Preparation::ByUs);
        let established = boots && process.start(None)?;
        if preparation == Preparation::ByUs {
            process.prepare()?;
        }
        let talk = Talk {
            process: Some(Arc::new(process)),
            stands: !boots,
            is_closed: false,
            busy: false,
            pending: Pending::default(),
        };
        let shared = Arc::new(Shared {
            crb: Mutex::new(Crb::new(established)),
            talk: Mutex::new(talk),
            idle: Condvar::new(),
            bell,
            stop,
            alarm: Alarm::new()?,
            counters: Counters::new(metrics),
        });
        let worker = Worker {
            shared: Arc::clone(&shared),
            command: Box::new([0; BUFFER_BYTES]),
            response: Box::new([0; BUFFER_BYTES]),
        };
        let builder = std::thread::Builder::new().name("tpm".to_owned());
        let thread = seccomp::spawn(ThreadKind::Tpm, builder, move || worker.run())?;
        Ok(Self {
            shared,
            preparation,
            thread: Some(thread),
        })
    }

    /// The registers, for the bus.
    pub fn registers(&self) -> Arc<dyn SharedDevice> {
        Arc::new(Registers(Arc::clone(&self.shared)))
    }

    /// Rings when it fails.
    pub fn alarm(&self) -> &Alarm {
        &self.shared.alarm
    }

    /// What it is saved of.
    pub fn part(&self) -> TpmPart {
        TpmPart {
            shared: Arc::clone(&self.shared),
            preparation: self.preparation,
        }
    }

    /// The way to its process, for another process of the machine.
    pub fn line(&self) -> TpmLine {
        TpmLine(Arc::clone(&self.shared))
    }
}

impl Drop for Tpm {
    fn drop(&mut self) {
        self.shared.stop.ring();
        if let Some(thread) = self.thread.take() {
            // One that panicked has said so on standard error.
            let _ = thread.join();
        }
        self.shared.talk().process = None;
    }
}

/// See [`Tpm::line`].
pub struct TpmLine(Arc<Shared>);

impl TpmLine {
    /// Keeps the volatile state and disconnects the process, which exits. Commands wait until
    /// [`Self::reopen`]. After an error, the TPM is not closed.
    pub(crate) fn close(&self) -> Result<(), SavePartError> {
        self.0.talk().is_closed = true;
        let closed = self.0.idle_process().and_then(|process| {
            let volatile = process.map(|it| it.state()).transpose().map_err(|error| {
                // swtpm exports through a file, so it refuses in a full pool, and keeps working.
                if !matches!(error, ProcessError::Refused { .. }) {
                    self.0.lose(&error);
                }
                SavePartError::Outside(io::Error::other(error))
            })?;
            let mut talk = self.0.talk();
            (talk.process, talk.pending.volatile) = (None, volatile);
            Ok(())
        });
        self.0.talk().is_closed = closed.is_ok();
        self.0.bell.ring();
        closed
    }

    /// Continues with a new process, unless the TPM had failed. After an error, it stays closed.
    pub(crate) fn reopen(&self, sockets: [OwnedFd; 2]) -> Result<(), ProcessError> {
        let volatile = self.0.talk().pending.volatile.clone();
        if let Some(volatile) = volatile {
            let process = Process::unchecked(sockets, self.0.stop.clone(), Patience::default());
            process.start(Some(&volatile))?;
            let mut talk = self.0.talk();
            (talk.process, talk.pending.volatile) = (Some(Arc::new(process)), None);
        }
        self.0.talk().is_closed = false;
        self.0.bell.ring();
        Ok(())
    }

    /// Reads what the process keeps on disk. Called only while the TPM is stopped for saving.
    pub(crate) fn permanent_state(&self) -> Result<Vec<u8>, ProcessError> {
        let process = self.0.talk().process.clone().ok_or(ProcessError::Gone)?;
        process
            .permanent_state()
            .inspect_err(|error| self.0.lose(error))
    }

    /// Has the coming restore replace what the process keeps on disk.
    pub(crate) fn set_permanent_state(&self, state: Vec<u8>) {
        self.0.talk().pending.permanent = Some(state);
    }

    /// Copies of both sockets, control and data; none once the process is not trusted any more. It does not end by being hung up on as
    /// long as somebody has them.
    ///
    /// # Errors
    /// This process has too many descriptors.
    pub fn copies(&self) -> io::Result<Option<[OwnedFd; 2]>> {
        let process = self.0.talk().process.clone();
        let Some(process) = process else {
            return Ok(None);
        };
        let [control, data] = process.sockets();
        Ok(Some([
            control.try_clone_to_owned()?,
            data.try_clone_to_owned()?,
        ]))
    }
}

/// The TPM as a part of a machine that is saved.
pub struct TpmPart {
    shared: Arc<Shared>,
    preparation: Preparation,
}

/// What it is; but for what its process keeps on disk.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TpmState {
    registers: CrbState,
    /// What the TPM would forget. Absent once its process has failed.
    volatile: Option<Vec<u8>>,
    /// Why that is, if it is.
    failure: Option<String>,
}

impl Persist for TpmPart {
    type State = TpmState;

    fn save(&mut self) -> Result<TpmState, SavePartError> {
        let shared = &self.shared;
        shared.talk().stands = true;
        let process = shared.idle_process()?;
        let volatile = process.map(|process| process.state()).transpose();
        let volatile = volatile.map_err(|error| {
            shared.lose(&error);
            SavePartError::Outside(io::Error::other(error))
        })?;
        Ok(TpmState {
            registers: shared.crb().state(),
            volatile,
            failure: shared.alarm.cause(),
        })
    }

    fn restore(&mut self, state: TpmState) -> Result<(), RestorePartError> {
        let shared = &self.shared;
        let registers = Crb::of(&state.registers)?;
        let process = shared.talk().process.clone();
        match (&state.volatile, process) {
            // A fresh TPM under a running guest would have forgotten what was measured.
            (None, _) => {
                shared.talk().process = None;
                let unknown = "the TPM failed before the VM was saved".to_owned();
                shared.alarm.ring(state.failure.unwrap_or(unknown));
            }
            (Some(volatile), Some(process)) if self.preparation == Preparation::ByRestore => {
                let permanent = shared.talk().pending.permanent.take();
                let started = process
                    .start_with(permanent.as_deref(), Some(volatile))
                    .map_err(io::Error::other);
                started.map_err(RestorePartError::Outside)?;
            }
            (Some(volatile), _) if self.preparation == Preparation::AfterResume => {
                shared.talk().pending.volatile = Some(volatile.clone());
            }
            (Some(_), _) => {}
        }
        *shared.crb() = registers;
        Ok(())
    }

    fn resume(&mut self) {
        self.shared.talk().stands = false;
        // A command may wait for it.
        self.shared.bell.ring();
    }
}

struct Worker {
    shared: Arc<Shared>,
    command: Box<[u8; BUFFER_BYTES]>,
    response: Box<[u8; BUFFER_BYTES]>,
}

impl Worker {
    fn run(mut self) {
        while self.wait() {
            self.shared.bell.clear();
            let process = {
                let mut talk = self.shared.talk();
                if talk.stands || talk.is_closed {
                    continue;
                }
                talk.busy = true;
                talk.process.clone()
            };
            let process = process.filter(|process| self.load_pending(process));
            self.serve(process.as_deref());
            // It may have failed just now.
            let process = self.shared.talk().process.clone();
            if let Some(Err(error)) = process.map(|process| process.is_quiet()) {
                self.shared.lose(&error);
            }
            self.shared.talk().busy = false;
            self.shared.idle.notify_all();
        }
    }

    /// Starts the TPM from migrated state, if that is still to do. False if the TPM has failed.
    fn load_pending(&self, process: &Process) -> bool {
        let pending = std::mem::take(&mut self.shared.talk().pending);
        let Some(volatile) = &pending.volatile else {
            return true;
        };
        let available = process.wait_until_available();
        let started = available
            .and_then(|()| process.start_with(pending.permanent.as_deref(), Some(volatile)));
        started.inspect_err(|error| self.shared.lose(error)).is_ok()
    }

    /// Until there is something to do; false at the end.
    fn wait(&mut self) -> bool {
        loop {
            let process = {
                let talk = self.shared.talk();
                let process = talk.process.as_ref();
                process.filter(|_| !talk.stands && !talk.is_closed).cloned()
            };
            let sockets = process.as_ref().map(|process| process.sockets());
            let bells = [&self.shared.stop, &self.shared.bell].map(AsFd::as_fd);
            let all = bells.iter().chain(sockets.iter().flatten());
            let mut all: Vec<_> = all.map(|fd| PollFd::new(fd, PollFlags::IN)).collect();
            match poll(&mut all, None) {
                Ok(_) => return all.first().is_some_and(|stop| stop.revents().is_empty()),
                Err(Errno::INTR) => {}
                Err(errno) => {
                    self.shared.lose(&ProcessError::Host(errno.into()));
                    return false;
                }
            }
        }
    }

    /// Executes the command that waits, if one does.
    fn serve(&mut self, process: Option<&Process>) {
        let taken = self.shared.crb().take(&mut self.command);
        let counters = &self.shared.counters;
        let verdict = match taken {
            None => return,
            Some(Ok(length)) => match self.execute(process, length) {
                Some(length) => {
                    self.shared.counters.commands.count();
                    self.shared.crb().answer(&self.response[..length]);
                    return;
                }
                None => {
                    self.shared.counters.failures.count();
                    Verdict::Failure
                }
            },
            Some(Err(verdict)) => {
                match verdict {
                    Verdict::Canceled => counters.canceled.count(),
                    Verdict::BadTag | Verdict::CommandSize | Verdict::Failure => {
                        counters.refused.count();
                    }
                }
                verdict
            }
        };
        self.shared.crb().answer(&verdict.response());
    }

    fn execute(&mut self, process: Option<&Process>, length: usize) -> Option<usize> {
        match process?.execute(&self.command[..length], &mut self.response) {
            Ok(length) => Some(length),
            Err(error) => {
                self.shared.lose(&error);
                None
            }
        }
    }
}
