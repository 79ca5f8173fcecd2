//! Runs a machine until it exits.
//!
//! ```text
//!             ┌──────── pause ────────┐
//!  building ─► running             paused ─► exited
//!             └─◄────── resume ───────┘  ▲      ▲
//!                  └── guest's end, stop, reset ┘
//! ```
//! The calling thread runs the event loop, which serves the control and serial connections and
//! waits for the guest to exit. vCPUs and queue workers have their own threads and never wait for
//! it. Start at `setup`, then read `events` and `operations`.

mod checkpoints;
mod clock;
mod copies;
mod events;
mod health;
mod last_screen;
mod leased;
mod migrating;
mod operations;
mod resets;
mod room;
mod saving;
mod setup;
mod status;
mod tools;
mod vcpus;

use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

use self::clock::ReportLimiter;
use self::migrating::Migration;
use self::saving::Saving;
use self::status::StatusReporter;
use self::vcpus::Going;
use crate::builder::Machine;
use crate::config::VmmConfig;
use crate::control::server::Server;
use crate::control::{Event, ExitReason, Message, Outcome, Refusal, RefusalCode, State};
use crate::devices::serial::kept::KeptOutput;
use crate::devices::serial::sockets::SerialSockets;
use crate::event_loop::EventLoop;
use crate::report::chain;

/// The time limit for pausing the vCPUs. A vCPU may first have to finish a slow device access.
const PAUSE_WITHIN: Duration = Duration::from_secs(5);
/// The time limit for delivering the final events and console output to slow clients.
const FLUSH_WITHIN: Duration = Duration::from_secs(1);

/// Builds the machine, runs it until it exits and returns the reason.
///
/// Takes over every descriptor that `config` names. Applies seccomp filters to its threads,
/// including the calling one, before the first guest instruction. Afterwards, the caller can do
/// little more than exit the process.
pub fn run(config: VmmConfig) -> ExitReason {
    let reporter = match StatusReporter::new(&config, Instant::now()) {
        Ok(reporter) => reporter,
        Err(message) => return ExitReason::Error { message },
    };
    reporter.report(State::Building, None);
    let reason = match Vm::build(config, reporter.started) {
        Ok(vm) => {
            reporter.rtc.get_or_init(|| Arc::clone(&vm.machine.rtc));
            (reporter.crash).get_or_init(|| vm.machine.panic.crash().clone());
            reporter.cdroms.get_or_init(|| vm.machine.cdroms.clone());
            vm.run(&reporter)
        }
        Err(error) => ExitReason::Error {
            message: chain(&error),
        },
    };
    reporter.report(State::Exited, Some(reason.clone()));
    reason
}

struct Vm {
    /// Dropped before the machine that its threads work on.
    migration: Migration,
    machine: Machine,
    events: EventLoop,
    control: Server,
    serial: SerialSockets,
    output: Option<KeptOutput>,
    state: State,
    lease_expired: bool,
    /// When disks that ran out of space retry. The guest is paused while this is set.
    retry_at: Option<Instant>,
    /// A disk reset has waited for so long that the storage counts as hung.
    has_outage: bool,
    saving: Option<Saving>,
    vcpu_removal: Option<Going>,
    clock_reports: ReportLimiter,
    health_reports: ReportLimiter,
    /// Receives the guest's memory after a crash.
    dump: Option<OwnedFd>,
    /// Receives the display's content after a reset or a crash.
    last_screen: Option<OwnedFd>,
    /// Receives the change logs of the disks when the VM stops.
    checkpoints: Option<OwnedFd>,
}

impl Vm {
    fn start(&mut self, reporter: &StatusReporter) {
        self.state = State::Running;
        reporter.report(self.state, None);
        match self.machine.first_run() {
            Ok(()) if !reporter.owns_vm.replace(true) => reporter.report(self.state, None),
            Ok(()) => {}
            Err(error) => {
                let message = chain(&error);
                self.machine.exit.end(ExitReason::Error { message });
            }
        }
    }

