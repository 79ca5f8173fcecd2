//! The conversation with the TPM process: swtpm's control channel (`swtpm_ioctls(3)`) and its data channel.
//!
//! Numbers are big-endian. On the control channel a request is a command and what belongs to it, an answer a result and
//! what belongs to that. The data channel carries bare TPM commands and responses, one at a time; a command cannot be
//! taken back there, since swtpm looks at its sockets only between commands.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use rustix::net::{RecvFlags, SendFlags, recv, send};

use super::crb::{BUFFER_BYTES, HEADER_BYTES, response_length};
use crate::event_loop::Wake;

/// Requests of the control channel.
const GET_CAPABILITY: u32 = 1;
const INIT: u32 = 2;
const GET_ESTABLISHED: u32 = 4;
const GET_STATE: u32 = 12;
const SET_STATE: u32 = 13;
const STOP: u32 = 14;
const SET_BUFFER_SIZE: u32 = 17;
/// Capabilities: that it can be initialized, stopped, asked and told the size of our buffer; that its state can be had and given.
const NEEDED: u32 = 1 | 1 << 2 | 1 << 8 | 1 << 9 | 1 << 10 | 1 << 13;
/// The state that the process keeps on disk: seeds, persistent keys and NV indexes.
const PERMANENT: u32 = 1;
/// The state that is no file of the process's own: what was measured, sessions, keys that are loaded.
const VOLATILE: u32 = 2;
/// The longest of these: swtpm's has 9 KiB.
const STATE_MAX: usize = 256 << 10;

/// TPM2_Startup with TPM_SU_CLEAR (TPM 2.0 library, part 3, 9.3).
const STARTUP: &[u8] = &[0x80, 1, 0, 0, 0, 12, 0, 0, 1, 0x44, 0, 0];
/// TPM2_SelfTest of everything (part 3, 10.2).
const SELF_TEST: &[u8] = &[0x80, 1, 0, 0, 0, 11, 0, 0, 1, 0x43, 1];

/// How long the TPM process may take.
#[derive(Debug, Clone, Copy)]
pub struct Patience {
    /// For each step of the start.
    pub start: Duration,
    /// For a command. Keys are made of prime numbers, which are a matter of luck: Linux waits for five minutes at most.
    pub command: Duration,
}

impl Default for Patience {
    fn default() -> Self {
        Self {
            start: Duration::from_secs(30),
            command: Duration::from_secs(240),
        }
    }
}

/// Why there is no TPM any more.
#[derive(Debug, thiserror::Error)]
pub enum ProcessError {
    /// It hung up.
    #[error("the TPM process has exited")]
    Gone,
    /// It takes too long.
    #[error("the TPM process did not respond within {0:?}")]
    Slow(Duration),
    /// It said something that is not an answer.
    #[error("the TPM process sent an unsolicited message")]
    Unasked,
    /// It said something that is not a response.
    #[error("the TPM process sent an invalid response")]
    Nonsense,
    /// It cannot do what is needed.
    #[error("the TPM process lacks required capabilities: {0:#x}")]
    Lacks(u32),
    /// It would not.
    #[error("the TPM process failed to {what}: result {result:#x}")]
    Refused {
        /// The step.
        what: &'static str,
        /// Its result.
        result: u32,
    },
    /// The host would not.
    #[error("the socket of the TPM process failed")]
    Host(#[from] io::Error),
    /// The machine ends.
    #[error("the VM is stopping")]
    Ending,
}

impl From<Errno> for ProcessError {
    fn from(errno: Errno) -> Self {
        match errno {
            Errno::PIPE | Errno::CONNRESET | Errno::NOTCONN => Self::Gone,
            other => Self::Host(other.into()),
        }
    }
}

/// A TPM process at the other end of two sockets.
#[derive(Debug)]
pub struct Process {
    control: OwnedFd,
    data: OwnedFd,
    /// Ends every wait.
    stop: Wake,
    patience: Patience,
}

impl Process {
    /// Takes the two sockets; when `stop` rings, whatever is waited for is given up.
    ///
    /// # Errors
    /// They are not sockets.
    pub fn new(
        control: OwnedFd,
        data: OwnedFd,
        stop: Wake,
        patience: Patience,
    ) -> io::Result<Self> {
        for socket in [&control, &data] {
            rustix::net::sockopt::socket_type(socket)?;
        }
        Ok(Self::unchecked([control, data], stop, patience))
    }

    /// Like [`Self::new`], for a thread whose system call filter forbids the check.
    pub(super) fn unchecked([control, data]: [OwnedFd; 2], stop: Wake, patience: Patience) -> Self {
        Self {
            control,
            data,
            stop,
            patience,
        }
    }

    /// The sockets, to be watched between commands.
    pub fn sockets(&self) -> [BorrowedFd<'_>; 2] {
        [self.control.as_fd(), self.data.as_fd()]
    }

