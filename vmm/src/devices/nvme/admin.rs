//! Commands of the admin queue (NVMe 1.4 §5).

use vm_memory::{GuestAddress, GuestMemoryBackend};

use super::command::{Command, Status};
use super::identify::{self, BYTES, DATA_MAX, EVENT_REQUESTS_MAX, NAMESPACE};
use super::log::{self, LogInputs};
use super::prp::{self, PAGE};
use super::queue::{Completions, QueueFault, Shadow, Submissions};
use super::registers::{IO_QUEUES_MAX, QUEUE_SIZE_MAX};
use super::worker::NvmeWorker;

const DELETE_SUBMISSIONS: u8 = 0x00;
const CREATE_SUBMISSIONS: u8 = 0x01;
const GET_LOG_PAGE: u8 = 0x02;
const DELETE_COMPLETIONS: u8 = 0x04;
const CREATE_COMPLETIONS: u8 = 0x05;
const IDENTIFY: u8 = 0x06;
const ABORT: u8 = 0x08;
const SET_FEATURES: u8 = 0x09;
const GET_FEATURES: u8 = 0x0a;
const EVENT_REQUEST: u8 = 0x0c;
const DOORBELL_BUFFER: u8 = 0x7c;

/// All of them.
pub const SUPPORTED: [u8; 11] = [
    DELETE_SUBMISSIONS,
    CREATE_SUBMISSIONS,
    GET_LOG_PAGE,
    DELETE_COMPLETIONS,
    CREATE_COMPLETIONS,
    IDENTIFY,
    ABORT,
    SET_FEATURES,
    GET_FEATURES,
    EVENT_REQUEST,
    DOORBELL_BUFFER,
];

/// Controller configuration: sizes of entries, as powers of two.
const ENTRY_SIZES: u32 = 0xff << 16;
const ENTRY_SIZES_KNOWN: u32 = 6 << 16 | 4 << 20;
/// An abort that did not: what is in flight ends by itself.
const NOT_ABORTED: u32 = 1;
/// A notice, that attributes of a namespace have changed; see the log page.
const NAMESPACE_CHANGED: u32 = 2 | (log::CHANGED as u32) << 16;

/// How a command is answered.
pub enum Reply {
    /// At once, with a result.
    Now(u32),
    /// When the queue it deletes has nothing in flight any more.
    Later,
    /// When something has happened.
    Event,
}

impl NvmeWorker {
    pub(super) fn admin(&mut self, command: &Command) -> Result<Result<Reply, Status>, QueueFault> {
        let done = match command.opcode {
            _ if !command.is_plain() => Err(Status::INVALID_FIELD),
            CREATE_SUBMISSIONS => return self.create_submissions(command),
            CREATE_COMPLETIONS => return self.create_completions(command),
            DOORBELL_BUFFER => return self.use_doorbell_buffer(command),
            DELETE_SUBMISSIONS => return Ok(self.delete_submissions(command)),
            DELETE_COMPLETIONS => self.delete_completions(command),
            GET_LOG_PAGE => self.get_log_page(command),
            IDENTIFY => self.identify(command),
            ABORT => Ok(NOT_ABORTED),
            SET_FEATURES => {
                let has_queues = self.submissions.iter().skip(1).any(Option::is_some)
                    || self.completions.iter().skip(1).any(Option::is_some);
                let (what, value) = (command.cdw10, command.cdw11);
                self.features.set(what, value, has_queues)
            }
            GET_FEATURES => self.features.get(command.cdw10, command.cdw11),
            EVENT_REQUEST => {
                if self.event_requests.len() == EVENT_REQUESTS_MAX {
                    Err(Status::TOO_MANY_EVENT_REQUESTS)
                } else {
                    self.event_requests.push(command.id);
                    return Ok(Ok(Reply::Event));
                }
            }
            _ => Err(Status::INVALID_OPCODE),
        };
        Ok(done.map(Reply::Now))
    }

    /// Number and size of a queue to be made; `exists` says which are.
    fn new_queue(
        &self,
        command: &Command,
        exists: impl Fn(usize) -> bool,
    ) -> Result<(u16, u16), Status> {
        let [id, size] = [command.cdw10 as u16, (command.cdw10 >> 16) as u16];
        if !(1..=IO_QUEUES_MAX).contains(&id) || exists(usize::from(id)) {
            return Err(Status::INVALID_QUEUE);
        }
        if !(1..QUEUE_SIZE_MAX).contains(&size) {
            return Err(Status::INVALID_QUEUE_SIZE);
        }
        const CONTIGUOUS: u32 = 1;
        if command.cdw11 & CONTIGUOUS == 0 || self.registers.cc() & ENTRY_SIZES != ENTRY_SIZES_KNOWN
        {
            return Err(Status::INVALID_FIELD);
        }
        if !command.prp1.is_multiple_of(PAGE) {
            return Err(Status::PRP_OFFSET);
        }
        Ok((id, size + 1))
    }

