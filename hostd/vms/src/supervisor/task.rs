//! The task that supervises one VM until its process exits. It handles the process's events before
//! any request to stop.

use std::os::fd::BorrowedFd;
use std::sync::Arc;
use std::time::Instant;

use api::ids::VmId;
use api::vms::VmExit;
use hostd_state::VmReport;
use hostd_sys::Roots;
use hostd_sys::report::chain;
use rustix::process::{WaitId, WaitIdOptions};
use tokio::sync::mpsc;
use tracing::{info, warn};
use vmm::control::{Event, ExitReason, Message, Operation, Outcome, State};

use super::firmware::end_tpm;
use super::handover::{Handover, when};
use super::incidents::{ScreenFile, describe_stopped};
use super::{AGENT_WITHIN, END_GRACE, Entry, RECONNECT, Shared};
use crate::Phase;
use crate::agent::{self, AgentError};
use crate::backing;
use crate::cgroup::Cgroups;
use crate::control::Control;
use crate::launch::VmFolder;
use crate::refusals::shortened;
use crate::tpm::Keeper;

#[derive(Debug, Clone, Copy)]
pub(super) enum StopRequest {
    PowerButton,
    Kill,
}

/// How far a [`StopRequest::Kill`] has got.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Termination {
    NotRequested,
    /// The process was told to exit, and is killed at this time.
    Requested(tokio::time::Instant),
    Killed,
}

pub(super) struct Supervisor {
    pub(super) shared: Arc<Shared>,
    pub(super) vm: VmId,
    pub(super) folder: VmFolder,
    pub(super) handover: Handover,
    pub(super) control: Option<Control>,
    pub(super) screen: Option<ScreenFile>,
    pub(super) tpm: Keeper,
    pub(super) stop_requests: mpsc::Receiver<StopRequest>,
    pub(super) phase: Phase,
    pub(super) termination: Termination,
    /// The guest agent has begun a shutdown or failed to, so later requests press the power button.
    pub(super) agent_was_asked: bool,
}

impl Supervisor {
    /// Returns when the VM has no process left.
    pub(super) async fn run(mut self) {
        let mut reconnect = tokio::time::Instant::now();
        loop {
            let kill_at = match self.termination {
                Termination::Requested(at) => Some(at),
                Termination::NotRequested | Termination::Killed => None,
            };
            let is_connected = self.control.is_some();
            tokio::select! {
                biased;
                event = self.handover.next() => {
                    if self.advance(event).await.is_break() {
                        break;
                    }
                }
                message = when(self.control.as_mut().map(Control::next)) => match message {
                    Ok(message) => self.handle_message(message),
                    Err(error) => {
                        if !self.handover.is_active() {
                            warn!(vm = %self.vm, error = %chain(&error), "lost the control connection to a VM");
                        }
                        self.control = None;
                        reconnect = tokio::time::Instant::now() + RECONNECT;
                    }
                },
                () = self.tpm.ended() => {}
                () = tokio::time::sleep_until(kill_at.unwrap_or(reconnect)), if kill_at.is_some() => self.kill(),
                () = tokio::time::sleep_until(reconnect), if !is_connected => {
                    self.connect().await;
                    reconnect = tokio::time::Instant::now() + RECONNECT;
                }
                Some(request) = self.stop_requests.recv() => match request {
                    StopRequest::PowerButton => self.press_power_button().await,
                    StopRequest::Kill => self.terminate().await,
                },
            }
        }
        let status = self.reap_all().await;
        self.tpm.end().await;
        end_tpm(self.vm, &self.folder).await;
        self.shared.keep_dump(self.vm, &self.folder);
        let was_requested = self.termination != Termination::NotRequested;
        let cgroups = self.shared.cgroups.as_ref();
        let exit = exit(self.vm, &self.folder, cgroups, status, was_requested);
        info!(vm = %self.vm, ?exit, "VM process exited");
        self.answer_ended(&exit);
        backing::settled(&Roots::default(), self.vm);
        if let Some(image) = self.screen.as_ref().and_then(ScreenFile::read) {
            hostd_sys::lock(&self.shared.last_screens).insert(self.vm, image);
        }
        // A fast reset can end the process before its events have been read.
        let (rtc_offset, crash) = (last_rtc_offset(&self.folder), last_crash(&self.folder));
        self.update(|entry| {
            entry.health.incidents.crash = crash.or(entry.health.incidents.crash.take());
            entry.guest.rtc.finish(rtc_offset);
            entry.end_upgrade();
            entry.phase = Phase::Ended(exit);
        });
    }

    pub(super) async fn connect(&mut self) {
        self.control = Control::connect(&self.folder.control()).await.ok();
        if self.control.is_some() {
            match ScreenFile::offer(self.folder.control()) {
                Ok(file) => self.screen = Some(file),
                Err(error) => warn!(vm = %self.vm, %error, "cannot keep the VM's last screen"),
            }
        }
    }

