//! Checks and performs the operations of the control protocol.

use std::io;
use std::os::fd::OwnedFd;
use std::sync::PoisonError;

use super::{PAUSE_WITHIN, StatusReporter, Vm, refuse};
use crate::config::MEMORY_MIN_MIB;
use crate::control::server::Asked;
use crate::control::{Answer, Event, ExitReason, Message, Operation, Outcome, RefusalCode, State};
use crate::plug::{HotplugMemory, Ticket};
use crate::report::chain;

const DONE: Outcome = Outcome::Result(Answer::Done);

impl Vm {
    /// Performs a request. Returns its outcome, unless the reply is sent separately.
    pub(super) fn perform(
        &mut self,
        Asked { op, mut fds, .. }: Asked,
        ticket: Ticket,
        reporter: &StatusReporter,
    ) -> Option<Outcome> {
        if let Err(refusal) = self.check_allowed(&op) {
            return Some(refusal);
        }
        let machine = &self.machine;
        Some(match op {
            Operation::Status => {
                let status = reporter.status(self.state, machine.exit.reason());
                Outcome::Result(Answer::Status(status))
            }
            Operation::Metrics => self.metrics(),
            Operation::Watermarks => self.watermarks(),
            Operation::Pause => self.pause(ticket, reporter)?,
            Operation::Resume => {
                self.resume(ticket, reporter);
                return None;
            }
            Operation::PowerButton => {
                let power = machine.power.lock();
                power.unwrap_or_else(PoisonError::into_inner).press();
                DONE
            }
            Operation::Reset => self.exit(ExitReason::GuestReset),
            Operation::Stop => self.exit(ExitReason::Stopped),
            Operation::Nmi => self.nmi(),
            Operation::ExtendLease { until_ms } => self.extend_lease(until_ms),
            Operation::SetVcpus { count } => self.set_vcpus(count, ticket)?,
            Operation::LeaveMemory { mib } => self.set_balloon_target(mib),
            Operation::ChangeMedium { drive, .. } => self.change_medium(drive.into(), fds.pop()),
            Operation::AttachCopySource { copy_id } => self.attach_copy_source(copy_id, fds.pop()),
            Operation::KeepLastScreen => self.keep_last_screen(fds.pop()),
            Operation::SetGuestInfo => self.set_guestinfo(fds.pop()?),
            Operation::ReadGuestInfoWrites => self.read_guestinfo_writes(fds.pop()?),
            Operation::CopyProgress => self.copy_progress(),
            Operation::Save => self.save(fds.pop(), None, ticket)?,
            Operation::SaveEncrypted { key } => self.save(fds.pop(), Some(key), ticket)?,
            Operation::Dump => self.dump(fds.pop(), ticket, reporter)?,
            Operation::HandOver { revision } => self.hand_over(fds.pop(), revision, ticket)?,
            Operation::Snapshot { disks } => self.snapshot(disks, fds, ticket)?,
            Operation::Migrate(config) => self.migrate(config, fds),
            Operation::MigrationStatus => {
                let migration = self.migration.state();
                Outcome::Result(Answer::Migration { migration })
            }
            Operation::AbortMigration => self.abort_migration(),
            Operation::RunMigrated { lease_until_ms } => {
                self.run_migrated(lease_until_ms, reporter)
            }
            Operation::Inventory => {
                let socket = fds.pop()?;
                (machine.plug).send_inventory(machine.parts.clone(), socket, ticket);
                return None;
            }
            op @ (Operation::CloseFirmware | Operation::OpenFirmware { .. }) => {
                (machine.plug).firmware(machine.migratable.clone(), op, fds, ticket);
                return None;
            }
            op @ (Operation::ResizeDisk { .. }
            | Operation::MoveDisk { .. }
            | Operation::MergeDisk { .. }
            | Operation::PointInTime(_)
            | Operation::AddDisk(_)
            | Operation::AddNic(_)
            | Operation::AddPci { .. }
            | Operation::Remove { .. }
            | Operation::Devices
            | Operation::LimitDisk { .. }
            | Operation::LimitNic { .. }
            | Operation::SetLink { .. }
            | Operation::SetMemory { .. }) => {
                machine.plug.order(op, fds, ticket);
                return None;
            }
        })
    }

