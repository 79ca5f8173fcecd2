//! The hot-plug thread, which attaches and detaches devices and resizes memory while a VM runs.
//! It also does the slow parts of saving, snapshots and disk jobs.
//!
//! ```text
//!   event loop ── request ──► this thread ── new device ──► root port ── interrupt ──► guest
//!       ▲                       │     ▲                         │
//!       └────── response ───────┘     └──── removed device ─────┘  (the guest powered it off)
//! ```
//! The event loop cannot do this work. A device's workers inherit the seccomp filter of the thread
//! that starts them, and the event loop's filter is too narrow. Opening a volume and draining
//! requests also take time. Every wait for the guest has a deadline.

mod capturing;
mod devices;
mod factory;
mod firmware;
mod leaving;
mod link;
mod memory_resize;
mod merging;
mod moving;
mod pci;
mod scsi;
mod thread;
mod trouble;

use std::collections::BTreeMap;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender};
use std::time::{Duration, Instant};

pub use self::devices::{AttachedDevice, AttachedDevices, metrics_prefix};
use self::devices::{Removal, duplicate};
pub use self::factory::{DeviceFactory, MakeError};
use self::leaving::Copied;
pub use self::memory_resize::HotplugMemory;
use self::memory_resize::MemoryResize;
pub use self::scsi::PvscsiControllers;
use self::thread::Request;
pub use self::thread::{
    HandoverRequest, HotplugBuilder, HotplugThread, Notifier, Response, SaveRequest,
    SnapshotRequest, Ticket,
};
use self::trouble::Trouble;
use crate::control::{Answer, DeviceKind, Operation, Outcome};
use crate::event_loop::Wake;
use crate::inventory::Inventory;
use crate::pci::root::PciRoot;
use crate::pci::slot_events::SlotEvents;

/// The stack size of a thread. It is smaller than a huge page, so that the kernel uses none for it.
const STACK_BYTES: usize = 512 << 10;
/// The address of a BAR that the guest has yet to assign.
pub const UNASSIGNED_BAR: u64 = 0;

/// The state of the hot-plug thread.
struct Worker {
    notifier: Notifier,
    root: Arc<PciRoot>,
    events: Arc<SlotEvents>,
    /// The slots of the root ports, in the order in which they are used.
    slots: Vec<u8>,
    factory: DeviceFactory,
    known: AttachedDevices,
    removals: Vec<Removal>,
    moves: BTreeMap<String, moving::Moving>,
    merges: BTreeMap<String, merging::Merging>,
    /// While the firmware state is closed: the contents that the variables must return with.
    closed_firmware: Option<Vec<u8>>,
    growth: Option<HotplugMemory>,
    memory_resize: Option<MemoryResize>,
    inventory: Inventory,
    copied: Option<Copied>,
    responses: Sender<Response>,
    wake: Wake,
}

impl Worker {
    fn run(mut self, requests: &Receiver<Request>) {
        loop {
            let removals = self.removals.iter().map(|removal| removal.until);
            let resize = self.memory_resize.as_ref().map(|resize| resize.until);
            let request = match removals.chain(resize).min() {
                None => requests.recv().map_err(|_| RecvTimeoutError::Disconnected),
                Some(at) => requests.recv_timeout(at.saturating_duration_since(Instant::now())),
            };
            match request {
                Ok(Request::Operation(op, fds, ticket)) => self.perform(*op, fds, ticket),
                Ok(Request::Removed(slot, device)) => self.finish_removal(slot, device),
                Ok(Request::MemoryChanged) => self.check_memory_resize(),
                Ok(Request::Precopy(request)) => self.copy(request),
                Ok(Request::Save(paused_since)) => self.save(paused_since),
                Ok(Request::HandOver(request)) => self.hand_over(request),
                Ok(Request::Inventory(_, _, ticket)) if self.closed_firmware.is_some() => {
                    self.answer(ticket, Trouble::Moving.outcome());
                }
                Ok(Request::Inventory(parts, to, ticket)) => {
                    let sent = self.send_inventory(&parts, &to);
                    self.finish(ticket, sent.map_err(Trouble::Inventory));
                }
                Ok(Request::Medium(drive, image)) => self.inventory.change_medium(drive, image),
                Ok(Request::GuestInfo(file)) => self.inventory.set_guestinfo(file),
                Ok(Request::Dump(request)) => {
                    let dumped = request.parts.dump(request.vcpus_there, request.to);
                    self.finish(request.ticket, dumped.map_err(Trouble::Save));
                }
                Ok(Request::Snapshot(request)) => {
                    let (ticket, result) = (request.ticket, self.snapshot(request));
                    self.finish(ticket, result);
                }
                Ok(Request::Firmware(step, ticket)) => {
                    let result = step(&mut self);
                    self.finish(ticket, result);
                }
                Ok(Request::Settled(work)) => self.with_settled_devices(work),
                Ok(Request::Call(work, _busy)) => work(),
                Ok(Request::Exit) | Err(RecvTimeoutError::Disconnected) => return,
                Err(RecvTimeoutError::Timeout) => {
                    let now = Instant::now();
                    self.expire_memory_resize(now);
                    self.expire_removals(now);
                }
            }
        }
    }

