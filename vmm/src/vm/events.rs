//! Registers the event loop's sources and dispatches their events.

use std::io;
use std::time::{Duration, Instant};

use super::{StatusReporter, Vm};
use crate::builder::Machine;
use crate::control::server::Server;
use crate::control::{Event, Message, Outcome, Reply, State};
use crate::devices::serial::sockets::SerialSockets;
use crate::event_loop::{EventLoop, Interest, Ready, Token, Wake};
use crate::plug::{Response, Ticket};

const EXIT: Token = Token::Part(0);
const CONTROL: Token = Token::Part(1);
const SERIAL: Token = Token::Part(2);
const COM1: Token = Token::Part(3);
const PLUG: Token = Token::Part(4);
const PANIC: Token = Token::Part(5);
const TPM: Token = Token::Part(6);
const WATCHDOG: Token = Token::Part(7);
const LEASE: Token = Token::Part(8);
const ROOM: Token = Token::Part(9);
const FOLDERS: Token = Token::Part(10);
const VCPUS: Token = Token::Part(11);
const CLOCK: Token = Token::Part(12);
const RESETS: Token = Token::Part(13);
const HEALTH: Token = Token::Part(14);
const MIGRATION: Token = Token::Part(15);
const TOOLS: Token = Token::Part(16);
/// The token of the first virtio console port. The other ports follow it.
const FIRST_PORT: u32 = 17;

pub(super) fn register(
    events: &EventLoop,
    machine: &Machine,
    control: &Server,
    serial: &SerialSockets,
    migration: &Wake,
) -> io::Result<()> {
    events.add(migration, MIGRATION, Interest::READ)?;
    events.add(machine.exit.wake(), EXIT, Interest::READ)?;
    events.add(control.listener(), CONTROL, Interest::READ)?;
    events.add(serial.listener(), SERIAL, Interest::READ)?;
    events.add(&machine.com1_wake, COM1, Interest::READ)?;
    events.add(&machine.rtc_wake, CLOCK, Interest::READ)?;
    events.add(machine.plug.wake(), PLUG, Interest::READ)?;
    events.add(machine.panic.wake(), PANIC, Interest::READ)?;
    events.add(machine.panic.crash().wake(), PANIC, Interest::READ)?;
    events.add(machine.standstill.room.wake(), ROOM, Interest::READ)?;
    events.add(machine.standstill.resets.wake(), RESETS, Interest::READ)?;
    events.add(machine.folders.wake(), FOLDERS, Interest::READ)?;
    let health = machine.health().subscribe(Wake::new()?);
    events.add(health, HEALTH, Interest::READ)?;
    if let Some(tpm) = &machine.tpm {
        events.add(tpm.alarm().wake(), TPM, Interest::READ)?;
    }
    if let Some(watchdog) = &machine.watchdog {
        events.add(watchdog.wake(), WATCHDOG, Interest::READ)?;
    }
    if let Some(alarm) = machine.standstill.lease.alarm() {
        events.add(alarm, LEASE, Interest::READ)?;
    }
    if let Some(cpu_events) = &machine.cpu_events {
        events.add(cpu_events.wake(), VCPUS, Interest::READ)?;
    }
    if let Some(server) = &machine.tools {
        server.register(events, TOOLS)?;
    }
    for (part, port) in (FIRST_PORT..).zip(&machine.doors) {
        events.add(port.listener(), Token::Part(part), Interest::READ)?;
    }
    Ok(())
}

