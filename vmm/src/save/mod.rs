//! Saving a machine, and going on from there in another process (`docs/saved-state.md`).
//!
//! ```text
//!   runs: memory ─► file ─► vCPUs stand ─► devices stand ─► the rest of it, what they are ─► file, durable ─► this process ends
//!    ▲                           ▲               ▲                       │
//!    └───────── runs on ─────────┴──── go on ────┴───── any failure ─────┘
//!
//!   built ─► what all of it was ─► file void, durable ─► devices go on ─► vCPUs go on ─► memory, as it is needed
//! ```
//! [`Parts`] is the machine as it is saved. What a device has to do for it is in [`part`], how memory gets into the file in [`precopy`], and out of it
//! again in [`loading`]; what the file looks like in [`format`] and [`memory`].
//! Another process may also have the machine without any file: [`succession`].
//! Somebody may also only look: [`dump`] writes memory and registers for a debugger, and the machine goes on.
//! Nobody goes on from a state twice, for the disks have moved on with the first: the file is void before the first instruction and
//! before the first request to a disk.

pub mod bytes;
pub mod dump;
mod encrypted;
pub mod format;
pub(crate) mod live;
pub mod loading;
pub mod memory;
pub mod moment;
pub mod origin;
pub mod part;
pub mod precopy;
mod shape;
pub mod size;
pub mod succession;

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use kvm_ioctls::{VcpuFd, VmFd};
use serde::{Deserialize, Serialize};

use self::format::{FormatError, Kind, RECORD_MAX, Reader, Writer};
use self::loading::{Arrival, Loading, LostError};
use self::memory::{Image, SaveMemoryError};
use self::moment::Moment;
use self::part::{Part, RestorePartError, SavePartError, State};
pub use self::shape::Shape;
use self::size::{Growth, Size};
use self::succession::Successor;
use crate::arch::x86_64::host_cpu::HostCpu;
use crate::arch::x86_64::vcpu_state::{CpuIdentity, Registers, VcpuState, VcpuStateError};
use crate::arch::x86_64::vm_state::{VmState, VmStateError};
use crate::config::VmmConfig;
use crate::control::DeviceKind;
use crate::devices::tpm::TpmLine;
use crate::devices::virtio::mem::MemHandle;
use crate::dirty::{GuestLog, TrackError};
use crate::disk::checkpoints::SavedLogs;
use crate::disk::handle::Disks;
use crate::memory::userfault::Faults;
use crate::memory::{GuestMemory, place};
use crate::metrics::Counter;
use crate::pci::root::PciRoot;

/// The longest document: 128 vCPUs take a tenth of it.
const DOCUMENT_MAX: usize = 64 << 20;

