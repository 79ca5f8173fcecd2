//! The daemon's side of `vmm::control`: newline-delimited JSON over a unix socket.
//!
//! The VM process is not trusted: lines are bounded, and what is not understood ends the connection.

use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::BorrowedFd;
use std::path::Path;
use std::time::Duration;

use futures_util::StreamExt;
use rustix::cmsg_space;
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags,
};
use tokio::io::{AsyncWriteExt, Interest};
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{UnixSocket, UnixStream};
use tokio_util::codec::{FramedRead, LinesCodec, LinesCodecError};
use vmm::control::{Answer, DESCRIPTORS_MAX, Message, Operation, Outcome, Refusal, Reply, Request};

/// The longest line accepted from a VM process. Each disk has about 1 KiB of counters.
const LINE_MAX_BYTES: usize = 256 * 1024;
// A snapshot passes an overlay for each disk.
const _: () = assert!(api::vms::DISKS_MAX <= DESCRIPTORS_MAX);
/// How long one question may take.
pub const ASK_TIMEOUT: Duration = Duration::from_secs(5);

/// A connection to a VM process.
#[derive(Debug)]
pub struct Control {
    lines: FramedRead<OwnedReadHalf, LinesCodec>,
    writer: OwnedWriteHalf,
    next_id: u64,
}

/// Why there is no answer.
#[derive(Debug, thiserror::Error)]
pub enum ControlError {
    /// The socket.
    #[error("the control socket failed")]
    Io(#[from] io::Error),
    /// It hung up.
    #[error("the VMM process closed the connection")]
    Closed,
    /// It said what is no message.
    #[error("the VMM process sent an invalid control message")]
    Garbage,
    /// It said no.
    #[error("the VMM rejected the request: {}", .0.message)]
    Refused(Refusal),
    /// It said nothing.
    #[error("the VMM process did not respond in time")]
    Timeout,
}

impl Control {
    /// Connects to the socket at `path`.
    ///
    /// # Errors
    /// Nobody listens.
    pub async fn connect(path: &Path) -> Result<Self, ControlError> {
        let (reader, writer) = UnixStream::connect(path).await?.into_split();
        let lines = FramedRead::new(reader, LinesCodec::new_with_max_length(LINE_MAX_BYTES));
        Ok(Self {
            lines,
            writer,
            next_id: 1,
        })
    }

    /// Sends a request; its reply comes through [`Control::next`]. A request line is far below a socket's buffer, so
    /// this does not wait for the other side.
    ///
    /// # Errors
    /// The other side is gone.
    pub async fn send(&mut self, op: Operation) -> Result<u64, ControlError> {
        self.send_with(op, &[]).await
    }

