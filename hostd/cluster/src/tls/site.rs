//! Certificates for browsers: additional DNS names, and a site certificate selected by SNI.

use std::sync::{Arc, PoisonError};
use std::time::Duration;

use api::certificates::{PINNED_ALPN, SiteCertificate, SiteCertificateSet};
use api::client::Fingerprint;
use api::units::Millis;
use hostd_sys::background;
use rcgen::{Issuer, KeyPair};
use rustls::client::verify_server_name;
use rustls::crypto::aws_lc_rs;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::server::{ClientHello, ParsedCertificate};
use rustls::sign::CertifiedKey;
use tracing::warn;
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::{FromDer, X509Certificate};

use super::{Current, TlsError, TlsIdentity, dns_names, issue};
use crate::Cluster;

const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Clients limit the size of a handshake message.
const PEM_LEN_MAX: usize = 32 * 1024;

/// Why a site certificate is unusable.
#[derive(Debug, thiserror::Error)]
pub enum SiteError {
    /// The input is too long.
    #[error("the certificate chain and key exceed {PEM_LEN_MAX} bytes")]
    TooLong,
    /// The chain is malformed.
    #[error("the certificate chain is not a list of PEM certificates")]
    Chain,
    /// The key is malformed.
    #[error("the private key is not an unencrypted PEM key")]
    Key,
    /// TLS cannot use the pair.
    #[error("the private key is unsupported or does not match the first certificate: {0}")]
    Mismatch(rustls::Error),
    /// No client could select the certificate.
    #[error("the certificate has no DNS name among its subject alternative names")]
    NoNames,
}

/// The earliest expiry in a PEM chain. `None` if no certificate can be parsed.
pub fn expiry(chain: &str) -> Option<Millis> {
    let chain = CertificateDer::pem_slice_iter(chain.as_bytes()).map_while(Result::ok);
    let dates = chain.filter_map(|it| Some(not_after(&X509Certificate::from_der(&it).ok()?.1)));
    dates.min()
}

fn not_after(certificate: &X509Certificate<'_>) -> Millis {
    let seconds = u64::try_from(certificate.validity().not_after.timestamp()).unwrap_or(0);
    Millis(seconds.saturating_mul(1000))
}

/// A parsed site certificate.
pub struct Site {
    /// The certificate's public properties.
    pub summary: SiteCertificate,
    /// Whether the certificate was within its validity period when parsed.
    pub is_valid: bool,
    key: Arc<CertifiedKey>,
}

impl Site {
    /// Parses the chain and checks that the key matches.
    pub fn parse(pem: &SiteCertificateSet) -> Result<Self, SiteError> {
        if pem.certificate_chain.len() + pem.private_key.0.len() > PEM_LEN_MAX {
            return Err(SiteError::TooLong);
        }
        let chain: Vec<_> = CertificateDer::pem_slice_iter(pem.certificate_chain.as_bytes())
            .collect::<Result<_, _>>()
            .map_err(|_| SiteError::Chain)?;
        let leaf = chain.first().ok_or(SiteError::Chain)?;
        let (_, parsed) = X509Certificate::from_der(leaf).map_err(|_| SiteError::Chain)?;
        let summary = SiteCertificate {
            dns_names: names_in(leaf)
                .filter(|names| !names.is_empty())
                .ok_or(SiteError::NoNames)?,
            fingerprint: Fingerprint::of(leaf).to_string(),
            expires_at: expiry(&pem.certificate_chain).ok_or(SiteError::Chain)?,
        };
        let is_valid = parsed.validity().is_valid();
        let key = PrivateKeyDer::from_pem_slice(pem.private_key.0.as_bytes())
            .map_err(|_| SiteError::Key)?;
        let key = CertifiedKey::from_der(chain.clone(), key, &aws_lc_rs::default_provider())
            .map_err(SiteError::Mismatch)?;
        Ok(Self {
            summary,
            is_valid,
            key: Arc::new(key),
        })
    }
}

impl TlsIdentity {
    /// Applies the cluster's certificate settings until the future is dropped.
    pub async fn follow_settings(self, cluster: Cluster) {
        let mut applied = None;
        loop {
            let wanted = cluster.read(|state| state.web().clone());
            if wanted.site_certificate != applied {
                applied = wanted.site_certificate;
                match applied.as_ref().map(Site::parse).transpose() {
                    Ok(site) => *self.site.write().unwrap_or_else(PoisonError::into_inner) = site,
                    Err(error) => {
                        background::failed(&error);
                        warn!(%error, "could not load the site certificate");
                    }
                }
            }
            // State that is stale after a restart must not replace the stored certificate.
            if !self.has_aliases(&wanted.dns_names) && cluster.linearizable().await.is_ok() {
                let aliases = cluster.read(|state| state.web().dns_names.clone());
                if let Err(error) = self.set_aliases(&aliases) {
                    background::failed(&error);
                    warn!(%error, "could not update the certificate's DNS names");
                }
            }
            background::end_pass(POLL_INTERVAL);
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    pub(super) fn site_for(&self, hello: &ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        if hello
            .alpn()
            .into_iter()
            .flatten()
            .any(|protocol| protocol == PINNED_ALPN)
        {
            return None;
        }
        let name = ServerName::try_from(hello.server_name()?).ok()?;
        let site = self.site.read().unwrap_or_else(PoisonError::into_inner);
        let key = &site.as_ref()?.key;
        verify_server_name(&ParsedCertificate::try_from(key.cert.first()?).ok()?, &name).ok()?;
        Some(key.clone())
    }

    fn has_aliases(&self, aliases: &[String]) -> bool {
        let now = self.now();
        now.host.cert.first().and_then(names_in)
            == Some([dns_names(&now.names), aliases.to_vec()].concat())
    }

    fn set_aliases(&self, aliases: &[String]) -> Result<(), TlsError> {
        let _guard = self.changing.lock().unwrap_or_else(PoisonError::into_inner);
        if self.has_aliases(aliases) {
            return Ok(());
        }
        let now = self.now();
        let issuer =
            Issuer::from_ca_cert_der(&now.authority, KeyPair::from_pem(&now.authority_pem.key.0)?)?;
        let host = issue(
            self.dir.as_deref(),
            &now.authority,
            &issuer,
            &now.names,
            aliases,
        )?;
        self.become_this(Current {
            authority: now.authority.clone(),
            authority_pem: now.authority_pem.clone(),
            names: now.names.clone(),
            host: Arc::new(host),
        });
        Ok(())
    }
}

fn names_in(certificate: &CertificateDer<'_>) -> Option<Vec<String>> {
    let (_, parsed) = X509Certificate::from_der(certificate).ok()?;
    let names = &parsed.subject_alternative_name().ok()??.value.general_names;
    let names = names.iter().filter_map(|name| match name {
        GeneralName::DNSName(name) => Some((*name).to_owned()),
        _ => None,
    });
    Some(names.collect())
}
