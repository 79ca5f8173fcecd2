//! Guest memory: RAM in a memfd, mapped here and given to KVM as memory slots.
#![allow(unsafe_code)] // UNSAFETY: advice on a mapping, and handing it to KVM (`KVM_SET_USER_MEMORY_REGION`), cannot be checked by the compiler.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use kvm_bindings::{KVM_MEM_LOG_DIRTY_PAGES, KVM_MEM_READONLY, kvm_userspace_memory_region};
use kvm_ioctls::VmFd;
use rustix::fs::{FallocateFlags, MemfdFlags, SealFlags};
use vm_memory::bitmap::Bitmap;
use vm_memory::mmap::MmapRegionBuilder;
use vm_memory::{FileOffset, GuestAddress, GuestMemoryBackend, GuestMemoryRegion, GuestRegionMmap};

pub use self::kvm_log::KvmLog;
use crate::config::HugePages;
use crate::devices::virtio::mem::blocks::Parts;
use crate::dirty::marks::Marks;
use crate::dirty::{GuestLog, Logged};
use crate::machine::RamRange;

pub mod holds;
mod kvm_log;
pub mod place;
pub(crate) mod residency;
pub(crate) mod userfault;

/// The guest's RAM as this process sees it, which marks what it writes for [`crate::dirty`]. Shared as `Arc<GuestMemory>`.
pub type GuestMemory = vm_memory::GuestMemoryMmap<Marks>;
/// One of its ranges.
pub type GuestRegion = GuestRegionMmap<Marks>;

