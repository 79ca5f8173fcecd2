//! A guest's end of a network: a tap that lives exactly as long as somebody holds its descriptor.
// UNSAFETY: attaching a tap is an ioctl with an `ifreq`, for which there is no safe wrapper.
#![allow(unsafe_code)]

use std::fs::OpenOptions;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::OpenOptionsExt;

use hostd_sys::device;

/// The longest name of a link, terminator included (IFNAMSIZ).
const NAME_SIZE: usize = libc::IFNAMSIZ;
/// The header before each frame: `virtio_net_hdr_v1`, the only one a modern device has (virtio 1.3 §5.1.6).
const VNET_HEADER_BYTES: libc::c_int = 12;

/// Makes a tap of this name with so many queues and virtio headers. It is down and a port of nothing.
///
/// # Errors
/// [`io::ErrorKind::ResourceBusy`] when somebody holds a tap of that name, or what else the kernel said.
pub fn create(name: &str, queues: u8) -> io::Result<Vec<OwnedFd>> {
    let several = if queues > 1 { libc::IFF_MULTI_QUEUE } else { 0 };
    // Or it would be one more queue of somebody else's tap.
    let first = |number| if number == 0 { libc::IFF_TUN_EXCL } else { 0 };
    let tap = (0..queues)
        .map(|number| queue(name, several | first(number)))
        .collect::<io::Result<_>>()?;
    // The periodic repair of these settings skips taps.
    crate::exposure::close(name)?;
    Ok(tap)
}

fn queue(name: &str, how: libc::c_int) -> io::Result<OwnedFd> {
    let flags = libc::O_CLOEXEC | libc::O_NONBLOCK;
    let device = OpenOptions::new()
        .read(true)
        .write(true)
        .custom_flags(flags)
        .open("/dev/net/tun")?;

    // SAFETY: an ifreq is plain data; all zeroes is an empty name and no flags.
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    if name.is_empty() || name.len() >= NAME_SIZE {
        return Err(io::Error::new(
            io::ErrorKind::InvalidInput,
            "invalid interface name",
        ));
    }
    for (to, from) in request.ifr_name.iter_mut().zip(name.bytes()) {
        *to = from.cast_signed();
    }
    let kind = libc::IFF_TAP | libc::IFF_NO_PI | libc::IFF_VNET_HDR | how;
    request.ifr_ifru.ifru_flags = kind as libc::c_short;
    // SAFETY: TUNSETIFF reads and writes one ifreq, which lives through the call.
    check(unsafe { libc::ioctl(device.as_raw_fd(), libc::TUNSETIFF, &raw mut request) })?;
    let header = VNET_HEADER_BYTES;
    // SAFETY: TUNSETVNETHDRSZ reads one int, which lives through the call.
    check(unsafe { libc::ioctl(device.as_raw_fd(), libc::TUNSETVNETHDRSZ, &raw const header) })?;
    Ok(OwnedFd::from(device))
}

/// What the host's kernel carries the frames of so many queues by, for one process; none if this kernel has no vhost-net.
///
/// # Errors
/// What the kernel said.
pub fn vhost(queues: usize) -> io::Result<Vec<OwnedFd>> {
    (0..queues)
        .filter_map(|_| device("/dev/vhost-net").transpose())
        .collect()
}

fn check(result: libc::c_int) -> io::Result<()> {
    match result {
        0.. => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}