    /// Refuses an operation that conflicts with work in progress or with the VM's state.
    fn check_allowed(&self, op: &Operation) -> Result<(), Outcome> {
        let wrong_state = |message: &str| Err(refuse(RefusalCode::WrongState, message.to_owned()));
        if self.saving.as_ref().is_some_and(|it| !it.hears(op)) {
            return wrong_state("the VM is being saved, dumped or handed over");
        }
        if !self.migration.allows(op) {
            return wrong_state("the VM is migrating; wait for the migration or cancel it");
        }
        self.refuse_while_copying(op).map_or(Ok(()), Err)?;
        self.check_storage_for(op)?;
        let is_allowed = match op {
            Operation::Save | Operation::SaveEncrypted { .. } | Operation::HandOver { .. }
                if self.vcpu_removal.is_some() =>
            {
                return wrong_state("vCPU hot-remove is in progress");
            }
            Operation::Pause | Operation::HandOver { .. } => self.state == State::Running,
            Operation::Resume => self.state == State::Paused,
            Operation::Save
            | Operation::SaveEncrypted { .. }
            | Operation::Dump
            | Operation::Nmi
            | Operation::Snapshot { .. } => matches!(self.state, State::Running | State::Paused),
            _ => true,
        };
        if !is_allowed {
            let state = format!("{:?}", self.state).to_lowercase();
            return wrong_state(&format!("the VM is {state}"));
        }
        Ok(())
    }

    fn metrics(&self) -> Outcome {
        // The guest responds asynchronously, so this benefits the next request.
        if let Some(balloon) = &self.machine.balloon {
            balloon.refresh_statistics();
        }
        let counters = self.machine.read_metrics();
        Outcome::Result(Answer::Metrics { counters })
    }

    /// Pauses the guest and replies, or returns the refusal.
    fn pause(&mut self, ticket: Ticket, reporter: &StatusReporter) -> Option<Outcome> {
        if let Err(error) = self.machine.vcpus.pause(PAUSE_WITHIN) {
            return Some(refuse(RefusalCode::Failed, chain(&error)));
        }
        self.state = State::Paused;
        self.keep_watchdog();
        self.confirm(ticket, Event::Paused, reporter);
        None
    }

    fn resume(&mut self, ticket: Ticket, reporter: &StatusReporter) {
        self.state = State::Running;
        self.keep_watchdog();
        self.machine.vcpus.resume();
        self.confirm(ticket, Event::Resumed, reporter);
    }

    /// Replies to a request that changed the state, and then reports the new state.
    fn confirm(&mut self, ticket: Ticket, event: Event, reporter: &StatusReporter) {
        self.reply(ticket, DONE);
        reporter.report(self.state, None);
        self.control.broadcast(&self.events, &Message::Event(event));
    }

    fn exit(&self, reason: ExitReason) -> Outcome {
        self.machine.exit.end_on_request(reason);
        DONE
    }

    /// Injects an NMI into every vCPU. They pause briefly, because a running vCPU holds its lock.
    fn nmi(&self) -> Outcome {
        let was_running = match self.stand() {
            Ok(was_running) => was_running,
            Err(refusal) => return refusal,
        };
        let present = self.machine.vcpus.there();
        let mut vcpus = self.machine.parts.vcpus.iter().take(present);
        let sent = vcpus.try_for_each(|vcpu| {
            let vcpu = vcpu.lock().unwrap_or_else(PoisonError::into_inner);
            vcpu.nmi().map_err(io::Error::from)
        });
        if was_running {
            self.machine.vcpus.resume();
            self.keep_watchdog();
        }
        match sent {
            Ok(()) => DONE,
            Err(error) => refuse(RefusalCode::Failed, format!("KVM error: {error}")),
        }
    }

    fn set_balloon_target(&self, mib: u64) -> Outcome {
        let hotplug = self.machine.growth.as_ref();
        let total = hotplug.map_or(self.machine.memory_mib, HotplugMemory::now_mib);
        let Some(balloon) = &self.machine.balloon else {
            let message = "the VM has no balloon device".to_owned();
            return refuse(RefusalCode::Failed, message);
        };
        if !(MEMORY_MIN_MIB..=total).contains(&mib) {
            let message =
                format!("the balloon target must be {MEMORY_MIN_MIB} to {total} MiB, not {mib}");
            return refuse(RefusalCode::Failed, message);
        }
        balloon.leave(mib << 20, total << 20);
        DONE
    }

    fn change_medium(&self, drive: usize, image: Option<OwnedFd>) -> Outcome {
        let copy = match image.as_ref().map(OwnedFd::try_clone).transpose() {
            Ok(copy) => copy,
            Err(error) => {
                let message = format!("could not duplicate the CD-ROM image descriptor: {error}");
                return refuse(RefusalCode::Failed, message);
            }
        };
        let drives = self.machine.cdroms.as_ref();
        match drives.map(|drives| drives.change(drive, image)) {
            Some(Ok(())) => {
                self.machine.plug.note_medium(drive, copy);
                DONE
            }
            Some(Err(error)) => refuse(RefusalCode::Failed, chain(&error)),
            None => refuse(RefusalCode::Failed, format!("there is no CD-ROM {drive}")),
        }
    }
}