/// Why there is no guest memory.
#[derive(Debug, thiserror::Error)]
pub enum MemoryError {
    /// The memfd could not be made.
    #[error("could not allocate {mib} MiB of guest memory")]
    Create {
        /// Asked for.
        mib: u64,
        /// The kernel's answer.
        source: io::Error,
    },
    /// The memfd could not be mapped.
    #[error("could not map guest memory")]
    Map(#[source] vm_memory::mmap::MmapRegionError),
    /// What another process has is not this machine's.
    #[error("the memory received from the other process does not match this VM")]
    Other,
    /// The ranges are not a memory.
    #[error("the guest memory ranges overlap or overflow")]
    Ranges,
    /// The host has no huge pages left, or its memory is in too small pieces.
    #[error("the host does not have {mib} MiB of free huge pages")]
    HugePages {
        /// Asked for.
        mib: u64,
        /// The kernel's answer.
        source: io::Error,
    },
    /// It cannot come from where it is to come from.
    #[error("could not bind guest memory to host NUMA nodes {nodes:?}")]
    Place {
        /// Their numbers.
        nodes: Vec<u16>,
        /// The kernel's answer.
        source: io::Error,
    },
    /// KVM did not take a range.
    #[error("KVM refused the guest memory at {address:#x}")]
    Register {
        /// Its guest physical address.
        address: u64,
        /// The kernel's answer.
        source: io::Error,
    },
}

/// Ranges begin at multiples of this in the file, so that its huge pages are the guest's.
pub(crate) const HUGE_PAGE: u64 = 2 << 20;

/// Creates RAM for `ranges` in one sealed memfd and maps it. No page is touched yet.
///
/// Huge pages are asked for: with pages of 4 KiB, a booting guest takes a hundred times as many faults. A memfd gets them where
/// `/sys/kernel/mm/transparent_hugepage/shmem_enabled` says `advise` (or more), as on the appliance; elsewhere it does without.
pub fn create(ranges: &[RamRange]) -> Result<GuestMemory, MemoryError> {
    create_with(ranges, MemfdFlags::empty())
}

/// The same, which has nothing but huge pages of this size. There are none yet: [`place::fill`] takes them, and has to be asked before the first is
/// touched. Ranges are whole ones.
pub fn create_huge(ranges: &[RamRange], pages: HugePages) -> Result<GuestMemory, MemoryError> {
    let size = match pages {
        HugePages::Mib2 => MemfdFlags::HUGE_2MB,
        HugePages::Gib1 => MemfdFlags::HUGE_1GB,
    };
    create_with(ranges, MemfdFlags::HUGETLB | size)
}

fn create_with(ranges: &[RamRange], pages: MemfdFlags) -> Result<GuestMemory, MemoryError> {
    let total = length(ranges);
    let failed = |errno: rustix::io::Errno| MemoryError::Create {
        mib: total >> 20,
        source: errno.into(),
    };
    let flags = MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING | pages;
    let fd = rustix::fs::memfd_create("guest-ram", flags).map_err(failed)?;
    rustix::fs::ftruncate(&fd, total).map_err(failed)?;
    // Nobody who is ever handed this memfd can shrink it below our mapping, which would be a SIGBUS here.
    rustix::fs::fcntl_add_seals(&fd, SealFlags::SHRINK | SealFlags::GROW | SealFlags::SEAL)
        .map_err(failed)?;
    map(fd.into(), ranges)
}

/// Of a memfd for these ranges.
fn length(ranges: &[RamRange]) -> u64 {
    ranges.iter().fold(0, |total: u64, range| {
        total.next_multiple_of(HUGE_PAGE) + range.size
    })
}

/// The same RAM as in another process: `file` is the one that was created there for `ranges`.
pub fn share(file: File, ranges: &[RamRange]) -> Result<GuestMemory, MemoryError> {
    // Else whoever has it could cut it off under our mapping, which would be a SIGBUS here.
    let sealed = rustix::fs::fcntl_get_seals(&file).map_err(io::Error::from);
    let is_sealed = sealed.is_ok_and(|seals| seals.contains(SealFlags::SHRINK));
    let size = file.metadata().map_or(0, |metadata| metadata.len());
    if !is_sealed || size != length(ranges) {
        return Err(MemoryError::Other);
    }
    map(file, ranges)
}

/// The same RAM once more, at another place of this process.
pub fn again(memory: &GuestMemory) -> Result<GuestMemory, MemoryError> {
    let ranges = memory.iter().map(|region| RamRange {
        start: region.start_addr().0,
        size: region.len(),
    });
    let copy = file(memory).and_then(|file| file.try_clone().ok());
    share(copy.ok_or(MemoryError::Other)?, &ranges.collect::<Vec<_>>())
}

/// The file that a memory is.
pub fn file(memory: &GuestMemory) -> Option<&File> {
    let place = memory.iter().next()?.file_offset()?;
    Some(place.file())
}

fn map(file: File, ranges: &[RamRange]) -> Result<GuestMemory, MemoryError> {
    let file = Arc::new(file);
    let mut regions = Vec::with_capacity(ranges.len());
    let mut offset = 0;
    for range in ranges {
        offset = u64::next_multiple_of(offset, HUGE_PAGE);
        let size = usize::try_from(range.size).map_err(|_| MemoryError::Ranges)?;
        let mapping = MmapRegionBuilder::new_with_bitmap(size, Marks::new(size))
            .with_mmap_prot(libc::PROT_READ | libc::PROT_WRITE)
            .with_mmap_flags(libc::MAP_SHARED | libc::MAP_NORESERVE)
            .with_file_offset(FileOffset::from_arc(Arc::clone(&file), offset))
            .build()
            .map_err(MemoryError::Map)?;
        // SAFETY: advice on a mapping that was just made; it changes no content.
        let _ = unsafe { libc::madvise(mapping.as_ptr().cast(), size, libc::MADV_HUGEPAGE) };
        regions.push(
            GuestRegionMmap::new(mapping, GuestAddress(range.start)).ok_or(MemoryError::Ranges)?,
        );
        offset += range.size;
    }
    GuestMemory::from_regions(regions).map_err(|_| MemoryError::Ranges)
}

/// Gives what of this range is RAM back to the host: it reads as zeroes, and is memory again where it is written. Says how
/// many bytes that is; start and length are whole pages.
///
/// # Errors
/// The host's kernel could not, or the memory is not a file.
pub fn give_back(memory: &GuestMemory, start: GuestAddress, length: u64) -> io::Result<u64> {
    let end = start.0.saturating_add(length);
    let mut given = 0;
    for region in memory.iter() {
        let region_start = region.start_addr().0;
        let from = start.0.max(region_start);
        let to = end.min(region_start.saturating_add(region.len()));
        if from >= to {
            continue;
        }
        let file = region.file_offset().ok_or(io::ErrorKind::Unsupported)?;
        let offset = file.start() + (from - region_start);
        let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        let punched = rustix::fs::fallocate(file.file(), flags, offset, to - from);
        // Some of it may be gone after an error, too.
        let place = (from - region_start) as usize;
        region.bitmap().mark_dirty(place, (to - from) as usize);
        punched?;
        given += to - from;
    }
    Ok(given)
}

/// Those of RAM that is there from the beginning come first.
const SLOT_CODE: u32 = 8;
/// The variables', which come and go.
const SLOT_VARIABLES: u32 = 9;

/// Which flash chip a slot is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Chip {
    /// The firmware's code.
    Code,
    /// Its variables.
    Variables,
}

