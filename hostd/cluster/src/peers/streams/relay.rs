//! Encrypts between a Unix socket and a TLS connection, on a thread of its own.
//!
//! Each direction ends by itself and passes its end on. A direction that cannot deliver stops
//! reading, while the other still delivers what it has, such as the reason for a failure.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::ops::Range;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::sync::{Arc, Weak};

use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::Errno;
use rustls::Connection;

/// The most that is read at once. With its copies, it fits a core's second-level cache.
const BUFFER_BYTES: usize = 128 << 10;

/// A running relay. Dropping it closes both connections.
#[derive(Debug)]
pub struct Relay(Weak<Sockets>);

#[derive(Debug)]
struct Sockets {
    network: TcpStream,
    local: UnixStream,
}

impl Relay {
    /// Returns the socket that carries the plaintext. `failed` is given the first error, if any.
    pub fn start(
        network: TcpStream,
        mut tls: Connection,
        failed: fn(&io::Error),
    ) -> io::Result<(OwnedFd, Self)> {
        let (local, theirs) = UnixStream::pair()?;
        local.set_nonblocking(true)?;
        network.set_nonblocking(true)?;
        // Nothing is written before the previous records are sent.
        tls.set_buffer_limit(None);
        let sockets = Arc::new(Sockets { network, local });
        let relay = Self(Arc::downgrade(&sockets));
        let pump = Pump {
            sockets,
            tls,
            outbound: Direction::Open,
            inbound: Direction::Open,
            input: vec![0; BUFFER_BYTES],
            // A record that began in the previous read ends in this one.
            plaintext: vec![0; 2 * BUFFER_BYTES],
            undelivered: 0..0,
        };
        let thread = std::thread::Builder::new().name("relay".to_owned());
        thread.spawn(move || pump.run().inspect_err(failed))?;
        Ok((theirs.into(), relay))
    }

    /// Whether both directions have ended.
    pub fn is_finished(&self) -> bool {
        self.0.strong_count() == 0
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        if let Some(sockets) = self.0.upgrade() {
            // These fail only for a connection that has ended already.
            let _ = sockets.network.shutdown(Shutdown::Both);
            let _ = sockets.local.shutdown(Shutdown::Both);
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Direction {
    Open,
    /// The input has ended, and the rest is being delivered.
    Draining,
    Closed,
}

struct Pump {
    sockets: Arc<Sockets>,
    tls: Connection,
    outbound: Direction,
    inbound: Direction,
    input: Vec<u8>,
    plaintext: Vec<u8>,
    undelivered: Range<usize>,
}

impl Pump {
    fn run(mut self) -> io::Result<()> {
        self.decrypt(0)?;
        let mut result = Ok(());
        while self.outbound != Direction::Closed || self.inbound != Direction::Closed {
            let [outbound, inbound] = self.wait()?;
            if outbound && let Err(error) = self.send() {
                (self.outbound, result) = (Direction::Closed, result.and(Err(error)));
            }
            if inbound && let Err(error) = self.receive() {
                // After a damaged record, nothing more can be trusted in either direction.
                if error.kind() == ErrorKind::InvalidData {
                    return Err(error);
                }
                let _ = self.sockets.local.shutdown(Shutdown::Write);
                (self.inbound, result) = (Direction::Closed, result.and(Err(error)));
            }
        }
        result
    }

    /// Waits until the outbound or the inbound direction can continue.
    fn wait(&self) -> io::Result<[bool; 2]> {
        let Sockets { network, local } = &*self.sockets;
        let outbound = match self.outbound == Direction::Open && !self.tls.wants_write() {
            true => PollFd::new(local, PollFlags::IN),
            false => PollFd::new(network, PollFlags::OUT),
        };
        let inbound = match self.inbound == Direction::Open && self.undelivered.is_empty() {
            true => PollFd::new(network, PollFlags::IN),
            false => PollFd::new(local, PollFlags::OUT),
        };
        let mut fds = [outbound, inbound];
        let first = usize::from(self.outbound == Direction::Closed);
        let end = 2 - usize::from(self.inbound == Direction::Closed);
        match poll(&mut fds[first..end], None) {
            Ok(_) | Err(Errno::INTR) => Ok(fds.map(|fd| !fd.revents().is_empty())),
            Err(errno) => Err(errno.into()),
        }
    }

    fn send(&mut self) -> io::Result<()> {
        let Sockets { network, local } = &*self.sockets;
        if self.outbound == Direction::Open && !self.tls.wants_write() {
            match unless_blocked((&*local).read(&mut self.input)) {
                Ok(None) => return Ok(()),
                Ok(Some(count @ 1..)) => self.tls.writer().write_all(&self.input[..count])?,
                // A process that exits with unread data resets its socket.
                Ok(Some(0)) | Err(_) => {
                    self.tls.send_close_notify();
                    self.outbound = Direction::Draining;
                }
            }
        }
        while self.tls.wants_write() {
            if unless_blocked(self.tls.write_tls(&mut &*network))?.is_none() {
                return Ok(());
            }
        }
        if self.outbound == Direction::Draining {
            self.outbound = Direction::Closed;
            network.shutdown(Shutdown::Write)?;
        }
        Ok(())
    }

    fn receive(&mut self) -> io::Result<()> {
        if self.inbound == Direction::Open && self.undelivered.is_empty() {
            match unless_blocked((&self.sockets.network).read(&mut self.input))? {
                None => return Ok(()),
                Some(0) => self.inbound = Direction::Draining,
                Some(count) => self.decrypt(count)?,
            }
        }
        let mut local = &self.sockets.local;
        while !self.undelivered.is_empty() {
            match unless_blocked(local.write(&self.plaintext[self.undelivered.clone()]))? {
                Some(count) => self.undelivered.start += count,
                None => return Ok(()),
            }
        }
        if self.inbound == Direction::Draining {
            self.inbound = Direction::Closed;
            local.shutdown(Shutdown::Write)?;
        }
        Ok(())
    }

    /// Decrypts the first `count` bytes of the input, after whatever the connection still holds.
    fn decrypt(&mut self, count: usize) -> io::Result<()> {
        let mut input = &self.input[..count];
        self.undelivered = 0..0;
        loop {
            let state = self.tls.process_new_packets();
            let state = state.map_err(|error| io::Error::new(ErrorKind::InvalidData, error))?;
            let length = state.plaintext_bytes_to_read();
            if length > 0 {
                let room = &mut self.plaintext[self.undelivered.end..][..length];
                self.tls.reader().read_exact(room)?;
                self.undelivered.end += length;
            }
            if state.peer_has_closed() {
                self.inbound = Direction::Draining;
                return Ok(());
            }
            if input.is_empty() {
                return Ok(());
            }
            self.tls.read_tls(&mut input)?;
        }
    }
}

fn unless_blocked(result: io::Result<usize>) -> io::Result<Option<usize>> {
    match result {
        Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => {
            Ok(None)
        }
        result => result.map(Some),
    }
}