    fn handle_message(&mut self, message: Message) {
        match message {
            Message::Event(Event::Running | Event::Resumed) => self.enter(Phase::Running),
            Message::Event(Event::Paused) => self.enter(Phase::Paused),
            Message::Event(Event::Migration { migration }) => {
                self.shared.note_migration(self.vm, &self.folder, migration)
            }
            Message::Event(Event::GuestPanicked) => {
                warn!(vm = %self.vm, "guest kernel panic");
                self.update(|entry| entry.health.panicked = true);
            }
            Message::Event(Event::GuestCrashed { crash, .. }) => {
                warn!(vm = %self.vm, %crash, "guest crashed");
                let cause = Some(crash.to_string());
                self.update(|entry| entry.health.incidents.crash = cause);
            }
            Message::Event(event @ (Event::TpmFailed { .. } | Event::FolderFailed { .. })) => {
                let failure = failure(&event);
                warn!(vm = %self.vm, ?failure, "a VM device failed");
                self.update(|entry| entry.health.failure = failure);
            }
            Message::Event(Event::StoppedDevices { devices }) => {
                let stopped = describe_stopped(&devices);
                warn!(vm = %self.vm, ?stopped, "the list of stopped devices has changed");
                self.update(|entry| {
                    entry.health.incidents.set_stopped(stopped, Instant::now());
                });
            }
            Message::Event(Event::NoRoom) => {
                warn!(vm = %self.vm, "VM paused: its host or storage pool is out of space");
                self.update(|entry| entry.health.disk_wait = Some(VmReport::NoRoom));
            }
            Message::Event(Event::DiskFails { cause }) => {
                let cause = shortened(&cause);
                warn!(vm = %self.vm, cause, "VM paused after a disk I/O error");
                self.update(|entry| entry.health.disk_wait = Some(VmReport::DiskFails { cause }));
            }
            Message::Event(Event::RoomFound) => {
                info!(vm = %self.vm, "VM resumed: disk I/O has recovered");
                self.update(|entry| entry.health.disk_wait = None);
            }
            Message::Event(Event::LeaseOver) => {
                warn!(vm = %self.vm, "VM paused: its lease expired");
                self.update(|entry| entry.health.lease_over = true);
            }
            Message::Event(Event::LeaseExtended) => {
                info!(vm = %self.vm, "VM resumed: its lease was renewed");
                self.update(|entry| entry.health.lease_over = false);
            }
            // The exit itself is handled, and the status file has the same reason.
            Message::Event(Event::Exiting { .. }) => {}
            Message::Event(Event::RtcChanged { offset_seconds }) => {
                self.update(|entry| entry.guest.rtc.set(offset_seconds));
            }
            Message::Reply(reply) => {
                if let Outcome::Error(refusal) = reply.outcome {
                    let message = shortened(&refusal.message);
                    warn!(vm = %self.vm, %message, "the VMM rejected a request");
                }
            }
        }
    }

    fn enter(&mut self, phase: Phase) {
        if self.phase != phase {
            self.phase = phase.clone();
            info!(vm = %self.vm, ?phase, "VM phase");
            backing::settled(&Roots::default(), self.vm);
            self.update(|entry| entry.phase = phase);
        }
    }

    async fn press_power_button(&mut self) {
        // Only a running guest sees the button. The caller repeats the request.
        if self.phase == Phase::Running
            && (self.agent_shuts_down().await || self.send(Operation::PowerButton).await)
        {
            self.update(|entry| entry.guest.button = Some(Instant::now()));
        }
    }

    async fn terminate(&mut self) {
        if self.shared.with(self.vm, |entry| entry.awaits_source) == Some(true) {
            return self.kill();
        }
        let is_sent = self.send(Operation::Stop).await;
        match self.termination {
            Termination::NotRequested if is_sent => {
                self.termination = Termination::Requested(tokio::time::Instant::now() + END_GRACE);
            }
            Termination::NotRequested => self.kill(),
            // A repeated request does not move the deadline.
            Termination::Requested(_) | Termination::Killed => {}
        }
    }

    async fn send(&mut self, operation: Operation) -> bool {
        match &mut self.control {
            Some(control) => control.send(operation).await.is_ok(),
            None => false,
        }
    }

    pub(super) fn update(&self, change: impl FnOnce(&mut Entry)) {
        self.shared.update(self.vm, change);
    }