/// And from here on those of RAM that comes and goes, upward.
const SLOT_PARTS: u32 = 64;

/// The slots that KVM has the guest's RAM in: one for each range, and one for each part of what comes and goes.
pub struct RamSlots {
    log: KvmLog,
    memory: Arc<GuestMemory>,
    slots: Mutex<Slots>,
}

#[derive(Default)]
struct Slots {
    there: BTreeMap<u32, RamRange>,
    are_logged: bool,
}

impl RamSlots {
    /// Gives `memory` to the virtual machine that has this log; but not the range that is yet to `come`, part by part. The machine keeps
    /// this until its vCPUs are gone.
    ///
    /// # Errors
    /// KVM's.
    pub fn new(
        log: KvmLog,
        memory: Arc<GuestMemory>,
        come: Option<RamRange>,
    ) -> Result<Self, MemoryError> {
        let made = Self {
            log,
            memory,
            slots: Mutex::default(),
        };
        for (number, region) in (0..).zip(made.memory.iter()) {
            let (start, size) = (region.start_addr().0, region.len());
            if come.is_some_and(|range| range.start == start) {
                continue;
            }
            let added = made.change(number, RamRange { start, size }, true);
            added.map_err(|source| MemoryError::Register {
                address: start,
                source,
            })?;
        }
        Ok(made)
    }

    fn slots(&self) -> MutexGuard<'_, Slots> {
        self.slots.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Makes the range the guest's, or takes it away.
    fn change(&self, number: u32, range: RamRange, there: bool) -> io::Result<()> {
        let mut slots = self.slots();
        self.set(number, range, there, slots.are_logged)?;
        if there {
            slots.there.insert(number, range);
        } else if slots.there.remove(&number).is_some() {
            // The log goes with the slot.
            let place = self.place(range)?;
            place.bitmap().mark_dirty(0, place.len());
        }
        Ok(())
    }

    fn place(&self, range: RamRange) -> io::Result<vm_memory::VolatileSlice<'_, MarksOf<'_>>> {
        let size = usize::try_from(range.size).map_err(|_| io::ErrorKind::InvalidInput)?;
        let place = self.memory.get_slice(GuestAddress(range.start), size);
        place.map_err(io::Error::other)
    }

    fn set(&self, number: u32, range: RamRange, there: bool, logged: bool) -> io::Result<()> {
        let slot = kvm_userspace_memory_region {
            slot: number,
            flags: if logged { KVM_MEM_LOG_DIRTY_PAGES } else { 0 },
            guest_phys_addr: range.start,
            memory_size: if there { range.size } else { 0 },
            userspace_addr: self.place(range)?.ptr_guard_mut().as_ptr() as u64,
        };
        // SAFETY: the range is within a live mapping which `self` keeps, as does the machine until its vCPUs are gone; each has a
        // slot of its own, ranges do not overlap (vm-memory refuses that), and nor do parts overlap each other or other RAM.
        unsafe { self.log.vm().set_user_memory_region(slot) }.map_err(Into::into)
    }

    fn log_all(&self, logged: bool) -> io::Result<()> {
        let mut slots = self.slots();
        slots.are_logged = logged;
        let mut done = Ok(());
        for (number, range) in &slots.there {
            done = done.and(self.set(*number, *range, true, logged));
        }
        done
    }
}

type MarksOf<'a> = vm_memory::bitmap::BS<'a, Marks>;

impl Parts for Arc<RamSlots> {
    fn set(&mut self, number: u32, part: RamRange, there: bool) -> io::Result<()> {
        self.change(SLOT_PARTS + number, part, there)
    }
}

impl GuestLog for RamSlots {
    fn start(&self) -> io::Result<()> {
        self.log_all(true)
    }

    fn stop(&self) {
        if let Err(error) = self.log_all(false) {
            // It costs the guest some speed, and nothing else.
            eprintln!("vmm: could not disable KVM dirty page logging: {error}");
        }
    }

    fn there(&self) -> Vec<RamRange> {
        self.slots().there.values().copied().collect()
    }

    fn take(&self) -> io::Result<Vec<Logged>> {
        let slots = self.slots();
        let logged = slots.there.iter().map(|(number, range)| {
            let pages = self.log.take(*number, range.size)?;
            let start = range.start;
            Ok(Logged { start, pages })
        });
        logged.collect()
    }