    /// Switches the TPM on, as a machine's reset does, or to be what [`Self::state`] said; says whether a dynamic root of trust was
    /// established.
    ///
    /// # Errors
    /// Any of its: there is no TPM.
    pub fn start(&self, state: Option<&[u8]>) -> Result<bool, ProcessError> {
        self.start_with(None, state)
    }

    /// Waits for the first answer of a process that may itself be waiting for its state directory.
    pub(super) fn wait_until_available(&self) -> Result<(), ProcessError> {
        let deadline = Deadline::of(self.patience.command);
        self.put(&self.control, &GET_CAPABILITY.to_be_bytes(), deadline)?;
        // The source of a migration keeps the directory for as long as its daemon is down.
        loop {
            let deadline = Deadline::of(self.patience.command);
            match self.wait(&self.control, PollFlags::IN, deadline) {
                Err(ProcessError::Slow(_)) => {}
                waited => break waited?,
            }
        }
        self.numbers::<2>(Deadline::of(self.patience.command))
            .map(drop)
    }

    /// Like [`Self::start`], and replaces the permanent state if one is given.
    pub(super) fn start_with(
        &self,
        permanent: Option<&[u8]>,
        volatile: Option<&[u8]>,
    ) -> Result<bool, ProcessError> {
        let [result, capabilities] = self.ask(GET_CAPABILITY, &[])?;
        accepted("report its capabilities", result)?;
        if capabilities & NEEDED != NEEDED {
            return Err(ProcessError::Lacks(NEEDED & !capabilities));
        }
        let [result] = self.ask(STOP, &[])?;
        accepted("stop", result)?;
        let size = (BUFFER_BYTES as u32).to_be_bytes();
        let [result, set, _least, _most] = self.ask(SET_BUFFER_SIZE, &size)?;
        accepted("set the size of its buffer", result)?;
        if set as usize > BUFFER_BYTES {
            return Err(ProcessError::Nonsense);
        }
        for (kind, state) in [(PERMANENT, permanent), (VOLATILE, volatile)] {
            let Some(state) = state else { continue };
            let length = u32::try_from(state.len()).map_err(|_| ProcessError::Nonsense)?;
            let head = [0, kind, length].map(u32::to_be_bytes).concat();
            let [result] = self.ask(SET_STATE, &[&head, state].concat())?;
            accepted("load the TPM state", result)?;
        }
        let no_flags = 0u32.to_be_bytes();
        let [result] = self.ask(INIT, &no_flags)?;
        accepted("initialize the TPM", result)?;
        // One byte, and three that fill up.
        let [result, established] = self.ask(GET_ESTABLISHED, &[])?;
        accepted("report the TPM established flag", result)?;
        Ok(established >> 24 != 0)
    }

    /// Does what firmware does first: starts the TPM and has it test itself.
    ///
    /// # Errors
    /// Any of its: there is no TPM.
    pub fn prepare(&self) -> Result<(), ProcessError> {
        for (what, command) in [
            ("start the TPM", STARTUP),
            ("run the TPM self-test", SELF_TEST),
        ] {
            let mut response = [0; BUFFER_BYTES];
            self.execute(command, &mut response)?;
            let [_, _, _, _, _, _, a, b, c, d, ..] = response;
            accepted(what, u32::from_be_bytes([a, b, c, d]))?;
        }
        Ok(())
    }

    /// What the TPM would forget if it were switched off. It goes on.
    ///
    /// # Errors
    /// Any of its; what it says afterwards could be the rest of this.
    pub fn state(&self) -> Result<Vec<u8>, ProcessError> {
        self.state_of(VOLATILE)
    }

    pub(super) fn permanent_state(&self) -> Result<Vec<u8>, ProcessError> {
        self.state_of(PERMANENT)
    }

    fn state_of(&self, kind: u32) -> Result<Vec<u8>, ProcessError> {
        self.is_quiet()?;
        let from_its_beginning = [0, kind, 0].map(u32::to_be_bytes).concat();
        let [result] = self.ask(GET_STATE, &from_its_beginning)?;
        if result != 0 {
            // swtpm may send the rest of the header together with an error.
            let _ = recv(&self.control, &mut [0; 12], RecvFlags::DONTWAIT);
        }
        accepted("export the TPM state", result)?;
        let deadline = Deadline::of(self.patience.start);
        let [_flags, whole, length] = self.numbers(deadline)?;
        let length = length as usize;
        if length != whole as usize || length > STATE_MAX {
            return Err(ProcessError::Nonsense);
        }
        let mut state = vec![0; length];
        self.fill(&self.control, &mut state, deadline)?;
        Ok(state)
    }

