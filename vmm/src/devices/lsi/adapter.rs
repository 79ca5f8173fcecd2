//! The worker's side of a controller: it executes messages, and passes SCSI commands to the disks.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use serde::{Deserialize, Serialize};
use vm_memory::{Bytes, GuestAddress};

use super::TARGETS;
use super::device::Model;
use super::layout::{EventAck, Header, Init, InitReply, TaskReply, TaskRequest};
use super::message::{self, HEADER_BYTES, MESSAGE_BYTES, Message, REMOVAL, Status};
use super::pages::{Addresses, Pages, Written};
use super::request::Request;
use super::unit::{Fault, QUEUE_MAX, Reply, Reset, Shared};
use crate::devices::common::layout::{view, view_mut};
use crate::devices::scsi::bus::{Bus, SavedTargets, take_lowest};
use crate::devices::scsi::worker;
use crate::memory::GuestMemory;
use crate::save::part::{RestorePartError, SavePartError};

/// Task management functions.
const ABORT_TASK: u8 = 1;
const ABORT_TASK_SET: u8 = 2;
const RESET_TARGET: u8 = 3;
const RESET_BUS: u8 = 4;
const RESET_UNIT: u8 = 5;
const CLEAR_TASK_SET: u8 = 6;
/// Their responses.
const COMPLETE: u8 = 0;
const NOT_SUPPORTED: u8 = 4;

/// The saved state of an [`Adapter`]. No request is in flight.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct AdapterState {
    targets: SavedTargets<Request>,
    events: Option<u32>,
    written: Written,
    added: u16,
    removed: u16,
    unconfirmed: u16,
}

pub(super) struct Adapter {
    model: Model,
    addresses: Addresses,
    shared: Arc<Shared>,
    pub(super) bus: Bus<Request>,
    /// The number of commands that the bus has.
    pub(super) outstanding: usize,
    /// The context on which the driver listens for events.
    events: Option<u32>,
    written: Written,
    /// The state was saved or restored, and guest memory must not change.
    is_paused: bool,
}

impl worker::Adapter for Adapter {
    type Request = Request;

    fn bus(&mut self) -> &mut Bus<Request> {
        &mut self.bus
    }

    fn turn(&mut self) {
        if self.is_paused {
            return self.bus.release_leaving();
        }
        self.fetch();
        self.bus.advance();
        self.bus.release_leaving();
        self.announce();
        self.publish();
    }

    fn fail(&self, error: &io::Error) {
        self.shared.faults.report_exit(error);
    }
}

impl Adapter {
    pub(super) fn new(
        (model, number): (Model, u8),
        shared: Arc<Shared>,
        mem: Arc<GuestMemory>,
    ) -> io::Result<Self> {
        Ok(Self {
            model,
            addresses: Addresses::of_controller(number),
            shared,
            bus: Bus::new(TARGETS, mem)?,
            outstanding: 0,
            events: None,
            written: Written::default(),
            is_paused: false,
        })
    }

    fn is_bus_master(&self) -> bool {
        self.shared.is_bus_master.load(Ordering::SeqCst)
    }

    /// Takes the requests that are in the FIFO now. Each later one wakes the worker again.
    fn fetch(&mut self) {
        let count = self.shared.with(|unit| unit.request_count());
        for _ in 0..if self.is_bus_master() { count } else { 0 } {
            let (frame, setup) = self.shared.with(|unit| (unit.next_request(), unit.setup));
            let Some(frame) = frame else { return };
            // A short request may end where guest memory does.
            let mut message = Message([0; MESSAGE_BYTES]);
            let read = self.bus.work.mem.read(&mut message.0, GuestAddress(frame));
            if read.unwrap_or(0) < HEADER_BYTES {
                self.shared.with(|unit| unit.fault(Fault::Outside));
            } else if message.function() != message::SCSI_IO {
                let reply = self.execute(&message);
                self.send(reply);
            } else if self.outstanding < QUEUE_MAX {
                self.outstanding += 1;
                self.bus.submit(Request::parse(&message, frame, setup));
            } else {
                self.shared.with(|unit| unit.fault(Fault::Overrun));
            }
        }
    }

    /// Executes a message from the doorbell.
    pub(super) fn handshake(&mut self, message: &Message) {
        // Drivers expect that the controller has the requests that they have posted before.
        self.fetch();
        let reply = self.execute(message);
        match message.function() {
            // Drivers ring the doorbell to overtake the FIFO, but expect this reply there.
            message::MANAGE_TASKS => {
                self.send(reply);
                self.shared.with(|unit| unit.answer(None));
            }
            _ => self.shared.with(|unit| unit.answer(Some(&reply))),
        }
        self.publish();
    }

    /// Executes any message but a SCSI command, and returns its reply.
    fn execute(&mut self, message: &Message) -> Vec<u8> {
        let header = message.header();
        let echo = |len, argument, port| {
            let mut bytes = message.reply(len, Status::Success);
            let reply: &mut Header = view_mut(&mut bytes);
            (reply.argument, reply.port) = (argument, port);
            bytes
        };
        match header.function {
            message::MANAGE_TASKS => self.manage_tasks(message),
            message::INITIALIZE => {
                let status = match self.shared.with(|unit| unit.initialize(message.setup())) {
                    true => Status::Success,
                    false => Status::InvalidState,
                };
                let mut bytes = message.reply(size_of::<InitReply>(), status);
                let (init, reply): (&Init, &mut InitReply) =
                    (view(&message.0), view_mut(&mut bytes));
                (reply.who, reply.devices_and_buses) = (init.who, init.devices_and_buses);
                bytes
            }
            message::FACTS => {
                let setup = self.shared.with(|unit| unit.setup);
                message.facts(self.model, setup, self.events.is_some())
            }
            message::CONFIGURE => self.configure(message),
            message::PORT_FACTS => message.port_facts(self.model),
            message::ENABLE_PORT => echo(20, 0, header.port),
            message::NOTIFY => {
                self.events = (header.argument != 0).then(|| message.context());
                message.events_switched(self.events.is_some())
            }
            message::ACKNOWLEDGE => {
                let target = view::<EventAck>(&message.0).event_context.get() ^ REMOVAL;
                if target < TARGETS.into() {
                    self.bus.unconfirmed &= !(1 << target);
                }
                message.reply(20, Status::Success)
            }
            // There is no image to exchange, and no table of persistent targets to clear.
            message::UPLOAD_FIRMWARE => echo(24, header.argument, 0),
            message::DOWNLOAD_FIRMWARE | message::CONTROL_SAS => echo(20, header.argument, 0),
            _ => message.reply(20, Status::InvalidFunction),
        }
    }

