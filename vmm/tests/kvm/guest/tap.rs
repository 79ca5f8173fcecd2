//! A tap device in a network namespace that only the calling thread and those it starts are in.
#![allow(unsafe_code)] // UNSAFETY: a tap is made, and an interface set up, by ioctl.

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, FromRawFd, IntoRawFd, OwnedFd};

fn check(what: &str, result: libc::c_int) -> Result<libc::c_int, String> {
    if result < 0 {
        return Err(format!("{what}: {}", io::Error::last_os_error()));
    }
    Ok(result)
}

/// A tap called `name`, up, with this address and a 24-bit network; or the reason to skip on standard error.
pub fn tap(name: &str, address: [u8; 4]) -> Option<OwnedFd> {
    tap_queues(name, address, 1)?.pop()
}

/// The queues of such a tap.
pub fn tap_queues(name: &str, address: [u8; 4], count: usize) -> Option<Vec<OwnedFd>> {
    match make(name, address, count) {
        Ok(queues) => Some(queues),
        Err(reason) => {
            eprintln!("SKIP: no tap device: {reason}");
            None
        }
    }
}

/// A non-blocking packet socket that sends frames to the reader of the tap that was created last,
/// and receives those of its writer.
pub fn wire(name: &str) -> OwnedFd {
    let (name, all) = (
        std::ffi::CString::new(name).unwrap(),
        libc::ETH_P_ALL as u16,
    );
    let kind = libc::SOCK_RAW | libc::SOCK_NONBLOCK | libc::SOCK_CLOEXEC;
    // SAFETY: the descriptor is new; a sockaddr_ll is plain data; the name and the address outlive
    // the calls that read them.
    unsafe {
        let socket = check("socket", libc::socket(libc::AF_PACKET, kind, 0)).unwrap();
        let mut address: libc::sockaddr_ll = std::mem::zeroed();
        address.sll_family = libc::AF_PACKET as u16;
        address.sll_protocol = all.to_be();
        address.sll_ifindex = libc::if_nametoindex(name.as_ptr()) as i32;
        let length = size_of_val(&address) as u32;
        check(
            "bind",
            libc::bind(socket, (&raw const address).cast(), length),
        )
        .unwrap();
        OwnedFd::from_raw_fd(socket)
    }
}

/// What the host's kernel carries a NIC's frames by, or the reason to skip on standard error.
pub fn vhost() -> Option<i32> {
    let mut both = File::options();
    match both.read(true).write(true).open("/dev/vhost-net") {
        Ok(file) => Some(file.into_raw_fd()),
        Err(error) => {
            eprintln!("SKIP: /dev/vhost-net: {error}");
            None
        }
    }
}

fn make(name: &str, address: [u8; 4], count: usize) -> Result<Vec<OwnedFd>, String> {
    // SAFETY: takes no addresses; only this thread and those it starts later change their namespace.
    check("network namespace", unsafe {
        libc::unshare(libc::CLONE_NEWNET)
    })?;
    // SAFETY: an ifreq is plain data, for which zeroes are a value.
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    for (to, from) in request.ifr_name.iter_mut().zip(name.bytes()) {
        *to = from as libc::c_char;
    }
    let multiple = if count > 1 { libc::IFF_MULTI_QUEUE } else { 0 };
    request.ifr_ifru.ifru_flags =
        (libc::IFF_TAP | libc::IFF_NO_PI | libc::IFF_VNET_HDR | multiple) as libc::c_short;
    let mut queues = Vec::new();
    for _ in 0..count {
        let tap = File::options()
            .read(true)
            .write(true)
            .open("/dev/net/tun")
            .map_err(|error| format!("/dev/net/tun: {error}"))?;
        // SAFETY: reads and writes an ifreq, which outlives the call.
        check("TUNSETIFF", unsafe {
            libc::ioctl(tap.as_raw_fd(), libc::TUNSETIFF, &raw mut request)
        })?;
        queues.push(tap.into());
    }

    // SAFETY: takes no addresses.
    let socket = check("socket", unsafe {
        libc::socket(libc::AF_INET, libc::SOCK_DGRAM, 0)
    })?;
    // SAFETY: fresh, and owned by nobody else.
    let socket = unsafe { OwnedFd::from_raw_fd(socket) };
    for (what, call, value) in [
        ("address", libc::SIOCSIFADDR, address),
        ("netmask", libc::SIOCSIFNETMASK, [255, 255, 255, 0]),
    ] {
        // SAFETY: a sockaddr_in is plain data, for which zeroes are a value.
        let mut wanted: libc::sockaddr_in = unsafe { std::mem::zeroed() };
        wanted.sin_family = libc::AF_INET as libc::sa_family_t;
        wanted.sin_addr.s_addr = u32::from_ne_bytes(value);
        // SAFETY: both are plain data of the same size.
        request.ifr_ifru.ifru_addr =
            unsafe { std::mem::transmute::<libc::sockaddr_in, libc::sockaddr>(wanted) };
        // SAFETY: reads an ifreq, which outlives the call.
        check(what, unsafe {
            libc::ioctl(socket.as_raw_fd(), call as _, &raw const request)
        })?;
    }
    request.ifr_ifru.ifru_flags = (libc::IFF_UP | libc::IFF_RUNNING) as libc::c_short;
    // SAFETY: reads an ifreq, which outlives the call.
    check("up", unsafe {
        libc::ioctl(
            socket.as_raw_fd(),
            libc::SIOCSIFFLAGS as _,
            &raw const request,
        )
    })?;
    Ok(queues)
}