    /// Asks the guest agent to shut down, at most once. Returns whether it has accepted.
    async fn agent_shuts_down(&mut self) -> bool {
        if self.agent_was_asked {
            return false;
        }
        let folder = &self.folder;
        let request = tokio::time::timeout(AGENT_WITHIN, async {
            let (mut agent, provider) = agent::greet(folder, None).await?;
            agent.confirm(provider).await?;
            agent.shut_down().await
        });
        let result = request.await;
        match &result {
            Ok(Ok(())) => info!(vm = %self.vm, "shutting down the guest through its agent"),
            // A guest that is still booting may start its agent later.
            Ok(Err(AgentError::Absent | AgentError::Io(_))) => return false,
            Ok(Err(error)) => {
                warn!(vm = %self.vm, error = %chain(error), "the guest agent could not shut down the guest");
            }
            Err(_) => warn!(vm = %self.vm, "the guest agent is not responding"),
        }
        self.agent_was_asked = true;
        matches!(result, Ok(Ok(())))
    }

    fn kill(&mut self) {
        self.termination = Termination::Killed;
        let sent = self.handover.kill();
        info!(vm = %self.vm, sent, "VM process killed");
        if sent {
            self.update(|entry| entry.health.killed = true);
        }
    }
}

/// The guest's clock offset when its process exited. The file of a killed process may be stale.
pub(super) fn last_rtc_offset(folder: &VmFolder) -> Option<i64> {
    let status = folder.status().filter(|it| it.state == State::Exited);
    status?.rtc_offset_seconds
}

/// The crash that the guest announced before its process exited.
pub(super) fn last_crash(folder: &VmFolder) -> Option<String> {
    Some(folder.status()?.crash?.to_string())
}

/// The report of a failed TPM or shared folder.
fn failure(event: &Event) -> Option<VmReport> {
    match event {
        Event::TpmFailed { cause } => Some(VmReport::TpmFailed {
            cause: shortened(cause),
        }),
        Event::FolderFailed { cause } => Some(VmReport::FolderFailed {
            cause: shortened(cause),
        }),
        _ => None,
    }
}

/// Reaps a child and describes its exit. An adopted process is not a child, and yields `None`.
pub(crate) fn reap(pidfd: BorrowedFd<'_>) -> Option<String> {
    let options = WaitIdOptions::EXITED | WaitIdOptions::NOHANG;
    let status = rustix::process::waitid(WaitId::PidFd(pidfd), options).ok()??;
    match (status.exit_status(), status.terminating_signal()) {
        (Some(code), _) => Some(format!("exit status {code}")),
        (None, Some(signal)) => Some(format!("killed by signal {signal}")),
        (None, None) => None,
    }
}

/// Determines why a VM ended, from its status file, its cgroup and its exit status.
pub(super) fn exit(
    vm: VmId,
    folder: &VmFolder,
    cgroups: Option<&Cgroups>,
    status: Option<String>,
    was_requested: bool,
) -> VmExit {
    let reason = folder
        .status()
        .filter(|status| status.state == State::Exited)
        .and_then(|status| status.exit);
    match reason {
        Some(ExitReason::GuestPowerOff) => VmExit::GuestPowerOff,
        Some(ExitReason::GuestReset) => VmExit::GuestReset,
        Some(ExitReason::GuestPanic) => VmExit::GuestPanic,
        Some(ExitReason::Watchdog) => VmExit::Watchdog,
        Some(ExitReason::TripleFault) => VmExit::TripleFault,
        Some(ExitReason::Stopped) => VmExit::Stopped,
        Some(ExitReason::Saved) => VmExit::Suspended,
        // A process that has handed over its VM does not know how that ended.
        Some(ExitReason::HandedOver) => VmExit::Stopped,
        Some(ExitReason::Error { message }) => VmExit::VmmError {
            message: shortened(&message),
        },
        None if was_requested => VmExit::Stopped,
        None if cgroups.is_some_and(|it| it.lost_tiered_memory(vm)) => VmExit::ProcessDied {
            status: "part of its memory was on the host's failed memory tier".to_owned(),
        },
        None if cgroups.is_some_and(|cgroups| cgroups.out_of_memory(vm)) => VmExit::ProcessDied {
            status: "killed by the kernel: memory limit exceeded".to_owned(),
        },
        None => {
            // Only the daemon that started a process receives its exit status.
            let mut status =
                status.unwrap_or_else(|| "exit status unknown after a daemon restart".to_owned());
            if let Some(words) = folder.last_words() {
                status = format!("{status}: {words}");
            }
            VmExit::ProcessDied { status }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_device_is_reported_by_its_kind() {
        let cause = || "gone".to_owned();
        let report = failure(&Event::TpmFailed { cause: cause() });
        assert_eq!(report, Some(VmReport::TpmFailed { cause: cause() }));
        let report = failure(&Event::FolderFailed { cause: cause() });
        assert_eq!(report, Some(VmReport::FolderFailed { cause: cause() }));
        assert_eq!(failure(&Event::Running), None);
    }
}
