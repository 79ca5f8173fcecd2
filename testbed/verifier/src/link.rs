//! Requests and replies on the serial port and the TCP connection.
//!
//! A request is a line `ID VERB ARGUMENTS`, and its reply `=ID ok VALUES` or `=ID error CAUSE`.
//! `status` is answered at once, even while a disk request is blocked. Other requests wait.

use core::fmt::{Arguments, Write};

use heapless::{Deque, String};

use crate::Failure;
use crate::machine::{self, Interrupt, Serial};
use crate::network::Network;

pub type Line = String<256>;

#[derive(Clone, Copy)]
pub enum Channel {
    Serial,
    Tcp,
}

/// The reply to `status`.
#[derive(Default)]
pub struct Status {
    pub boot: u64,
    /// The number of the last record that is on stable storage.
    pub synced: u64,
    /// The I/O errors of `hold`.
    pub errors: u64,
    /// Whether the whole range of `hold` has been written since its last error.
    pub is_held: bool,
    /// The first failure of the journal or of memory. All later requests fail with it.
    pub failure: Option<Failure>,
}

pub struct Link {
    pub status: Status,
    network: Option<Network>,
    /// The incomplete line of each channel.
    partial: [Line; 2],
    waiting: Deque<(Channel, Line), 8>,
}

impl Link {
    pub fn new(network: Option<Network>) -> Self {
        Self {
            status: Status {
                boot: machine::boot_id(),
                ..Status::default()
            },
            network,
            partial: Default::default(),
            waiting: Deque::new(),
        }
    }

    pub fn next_request(&mut self) -> Option<(Channel, Line)> {
        self.waiting.pop_front()
    }

    /// Halts until an interrupt arrives, and then reads all input.
    pub fn wait(&mut self) {
        if Interrupt::Serial.count() == 0 {
            machine::halt();
        }
        if Interrupt::Serial.take() {
            while let Some(byte) = Serial::read() {
                self.receive(Channel::Serial, byte);
            }
        }
        self.network.iter_mut().for_each(Network::poll);
        let mut byte = [0];
        while let Some(network) = &mut self.network
            && network.socket().recv_slice(&mut byte) == Ok(1)
        {
            self.receive(Channel::Tcp, byte[0]);
        }
    }

    fn receive(&mut self, channel: Channel, byte: u8) {
        let partial = &mut self.partial[channel as usize];
        if byte != b'\n' {
            return partial.push(char::from(byte)).expect("a request fits");
        }
        let line = core::mem::take(partial);
        match line.split_once(' ') {
            None => {}
            Some((id, "status")) => {
                let Status {
                    boot,
                    synced,
                    errors,
                    is_held,
                    failure,
                } = self.status;
                let held = u8::from(is_held);
                let values = format_args!("{boot} {synced} {errors} {held}");
                self.reply(channel, id, failure.map_or(Ok(values), Err));
            }
            Some(_) => {
                let is_queued = self.waiting.push_back((channel, line)).is_ok();
                assert!(is_queued, "too many requests are waiting");
            }
        }
    }

    pub fn reply(&mut self, channel: Channel, id: &str, result: Result<Arguments<'_>, Failure>) {
        let mut line = Line::new();
        let written = match result {
            Ok(values) => writeln!(line, "={id} ok {values}"),
            Err(failure) => writeln!(line, "={id} error {failure:?}"),
        };
        written.expect("a reply fits");
        match (channel, &mut self.network) {
            (Channel::Tcp, Some(network)) => {
                // A client that has gone does not need its reply.
                let _ = network.socket().send_slice(line.as_bytes());
                network.poll();
            }
            _ => Serial
                .write_str(&line)
                .expect("the serial port never fails"),
        }
    }
}
