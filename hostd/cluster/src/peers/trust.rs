//! The two ends of TLS 1.3: each shows its certificate, and each looks at the other's key and at nothing else.

use std::fmt;
use std::sync::Arc;

use api::client::connector::{TrustPolicy, trusting};
use rustls::client::Resumption;
use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::{CryptoProvider, WebPkiSupportedAlgorithms};
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::NoServerSessionStorage;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::sign::SingleCertAndKey;
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, DistinguishedName, Error, ServerConfig,
    SignatureScheme,
};

use super::identity::{Identity, key_of};
use crate::ciphers::{Cipher, has_aes, provider};

/// HTTP/2, for calls between daemons.
pub(super) const H2: &[u8] = b"h2";
/// HTTP/1.1, for what streams or is upgraded.
pub(super) const HTTP1: &[u8] = b"http/1.1";

/// Whether a key is that of whom we want to speak with.
type Accepts = dyn Fn(&str) -> bool + Send + Sync;

/// Sessions are never resumed: a handshake is where a removed host is found out.
pub(super) fn server_config(
    identity: &Identity,
    accepts: impl Fn(&str) -> bool + Send + Sync + 'static,
) -> Result<Arc<ServerConfig>, Error> {
    let provider = provider(Cipher::Fastest);
    let verifier = Arc::new(Verifier::new(&provider, accepts));
    let mut config = ServerConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .with_client_cert_verifier(verifier)
        .with_cert_resolver(Arc::new(SingleCertAndKey::from(identity.certified())));
    config.alpn_protocols = vec![H2.to_vec(), HTTP1.to_vec()];
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.ignore_client_order = !has_aes();
    // For kernel TLS, which would also fail on a session ticket.
    config.enable_secret_extraction = true;
    config.send_tls13_tickets = 0;
    config.max_early_data_size = 0;
    Ok(Arc::new(config))
}

/// For a connection to the one host that has this key.
pub(super) fn client_config(
    identity: &Identity,
    key: String,
    protocol: &[u8],
    cipher: Cipher,
) -> Result<Arc<ClientConfig>, Error> {
    let provider = provider(cipher);
    let verifier = Arc::new(Verifier::new(&provider, move |its: &str| its == key));
    let mut config = trusting(verifier, provider, &[&rustls::version::TLS13])?
        .with_client_cert_resolver(Arc::new(SingleCertAndKey::from(identity.certified())));
    config.alpn_protocols = vec![protocol.to_vec()];
    config.resumption = Resumption::disabled();
    config.enable_secret_extraction = true;
    Ok(Arc::new(config))
}

struct Verifier {
    accepts: Box<Accepts>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl fmt::Debug for Verifier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Verifier")
    }
}

impl Verifier {
    fn new(
        provider: &CryptoProvider,
        accepts: impl Fn(&str) -> bool + Send + Sync + 'static,
    ) -> Self {
        Self {
            accepts: Box::new(accepts),
            algorithms: provider.signature_verification_algorithms,
        }
    }

    /// That the other end has the key's other half is proved by its signature, which TLS checks below.
    fn check(&self, certificate: &CertificateDer<'_>) -> Result<(), Error> {
        match key_of(certificate) {
            None => Err(CertificateError::BadEncoding.into()),
            Some(key) if (self.accepts)(&key) => Ok(()),
            Some(_) => Err(CertificateError::ApplicationVerificationFailure.into()),
        }
    }
}

impl TrustPolicy for Verifier {
    fn verify(
        &self,
        certificate: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<(), Error> {
        self.check(certificate)
    }
}

impl ClientCertVerifier for Verifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        certificate: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.check(certificate)
            .map(|()| ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(Error::General("TLS 1.2 is not supported".to_owned()))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        rustls::crypto::verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
