//! The memory rounds of a migration without a machine, for `benches/copy.rs`. Not a stable interface.

use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::thread;

use super::MigrationError;
use super::frame::Stream;
use super::intake::PageSink;
use super::link::{Link, STALL_TIMEOUT, Socket};
use super::rounds::{MemorySender, Observer};
use crate::dirty::GuestLog;
use crate::memory::GuestMemory;

/// A memory that is being copied to another.
pub struct Copy {
    sender: MemorySender,
    streams: Vec<Stream<Socket>>,
    sink: Arc<PageSink>,
}

struct Unobserved;

impl Observer for Unobserved {
    fn advance(&mut self, _: u64) {}

    fn sample(&mut self, _: u64, _: u64) {}
}

impl Copy {
    /// Starts tracking `from`. `sockets` has both ends of each stream.
    pub fn start(
        (from, log): (Arc<GuestMemory>, Arc<dyn GuestLog>),
        to: Arc<GuestMemory>,
        sockets: Vec<(OwnedFd, OwnedFd)>,
    ) -> Result<Self, MigrationError> {
        let (source, destination) = (Link::new(STALL_TIMEOUT), Link::new(STALL_TIMEOUT));
        let sink = Arc::new(PageSink::new(vec![to], Arc::clone(&destination)));
        let streams = sockets.into_iter().map(|(near, far)| {
            let mut far = Stream::new(Socket::new(far, &destination).without_timeout());
            let sink = Arc::clone(&sink);
            thread::spawn(move || sink.drain(&mut far));
            Stream::new(Socket::new(near, &source))
        });
        Ok(Self {
            streams: streams.collect(),
            sender: MemorySender::start(&[from], &[log])?,
            sink,
        })
    }

    /// Sends what is dirty and waits until it is applied. Returns the size of the round.
    pub fn round(&mut self) -> Result<u64, MigrationError> {
        self.sender.collect()?;
        let bytes = self.sender.bytes_left();
        let streams = self.streams.split_first_mut();
        let (control, others) = streams.ok_or(MigrationError::StreamCount)?;
        self.sender.send(control, others, &mut Unobserved)?;
        let frames = self.streams.iter().map(Stream::frames_sent).sum();
        self.sink.wait_for(frames).map(|()| bytes)
    }
}
