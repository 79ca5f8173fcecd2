//! The settings of a client.

use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use api::users::Secret;
use url::Url;

use crate::{Error, Fingerprint};

/// Called for each address of the server before connecting. The error is the reason for a refusal.
pub type AddressCheck = Arc<dyn Fn(IpAddr) -> Result<(), String> + Send + Sync>;

/// How to reach a server and log in.
#[derive(Clone)]
pub struct Config {
    /// The server.
    pub endpoint: Endpoint,
    /// Of the server's own certificate. Names, dates and issuers are not checked.
    pub fingerprint: Fingerprint,
    /// Such as `administrator@vsphere.local` or `root`.
    pub user: String,
    /// It is sent only in the login call.
    pub password: Secret,
    /// The address policy.
    pub check_address: AddressCheck,
    /// The time limits.
    pub timeouts: Timeouts,
}

/// The time limits of a client.
#[derive(Debug, Clone, Copy)]
pub struct Timeouts {
    /// For each of the name lookup, the connection to one address, and the TLS handshake.
    pub connect: Duration,
    /// For the head of a reply, and each piece of its body.
    pub idle: Duration,
    /// For a whole reply, and for a task of the server.
    pub request: Duration,
    /// For all pages of a listing.
    pub listing: Duration,
    /// How long a request is repeated while the server answers with status 503.
    pub throttle: Duration,
    /// How long calls fail without a new login after a refused one, to avoid an account lockout.
    /// Further refusals lengthen the pause, up to 16 times.
    pub invalid_login: Duration,
    /// For each piece of an export while its lease is valid. A host sends nothing while it reads
    /// the zeroes of a thick disk.
    pub export_idle: Duration,
    /// How long files are read through vCenter before a failed ESXi host is tried again.
    pub fallback: Duration,
}

impl Default for Timeouts {
    fn default() -> Self {
        Self {
            connect: Duration::from_secs(15),
            idle: Duration::from_secs(60),
            request: Duration::from_secs(300),
            listing: Duration::from_secs(900),
            throttle: Duration::from_secs(45),
            invalid_login: Duration::from_secs(60),
            export_idle: Duration::from_secs(3600),
            fallback: Duration::from_secs(300),
        }
    }
}

/// A server's host and port. It is displayed as the URL of its API.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Endpoint {
    /// An IPv6 address is in brackets.
    host: String,
    port: u16,
}

impl Endpoint {
    /// Parses `HOST[:PORT]` or `https://HOST[:PORT]`, with an optional path `/sdk` or `/ui`.
    pub fn parse(text: &str) -> Result<Self, Error> {
        let text = text.trim();
        let scheme = if text.contains("://") { "" } else { "https://" };
        let url = Url::parse(&format!("{scheme}{text}"));
        let url = url.map_err(|_| Error::Url("it must look like https://vcenter.example.com"))?;
        if url.scheme() != "https" {
            return Err(Error::Url("it must start with https://"));
        }
        if !url.username().is_empty() || url.password().is_some() {
            return Err(Error::Url("it must not contain a user name or password"));
        }
        if !matches!(url.path().trim_end_matches('/'), "" | "/sdk" | "/ui") || url.query().is_some()
        {
            return Err(Error::Url("it must have no path other than /sdk"));
        }
        let host = url.host_str().ok_or(Error::Url("it has no host"))?;
        Ok(Self {
            host: host.to_owned(),
            port: url.port().unwrap_or(443),
        })
    }

    /// `host` is a name or an address, without brackets.
    pub(crate) fn new(host: &str, port: u16) -> Result<Self, Error> {
        match host.contains(':') {
            true => Self::parse(&format!("[{host}]:{port}")),
            false => Self::parse(&format!("{host}:{port}")),
        }
    }

    /// The host name or address, without brackets.
    pub fn host(&self) -> &str {
        self.host.trim_matches(['[', ']'])
    }

    /// The TCP port.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// The value of the `Host` header.
    pub(crate) fn authority(&self) -> String {
        match self.port {
            443 => self.host.clone(),
            port => format!("{}:{port}", self.host),
        }
    }

    pub(crate) fn unreachable(&self, step: &str, cause: &dyn fmt::Display) -> Error {
        Error::Unreachable {
            server: self.authority(),
            step: step.to_owned(),
            cause: cause.to_string(),
        }
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "https://{}/sdk", self.authority())
    }
}
