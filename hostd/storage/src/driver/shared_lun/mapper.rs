//! The system calls of the device mapper for linear devices.
//!
//! Every start of a VM and every extension needs them, and each probe asks which devices are open,
//! so they do not go through `dmsetup`.
#![allow(unsafe_code)] // UNSAFETY: the device mapper is controlled through ioctl(2).

use std::ffi::c_void;
use std::fs::File;
use std::io;
use std::path::PathBuf;

use rustix::io::Errno;
use rustix::ioctl::{Ioctl, IoctlOutput, Opcode, ioctl, opcode};

use super::metadata::SECTOR;

// The size of `struct dm_ioctl`, and the offsets of its fields.
const HEADER: usize = 312;
const DATA_SIZE: usize = 12;
const DATA_START: usize = 16;
const TARGET_COUNT: usize = 20;
const OPEN_COUNT: usize = 24;
const FLAGS: usize = 28;
const DEVICE: usize = 40;
const NAME: usize = 48;
const UUID: usize = 176;
/// The longest name or UUID, without its terminator.
const TEXT_MAX: usize = 127;
/// The size of `struct dm_target_spec`.
const TARGET: usize = 40;

const CREATE: u8 = 3;
const REMOVE: u8 = 4;
/// Resumes, because the flag for suspending is never set.
const RESUME: u8 = 6;
const STATUS: u8 = 7;
const LOAD: u8 = 9;
const SKIP_LOCKFS: u32 = 1 << 10;

/// A device of the device mapper.
pub(super) struct Device {
    minor: u32,
    pub(super) uuid: String,
    pub(super) is_open: bool,
}

impl Device {
    pub(super) fn path(&self) -> PathBuf {
        format!("/dev/dm-{}", self.minor).into()
    }

    /// Zero until a table is in use.
    pub(super) fn bytes(&self) -> u64 {
        let sectors = hostd_sys::text(format!("/sys/block/dm-{}/size", self.minor));
        sectors.parse::<u64>().unwrap_or(0) * SECTOR
    }
}

/// A range of another device.
pub(super) struct Linear<'a> {
    /// `MAJOR:MINOR`.
    pub(super) device: &'a str,
    pub(super) offset: u64,
    pub(super) bytes: u64,
}

struct Request<'a>(u8, &'a mut [u8]);

// SAFETY: every command of the device mapper takes a `struct dm_ioctl`, and returns nothing else.
unsafe impl Ioctl for Request<'_> {
    type Output = ();
    const IS_MUTATING: bool = true;

    fn opcode(&self) -> Opcode {
        opcode::read_write::<[u8; HEADER]>(0xfd, self.0)
    }

    fn as_ptr(&mut self) -> *mut c_void {
        self.1.as_mut_ptr().cast()
    }

    unsafe fn output_from_ptr(_: IoctlOutput, _: *mut c_void) -> rustix::io::Result<()> {
        Ok(())
    }
}

fn put(buffer: &mut [u8], offset: usize, value: u32) {
    buffer[offset..offset + 4].copy_from_slice(&value.to_ne_bytes());
}

fn encode(name: &str, uuid: &str, table: &[Linear<'_>]) -> io::Result<Vec<u8>> {
    if name.len().max(uuid.len()) > TEXT_MAX {
        return Err(Errno::NAMETOOLONG.into());
    }
    let (mut buffer, mut start) = (vec![0; HEADER], 0_u64);
    buffer[NAME..][..name.len()].copy_from_slice(name.as_bytes());
    buffer[UUID..][..uuid.len()].copy_from_slice(uuid.as_bytes());
    for range in table {
        let parameters = format!("{} {}", range.device, range.offset / SECTOR);
        let (at, sectors) = (buffer.len(), range.bytes / SECTOR);
        let length = (TARGET + parameters.len() + 1).next_multiple_of(8);
        buffer.extend(start.to_ne_bytes());
        buffer.extend(sectors.to_ne_bytes());
        // The status, and the distance to the next target.
        buffer.extend([0; 4]);
        buffer.extend((length as u32).to_ne_bytes());
        buffer.extend(b"linear");
        buffer.resize(at + TARGET, 0);
        buffer.extend(parameters.bytes());
        buffer.resize(at + length, 0);
        start += sectors;
    }
    let size = u32::try_from(buffer.len()).map_err(io::Error::other)?;
    // Version 4.0.0 of the interface.
    put(&mut buffer, 0, 4);
    put(&mut buffer, DATA_SIZE, size);
    put(&mut buffer, DATA_START, HEADER as u32);
    put(&mut buffer, TARGET_COUNT, table.len() as u32);
    put(&mut buffer, FLAGS, SKIP_LOCKFS);
    Ok(buffer)
}

fn call(command: u8, name: &str, uuid: &str, table: &[Linear<'_>]) -> io::Result<Device> {
    let control = File::open("/dev/mapper/control")?;
    let mut reply = encode(name, uuid, table)?;
    // SAFETY: the kernel reads and writes at most `data_size` bytes, which is the buffer's length.
    unsafe { ioctl(&control, Request(command, &mut reply)) }?;
    let number = u64::from_ne_bytes(std::array::from_fn(|it| reply[DEVICE + it]));
    let uuid = reply[UUID..HEADER].iter().take_while(|it| **it != 0);
    Ok(Device {
        minor: rustix::fs::minor(number),
        uuid: uuid.map(|it| char::from(*it)).collect(),
        is_open: reply[OPEN_COUNT..OPEN_COUNT + 4] != [0; 4],
    })
}

pub(super) fn find(name: &str) -> io::Result<Option<Device>> {
    match call(STATUS, name, "", &[]) {
        // Without its module, the device mapper has no control device.
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) if Errno::from_io_error(&error) == Some(Errno::NXIO) => Ok(None),
        found => found.map(Some),
    }
}

/// Creates a device without a table.
pub(super) fn create(name: &str, uuid: &str) -> io::Result<Device> {
    hostd_sys::engines::load_modules(&["dm-mod"])?;
    call(CREATE, name, uuid, &[])
}

/// Replaces the table. One system call suspends and resumes, so the device cannot stay suspended.
pub(super) fn load(name: &str, table: &[Linear<'_>]) -> io::Result<()> {
    call(LOAD, name, "", table)?;
    call(RESUME, name, "", &[]).map(drop)
}

/// Fails with `ResourceBusy` while the device is open.
pub(super) fn remove(name: &str) -> io::Result<()> {
    call(REMOVE, name, "", &[]).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn targets_follow_each_other_in_the_kernels_layout() {
        let table = [(1024, 4096), (512, 512)].map(|(offset, bytes)| Linear {
            device: "254:10",
            offset,
            bytes,
        });
        let buffer = encode("a", "", &table).unwrap();
        assert_eq!(buffer.len(), HEADER + 2 * 56);
        assert_eq!(buffer[DATA_SIZE..][..4], 424_u32.to_ne_bytes());
        assert_eq!(buffer[HEADER + 20..][..4], 56_u32.to_ne_bytes());
        let second = &buffer[HEADER + 56..];
        assert_eq!(second[..8], 8_u64.to_ne_bytes());
        assert!(second[24..].starts_with(b"linear\0"));
        assert!(second[TARGET..].starts_with(b"254:10 1\0"));
        assert!(encode(&"a".repeat(128), "", &[]).is_err());
    }
}