    fn peek(&self, buffer: &mut Vec<u64>, found: &mut dyn FnMut(u64, &[u64])) -> io::Result<()> {
        let slots = self.slots();
        for (number, range) in &slots.there {
            // SAFETY: the slot was registered with this size, and cannot change under the lock.
            let words = unsafe { self.log.peek(*number, range.size, buffer) }?;
            found(range.start, words);
        }
        Ok(())
    }

    fn clear(&self, start: u64, pages: &[u64]) -> io::Result<()> {
        let slots = self.slots();
        let mut slots = slots.there.iter();
        slots.try_for_each(|(number, range)| self.log.clear_overlap(*number, *range, start, pages))
    }
}

/// Memory the guest can read and execute; its writes exit.
pub struct ReadOnlySlot {
    vm: Arc<VmFd>,
    memory: Arc<GuestMemory>,
    slot: u32,
}

impl ReadOnlySlot {
    /// Gives `memory`, which is one range, to the virtual machine.
    pub fn new(vm: Arc<VmFd>, memory: Arc<GuestMemory>, chip: Chip) -> Result<Self, MemoryError> {
        let slot = match chip {
            Chip::Code => SLOT_CODE,
            Chip::Variables => SLOT_VARIABLES,
        };
        let address = memory.iter().next().map_or(0, |range| range.start_addr().0);
        let made = Self { vm, memory, slot };
        made.open(true)
            .map_err(|source| MemoryError::Register { address, source })?;
        Ok(made)
    }

    /// Takes it from the guest, whose reads exit then, or gives it back.
    pub fn open(&self, open: bool) -> io::Result<()> {
        let Some(region) = self.memory.iter().next() else {
            return Ok(());
        };
        let slot = kvm_userspace_memory_region {
            slot: self.slot,
            flags: KVM_MEM_READONLY,
            guest_phys_addr: region.start_addr().0,
            memory_size: if open { region.len() } else { 0 },
            userspace_addr: region.as_ptr() as u64,
        };
        // SAFETY: the range is a live mapping of exactly this size which `self` keeps, no other slot has this number, and
        // the machine drops its vCPUs before its buses, which hold this.
        unsafe { self.vm.set_user_memory_region(slot) }.map_err(Into::into)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use vm_memory::Bytes;

    #[test]
    fn memory_is_zero_shared_across_ranges_and_bounded() {
        let ranges = [
            RamRange {
                start: 0,
                size: 1 << 20,
            },
            RamRange {
                start: 4 << 30,
                size: 1 << 20,
            },
        ];
        let memory = create(&ranges).unwrap();
        assert_eq!(memory.read_obj::<u64>(GuestAddress(4 << 30)).unwrap(), 0);
        memory.write_obj(7u32, GuestAddress((4 << 30) + 8)).unwrap();
        assert_eq!(
            memory.read_obj::<u32>(GuestAddress((4 << 30) + 8)).unwrap(),
            7
        );
        assert!(memory.write_obj(7u32, GuestAddress(1 << 20)).is_err());
        assert!(
            create(&[
                RamRange {
                    start: 0,
                    size: 1 << 20
                },
                RamRange {
                    start: 4096,
                    size: 1 << 20
                }
            ])
            .is_err()
        );
    }

    #[test]
    fn shared_memory_is_the_same_and_of_the_same_machine() {
        let range = |size| RamRange { start: 0, size };
        let one = create(&[range(1 << 20)]).unwrap();
        let region = one.iter().next().unwrap();
        let file = || region.file_offset().unwrap().file().try_clone().unwrap();
        let other = share(file(), &[range(1 << 20)]).unwrap();
        one.write_obj(7u32, GuestAddress(8)).unwrap();
        assert_eq!(other.read_obj::<u32>(GuestAddress(8)).unwrap(), 7);
        let refused = |file, size| share(file, &[range(size)]).is_err();
        assert!(refused(file(), 2 << 20));
        let unsealed = tempfile::tempfile().unwrap();
        unsealed.set_len(1 << 20).unwrap();
        assert!(refused(unsealed, 1 << 20));
    }

    #[test]
    fn huge_pages_are_asked_for() {
        let ranges = [RamRange {
            start: 0,
            size: 4 << 20,
        }];
        let memory = create(&ranges).unwrap();
        let start = format!("{:x}-", memory.iter().next().unwrap().as_ptr() as usize);
        let maps = std::fs::read_to_string("/proc/self/smaps").unwrap();
        let own = maps.lines().skip_while(|line| !line.starts_with(&start));
        let flags = own
            .skip(1)
            .find(|line| line.starts_with("VmFlags:"))
            .unwrap();
        assert!(flags.contains(" hg"), "{flags}");
    }
}