    fn create_completions(
        &mut self,
        command: &Command,
    ) -> Result<Result<Reply, Status>, QueueFault> {
        const INTERRUPTS: u32 = 1 << 1;
        let (id, size) = match self.new_queue(command, |id| self.completions[id].is_some()) {
            Ok(queue) => queue,
            Err(status) => return Ok(Err(status)),
        };
        let vector = (command.cdw11 >> 16) as u16;
        if vector > IO_QUEUES_MAX {
            return Ok(Err(Status::INVALID_VECTOR));
        }
        let vector = (command.cdw11 & INTERRUPTS != 0).then_some(vector);
        let Ok(mut queue) = Completions::new(id, command.prp1, size, vector, &self.mem) else {
            return Ok(Err(Status::INVALID_FIELD));
        };
        self.registers
            .head(id)
            .store(0, std::sync::atomic::Ordering::SeqCst);
        if let Some(shadow) = self.shadow(id, 1) {
            queue.shadow(shadow, &self.mem)?;
        }
        self.completions[usize::from(id)] = Some(queue);
        Ok(Ok(Reply::Now(0)))
    }

    fn create_submissions(
        &mut self,
        command: &Command,
    ) -> Result<Result<Reply, Status>, QueueFault> {
        let (id, size) = match self.new_queue(command, |id| self.submissions[id].is_some()) {
            Ok(queue) => queue,
            Err(status) => return Ok(Err(status)),
        };
        let completions = (command.cdw11 >> 16) as u16;
        let known = self.completions.get(usize::from(completions));
        if completions == 0 || !known.is_some_and(Option::is_some) {
            return Ok(Err(Status::INVALID_COMPLETION_QUEUE));
        }
        let Ok(mut queue) = Submissions::new(id, command.prp1, size, completions, &self.mem) else {
            return Ok(Err(Status::INVALID_FIELD));
        };
        self.registers
            .tail(id)
            .store(0, std::sync::atomic::Ordering::SeqCst);
        if let Some(shadow) = self.shadow(id, 0) {
            queue.shadow(shadow, &self.mem)?;
        }
        self.submissions[usize::from(id)] = Some(queue);
        Ok(Ok(Reply::Now(0)))
    }

    fn delete_submissions(&mut self, command: &Command) -> Result<Reply, Status> {
        let id = usize::from(command.cdw10 as u16);
        let place = self.submissions.get_mut(id).filter(|_| id > 0);
        let place = place.ok_or(Status::INVALID_QUEUE)?;
        match place {
            Some(queue) if queue.deleted_by.is_none() => {
                if queue.in_flight > 0 {
                    queue.deleted_by = Some(command.id);
                    return Ok(Reply::Later);
                }
                *place = None;
                Ok(Reply::Now(0))
            }
            _ => Err(Status::INVALID_QUEUE),
        }
    }

    fn delete_completions(&mut self, command: &Command) -> Result<u32, Status> {
        let id = command.cdw10 as u16;
        let place = self.completions.get_mut(usize::from(id));
        let place = place.filter(|place| id > 0 && place.is_some());
        let place = place.ok_or(Status::INVALID_QUEUE)?;
        let mut queues = self.submissions.iter().flatten();
        if queues.any(|queue| queue.completions == id) {
            return Err(Status::INVALID_DELETION);
        }
        *place = None;
        Ok(0)
    }

    /// Where the numbers of a queue are, if they are in memory: that of its submissions, or `1` for its completions.
    fn shadow(&self, id: u16, which: u64) -> Option<Shadow> {
        let (values, events) = self.doorbell_buffer?;
        let at = (2 * u64::from(id) + which) * 4;
        Some(Shadow {
            value: GuestAddress(values + at),
            event: GuestAddress(events + at),
        })
    }

