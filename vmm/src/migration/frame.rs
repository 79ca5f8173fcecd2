//! Checksummed frames on a byte stream.
//!
//! Both checksums are seeded with the frame's position in its stream, so lost, repeated and
//! reordered frames are detected. The header has its own checksum, so that a damaged length fails
//! at once instead of stalling the reader.

use twox_hash::XxHash64;

use super::MigrationError;
use super::protocol::Message;

const HEADER_BYTES: usize = 24;
/// Smaller payloads are copied behind their header, to share a system call and a packet.
const COALESCE_BYTES: usize = 64 << 10;

/// A reliable byte stream.
pub trait Transport {
    /// Writes all bytes. After an error, the last byte has not been written.
    fn write(&mut self, bytes: &[u8]) -> Result<(), MigrationError>;
    /// Writes a header and its payload, in one system call if possible.
    fn write_both(&mut self, header: &[u8], payload: &[u8]) -> Result<(), MigrationError> {
        self.write(header).and_then(|()| self.write(payload))
    }
    /// Fills the buffer.
    fn read(&mut self, bytes: &mut [u8]) -> Result<(), MigrationError>;
}

/// What a frame carries. The numbers are part of the format.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    Hello = 1,
    Message = 2,
    Pages = 3,
    Disk = 4,
    Variables = 5,
    Tpm = 6,
    State = 7,
    Cpus = 8,
    Traffic = 9,
}

impl Kind {
    /// The kinds of stream version 1 without features.
    pub const ALL: [Self; 7] = [
        Self::Hello,
        Self::Message,
        Self::Pages,
        Self::Disk,
        Self::Variables,
        Self::Tpm,
        Self::State,
    ];

    fn max_bytes(self) -> usize {
        match self {
            Self::Hello | Self::Message => 64 << 10,
            Self::Pages | Self::Tpm | Self::Traffic => 512 << 10,
            Self::Disk => 2 << 20,
            Self::Variables | Self::Cpus => 8 << 20,
            Self::State => 16 << 20,
        }
    }
}

/// Frames in both directions.
pub struct Stream<T> {
    pub transport: T,
    frames_sent: u64,
    frames_received: u64,
    outbox: Vec<u8>,
    inbox: Vec<u8>,
}

impl<T: Transport> Stream<T> {
    pub fn new(transport: T) -> Self {
        Self {
            transport,
            frames_sent: 0,
            frames_received: 0,
            outbox: Vec::new(),
            inbox: Vec::new(),
        }
    }

    pub fn frames_sent(&self) -> u64 {
        self.frames_sent
    }

    /// Adds a frame, which may stay buffered until the next flush.
    pub fn queue(&mut self, kind: Kind, payload: &[u8]) -> Result<(), MigrationError> {
        if payload.len() > kind.max_bytes() {
            let reason = format!("a {kind:?} frame of {} bytes is too large", payload.len());
            return Err(MigrationError::Blocked(reason));
        }
        let (start, seed) = (self.outbox.len(), self.frames_sent);
        self.outbox.extend((kind as u32).to_le_bytes());
        self.outbox.extend((payload.len() as u32).to_le_bytes());
        self.outbox.extend(checksum(seed, payload));
        self.outbox.extend(checksum(seed, &self.outbox[start..]));
        self.frames_sent += 1;
        if self.outbox.len() + payload.len() <= COALESCE_BYTES {
            self.outbox.extend_from_slice(payload);
            return Ok(());
        }
        let written = self.transport.write_both(&self.outbox, payload);
        self.outbox.clear();
        written
    }

    pub fn flush(&mut self) -> Result<(), MigrationError> {
        let written = self.transport.write(&self.outbox);
        self.outbox.clear();
        written
    }

    pub fn send(&mut self, kind: Kind, payload: &[u8]) -> Result<(), MigrationError> {
        self.queue(kind, payload)?;
        self.flush()
    }

    pub fn send_message(&mut self, message: &Message) -> Result<(), MigrationError> {
        self.send(Kind::Message, &serde_json::to_vec(message)?)
    }

