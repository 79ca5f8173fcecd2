//! Turns tunnels into sockets for a sandboxed process, which sees only their plaintext.
//!
//! ```text
//!   kernel TLS   process ── TCP socket, encrypted by the kernel ─────────────────► other host
//!   fallback     process ── Unix socket ── `relay` thread of the daemon ── TCP ──► other host
//! ```
//! Neither uses the daemon's runtime. Two hosts exchange [`Offer`]s on their first tunnel and derive
//! the same [`Terms`].

mod kernel_tls;
mod relay;

use std::net::TcpStream;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::{fs, io};

use axum::http::{HeaderMap, HeaderName, HeaderValue};
use hostd_sys::tasks::spawn_blocking;
use hyper_util::rt::TokioIo;
use rustls::Connection;
use tokio_rustls::client::TlsStream;
use tracing::{debug, info, warn};

pub use self::relay::Relay;
use super::Peers;
use super::tunnel::Tunnel;
use crate::ciphers::{self, Cipher};
use crate::listener;

const HEADER: HeaderName = HeaderName::from_static("lqx-streams");
/// A VM process takes at most this many.
const STREAMS_MAX: u8 = 9;
/// What one core can be relied on to copy and encrypt, in Mbit/s.
const STREAM_MBITS: u64 = 8000;
/// Assumed for NICs that report no speed, such as virtual ones.
const UNKNOWN_LINK_MBITS: u64 = 25_000;
/// The 2^24 full records after which rustls replaces an AES-GCM key (RFC 8446 §5.5).
const AES_BYTES_MAX: u64 = (16 << 10) << 24;

/// What one host can do for a migration.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Offer {
    pub(super) streams: u8,
    pub(super) kernel_tls: bool,
}

/// What both hosts can do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Terms {
    /// The number of streams, at least one.
    pub streams: u8,
    /// Whether the kernels encrypt.
    pub kernel_tls: bool,
}

impl Offer {
    /// Examines this host's links, CPUs and kernel.
    pub async fn of_this_host(bytes_per_second: Option<u64>) -> io::Result<Self> {
        let examine = move || {
            let link = fastest_link_mbits(Path::new("/sys/class/net"));
            let limit = bytes_per_second.map_or(u64::MAX, |bytes| bytes / 125_000);
            let cpus = std::thread::available_parallelism().map_or(1, usize::from);
            (
                stream_count(link.min(limit), cpus),
                kernel_tls::probe(ciphers::has_aes()),
            )
        };
        let (streams, probed) = spawn_blocking(examine).await?;
        if let Err(error) = &probed {
            warn!(%error, "kernel TLS is unavailable; the daemon encrypts the migration");
        }
        Ok(Self {
            streams,
            kernel_tls: probed.is_ok(),
        })
    }

    /// The terms with a host that made the other offer.
    ///
    /// # Errors
    /// The other host made no valid offer.
    pub fn agree(self, other: Option<Self>) -> io::Result<Terms> {
        let other = other.ok_or_else(|| io::Error::other("the other host offered no streams"))?;
        let terms = Terms {
            streams: other.streams.min(self.streams),
            kernel_tls: self.kernel_tls && other.kernel_tls,
        };
        if self.kernel_tls && !terms.kernel_tls {
            warn!("the other host has no kernel TLS; the daemon encrypts the migration");
        }
        info!(terms.streams, terms.kernel_tls, "migration streams agreed");
        Ok(terms)
    }

    pub(super) fn write_to(self, headers: &mut HeaderMap) {
        let features = if self.kernel_tls { " kernel-tls" } else { "" };
        let value = HeaderValue::try_from(format!("{}{features}", self.streams));
        headers.insert(
            HEADER,
            value.expect("digits and letters are a valid header"),
        );
    }

    /// Ignores features that it does not know.
    pub(super) fn read_from(headers: &HeaderMap) -> Option<Self> {
        let mut words = headers.get(HEADER)?.to_str().ok()?.split(' ');
        Some(Self {
            streams: words.next()?.parse::<u8>().ok()?.clamp(1, STREAMS_MAX),
            kernel_tls: words.any(|word| word == "kernel-tls"),
        })
    }
}

impl Terms {
    /// The cipher for a stream that may carry so many bytes. The kernel cannot replace a key, and
    /// ChaCha20-Poly1305 needs no replacement.
    pub fn cipher_for(self, bytes: u64) -> Cipher {
        match self.kernel_tls && bytes > AES_BYTES_MAX {
            true => Cipher::ChaCha20,
            false => Cipher::Fastest,
        }
    }
}

