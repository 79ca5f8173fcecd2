//! Fails the queued requests of a LUN whose session is lost, while `iscsid` is stopped.
//!
//! Deleting the LUN's device does that, but needs the kernel's `scan_mutex`. A scan that the outage
//! has interrupted holds it until the session reconnects, which would also deliver the requests.
//! Linux then refuses to take the device offline or to change the session's timeout. That leaves
//! destroying the session, which fails the requests of all its LUNs.

use std::fs;
use std::io;
use std::sync::mpsc;
use std::time::Duration;

use rustix::io::Errno;
use rustix::net::{AddressFamily, SocketFlags, SocketType, netlink, socket_with};

use super::daemon;
use super::units::{Session, Unit};

/// A deletion that is not blocked takes milliseconds.
const DELETE_LIMIT: Duration = Duration::from_secs(15);

// From Linux's `include/scsi/iscsi_if.h`.
const DESTROY_SESSION: u16 = 12;
const DESTROY_CONN: u16 = 14;
const STOP_CONN: u16 = 18;
const STOP_CONN_TERM: u32 = 1;
/// A `struct nlmsghdr` of 16 bytes and a `struct iscsi_uevent`.
const MESSAGE_BYTES: usize = 72;

/// Removes the LUN's device. A later scan creates a new one.
pub(super) fn queued_requests(unit: &Unit, session: &Session) -> io::Result<()> {
    let trigger = unit.sysfs.join("delete");
    // The file disappears when a deletion begins.
    if trigger.try_exists()? {
        let (sender, receiver) = mpsc::channel();
        let thread = std::thread::Builder::new().name("iscsi-delete".to_owned());
        thread.spawn(move || sender.send(fs::write(trigger, "1")))?;
        if let Ok(result) = receiver.recv_timeout(DELETE_LIMIT) {
            return result;
        }
    }
    if !unit.sysfs.exists() || session.is_logged_in() {
        return Ok(());
    }
    let target = session.target();
    tracing::warn!(target, "destroying an iSCSI session that is blocked");
    // The daemon would keep its record of the session, and refuse another login.
    daemon::retire()?;
    destroy(session.number()?)
}

fn destroy(session: u32) -> io::Result<()> {
    let handle = fs::read_to_string("/sys/class/iscsi_transport/tcp/handle")?;
    let transport: u64 = handle.trim().parse().map_err(io::Error::other)?;
    for kind in [STOP_CONN, DESTROY_CONN] {
        match request(kind, transport, session) {
            // An earlier attempt has removed the connection.
            Err(Errno::INVAL) => {}
            result => result?,
        }
    }
    Ok(request(DESTROY_SESSION, transport, session)?)
}

/// Sends a request about a session, or about its only connection, whose number is zero.
fn request(kind: u16, transport: u64, session: u32) -> Result<(), Errno> {
    let mut message = [0_u8; MESSAGE_BYTES];
    message[..4].copy_from_slice(&(MESSAGE_BYTES as u32).to_ne_bytes());
    message[4..6].copy_from_slice(&kind.to_ne_bytes());
    message[16..20].copy_from_slice(&u32::from(kind).to_ne_bytes());
    message[24..32].copy_from_slice(&transport.to_ne_bytes());
    message[32..36].copy_from_slice(&session.to_ne_bytes());
    // Only `STOP_CONN` reads this field.
    message[48..52].copy_from_slice(&STOP_CONN_TERM.to_ne_bytes());
    let socket = socket_with(
        AddressFamily::NETLINK,
        SocketType::RAW,
        SocketFlags::CLOEXEC | SocketFlags::NONBLOCK,
        Some(netlink::ISCSI),
    )?;
    // The kernel does the work and queues its reply before the write returns.
    rustix::io::write(&socket, &message)?;
    rustix::io::read(&socket, &mut message[..])?;
    match i32::from_ne_bytes([message[20], message[21], message[22], message[23]]) {
        0 => Ok(()),
        error => Err(Errno::from_raw_os_error(error.abs())),
    }
}
