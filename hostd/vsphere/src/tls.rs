//! Opens TLS connections to a server whose certificate is pinned by its fingerprint.

use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{self, WebPkiSupportedAlgorithms};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{CertificateError, ClientConfig, DigitallySignedStruct, SignatureScheme};
use tokio::io::BufReader;
use tokio::net::{TcpStream, lookup_host};
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use crate::{AddressCheck, Endpoint, Error, Fingerprint, Timeouts};

/// Without a buffer, rustls makes a system call for every 4 KiB.
const READ_BUFFER: usize = 128 << 10;

pub(crate) type Stream = TlsStream<BufReader<TcpStream>>;

/// The fingerprint of the server's certificate, for a person to confirm. No request is sent.
pub async fn probe(endpoint: &Endpoint, check: &AddressCheck) -> Result<Fingerprint, Error> {
    let (_, fingerprint) = connect(endpoint, check, None, Timeouts::default().connect).await?;
    Ok(fingerprint)
}

/// Without `pin`, any certificate is accepted.
pub(crate) async fn connect(
    endpoint: &Endpoint,
    check: &AddressCheck,
    pin: Option<Fingerprint>,
    limit: Duration,
) -> Result<(Stream, Fingerprint), Error> {
    let name = ServerName::try_from(endpoint.host().to_owned());
    let name = name.map_err(|_| Error::Url("its host name is not valid for TLS"))?;
    let provider = Arc::new(crypto::aws_lc_rs::default_provider());
    let verifier = Arc::new(Verifier {
        pin,
        seen: OnceLock::new(),
        algorithms: provider.signature_verification_algorithms,
    });
    let config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(|error| Error::Tls(error.to_string()))?
        .dangerous()
        .with_custom_certificate_verifier(verifier.clone())
        .with_no_client_auth();
    let tcp = BufReader::with_capacity(READ_BUFFER, dial(endpoint, check, limit).await?);
    let handshake = TlsConnector::from(Arc::new(config)).connect(name, tcp);
    let stream = within(limit, handshake).await;
    let seen = verifier.seen.get().copied();
    if let (Some(expected), Some(found)) = (pin, seen)
        && expected != found
    {
        return Err(Error::CertificateChanged { expected, found });
    }
    let stream = stream.map_err(|error| match error.kind() {
        io::ErrorKind::InvalidData => Error::Tls(error.to_string()),
        _ => endpoint.unreachable("TLS handshake", &error),
    })?;
    let seen = seen.ok_or_else(|| Error::Tls("the server sent no certificate".to_owned()))?;
    Ok((stream, seen))
}

/// Connects only to addresses that were checked, so a changing DNS answer has no effect.
async fn dial(
    endpoint: &Endpoint,
    check: &AddressCheck,
    limit: Duration,
) -> Result<TcpStream, Error> {
    let found = within(limit, lookup_host((endpoint.host(), endpoint.port()))).await;
    let found = found.map_err(|error| endpoint.unreachable("name lookup", &error))?;
    let addresses: Vec<SocketAddr> = found.collect();
    for address in &addresses {
        let address = address.ip();
        check(address).map_err(|reason| Error::AddressRefused { address, reason })?;
    }
    let mut last = io::Error::from(io::ErrorKind::AddrNotAvailable);
    for address in addresses {
        let tcp = within(limit, TcpStream::connect(address)).await;
        match tcp.and_then(|tcp| tcp.set_nodelay(true).map(|()| tcp)) {
            Ok(tcp) => return Ok(tcp),
            Err(error) => last = error,
        }
    }
    Err(endpoint.unreachable("connecting", &last))
}

async fn within<T>(limit: Duration, work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    let timed_out = |_| Err(io::ErrorKind::TimedOut.into());
    timeout(limit, work).await.unwrap_or_else(timed_out)
}

/// Serves one handshake.
#[derive(Debug)]
struct Verifier {
    pin: Option<Fingerprint>,
    seen: OnceLock<Fingerprint>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        _others: &[CertificateDer<'_>],
        _name: &ServerName<'_>,
        _ocsp: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let found = Fingerprint::of(certificate);
        self.seen.get_or_init(|| found);
        if self.pin.is_some_and(|pin| pin != found) {
            return Err(CertificateError::ApplicationVerificationFailure.into());
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        crypto::verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        crypto::verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
