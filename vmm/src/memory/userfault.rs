//! Guest memory whose pages come when somebody asks for them: Linux' userfaultfd (`linux/userfaultfd.h`).
//!
//! ```text
//!   a vCPU, a device or the host's kernel touches a page ─► it waits ─► [`Faults::next`] ─► the page is filled by another mapping
//!                                                            ▲                                       │
//!                                                            └────────────── [`Faults::show`] ◄──────┘
//! ```
//! Faults are told for pages that are not there, and for those that are and have not been shown (`UFFDIO_REGISTER_MODE_MINOR`). So nobody sees
//! a page before it is filled, although Linux makes huge pages, and with them small ones that nobody has asked for, by itself.
#![allow(unsafe_code)] // UNSAFETY: ioctls of userfaultfd, and advice on mappings, cannot be checked by the compiler.

use std::fs::File;
use std::io::{self, Read};
use std::os::fd::{AsFd, BorrowedFd, FromRawFd, OwnedFd};

use vm_memory::{GuestMemoryBackend, GuestMemoryRegion};
use vmm_sys_util::ioctl::{ioctl_with_mut_ref, ioctl_with_ref, ioctl_with_val};
use vmm_sys_util::{ioctl_io_nr, ioctl_ior_nr, ioctl_iowr_nr};

use super::{GuestMemory, HUGE_PAGE};
use crate::machine::RamRange;

const TYPE: u32 = 0xaa;
const API: u64 = 0xaa;
/// Pages of a memfd that are there and have not been shown are told, too: since Linux 5.14.
const MINOR_SHMEM: u64 = 1 << 10;
const MODE_MISSING: u64 = 1;
const MODE_MINOR: u64 = 1 << 2;
const PAGE_FAULT: u8 = 0x12;
const MESSAGE_BYTES: usize = 32;
const PAGE: u64 = 4096;

#[repr(C)]
struct Api {
    api: u64,
    features: u64,
    ioctls: u64,
}

#[repr(C)]
#[derive(Clone, Copy)]
struct Range {
    start: u64,
    len: u64,
}

#[repr(C)]
struct Register {
    range: Range,
    mode: u64,
    ioctls: u64,
}

#[repr(C)]
struct Continue {
    range: Range,
    mode: u64,
    /// How many bytes were shown, or an error.
    mapped: i64,
}

ioctl_io_nr!(USERFAULTFD_IOC_NEW, TYPE, 0x00);
ioctl_iowr_nr!(UFFDIO_API, TYPE, 0x3f, Api);
ioctl_iowr_nr!(UFFDIO_REGISTER, TYPE, 0x00, Register);
ioctl_ior_nr!(UFFDIO_UNREGISTER, TYPE, 0x01, Range);
ioctl_ior_nr!(UFFDIO_WAKE, TYPE, 0x02, Range);
ioctl_iowr_nr!(UFFDIO_CONTINUE, TYPE, 0x07, Continue);

/// The faults of a memory, whoever of this process has them, and the kernel on its behalf. If this goes before they are [ended](Self::end), whoever
/// waits finds zeroes.
pub struct Faults {
    file: File,
    /// Where each region of the memory is in this process and in the guest, and its length.
    regions: Vec<(u64, u64, u64)>,
}

impl Faults {
    /// Has all who touch a page of these ranges of a memory wait for it from now on. `device` is `/dev/userfaultfd`.
    ///
    /// # Errors
    /// The kernel cannot. Nobody waits.
    pub fn of(memory: &GuestMemory, ranges: &[RamRange], device: OwnedFd) -> io::Result<Self> {
        let flags = (libc::O_CLOEXEC | libc::O_NONBLOCK) as libc::c_ulong;
        // SAFETY: the request takes flags, and makes a descriptor.
        let made = unsafe { ioctl_with_val(&device, USERFAULTFD_IOC_NEW(), flags) };
        if made < 0 {
            return Err(io::Error::last_os_error());
        }
        // SAFETY: the descriptor is new and nobody else's.
        let file = unsafe { File::from_raw_fd(made) };
        let mut api = Api {
            api: API,
            features: MINOR_SHMEM,
            ioctls: 0,
        };
        // SAFETY: the request reads and writes a struct of this kind, which outlives the call.
        check(unsafe { ioctl_with_mut_ref(&file, UFFDIO_API(), &mut api) })?;
        let regions = memory.iter();
        let regions = regions.map(|it| (it.as_ptr() as u64, it.start_addr().0, it.len()));
        let made = Self {
            file,
            regions: regions.collect(),
        };
        for (place, address, len) in &made.regions {
            for range in ranges {
                let from = range.start.max(*address);
                let to = (range.start + range.size).min(address + len);
                if from < to {
                    made.register(place + (from - address), to - from)?;
                }
            }
        }
        Ok(made)
    }