    fn use_doorbell_buffer(
        &mut self,
        command: &Command,
    ) -> Result<Result<Reply, Status>, QueueFault> {
        let [values, events] = [command.prp1, command.prp2];
        let usable = |at: u64| {
            at.is_multiple_of(PAGE)
                && GuestMemoryBackend::check_range(&*self.mem, GuestAddress(at), PAGE as usize)
        };
        if !usable(values) || !usable(events) || self.registers.pin.is_in_use() {
            return Ok(Err(Status::INVALID_FIELD));
        }
        self.doorbell_buffer = Some((values, events));
        // The admin queues' numbers stay in the registers.
        for id in 1..=IO_QUEUES_MAX {
            let [tail, head] = [0, 1].map(|which| self.shadow(id, which));
            if let (Some(queue), Some(shadow)) = (&mut self.submissions[usize::from(id)], tail) {
                let looked = queue.look(self.registers.tail(id), &self.mem);
                queue.shadow(shadow, &self.mem)?;
                self.ignore_bad_doorbell(looked)?;
            }
            if let (Some(queue), Some(shadow)) = (&mut self.completions[usize::from(id)], head) {
                let looked = queue.look(self.registers.head(id), &self.mem);
                queue.shadow(shadow, &self.mem)?;
                self.ignore_bad_doorbell(looked)?;
            }
        }
        self.registers.set_buffered(true);
        Ok(Ok(Reply::Now(0)))
    }

    /// Gives the driver the page, or a part of it.
    fn send(&mut self, command: &Command, from: usize, to: usize) -> Result<u32, Status> {
        let bytes = self.page.get(from..to).unwrap_or_default();
        let (prp1, prp2) = (command.prp1, command.prp2);
        prp::gather(
            prp1,
            prp2,
            bytes.len() as u64,
            &self.mem,
            &mut self.segments,
        )?;
        match self.segments.write(&self.mem, bytes) == bytes.len() {
            true => Ok(0),
            false => Err(Status::DATA_TRANSFER),
        }
    }

    fn identify(&mut self, command: &Command) -> Result<u32, Status> {
        const OF_NAMESPACE: u8 = 0;
        const OF_CONTROLLER: u8 = 1;
        const ACTIVE: u8 = 2;
        const DESCRIPTORS: u8 = 3;
        let namespace = command.namespace;
        let (identity, has_pin) = (&self.identity, self.registers.pin.is_in_use());
        *self.page = match command.cdw10 as u8 {
            OF_NAMESPACE | DESCRIPTORS if namespace != NAMESPACE => {
                return Err(Status::INVALID_NAMESPACE);
            }
            OF_NAMESPACE => identity.namespace(&self.limits),
            OF_CONTROLLER => identity.controller(self.limits.size, !has_pin),
            ACTIVE if namespace >= u32::MAX - 1 => return Err(Status::INVALID_NAMESPACE),
            ACTIVE => identify::namespace_list(namespace < NAMESPACE),
            DESCRIPTORS => identity.descriptors(),
            _ => return Err(Status::INVALID_FIELD),
        };
        self.send(command, 0, BYTES)
    }

    fn get_log_page(&mut self, command: &Command) -> Result<u32, Status> {
        const RETAIN: u32 = 1 << 15;
        let what = command.cdw10;
        let words = u64::from(what >> 16) | u64::from(command.cdw11 & 0xffff) << 16;
        let offset = u64::from(command.cdw12) | u64::from(command.cdw13) << 32;
        let len = (words + 1) * 4;
        if len > DATA_MAX || !offset.is_multiple_of(4) {
            return Err(Status::INVALID_FIELD);
        }
        let inputs = LogInputs {
            counters: &self.counters,
            warned: self.features.is_warned(),
            changed: self.changed,
        };
        let size =
            log::page(what as u8, &inputs, &mut self.page).ok_or(Status::INVALID_LOG_PAGE)?;
        let from = usize::try_from(offset).map_err(|_| Status::INVALID_FIELD)?;
        if from > size {
            return Err(Status::INVALID_FIELD);
        }
        self.send(command, from, size.min(from + len as usize))?;
        if what as u8 == log::CHANGED && what & RETAIN == 0 {
            self.changed = false;
            self.is_change_reported = false;
        }
        Ok(0)
    }

    /// Answers a request for events if one has happened that the driver wants to know of, and has not been told of.
    pub(super) fn report_events(&mut self) -> Result<(), QueueFault> {
        if !self.changed || self.is_change_reported || !self.features.tells_of_namespaces() {
            return Ok(());
        }
        let Some(request) = self.event_requests.last().copied() else {
            return Ok(());
        };
        if !self.reserve_completion(0)? {
            return Ok(());
        }
        self.event_requests.pop();
        self.is_change_reported = true;
        self.post_completion(0, request, Status::SUCCESS, NAMESPACE_CHANGED)
    }
}