    fn perform(&mut self, operation: Operation, fds: Vec<OwnedFd>, ticket: Ticket) {
        let result = match operation {
            Operation::AddDisk(config) => self.add_disk(&config, fds),
            Operation::AddNic(config) => self.add_nic(&config, fds),
            Operation::SetLink { nic, connected } => self.set_link(&nic, connected),
            Operation::AddPci { id } => self.add_pci(&id, fds),
            Operation::ResizeDisk { disk, bytes } => self.resize_disk(disk, bytes),
            Operation::MoveDisk { disk, step, key } => {
                match self.move_disk(&disk, step, key, fds) {
                    Ok(answer) => return self.answer(ticket, Outcome::Result(answer)),
                    Err(trouble) => Err(trouble),
                }
            }
            Operation::MergeDisk { disk, step } => match self.merge_disk(&disk, step, fds) {
                Ok(state) => {
                    return self.answer(ticket, Outcome::Result(Answer::DiskMerge { state }));
                }
                Err(trouble) => Err(trouble),
            },
            Operation::PointInTime(config) => self.point_in_time(&config, fds),
            Operation::LimitDisk { disk, limits } => {
                self.limit((DeviceKind::Disk, disk), &[limits])
            }
            Operation::LimitNic {
                nic,
                receive,
                transmit,
            } => self.limit((DeviceKind::Nic, nic), &[receive, transmit]),
            Operation::Remove {
                kind,
                id,
                force,
                within_ms,
            } => {
                let within = Duration::from_millis(u64::from(within_ms));
                match self.scsi_target(kind, &id) {
                    Some(target) => self.remove_scsi_disk(&id, target),
                    None => match self.remove((kind, id), force, within, ticket) {
                        // The answer follows when the guest has released the device.
                        Ok(()) => return,
                        Err(trouble) => Err(trouble),
                    },
                }
            }
            Operation::SetMemory { mib, within_ms } => {
                let until = Instant::now() + Duration::from_millis(u64::from(within_ms));
                match self.resize_memory(mib, until, ticket) {
                    // The answer follows when the guest has that size, which may be now.
                    Ok(()) => return self.check_memory_resize(),
                    Err(trouble) => Err(trouble),
                }
            }
            Operation::Devices => {
                let devices = self.list_devices();
                return self.answer(ticket, Outcome::Result(Answer::Devices { devices }));
            }
            // The event loop performs these itself.
            Operation::Status
            | Operation::Pause
            | Operation::Resume
            | Operation::PowerButton
            | Operation::Nmi
            | Operation::Reset
            | Operation::Stop
            | Operation::ChangeMedium { .. }
            | Operation::LeaveMemory { .. }
            | Operation::ExtendLease { .. }
            | Operation::SetVcpus { .. }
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
            | Operation::Metrics => Ok(()),
        };
        self.finish(ticket, result);
    }

    /// Answers a request that returns no value.
    fn finish(&self, ticket: Ticket, result: Result<(), Trouble>) {
        let outcome = result.map_or_else(|it| it.outcome(), |()| Outcome::Result(Answer::Done));
        self.answer(ticket, outcome);
    }

    fn answer(&self, ticket: Ticket, outcome: Outcome) {
        self.respond(Response::Answer(ticket, outcome));
    }

    fn respond(&self, response: Response) {
        if self.responses.send(response).is_ok() {
            self.wake.ring();
        }
    }
}