    /// Reads and verifies the next frame, which must be of an `expected` kind.
    pub fn receive(&mut self, expected: &[Kind]) -> Result<(Kind, &[u8]), MigrationError> {
        let seed = self.frames_received;
        let mut header = [0; HEADER_BYTES];
        self.transport.read(&mut header)?;
        if header[16..] != checksum(seed, &header[..16]) {
            return Err(MigrationError::Damaged("wrong frame header checksum"));
        }
        let [number, length] = [0, 1].map(|at| u32::from_le_bytes(header.as_chunks().0[at]));
        let kind = expected.iter().find(|kind| **kind as u32 == number);
        let kind = *kind.ok_or(MigrationError::Damaged("unexpected frame"))?;
        let length = length as usize;
        if length > kind.max_bytes() {
            return Err(MigrationError::Damaged("frame too large"));
        }
        if self.inbox.len() < length {
            self.inbox.resize(length, 0);
        }
        let payload = &mut self.inbox[..length];
        self.transport.read(payload)?;
        if header[8..16] != checksum(seed, payload) {
            return Err(MigrationError::Damaged("wrong frame checksum"));
        }
        self.frames_received += 1;
        Ok((kind, payload))
    }

    /// Reads the next frame, which must be a message. The destination's failure is an error.
    pub fn receive_message(&mut self) -> Result<Message, MigrationError> {
        match serde_json::from_slice(self.receive(&[Kind::Message])?.1)? {
            Message::Failed { cause } => Err(MigrationError::Destination(cause)),
            message => Ok(message),
        }
    }

    /// Reads the next frame, which must be this message or the destination's failure.
    pub fn expect(&mut self, expected: &Message) -> Result<(), MigrationError> {
        match self.receive_message()? {
            message if message == *expected => Ok(()),
            _ => Err(MigrationError::Damaged("unexpected message")),
        }
    }
}

fn checksum(seed: u64, bytes: &[u8]) -> [u8; 8] {
    XxHash64::oneshot(seed, bytes).to_le_bytes()
}

#[cfg(test)]
pub mod tests {
    use std::io::{Cursor, Read};

    use super::*;

    /// A transport in memory.
    pub struct Recorded {
        input: Cursor<Vec<u8>>,
        pub output: Vec<u8>,
    }

    pub fn replay(input: &[u8]) -> Stream<Recorded> {
        let (input, output) = (Cursor::new(input.to_vec()), Vec::new());
        Stream::new(Recorded { input, output })
    }

    impl Transport for Recorded {
        fn write(&mut self, bytes: &[u8]) -> Result<(), MigrationError> {
            self.output.extend_from_slice(bytes);
            Ok(())
        }

        fn read(&mut self, bytes: &mut [u8]) -> Result<(), MigrationError> {
            self.input
                .read_exact(bytes)
                .map_err(|_| MigrationError::Closed)
        }
    }

    #[test]
    fn every_flipped_bit_truncation_and_reordering_is_detected() {
        let mut writer = replay(&[]);
        writer.queue(Kind::Pages, b"one").unwrap();
        writer.send(Kind::State, b"two").unwrap();
        let intact = writer.transport.output;
        let read = |bytes: &[u8]| {
            let mut reader = replay(bytes);
            assert_eq!(reader.receive(&Kind::ALL)?, (Kind::Pages, &b"one"[..]));
            assert_eq!(reader.receive(&Kind::ALL)?, (Kind::State, &b"two"[..]));
            Ok(())
        };
        read(&intact).unwrap();
        for bit in 0..intact.len() * 8 {
            let mut damaged = intact.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert!(matches!(read(&damaged), Err(MigrationError::Damaged(_))));
            assert!(matches!(
                read(&intact[..bit / 8]),
                Err(MigrationError::Closed)
            ));
        }
        let (first, second) = intact.split_at(intact.len() / 2);
        for order in [[second, first], [first, first]] {
            assert!(matches!(
                read(&order.concat()),
                Err(MigrationError::Damaged(_))
            ));
        }
    }

    #[test]
    fn an_oversized_frame_is_rejected_before_memory_is_allocated() {
        let mut header = [Kind::Pages as u32, u32::MAX, 0, 0]
            .map(u32::to_le_bytes)
            .concat();
        header.extend(checksum(0, &header));
        let mut reader = replay(&header);
        let error = reader.receive(&Kind::ALL).unwrap_err();
        assert!(error.to_string().contains("too large"), "{error}");
        assert_eq!(reader.inbox.capacity(), 0);
    }
}
