//! Functions and statuses of messages, and the replies that depend only on the model.

use std::mem::offset_of;

use super::TARGETS;
use super::device::Model;
use super::layout::{Event, Facts, Header, Init, PortFacts, SasChange, TaskRequest};
use super::pages::{self, Addresses};
use super::unit::Setup;
use crate::devices::common::layout::{view, view_mut};

/// The longest request without its scatter-gather list, which is that for task management.
pub(super) const MESSAGE_BYTES: usize = size_of::<TaskRequest>();
/// The part that all requests have.
pub(super) const HEADER_BYTES: usize = 12;
pub(super) const REPLY_BYTES_MAX: usize = 80;

/// Functions.
pub(super) const SCSI_IO: u8 = 0x00;
pub(super) const MANAGE_TASKS: u8 = 0x01;
pub(super) const INITIALIZE: u8 = 0x02;
pub(super) const FACTS: u8 = 0x03;
pub(super) const CONFIGURE: u8 = 0x04;
pub(super) const PORT_FACTS: u8 = 0x05;
pub(super) const ENABLE_PORT: u8 = 0x06;
pub(super) const NOTIFY: u8 = 0x07;
pub(super) const ACKNOWLEDGE: u8 = 0x08;
pub(super) const DOWNLOAD_FIRMWARE: u8 = 0x09;
pub(super) const UPLOAD_FIRMWARE: u8 = 0x12;
pub(super) const CONTROL_SAS: u8 = 0x1b;

/// Events.
const RESCAN: u32 = 0x06;
const EVENTS_SWITCHED: u32 = 0x0a;
const SAS_DEVICE_CHANGED: u32 = 0x0f;
/// A flag of a reply: more replies with this context will follow.
const CONTINUES: u8 = 0x80;
/// In the context of an event, above the target: the driver has to confirm a removal.
pub(super) const REMOVAL: u32 = 1 << 8;

/// The number of requests, and of reply frames, that a driver may post.
const CREDITS: u16 = 128;
/// The controller's own target on a parallel bus.
pub(super) const OWN_TARGET: u8 = 7;

/// The controller's result for a request (`IOCStatus`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u16)]
pub(super) enum Status {
    Success = 0,
    InvalidFunction = 0x01,
    InvalidList = 0x03,
    InvalidField = 0x07,
    InvalidState = 0x08,
    InvalidAction = 0x20,
    InvalidPageType = 0x21,
    InvalidPage = 0x22,
    CannotCommit = 0x25,
    InvalidBus = 0x41,
    NoDevice = 0x43,
    Overrun = 0x44,
    Underrun = 0x45,
    Terminated = 0x48,
}

/// A reply of `len` bytes that has only its header so far.
pub(super) fn reply((function, context): (u8, u32), len: usize, status: Status) -> Vec<u8> {
    let mut bytes = vec![0; len];
    let header: &mut Header = view_mut(&mut bytes);
    (header.words, header.function) = ((len / 4) as u8, function);
    header.context.set(context);
    header.status.set(status as u16);
    bytes
}

/// A copy of the start of a request.
#[derive(Debug, Clone, Copy)]
pub(super) struct Message(pub(super) [u8; MESSAGE_BYTES]);

impl Message {
    /// Pads a shorter request with zeroes.
    pub(super) fn new(bytes: &[u8]) -> Self {
        Self(std::array::from_fn(|at| {
            bytes.get(at).copied().unwrap_or(0)
        }))
    }

    pub(super) fn header(&self) -> &Header {
        view(&self.0)
    }

    pub(super) fn function(&self) -> u8 {
        self.header().function
    }

    pub(super) fn context(&self) -> u32 {
        self.header().context.get()
    }

    pub(super) fn reply(&self, len: usize, status: Status) -> Vec<u8> {
        reply((self.function(), self.context()), len, status)
    }

    /// The settings in a request to initialize the controller.
    pub(super) fn setup(&self) -> Setup {
        let init: &Init = view(&self.0);
        Setup {
            who: init.who,
            reply_bytes: init.reply_bytes.get(),
            frames_high: init.frames_high.get(),
            sense_high: init.sense_high.get(),
        }
    }

