//! Tests whether a server answers in its own protocol.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use rustix::net::{AddressFamily, SocketFlags, SocketType, ipproto, socket_with};
use tokio::net::{TcpStream, UdpSocket, lookup_host};
use tokio::time::timeout;

const WITHIN: Duration = Duration::from_secs(6);
const RESEND_AFTER: Duration = Duration::from_secs(2);

/// An ICMP echo request with its checksum, and the reply (RFC 792).
const ECHO: &[u8] = b"\x08\0\x8b\x8elq\0\0";
const ECHO_REPLY: &[u8] = b"\0\0\x93\x8elq\0\0";
/// A recursive query for the root zone's SOA record (RFC 1035 §4.1).
const ROOT_QUERY: &[u8] = b"lq\x01\0\0\x01\0\0\0\0\0\0\0\0\x06\0\x01";

/// How a server is tested.
#[derive(Debug, Clone, Copy)]
pub enum Probe {
    /// An ICMP echo request, for IPv4.
    Ping,
    /// A DNS query.
    Dns,
    /// An NTP request.
    Ntp,
    /// A TCP connection.
    Connect,
}

impl Probe {
    /// The name of the check in a report.
    pub fn name(self) -> &'static str {
        match self {
            Self::Ping => "gateway",
            Self::Dns => "dns",
            Self::Ntp => "time",
            Self::Connect => "host",
        }
    }

    /// Tests a server, given by name or address. A name passes if any of its addresses does.
    pub async fn run(self, server: &str, port: u16) -> io::Result<()> {
        let late = |what| io::Error::other(format!("no {what} within {} s", WITHIN.as_secs()));
        let found = timeout(WITHIN, lookup_host((server, port))).await;
        let found = found.map_err(|_| late("address from DNS"))??;
        let attempts: Vec<_> = found.map(|it| Box::pin(self.ask(it))).collect();
        if attempts.is_empty() {
            return Err(io::Error::other("the name has no address"));
        }
        let first = timeout(WITHIN, futures_util::future::select_ok(attempts)).await;
        first.map_err(|_| late("answer"))?.map(drop)
    }

    async fn ask(self, server: SocketAddr) -> io::Result<()> {
        // Version 4, client mode, and a transmit time that is not zero (RFC 5905 §7.3).
        let mut ntp = [0; 48];
        (ntp[0], ntp[47]) = (0x23, 1);
        let (kind, protocol, request) = match self {
            Self::Ping => (SocketType::RAW, ipproto::ICMP, ECHO),
            Self::Dns => (SocketType::DGRAM, ipproto::UDP, ROOT_QUERY),
            Self::Ntp => (SocketType::DGRAM, ipproto::UDP, &ntp[..]),
            Self::Connect => return TcpStream::connect(server).await.map(drop),
        };
        let family = match server {
            SocketAddr::V4(_) => AddressFamily::INET,
            SocketAddr::V6(_) => AddressFamily::INET6,
        };
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        let socket = UdpSocket::from_std(socket_with(family, kind, flags, Some(protocol))?.into())?;
        socket.connect(server).await?;
        let mut reply = [0; 512];
        loop {
            socket.send(request).await?;
            while let Ok(len) = timeout(RESEND_AFTER, socket.recv(&mut reply)).await {
                if let Some(verdict) = self.judge(&reply[..len?]) {
                    return verdict.map_err(io::Error::other);
                }
            }
        }
    }

    /// `None` for a packet that is not a reply.
    fn judge(self, packet: &[u8]) -> Option<Result<(), &'static str>> {
        Some(match (self, packet) {
            (Self::Ping, _) if packet.ends_with(ECHO_REPLY) => Ok(()),
            (Self::Dns, [b'l', b'q', 0x80..=0xff, code, ..]) => match code & 0xf {
                0 | 3 => Ok(()),
                _ => Err("answers, but does not resolve public names"),
            },
            // Leap indicator 3, or an invalid stratum.
            (Self::Ntp, [0xc0..=0xff, ..] | [_, 0 | 16..=0xff, ..]) => {
                Err("answers, but offers no time")
            }
            (Self::Ntp, _) if packet.len() >= 48 && packet[0] & 7 == 4 => Ok(()),
            _ => return None,
        })
    }
}

#[cfg(test)]
mod tests;
