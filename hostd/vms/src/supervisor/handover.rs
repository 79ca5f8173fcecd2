//! Which process holds a VM, during a live upgrade and after a daemon restart.
//!
//! ```text
//!   Single ─► Spawning ─► Preparing ──both ready──► Offered ──one exits──► Confirming ─► Single
//!                             │ failed, overdue        │ taken, refused
//!                             └──────► Retiring ◄──────┘
//!                                         └──overdue: kill──► Killed     both: exit ─► Single
//! ```
//! The processes decide between themselves (`vmm::save::succession`). Once the VM is offered, only
//! evidence shows the result: the old process's reply, the heir's greeting on the control socket,
//! or an exit. A greeting of the old process shows nothing, because it also greets during the
//! handover. A deadline then only ends the caller's wait.
//!
//! The record names both processes for as long as both exist, and a restarted daemon continues in
//! `Offered` or `Retiring`. The VM has ended when neither is left.

#[cfg(test)]
mod tests;

use std::future::pending;
use std::io;
use std::ops::ControlFlow;
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::time::Duration;

use api::vms::VmExit;
use futures_util::future::BoxFuture;
use hostd_sys::report::chain;
use tokio::io::AsyncReadExt;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tracing::{info, warn};
use vmm::control::Operation;

use super::RenewError;
use super::task::{Supervisor, reap};
use crate::adopt::Process;
use crate::control::{self, ASK_TIMEOUT, Control, ControlError};
use crate::launch::{GatedProcess, ProcessRecord};
use crate::vmm_log;

const PROBE_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    /// The VM has one process.
    Single,
    /// The heir is being created. It does nothing until it is recorded.
    Spawning,
    /// The heir builds its machine, and cannot get the VM yet.
    Preparing,
    /// Either process may hold the VM.
    Offered,
    /// One process is left. It exits unless it holds the VM.
    Confirming,
    /// The other process cannot get the VM, and has time to log why and to exit.
    Retiring,
    /// The other process was killed. Unmapping a large guest can take minutes.
    Killed,
}

impl Stage {
    fn time_limit(self) -> Option<Duration> {
        match self {
            Self::Single | Self::Spawning => None,
            Self::Preparing => Some(Duration::from_secs(60)),
            Self::Offered | Self::Confirming | Self::Killed => Some(Duration::from_secs(30)),
            Self::Retiring => Some(Duration::from_secs(5)),
        }
    }
}

type Caller = oneshot::Sender<Result<(), RenewError>>;

pub(super) enum Event {
    /// The future yields `Spawned` or `Failed`.
    Requested(BoxFuture<'static, Event>, Caller),
    Spawned(GatedProcess, Offer),
    /// The heir is ready, and the old process has accepted this connection.
    Ready(Box<Control>, Offer),
    /// The heir has taken the VM.
    Taken,
    /// The heir has not taken the VM, and never will.
    Failed(RenewError),
    Exited,
    OtherExited,
    Overdue,
}

/// The arguments of [`Operation::HandOver`].
pub(super) struct Offer {
    pub(super) socket: UnixStream,
    pub(super) revision: u64,
}

/// The VMM processes of one VM.
pub(super) struct Handover {
    stage: Stage,
    /// The process that was last known to hold the VM.
    process: Process,
    other: Option<Process>,
    /// Whether `process` is the heir of the latest upgrade.
    is_heir: bool,
    /// The work of the stage.
    work: Option<BoxFuture<'static, Event>>,
    deadline: Option<Instant>,
    requests: mpsc::Receiver<Event>,
    caller: Option<Caller>,
    failure: Option<RenewError>,
    /// How the other process of this upgrade has exited.
    other_exit: Option<String>,
}

impl Handover {
    /// Continues from a record, of this release or an earlier one.
    pub(super) fn new(
        record: &ProcessRecord,
        (process, other): (Process, Option<Process>),
        control: PathBuf,
        requests: mpsc::Receiver<Event>,
    ) -> Self {
        let (stage, work): (_, Option<BoxFuture<'static, Event>>) = match (&other, record.heir) {
            (None, _) => (Stage::Single, None),
            (Some(_), Some(heir)) => (Stage::Offered, Some(Box::pin(greeting(control, heir.pid)))),
            (Some(_), None) => (Stage::Retiring, None),
        };
        Self {
            stage,
            process,
            other,
            is_heir: false,
            work,
            deadline: stage.time_limit().map(|limit| Instant::now() + limit),
            requests,
            caller: None,
            failure: None,
            other_exit: None,
        }
    }