/// A machine was not saved. It can go on.
#[derive(Debug, thiserror::Error)]
pub enum SaveError {
    /// A device could not say what it is.
    #[error("could not save {name}")]
    Part {
        /// Which.
        name: String,
        /// Why.
        source: SavePartError,
    },
    /// It has something that cannot be saved.
    #[error("{name} cannot be saved")]
    Unsavable {
        /// What.
        name: String,
    },
    /// KVM did not tell all of it.
    #[error(transparent)]
    Vm(#[from] VmStateError),
    /// KVM did not tell all of a vCPU.
    #[error(transparent)]
    Vcpu(#[from] VcpuStateError),
    /// It cannot be written down.
    #[error("could not encode the VM description")]
    Document(#[from] serde_json::Error),
    /// The file does not take it.
    #[error("could not write the saved state")]
    Write(#[from] io::Error),
    /// Its memory was not written.
    #[error(transparent)]
    Memory(#[from] SaveMemoryError),
    /// Nobody knows what of its memory has changed.
    #[error(transparent)]
    Track(#[from] TrackError),
    /// Its memory is still in another file.
    #[error(transparent)]
    Lost(#[from] LostError),
    /// The other process did not take it.
    #[error("the new VMM process did not take over the VM")]
    NotTaken,
}

/// A machine cannot go on from a state; the file is as it was.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    /// The file is none, damaged, or has been used.
    #[error(transparent)]
    Format(#[from] FormatError),
    /// What describes the machine makes no sense.
    #[error("the VM description in the saved state is invalid")]
    Document(#[from] serde_json::Error),
    /// It is longer than any.
    #[error("the VM description in the saved state is too long")]
    TooLong,
    /// Another machine was saved.
    #[error("the saved state does not match this VM: {0}")]
    Other(String),
    /// A device cannot be what it was.
    #[error("could not restore {name}")]
    Part {
        /// Which.
        name: String,
        /// Why.
        source: RestorePartError,
    },
    /// KVM does not take it.
    #[error(transparent)]
    Vm(#[from] VmStateError),
    /// KVM does not take a vCPU.
    #[error(transparent)]
    Vcpu(#[from] VcpuStateError),
    /// Nobody is there to read its memory while it runs.
    #[error("could not start the memory loader thread")]
    Load(#[source] io::Error),
}

/// What came while the machine ran: the slot of its port, its kind and its name.
pub type Plugged = Vec<(u8, DeviceKind, String)>;

/// What a machine is made of: it is built before the rest is read.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Outline {
    shape: Shape,
    plugged: Plugged,
    /// How much larger it has become, if it has.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    growth: Option<Growth>,
}

/// The rest of it but for its memory.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Document {
    /// How many vCPUs there are already.
    vcpus_there: usize,
    vm: VmState,
    /// Boxed, because each has 6 KiB, and moving them would lengthen a migration's pause.
    vcpus: Vec<Box<VcpuState>>,
    /// What is on the platform's own ports, by name.
    platform: BTreeMap<String, State>,
    /// What is on the PCI bus, by slot.
    slots: BTreeMap<u8, State>,
    /// When the guest stopped, if it is to notice nothing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    stands_since: Option<Moment>,
    /// The disks' change logs. Never in a file, which a snapshot may bring back over other data.
    #[serde(default, skip_serializing_if = "SavedLogs::is_empty")]
    checkpoints: SavedLogs,
}

/// What is on the platform's own ports, by name. The names are in files.
pub type Platform = Vec<(&'static str, Box<dyn Part + Send>)>;

/// All that a machine is saved of.
pub struct Parts {
    /// What it must have in common with one that goes on from its state.
    pub shape: Shape,
    /// The machine.
    pub vm: Arc<VmFd>,
    /// Its vCPUs; nobody holds them while they stand.
    pub vcpus: Vec<Arc<Mutex<VcpuFd>>>,
    /// The identity of each, which KVM does not report while they run.
    pub(crate) identities: Mutex<Vec<CpuIdentity>>,
    /// The model-specific registers that are saved of each.
    pub msrs: Vec<u32>,
    /// The CPU that restored vCPUs must be compatible with.
    pub host_cpu: HostCpu,
    /// Its memory, and then that of devices; their places are in files.
    pub memories: Vec<Arc<GuestMemory>>,
    /// What the guest writes to the first of them.
    pub log: Arc<dyn GuestLog>,
    /// Its PCI bus.
    pub root: Arc<PciRoot>,
    /// Its disks.
    pub disks: Disks,
    /// The rest.
    pub platform: Mutex<Platform>,
    /// How large it was made.
    pub size: Size,
    /// What came since, if any memory can.
    pub more: Option<MemHandle>,
    /// The way to its TPM's process, if it has a TPM.
    pub tpm: Option<TpmLine>,
    /// Counts bytes of memory as they are written.
    pub written: Counter,
    /// Nobody waits for it any more.
    pub given_up: AtomicBool,
    /// Whether its memory is all there.
    pub arrival: Arrival,
}

impl Parts {
    /// What of the machine cannot be saved, if anything cannot. Stops nothing.
    pub fn obstacle(&self) -> Option<String> {
        let mut found = None;
        self.root.each(|slot, function| {
            if found.is_none() && function.part().is_none() {
                found = Some(self.shape.name_of(slot));
            }
        });
        found
    }

    /// Stops all devices and lets the process at the other end of the socket have the machine, whose memory it has already, and whose
    /// vCPUs have stood since then. On return the machine is nobody's here.
    ///
    /// # Errors
    /// It was not taken, and never will be: [`Self::resume`] lets all go on.
    pub fn hand_over(
        &self,
        vcpus_there: usize,
        plugged: Plugged,
        stands_since: Moment,
        to: OwnedFd,
    ) -> Result<(), SaveError> {
        let document = self.describe_live(vcpus_there, Some(stands_since), "live-upgraded")?;
        let mut writer = Writer::new(Successor::new(to)?)?;
        write_document(&mut writer, &self.outline(vcpus_there, plugged))?;
        write_document(&mut writer, &document)?;
        let successor = writer.end()?;
        match successor.has_taken() {
            true => Ok(()),
            false => Err(SaveError::NotTaken),
        }
    }

    /// Writes memory and registers of a machine whose vCPUs stand, and of which so many are there, for a debugger. Nothing else has
    /// to stand, or is changed.
    ///
    /// # Errors
    /// What is written is not whole.
    pub fn dump(&self, vcpus_there: usize, to: File) -> Result<(), SaveError> {
        let ram = self.ram()?;
        let vcpus = self.vcpus.iter().take(vcpus_there);
        let vcpus: Vec<_> = vcpus
            .map(|vcpu| Registers::of(&locked(vcpu)))
            .collect::<Result<_, _>>()?;
        dump::write(&vcpus, ram, &self.log.there(), to, &self.given_up)?;
        Ok(())
    }

    /// Its memories, once all that is to be in them is there: for who reads them past their mapping, or is to have them.
    ///
    /// # Errors
    /// It never will be.
    pub fn arrived(&self) -> Result<&[Arc<GuestMemory>], LostError> {
        self.arrival.wait(&self.given_up)?;
        Ok(&self.memories)
    }

    fn ram(&self) -> Result<&Arc<GuestMemory>, LostError> {
        Ok(self.arrived()?.first().expect("every machine has RAM"))
    }

    fn outline(&self, vcpus_there: usize, plugged: Plugged) -> Outline {
        let more = self.more.as_ref().map_or(0, MemHandle::requested);
        let mut shape = self.shape.clone();
        shape.slots.retain(|slot, _| !self.root.is_vacated(*slot));
        Outline {
            shape,
            plugged,
            growth: self.size.grown(more, vcpus_there),
        }
    }

    /// Describes the machine for a process that continues to write to its disks.
    fn describe_live(
        &self,
        vcpus_there: usize,
        stands_since: Option<Moment>,
        how: &str,
    ) -> Result<Document, SaveError> {
        let document = self.describe(vcpus_there, stands_since)?;
        Ok(self.with_change_logs(document, how))
    }

    fn with_change_logs(&self, document: Document, how: &str) -> Document {
        self.disks.end_point_in_time(&format!("the VM was {how}"));
        Document {
            checkpoints: self.disks.save_logs(),
            ..document
        }
    }

    fn describe(
        &self,
        vcpus_there: usize,
        stands_since: Option<Moment>,
    ) -> Result<Document, SaveError> {
        let document = self.describe_devices(vcpus_there, stands_since)?;
        let vcpus = self.vcpus.iter();
        let vcpus = vcpus.map(|vcpu| self.describe_vcpu(&locked(vcpu), VcpuState::of));
        Ok(Document {
            vcpus: vcpus.collect::<Result<_, _>>()?,
            ..document
        })
    }

    fn describe_vcpu(
        &self,
        vcpu: &VcpuFd,
        read: fn(&VcpuFd, &[u32]) -> Result<VcpuState, VcpuStateError>,
    ) -> Result<Box<VcpuState>, VcpuStateError> {
        let mut state = Box::new(read(vcpu, &self.msrs)?);
        if self.shape.is_nested {
            state.add_nested(vcpu)?;
        }
        Ok(state)
    }

    /// Stops all devices and describes everything but the vCPUs, which must come afterwards.
    fn describe_devices(
        &self,
        vcpus_there: usize,
        stands_since: Option<Moment>,
    ) -> Result<Document, SaveError> {
        self.root.each(|_, function| {
            if let Some(part) = function.part() {
                part.begin_save();
            }
        });
        // Devices first: what they end interrupts the vCPUs, by the controllers that are taken after them.
        let (mut slots, mut failed) = (BTreeMap::new(), None);
        self.root.each(|slot, function| {
            if failed.is_some() {
                return;
            }
            let name = self.shape.name_of(slot);
            match function.part().map(|part| part.save()) {
                Some(Ok(state)) => drop(slots.insert(slot, state)),
                Some(Err(source)) => failed = Some(SaveError::Part { name, source }),
                None => failed = Some(SaveError::Unsavable { name }),
            }
        });
        failed.map_or(Ok(()), Err)?;
        let mut platform = BTreeMap::new();
        for (name, part) in self.platform().iter_mut() {
            let name = (*name).to_owned();
            match part.save() {
                Ok(state) => drop(platform.insert(name, state)),
                Err(source) => return Err(SaveError::Part { name, source }),
            }
        }
        let vm = VmState::of(&self.vm)?;
        Ok(Document {
            vcpus_there,
            vm,
            vcpus: Vec::new(),
            platform,
            slots,
            stands_since,
            checkpoints: SavedLogs::new(),
        })
    }

    /// Whether a saved machine can go on as this one.
    ///
    /// # Errors
    /// Why it cannot.
    pub fn check(&self, saved: &Saved) -> Result<(), RestoreError> {
        if let Some(difference) = saved.outline.shape.difference(&self.shape) {
            return Err(RestoreError::Other(difference));
        }
        let document = &saved.document;
        if document.vcpus.len() != self.vcpus.len() || document.vcpus_there > self.vcpus.len() {
            return Err(RestoreError::Other(
                "the saved VM had different vCPUs".to_owned(),
            ));
        }
        Ok(())
    }

    /// Gets its memory from a file: with `/dev/userfaultfd` while it is used, as long as what is returned is kept; else all of it now, as memory of huge
    /// pages always.
    ///
    /// # Errors
    /// It is not all there, or another machine's.
    pub fn load(
        &self,
        images: Vec<Image>,
        from: &File,
        faults: Option<OwnedFd>,
    ) -> Result<Option<Loading>, RestoreError> {
        let fit = images.iter().zip(&self.memories);
        if images.len() != self.memories.len() || !fit.clone().all(|(it, memory)| it.fits(memory)) {
            return Err(FormatError::Damaged.into());
        }
        let (mut faults, mut loading) = (faults, None);
        for (image, memory) in images.into_iter().zip(&self.memories) {
            let is_huge = place::is_huge(memory).map_err(FormatError::Read)?;
            let faults = faults.take().filter(|_| !is_huge);
            match faults.map(|device| Faults::of(memory, &image.ranges(), device)) {
                Some(Ok(faults)) => {
                    let from = from.try_clone().map_err(FormatError::Read)?;
                    let started = Loading::start(image, from, memory, faults, &self.arrival);
                    loading = Some(started.map_err(RestoreError::Load)?);
                    continue;
                }
                Some(Err(error)) => {
                    eprintln!("vmm: loading all guest memory before resuming: {error}")
                }
                None => {}
            }
            loading::read_now(image, from, memory)?;
        }
        Ok(loading)
    }

    /// Becomes what was saved but for its memory, and says how many vCPUs are there, and since when they stand if the guest is to notice nothing. The
    /// machine was just built, and [can](Self::check) be it; nothing of it goes on yet.
    ///
    /// # Errors
    /// It cannot, and is not to be run.
    pub fn restore(&self, saved: &Saved) -> Result<(usize, Option<Moment>), RestoreError> {
        let document = &saved.document;
        for (vcpu, state) in self.vcpus.iter().zip(&document.vcpus) {
            state.put_on(&locked(vcpu), &self.host_cpu)?;
        }
        self.restore_devices(document)?;
        Ok((document.vcpus_there, document.stands_since))
    }

    /// Restores everything but the vCPUs, which must come first.
    fn restore_devices(&self, document: &Document) -> Result<(), RestoreError> {
        document.vm.put(&self.vm)?;
        restore_platform(&mut self.platform(), &document.platform)?;
        restore_bus(&self.root, &document.slots, &|slot| {
            self.shape.name_of(slot)
        })?;
        self.disks.restore_logs(&document.checkpoints);
        Ok(())
    }

    /// Has all that is on the bus stand, and makes durable what the guest has written to its disks.
    ///
    /// # Errors
    /// Some may stand: [`Self::go_on`] lets them.
    pub fn stand(&self) -> Result<(), SaveError> {
        let mut failed = None;
        self.root.each(|slot, function| {
            let stood = match function.part() {
                Some(part) if failed.is_none() => part.save(),
                _ => return,
            };
            if let Err(source) = stood {
                let name = self.shape.name_of(slot);
                failed = Some(SaveError::Part { name, source });
            }
        });
        failed.map_or(Ok(()), Err)
    }

    /// Lets all devices go on.
    pub fn resume(&self) {
        for (_, part) in self.platform().iter_mut() {
            part.resume();
        }
        self.go_on();
    }

    /// Lets all that is on the bus go on.
    pub fn go_on(&self) {
        self.root.each(|_, function| {
            if let Some(part) = function.part() {
                part.resume();
            }
        });
    }

    /// The machine ends: whoever saves it stops.
    pub fn give_up(&self) {
        self.given_up.store(true, Ordering::Relaxed);
    }

    fn platform(&self) -> std::sync::MutexGuard<'_, Platform> {
        locked(&self.platform)
    }
}

fn write_document<W: Write>(
    writer: &mut Writer<W>,
    document: &impl Serialize,
) -> Result<(), SaveError> {
    for piece in serde_json::to_vec(document)?.chunks(RECORD_MAX) {
        writer.record(Kind::Document, &[piece])?;
    }
    writer.record(Kind::Document, &[])?;
    Ok(())
}

fn read_document<R: Read>(reader: &mut Reader<R>) -> Result<Vec<u8>, RestoreError> {
    let mut document = Vec::new();
    loop {
        match reader.next_record()? {
            (Kind::Document, []) => return Ok(document),
            (Kind::Document, piece) => document.extend_from_slice(piece),
            _ => return Err(FormatError::Damaged.into()),
        }
        if document.len() > DOCUMENT_MAX {
            return Err(RestoreError::TooLong);
        }
    }
}

fn locked<T>(lock: &Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    lock.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Each part becomes what is said of it; all have to be named, and no other.
pub(crate) fn restore_platform(
    platform: &mut Platform,
    states: &BTreeMap<String, State>,
) -> Result<(), RestoreError> {
    // Older builds made none for a machine that began with all the vCPUs it can have. Its guest knows of none, so a new one is right.
    let known = platform
        .iter()
        .map(|(name, _)| *name)
        .filter(|name| *name != "cpu-events" || states.contains_key(*name));
    if !known.clone().all(|name| states.contains_key(name)) || states.len() != known.count() {
        return Err(RestoreError::Other(
            "the saved VM had different platform devices".to_owned(),
        ));
    }
    for (name, part) in platform {
        let Some(state) = states.get(*name) else {
            continue;
        };
        part.restore(state).map_err(|source| RestoreError::Part {
            name: (*name).to_owned(),
            source,
        })?;
    }
    Ok(())
}

/// The same for what is on the PCI bus.
pub(crate) fn restore_bus(
    root: &PciRoot,
    states: &BTreeMap<u8, State>,
    name_of: &dyn Fn(u8) -> String,
) -> Result<(), RestoreError> {
    let (mut count, mut failed) = (0, None);
    root.each(|slot, function| {
        if failed.is_some() {
            return;
        }
        count += 1;
        let name = name_of(slot);
        let restored = match (function.part(), states.get(&slot)) {
            (Some(part), Some(state)) => part.restore(state),
            _ => {
                failed = Some(RestoreError::Other(format!("the saved VM had no {name}")));
                return;
            }
        };
        if let Err(source) = restored {
            failed = Some(RestoreError::Part { name, source });
        }
    });
    match failed {
        Some(failed) => Err(failed),
        None if count != states.len() => Err(RestoreError::Other(
            "the saved VM had more devices".to_owned(),
        )),
        None => Ok(()),
    }
}

/// A saved machine, but for its memory.
pub struct Saved {
    outline: Outline,
    document: Box<Document>,
    /// Where its memories are, if they are in a file.
    images: Vec<Image>,
}

impl Saved {
    /// Reads what the machine is.
    ///
    /// # Errors
    /// It is no saved machine, or none that this program can go on from.
    pub fn read(from: impl Read) -> Result<Self, RestoreError> {
        let mut reader = Reader::new(from)?;
        let outline = serde_json::from_slice(&read_document(&mut reader)?)?;
        let document = serde_json::from_slice(&read_document(&mut reader)?)?;
        let mut images = Vec::new();
        loop {
            match reader.next_record()? {
                (Kind::Memory, record) => Image::learn(&mut images, record)?,
                (Kind::End, _) => break,
                (Kind::Document, _) => return Err(FormatError::Damaged.into()),
            }
        }
        Ok(Self {
            outline,
            document,
            images,
        })
    }

    /// What came while the machine ran.
    pub fn plugged(&self) -> &Plugged {
        &self.outline.plugged
    }

    /// Has a machine be made as this one was, if it is to be as large as this one is, and with
    /// its devices in the same slots.
    pub fn size(&self, config: &mut VmmConfig) {
        if let Some(growth) = self.outline.growth {
            growth.undo(config);
        }
        self.outline.shape.place_devices(config);
    }
}
