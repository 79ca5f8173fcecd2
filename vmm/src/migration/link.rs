//! The sockets of a migration, with shared cancellation, stall detection and bandwidth limit.

use std::io::IoSlice;
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use rustix::net::{RecvFlags, SendAncillaryBuffer, SendFlags, recv, send, sendmsg};

use super::frame::Transport;
use super::{MigrationError, locked, micros};

/// How long all streams may be idle during pre-copy.
pub const STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// The same while the peer starts, builds its machine or flushes disks.
pub const SETUP_TIMEOUT: Duration = Duration::from_secs(120);
/// How often a waiting thread checks for cancellation and stalls.
pub const CHECK_EVERY: Duration = Duration::from_millis(50);
/// The unused bandwidth that may be made up for, as time.
const BURST: Duration = Duration::from_millis(10);

/// What all streams of one migration have in common.
pub struct Link {
    created: Instant,
    failed: AtomicBool,
    cause: Mutex<Option<MigrationError>>,
    /// When any stream last moved, since `created`.
    active_us: AtomicU64,
    timeout_us: AtomicU64,
    sent: AtomicU64,
    received: AtomicU64,
    /// The limit in bytes per second, and the time up to which bandwidth is used.
    limit: Mutex<Option<(u64, Instant)>>,
}

impl Link {
    pub fn new(timeout: Duration) -> Arc<Self> {
        Arc::new(Self {
            created: Instant::now(),
            failed: AtomicBool::new(false),
            cause: Mutex::default(),
            active_us: AtomicU64::new(0),
            timeout_us: AtomicU64::new(micros(timeout)),
            sent: AtomicU64::new(0),
            received: AtomicU64::new(0),
            limit: Mutex::default(),
        })
    }

    pub fn age(&self) -> Duration {
        self.created.elapsed()
    }

    pub fn sent(&self) -> u64 {
        self.sent.load(Ordering::Relaxed)
    }

    pub fn received(&self) -> u64 {
        self.received.load(Ordering::Relaxed)
    }

    pub fn set_timeout(&self, timeout: Duration) {
        self.timeout_us.store(micros(timeout), Ordering::Relaxed);
    }

    pub fn set_limit(&self, bytes_per_second: Option<u64>) {
        *locked(&self.limit) = bytes_per_second.map(|limit| (limit.max(1), Instant::now()));
    }

    /// Stops all streams. The first cause is kept.
    pub fn fail(&self, cause: MigrationError) {
        locked(&self.cause).get_or_insert(cause);
        self.failed.store(true, Ordering::SeqCst);
    }

    /// Stops all streams and returns the first cause, of which `error` may be a consequence.
    pub fn root_cause(&self, error: MigrationError) -> MigrationError {
        let cause = locked(&self.cause).take().unwrap_or(error);
        self.failed.store(true, Ordering::SeqCst);
        cause
    }

    pub fn check(&self) -> Result<(), MigrationError> {
        match self.failed.load(Ordering::SeqCst) {
            true => Err(MigrationError::Aborted),
            false => Ok(()),
        }
    }

    /// Fails if the caller has waited for the whole timeout and no stream has moved meanwhile.
    pub fn check_stall(&self, waiting_since: Instant) -> Result<(), MigrationError> {
        let load = |micros: &AtomicU64| Duration::from_micros(micros.load(Ordering::Relaxed));
        let idle = waiting_since
            .max(self.created + load(&self.active_us))
            .elapsed();
        match load(&self.timeout_us) {
            timeout if idle > timeout => Err(MigrationError::Stalled(timeout)),
            _ => Ok(()),
        }
    }

    fn count(&self, counter: &AtomicU64, bytes: usize) {
        counter.fetch_add(bytes as u64, Ordering::Relaxed);
        self.active_us.store(micros(self.age()), Ordering::Relaxed);
    }

    /// Waits until the bandwidth limit allows so many more bytes.
    fn pace(&self, bytes: usize) -> Result<(), MigrationError> {
        let due = match &mut *locked(&self.limit) {
            None => return Ok(()),
            Some((limit, used_until)) => {
                *used_until += used_until.elapsed().saturating_sub(BURST);
                *used_until += Duration::from_secs_f64(bytes as f64 / *limit as f64);
                *used_until
            }
        };
        while let Some(left) = due.checked_duration_since(Instant::now()) {
            self.check()?;
            std::thread::sleep(left.min(CHECK_EVERY));
        }
        Ok(())
    }
}

/// One socket of a [`Link`].
pub struct Socket {
    fd: OwnedFd,
    pub link: Arc<Link>,
    detects_stalls: bool,
}