    /// Like [`Control::send`], with copies of the descriptors that the operation is about.
    ///
    /// # Errors
    /// The other side is gone, or these are more than a request may have.
    pub async fn send_with(
        &mut self,
        op: Operation,
        fds: &[BorrowedFd<'_>],
    ) -> Result<u64, ControlError> {
        let id = self.next_id;
        self.next_id += 1;
        // Through `Value`, as hot-adds go anyway: `Operation` then needs only one serializer.
        let request = serde_json::to_value(Request { id, op }).map_err(io::Error::other)?;
        let line = format!("{request}\n").into_bytes();
        let socket: &UnixStream = self.writer.as_ref();
        let send = || {
            let mut space = [MaybeUninit::uninit(); cmsg_space!(ScmRights(DESCRIPTORS_MAX))];
            let mut control = SendAncillaryBuffer::new(&mut space);
            if !fds.is_empty() && !control.push(SendAncillaryMessage::ScmRights(fds)) {
                return Err(io::ErrorKind::InvalidInput.into());
            }
            let bytes = [IoSlice::new(&line)];
            Ok(rustix::net::sendmsg(
                socket,
                &bytes,
                &mut control,
                SendFlags::NOSIGNAL,
            )?)
        };
        let sent = socket.async_io(Interest::WRITABLE, send).await?;
        // The descriptors went with the first byte.
        self.writer
            .write_all(line.get(sent..).unwrap_or_default())
            .await?;
        Ok(id)
    }

    /// The next event or reply. Dropping this future loses nothing.
    ///
    /// # Errors
    /// The other side is gone or talks nonsense.
    pub async fn next(&mut self) -> Result<Message, ControlError> {
        match self.lines.next().await {
            Some(Ok(line)) => serde_json::from_str(&line).map_err(|_| ControlError::Garbage),
            // A process that is killed with an unread request resets the connection.
            Some(Err(LinesCodecError::Io(error))) if error.kind() != io::ErrorKind::InvalidData => {
                Err(error.into())
            }
            Some(Err(_)) => Err(ControlError::Garbage),
            None => Err(ControlError::Closed),
        }
    }
}

/// Asks one question on a connection of its own: for readers that are not the supervisor, such as the metrics page.
///
/// # Errors
/// No answer, or a refusal.
pub async fn ask(path: &Path, op: Operation) -> Result<Answer, ControlError> {
    ask_with(path, op, &[], ASK_TIMEOUT).await
}

/// Like [`ask`], with copies of the descriptors that the operation is about, and its own patience.
///
/// # Errors
/// No answer, or a refusal.
pub async fn ask_with(
    path: &Path,
    op: Operation,
    fds: &[BorrowedFd<'_>],
    within: Duration,
) -> Result<Answer, ControlError> {
    let conversation = async { ask_on(Control::connect(path).await?, op, fds, within).await };
    tokio::time::timeout(within, conversation)
        .await
        .map_err(|_| ControlError::Timeout)?
}

/// Like [`ask_with`], on a connection that is open already.
pub(crate) async fn ask_on(
    mut control: Control,
    op: Operation,
    fds: &[BorrowedFd<'_>],
    within: Duration,
) -> Result<Answer, ControlError> {
    let conversation = async {
        let asked = control.send_with(op, fds).await?;
        reply(control, asked).await
    };
    tokio::time::timeout(within, conversation)
        .await
        .map_err(|_| ControlError::Timeout)?
}

/// Waits without a limit for the reply to a request.
pub(crate) async fn reply(mut control: Control, asked: u64) -> Result<Answer, ControlError> {
    loop {
        match control.next().await? {
            // A process answers a request that it cannot parse with ID 0.
            Message::Reply(Reply { id, outcome }) if id == asked || id == 0 => {
                return match outcome {
                    Outcome::Result(answer) => Ok(answer),
                    Outcome::Error(refusal) => Err(ControlError::Refused(refusal)),
                };
            }
            Message::Reply(_) | Message::Event(_) => {}
        }
    }
}

/// The ID of the process that greets a new connection, as the kernel attests it (`SO_PASSCRED`).
/// `SO_PEERCRED` would name the daemon that created the listener, and a VMM sees itself as PID 1.
pub(crate) async fn greeter(path: &Path) -> io::Result<u32> {
    let socket = UnixSocket::new_stream()?;
    rustix::net::sockopt::set_socket_passcred(&socket, true)?;
    let socket = socket.connect(path).await?;
    let receive = || {
        // At the end of the stream the PID is 0, which rustix cannot represent.
        if rustix::net::recv(&socket, &mut [0_u8; 1], RecvFlags::PEEK)?.1 == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let mut space = [MaybeUninit::uninit(); cmsg_space!(ScmCredentials(1))];
        let (mut ancillary, mut byte) = (RecvAncillaryBuffer::new(&mut space), [0]);
        let bytes = &mut [IoSliceMut::new(&mut byte)];
        rustix::net::recvmsg(&socket, bytes, &mut ancillary, RecvFlags::CMSG_CLOEXEC)?;
        match ancillary.drain().next() {
            Some(RecvAncillaryMessage::ScmCredentials(sender)) => {
                Ok(sender.pid.as_raw_pid().cast_unsigned())
            }
            _ => Err(io::ErrorKind::InvalidData.into()),
        }
    };
    socket.async_io(Interest::READABLE, receive).await
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::AsyncBufReadExt;
    use tokio::net::UnixListener;

    #[tokio::test]
    async fn a_question_finds_its_answer_between_events() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("control.sock");
        let listener = UnixListener::bind(&path).unwrap();
        let server = tokio::spawn(async move {
            let (stream, _) = listener.accept().await.unwrap();
            let (reader, mut writer) = stream.into_split();
            let line = tokio::io::BufReader::new(reader)
                .lines()
                .next_line()
                .await
                .unwrap()
                .unwrap();
            assert_eq!(line, r#"{"id":1,"op":"metrics"}"#);
            let answer = b"{\"event\":\"running\"}\n{\"id\":1,\"result\":{\"kind\":\"metrics\",\"counters\":{\"exits\":7}}}\n";
            writer.write_all(answer).await.unwrap();
        });
        let answer = ask(&path, Operation::Metrics).await.unwrap();
        assert_eq!(
            answer,
            Answer::Metrics {
                counters: [("exits".to_owned(), 7)].into()
            }
        );
        server.await.unwrap();
    }

    #[tokio::test]
    async fn descriptors_go_with_the_line() {
        use std::io::{Read, Seek, Write};
        use std::os::fd::AsFd;

        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("control.sock");
        let listener = std::os::unix::net::UnixListener::bind(&path).unwrap();
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(b"passed").unwrap();
        let mut control = Control::connect(&path).await.unwrap();
        let fds = vec![file.as_fd(); DESCRIPTORS_MAX];
        control.send_with(Operation::Status, &fds).await.unwrap();

        let (stream, _) = listener.accept().unwrap();
        let mut space = vec![MaybeUninit::uninit(); 4096];
        let mut ancillary = RecvAncillaryBuffer::new(&mut space);
        let mut bytes = [0; 100];
        let mut slices = [IoSliceMut::new(&mut bytes)];
        let flags = RecvFlags::empty();
        let read = rustix::net::recvmsg(&stream, &mut slices, &mut ancillary, flags).unwrap();
        assert_eq!(&bytes[..read.bytes], b"{\"id\":1,\"op\":\"status\"}\n");
        let mut passed = Vec::new();
        for message in ancillary.drain() {
            if let RecvAncillaryMessage::ScmRights(fds) = message {
                passed.extend(fds);
            }
        }
        assert_eq!(passed.len(), DESCRIPTORS_MAX);
        let mut text = String::new();
        let mut first = std::fs::File::from(passed.remove(0));
        first.rewind().unwrap();
        first.read_to_string(&mut text).unwrap();
        assert_eq!(text, "passed");
    }

    #[tokio::test]
    async fn a_reset_connection_is_not_an_invalid_message() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("control.sock");
        let listener = UnixListener::bind(&path).unwrap();
        let mut control = Control::connect(&path).await.unwrap();
        let (stream, _) = listener.accept().await.unwrap();
        control.writer.write_all(b"unread\n").await.unwrap();
        drop(stream);
        assert!(matches!(control.next().await, Err(ControlError::Io(_))));
    }

    #[tokio::test]
    async fn an_endless_line_ends_the_connection_and_not_the_daemon() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("control.sock");
        let listener = UnixListener::bind(&path).unwrap();
        tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.unwrap();
            while stream.write_all(&[b'x'; 4096]).await.is_ok() {}
        });
        let mut control = Control::connect(&path).await.unwrap();
        assert!(matches!(control.next().await, Err(ControlError::Garbage)));
    }
}