    fn run(mut self, reporter: &StatusReporter) -> ExitReason {
        if self.migration.owns_guest() {
            self.start(reporter);
        }
        let reason = loop {
            let now = Instant::now();
            // This comes first, because it can restart the watchdog.
            let until_outage = self.watch_resets(now);
            let watchdog = self.machine.watchdog.as_ref();
            let timeout = watchdog.and_then(|timer| timer.look(now));
            let timeout = timeout.into_iter().chain(self.keep_output(now));
            let timeout = timeout
                .chain(until_outage)
                .chain(self.try_for_room(now))
                .chain(self.wait_for_vcpus(now))
                .chain(self.tick_migration(now))
                .chain(self.tick_tools(now))
                .chain(self.report_health(now))
                .chain(self.report_clock(now, reporter))
                .min();
            if let Some(reason) = self.machine.exit.reason() {
                break reason;
            }
            match self.events.wait(timeout) {
                Ok(ready) => ready
                    .into_iter()
                    .for_each(|ready| self.handle(ready, reporter)),
                Err(error) => {
                    break ExitReason::Error {
                        message: format!("epoll_wait failed: {error}"),
                    };
                }
            }
        };
        if let Some(variables) = &self.machine.migratable.variables {
            variables.file.stop_waiting();
        }
        self.dump_crash(&reason);
        self.machine.parts.give_up();
        self.machine.standstill.give_up();
        let arrival = &self.machine.parts.arrival;
        self.machine.vcpus.stop(|| arrival.is_lost());
        self.save_last_screen(&reason);
        if reason == ExitReason::HandedOver {
            reporter.owns_vm.set(false);
        } else if self.machine.standstill.lease.holds() && self.migration.owns_guest() {
            self.machine.end();
        }
        self.state = State::Exited;
        reporter.report(self.state, Some(reason.clone()));
        self.flush_clients(reporter, reason.clone());
        self.leave_checkpoints(&reason, reporter);
        if self.machine.parts.arrival.is_lost() {
            // Threads that wait for the lost memory never return, so they cannot be joined.
            std::mem::forget(self);
        }
        reason
    }

    /// Broadcasts the exit, and briefly waits for clients to receive the last console output.
    fn flush_clients(&mut self, reporter: &StatusReporter, reason: ExitReason) {
        if reporter.owns_vm.get() {
            // Clients that connected during a very short run have not been accepted yet.
            self.control.accept(&self.events);
            self.serial.accept(&self.events);
        }
        // A guest that resets immediately after a panic may exit before the panic is reported.
        self.report_panic(reporter);
        self.flush_clock();
        self.control
            .broadcast(&self.events, &Message::Event(Event::Exiting { reason }));
        self.serial.woken(&self.events, &self.machine.com1);
        if let Some(Err(error)) = self.output.as_mut().map(|it| it.write(&self.machine.com1)) {
            eprintln!("vmm: could not save the final console output: {error}");
        }
        let deadline = Instant::now() + FLUSH_WITHIN;
        while !(self.control.is_idle() && self.serial.are_up_to_date(&self.machine.com1)) {
            let left = deadline.saturating_duration_since(Instant::now());
            match self.events.wait(Some(left)) {
                Ok(ready) if !left.is_zero() => ready
                    .into_iter()
                    .for_each(|ready| self.handle(ready, reporter)),
                _ => break,
            }
        }
    }
}

fn refuse(code: RefusalCode, message: String) -> Outcome {
    Outcome::Error(Refusal { code, message })
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;

    use super::*;
    use crate::control::Status;
    use crate::exit::ExitSignal;

    #[test]
    fn the_first_reason_to_end_stays() {
        let exit = ExitSignal::new().unwrap();
        assert!(!exit.is_set());
        exit.end(ExitReason::GuestPowerOff);
        exit.end(ExitReason::Stopped);
        assert_eq!(exit.reason(), Some(ExitReason::GuestPowerOff));
        assert!(exit.wake().clear());
    }

    #[test]
    fn a_machine_that_cannot_be_built_says_so_in_the_status_file() {
        use std::os::fd::IntoRawFd;
        let file = tempfile::tempfile().unwrap();
        let boot = crate::config::Boot::Kernel {
            kernel_fd: 1000,
            initrd_fd: None,
            cmdline: String::new(),
        };
        let status = file.try_clone().unwrap().into_raw_fd();
        let config = VmmConfig {
            memory_mib: 1,
            ..VmmConfig::least(boot, [1001, 1002, 1003, status])
        };
        let reason = run(config);
        let mut content = vec![0; 4096];
        let len = file.read_at(&mut content, 0).unwrap();
        let status = Status::from_file(&content[..len]).unwrap();
        assert_eq!(status.exit, Some(reason));
        assert_eq!(status.state, State::Exited);
    }
}
