//! A KMIP client that stores and fetches AES-256 keys over mutual TLS.
//!
//! It uses KMIP 1.1, the version that vSphere requires of key servers. Servers of later 1.x
//! versions must accept it (KMIP 1.4 §6.1). Every call opens its own connection.

mod messages;
#[cfg(test)]
mod tests;
mod ttlv;

use std::net::IpAddr;
use std::num::NonZeroU16;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use zeroize::Zeroizing;

pub use self::messages::Operation;
pub use self::ttlv::InvalidField;
use self::ttlv::{Encoded, Fields, Tag};

const DEFAULT_PORT: u16 = 5696;
const SERVERS_MAX: usize = 8;
const RESPONSE_LEN_MAX: usize = 64 << 10;
/// Includes name resolution and the TLS handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// For all requests on one connection.
const REQUESTS_TIMEOUT: Duration = Duration::from_secs(15);

/// The addresses and credentials of a key store.
pub struct KmipConfig<'a> {
    /// Servers that hold the same keys, as `host` or `host:port`, in order of preference.
    pub addresses: &'a [String],
    /// The only trusted certificate authorities, in PEM format.
    pub ca_certificate: &'a str,
    /// The client's certificate chain in PEM format.
    pub client_certificate: &'a str,
    /// The client's unencrypted private key in PEM format.
    pub client_key: &'a str,
}

/// Why a [`KmipConfig`] is invalid.
#[derive(Debug, thiserror::Error)]
pub enum KmipConfigError {
    /// Too few or too many addresses.
    #[error("a key server needs 1 to {SERVERS_MAX} addresses")]
    AddressCount,
    /// An address cannot be parsed.
    #[error("{0:?} is not a DNS name or an IP address with an optional port")]
    Address(String),
    /// The CA certificate cannot be parsed.
    #[error("the key server's CA certificate is not a PEM certificate")]
    Authority,
    /// The client certificate cannot be parsed.
    #[error("the client certificate is not an X.509 version 3 certificate in PEM format")]
    ClientCertificate,
    /// The client key cannot be parsed or has an unsupported type.
    #[error("the client key is not an unencrypted RSA, ECDSA or Ed25519 key in PEM format")]
    ClientKey,
    /// The client certificate was issued for another key.
    #[error("the client key does not match the client certificate")]
    KeyMismatch,
}

/// A call failed on every server.
#[derive(Debug, thiserror::Error)]
pub struct KmipError {
    /// The address and the error of each server.
    pub attempts: Vec<(String, ServerError)>,
}

/// Why a call failed on one server. The text includes the cause.
#[derive(Debug, thiserror::Error)]
pub enum ServerError {
    /// The connection could not be opened, or was lost.
    #[error("connection failed: {0}")]
    Connection(io::Error),
    /// The server was too slow.
    #[error("no response within {0:?}")]
    Timeout(Duration),
    /// One side rejected the other's certificate or cipher suites.
    #[error("TLS failed: {0}")]
    Tls(rustls::Error),
    /// The server reported a failure.
    #[error("{operation:?} was refused: {}", messages::describe_refusal(*.reason, .message.as_deref()))]
    Refused {
        /// The operation that failed.
        operation: Operation,
        /// The KMIP result reason.
        reason: u32,
        /// The start of the server's explanation.
        message: Option<String>,
    },
    /// The response was not read because of its size.
    #[error("the response is larger than {RESPONSE_LEN_MAX} bytes")]
    TooLarge,
    /// The response is malformed.
    #[error(transparent)]
    Malformed(#[from] InvalidField),
    /// The ID names another kind of object.
    #[error("the object is not an unwrapped AES-256 key")]
    NotAes256,
    /// A newly registered key did not read back unchanged.
    #[error("the returned key differs from the registered key")]
    KeyChanged,
}

impl KmipError {
    /// Whether no server responded.
    pub fn is_unreachable(&self) -> bool {
        let mut errors = self.attempts.iter().map(|(_, error)| error);
        errors.all(|error| matches!(error, ServerError::Connection(_) | ServerError::Timeout(_)))
    }
}

impl fmt::Display for KmipError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut separator = "";
        for (address, error) in &self.attempts {
            write!(f, "{separator}key server {address}: {error}")?;
            separator = "; ";
        }
        Ok(())
    }
}

impl From<io::Error> for ServerError {
    fn from(error: io::Error) -> Self {
        error.downcast().map_or_else(Self::Connection, Self::Tls)
    }
}

/// A validated [`KmipConfig`]. Calls try the servers in order until one succeeds.
#[derive(Clone)]
pub struct KmipClient {
    servers: Vec<Server>,
    tls: TlsConnector,
}

impl KmipClient {
    /// Validates the configuration without connecting.
    pub fn new(config: &KmipConfig<'_>) -> Result<Self, KmipConfigError> {
        if !(1..=SERVERS_MAX).contains(&config.addresses.len()) {
            return Err(KmipConfigError::AddressCount);
        }
        let parse = |it: &String| Server::parse(it).ok_or(KmipConfigError::Address(it.clone()));
        let servers = config.addresses.iter().map(parse);
        Ok(Self {
            servers: servers.collect::<Result<_, _>>()?,
            tls: connector(config)?,
        })
    }

    /// Stores and activates a key, verifies that it can be fetched, and returns its ID.
    ///
    /// Some servers require `name` to be unique. A failed call may leave an unused key behind.
    pub async fn register(&self, name: &str, key: &[u8; 32]) -> Result<String, KmipError> {
        self.on_any_server(|mut it| async move { it.register(name, key).await })
            .await
    }

