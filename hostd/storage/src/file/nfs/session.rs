//! A minimal NFS 4.1 client (RFC 8881) over ONC RPC (RFC 5531), with one request in flight.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use hostd_state::records::pools::nfs_locks::NfsClient;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::{Instant, timeout_at};
use uuid::Uuid;

const EXCHANGE_ID: u32 = 42;
const CREATE_SESSION: u32 = 43;
const DESTROY_SESSION: u32 = 44;
const SEQUENCE: u32 = 53;
const DESTROY_CLIENTID: u32 = 57;
const UPDATE_CONFIRMED_RECORD: u32 = 1 << 30;
const LAST_FRAGMENT: u32 = 1 << 31;
const MESSAGE_BYTES_MAX: u32 = 8192;
/// The number and the status, with which each operation's result begins.
const RESULT_HEADER: usize = 8;

/// A request failed.
#[derive(Debug, thiserror::Error)]
pub enum RequestError {
    /// The request may still take effect.
    #[error("no valid reply from the NFS server")]
    NoReply(#[from] io::Error),
    /// The server answered with this error (RFC 8881 §15.1).
    #[error("the NFS server returned error {0}")]
    Status(u32),
}

/// XDR data (RFC 4506) that is being written.
#[derive(Clone)]
pub(super) struct Xdr(Vec<u8>);

impl Xdr {
    pub(super) fn of(words: &[u32]) -> Self {
        Self(words.iter().flat_map(|it| it.to_be_bytes()).collect())
    }

    pub(super) fn words(self, words: &[u32]) -> Self {
        self.fixed(&Self::of(words).0)
    }

    pub(super) fn fixed(mut self, bytes: &[u8]) -> Self {
        self.0.extend(bytes);
        self.0.resize(self.0.len().next_multiple_of(4), 0);
        self
    }

    pub(super) fn opaque(self, bytes: &[u8]) -> Self {
        self.words(&[bytes.len() as u32]).fixed(bytes)
    }
}

/// The unread part of a reply.
pub(super) struct Reply(Vec<u8>);

impl Reply {
    pub(super) fn fixed(&mut self, len: usize) -> io::Result<Vec<u8>> {
        if len > self.0.len() {
            return Err(io::ErrorKind::InvalidData.into());
        }
        Ok(self.0.drain(..len).collect())
    }

    fn word(&mut self) -> io::Result<u32> {
        let bytes = self.fixed(4)?;
        Ok(u32::from_be_bytes([bytes[0], bytes[1], bytes[2], bytes[3]]))
    }

    pub(super) fn opaque(&mut self) -> io::Result<Vec<u8>> {
        let len = self.word()? as usize;
        Ok(self.fixed(len.next_multiple_of(4))?[..len].to_vec())
    }
}

/// A connection that acts as one client, and sends nothing after its deadline.
pub(super) struct Connection {
    stream: TcpStream,
    client: NfsClient,
    deadline: Instant,
}

impl Connection {
    pub(super) async fn open(client: &NfsClient, deadline: Instant) -> io::Result<Self> {
        let (socket, any) = match client.server {
            SocketAddr::V4(_) => (TcpSocket::new_v4()?, IpAddr::from([0_u8; 4])),
            SocketAddr::V6(_) => (TcpSocket::new_v6()?, IpAddr::from([0_u8; 16])),
        };
        // Otherwise the kernel would keep retransmitting a request after the socket is closed.
        rustix::net::sockopt::set_socket_linger(&socket, Some(Duration::ZERO))?;
        // Without a reserved port, a server that requires one returns an error.
        let _ = (665..1024).find(|port| socket.bind(SocketAddr::new(any, *port)).is_ok());
        Ok(Self {
            stream: timeout_at(deadline, socket.connect(client.server)).await??,
            client: client.clone(),
            deadline,
        })
    }