    pub(super) fn is_active(&self) -> bool {
        self.stage != Stage::Single
    }

    /// Writes the processes into the VM's record.
    pub(super) fn describe(&self, record: &mut ProcessRecord) {
        let (holder, other) = (self.process.identity, self.other.as_ref());
        (record.pid, record.start_time) = (holder.pid, holder.start_time);
        // A later daemon makes no offer, so an heir without one is retired for it.
        let is_offered = self.stage == Stage::Offered;
        record.heir = other.filter(|_| is_offered).map(|it| it.identity);
        record.retired = other.filter(|_| !is_offered).map(|it| it.identity);
    }

    /// Kills all processes, and returns whether that succeeded.
    pub(super) fn kill(&self) -> bool {
        let other = self.other.as_ref().is_none_or(Process::kill);
        self.process.kill() && other
    }

    /// Cancel-safe.
    pub(super) async fn next(&mut self) -> Event {
        tokio::select! {
            biased;
            event = when(self.work.as_mut()) => {
                self.work = None;
                event
            }
            () = when(self.other.as_ref().map(exited)) => Event::OtherExited,
            // The VM does not end while a process is being created for it.
            () = exited(&self.process), if self.stage != Stage::Spawning => Event::Exited,
            () = when(self.deadline.map(sleep_until)) => {
                self.deadline = None;
                Event::Overdue
            }
            Some(event) = self.requests.recv() => event,
        }
    }

    /// Reaps the other process, which has exited.
    fn reap_other(&mut self) {
        let status = self.other.take().and_then(|it| reap(it.handle.as_fd()));
        let role = if self.is_heir { "old" } else { "new" };
        self.other_exit = status.map(|status| format!("{role} process: {status}"));
    }
}

impl Supervisor {
    /// Makes one transition. Breaks when the last process that could hold the VM has exited.
    pub(super) async fn advance(&mut self, event: Event) -> ControlFlow<()> {
        use Stage::{Confirming, Killed, Offered, Preparing, Retiring, Single, Spawning};
        let (it, path) = (&mut self.handover, self.folder.control());
        let before = it.stage;
        let stage = match (before, event) {
            (Single, Event::Requested(spawn, caller)) => {
                vmm_log::note(&self.folder, "live upgrade started");
                (it.work, it.caller, it.is_heir) = (Some(spawn), Some(caller), false);
                Spawning
            }
            (Spawning, Event::Spawned(heir, offer)) => self.start_heir(heir, offer),
            (Spawning, Event::Failed(error)) => {
                self.answer(Err(error));
                Single
            }
            (Preparing, Event::Ready(old, offer)) => {
                let heir = it.other.as_ref().expect("an heir is being prepared");
                it.work = Some(Box::pin(hand_over(*old, offer, path, heir.identity.pid)));
                // The work starts after this transition, so the record precedes the offer.
                it.stage = Offered;
                match self.record() {
                    Ok(()) => Offered,
                    Err(error) => self.abort(error.into()),
                }
            }
            (Preparing, Event::Overdue) => self.abort(RenewError::TooSlow),
            (Preparing, Event::OtherExited) => self.abort(RenewError::NotReady),
            (Preparing | Offered, Event::Failed(error)) => self.abort(error),
            (Offered, Event::Taken) => {
                self.follow_heir().await;
                Retiring
            }
            (Offered, event @ (Event::Exited | Event::OtherExited)) => {
                if matches!(event, Event::Exited) {
                    self.follow_heir().await;
                }
                self.handover.reap_other();
                match self.handover.caller {
                    Some(_) => Confirming,
                    None => Single,
                }
            }
            (Offered, Event::Overdue) => {
                warn!(vm = %self.vm, "either of two VMM processes may hold the VM; keeping both");
                self.answer(Err(RenewError::Undecided));
                Offered
            }
            (Confirming, Event::Taken) if it.is_heir => Single,
            (Confirming, Event::Failed(error)) if !it.is_heir => {
                it.failure = Some(error);
                Single
            }
            // The holder is the process that has exited.
            (Confirming, Event::Taken | Event::Failed(_)) => Confirming,
            (Confirming, Event::Overdue) => {
                self.answer(Err(RenewError::Undecided));
                Single
            }
            (Retiring, Event::Overdue) => {
                let killed = it.other.as_ref().is_some_and(Process::kill);
                info!(vm = %self.vm, killed, "the spare process of a live upgrade has not exited");
                Killed
            }
            (Killed, Event::Overdue) => {
                self.conclude();
                Killed
            }
            (Retiring | Killed, Event::OtherExited) => {
                it.reap_other();
                Single
            }
            (Single | Spawning | Preparing | Confirming | Retiring | Killed, Event::Exited) => {
                return ControlFlow::Break(());
            }
            // Nothing produces these events in these stages.
            (_, Event::Requested(..) | Event::Spawned(..) | Event::Ready(..))
            | (Single | Spawning, Event::Overdue)
            | (Single | Spawning | Confirming, Event::OtherExited)
            | (Single | Spawning | Preparing | Retiring | Killed, Event::Taken)
            | (Single | Retiring | Killed, Event::Failed(_)) => before,
        };
        if stage != before {
            self.enter_stage(stage);
        }
        ControlFlow::Continue(())
    }