impl Socket {
    pub fn new(fd: OwnedFd, link: &Arc<Link>) -> Self {
        Self {
            fd,
            link: Arc::clone(link),
            detects_stalls: true,
        }
    }

    /// Leaves stall detection to the control stream, which knows when data is due.
    pub fn without_timeout(mut self) -> Self {
        self.detects_stalls = false;
        self
    }

    fn wait(&self, event: PollFlags) -> Result<(), MigrationError> {
        let since = Instant::now();
        let interval = Timespec {
            tv_sec: 0,
            tv_nsec: CHECK_EVERY.subsec_nanos().into(),
        };
        loop {
            match poll(&mut [PollFd::new(&self.fd, event)], Some(&interval)) {
                Ok(0) | Err(Errno::INTR) => self.link.check()?,
                Ok(_) => return Ok(()),
                Err(errno) => return Err(failure(errno)),
            }
            if self.detects_stalls {
                self.link.check_stall(since)?;
            }
        }
    }
}

impl AsRawFd for Socket {
    fn as_raw_fd(&self) -> RawFd {
        self.fd.as_raw_fd()
    }
}

impl Transport for Socket {
    fn write(&mut self, bytes: &[u8]) -> Result<(), MigrationError> {
        self.write_both(&[], bytes)
    }

    fn write_both(&mut self, mut header: &[u8], mut bytes: &[u8]) -> Result<(), MigrationError> {
        self.link.pace(header.len() + bytes.len())?;
        let flags = SendFlags::DONTWAIT | SendFlags::NOSIGNAL;
        while !header.is_empty() || !bytes.is_empty() {
            self.link.check()?;
            let sent = if header.is_empty() {
                send(&self.fd, bytes, flags)
            } else {
                let parts = [header, bytes].map(IoSlice::new);
                sendmsg(&self.fd, &parts, &mut SendAncillaryBuffer::default(), flags)
            };
            match sent {
                Ok(count) => {
                    self.link.count(&self.link.sent, count);
                    let of_header = count.min(header.len());
                    (header, bytes) = (&header[of_header..], &bytes[count - of_header..]);
                }
                Err(Errno::AGAIN | Errno::INTR) => self.wait(PollFlags::OUT)?,
                Err(errno) => return Err(failure(errno)),
            }
        }
        Ok(())
    }

    fn read(&mut self, mut bytes: &mut [u8]) -> Result<(), MigrationError> {
        while !bytes.is_empty() {
            self.link.check()?;
            match recv(&self.fd, &mut *bytes, RecvFlags::DONTWAIT) {
                Ok((0, _)) => return Err(MigrationError::Closed),
                Ok((count, _)) => {
                    self.link.count(&self.link.received, count);
                    bytes = &mut bytes[count..];
                }
                Err(Errno::AGAIN | Errno::INTR) => self.wait(PollFlags::IN)?,
                Err(errno) => return Err(failure(errno)),
            }
        }
        Ok(())
    }
}

fn failure(errno: Errno) -> MigrationError {
    match errno {
        Errno::PIPE | Errno::CONNRESET => MigrationError::Closed,
        other => MigrationError::Socket(other.into()),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixStream;

    use super::*;

    fn socket(link: &Arc<Link>) -> (Socket, UnixStream) {
        let (near, far) = UnixStream::pair().unwrap();
        (Socket::new(near.into(), link), far)
    }

    #[test]
    fn an_unresponsive_peer_is_a_stall_in_both_directions() {
        let (mut socket, _peer) = socket(&Link::new(Duration::from_millis(10)));
        for result in [socket.read(&mut [0]), socket.write(&vec![0; 8 << 20])] {
            assert!(matches!(result, Err(MigrationError::Stalled(_))));
        }
    }

    #[test]
    fn a_failure_stops_other_streams_and_remains_the_cause() {
        let link = Link::new(STALL_TIMEOUT);
        let (mut socket, _peer) = socket(&link);
        let reader = std::thread::spawn(move || socket.read(&mut [0]));
        link.fail(MigrationError::Closed);
        let error = reader.join().unwrap().unwrap_err();
        assert!(matches!(link.root_cause(error), MigrationError::Closed));
    }

    #[test]
    fn the_bandwidth_limit_covers_all_streams_together() {
        let link = Link::new(STALL_TIMEOUT);
        link.set_limit(Some(400_000));
        std::thread::scope(|scope| {
            for _ in 0..4 {
                scope.spawn(|| socket(&link).0.write(&[0; 10_000]).unwrap());
            }
        });
        assert!(link.age() >= Duration::from_millis(99));
        assert_eq!(link.sent(), 40_000);
    }
}