    fn configure(&mut self, message: &Message) -> Vec<u8> {
        let visible = (0..TARGETS).filter(|it| self.bus.is_visible(*it));
        let mut pages = Pages {
            model: self.model,
            addresses: self.addresses,
            disks: visible.fold(0, |all, target| all | 1 << target),
            mem: self.is_bus_master().then_some(&*self.bus.work.mem),
            written: &mut self.written,
        };
        pages.execute(message)
    }

    /// Ends commands. The driver reuses their buffers as soon as it has the reply. Succeeds for an
    /// absent target too, because Linux resets a disk that has been removed.
    fn manage_tasks(&mut self, message: &Message) -> Vec<u8> {
        let task: &TaskRequest = view(&message.0);
        let (target, bus, function) = (task.target, task.bus, task.task_type);
        let before = self.bus.work.finished.len();
        let (mut status, mut response) = (Status::Success, COMPLETE);
        match function {
            _ if bus != 0 => status = Status::InvalidBus,
            ABORT_TASK => {
                self.shared.aborts.count();
                self.bus.abort(task.task_context.get().into(), target);
            }
            ABORT_TASK_SET | CLEAR_TASK_SET | RESET_UNIT | RESET_TARGET | RESET_BUS => {
                self.shared.resets.count();
                self.bus
                    .end_requests((function != RESET_BUS).then_some(target));
            }
            _ => response = NOT_SUPPORTED,
        }
        let ended = (self.bus.work.finished.len() - before) as u32;
        let mut bytes = message.reply(size_of::<TaskReply>(), status);
        let reply: &mut TaskReply = view_mut(&mut bytes);
        (reply.target, reply.bus, reply.task_type) = (target, bus, function);
        (reply.response, reply.terminated) = (response, ended.into());
        bytes
    }

    /// Announces the disks that have come and gone. Removals go first, because a target may have
    /// been replaced.
    fn announce(&mut self) {
        let Some(context) = self.events else {
            return self.bus.forget_changes();
        };
        let added = self.bus.added & !self.bus.unconfirmed;
        self.bus.added &= !added;
        let removed = std::mem::take(&mut self.bus.removed);
        for (mut set, is_removal) in [(removed, true), (added, false)] {
            while let Some(target) = take_lowest(&mut set) {
                let controller = (self.model, self.addresses);
                self.send(message::disk_event(controller, context, target, is_removal));
            }
        }
    }

    /// Queues a reply behind those of the commands that have ended.
    fn send(&mut self, reply: Vec<u8>) {
        self.collect();
        self.shared.with(|unit| unit.send(Reply::Frame(reply)));
    }

    /// Queues the replies of the commands that have ended.
    fn collect(&mut self) {
        let work = &mut self.bus.work;
        self.outstanding -= work.finished.len();
        for (request, outcome) in work.finished.drain(..) {
            let reply = request.finish(outcome, &work.mem);
            self.shared.with(|unit| unit.send(reply));
        }
    }

    /// Posts all replies for which the driver has room, and interrupts the guest once.
    fn publish(&mut self) {
        self.collect();
        if self.is_bus_master() {
            self.shared
                .with(|unit| unit.post_replies(&self.bus.work.mem));
        }
    }

    /// Waits for the commands in flight, and drops all requests and replies.
    pub(super) fn reset(&mut self, reset: Reset) {
        self.bus.end_requests(None);
        self.bus.work.finished.clear();
        self.bus.forget_changes();
        (self.outstanding, self.events) = (0, None);
        if reset == Reset::Chip {
            self.written = Written::default();
        }
        self.shared.with(|unit| unit.reset(reset));
    }

    /// Completes the requests in flight, flushes every disk and pauses.
    pub(super) fn save(&mut self) -> Result<AdapterState, SavePartError> {
        self.is_paused = true;
        self.bus.drain();
        self.collect();
        Ok(AdapterState {
            targets: self.bus.save()?,
            events: self.events,
            written: self.written.clone(),
            added: self.bus.added as u16,
            removed: self.bus.removed as u16,
            unconfirmed: self.bus.unconfirmed as u16,
        })
    }

    /// Takes over a saved state and pauses.
    pub(super) fn restore(&mut self, state: AdapterState) -> Result<(), RestorePartError> {
        self.is_paused = true;
        self.outstanding = self.bus.restore(state.targets, QUEUE_MAX as u32)? as usize;
        (self.events, self.written) = (state.events, state.written);
        (self.bus.added, self.bus.removed) = (state.added.into(), state.removed.into());
        self.bus.unconfirmed = state.unconfirmed.into();
        Ok(())
    }

    pub(super) fn resume(&mut self) {
        self.is_paused = false;
        self.bus.wake_all();
    }
}