    fn register(&self, start: u64, len: u64) -> io::Result<()> {
        let mut register = Register {
            range: Range { start, len },
            mode: MODE_MISSING | MODE_MINOR,
            ioctls: 0,
        };
        // SAFETY: the request reads and writes a struct of this kind, which outlives the call. Those who touch the memory wait, which
        // changes nothing of what they find.
        check(unsafe { ioctl_with_mut_ref(&self.file, UFFDIO_REGISTER(), &mut register) })
    }

    /// The guest's address of a page that somebody waits for, or has until a moment ago; none if there is nobody.
    ///
    /// # Errors
    /// The kernel says something else.
    pub fn next(&self) -> io::Result<Option<u64>> {
        let mut message = [0; MESSAGE_BYTES];
        match (&self.file).read(&mut message) {
            Ok(MESSAGE_BYTES) if message[0] == PAGE_FAULT => {}
            Ok(_) => return Err(io::ErrorKind::InvalidData.into()),
            Err(error) => match error.kind() {
                io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted => return Ok(None),
                _ => return Err(error),
            },
        }
        let [.., a, b, c, d, e, f, g, h, _, _, _, _, _, _, _, _] = message;
        let place = u64::from_le_bytes([a, b, c, d, e, f, g, h]);
        let mut regions = self.regions.iter();
        let address = regions.find_map(|(start, address, len)| {
            let offset = place.checked_sub(*start).filter(|offset| offset < len)?;
            Some(address + (offset & !(PAGE - 1)))
        });
        address.map(Some).ok_or(io::ErrorKind::InvalidData.into())
    }

    /// Lets those go on who wait for these pages, which have been filled. A page that has gone again meanwhile is left out.
    ///
    /// # Errors
    /// The kernel did not.
    pub fn show(&self, address: u64, length: u64) -> io::Result<()> {
        let mut start = self.place(address).ok_or(io::ErrorKind::InvalidInput)?;
        let end = start + length;
        while start < end {
            let len = end - start;
            let mut shown = Continue {
                range: Range { start, len },
                mode: 0,
                mapped: 0,
            };
            // SAFETY: the request reads and writes a struct of this kind, which outlives the call. Pages that are in the memory's file
            // come into its mapping, which is live as long as it is told of.
            let done =
                check(unsafe { ioctl_with_mut_ref(&self.file, UFFDIO_CONTINUE(), &mut shown) });
            let error = done.err().and_then(|error| error.raw_os_error());
            match (u64::try_from(shown.mapped), error) {
                (_, None) => return Ok(()),
                // Some of them, or none because of something that is over soon.
                (Ok(mapped), Some(libc::EAGAIN)) => start += mapped,
                (_, Some(libc::EAGAIN)) => {}
                // Shown before, or gone.
                (_, Some(libc::EEXIST | libc::EFAULT)) => {
                    self.wake(Range { start, len: PAGE })?;
                    start += PAGE;
                }
                (_, Some(error)) => return Err(io::Error::from_raw_os_error(error)),
            }
        }
        Ok(())
    }

    fn place(&self, address: u64) -> Option<u64> {
        self.regions.iter().find_map(|(start, at, len)| {
            let offset = address.checked_sub(*at).filter(|offset| offset < len)?;
            Some(start + offset)
        })
    }

    /// After [`Self::end`], maps a huge page whole again. If that fails, khugepaged does it later.
    pub fn collapse(&self, address: u64) {
        if let Some(start) = self.place(address) {
            // SAFETY: the advice changes no content of any mapping.
            unsafe { libc::madvise(start as *mut _, HUGE_PAGE as usize, libc::MADV_COLLAPSE) };
        }
    }

    /// Whoever waits for them looks again.
    fn wake(&self, range: Range) -> io::Result<()> {
        // SAFETY: the request reads a struct of this kind, which outlives the call.
        check(unsafe { ioctl_with_ref(&self.file, UFFDIO_WAKE(), &range) })
    }

    /// Nobody waits from now on: all pages are what they are to be.
    ///
    /// # Errors
    /// The kernel did not do all of it.
    pub fn end(&self) -> io::Result<()> {
        for (start, _, len) in &self.regions {
            let (start, len) = (*start, *len);
            let range = Range { start, len };
            // SAFETY: the request reads a struct of this kind, which outlives the call.
            check(unsafe { ioctl_with_ref(&self.file, UFFDIO_UNREGISTER(), &range) })?;
        }
        Ok(())
    }
}

impl AsFd for Faults {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.file.as_fd()
    }
}

fn check(answer: libc::c_int) -> io::Result<()> {
    match answer {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}