impl Vm {
    pub(super) fn handle(&mut self, ready: Ready, reporter: &StatusReporter) {
        match ready.token {
            EXIT => drop(self.machine.exit.wake().clear()),
            // After a handover, new clients belong to the new process.
            CONTROL | SERIAL | TOOLS if !reporter.owns_vm.get() => {}
            CONTROL => {
                for id in self.control.accept(&self.events) {
                    for greeting in self.greeting() {
                        self.control
                            .send(&self.events, id, &Message::Event(greeting));
                    }
                }
            }
            SERIAL => self.serial.accept(&self.events),
            COM1 => {
                self.machine.com1_wake.clear();
                self.serial.woken(&self.events, &self.machine.com1);
                if let Some(output) = &mut self.output {
                    output.woken(Instant::now());
                }
            }
            WATCHDOG => {
                if let Some(watchdog) = &self.machine.watchdog {
                    watchdog.wake().clear();
                }
            }
            TOOLS => {
                if let Some(server) = &mut self.machine.tools {
                    server.serve(&self.events, TOOLS);
                }
            }
            MIGRATION => self.migration_rings(reporter),
            CLOCK => self.clock_changed(),
            HEALTH => self.health_changed(),
            LEASE => self.lease_rings(),
            ROOM => self.room_rings(),
            RESETS => self.resets_changed(),
            VCPUS => self.vcpus_ring(),
            PANIC => self.report_panic(reporter),
            TPM => {
                if let Some(tpm) = &self.machine.tpm {
                    tpm.alarm().wake().clear();
                }
                self.report_failure(self.tpm_failed());
            }
            FOLDERS => {
                self.machine.folders.wake().clear();
                self.report_failure(self.folder_failed());
            }
            PLUG => {
                let responses: Vec<_> = self.machine.plug.said().collect();
                for response in responses {
                    match response {
                        Response::Answer(ticket, outcome) => {
                            self.answered(ticket, outcome, reporter)
                        }
                        Response::Copied => self.copied(reporter),
                    }
                }
            }
            Token::Control(id) => {
                for request in self.control.ready(&self.events, id, ready) {
                    let ticket = Ticket {
                        connection: id,
                        request: request.id,
                    };
                    if let Some(outcome) = self.perform(request, ticket, reporter) {
                        self.reply(ticket, outcome);
                    }
                }
            }
            Token::Serial(id) => self
                .serial
                .ready(&self.events, &self.machine.com1, id, ready),
            Token::Part(part) => {
                let at = part.saturating_sub(FIRST_PORT) as usize;
                if let Some(port) = self.machine.doors.get(at) {
                    port.admit();
                }
            }
        }
    }

    /// Saves console output if that is due, and returns the time until it is due again.
    pub(super) fn keep_output(&mut self, now: Instant) -> Option<Duration> {
        let looked = self.output.as_mut()?.look(now, &self.machine.com1);
        looked.unwrap_or_else(|error| {
            eprintln!("vmm: could not save console output: {error}");
            self.output = None;
            None
        })
    }

    pub(super) fn reply(&mut self, ticket: Ticket, outcome: Outcome) {
        let id = ticket.request;
        let reply = Message::Reply(Reply { id, outcome });
        self.control.send(&self.events, ticket.connection, &reply);
    }

    /// The events that describe the current state to a new client.
    fn greeting(&self) -> Vec<Event> {
        let state = match self.state {
            State::Running => Event::Running,
            State::Paused => Event::Paused,
            State::Building => return Vec::from_iter(self.migration.event()),
            State::Exited => return vec![],
        };
        let panic = self.machine.panic.has_rung();
        self.migration
            .event()
            .into_iter()
            .chain([state])
            .chain(self.lease_expired.then_some(Event::LeaseOver))
            .chain(self.disk_wait())
            .chain(panic.then_some(Event::GuestPanicked))
            .chain(
                self.machine
                    .panic
                    .crash()
                    .get()
                    .map(|crash| Event::GuestCrashed { crash }),
            )
            .chain(self.tpm_failed())
            .chain(self.folder_failed())
            .chain(self.health_greeting())
            .chain(self.clock_event())
            .collect()
    }

    fn report_failure(&mut self, failure: Option<Event>) {
        if let Some(event) = failure {
            eprintln!("vmm: {event:?}");
            self.control.broadcast(&self.events, &Message::Event(event));
        }
    }

    pub(super) fn tpm_failed(&self) -> Option<Event> {
        let cause = self.machine.tpm.as_ref()?.alarm().cause()?;
        Some(Event::TpmFailed { cause })
    }

    fn folder_failed(&self) -> Option<Event> {
        let cause = self.machine.folders.cause()?;
        Some(Event::FolderFailed { cause })
    }

    /// Broadcasts a guest crash or panic that has not been reported yet.
    pub(super) fn report_panic(&mut self, reporter: &StatusReporter) {
        let record = self.machine.panic.crash();
        if record.wake().clear()
            && let Some(crash) = record.get()
        {
            eprintln!("vmm: the guest reported a crash: {crash}");
            // The final status has the crash already, and must keep its exit reason.
            if self.state != State::Exited {
                reporter.report(self.state, None);
            }
            let event = Message::Event(Event::GuestCrashed { crash });
            self.control.broadcast(&self.events, &event);
        }
        if self.machine.panic.wake().clear() {
            self.control
                .broadcast(&self.events, &Message::Event(Event::GuestPanicked));
        }
    }
}
