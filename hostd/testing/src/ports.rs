//! Loopback ports for servers that start later, or that stop and start again.

use std::collections::VecDeque;
use std::io;
use std::net::Ipv4Addr;
use std::sync::{Mutex, PoisonError};

use tokio::net::TcpSocket;

/// The oldest reservation then ends, so that a soak test does not run out of descriptors.
const RESERVATIONS_MAX: usize = 256;

/// Reserves a TCP port until the process exits, and returns it. Port 0 selects a free one.
///
/// A socket that is bound but does not listen refuses connections, and Linux gives its port to no
/// other `bind` to port 0 or `connect`. A server that sets `SO_REUSEADDR` can still listen on it.
pub fn reserve(port: u16) -> io::Result<u16> {
    static RESERVED: Mutex<VecDeque<TcpSocket>> = Mutex::new(VecDeque::new());
    let socket = TcpSocket::new_v4()?;
    socket.set_reuseaddr(true)?;
    socket.bind((Ipv4Addr::LOCALHOST, port).into())?;
    let port = socket.local_addr()?.port();
    let mut reserved = RESERVED.lock().unwrap_or_else(PoisonError::into_inner);
    reserved.push_front(socket);
    reserved.truncate(RESERVATIONS_MAX);
    Ok(port)
}