/// Leaves half of the CPUs to the guests.
fn stream_count(link_mbits: u64, cpus: usize) -> u8 {
    let count = link_mbits.div_ceil(STREAM_MBITS).min(cpus as u64 / 2);
    count.clamp(1, STREAMS_MAX.into()) as u8
}

/// Only NICs and bonds count: taps and bridges report invented speeds.
fn fastest_link_mbits(interfaces: &Path) -> u64 {
    let speed = |entry: fs::DirEntry| {
        let path = entry.path();
        let is_real = path.join("device").exists() || path.join("bonding").exists();
        let speed = fs::read_to_string(path.join("speed")).ok();
        speed.filter(|_| is_real)?.trim().parse::<u64>().ok()
    };
    let entries = fs::read_dir(interfaces).into_iter().flatten().flatten();
    let fastest = entries.filter_map(speed).filter(|speed| *speed > 0).max();
    fastest.unwrap_or(UNKNOWN_LINK_MBITS)
}

impl Peers {
    /// Converts a tunnel on which neither host has sent anything yet. Without kernel TLS, the
    /// socket works for as long as its relay is kept.
    pub fn tunnel_socket(
        &self,
        tunnel: Tunnel,
        terms: Terms,
    ) -> io::Result<(OwnedFd, Option<Relay>)> {
        let (socket, tls) = dismantle(tunnel)?;
        self.shared.metrics.migration_stream(terms.kernel_tls);
        if terms.kernel_tls {
            kernel_tls::attach(&socket, tls)?;
            return Ok((socket.into(), None));
        }
        // The process sees its socket close and reports the failure.
        let (socket, relay) = Relay::start(socket, tls, |error| debug!(%error, "tunnel closed"))?;
        Ok((socket, Some(relay)))
    }
}

pub(super) fn dismantle(tunnel: Tunnel) -> io::Result<(TcpStream, Connection)> {
    type Dialed = TokioIo<TlsStream<tokio::net::TcpStream>>;
    let parts = match tunnel.into_inner().downcast::<Dialed>() {
        Ok(parts) if parts.read_buf.is_empty() => {
            let (socket, tls) = parts.io.into_inner().into_inner();
            Some((socket, Connection::from(tls)))
        }
        Ok(_) => None,
        Err(accepted) => listener::dismantle(accepted).map(|(socket, tls)| (socket, tls.into())),
    };
    let (socket, tls) =
        parts.ok_or_else(|| io::Error::other("the other host sent data too early"))?;
    Ok((socket.into_std()?, tls))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn streams_scale_with_the_link_and_leave_half_of_the_cpus() {
        let counts = [1000, 10_000, 25_000, 100_000].map(|mbits| stream_count(mbits, 64));
        assert_eq!(counts, [1, 2, 4, 9]);
        assert_eq!([1, 8].map(|cpus| stream_count(100_000, cpus)), [1, 4]);
    }

    #[test]
    fn the_link_speed_is_that_of_the_fastest_nic_or_bond() {
        let interfaces = tempfile::tempdir().unwrap();
        let add = |name: &str, kind: &str, speed: &str| {
            let path = interfaces.path().join(name);
            fs::create_dir_all(path.join(kind)).unwrap();
            fs::write(path.join("speed"), speed).unwrap();
            fastest_link_mbits(interfaces.path())
        };
        assert_eq!(add("virtual", "device", "-1\n"), UNKNOWN_LINK_MBITS);
        assert_eq!(add("nic", "device", "1000\n"), 1000);
        assert_eq!(add("tap", "queues", "10000\n"), 1000);
        assert_eq!(add("bond", "bonding", "2000\n"), 2000);
    }

    #[test]
    fn terms_are_what_both_hosts_can_do() {
        let terms = |header: Option<&'static str>| {
            let mut headers = HeaderMap::new();
            if let Some(value) = header {
                headers.insert(HEADER, HeaderValue::from_static(value));
            }
            let own = Offer {
                streams: 4,
                kernel_tls: true,
            };
            let terms = own.agree(Offer::read_from(&headers)).ok()?;
            Some((terms.streams, terms.kernel_tls, terms.cipher_for(1 << 40)))
        };
        assert_eq!(terms(None), None);
        assert_eq!(terms(Some("0")), Some((1, false, Cipher::Fastest)));
        assert_eq!(
            terms(Some("16 new kernel-tls")),
            Some((4, true, Cipher::ChaCha20))
        );
    }
}
