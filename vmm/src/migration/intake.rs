//! Applies the untrusted incoming streams to memory and files. Nothing here needs KVM.

use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::{Duration, Instant};

use super::disk_pipeline::DiskWriter;
use super::frame::{Kind, Stream, Transport};
use super::link::{CHECK_EVERY, Link};
use super::protocol::{Message, SwitchOver};
use super::storage::Storage;
use super::variables::Variables;
use super::{MigrationError, locked, pages};
use crate::memory::GuestMemory;
use crate::save::live::Captured;

/// Guest memory, as all streams write to it.
pub struct PageSink {
    memories: Vec<Arc<GuestMemory>>,
    link: Arc<Link>,
    /// Frames applied from the page streams.
    applied: Mutex<u64>,
    changed: Condvar,
}

impl PageSink {
    pub fn new(memories: Vec<Arc<GuestMemory>>, link: Arc<Link>) -> Self {
        Self {
            memories,
            link,
            applied: Mutex::new(0),
            changed: Condvar::new(),
        }
    }

    /// Applies a page stream until it fails or the link is stopped.
    pub fn drain(&self, stream: &mut Stream<impl Transport>) -> Result<(), MigrationError> {
        loop {
            pages::apply(&self.memories, stream.receive(&[Kind::Pages])?.1)?;
            *locked(&self.applied) += 1;
            self.changed.notify_one();
        }
    }

    pub(super) fn wait_for(&self, frames: u64) -> Result<(), MigrationError> {
        let since = Instant::now();
        let mut applied = locked(&self.applied);
        while *applied < frames {
            self.link.check()?;
            self.link.check_stall(since)?;
            let waited = self.changed.wait_timeout(applied, CHECK_EVERY);
            applied = waited.unwrap_or_else(PoisonError::into_inner).0;
        }
        match *applied == frames {
            true => Ok(()),
            false => Err(MigrationError::Damaged("more page frames than announced")),
        }
    }
}

/// The targets of the control stream.
pub struct Intake<'a> {
    pub pages: &'a PageSink,
    pub storage: &'a Storage,
    pub variables: Option<&'a Variables>,
    /// Called when a round is applied, before the source is told.
    pub round_ended: &'a mut dyn FnMut(),
}

/// What remains to be restored once memory and disks have arrived.
pub struct Remainder {
    pub state: Option<Captured>,
    pub tpm: Option<Vec<u8>>,
    pub switch_over: SwitchOver,
    /// By this host's clock, the earliest time at which the source can have paused.
    pub paused_earliest: Instant,
    /// The best estimate of that time.
    pub paused_at: Instant,
}

impl Intake<'_> {
    /// Follows the control stream up to and including `SwitchOver`.
    pub fn receive(
        &mut self,
        control: &mut Stream<impl Transport>,
    ) -> Result<Remainder, MigrationError> {
        let mirrored = &self.storage.mirrored;
        std::thread::scope(|scope| self.follow(control, DiskWriter::start(scope, mirrored)?))
    }

    fn follow(
        &mut self,
        control: &mut Stream<impl Transport>,
        mut disks: Option<DiskWriter>,
    ) -> Result<Remainder, MigrationError> {
        let unexpected = || MigrationError::Damaged("unexpected frame");
        let (mut state, mut tpm, mut synced_at) = (None, None, Instant::now());
        let mut lacks_variables = self.variables.is_some();
        let switch_over = loop {
            match control.receive(&Kind::ALL)? {
                (Kind::Pages, payload) => pages::apply(&self.pages.memories, payload)?,
                (Kind::Disk, payload) => disks.as_mut().ok_or_else(unexpected)?.write(payload)?,
                (Kind::Variables, payload) => {
                    let is_shared = self.storage.shared_variables.is_some();
                    self.variables
                        .ok_or_else(unexpected)?
                        .write(payload, is_shared)?;
                    lacks_variables = false;
                }
                (Kind::Tpm, payload) => tpm = Some(payload.to_vec()),
                (Kind::State, payload) => state = Some(Captured::parse(payload)?),
                (Kind::Message, payload) => match serde_json::from_slice(payload)? {
                    Message::Sync { page_frames, flush } => {
                        self.pages.wait_for(page_frames)?;
                        disks.iter_mut().try_for_each(DiskWriter::settle)?;
                        if flush {
                            self.storage.flush_mirrors()?;
                        }
                        (self.round_ended)();
                        synced_at = Instant::now();
                        control.send_message(&Message::Synced)?;
                    }
                    Message::SwitchOver(switch_over) => break switch_over,
                    _ => return Err(MigrationError::Damaged("unexpected message")),
                },
                (Kind::Hello | Kind::Cpus | Kind::Traffic, _) => return Err(unexpected()),
            }
        };
        if lacks_variables {
            return Err(MigrationError::Damaged("the UEFI variables are missing"));
        }
        // Only durations cross the link: the source paused so long after the last `Synced` arrived.
        let after =
            |start: Instant, micros| start + start.elapsed().min(Duration::from_micros(micros));
        let paused_earliest = after(synced_at, switch_over.synced_to_pause_us);
        let paused_at = after(paused_earliest, switch_over.round_trip_us / 2);
        self.pages.wait_for(switch_over.page_frames)?;
        disks.iter_mut().try_for_each(DiskWriter::settle)?;
        Ok(Remainder {
            state,
            tpm,
            switch_over,
            paused_earliest,
            paused_at,
        })
    }
}