    fn enter_stage(&mut self, stage: Stage) {
        let it = &mut self.handover;
        it.stage = stage;
        it.deadline = stage.time_limit().map(|limit| Instant::now() + limit);
        if matches!(stage, Stage::Single | Stage::Retiring) {
            // This closes the socket of an heir that was not offered the VM, and so ends it.
            it.work = None;
        }
        if let Err(error) = self.record() {
            // The previous record names the same processes, or more.
            warn!(vm = %self.vm, %error, "could not save the VMM process record");
        }
        if stage == Stage::Single {
            self.update(|entry| entry.end_upgrade());
            self.conclude();
            self.handover.other_exit = None;
        }
    }

    fn record(&self) -> io::Result<()> {
        let mut vms = self.shared.vms();
        let record = vms.get_mut(&self.vm).map(|it| &mut it.process);
        let record = record.ok_or(io::ErrorKind::NotFound)?;
        self.handover.describe(record);
        self.folder.set_process(record)
    }

    /// The heir gets its start signal only once a later daemon would find it.
    fn start_heir(&mut self, heir: GatedProcess, offer: Offer) -> Stage {
        let start = || -> Result<_, RenewError> {
            self.handover.other = Some(Process::watch(heir.identity, heir.pidfd.try_clone()?)?);
            self.record()?;
            Ok(heir.release()?)
        };
        match start() {
            Ok(_) => {
                let ready = prepare(offer, self.folder.control());
                let work = async { ready.await.unwrap_or_else(Event::Failed) };
                self.handover.work = Some(Box::pin(work));
                Stage::Preparing
            }
            Err(error) => self.abort(error),
        }
    }

    fn abort(&mut self, error: RenewError) -> Stage {
        self.handover.failure = Some(error);
        match self.handover.other {
            Some(_) => Stage::Retiring,
            None => Stage::Single,
        }
    }

    async fn follow_heir(&mut self) {
        let it = &mut self.handover;
        let heir = it.other.as_mut().expect("the VM was offered to an heir");
        std::mem::swap(&mut it.process, heir);
        it.is_heir = true;
        // The heir's greeting repeats whatever still applies.
        self.shared.update(self.vm, |entry| {
            let health = &mut entry.health;
            (health.failure, health.disk_wait, health.lease_over) = (None, None, false);
            (entry.migration, entry.decision) = (None, None);
            health
                .incidents
                .set_stopped(None, std::time::Instant::now());
            entry.limits.clear();
        });
        self.connect().await;
    }

    /// Reports a decided upgrade.
    fn conclude(&mut self) {
        let aborted = self.handover.failure.take().map(|error| {
            let exit = self.handover.other_exit.as_deref();
            let mut detail = exit.unwrap_or("new process: still exiting").to_owned();
            if let Some(words) = self.folder.last_words() {
                detail = format!("{detail}: {words}");
            }
            let source = Box::new(error);
            RenewError::Aborted { detail, source }
        });
        self.answer(aborted.map_or(Ok(()), Err));
    }