    /// Whether the server knows the client. This requests an update with a wrong verifier, which
    /// changes nothing (§18.35.4, cases 7 to 9).
    pub(super) async fn is_known(&mut self) -> Result<bool, RequestError> {
        const NOENT: u32 = 2;
        const NOT_SAME: u32 = 10027;
        match self.exchange_id(UPDATE_CONFIRMED_RECORD).await {
            Err(RequestError::Status(NOT_SAME)) => Ok(true),
            Err(RequestError::Status(NOENT)) | Ok(_) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Announces a new boot of the client, which releases its earlier locks (§18.35.4, case 5).
    pub(super) async fn boot(mut self) -> Result<Session, RequestError> {
        let mut reply = self.exchange_id(0).await?;
        let (client_id, sequence) = (reply.fixed(8)?, reply.word()?);
        // No padding, the sizes of requests, replies and cached replies, 8 operations, 1 slot.
        let channel = [0, MESSAGE_BYTES_MAX, MESSAGE_BYTES_MAX, 1024, 8, 1, 0];
        let create = Xdr::of(&[CREATE_SESSION]).fixed(&client_id);
        let create = create.words(&[sequence, 0]).words(&channel).words(&channel);
        // The callback program, which is never used, with AUTH_NONE.
        let create = create.words(&[0x4000_0000, 1, 0]);
        Ok(Session {
            id: self.call(&[create]).await?.fixed(16)?,
            client_id,
            sequence: 0,
            connection: self,
        })
    }

    async fn exchange_id(&mut self, flags: u32) -> Result<Reply, RequestError> {
        let exchange = Xdr::of(&[EXCHANGE_ID]).fixed(&Uuid::new_v4().as_bytes()[8..]);
        let exchange = exchange.opaque(self.client.owner.as_bytes());
        self.call(&[exchange.words(&[flags, 0, 0])]).await
    }

    /// Sends a COMPOUND, and returns what follows the header of its first result.
    async fn call(&mut self, operations: &[Xdr]) -> Result<Reply, RequestError> {
        let xid = Uuid::new_v4().as_fields().0;
        // AUTH_SYS as root without further groups, which the kernel's client uses for its lease.
        let credential = Xdr::of(&[0]).opaque(b"lqx").words(&[0, 0, 0]);
        let call = Xdr::of(&[xid, 0, 2, 100_003, 4, 1, 1]).opaque(&credential.0);
        let call = call.words(&[0, 0, 0, self.client.minor_version, operations.len() as u32]);
        let call = operations.iter().fold(call, |call, it| call.fixed(&it.0));
        let mut reply = (timeout_at(self.deadline, self.exchange(&call.0)).await)
            .map_err(io::Error::from)??;
        let (header, _flavor, _verifier) = (reply.fixed(12)?, reply.word()?, reply.opaque()?);
        if header != Xdr::of(&[xid, 1, 0]).0 || reply.word()? != 0 {
            return Err(io::Error::other("the RPC call was not accepted").into());
        }
        let (status, _tag, _count) = (reply.word()?, reply.opaque()?, reply.word()?);
        if status != 0 {
            return Err(RequestError::Status(status));
        }
        reply.fixed(RESULT_HEADER)?;
        Ok(reply)
    }

    async fn exchange(&mut self, call: &[u8]) -> io::Result<Reply> {
        if Instant::now() >= self.deadline {
            return Err(io::ErrorKind::TimedOut.into());
        }
        let record = Xdr::of(&[LAST_FRAGMENT | call.len() as u32]).fixed(call);
        self.stream.write_all(&record.0).await?;
        let (mut reply, mut mark) = (Vec::new(), 0);
        while mark & LAST_FRAGMENT == 0 {
            mark = self.stream.read_u32().await?;
            let (start, len) = (reply.len(), (mark & !LAST_FRAGMENT) as usize);
            if start + len > MESSAGE_BYTES_MAX as usize {
                return Err(io::ErrorKind::InvalidData.into());
            }
            reply.resize(start + len, 0);
            self.stream.read_exact(&mut reply[start..]).await?;
        }
        Ok(Reply(reply))
    }
}

pub(super) struct Session {
    pub(super) id: Vec<u8>,
    pub(super) client_id: Vec<u8>,
    sequence: u32,
    connection: Connection,
}

impl Session {
    /// Returns the result of the last operation. The others must return only a status.
    pub(super) async fn call(&mut self, operations: &[Xdr]) -> Result<Reply, RequestError> {
        const SEQUENCE_RESULT: usize = 36;
        self.sequence += 1;
        let sequence = Xdr::of(&[SEQUENCE]).fixed(&self.id);
        let mut all = vec![sequence.words(&[self.sequence, 0, 0, 0])];
        all.extend_from_slice(operations);
        let mut reply = self.connection.call(&all).await?;
        reply.fixed(SEQUENCE_RESULT + RESULT_HEADER * operations.len())?;
        Ok(reply)
    }

    /// Removes a client that has no open files. If that fails, it expires with its lease.
    pub(super) async fn destroy(mut self) {
        for (operation, id) in [
            (DESTROY_SESSION, self.id),
            (DESTROY_CLIENTID, self.client_id),
        ] {
            let destroy = Xdr::of(&[operation]).fixed(&id);
            let _ = self.connection.call(&[destroy]).await;
        }
    }
}
