//! The TLS client configuration for servers outside the cluster.

use std::sync::Arc;

use rustls::client::WantsClientCert;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use rustls::{ClientConfig, ConfigBuilder, RootCertStore};
use tokio_rustls::TlsConnector;

#[derive(Debug, thiserror::Error)]
pub(crate) enum TrustError {
    #[error("the CA certificate is not a PEM certificate")]
    NotPem,
    #[error(transparent)]
    Tls(#[from] rustls::Error),
}

/// Trusts only these PEM certificates, or by default the public certificate authorities.
pub(crate) fn connector(authorities: Option<&str>) -> Result<TlsConnector, TrustError> {
    Ok(Arc::new(builder(authorities)?.with_no_client_auth()).into())
}

/// Like [`connector`], for callers that add a client certificate.
pub(super) fn builder(
    authorities: Option<&str>,
) -> Result<ConfigBuilder<ClientConfig, WantsClientCert>, TrustError> {
    let mut roots = RootCertStore::empty();
    match authorities {
        None => roots.extend(webpki_roots::TLS_SERVER_ROOTS.iter().cloned()),
        Some(pem) => {
            for certificate in CertificateDer::pem_slice_iter(pem.as_bytes()) {
                roots.add(certificate.map_err(|_| TrustError::NotPem)?)?;
            }
        }
    }
    if roots.is_empty() {
        return Err(TrustError::NotPem);
    }
    let builder = ClientConfig::builder_with_provider(Arc::new(
        rustls::crypto::aws_lc_rs::default_provider(),
    ))
    .with_safe_default_protocol_versions()?;
    Ok(builder.with_root_certificates(roots))
}