    /// Answers the caller, unless that has been done.
    fn answer(&mut self, result: Result<(), RenewError>) {
        let Some(caller) = self.handover.caller.take() else {
            return;
        };
        let (vm, pid) = (self.vm, self.handover.process.identity.pid);
        let outcome = match &result {
            Ok(()) => {
                info!(%vm, pid, "VMM live upgrade completed");
                format!("process {pid} has taken over")
            }
            Err(error) => {
                warn!(%vm, error = %chain(error), "VMM live upgrade did not complete");
                chain(error)
            }
        };
        vmm_log::note(&self.folder, &format!("live upgrade: {outcome}"));
        // The caller may have gone.
        let _ = caller.send(result);
    }

    /// After [`Self::advance`] breaks: ends the other process, which shares the locks on the VM's
    /// disks, and returns the exit status.
    pub(super) async fn reap_all(&mut self) -> Option<String> {
        if self.handover.other.as_ref().is_some_and(Process::kill) {
            self.update(|entry| entry.health.killed = true);
            when(self.handover.other.as_ref().map(exited)).await;
            self.handover.reap_other();
        }
        let status = reap(self.handover.process.handle.as_fd());
        match (status, self.handover.other_exit.take()) {
            (Some(status), Some(other)) => Some(format!("{status} in a live upgrade ({other})")),
            (status, other) => status.or(other),
        }
    }

    pub(super) fn answer_ended(&mut self, exit: &VmExit) {
        let cause = match exit {
            VmExit::ProcessDied { status: cause } | VmExit::VmmError { message: cause } => cause,
            _ => "it was shut down or reset",
        };
        self.answer(Err(RenewError::Ended(cause.to_owned())));
    }
}

/// Waits until both processes are ready.
async fn prepare(mut offer: Offer, control: PathBuf) -> Result<Event, RenewError> {
    offer.socket.set_nonblocking(true)?;
    let mut socket = tokio::net::UnixStream::from_std(offer.socket)?;
    if socket.read_u8().await.ok() != Some(vmm::save::succession::READY) {
        return Err(RenewError::NotReady);
    }
    offer.socket = socket.into_std()?;
    offer.socket.set_nonblocking(false)?;
    // The heir shares the listener. An offer in its backlog would outlive the old process, and
    // the heir would wait for the state forever.
    let mut old = Control::connect(&control).await?;
    old.next().await?;
    Ok(Event::Ready(Box::new(old), offer))
}

/// Offers the VM, and waits for evidence of the result.
async fn hand_over(mut old: Control, offer: Offer, control: PathBuf, heir: u32) -> Event {
    let reply = async {
        let Offer { socket, revision } = offer;
        let operation = Operation::HandOver { revision };
        let sent = old.send_with(operation, &[socket.as_fd()]).await;
        // The heir must see the socket close if the old process dies.
        drop(socket);
        control::reply(old, sent?).await
    };
    let verdict = async {
        match reply.await {
            Ok(_) => Event::Taken,
            Err(refusal @ ControlError::Refused(_)) => Event::Failed(refusal.into()),
            Err(_) => pending().await,
        }
    };
    tokio::select! {
        event = verdict => event,
        event = greeting(control, heir) => event,
    }
}

/// Waits until the heir greets. In every release, it accepts connections only once it has the VM.
async fn greeting(control: PathBuf, heir: u32) -> Event {
    loop {
        sleep(PROBE_INTERVAL).await;
        let greeter = timeout(ASK_TIMEOUT, control::greeter(&control)).await;
        if matches!(greeter, Ok(Ok(pid)) if pid == heir) {
            return Event::Taken;
        }
    }
}

async fn exited(process: &Process) {
    // An error means that the runtime is shutting down, not that the process has exited.
    if process.handle.ended().await.is_err() {
        pending::<()>().await;
    }
}

/// Never returns without a future.
pub(super) async fn when<F: Future>(future: Option<F>) -> F::Output {
    match future {
        Some(future) => future.await,
        None => pending().await,
    }
}
