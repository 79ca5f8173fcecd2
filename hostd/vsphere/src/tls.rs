//! Opens TLS connections to a server whose certificate is pinned by its fingerprint.

use std::io;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use api::client::connector::{ConnectError, Connector, Stream, TrustPolicy, trusting};
use rustls::crypto::aws_lc_rs;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::{CertificateError, DEFAULT_VERSIONS};
use sha1::{Digest, Sha1};
use tokio::io::BufReader;
use tokio_rustls::TlsConnector;

use crate::xml::Element;
use crate::{AddressCheck, Endpoint, Error, Fingerprint, Timeouts};

/// Without a buffer, rustls makes a system call for every 4 KiB.
const READ_BUFFER: usize = 128 << 10;

/// The only certificate that a server may present.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Pin {
    /// Confirmed by an administrator.
    Configured(Fingerprint),
    /// The SHA-1 or SHA-256 digest of a host's certificate, received from the configured server.
    Supplied(Vec<u8>),
}

impl Pin {
    /// The strongest pin in a service ticket, a device URL or the summary of a host.
    pub(crate) fn supplied_in(parent: &Element) -> Option<Self> {
        let pem = parent.get("sslCertificate").text.trim();
        if let Ok(certificate) = CertificateDer::from_pem_slice(pem.as_bytes()) {
            return Some(Self::Supplied(Fingerprint::of(&certificate).0.to_vec()));
        }
        let listed = parent
            .all("certThumbprintList")
            .map(|it| it.get("thumbprint"));
        let thumbprints = listed.chain([parent.get("sslThumbprint")]);
        let digests = thumbprints.filter_map(|it| parse_thumbprint(&it.text));
        digests.max_by_key(Vec::len).map(Self::Supplied)
    }

    fn accepts(&self, certificate: &[u8]) -> bool {
        let found = Fingerprint::of(certificate);
        match self {
            Self::Configured(expected) => *expected == found,
            Self::Supplied(digest) => {
                let sha1: [u8; 20] = Sha1::digest(certificate).into();
                *digest == found.0 || *digest == sha1
            }
        }
    }
}

fn parse_thumbprint(text: &str) -> Option<Vec<u8>> {
    let digits = text.trim().replace(':', "");
    if !matches!(digits.len(), 40 | 64) || !digits.bytes().all(|it| it.is_ascii_hexdigit()) {
        return None;
    }
    let byte = |at: usize| u8::from_str_radix(&digits[at..at + 2], 16).ok();
    (0..digits.len()).step_by(2).map(byte).collect()
}

/// The fingerprint of the server's certificate, for a person to confirm. No request is sent.
pub async fn probe(endpoint: &Endpoint, check: &AddressCheck) -> Result<Fingerprint, Error> {
    let (_, fingerprint) = connect(endpoint, check, None, Timeouts::default().connect).await?;
    Ok(fingerprint)
}

/// Without `pin`, any certificate is accepted.
pub(crate) async fn connect(
    endpoint: &Endpoint,
    check: &AddressCheck,
    pin: Option<Pin>,
    limit: Duration,
) -> Result<(Box<dyn Stream>, Fingerprint), Error> {
    let connector = Connector::new(endpoint.host(), endpoint.port(), limit);
    let name = connector.server_name();
    name.map_err(|_| Error::Url("its host name is not valid for TLS"))?;
    let provider = Arc::new(aws_lc_rs::default_provider());
    let verifier = Arc::new(Verifier {
        pin,
        seen: OnceLock::new(),
    });
    let config = trusting(verifier.clone(), provider, DEFAULT_VERSIONS)
        .map_err(|error| Error::Tls(error.to_string()))?;
    let tls = TlsConnector::from(Arc::new(config.with_no_client_auth()));
    let not_connected = |error: io::Error| endpoint.unreachable("connecting", &error);
    let tcp = connector.tcp(|address| check(address)).await;
    let tcp = tcp.map_err(|error| match error {
        ConnectError::Resolve(error) => endpoint.unreachable("name lookup", &error),
        ConnectError::Refused(address, reason) => Error::AddressRefused { address, reason },
        ConnectError::Connect(error) => not_connected(error),
    })?;
    tcp.set_nodelay(true).map_err(not_connected)?;
    let tcp = BufReader::with_capacity(READ_BUFFER, tcp);
    let stream = connector.secure(&tls, tcp).await;
    let seen = verifier.seen.get().copied();
    if let Some((found, false)) = seen {
        return Err(match verifier.pin {
            Some(Pin::Configured(expected)) => Error::CertificateChanged { expected, found },
            _ => Error::Thumbprint(format!(
                "the certificate of {} does not match the thumbprint that vCenter has for it",
                endpoint.authority()
            )),
        });
    }
    let stream = stream.map_err(|error| match error.kind() {
        io::ErrorKind::InvalidData => Error::Tls(error.to_string()),
        _ => endpoint.unreachable("TLS handshake", &error),
    })?;
    let (seen, _) = seen.ok_or_else(|| Error::Tls("the server sent no certificate".to_owned()))?;
    Ok((stream, seen))
}

/// Serves one handshake.
#[derive(Debug)]
struct Verifier {
    pin: Option<Pin>,
    /// The certificate, and whether it was accepted.
    seen: OnceLock<(Fingerprint, bool)>,
}

impl TrustPolicy for Verifier {
    fn verify(
        &self,
        certificate: &CertificateDer<'_>,
        _others: &[CertificateDer<'_>],
        _now: UnixTime,
    ) -> Result<(), rustls::Error> {
        let found = Fingerprint::of(certificate);
        let is_accepted = self.pin.as_ref().is_none_or(|pin| pin.accepts(certificate));
        self.seen.get_or_init(|| (found, is_accepted));
        if !is_accepted {
            return Err(CertificateError::ApplicationVerificationFailure.into());
        }
        Ok(())
    }
}