    /// The reply that describes the controller.
    pub(super) fn facts(&self, model: Model, setup: Setup, has_events: bool) -> Vec<u8> {
        // Each is an initiator without RAID, with the firmware version that VMware reports.
        let (len, version, product, firmware) = match model {
            Model::Sas => (REPLY_BYTES_MAX, 0x0105, 0x2102, 0x0132_9200),
            Model::Parallel => (size_of::<Facts>(), 0x0102, 0x0102, 0x0103_2920),
        };
        let mut bytes = self.reply(len, Status::Success);
        let facts: &mut Facts = view_mut(&mut bytes);
        facts.version.set(version);
        facts.product.set(product);
        facts.firmware.set(firmware);
        (facts.chain_depth, facts.block_words, facts.frame_words) = (0x22, 13, 128.into());
        (facts.reply_queue_depth, facts.credits) = (CREDITS.into(), CREDITS.into());
        (facts.ports, facts.buses, facts.devices) = (1, 1, TARGETS);
        (facts.who, facts.has_events) = (setup.who, has_events.into());
        facts.frames_high.set(setup.frames_high);
        facts.sense_high.set(setup.sense_high);
        facts.reply_bytes.set(setup.reply_bytes);
        bytes
    }

    /// The reply that describes a port. Only the first one exists.
    pub(super) fn port_facts(&self, model: Model) -> Vec<u8> {
        // On SAS, Linux takes the controller's own target as the number of targets.
        let (kind, own_target) = match model {
            Model::Sas => (0x30, TARGETS),
            Model::Parallel => (0x01, OWN_TARGET),
        };
        let is_initiator = 0b1001;
        let mut bytes = self.reply(size_of::<PortFacts>(), Status::Success);
        let facts: &mut PortFacts = view_mut(&mut bytes);
        facts.port = self.header().port;
        if facts.port == 0 {
            facts.kind = kind;
            facts.devices.set(TARGETS.into());
            facts.own_target.set(own_target.into());
            facts.protocols.set(is_initiator);
        }
        bytes
    }

    /// The reply to a request that turns events on or off.
    pub(super) fn events_switched(&self, is_on: bool) -> Vec<u8> {
        let mut bytes = event(self.context(), EVENTS_SWITCHED, 1);
        view_mut::<Event>(&mut bytes).data.set(is_on.into());
        bytes
    }
}

/// An event with `words` words of zeroed data, of which there is at least one.
fn event(context: u32, kind: u32, words: u16) -> Vec<u8> {
    let len = offset_of!(Event, data) + 4 * usize::from(words);
    let mut bytes = reply((NOTIFY, context), len, Status::Success);
    let event: &mut Event = view_mut(&mut bytes);
    (event.data_words, event.flags, event.event) = (words.into(), CONTINUES, kind.into());
    bytes
}

/// The event that announces a disk's arrival or removal, for the driver that listens on `context`.
pub(super) fn disk_event(
    (model, addresses): (Model, Addresses),
    context: u32,
    target: u8,
    is_removal: bool,
) -> Vec<u8> {
    let mut bytes = match model {
        Model::Sas => event(context, SAS_DEVICE_CHANGED, 9),
        Model::Parallel => event(context, RESCAN, 1),
    };
    let event: &mut Event = view_mut(&mut bytes);
    let event_context = u32::from(target) | if is_removal { REMOVAL } else { 0 };
    (event.needs_ack, event.event_context) = (is_removal.into(), event_context.into());
    if model == Model::Sas {
        let (added, not_responding) = (3, 4);
        let change: &mut SasChange = view_mut(&mut bytes[offset_of!(Event, data)..]);
        (change.target, change.phy) = (target, target);
        change.reason = if is_removal { not_responding } else { added };
        change.handle.set(pages::disk_handle(target));
        change.info.set(pages::DISK_INFO);
        change.parent.set(pages::phy_handle(target));
        change.address.set(addresses.disk(target));
    }
    bytes
}