    /// Fetches a key.
    pub async fn get(&self, id: &str) -> Result<Zeroizing<[u8; 32]>, KmipError> {
        self.on_any_server(|mut it| async move { it.get(id).await })
            .await
    }

    /// Continues after a refusal too, because a new key may not have reached every replica.
    async fn on_any_server<T, F>(&self, requests: impl Fn(Connection) -> F) -> Result<T, KmipError>
    where
        F: Future<Output = Result<T, ServerError>>,
    {
        let mut attempts = Vec::new();
        for server in &self.servers {
            let attempt = async {
                let connection = timeout(CONNECT_TIMEOUT, server.connect(&self.tls)).await;
                let connection =
                    connection.map_err(|_| ServerError::Timeout(CONNECT_TIMEOUT))??;
                let result = timeout(REQUESTS_TIMEOUT, requests(connection)).await;
                result.map_err(|_| ServerError::Timeout(REQUESTS_TIMEOUT))?
            };
            // Keeps the TLS state out of the callers' futures.
            match Box::pin(attempt).await {
                Ok(value) => return Ok(value),
                Err(error) => attempts.push((server.address.clone(), error)),
            }
        }
        Err(KmipError { attempts })
    }
}

fn connector(config: &KmipConfig<'_>) -> Result<TlsConnector, KmipConfigError> {
    let builder = super::tls::builder(Some(config.ca_certificate));
    let builder = builder.map_err(|_| KmipConfigError::Authority)?;
    let chain = CertificateDer::pem_slice_iter(config.client_certificate.as_bytes())
        .collect::<Result<_, _>>()
        .map_err(|_| KmipConfigError::ClientCertificate)?;
    let key = PrivateKeyDer::from_pem_slice(config.client_key.as_bytes())
        .map_err(|_| KmipConfigError::ClientKey)?;
    let mut tls = builder
        .with_client_auth_cert(chain, key)
        .map_err(|error| match error {
            rustls::Error::InconsistentKeys(_) => KmipConfigError::KeyMismatch,
            rustls::Error::InvalidCertificate(_) | rustls::Error::NoCertificatesPresented => {
                KmipConfigError::ClientCertificate
            }
            _ => KmipConfigError::ClientKey,
        })?;
    // Connections are rare, and a full handshake lets both sides check the certificates again.
    tls.resumption = rustls::client::Resumption::disabled();
    Ok(Arc::new(tls).into())
}

#[derive(Clone)]
struct Server {
    address: String,
    name: ServerName<'static>,
    port: u16,
}

impl Server {
    fn parse(address: &str) -> Option<Self> {
        let is_bare_ip = address.ends_with(']') || address.parse::<IpAddr>().is_ok();
        let (host, port) = match address.rsplit_once(':') {
            Some((host, port)) if !is_bare_ip => (host, port.parse::<NonZeroU16>().ok()?.get()),
            _ => (address, DEFAULT_PORT),
        };
        let in_brackets = host.strip_prefix('[').and_then(|it| it.strip_suffix(']'));
        Some(Self {
            address: address.to_owned(),
            name: in_brackets.unwrap_or(host).to_owned().try_into().ok()?,
            port,
        })
    }

    async fn connect(&self, tls: &TlsConnector) -> io::Result<Connection> {
        let stream = TcpStream::connect((&*self.name.to_str(), self.port)).await?;
        tls.connect(self.name.clone(), stream).await.map(Connection)
    }
}

struct Connection(TlsStream<TcpStream>);

impl Connection {
    async fn register(&mut self, name: &str, key: &[u8; 32]) -> Result<String, ServerError> {
        let payload = messages::register_payload(name, key);
        let id = self
            .call(Operation::Register, &payload, messages::id)
            .await?;
        self.activate(&id).await?;
        if *self.get(&id).await? != *key {
            return Err(ServerError::KeyChanged);
        }
        Ok(id)
    }

    /// A server whose policy has already activated the key refuses this (KMIP 1.1 §4.19). Hosts
    /// need only Get, so a refusal is not an error.
    async fn activate(&mut self, id: &str) -> Result<(), ServerError> {
        let payload = [Tag::UniqueIdentifier.text(id)];
        match self.call(Operation::Activate, &payload, |_| Ok(())).await {
            Err(error @ ServerError::Refused { .. }) => {
                tracing::warn!(id, %error, "could not activate a key; it may be active already");
                Ok(())
            }
            result => result,
        }
    }

    async fn get(&mut self, id: &str) -> Result<Zeroizing<[u8; 32]>, ServerError> {
        let payload = messages::get_payload(id);
        self.call(Operation::Get, &payload, messages::key).await
    }

    async fn call<T>(
        &mut self,
        operation: Operation,
        payload: &[Encoded],
        decode: fn(Fields<'_>) -> Result<T, ServerError>,
    ) -> Result<T, ServerError> {
        let request = messages::request(operation, payload);
        self.0.write_all(&request).await?;
        self.0.flush().await?;
        let response = read_response(&mut self.0).await?;
        decode(messages::payload(operation, &response)?)
    }
}

/// Returns the contents of one response message.
async fn read_response(mut stream: impl AsyncRead + Unpin) -> Result<Encoded, ServerError> {
    let mut header = [0; ttlv::HEADER_LEN];
    stream.read_exact(&mut header).await?;
    let len = ttlv::response_len(&header)?;
    if len > RESPONSE_LEN_MAX {
        return Err(ServerError::TooLarge);
    }
    let mut response = Zeroizing::new(vec![0; len]);
    stream.read_exact(&mut response).await?;
    Ok(response)
}
