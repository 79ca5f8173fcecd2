//! The UDP, TCP and TLS transports of syslog.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use api::client::connector::{Connector, Stream};
use api::syslog::{SyslogFraming, SyslogSettings, SyslogTransport};
use futures_util::FutureExt as _;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpStream, UdpSocket, lookup_host};
use tokio_rustls::TlsConnector;

use crate::outbound::tcp::SendQueue;
use crate::outbound::tls::connector;

const TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug, thiserror::Error)]
pub(crate) enum SyslogError {
    #[error("the syslog server must be a DNS name or an IP address, without a scheme or port")]
    Server,
    #[error("the syslog port must be 1 to 65535")]
    Port,
    #[error("the syslog CA certificate is not a PEM certificate")]
    Authority,
    #[error("a CA certificate requires the `tls` transport")]
    UnusedAuthority,
    #[error("the server closed the connection")]
    Closed,
    #[error("no response within {TIMEOUT:?}")]
    Timeout,
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// Validated syslog settings.
pub(crate) struct Destination {
    server: ServerName<'static>,
    port: u16,
    transport: SyslogTransport,
    framing: SyslogFraming,
    tls: Option<TlsConnector>,
}

impl Destination {
    pub(crate) fn parse(settings: &SyslogSettings) -> Result<Self, SyslogError> {
        let server = ServerName::try_from(settings.server.clone());
        let tls = match (settings.transport, settings.ca_certificate.as_deref()) {
            (SyslogTransport::Tls, ca) => Some(connector(ca).map_err(|_| SyslogError::Authority)?),
            (_, Some(_)) => return Err(SyslogError::UnusedAuthority),
            (_, None) => None,
        };
        if settings.port == Some(0) {
            return Err(SyslogError::Port);
        }
        Ok(Self {
            server: server.map_err(|_| SyslogError::Server)?,
            port: settings.effective_port(),
            framing: settings.framing.unwrap_or_default(),
            transport: settings.transport,
            tls,
        })
    }

    pub(super) async fn connect(&self) -> Result<Connection, SyslogError> {
        let name = self.server.to_str();
        let address = (&*name, self.port);
        in_time(async {
            if self.transport == SyslogTransport::Udp {
                let peer = lookup_host(address).await?.next();
                let peer = peer.ok_or_else(|| io::Error::other("the name has no address"))?;
                let socket = UdpSocket::bind(match peer {
                    SocketAddr::V4(_) => SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0)),
                    SocketAddr::V6(_) => SocketAddr::from((Ipv6Addr::UNSPECIFIED, 0)),
                })
                .await?;
                socket.connect(peer).await?;
                return Ok(Connection::Datagrams(socket));
            }
            let tcp = TcpStream::connect(address).await?;
            let queue = SendQueue::watch(&tcp)?;
            let stream: Box<dyn Stream> = match &self.tls {
                Some(tls) => {
                    Connector::new(&name, self.port, TIMEOUT)
                        .secure(tls, tcp)
                        .await?
                }
                None => Box::new(tcp),
            };
            Ok(Connection::Stream(stream, queue, self.framing))
        })
        .await
    }
}

pub(super) enum Connection {
    Datagrams(UdpSocket),
    Stream(Box<dyn Stream>, SendQueue, SyslogFraming),
}

impl Connection {
    /// Returns when the kernel has accepted all messages.
    pub(super) async fn send(&mut self, messages: &[String]) -> Result<(), SyslogError> {
        in_time(async {
            match self {
                Self::Datagrams(socket) => {
                    for burst in messages.chunks(16) {
                        for message in burst {
                            socket.send(message.as_bytes()).await?;
                        }
                        // UDP has no flow control, and a backlog would overrun the receiver.
                        tokio::time::sleep(Duration::from_millis(5)).await;
                    }
                    Ok(())
                }
                Self::Stream(stream, _, framing) => {
                    // Messages contain no line feeds, because control characters are escaped.
                    let frames = messages.iter().map(|it| match framing {
                        SyslogFraming::LineFeed => format!("{it}\n"),
                        _ => format!("{} {it}", it.len()),
                    });
                    let frames: String = frames.collect();
                    stream.write_all(frames.as_bytes()).await?;
                    stream.flush().await
                }
            }
        })
        .await
    }

    /// Ends a stream in order, as RFC 5425 §4.4 requires. A failure changes nothing for the caller.
    pub(super) async fn close(self) {
        if let Self::Stream(mut stream, ..) = self {
            let _ = in_time(stream.shutdown()).await;
        }
    }

    /// Waits until the server's TCP has acknowledged all messages. A firewall that has forgotten
    /// the connection causes no error for a long time.
    pub(super) async fn acknowledged(&mut self) -> Result<(), SyslogError> {
        let deadline = tokio::time::Instant::now() + TIMEOUT;
        loop {
            self.check()?;
            match self {
                Self::Stream(_, queue, _) if !queue.is_empty()? => {}
                _ => return Ok(()),
            }
            if tokio::time::Instant::now() > deadline {
                return Err(SyslogError::Timeout);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Fails if the server has closed the connection or rejected a datagram. Does not wait.
    fn check(&mut self) -> Result<(), SyslogError> {
        match self {
            Self::Datagrams(socket) => socket.take_error()?.map_or(Ok(()), |it| Err(it.into())),
            // A syslog server sends no data, so anything that arrives is discarded.
            Self::Stream(stream, ..) => {
                match stream.read(&mut [0; 512]).now_or_never().transpose()? {
                    Some(0) => Err(SyslogError::Closed),
                    Some(_) | None => Ok(()),
                }
            }
        }
    }
}

async fn in_time<T>(work: impl Future<Output = io::Result<T>>) -> Result<T, SyslogError> {
    let result = tokio::time::timeout(TIMEOUT, work).await;
    Ok(result.map_err(|_| SyslogError::Timeout)??)
}
