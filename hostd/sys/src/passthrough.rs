//! Sends single SCSI and NVMe commands to a block device. That needs root.
#![allow(unsafe_code)] // UNSAFETY: the two ioctls take structures that point to buffers.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;

const TIMEOUT_MS: u32 = 10_000;
const SG_IO: u32 = 0x2285;
const SG_DXFER_TO_DEV: i32 = -2;
const SG_DXFER_FROM_DEV: i32 = -3;
const NVME_IOCTL_IO_CMD: u32 = 0xc048_4e43;

/// `struct sg_io_hdr`, with addresses as numbers.
#[repr(C)]
#[derive(Default)]
struct ScsiRequest {
    interface: i32,
    direction: i32,
    command_len: u8,
    sense_capacity: u8,
    segments: u16,
    data_len: u32,
    data: usize,
    command: usize,
    sense: usize,
    timeout_ms: u32,
    flags: u32,
    id: i32,
    context: usize,
    status: u8,
    unused: [u8; 3],
    host_status: u16,
    driver_status: u16,
    statistics: [u32; 3],
}

/// `struct nvme_passthru_cmd`.
#[repr(C)]
#[derive(Default)]
struct NvmeRequest {
    opcode: u8,
    flags: [u8; 3],
    namespace: u32,
    reserved: [u32; 2],
    metadata: u64,
    data: u64,
    metadata_len: u32,
    data_len: u32,
    /// The command's double words 10 to 15.
    words: [u32; 6],
    timeout_ms: u32,
    result: u32,
}

const _: () = assert!(size_of::<ScsiRequest>() == 88 && size_of::<NvmeRequest>() == 72);

/// A SCSI target's reply.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ScsiReply {
    /// The status byte, which is 0 on success.
    pub status: u8,
    /// The sense key, the additional sense code and its qualifier.
    pub sense: [u8; 3],
}

/// Sends a command that writes `data` to the device, or else reads into it.
///
/// # Errors
/// The command has not reached the target, or has timed out.
pub fn scsi(device: &File, command: &[u8], data: &mut [u8], writes: bool) -> io::Result<ScsiReply> {
    let mut sense = [0_u8; 32];
    let mut request = ScsiRequest {
        interface: i32::from(b'S'),
        direction: match writes {
            true => SG_DXFER_TO_DEV,
            false => SG_DXFER_FROM_DEV,
        },
        command_len: u8::try_from(command.len()).map_err(io::Error::other)?,
        sense_capacity: sense.len() as u8,
        data_len: u32::try_from(data.len()).map_err(io::Error::other)?,
        data: data.as_mut_ptr().expose_provenance(),
        command: command.as_ptr().expose_provenance(),
        sense: sense.as_mut_ptr().expose_provenance(),
        timeout_ms: TIMEOUT_MS,
        ..ScsiRequest::default()
    };
    // SAFETY: the request has the kernel's layout. Its buffers have the stated lengths and outlive
    // the call, which returns only when the command has ended.
    if unsafe { libc::ioctl(device.as_raw_fd(), SG_IO as _, &raw mut request) } < 0 {
        return Err(io::Error::last_os_error());
    }
    if request.status == 0 && request.host_status != 0 {
        let cause = format!("SCSI transport error {:#x}", request.host_status);
        return Err(io::Error::other(cause));
    }
    // Sense data has either the descriptor format or the fixed one.
    let sense = match sense[0] & 0x7e == 0x72 {
        true => [sense[1] & 0xf, sense[2], sense[3]],
        false => [sense[2] & 0xf, sense[12], sense[13]],
    };
    Ok(ScsiReply {
        status: request.status,
        sense,
    })
}

/// Sends an I/O command with its double words 10 and 11. The opcode gives the direction of `data`.
/// Returns the type and code of the status, which is 0 on success.
///
/// # Errors
/// The namespace has no working path.
pub fn nvme(
    device: &File,
    namespace: u32,
    opcode: u8,
    words: [u32; 2],
    data: &mut [u8],
) -> io::Result<u16> {
    let mut request = NvmeRequest {
        opcode,
        namespace,
        data_len: u32::try_from(data.len()).map_err(io::Error::other)?,
        data: data.as_mut_ptr().expose_provenance() as u64,
        words: [words[0], words[1], 0, 0, 0, 0],
        timeout_ms: TIMEOUT_MS,
        ..NvmeRequest::default()
    };
    // SAFETY: the request has the kernel's layout. Its buffer has the stated length and outlives
    // the call, which returns only when the command has ended.
    match unsafe { libc::ioctl(device.as_raw_fd(), NVME_IOCTL_IO_CMD as _, &raw mut request) } {
        ..0 => Err(io::Error::last_os_error()),
        status => Ok((status & 0x7ff) as u16),
    }
}