    /// Sends a request with what belongs to it; the numbers of the answer.
    fn ask<const N: usize>(&self, command: u32, with: &[u8]) -> Result<[u32; N], ProcessError> {
        let deadline = Deadline::of(self.patience.start);
        self.put(
            &self.control,
            &[&command.to_be_bytes(), with].concat(),
            deadline,
        )?;
        self.numbers(deadline)
    }

    /// The next numbers of an answer.
    fn numbers<const N: usize>(&self, deadline: Deadline) -> Result<[u32; N], ProcessError> {
        let mut answer = [0; N];
        for number in &mut answer {
            let mut bytes = [0; 4];
            self.fill(&self.control, &mut bytes, deadline)?;
            *number = u32::from_be_bytes(bytes);
        }
        Ok(answer)
    }

    /// Has a command executed; the response's length. Any error is the last word: what comes afterwards could be the
    /// answer to this one.
    ///
    /// # Errors
    /// What the TPM process did, or did not do.
    pub fn execute(
        &self,
        command: &[u8],
        response: &mut [u8; BUFFER_BYTES],
    ) -> Result<usize, ProcessError> {
        self.is_quiet()?;
        let deadline = Deadline::of(self.patience.command);
        self.put(&self.data, command, deadline)?;
        let mut header = [0; HEADER_BYTES];
        self.fill(&self.data, &mut header, deadline)?;
        let length = response_length(header).ok_or(ProcessError::Nonsense)?;
        response[..HEADER_BYTES].copy_from_slice(&header);
        self.fill(&self.data, &mut response[HEADER_BYTES..length], deadline)?;
        Ok(length)
    }

    /// Whether it says nothing unasked, and is there.
    ///
    /// # Errors
    /// It does, or is not.
    pub fn is_quiet(&self) -> Result<(), ProcessError> {
        for socket in self.sockets() {
            let mut one = [0; 1];
            match recv(socket, &mut one, RecvFlags::DONTWAIT | RecvFlags::PEEK) {
                Ok((_, 0)) => return Err(ProcessError::Gone),
                Ok(_) => return Err(ProcessError::Unasked),
                Err(Errno::AGAIN | Errno::INTR) => {}
                Err(errno) => return Err(errno.into()),
            }
        }
        Ok(())
    }

    fn put(
        &self,
        socket: &OwnedFd,
        mut bytes: &[u8],
        deadline: Deadline,
    ) -> Result<(), ProcessError> {
        while !bytes.is_empty() {
            match send(socket, bytes, SendFlags::DONTWAIT | SendFlags::NOSIGNAL) {
                Ok(sent) => bytes = &bytes[sent.min(bytes.len())..],
                Err(Errno::AGAIN) => self.wait(socket, PollFlags::OUT, deadline)?,
                Err(Errno::INTR) => {}
                Err(errno) => return Err(errno.into()),
            }
        }
        Ok(())
    }

    fn fill(
        &self,
        socket: &OwnedFd,
        buffer: &mut [u8],
        deadline: Deadline,
    ) -> Result<(), ProcessError> {
        let mut filled = 0;
        while filled < buffer.len() {
            match recv(socket, &mut buffer[filled..], RecvFlags::DONTWAIT) {
                Ok((_, 0)) => return Err(ProcessError::Gone),
                Ok((_, received)) => filled += received,
                Err(Errno::AGAIN) => self.wait(socket, PollFlags::IN, deadline)?,
                Err(Errno::INTR) => {}
                Err(errno) => return Err(errno.into()),
            }
        }
        Ok(())
    }

    fn wait(
        &self,
        socket: &OwnedFd,
        what: PollFlags,
        deadline: Deadline,
    ) -> Result<(), ProcessError> {
        let mut wanted = [
            PollFd::new(socket, what),
            PollFd::new(&self.stop, PollFlags::IN),
        ];
        let left = deadline.left().ok_or(ProcessError::Slow(deadline.whole))?;
        match poll(&mut wanted, Some(&left)) {
            Ok(0) => Err(ProcessError::Slow(deadline.whole)),
            Ok(_) if !wanted[1].revents().is_empty() => Err(ProcessError::Ending),
            Ok(_) | Err(Errno::INTR) => Ok(()),
            Err(errno) => Err(errno.into()),
        }
    }
}

#[derive(Debug, Clone, Copy)]
struct Deadline {
    at: Instant,
    whole: Duration,
}

impl Deadline {
    fn of(whole: Duration) -> Self {
        let at = Instant::now() + whole;
        Self { at, whole }
    }

    fn left(self) -> Option<Timespec> {
        let left = self.at.checked_duration_since(Instant::now())?;
        Timespec::try_from(left).ok()
    }
}

fn accepted(what: &'static str, result: u32) -> Result<(), ProcessError> {
    match result {
        0 => Ok(()),
        result => Err(ProcessError::Refused { what, result }),
    }
}
