//! Tunnels connections through an HTTP proxy with `CONNECT` (RFC 9110 §9.3.6).

use std::io;
use std::sync::{Mutex, PoisonError};

use hyper::{StatusCode, Uri};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

const HEAD_BYTES_MAX: usize = 8192;

/// Like the resolver's configuration, the proxy is a property of the machine.
static OF_HOST: Mutex<Option<Proxy>> = Mutex::new(None);

/// An HTTP proxy, and the servers that are reached without it.
#[derive(Debug, Clone)]
pub struct Proxy {
    address: String,
    exceptions: Vec<String>,
}

impl Proxy {
    /// Returns `None` unless `url` is `http://HOST:PORT`, and each exception a domain or address.
    pub fn new(url: &str, exceptions: &[String]) -> Option<Self> {
        let uri: Uri = url.parse().ok()?;
        let address = format!("{}:{}", uri.host()?, uri.port_u16()?);
        let is_valid = url.trim_end_matches('/') == format!("http://{address}")
            && exceptions.iter().all(|it| is_host(it));
        let exceptions = exceptions.iter().map(|it| as_suffix(it)).collect();
        is_valid.then_some(Self {
            address,
            exceptions,
        })
    }

    /// The proxy from [`Self::set_for_host`].
    pub fn of_host() -> Option<Self> {
        (OF_HOST.lock().unwrap_or_else(PoisonError::into_inner)).clone()
    }

    /// Sets the proxy for the connectors in this process that ask for it.
    pub fn set_for_host(proxy: Option<Self>) {
        *OF_HOST.lock().unwrap_or_else(PoisonError::into_inner) = proxy;
    }

    pub(super) fn serves(&self, host: &str) -> bool {
        let host = as_suffix(host);
        !self.exceptions.iter().any(|it| host.ends_with(it))
    }

    pub(super) async fn tunnel(&self, host: &str, port: u16) -> io::Result<TcpStream> {
        let target = match host.contains(':') {
            _ if !is_host(host) => return Err(io::Error::other("invalid server name")),
            true => format!("[{host}]:{port}"),
            false => format!("{host}:{port}"),
        };
        let mut tcp = TcpStream::connect(&self.address).await?;
        let request = format!("CONNECT {target} HTTP/1.1\r\nHost: {target}\r\n\r\n");
        tcp.write_all(request.as_bytes()).await?;
        // A buffered read could consume the server's first bytes.
        let mut head = Vec::new();
        while !head.ends_with(b"\r\n\r\n") && head.len() < HEAD_BYTES_MAX {
            head.push(tcp.read_u8().await?);
        }
        let is_valid = head.starts_with(b"HTTP/1.") && head.len() < HEAD_BYTES_MAX;
        match head
            .get(9..12)
            .filter(|_| is_valid)
            .map(StatusCode::from_bytes)
        {
            Some(Ok(status)) if status.is_success() => Ok(tcp),
            Some(Ok(status)) => Err(io::Error::other(format!("{status} for {target}"))),
            _ => Err(io::Error::other("invalid response")),
        }
    }
}

fn is_host(text: &str) -> bool {
    (text.bytes()).all(|it| it.is_ascii_alphanumeric() || b"-._:".contains(&it))
}

fn as_suffix(name: &str) -> String {
    format!(".{}", name.trim_matches('.').to_ascii_lowercase())
}

#[cfg(test)]
mod tests;
