//! What looks after one VM as long as its process lives: hears what that says, and has it end.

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
use super::{AGENT_WITHIN, END_GRACE, RECONNECT, Shared};
use crate::agent::{self, AgentError};
use crate::backing;
use crate::cgroup::Cgroups;
use crate::control::Control;
use crate::launch::VmFolder;
use crate::refusals::shortened;
use crate::requests::{Action, answer};
use crate::tpm::Keeper;
use crate::{Phase, VmRequest};

/// How far its end was asked for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum End {
    NotAsked,
    /// Politely; killed at that time.
    Asked(tokio::time::Instant),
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
    pub(super) requests: mpsc::Receiver<VmRequest>,
    pub(super) phase: Phase,
    pub(super) end: End,
    /// Its guest's agent began a shutdown, or did not answer: the power button is what is left.
    pub(super) agent_was_asked: bool,
}

impl Supervisor {
    /// Returns when the VM has no process left.
    pub(super) async fn run(mut self) {
        let mut reconnect = tokio::time::Instant::now();
        loop {
            let kill_at = match self.end {
                End::Asked(at) => Some(at),
                End::NotAsked | End::Killed => None,
            };
            let is_connected = self.control.is_some();
            tokio::select! {
                biased;
                event = self.handover.next() => {
                    if self.advance(event).await.is_break() {
                        break;
                    }
                }
                said = when(self.control.as_mut().map(Control::next)) => match said {
                    Ok(message) => self.hear(message),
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
                Some(request) = self.requests.recv() => self.asked(request).await,
            }
        }
        let status = self.reap_all().await;
        self.tpm.end().await;
        end_tpm(self.vm, &self.folder).await;
        self.shared.keep_dump(self.vm, &self.folder);
        let asked = self.end != End::NotAsked;
        let exit = exit(
            self.vm,
            &self.folder,
            self.shared.cgroups.as_ref(),
            status,
            asked,
        );
        info!(vm = %self.vm, ?exit, "VM process exited");
        self.answer_ended(&exit);
        backing::settled(&Roots::default(), self.vm);
        if let Some(image) = self.screen.as_ref().and_then(ScreenFile::read) {
            hostd_sys::lock(&self.shared.last_screens).insert(self.vm, image);
        }
        // A fast reset can end the process before its events have been read.
        let (rtc_offset, crash) = (last_rtc_offset(&self.folder), last_crash(&self.folder));
        self.shared.update(self.vm, |entry| {
            entry.incidents.crash = crash.or(entry.incidents.crash.take());
            entry.rtc.finish(rtc_offset);
            entry.renewing = false;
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

    fn hear(&mut self, message: Message) {
        match message {
            Message::Event(Event::Running | Event::Resumed) => self.enter(Phase::Running),
            Message::Event(Event::Paused) => self.enter(Phase::Paused),
            Message::Event(Event::Migration { migration }) => {
                self.shared.note_migration(self.vm, &self.folder, migration)
            }
            Message::Event(Event::GuestPanicked) => {
                warn!(vm = %self.vm, "guest kernel panic");
                self.shared.update(self.vm, |entry| entry.panicked = true);
            }
            Message::Event(Event::GuestCrashed { crash, .. }) => {
                warn!(vm = %self.vm, %crash, "guest crashed");
                let cause = Some(crash.to_string());
                (self.shared).update(self.vm, |entry| entry.incidents.crash = cause);
            }
            Message::Event(event @ (Event::TpmFailed { .. } | Event::FolderFailed { .. })) => {
                let failure = failure(&event);
                warn!(vm = %self.vm, ?failure, "a VM device failed");
                self.shared.update(self.vm, |entry| entry.failure = failure);
            }
            Message::Event(Event::StoppedDevices { devices }) => {
                let stopped = describe_stopped(&devices);
                warn!(vm = %self.vm, ?stopped, "the list of stopped devices has changed");
                self.shared.update(self.vm, |entry| {
                    entry.incidents.set_stopped(stopped, Instant::now());
                });
            }
            Message::Event(Event::NoRoom) => {
                warn!(vm = %self.vm, "VM paused: its host or storage pool is out of space");
                self.shared
                    .update(self.vm, |entry| entry.disk_wait = Some(VmReport::NoRoom));
            }
            Message::Event(Event::DiskFails { cause }) => {
                let cause = shortened(&cause);
                warn!(vm = %self.vm, cause, "VM paused after a disk I/O error");
                self.shared.update(self.vm, |entry| {
                    entry.disk_wait = Some(VmReport::DiskFails { cause })
                });
            }
            Message::Event(Event::RoomFound) => {
                info!(vm = %self.vm, "VM resumed: disk I/O has recovered");
                self.shared.update(self.vm, |entry| entry.disk_wait = None);
            }
            Message::Event(Event::LeaseOver) => {
                warn!(vm = %self.vm, "VM paused: its lease expired");
                self.shared.update(self.vm, |entry| entry.lease_over = true);
            }
            Message::Event(Event::LeaseExtended) => {
                info!(vm = %self.vm, "VM resumed: its lease was renewed");
                self.shared
                    .update(self.vm, |entry| entry.lease_over = false);
            }
            // Its process is about to go; that is what counts, and the status file says the same.
            Message::Event(Event::Exiting { .. }) => {}
            Message::Event(Event::RtcChanged { offset_seconds }) => {
                (self.shared).update(self.vm, |entry| entry.rtc.set(offset_seconds));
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
            self.shared.update(self.vm, |entry| entry.phase = phase);
        }
    }

    async fn asked(&mut self, request: VmRequest) {
        let awaits_source = self
            .shared
            .vms()
            .get(&self.vm)
            .is_some_and(|it| it.awaits_source);
        let operation = match answer(&self.phase, request) {
            Action::Nothing => return,
            Action::Press if self.agent_shuts_down().await => {
                self.shared
                    .update(self.vm, |entry| entry.button = Some(Instant::now()));
                return;
            }
            Action::Press => Operation::PowerButton,
            Action::End if awaits_source => return self.kill(),
            Action::End => Operation::Stop,
        };
        let sent = match &mut self.control {
            Some(control) => control.send(operation.clone()).await.is_ok(),
            None => false,
        };
        match operation {
            Operation::Stop => match self.end {
                End::NotAsked if sent => {
                    self.end = End::Asked(tokio::time::Instant::now() + END_GRACE)
                }
                End::NotAsked => self.kill(),
                // Patience was promised; the clock runs.
                End::Asked(_) | End::Killed => {}
            },
            Operation::PowerButton if sent => {
                self.shared
                    .update(self.vm, |entry| entry.button = Some(Instant::now()));
            }
            Operation::PowerButton
            | Operation::Status
            | Operation::Pause
            | Operation::Resume
            | Operation::Nmi
            | Operation::Reset
            | Operation::ResizeDisk { .. }
            | Operation::MoveDisk { .. }
            | Operation::MergeDisk { .. }
            | Operation::PointInTime(_)
            | Operation::ChangeMedium { .. }
            | Operation::AddDisk(_)
            | Operation::AddNic(_)
            | Operation::AddPci { .. }
            | Operation::Remove { .. }
            | Operation::Devices
            | Operation::LimitDisk { .. }
            | Operation::LimitNic { .. }
            | Operation::SetLink { .. }
            | Operation::LeaveMemory { .. }
            | Operation::SetMemory { .. }
            | Operation::SetVcpus { .. }
            | Operation::ExtendLease { .. }
            | Operation::Save
            | Operation::SaveEncrypted { .. }
            | Operation::Dump
            | Operation::Migrate(_)
            | Operation::MigrationStatus
            | Operation::AbortMigration
            | Operation::RunMigrated { .. }
            | Operation::Inventory
            | Operation::HandOver { .. }
            | Operation::Snapshot { .. }
            | Operation::Watermarks
            | Operation::AttachCopySource { .. }
            | Operation::CloseFirmware
            | Operation::OpenFirmware { .. }
            | Operation::CopyProgress
            | Operation::KeepLastScreen
            | Operation::SetGuestInfo
            | Operation::ReadGuestInfoWrites
            | Operation::Metrics => {}
        }
    }

    /// Asks the guest's agent to shut it down, once; whether it does.
    async fn agent_shuts_down(&mut self) -> bool {
        if self.agent_was_asked {
            return false;
        }
        let folder = &self.folder;
        let asked = tokio::time::timeout(AGENT_WITHIN, async {
            let (mut agent, provider) = agent::greet(folder, None).await?;
            agent.confirm(provider).await?;
            agent.shut_down().await
        });
        let told = asked.await;
        match &told {
            Ok(Ok(())) => info!(vm = %self.vm, "shutting down the guest through its agent"),
            // It may come yet: a guest that still boots has none.
            Ok(Err(AgentError::Absent | AgentError::Io(_))) => return false,
            Ok(Err(error)) => {
                warn!(vm = %self.vm, error = %chain(error), "the guest agent could not shut down the guest");
            }
            Err(_) => warn!(vm = %self.vm, "the guest agent is not responding"),
        }
        self.agent_was_asked = true;
        matches!(told, Ok(Ok(())))
    }

    fn kill(&mut self) {
        self.end = End::Killed;
        let sent = self.handover.kill();
        info!(vm = %self.vm, sent, "VM process killed");
        if sent {
            self.shared.update(self.vm, |entry| entry.killed = true);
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

/// What is reported of something that works no more.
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

/// How a child of ours ended, in words. One that was adopted is somebody else's child: then nothing is known.
pub(crate) fn reap(pidfd: BorrowedFd<'_>) -> Option<String> {
    let options = WaitIdOptions::EXITED | WaitIdOptions::NOHANG;
    let status = rustix::process::waitid(WaitId::PidFd(pidfd), options).ok()??;
    match (status.exit_status(), status.terminating_signal()) {
        (Some(code), _) => Some(format!("exit status {code}")),
        (None, Some(signal)) => Some(format!("killed by signal {signal}")),
        (None, None) => None,
    }
}

/// How a VM ended, from all that is left of it: its last status, what the kernel said, whether we asked for it.
pub(super) fn exit(
    vm: VmId,
    folder: &VmFolder,
    cgroups: Option<&Cgroups>,
    status: Option<String>,
    asked: bool,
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
        // One that has handed its VM over says nothing of it any more.
        Some(ExitReason::HandedOver) => VmExit::Stopped,
        Some(ExitReason::Error { message }) => VmExit::VmmError {
            message: shortened(&message),
        },
        None if asked => VmExit::Stopped,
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
    fn what_works_no_more_is_reported_as_what_it_is() {
        let cause = || "gone".to_owned();
        let told = failure(&Event::TpmFailed { cause: cause() });
        assert_eq!(told, Some(VmReport::TpmFailed { cause: cause() }));
        let told = failure(&Event::FolderFailed { cause: cause() });
        assert_eq!(told, Some(VmReport::FolderFailed { cause: cause() }));
        assert_eq!(failure(&Event::Running), None);
    }
}
